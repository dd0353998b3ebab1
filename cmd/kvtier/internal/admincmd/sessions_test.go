package admincmd

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/golden"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// exampleSessions returns a migrating session with all details set, and a minimal one whose owner
// is down.
func exampleSessions() []*kvtierv1.SessionInfo {
	opened := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	return []*kvtierv1.SessionInfo{
		{
			Session:      "chat-42",
			Tenant:       "blue",
			NamespaceId:  bytes.Repeat([]byte{0xab}, 32),
			Model:        "m",
			Owner:        bytes.Repeat([]byte{0x01}, 16),
			OwnerName:    "gpu-7",
			OwnerAddress: "10.0.0.7:7440",
			OwnerUp:      true,
			Epoch:        3,
			State:        kvtierv1.SessionState_SESSION_STATE_MIGRATING,
			Target:       bytes.Repeat([]byte{0x02}, 16),
			TargetName:   "gpu-8",
			BackupName:   "gpu-9",
			Blocks:       62_500,
			Tokens:       1_000_000,
			Ttl:          durationpb.New(time.Hour),
			Idle:         durationpb.New(1500 * time.Millisecond),
			Opened:       timestamppb.New(opened),
			Migrations:   2,
			OwnerUsage: []*kvtierv1.TierUsage{
				{Tier: kvtierv1.Tier_TIER_HBM, Blocks: 500, Bytes: 1 << 30},
				{Tier: kvtierv1.Tier_TIER_RAM, Blocks: 60_000, Bytes: 120 << 30},
			},
			AbsentBlocks: 2000,
			Migration: &kvtierv1.MigrationProgress{
				State:          "copying",
				Round:          2,
				MissingBytes:   120 << 30,
				SentBytes:      30 << 30,
				RemainingBytes: 90 << 30,
				BytesPerSecond: 1 << 30,
				TimeRemaining:  durationpb.New(90 * time.Second),
				Owner:          bytes.Repeat([]byte{0x01}, 16),
				Epoch:          3,
			},
		},
		{
			Session:     "agent-1",
			Tenant:      "red",
			NamespaceId: bytes.Repeat([]byte{0xcd}, 32),
			Owner:       bytes.Repeat([]byte{0x02}, 16),
			OwnerName:   "gpu-8",
			Epoch:       1,
			State:       kvtierv1.SessionState_SESSION_STATE_ACTIVE,
			Blocks:      3,
			Tokens:      48,
			Opened:      timestamppb.New(opened),
			OwnerUsage:  []*kvtierv1.TierUsage{},
		},
	}
}

// Compares the output of sessions, migrate and top with golden files.
func TestPrintedSessions(t *testing.T) {
	var b bytes.Buffer
	textOut := &cli.Output{W: &b}
	checkGolden := func(name string, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		golden.Check(t, name, b.String())
		b.Reset()
	}

	sessions := exampleSessions()
	checkGolden("sessions.txt", printSessions(textOut, sessions, true /* truncated */))

	// Output of "sessions show".
	detail := &kvtierv1.GetSessionResponse{Session: sessions[0], Ranges: []*kvtierv1.BlockRange{
		{FirstBlock: 0, Blocks: 500, Locations: []string{"gpu-7 HBM", "gpu-8"}},
		{FirstBlock: 500, Blocks: 60_000, Locations: []string{"gpu-7 RAM"}},
		{FirstBlock: 60_500, Blocks: 2000},
	}}
	history := []*kvtierv1.AuditRecord{{
		UnixMs:    1_700_000_000_000,
		Requester: "cluster",
		Action:    "session moved",
		Outcome:   "from gpu-6 to gpu-7, epoch 3",
	}}
	checkGolden("session.txt", printSession(textOut, detail, history, nil))
	minimal := &kvtierv1.GetSessionResponse{Session: sessions[1]}
	checkGolden("session-lonely.txt", printSession(textOut, minimal, nil, nil))

	// Output of "migrate".
	plan := &kvtierv1.MigrationPlan{
		Session:            sessions[0],
		TargetName:         "gpu-8",
		MissingBlocks:      60_000,
		MissingBytes:       120 << 30,
		MissingTokens:      960_000,
		LostBlocks:         2000,
		CopyTime:           durationpb.New(96 * time.Second),
		RecomputeTime:      durationpb.New(40 * time.Second),
		RecomputeIsCheaper: true,
	}

	printMigrationPlan(textOut, plan, true /* dryRun */)
	checkGolden("migrate-dry-run.txt", nil)
	b.WriteString(formatMigrationProgress(sessions[0].Migration) + "\n")
	checkGolden("migrate-line.txt", nil)

	// Output of "top".
	drain := planStatus(kvtierv1.PlanState_PLAN_STATE_RUNNING, "")
	drain.Live = &kvtierv1.PlanProgress{
		DoneBytes:      4 << 30,
		BytesPerSecond: 1 << 30,
		TimeRemaining:  durationpb.New(5 * time.Second),
		Activity:       "moving sessions, 2 left in this round",
	}
	sample := topOutput{Migrations: sessions[:1], Plans: []*kvtierv1.PlanStatus{drain}}
	checkGolden("top-rest.txt", printOperations(&b, &sample))
}

