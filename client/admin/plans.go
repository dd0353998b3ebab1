package admin

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A plan is the recorded list of steps of a drain or a rebalance, together with their progress.
// Each step migrates a session, or copies or drops blocks that belong to no session. A drain is
// planned again, in a new round, until the node has nothing left to move.

// PlanOptions limits the execution of a drain or rebalance. A zero rate or timeout means no limit.
type PlanOptions struct {
	NodeBytesPerSecond  int64         // sent or received per node
	TotalBytesPerSecond int64         // across all nodes
	Timeout             time.Duration // the plan then stops and reports the unfinished work
	DropCold            bool          // drain only: discard cold data instead of copying it
	HotWindow           time.Duration // data used this recently is hot; default 1 min
}

func (o PlanOptions) encode() *kvtierv1.PlanOptions {
	return &kvtierv1.PlanOptions{
		NodeBytesPerSecond:  uint64(max(0, o.NodeBytesPerSecond)),
		TotalBytesPerSecond: uint64(max(0, o.TotalBytesPerSecond)),
		DeadlineMs:          uint64(max(0, o.Timeout.Milliseconds())),
		DropCold:            o.DropCold,
		HotWindowMs:         uint64(max(0, o.HotWindow.Milliseconds())),
	}
}

// PlanStep is one step of a plan.
type PlanStep struct {
	Kind      string `json:"kind"`    // "move", "copy" or "drop"
	Session   string `json:"session"` // "tenant/name", for a migration
	Epoch     uint64 `json:"epoch"`   // the session's epoch when planned
	From      string `json:"from"`    // node id, hex
	To        string `json:"to"`      // node id, hex; empty for a drop
	Bytes     uint64 `json:"bytes"`   // estimated
	Hot       bool   `json:"hot"`     // for a copy: the data was used recently
	Rationale string `json:"rationale"`
	// State is "pending", "running", "done", "failed" or "skipped", and empty in a proposal.
	State     string `json:"state"`
	Reason    string `json:"reason"` // why it failed or was skipped
	DoneBytes uint64 `json:"done_bytes"`

	// Bytes by destination tier. Set only in a proposal.
	HBMBytes  uint64 `json:"hbm_bytes"`
	RAMBytes  uint64 `json:"ram_bytes"`
	NVMeBytes uint64 `json:"nvme_bytes"`
}

// UnplacedData is data for which a plan found no destination.
type UnplacedData struct {
	// Session names the session that could not be placed. If it is empty, the entry describes blocks
	// that belong to no session. If Bytes is 0 as well, it only says why Node was excluded.
	Session string `json:"session"`
	Node    string `json:"node"` // id, hex
	Bytes   uint64 `json:"bytes"`
	Reason  string `json:"reason"`
}

// Proposal is a plan that has not been started.
type Proposal struct {
	Steps           []PlanStep     `json:"steps"`
	Unplaced        []UnplacedData `json:"unplaced"`
	Truncated       bool           `json:"truncated"` // a limit was reached, so another plan is needed
	Bytes           uint64         `json:"bytes"`
	ExpectedSeconds float64        `json:"expected_s"` // 0 if unknown
}

// PlanStatus reports the progress of a drain or rebalance.
type PlanStatus struct {
	Plan              string     `json:"plan"`  // id, hex
	Kind              string     `json:"kind"`  // "drain" or "rebalance"
	Node              string     `json:"node"`  // name of the drained node
	State             string     `json:"state"` // "running", "paused", "done", "failed" or "cancelled"
	Reason            string     `json:"reason"`
	Requester         string     `json:"requester"` // the caller who started it
	Round             uint32     `json:"round"`
	Started           time.Time  `json:"started"`
	ElapsedSeconds    float64    `json:"elapsed_s"`         // until now, or until the plan ended
	Sessions          int        `json:"sessions"`          // to migrate in this round
	MigratedSessions  uint64     `json:"migrated_sessions"` // in all rounds
	Bytes             uint64     `json:"bytes"`             // estimated for this round
	CopiedBytes       uint64     `json:"copied_bytes"`      // in all rounds
	BytesPerSecond    uint64     `json:"bytes_per_second"`
	RemainingSeconds  float64    `json:"remaining_s"`        // estimated seconds left; 0 if unknown
	RemainingSessions uint64     `json:"remaining_sessions"` // remaining when the plan ended
	RemainingBytes    uint64     `json:"remaining_bytes"`    // remaining when the plan ended
	Activity          string     `json:"activity"`           // what the plan is doing now, in one line
	Steps             []PlanStep `json:"steps"`              // in this round
}

