package state

import (
	"fmt"
	"os"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"

	golden "github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// frozenCommands continue the log in fixtureDir. Add new ones at the end.
var frozenCommands = []string{
	`max_claims: 999 join_node {node: $A incarnation: 1 name: "x" release: 6 saved_version: 6 never_votes: true}`,
	`join_node {node: $B incarnation: 1 name: "y" release: 6 peer_address: "p:1" rpc_address: "r:2"}`,
	`put_namespace {namespace: $ENCODED aliases: "alias"}`,
	`claim_batch {node: $A incarnation: 1 sequence: 1 changes: $CHANGES}`,
	`session {$S node: $A open {namespace_id: $NS pin: true max_sessions: 9 retention {ttl_ms: 1}}}`,
	`session {$S node: $A epoch: 1 append {sequence: 1 backup: $B $CHAIN}}`,
	`session {$S node: $A epoch: 1 retain {ttl_ms: 3}}`,
	`session {$S node: $A epoch: 1 prepare {migration: $A target: $B}}`,
	`session {$S node: $A epoch: 1 abort {migration: $A}}`,
	`session {$S node: $A epoch: 1 prepare {migration: $B target: $B requester: "engine:e" bytes_per_second: 4
		tier: TIER_RAM timeout_ms: 5 pin: true}}`,
	`session {$S node: $A epoch: 1 freeze {migration: $B}}`,
	`session {$S node: $A epoch: 1 commit {migration: $B}}`,
	`set_node_state {node: $B incarnation: 1 stop_phase: STOP_PHASE_REQUESTED}`,
	`set_node_state {node: $B incarnation: 1 stop_phase: STOP_PHASE_RELEASED}`,
	`set_node_state {node: $B incarnation: 1 state: NODE_STATE_LEFT}`,
	`session {$S node: $A epoch: 2 take_over {requester: "o" $CHAIN}}`,
	`session {$S node: $A epoch: 3 close {forced: true requester: "o"}}`,
	`session {$S node: $A open {namespace_id: $NS}}`,
	`expire_sessions {sessions: "t/s" used_unix_ms: 1800000000018}`,
	`session {$S node: $A open {namespace_id: $NS}}`,
	`purge_namespaces {selector {tenant: "t" model: "m" namespace_id: $NS} requester: "o"}`,
	`purge_namespaces {selector {tenant: "u"} reinstated: true generation: 6 adopted_as: 1900000000000}`,
	`join_node {node: "successor's ID.." incarnation: 1 name: "y" release: 6 predecessors {node: $B incarnation: 1}}`,
	`start_plan {plan {plan: $A kind: PLAN_KIND_DRAIN node: $A requester: "o"}}`,
	`set_plan_options {plan: $A requester: "o" options {deadline_ms: 7}}`,
	`remove_node {node: $A incarnation: 1 requester: "o"}`,
	`finalize_version {version: 6 requester: "o"}`,
	`tick {digest: true}`,
	`set_node_state {node: "successor's ID.." incarnation: 1 stop_phase: STOP_PHASE_REQUESTED remove_after_ms: 8}`,
	`join_node {node: "ID of the node z" incarnation: 1 name: "z" release: 6}`,
	`put_namespace {namespace: $ENCODED}`,
	`put_namespace {namespace: $SALTED}`,
	`session {$S node: "ID of the node z" open {namespace_id: $NS}}`,
	`session {$S node: $A epoch: $EPOCH change_namespace {namespace_id: $SALTED_NS requester: "engine:e"}}`,
	`session {session: "t/p" node: "ID of the node z" open {namespace_id: $NS pin: true pinned_until_unix_ms: 9}}`,
}

// Replicas of two releases apply one log, so the effect of each command is a format too.
func TestFrozenFormats(t *testing.T) {
	s, _ := applyLog(t, readFixture(t, "commands"))

	encoded := sampleCommands()[3].GetPutNamespace().GetNamespace()
	ns, err := paging.DecodeNamespace(encoded)
	golden.NoError(t, err)
	id := ns.ID()
	salted := *ns
	salted.Salt = []byte("salt")
	saltedID := salted.ID()
	claim := runs.Claim{Parts: paging.PartsOf(1).With(70), Run: runs.Members{{1, 5: 2}, {3}}}
	changes := AppendChange(nil, statetest.SpreadKey(1), claim)
	golden.Bytes(t, "claim changes", changes)

	variables := map[string]string{
		"A":         `"ID of the node x"`,
		"B":         `"ID of the node y"`,
		"S":         `session: "t/s"`,
		"NS":        fmt.Sprintf("%q", id[:]),
		"ENCODED":   fmt.Sprintf("%q", encoded),
		"CHANGES":   fmt.Sprintf("%q", changes),
		"SALTED":    fmt.Sprintf("%q", paging.EncodeNamespace(&salted)),
		"SALTED_NS": fmt.Sprintf("%q", saltedID[:]),
		"CHAIN":     fmt.Sprintf("chain {blocks: 1 tokens: 16 tip: %q hash: %q}", golden.ID(1), golden.ID(2)),
	}
	for i, text := range frozenCommands {
		session, _ := s.Session("t/s")
		variables["EPOCH"] = fmt.Sprint(session.GetEpoch())

		c := &kvtierv1.DirectoryCommand{}
		expanded := os.Expand(text, func(name string) string { return variables[name] })
		golden.NoError(t, prototext.Unmarshal([]byte(expanded), c))
		c.NowUnixMs = 1_800_000_000_000 + int64(i)
		if r, err := s.Apply(c); r != OK {
			t.Fatalf("%s: %v, %v", text, r, err)
		}

		// The next command runs on what a snapshot has preserved.
		digest, err := s.Checkpoint().Digest()
		golden.NoError(t, err)
		golden.Text(t, fmt.Sprintf("command %02d", i), fmt.Sprintf("snapshot %.8x, digest %.8x", s.Hash(), digest))
		s = snapshotAndRestore(t, s)
	}
}
