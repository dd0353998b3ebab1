package admincmd

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/golden"
)

// exampleSessions returns a migrating session with all details set, and a minimal one whose owner
// is down.
func exampleSessions() []client.SessionInfo {
	opened := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	return []client.SessionInfo{
		{
			Session:      "chat-42",
			Tenant:       "blue",
			Namespace:    strings.Repeat("ab", 32),
			Model:        "m",
			Owner:        strings.Repeat("01", 16),
			OwnerName:    "gpu-7",
			OwnerAddress: "10.0.0.7:7440",
			OwnerUp:      true,
			Epoch:        3,
			State:        "migrating",
			Target:       strings.Repeat("02", 16),
			TargetName:   "gpu-8",
			BackupName:   "gpu-9",
			Blocks:       62_500,
			Tokens:       1_000_000,
			Priority:     50,
			TTLSeconds:   3600,
			IdleSeconds:  1.5,
			Opened:       opened,
			Migrations:   2,
			OwnerUsage: []client.TierUsage{
				{Tier: "hbm", Blocks: 500, Bytes: 1 << 30},
				{Tier: "ram", Blocks: 60_000, Bytes: 120 << 30},
			},
			AbsentBlocks: 2000,
			Migration: &client.MigrationProgress{
				State:            "copying",
				Round:            2,
				MissingBytes:     120 << 30,
				SentBytes:        30 << 30,
				RemainingBytes:   90 << 30,
				BytesPerSecond:   1 << 30,
				RemainingSeconds: 90,
				Owner:            strings.Repeat("01", 16),
				Epoch:            3,
			},
		},
		{
			Session:    "agent-1",
			Tenant:     "red",
			Namespace:  strings.Repeat("cd", 32),
			Owner:      strings.Repeat("02", 16),
			OwnerName:  "gpu-8",
			Epoch:      1,
			State:      "active",
			Blocks:     3,
			Tokens:     48,
			Opened:     opened,
			OwnerUsage: []client.TierUsage{},
		},
	}
}

// Compares the output of sessions, migrate and top with golden files.
func TestPrintedSessions(t *testing.T) {
	var b bytes.Buffer
	textOut := &cli.Output{W: &b}
	jsonOut := &cli.Output{W: &b, Format: "json"}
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
	checkGolden("sessions.json", jsonOut.JSON(map[string]any{"sessions": sessions, "truncated": false}))

	// Output of "sessions show".
	detail := &sessionOutput{
		SessionDetail: &client.SessionDetail{
			SessionInfo: sessions[0],
			Ranges: []client.BlockRange{
				{
					FirstBlock: 0,
					Blocks:     500,
					Locations:  []string{"gpu-7 HBM", "gpu-8"},
				},
				{FirstBlock: 500, Blocks: 60_000, Locations: []string{"gpu-7 RAM"}},
				{FirstBlock: 60_500, Blocks: 2000, Locations: []string{}},
			},
		},
		History: []admin.AuditRecord{
			{
				Number:    7,
				Time:      time.Unix(1_700_000_000, 0).UTC(),
				Requester: "cluster",
				Action:    "session moved",
				Subject:   "blue/chat-42",
				Outcome:   "from gpu-6 to gpu-7, epoch 3",
			},
		},
	}

	checkGolden("session.txt", printSession(textOut, detail, nil))
	checkGolden("session.json", jsonOut.JSON(detail))
	minimal := &sessionOutput{
		SessionDetail: &client.SessionDetail{SessionInfo: sessions[1]},
		History:       []admin.AuditRecord{},
	}
	checkGolden("session-lonely.txt", printSession(textOut, minimal, nil))

	// Output of "migrate".
	plan := &client.MigrationPlan{
		Session:            sessions[0],
		TargetName:         "gpu-8",
		MissingBlocks:      60_000,
		MissingBytes:       120 << 30,
		MissingTokens:      960_000,
		LostBlocks:         2000,
		CopySeconds:        96,
		RecomputeSeconds:   40,
		RecomputeIsCheaper: true,
	}

	printMigrationPlan(textOut, plan, true /* dryRun */)
	checkGolden("migrate-dry-run.txt", nil)
	b.WriteString(formatMigrationProgress(sessions[0].Migration) + "\n")
	checkGolden("migrate-line.txt", nil)
	done := &client.MigrationProgress{
		State:        "done",
		Ended:        true,
		Round:        3,
		MissingBytes: 120 << 30,
		SentBytes:    120 << 30,
		PauseMS:      12.5,
		Owner:        sessions[0].Target,
		Epoch:        4,
	}

	checkGolden("migrate.json", jsonOut.JSON(migrateOutput{Plan: plan, Progress: done, Migrated: done.Succeeded()}))

	// Output of "top".
	sample := topOutput{
		Nodes: []topNode{
			{
				NodeStatus: admin.NodeStatus{
					Node:      strings.Repeat("01", 16),
					Name:      "gpu-7",
					State:     "up",
					InGossip:  true,
					Reachable: true,
					Tiers:     []admin.TierStatus{},
				},
			},
		},
		Traffic: topTraffic{
			FetchesPerSecond:     10,
			HitBlocksPerSecond:   640,
			HitRate:              .5,
			RemoteBytesPerSecond: 1 << 20,
			Leases:               3,
			Attachments:          1,
		},
		Migrations: sessions[:1],
		Problems:   []string{},
		Plans: []admin.PlanStatus{
			{
				Kind:             "drain",
				Node:             "gpu-7",
				State:            "running",
				Requester:        "uid 0",
				MigratedSessions: 3,
				Sessions:         5,
				CopiedBytes:      4 << 30,
				Bytes:            9 << 30,
				BytesPerSecond:   1 << 30,
				RemainingSeconds: 5,
				Activity:         "moving sessions, 2 left in this round",
				Steps:            []admin.PlanStep{},
			},
		},
	}
	checkGolden("top.json", jsonOut.JSON(sample))
	checkGolden("top-rest.txt", printOperations(&b, &sample))
}

