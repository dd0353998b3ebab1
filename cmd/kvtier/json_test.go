package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/cmd/kvtier/internal/golden"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/console"
)

// cannedNode is a fake node that returns fixed responses to the admin and session calls, so that
// the output of the commands can be compared with golden files.
type cannedNode struct {
	kvtierv1.UnimplementedAdminServiceServer
	kvtierv1.UnimplementedSessionsServiceServer
}

var (
	node7, node8 = bytes.Repeat([]byte{7}, 16), bytes.Repeat([]byte{8}, 16) // IDs of gpu-7 and gpu-8
	fixedTime    = time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
)

// cannedPlan returns the status of a plan with one finished and one failed migration. A drain also
// has a copy step.
func cannedPlan(kind kvtierv1.PlanKind, state kvtierv1.PlanState) *kvtierv1.PlanStatus {
	record := &kvtierv1.PlanRecord{
		Plan:              bytes.Repeat([]byte{1}, 16),
		Kind:              kind,
		Requester:         "client maria (operator)",
		State:             state,
		Reason:            "cancelled",
		Round:             2,
		StartedUnixMs:     fixedTime.UnixMilli(),
		EndedUnixMs:       fixedTime.Add(90 * time.Second).UnixMilli(),
		MigratedSessions:  3,
		CopiedBytes:       1 << 30,
		RemainingBytes:    5,
		RemainingSessions: 1,
		Steps: []*kvtierv1.PlanStep{
			{
				Session:   "blue/chat-42",
				Epoch:     3,
				From:      node7,
				To:        node8,
				Bytes:     1 << 20,
				Rationale: "gpu-7 is being drained; gpu-8 is at its share",
				State:     kvtierv1.StepState_STEP_STATE_DONE,
				DoneBytes: 1 << 20,
			},
			{
				Session: "blue/chat-43",
				Epoch:   1,
				From:    node7,
				To:      node8,
				Bytes:   1 << 10,
				State:   kvtierv1.StepState_STEP_STATE_FAILED,
				Reason:  "the move ended: the target has no room",
			},
		},
	}

	status := &kvtierv1.PlanStatus{Record: record}
	if kind == kvtierv1.PlanKind_PLAN_KIND_DRAIN {
		record.Node = node7
		status.NodeName = "gpu-7"
	}

	if state == kvtierv1.PlanState_PLAN_STATE_DONE {
		record.Reason = ""
		record.RemainingBytes = 0
		record.RemainingSessions = 0
	}
	return status
}

// cannedProposal returns a proposal with a migration and a session that could not be
// placed.
func cannedProposal() *kvtierv1.PlanProposal {
	return &kvtierv1.PlanProposal{
		Steps: []*kvtierv1.PlannedStep{
			{
				Step: &kvtierv1.PlanStep{
					Session:   "blue/chat-42",
					Epoch:     3,
					From:      node7,
					To:        node8,
					Bytes:     3 << 20,
					Rationale: "gpu-8 is at its share",
				},
				HbmBytes:  1,
				RamBytes:  2,
				NvmeBytes: 3,
			},
		},
		Unplaced: []*kvtierv1.UnplacedData{
			{Session: "red/agent-1", Node: node7, Bytes: 1 << 30, Reason: "no node that is up has room for 1 GiB"},
		},
		Truncated: true,
		Bytes:     3 << 20,
		Expected:  durationpb.New(1500 * time.Millisecond),
	}
}

// cannedSession returns a session that is migrating from gpu-7 to gpu-8.
func cannedSession() *kvtierv1.SessionInfo {
	return &kvtierv1.SessionInfo{
		Session:      "chat-42",
		Tenant:       "blue",
		NamespaceId:  bytes.Repeat([]byte{0xab}, 32),
		Model:        "m",
		Owner:        node7,
		OwnerName:    "gpu-7",
		OwnerAddress: "10.0.0.7:7440",
		OwnerUp:      true,
		Epoch:        3,
		State:        kvtierv1.SessionState_SESSION_STATE_MIGRATING,
		Target:       node8,
		TargetName:   "gpu-8",
		BackupName:   "gpu-9",
		Blocks:       62_500,
		Tokens:       1_000_000,
		Ttl:          durationpb.New(time.Hour),
		Idle:         durationpb.New(1500 * time.Millisecond),
		Opened:       timestamppb.New(fixedTime),
		Migrations:   2,
		OwnerUsage:   []*kvtierv1.TierUsage{{Tier: kvtierv1.Tier_TIER_RAM, Blocks: 60_500, Bytes: 120 << 30}},
		AbsentBlocks: 2000,
	}
}

