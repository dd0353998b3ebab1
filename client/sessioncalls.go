package client

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// SessionInfo is a snapshot of a session's metadata. A session is a named, append-only chain of
// blocks that one node owns. Its epoch increases with each change of owner.
type SessionInfo struct {
	Session      string      `json:"session"`
	Tenant       string      `json:"tenant"`
	Namespace    string      `json:"namespace"` // id, hex
	Model        string      `json:"model"`     // empty if the node does not know the namespace
	Owner        string      `json:"owner"`     // node id, hex
	OwnerName    string      `json:"owner_name"`
	OwnerAddress string      `json:"owner_address"` // gRPC address, if any
	OwnerUp      bool        `json:"owner_up"`      // according to the directory; a draining node is up
	Epoch        uint64      `json:"epoch"`
	State        string      `json:"state"` // "active", "migrating" or "frozen"
	Target       string      `json:"target"`
	TargetName   string      `json:"target_name"` // set during a migration
	BackupName   string      `json:"backup_name"` // node with the backup of the chain, if any
	Pinned       bool        `json:"pinned"`      // is not migrated automatically
	Blocks       uint64      `json:"blocks"`
	Tokens       uint64      `json:"tokens"`
	Priority     uint32      `json:"priority"`
	TTLSeconds   float64     `json:"ttl_s"` // idle seconds until expiry; 0 means never
	IdleSeconds  float64     `json:"idle_s"`
	Opened       time.Time   `json:"opened"`
	Migrations   uint32      `json:"migrations"`
	OwnerUsage   []TierUsage `json:"owner_usage"`   // blocks on the owner by fastest tier, if known
	AbsentBlocks uint64      `json:"absent_blocks"` // blocks that the owner lacks; valid with OwnerUsage

	Migration *MigrationProgress `json:"migration"` // the running migration, if known
}

// TierUsage is an amount of data in one tier.
type TierUsage struct {
	Tier   string `json:"tier"`
	Blocks uint64 `json:"blocks"`
	Bytes  uint64 `json:"bytes"`
}

// decodeSession converts a session's metadata from its wire form.
func decodeSession(s *kvtierv1.SessionInfo) SessionInfo {
	out := SessionInfo{
		Session:      s.GetSession(),
		Tenant:       s.GetTenant(),
		Namespace:    hex.EncodeToString(s.GetNamespaceId()),
		Model:        s.GetModel(),
		Owner:        hex.EncodeToString(s.GetOwner()),
		OwnerName:    s.GetOwnerName(),
		OwnerAddress: s.GetOwnerAddress(),
		OwnerUp:      s.GetOwnerUp(),
		Epoch:        s.GetEpoch(),
		State:        sessionState(s.GetState()),
		Target:       hex.EncodeToString(s.GetTarget()),
		TargetName:   s.GetTargetName(),
		BackupName:   s.GetBackupName(),
		Pinned:       s.GetPinned(),
		Blocks:       s.GetBlocks(),
		Tokens:       s.GetTokens(),
		Priority:     s.GetRetention().GetPriority(),
		TTLSeconds:   s.GetRetention().GetTtl().AsDuration().Seconds(),
		IdleSeconds:  s.GetIdle().AsDuration().Seconds(),
		Opened:       s.GetOpened().AsTime(),
		Migrations:   s.GetMigrations(),
		OwnerUsage:   []TierUsage{},
		AbsentBlocks: s.GetAbsentBlocks(),
	}

	for _, t := range s.GetAtOwner() {
		out.OwnerUsage = append(out.OwnerUsage,
			TierUsage{Tier: Tier(t.GetTier()).String(), Blocks: t.GetBlocks(), Bytes: t.GetBytes()})
	}

	if s.GetMigration() != nil {
		out.Migration = decodeProgress(s.GetMigration())
	}
	return out
}

// sessionState returns the lower-case name of a state, such as "active".
func sessionState(s kvtierv1.SessionState) string {
	return strings.ToLower(strings.TrimPrefix(s.String(), "SESSION_STATE_"))
}

