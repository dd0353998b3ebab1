package directory

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/directory/state"
	"github.com/kvtier/kvtier/server/placement"
)

// Directory is the local replica of the cluster directory. It is safe for concurrent use.
type Directory struct {
	cfg    Config
	log    *slog.Logger
	ctx    context.Context // ends with Close
	cancel context.CancelFunc
	loops  sync.WaitGroup

	// One permit per goroutine that is waiting for Raft.
	slots chan struct{}

	// Each tenant's share of the proposals that start here, and of those that this node commits.
	nodeGate, leaderGate proposalGate

	current  atomic.Pointer[replica]
	readable atomic.Pointer[fsm]    // see readableFSM
	stalled  atomic.Pointer[string] // why the replica is isolated, if it is
	failed   atomic.Pointer[error]  // a permanent failure, if any

	clock      clock
	retiring   retiringVoters
	feed       *SessionFeed
	onReplaced atomic.Pointer[func()] // optional; called after a snapshot is loaded
}

// Open starts the replica. If the disk hangs for OpenTimeout, it returns paging.ErrIO and releases
// its resources in the background once the disk responds.
func Open(cfg Config) (*Directory, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}

	d := &Directory{cfg: cfg, log: cfg.Logger, slots: make(chan struct{}, maxProposals), feed: newSessionFeed()}
	d.nodeGate.contendedLimit = contendedOnNode
	d.leaderGate.contendedLimit = contendedOnLeader
	d.retiring.wake = make(chan struct{}, 1)
	d.retiring.nodes = map[placement.NodeID]*retirement{}
	d.ctx, d.cancel = context.WithCancel(context.Background())
	r, err := d.openWithTimeout(cfg.Bootstrap)
	if err != nil {
		d.cancel()
		return nil, err
	}

	d.readable.Store(r.fsm)
	d.setReplica(r)
	d.loops.Go(d.watchdogLoop)
	d.loops.Go(d.leaderLoop)
	return d, nil
}

// setReplica makes r the current Raft instance.
func (d *Directory) setReplica(r *replica) {
	d.current.Store(r)
	if d.Err() != nil { // Fail ran before r was visible to it
		r.transport.isolated.Store(true)
	}
}

// readableFSM returns the state machine that reads use. A restarted Raft instance begins at its
// last snapshot, so reads stay on the old state until the new one has caught up.
func (d *Directory) readableFSM() *fsm {
	f := d.readable.Load()
	current := d.current.Load().fsm
	if f == current || current.reached.Load() < f.reached.Load() {
		return f
	}
	if d.readable.CompareAndSwap(f, current) {
		d.feed.addAll()
		d.stateReplaced()
	}
	return current
}

// stateReplaced notifies the Claimer that a snapshot was loaded.
func (d *Directory) stateReplaced() {
	if callback := d.onReplaced.Load(); callback != nil {
		(*callback)()
	}
}

// Fail permanently stops this replica from voting, leading and proposing. Reads keep returning its
// last state.
func (d *Directory) Fail(err error) {
	if d.failed.CompareAndSwap(nil, &err) {
		d.log.Error("directory replica stopped", "err", err)
		if r := d.current.Load(); r != nil { // nil during Open
			r.transport.isolated.Store(true)
		}
	}
}

// Err returns the error passed to Fail, if any.
func (d *Directory) Err() error {
	if err := d.failed.Load(); err != nil {
		return *err
	}
	return nil
}

// Stalled returns why the replica is temporarily isolated, or "".
func (d *Directory) Stalled() string {
	if reason := d.stalled.Load(); reason != nil {
		return *reason
	}
	return ""
}

// restoreCloseTimeout is how long Close waits for a running restore. It must leave time in the
// shutdown for flushing dirty pages.
const restoreCloseTimeout = 10 * time.Second

// Close stops the replica. If the disk hangs for StallTimeout, or a restore takes too long, it
// abandons the log and returns paging.ErrIO.
func (d *Directory) Close() error {
	d.cancel()
	timeout := d.cfg.StallTimeout
	if d.Stalled() == "" && len(d.current.Load().restoring) > 0 {
		timeout = max(timeout, restoreCloseTimeout)
	}

	done := make(chan error, 1)
	go func() { // may outlive Close if the disk hangs
		d.loops.Wait()
		done <- d.current.Load().close(d.cfg.StallTimeout / 2)
	}()

	timer := time.NewTimer(timeout)
	defer timer.Stop()

	select {
	case err := <-done:
		return err
	case <-timer.C:
		return fmt.Errorf("directory log in %s is not responding and was left open: %w", d.cfg.Dir, paging.ErrIO)
	}
}