func (cannedNode) DrainNode(
	req *kvtierv1.DrainNodeRequest,
	s grpc.ServerStreamingServer[kvtierv1.DrainNodeResponse],
) error {
	err := s.Send(&kvtierv1.DrainNodeResponse{
		Message: &kvtierv1.DrainNodeResponse_Proposal{Proposal: cannedProposal()},
	})
	if err != nil || req.GetDryRun() {
		return err
	}

	return s.Send(&kvtierv1.DrainNodeResponse{
		Message: &kvtierv1.DrainNodeResponse_Status{
			Status: cannedPlan(kvtierv1.PlanKind_PLAN_KIND_DRAIN, kvtierv1.PlanState_PLAN_STATE_DONE),
		},
	})
}

func (cannedNode) UndrainNode(context.Context, *kvtierv1.UndrainNodeRequest) (*kvtierv1.UndrainNodeResponse, error) {
	return &kvtierv1.UndrainNodeResponse{Node: node7, Name: "gpu-7"}, nil
}

func (cannedNode) PlanRebalance(
	context.Context,
	*kvtierv1.PlanRebalanceRequest,
) (*kvtierv1.PlanRebalanceResponse, error) {
	return &kvtierv1.PlanRebalanceResponse{Proposal: cannedProposal()}, nil
}

func (cannedNode) ApplyPlan(context.Context, *kvtierv1.ApplyPlanRequest) (*kvtierv1.ApplyPlanResponse, error) {
	return &kvtierv1.ApplyPlanResponse{Plan: bytes.Repeat([]byte{1}, 16)}, nil
}

func (cannedNode) GetPlan(context.Context, *kvtierv1.GetPlanRequest) (*kvtierv1.GetPlanResponse, error) {
	return &kvtierv1.GetPlanResponse{
		Status: cannedPlan(kvtierv1.PlanKind_PLAN_KIND_REBALANCE, kvtierv1.PlanState_PLAN_STATE_DONE),
	}, nil
}

func (cannedNode) ListPlans(context.Context, *kvtierv1.ListPlansRequest) (*kvtierv1.ListPlansResponse, error) {
	return &kvtierv1.ListPlansResponse{
		Plans: []*kvtierv1.PlanStatus{
			cannedPlan(kvtierv1.PlanKind_PLAN_KIND_DRAIN, kvtierv1.PlanState_PLAN_STATE_DONE),
		},
	}, nil
}

func (cannedNode) CancelPlan(context.Context, *kvtierv1.CancelPlanRequest) (*kvtierv1.CancelPlanResponse, error) {
	return &kvtierv1.CancelPlanResponse{
		Status: cannedPlan(kvtierv1.PlanKind_PLAN_KIND_REBALANCE, kvtierv1.PlanState_PLAN_STATE_CANCELLED),
	}, nil
}

func (cannedNode) ListAudit(context.Context, *kvtierv1.ListAuditRequest) (*kvtierv1.ListAuditResponse, error) {
	return &kvtierv1.ListAuditResponse{Records: []*kvtierv1.AuditRecord{
		{
			Number:    7,
			UnixMs:    fixedTime.UnixMilli(),
			Requester: "token on-call (operator of tenant blue)",
			Action:    "session moved",
			Subject:   "blue/chat-42",
			Outcome:   "from gpu-6 to gpu-7, epoch 3",
		},
		{
			Number:    8,
			UnixMs:    fixedTime.Add(time.Minute).UnixMilli(),
			Requester: "cluster",
			Action:    "node down",
			Subject:   "gpu-6",
		},
	}}, nil
}