// SessionCalls provides the session RPCs shared by Client and admin.Client. The tenant arguments
// apply to operators; an engine always acts on its own tenant. It is safe for concurrent use.
//
// Calls can return ErrNotFound, ErrDenied, ErrUnavailable, or ErrIncompatible if the node is not a
// cluster member.
type SessionCalls struct {
	operator bool // CloseSession is recorded in the audit trail

	// unary runs one unary RPC and converts its error.
	unary func(ctx context.Context, op string, do func(context.Context, kvtierv1.SessionsServiceClient) error) error
	// stream returns the context and the service with which to open a stream.
	stream func(ctx context.Context) (context.Context, kvtierv1.SessionsServiceClient, context.CancelFunc, error)
}

// NewOperatorSessionCalls returns the session RPCs of an operator's connection. The timeout applies
// to unary calls whose context has no deadline. Most callers should use admin.Open instead.
func NewOperatorSessionCalls(cc grpc.ClientConnInterface, timeout time.Duration) SessionCalls {
	service := kvtierv1.NewSessionsServiceClient(cc)
	return SessionCalls{
		operator: true,
		unary: func(ctx context.Context, op string, do func(context.Context, kvtierv1.SessionsServiceClient) error) error {
			ctx, cancel := conn.WithDefaultTimeout(ctx, timeout)
			defer cancel()
			if err := do(ctx, service); err != nil {
				return fmt.Errorf("%s: %w", op, kvstatus.Err(err))
			}
			return nil
		},
		stream: func(ctx context.Context) (context.Context, kvtierv1.SessionsServiceClient, context.CancelFunc, error) {
			ctx, cancel := context.WithCancel(ctx)
			return ctx, service, cancel, nil
		},
	}
}

// sessionCalls returns session RPCs that use the client's current link.
func (c *Client) sessionCalls() SessionCalls {
	return SessionCalls{
		unary: func(ctx context.Context, op string, do func(context.Context, kvtierv1.SessionsServiceClient) error) error {
			l, err := c.currentLink()
			if err != nil {
				return fmt.Errorf("%s: %w", op, err)
			}
			return l.Unary(ctx, op, c.cfg.CallTimeout,
				func(ctx context.Context) error { return do(ctx, l.Sessions) })
		},
		stream: func(ctx context.Context) (context.Context, kvtierv1.SessionsServiceClient, context.CancelFunc, error) {
			l, err := c.currentLink()
			if err != nil {
				return nil, nil, nil, err
			}
			ctx, cancel := context.WithCancel(ctx)
			stop := context.AfterFunc(l.Ctx, cancel)
			return ctx, l.Sessions, func() { stop(); cancel() }, nil
		},
	}
}

// callSessions makes one unary call to the SessionsService.
func callSessions[Req, Resp any](
	ctx context.Context,
	calls SessionCalls,
	op string,
	call func(kvtierv1.SessionsServiceClient, context.Context, *Req, ...grpc.CallOption) (*Resp, error),
	req *Req,
) (resp *Resp, err error) {
	err = calls.unary(ctx, op, func(ctx context.Context, service kvtierv1.SessionsServiceClient) (err error) {
		resp, err = call(service, ctx, req)
		return err
	})
	return resp, err
}

// SessionFilter selects the sessions to list.
type SessionFilter struct {
	Tenant  string        // empty means the caller's tenant, or all tenants for an operator
	Node    string        // owner's name, or an ID prefix of at least 4 hex digits
	State   string        // "active", "migrating" or "frozen"; empty matches any
	MinIdle time.Duration // minimum idle time
	Limit   int           // 0 means all
	Usage   bool          // also query the owners for tier usage
}

// listPageSize is the number of sessions requested per call.
const listPageSize = 500