// Ended reports whether the plan has ended.
func (p *PlanStatus) Ended() bool { return p.State != "running" && p.State != "paused" }

// enumName returns the name of a protobuf enum value in lower case and without its prefix.
func enumName(enum, prefix string) string { return strings.ToLower(strings.TrimPrefix(enum, prefix)) }

func decodeStep(s *kvtierv1.PlanStep) PlanStep {
	out := PlanStep{
		Kind:      enumName(s.GetKind().String(), "STEP_KIND_"),
		Session:   s.GetSession(),
		Epoch:     s.GetEpoch(),
		From:      hex.EncodeToString(s.GetFrom()),
		To:        hex.EncodeToString(s.GetTo()),
		Bytes:     s.GetBytes(),
		Hot:       s.GetHot(),
		Rationale: s.GetRationale(),
		Reason:    s.GetReason(),
		DoneBytes: s.GetDoneBytes(),
	}

	if s.GetState() != 0 {
		out.State = enumName(s.GetState().String(), "STEP_STATE_")
	}
	return out
}

func decodeProposal(p *kvtierv1.PlanProposal) *Proposal {
	out := &Proposal{
		Steps:           []PlanStep{},
		Unplaced:        []UnplacedData{},
		Truncated:       p.GetMore(),
		Bytes:           p.GetBytes(),
		ExpectedSeconds: p.GetExpected().AsDuration().Seconds(),
	}

	// Only a proposal breaks each step's bytes down by tier.
	for _, planned := range p.GetSteps() {
		step := decodeStep(planned.GetStep())
		step.HBMBytes = planned.GetHbmBytes()
		step.RAMBytes = planned.GetRamBytes()
		step.NVMeBytes = planned.GetNvmeBytes()
		out.Steps = append(out.Steps, step)
	}

	for _, unplaced := range p.GetUnplaced() {
		out.Unplaced = append(out.Unplaced, UnplacedData{
			Session: unplaced.GetSession(),
			Node:    hex.EncodeToString(unplaced.GetNode()),
			Bytes:   unplaced.GetBytes(),
			Reason:  unplaced.GetReason(),
		})
	}
	return out
}

// decodePlan combines a plan's record in the directory with the leader's live progress, if any.
func decodePlan(status *kvtierv1.PlanStatus) *PlanStatus {
	record, live := status.GetRecord(), status.GetLive()
	out := &PlanStatus{
		Plan:              hex.EncodeToString(record.GetPlan()),
		Kind:              enumName(record.GetKind().String(), "PLAN_KIND_"),
		Node:              status.GetNodeName(),
		State:             enumName(record.GetState().String(), "PLAN_STATE_"),
		Reason:            record.GetReason(),
		Requester:         record.GetRequester(),
		Round:             record.GetRound(),
		Started:           time.UnixMilli(record.GetStartedUnixMs()).UTC(),
		MigratedSessions:  record.GetMigratedSessions(),
		CopiedBytes:       record.GetCopiedBytes(),
		RemainingSessions: record.GetRemainingSessions(),
		RemainingBytes:    record.GetRemainingBytes(),
		Activity:          live.GetActivity(),
		Steps:             []PlanStep{},
	}

	// The elapsed time runs until now, or until the end if the plan has one.
	out.ElapsedSeconds = time.Since(out.Started).Seconds()
	if ms := record.GetEndedUnixMs(); ms > 0 {
		out.ElapsedSeconds = float64(ms-record.GetStartedUnixMs()) / 1e3
	}

	// The record's totals cover earlier rounds, so add the migrations of the current round.
	for _, encoded := range record.GetSteps() {
		step := decodeStep(encoded)
		out.Bytes += step.Bytes
		if step.Kind == "move" { // the record already counts bytes copied outside sessions
			out.CopiedBytes += step.DoneBytes
			out.Sessions++
			if step.State == "done" {
				out.MigratedSessions++
			}
		}
		out.Steps = append(out.Steps, step)
	}

	// The leader's live progress is more recent than the stored record.
	if live != nil {
		out.Bytes = live.GetBytes()
		out.CopiedBytes = live.GetDoneBytes()
		out.BytesPerSecond = live.GetBytesPerSecond()
		out.RemainingSeconds = live.GetTimeRemaining().AsDuration().Seconds()
	}
	return out
}