func (cannedNode) GetStatus(context.Context, *kvtierv1.GetStatusRequest) (*kvtierv1.GetStatusResponse, error) {
	return &kvtierv1.GetStatusResponse{
		Node:        node7,
		State:       "ready",
		Attachments: 2,
		Leases:      3,
		Counters:    map[string]float64{"kvtier_server_leases": 10},
		Cluster:     &kvtierv1.ClusterStatus{},
		Problems:    []string{"the disk is slow: look at it"},
	}, nil
}

func (cannedNode) ListNodes(context.Context, *kvtierv1.ListNodesRequest) (*kvtierv1.ListNodesResponse, error) {
	return &kvtierv1.ListNodesResponse{Nodes: []*kvtierv1.NodeStatus{
		{
			Node:        node7,
			Name:        "gpu-7",
			Incarnation: 2,
			State:       "draining",
			InGossip:    true,
			Reachable:   true,
			Self:        true,
			Leader:      true,
			PeerAddress: "10.0.0.7:7441",
			RpcAddress:  "10.0.0.7:7440",
			Claims:      5,
			RoundTrip:   durationpb.New(200 * time.Microsecond),
			Tiers: []*kvtierv1.TierStatus{
				{Tier: kvtierv1.Tier_TIER_RAM, State: "ready", BudgetBytes: 1 << 30, PageBytes: 1 << 20},
			},
			Problems: []string{"the disk is slow: look at it"},
		},
	}}, nil
}

func (cannedNode) ListSessions(
	_ context.Context,
	req *kvtierv1.ListSessionsRequest,
) (*kvtierv1.ListSessionsResponse, error) {
	if req.GetState() == kvtierv1.SessionState_SESSION_STATE_FROZEN {
		return &kvtierv1.ListSessionsResponse{}, nil
	}
	return &kvtierv1.ListSessionsResponse{Sessions: []*kvtierv1.SessionInfo{cannedSession()}}, nil
}

func (cannedNode) GetSession(context.Context, *kvtierv1.GetSessionRequest) (*kvtierv1.GetSessionResponse, error) {
	return &kvtierv1.GetSessionResponse{
		Session: cannedSession(),
		Ranges: []*kvtierv1.BlockRange{
			{Blocks: 60_500, Locations: []string{"gpu-7 RAM", "gpu-8"}},
			{FirstBlock: 60_500, Blocks: 2000},
		},
	}, nil
}

func (cannedNode) CloseSession(context.Context, *kvtierv1.CloseSessionRequest) (*kvtierv1.CloseSessionResponse, error) {
	return &kvtierv1.CloseSessionResponse{}, nil
}

func (cannedNode) CancelMigration(
	context.Context,
	*kvtierv1.CancelMigrationRequest,
) (*kvtierv1.CancelMigrationResponse, error) {
	return &kvtierv1.CancelMigrationResponse{}, nil
}

func (cannedNode) MigrateSession(
	req *kvtierv1.MigrateSessionRequest,
	s grpc.ServerStreamingServer[kvtierv1.MigrateSessionResponse],
) error {
	plan := &kvtierv1.MigrationPlan{
		Session:            cannedSession(),
		TargetName:         "gpu-8",
		MissingBlocks:      60_000,
		MissingBytes:       120 << 30,
		MissingTokens:      960_000,
		LostBlocks:         2000,
		CopyTime:           durationpb.New(96 * time.Second),
		RecomputeTime:      durationpb.New(40 * time.Second),
		RecomputeIsCheaper: true,
	}

	err := s.Send(&kvtierv1.MigrateSessionResponse{Message: &kvtierv1.MigrateSessionResponse_Plan{Plan: plan}})
	if err != nil || req.GetDryRun() {
		return err
	}

	return s.Send(&kvtierv1.MigrateSessionResponse{
		Message: &kvtierv1.MigrateSessionResponse_Progress{Progress: &kvtierv1.MigrationProgress{
			State:        "done",
			Ended:        true,
			Round:        3,
			MissingBytes: 120 << 30,
			SentBytes:    120 << 30,
			Pause:        durationpb.New(12500 * time.Microsecond),
			Owner:        node8,
			Epoch:        4,
		}},
	})
}