// Sessions lists sessions ordered by tenant and name. more reports whether f.Limit truncated the
// list.
func (c SessionCalls) Sessions(ctx context.Context, f SessionFilter) (out []SessionInfo, more bool, err error) {
	req := &kvtierv1.ListSessionsRequest{Tenant: f.Tenant, Node: f.Node, Usage: f.Usage, PageSize: listPageSize}
	if f.State != "" {
		s, ok := kvtierv1.SessionState_value["SESSION_STATE_"+strings.ToUpper(f.State)]
		if !ok {
			return nil, false, fmt.Errorf("state %q: want active, migrating or frozen: %w", f.State, paging.ErrInvalid)
		}
		req.State = kvtierv1.SessionState(s)
	}

	if f.MinIdle > 0 {
		req.Idle = durationpb.New(f.MinIdle)
	}

	// Request pages until the list or the limit ends. The last page is sized to the limit, so a
	// remaining page token means that the list was truncated.
	out = []SessionInfo{}
	for {
		if f.Limit > 0 {
			req.PageSize = uint32(min(listPageSize, f.Limit-len(out)))
		}

		resp, err := callSessions(ctx, c, "sessions", kvtierv1.SessionsServiceClient.ListSessions, req)
		if err != nil {
			return nil, false, err
		}

		for _, s := range resp.GetSessions() {
			out = append(out, decodeSession(s))
		}

		req.PageToken = resp.GetNextPageToken()
		if req.GetPageToken() == "" || (f.Limit > 0 && len(out) >= f.Limit) {
			return out, req.GetPageToken() != "", nil
		}
	}
}

// BlockRange is a run of consecutive blocks that are stored in the same locations.
type BlockRange struct {
	FirstBlock uint64   `json:"first_block"`
	Blocks     uint64   `json:"blocks"`
	Locations  []string `json:"locations"` // empty if the blocks are not stored
}

// SessionDetail is a session with the locations of its blocks.
type SessionDetail struct {
	SessionInfo
	Ranges []BlockRange `json:"ranges"`
}

// Session returns a session's metadata and the locations of its blocks.
func (c SessionCalls) Session(ctx context.Context, tenant, session string) (*SessionDetail, error) {
	resp, err := callSessions(ctx, c, "session", kvtierv1.SessionsServiceClient.GetSession,
		&kvtierv1.GetSessionRequest{Session: session, Tenant: tenant, Usage: true, Placement: true})
	if err != nil {
		return nil, err
	}

	out := &SessionDetail{SessionInfo: decodeSession(resp.GetSession()), Ranges: []BlockRange{}}
	for _, r := range resp.GetRuns() {
		out.Ranges = append(out.Ranges, BlockRange{
			FirstBlock: r.GetFirstBlock(),
			Blocks:     r.GetBlocks(),
			Locations:  append([]string{}, r.GetLocations()...),
		})
	}
	return out, nil
}

// CloseSession deletes a session if it exists. An operator's call is recorded in the audit trail.
func (c SessionCalls) CloseSession(ctx context.Context, tenant, session string) error {
	_, err := callSessions(ctx, c, "close session", kvtierv1.SessionsServiceClient.CloseSession,
		&kvtierv1.CloseSessionRequest{Session: session, Tenant: tenant, Forced: c.operator})
	return err
}

// RetainSession changes the retention of a session's current and future blocks.
func (c SessionCalls) RetainSession(ctx context.Context, tenant, session string, r Retention) error {
	retention, err := encodeRetention(&r)
	if err != nil {
		return fmt.Errorf("retain session: %w", err)
	}

	_, err = callSessions(ctx, c, "retain session", kvtierv1.SessionsServiceClient.RetainSession,
		&kvtierv1.RetainSessionRequest{Session: session, Tenant: tenant, Retention: retention})
	return err
}

// CancelMigration aborts a session's migration, if one is running.
func (c SessionCalls) CancelMigration(ctx context.Context, tenant, session string) error {
	_, err := callSessions(ctx, c, "cancel migration", kvtierv1.SessionsServiceClient.CancelMigration,
		&kvtierv1.CancelMigrationRequest{Session: session, Tenant: tenant})
	return err
}

// MigrateRequest describes a session migration.
type MigrateRequest struct {
	Session, Tenant   string
	To                string // target's name, or an ID prefix of at least 4 hex digits
	DryRun            bool
	MaxBytesPerSecond int64         // 0 uses only the node's limit
	Timeout           time.Duration // for the whole migration; default 10 min
	Tier              Tier          // destination tier; default RAM
}

// MigrationPlan estimates the cost of a migration.
type MigrationPlan struct {
	Session            SessionInfo `json:"session"`
	TargetName         string      `json:"target_name"`
	MissingBlocks      uint64      `json:"missing_blocks"`
	MissingBytes       uint64      `json:"missing_bytes"`
	MissingTokens      uint64      `json:"missing_tokens"`
	LostBlocks         uint64      `json:"lost_blocks"` // not stored on any node
	CopySeconds        float64     `json:"copy_s"`      // 0 if unknown
	RecomputeSeconds   float64     `json:"recompute_s"` // 0 if unknown
	RecomputeIsCheaper bool        `json:"recompute_is_cheaper"`
}