func TestBackupStatus(t *testing.T) {
	owner := admin.NodeStatus{Node: "01", State: "up"}
	other := admin.NodeStatus{Node: "02", State: "up"}
	down := admin.NodeStatus{Node: "03", State: "down"}
	for _, test := range []struct {
		session client.SessionInfo
		nodes   nodeList
		want    string
	}{
		{client.SessionInfo{}, nodeList{owner, other}, "nothing to back up"},
		{client.SessionInfo{Blocks: 1, BackupName: "b"}, nodeList{owner, other}, "backed up on b"},
		{client.SessionInfo{Blocks: 1, Migrations: 1}, nodeList{owner, down}, "no other node is up"},
		{client.SessionInfo{Blocks: 1, Migrations: 1}, nodeList{owner, other}, "previous holders"},
		{client.SessionInfo{Blocks: 1}, nodeList{owner, other}, "will be chosen shortly"},
	} {
		test.session.Owner = owner.Node
		got := backupStatus(&sessionOutput{SessionDetail: &client.SessionDetail{SessionInfo: test.session}}, test.nodes)
		if !strings.Contains(got, test.want) {
			t.Errorf("%+v: %q, want %q", test.session, got, test.want)
		}
	}
}

// Rates cover the time between two samples. A node that restarted in between has rates of 0.
func TestTopTraffic(t *testing.T) {
	node := func(name string, incarnation uint64, t admin.NodeTraffic) admin.NodeStatus {
		return admin.NodeStatus{Node: name, Incarnation: incarnation, Traffic: t}
	}

	before := []admin.NodeStatus{
		node("a", 1, admin.NodeTraffic{Fetches: 100, RequestedBlocks: 1000, MissedBlocks: 500}),
		node("b", 1, admin.NodeTraffic{Fetches: 7000}),
	}

	now := []admin.NodeStatus{
		node("a", 1, admin.NodeTraffic{Fetches: 120, RequestedBlocks: 1100, MissedBlocks: 525, Leases: 2}),
		node("b", 2, admin.NodeTraffic{Fetches: 5, Leases: 3}),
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