// startCannedNode serves a cannedNode at a socket until the test ends.
func startCannedNode(t *testing.T) (socket string) {
	t.Helper()
	socket = filepath.Join(t.TempDir(), "k.sock")
	l, err := net.Listen("unix", socket) //nolint:noctx // does not block
	if err != nil {
		t.Fatal(err)
	}

	s := grpc.NewServer()
	kvtierv1.RegisterAdminServiceServer(s, cannedNode{})
	kvtierv1.RegisterSessionsServiceServer(s, cannedNode{})
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(l) }()
	t.Cleanup(func() {
		s.Stop()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
	return socket
}

// The JSON output of the admin commands is a stable interface for scripts.
func TestJSONOutput(t *testing.T) {
	socket := startCannedNode(t)
	plan := filepath.Join(t.TempDir(), "plan.yaml")
	for _, test := range []struct{ file, args string }{
		{"drain.json", "drain gpu-7"},
		{"drain-dry-run.json", "drain gpu-7 --dry-run"},
		{"undrain.json", "undrain gpu-7"},
		{"rebalance-plan.json", "rebalance plan -f " + plan},
		{"rebalance-apply.json", "rebalance apply " + plan},
		{"rebalance-status.json", "rebalance status"},
		{"rebalance-cancel.json", "rebalance cancel"},
		{"audit.json", "audit"},
		{"sessions.json", "sessions"},
		{"sessions-show.json", "sessions show chat-42"},
		{"sessions-close.json", "sessions close chat-42"},
		{"migrate.json", "migrate chat-42 --to gpu-8"},
		{"migrate-dry-run.json", "migrate chat-42 --to gpu-8 --dry-run"},
		{"migrate-cancel.json", "migrate chat-42 --cancel"},
		{"top.json", "top --once --interval 100ms"},
	} {
		if strings.Contains(test.args, "apply") { // the "rebalance plan" case must have written the file
			b, err := os.ReadFile(plan)
			if err != nil || !strings.Contains(string(b), "blue/chat-42") {
				t.Fatalf("the plan file does not list blue/chat-42 (read error: %v)\n%s", err, b)
			}
		}

		code, stdout, stderr := kvtier(t, append(strings.Fields(test.args), "-o", "json", "--socket", socket)...)
		if code != exitOK || !json.Valid([]byte(stdout)) {
			t.Errorf("kvtier %s: exit %d, want success and valid JSON\n%s%s", test.args, code, stdout, stderr)
			continue
		}
		golden.Check(t, filepath.Join("verbs", test.file), stdout)
	}
}

// A command prints the same JSON as the console receives.
func TestJSONMatchesConsole(t *testing.T) {
	socket, ready, _ := startServeWithOutput(t, "--http-listen", "127.0.0.1:0")
	address := regexp.MustCompile(`http=(\S+)`).FindStringSubmatch(ready)
	if address == nil {
		t.Fatalf("the ready line names no HTTP address: %s", ready)
	}

	for command, method := range map[string]string{
		"health": "GetHealth", "tenants": "ListTenants", "namespaces": "ListNamespaces", "blocks list": "ListBlocks",
	} {
		url := "http://" + address[1] + console.APIPath + "AdminService/" + method
		resp, err := http.Post(url, "application/json", strings.NewReader("{}"))
		if err != nil {
			t.Fatal(err)
		}
		var got, want any
		decodeErr := json.NewDecoder(resp.Body).Decode(&want)
		resp.Body.Close()

		_, stdout, _ := kvtier(t, append(strings.Fields(command), "-o", "json", "--socket", socket)...)
		if err := errors.Join(decodeErr, json.Unmarshal([]byte(stdout), &got)); err != nil ||
			!reflect.DeepEqual(got, want) {
			t.Errorf("kvtier %s printed %v, but the console received %v (error %v)", command, got, want, err)
		}
	}
}