// Drain migrates a node's sessions, copies the blocks that only it holds, and removes it from
// service. It calls report with the proposal first and then with each status update, and returns
// the final status. A dry run only reports the proposal.
//
// The call has no timeout other than ctx. The drain continues if ctx ends.
func (c *Client) Drain(
	ctx context.Context,
	node string,
	o PlanOptions,
	dryRun bool,
	report func(*Proposal, *PlanStatus),
) (last *PlanStatus, err error) {
	stream, err := c.service.DrainNode(ctx, &kvtierv1.DrainNodeRequest{Node: node, DryRun: dryRun, Options: o.encode()})
	for err == nil {
		var m *kvtierv1.DrainNodeResponse
		if m, err = stream.Recv(); err != nil {
			break
		}
		if p := m.GetProposal(); p != nil {
			report(decodeProposal(p), nil)
			continue
		}
		last = decodePlan(m.GetStatus())
		report(nil, last)
	}

	if errors.Is(err, io.EOF) {
		return last, nil
	}
	return last, fmt.Errorf("drain %s: %w", node, kvstatus.Err(err))
}

// DrainStatus returns the status of a node's current or most recent drain.
func (c *Client) DrainStatus(ctx context.Context, node string) (*PlanStatus, error) {
	resp, err := callUnary(ctx, c, "drain of "+node, c.service.GetPlan, &kvtierv1.GetPlanRequest{Node: node})
	if err != nil {
		return nil, err
	}
	return decodePlan(resp.GetStatus()), nil
}

// Undrain returns a draining or drained node to service and returns its name. It is idempotent.
//
// wasCordoned is false if the node was neither draining nor drained.
func (c *Client) Undrain(ctx context.Context, node string) (name string, wasCordoned bool, err error) {
	resp, err := callUnary(ctx, c, "undrain "+node, c.service.UndrainNode, &kvtierv1.UndrainNodeRequest{Node: node})
	return resp.GetName(), resp.GetWasCordoned(), err
}

// RebalanceRequest configures a rebalance.
type RebalanceRequest struct {
	// A node's load is a weighted sum of its session bytes, its recently used sessions and its cache
	// hits. If all weights are 0, only bytes count.
	BytesWeight, HotSessionsWeight, HitTrafficWeight float64

	Slack         float64 // tolerated fraction above a node's share; default 0.1
	MaxMigrations int     // default and maximum 2,048
	MaxBytes      int64   // 0 means no limit
	Options       PlanOptions
}

// PlanRebalance proposes session migrations without starting them.
func (c *Client) PlanRebalance(ctx context.Context, r RebalanceRequest) (*Proposal, error) {
	resp, err := callUnary(ctx, c, "plan a rebalance", c.service.PlanRebalance, &kvtierv1.PlanRebalanceRequest{
		WeightBytes:       r.BytesWeight,
		WeightHotSessions: r.HotSessionsWeight,
		WeightHitTraffic:  r.HitTrafficWeight,
		Slack:             r.Slack,
		MaxMigrations:     uint32(max(0, r.MaxMigrations)),
		MaxBytes:          uint64(max(0, r.MaxBytes)),
		Options:           r.Options.encode(),
	})
	if err != nil {
		return nil, err
	}
	return decodeProposal(resp.GetProposal()), nil
}