func TestBackupStatus(t *testing.T) {
	owner := &kvtierv1.NodeStatus{Node: []byte{1}, State: "up"}
	other := &kvtierv1.NodeStatus{Node: []byte{2}, State: "up"}
	down := &kvtierv1.NodeStatus{Node: []byte{3}, State: "down"}
	for _, test := range []struct {
		session *kvtierv1.SessionInfo
		nodes   nodeList
		want    string
	}{
		{&kvtierv1.SessionInfo{}, nodeList{owner, other}, "nothing to back up"},
		{&kvtierv1.SessionInfo{Blocks: 1, BackupName: "b"}, nodeList{owner, other}, "backed up on b"},
		{&kvtierv1.SessionInfo{Blocks: 1, Migrations: 1}, nodeList{owner, down}, "no other node is up"},
		{&kvtierv1.SessionInfo{Blocks: 1, Migrations: 1}, nodeList{owner, other}, "previous holders"},
		{&kvtierv1.SessionInfo{Blocks: 1}, nodeList{owner, other}, "will be chosen shortly"},
	} {
		test.session.Owner = owner.Node
		got := backupStatus(test.session, test.nodes)
		if !strings.Contains(got, test.want) {
			t.Errorf("%+v: %q, want %q", test.session, got, test.want)
		}
	}
}

// Rates cover the time between two samples. A node that restarted in between has rates of 0.
func TestTopTraffic(t *testing.T) {
	node := func(name string, incarnation uint64, t *kvtierv1.NodeTraffic) *kvtierv1.NodeStatus {
		return &kvtierv1.NodeStatus{Node: []byte(name), Incarnation: incarnation, Traffic: t}
	}

	before := []*kvtierv1.NodeStatus{
		node("a", 1, &kvtierv1.NodeTraffic{Fetches: 100, RequestedBlocks: 1000, MissedBlocks: 500}),
		node("b", 1, &kvtierv1.NodeTraffic{Fetches: 7000}),
	}

	now := []*kvtierv1.NodeStatus{
		node("a", 1, &kvtierv1.NodeTraffic{Fetches: 120, RequestedBlocks: 1100, MissedBlocks: 525, Leases: 2}),
		node("b", 2, &kvtierv1.NodeTraffic{Fetches: 5, Leases: 3}),
	}

	perNode, total := computeTraffic(before, now, 2*time.Second)
	if got := perNode[0].Current; got.FetchesPerSecond != 10 || got.HitBlocksPerSecond != 37.5 || got.HitRate != .75 ||
		got.Leases != 2 {
		t.Errorf("node a: got %+v, want 10 fetches/s, 37.5 hits/s, a hit rate of 0.75 and 2 leases", got)
	}
	if got := perNode[1].Current; got.FetchesPerSecond != 0 || got.Leases != 3 {
		t.Errorf("restarted node b: got %+v, want no fetch rate and 3 leases", got)
	}
	if total.FetchesPerSecond != 10 || total.HitRate != .75 || total.Leases != 5 {
		t.Errorf("total: got %+v, want 10 fetches/s, a hit rate of 0.75 and 5 leases", total)
	}
}