// Read calls fn with the local state, which may be stale but never goes backwards. fn blocks
// commands, so it must be quick, and it must not retain the State.
func (d *Directory) Read(fn func(*dirstate.State)) { d.readableFSM().read(fn) }

// Locate looks keys up in the local replica. It appends each key's number of holders to counts, and
// the holders themselves to holders.
func (d *Directory) Locate(
	keys []placement.BlockKey,
	counts []int,
	holders []dirstate.Holder,
) ([]int, []dirstate.Holder) {
	d.Read(func(s *dirstate.State) { counts, holders = s.LocateAll(keys, counts, holders) })
	return counts, holders
}

// LongestApply returns the longest time that applying a command took, including lock waits, since
// the previous call.
func (d *Directory) LongestApply() time.Duration {
	return time.Duration(d.current.Load().fsm.longest.Swap(0))
}

// Leader returns the current leader, if this replica knows one.
func (d *Directory) Leader() (placement.NodeID, bool) {
	_, id := d.current.Load().raft.LeaderWithID()
	if id == "" {
		return placement.NodeID{}, false
	}
	node, err := nodeOf(id)
	return node, err == nil
}

// LastContact returns when a node last responded to this replica as its leader, or the zero time.
func (d *Directory) LastContact(node placement.NodeID) time.Time {
	at, _ := d.current.Load().transport.lastContact(serverID(node))
	return at
}

// NoQuorum describes the missing voters and the remedy if there is no leader and too few voters are
// alive to elect one. Otherwise it returns "".
func (d *Directory) NoQuorum() string {
	f := d.current.Load().raft.GetConfiguration()
	if _, led := d.Leader(); led || f.Error() != nil {
		return ""
	}

	seen := map[raft.ServerID]bool{serverID(d.cfg.ID): true}
	for _, m := range d.cfg.Peers.Members() {
		seen[serverID(m.ID)] = m.Seen || m.ID == d.cfg.ID
	}

	voters, gone := 0, []string{}
	for _, s := range f.Configuration().Servers {
		if s.Suffrage != raft.Voter {
			continue
		}

		voters++
		if id, err := nodeOf(s.ID); err == nil && !seen[s.ID] {
			name := id.Short()
			d.Read(func(st *dirstate.State) {
				if n, ok := st.Node(id); ok && n.Name != "" {
					name = n.Name
				}
			})
			gone = append(gone, name)
		}
	}

	if 2*len(gone) < voters || len(gone) == 0 {
		return ""
	}

	slices.Sort(gone)
	return fmt.Sprintf(
		"no quorum: %d of %d voters are unreachable: %s; "+
			"start them or, if they are permanently lost, see quorum recovery in docs/guides/cluster.md",
		len(gone),
		voters,
		strings.Join(gone, ", "),
	)
}

// Status describes a replica for operators.
type Status struct {
	Leader    placement.NodeID
	HasLeader bool
	Role      string // "leader", "follower", "candidate" or "shutdown"
	Voter     bool
	Voters    int
	VoterIDs  []placement.NodeID
	Replicas  int
	Applied   uint64 // log index of the last command visible to Read; 0 right after a snapshot
	ApplyLag  uint64 // local log entries not yet applied
	Stalled   string
}

// Status returns the replica's current status.
func (d *Directory) Status() Status {
	r := d.current.Load()
	s := Status{Role: roleName(r.raft.State()), Applied: d.readableFSM().index.Load(), Stalled: d.Stalled()}
	s.Leader, s.HasLeader = d.Leader()
	if last := r.raft.LastIndex(); last > s.Applied {
		s.ApplyLag = last - s.Applied
	}
	if f := r.raft.GetConfiguration(); f.Error() == nil {
		for _, server := range f.Configuration().Servers {
			s.Replicas++
			if server.Suffrage == raft.Voter {
				s.Voters++
				if id, err := nodeOf(server.ID); err == nil {
					s.VoterIDs = append(s.VoterIDs, id)
				}
				s.Voter = s.Voter || server.ID == serverID(d.cfg.ID)
			}
		}
	}
	return s
}

func roleName(s raft.RaftState) string {
	switch s {
	case raft.Leader:
		return "leader"
	case raft.Candidate:
		return "candidate"
	case raft.Follower:
		return "follower"
	case raft.Shutdown:
	}
	return "shutdown"
}