// MigrationProgress reports the progress of a migration.
type MigrationProgress struct {
	State            string  `json:"state"`
	Ended            bool    `json:"ended"`
	Round            uint32  `json:"round"`
	MissingBytes     uint64  `json:"missing_bytes"`
	SentBytes        uint64  `json:"sent_bytes"`
	RemainingBytes   uint64  `json:"remaining_bytes"`
	BytesPerSecond   uint64  `json:"bytes_per_s"`
	RemainingSeconds float64 `json:"remaining_s"`
	PauseMS          float64 `json:"pause_ms"` // how long appends were rejected
	LostBlocks       uint64  `json:"lost_blocks"`
	Reason           string  `json:"reason"` // reason for a failure
	Owner            string  `json:"owner"`  // node id, hex
	Epoch            uint64  `json:"epoch"`
}

// Succeeded reports whether the migration completed successfully.
func (p *MigrationProgress) Succeeded() bool { return p.State == "done" }

// MigrateSession migrates a session and returns the final progress. It calls report with the plan
// first and then with each progress update. The migration continues if ctx ends. A dry run only
// reports the plan and returns nil.
func (c SessionCalls) MigrateSession(
	ctx context.Context,
	r MigrateRequest,
	report func(*MigrationPlan, *MigrationProgress),
) (*MigrationProgress, error) {
	req := &kvtierv1.MigrateSessionRequest{
		Session:           r.Session,
		Tenant:            r.Tenant,
		To:                r.To,
		DryRun:            r.DryRun,
		MaxBytesPerSecond: uint64(max(0, r.MaxBytesPerSecond)),
		Tier:              kvtierv1.Tier(r.Tier),
	}

	if r.Timeout > 0 {
		req.Deadline = durationpb.New(r.Timeout)
	}

	ctx, service, cancel, err := c.stream(ctx)
	if err != nil {
		return nil, fmt.Errorf("migrate: %w", err)
	}
	defer cancel()

	stream, err := service.MigrateSession(ctx, req)
	if err != nil {
		return nil, fmt.Errorf("migrate: %w", kvstatus.Err(err))
	}

	// The stream carries the plan and then progress updates. The last update is the result.
	var last *MigrationProgress
	for {
		m, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return last, nil
		case err != nil:
			return last, fmt.Errorf("migrate: %w", kvstatus.Err(err))
		}

		if p := m.GetPlan(); p != nil {
			report(&MigrationPlan{
				Session:            decodeSession(p.GetSession()),
				TargetName:         p.GetTargetName(),
				MissingBlocks:      p.GetMissingBlocks(),
				MissingBytes:       p.GetMissingBytes(),
				MissingTokens:      p.GetMissingTokens(),
				LostBlocks:         p.GetLostBlocks(),
				CopySeconds:        p.GetCopyTime().AsDuration().Seconds(),
				RecomputeSeconds:   p.GetRecomputeTime().AsDuration().Seconds(),
				RecomputeIsCheaper: p.GetRecomputeIsCheaper(),
			}, nil)
			continue
		}
		last = decodeProgress(m.GetProgress())
		report(nil, last)
	}
}

func decodeProgress(p *kvtierv1.MigrationProgress) *MigrationProgress {
	return &MigrationProgress{
		State:            p.GetState(),
		Ended:            p.GetEnded(),
		Round:            p.GetRound(),
		MissingBytes:     p.GetMissingBytes(),
		SentBytes:        p.GetSentBytes(),
		RemainingBytes:   p.GetRemainingBytes(),
		BytesPerSecond:   p.GetBytesPerSecond(),
		RemainingSeconds: p.GetTimeRemaining().AsDuration().Seconds(),
		PauseMS:          float64(p.GetPause().AsDuration()) / float64(time.Millisecond),
		LostBlocks:       p.GetLostBlocks(),
		Reason:           p.GetReason(),
		Owner:            hex.EncodeToString(p.GetOwner()),
		Epoch:            p.GetEpoch(),
	}
}