// ApplyPlan starts the given migrations in order and returns the plan's ID. It returns ErrNoSpace
// if a rebalance is already running.
func (c *Client) ApplyPlan(ctx context.Context, steps []PlanStep, o PlanOptions) (id string, err error) {
	req := &kvtierv1.ApplyPlanRequest{Options: o.encode()}
	for i := range steps {
		s := &steps[i]
		from, fromErr := hex.DecodeString(s.From)
		to, toErr := hex.DecodeString(s.To)
		if s.Kind != "move" || fromErr != nil || toErr != nil {
			return "", fmt.Errorf("step %d is not a move between two nodes: %w", i, paging.ErrInvalid)
		}

		req.Steps = append(req.Steps, &kvtierv1.PlanStep{
			Kind:      kvtierv1.StepKind_STEP_KIND_MOVE,
			Session:   s.Session,
			Epoch:     s.Epoch,
			From:      from,
			To:        to,
			Bytes:     s.Bytes,
			Rationale: s.Rationale,
		})
	}
	resp, err := callUnary(ctx, c, "apply a plan", c.service.ApplyPlan, req)
	return hex.EncodeToString(resp.GetPlan()), err
}

// Plan returns a plan's status. An empty id selects the current or most recent rebalance.
func (c *Client) Plan(ctx context.Context, id string) (*PlanStatus, error) {
	b, err := hex.DecodeString(id)
	if err != nil {
		return nil, fmt.Errorf("plan %q is not hex: %w", id, paging.ErrInvalid)
	}
	resp, err := callUnary(ctx, c, "plan", c.service.GetPlan, &kvtierv1.GetPlanRequest{Plan: b})
	if err != nil {
		return nil, err
	}
	return decodePlan(resp.GetStatus()), nil
}

// Plans lists the running drains and rebalances, oldest first, without their steps.
func (c *Client) Plans(ctx context.Context) ([]PlanStatus, error) {
	resp, err := callUnary(ctx, c, "plans", c.service.ListPlans, &kvtierv1.ListPlansRequest{})
	if err != nil {
		return nil, err
	}
	out := []PlanStatus{}
	for _, st := range resp.GetPlans() {
		out = append(out, *decodePlan(st))
	}
	return out, nil
}

// CancelPlan cancels a plan. An empty id selects the running rebalance. It is idempotent.
func (c *Client) CancelPlan(ctx context.Context, id string) (*PlanStatus, error) {
	b, err := hex.DecodeString(id)
	if err != nil {
		return nil, fmt.Errorf("plan %q is not hex: %w", id, paging.ErrInvalid)
	}
	resp, err := callUnary(ctx, c, "cancel a plan", c.service.CancelPlan, &kvtierv1.CancelPlanRequest{Plan: b})
	if err != nil {
		return nil, err
	}
	return decodePlan(resp.GetStatus()), nil
}

// AuditRecord is one record of the audit trail.
type AuditRecord struct {
	Number    uint64    `json:"number"`
	Time      time.Time `json:"time"`
	Requester string    `json:"requester"` // the caller, or "cluster" for automatic actions
	Action    string    `json:"action"`
	Subject   string    `json:"subject"`
	Outcome   string    `json:"outcome"`
}

// Audit returns the latest limit records (default 100) after since, oldest first. A zero since
// includes all retained records.
func (c *Client) Audit(ctx context.Context, since time.Time, limit int) ([]AuditRecord, error) {
	req := &kvtierv1.ListAuditRequest{Limit: uint32(max(0, limit))}
	if !since.IsZero() {
		req.Since = timestamppb.New(since)
	}

	resp, err := callUnary(ctx, c, "audit", c.service.ListAudit, req)
	if err != nil {
		return nil, err
	}

	out := []AuditRecord{}
	for _, record := range resp.GetRecords() {
		out = append(out, AuditRecord{
			Number:    record.GetNumber(),
			Time:      time.UnixMilli(record.GetUnixMs()).UTC(),
			Requester: record.GetRequester(),
			Action:    record.GetAction(),
			Subject:   record.GetSubject(),
			Outcome:   record.GetOutcome(),
		})
	}
	return out, nil
}
