package drain

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/directory"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/sessions"
	"github.com/kvtier/kvtier/server/sessions/placement"
	"github.com/kvtier/kvtier/tier"
)

// Config configures a Runner.
type Config struct {
	Self     ids.NodeID
	Sessions *sessions.Service
	// Tiers returns the capacity and usage of the local tiers.
	Tiers func() (budget, used placement.TierBytes)
	// ObjectStore, if set, takes the blocks of a drain that no other node does.
	ObjectStore *objectstore.Store
	Logger      *slog.Logger // nil disables logging
}

const (
	scanInterval      = 500 * time.Millisecond // how often the leader looks for plans without a driver
	driveInterval     = 100 * time.Millisecond
	busyDriveInterval = 5 * time.Millisecond // while migrations are running
	callTimeout       = 3 * time.Second
	usageTimeout      = 15 * time.Second
	sizingTimeout     = usageTimeout / 2 // for the sessions, which leaves time for the block scan
	proposeTimeout    = 5 * time.Second
	sampleInterval    = 10 * time.Second // for hit throughput
)

// Runner drives plans while this node is the leader, and evacuates this node when it is drained. It
// is safe for concurrent use. Before Start, its methods return paging.ErrUnavailable.
type Runner struct {
	cfg Config
	log *slog.Logger

	ctx    context.Context // ends with Close
	cancel context.CancelFunc
	loops  sync.WaitGroup

	started chan struct{} // closed by Start, after cluster and tier are set
	cluster *cluster.Node
	tier    *tier.Hierarchy

	mu struct {
		sync.Mutex
		drivers    map[string]*driver // by plan
		job        *evacuation        // the latest evacuation attempt of this node, if any
		hitTraffic hitTraffic         // hit throughput, for the planner
	}
}

// New returns a Runner. Pass its PeerService to the cluster, then call Start.
func New(cfg Config) *Runner {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	r := &Runner{cfg: cfg, log: cfg.Logger, started: make(chan struct{})}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	r.mu.drivers = map[string]*driver{}
	return r
}

// Start begins the background work. Call it once.
func (r *Runner) Start(c *cluster.Node, h *tier.Hierarchy) {
	r.cluster = c
	r.tier = h
	close(r.started)
	r.loops.Go(r.runLoop)
}

// Close stops the drivers; the next leader continues their plans. Close the session service and the
// cluster afterwards. It is idempotent.
func (r *Runner) Close() {
	r.mu.Lock() // keeps ensureEvacuation from starting a goroutine after Wait
	r.cancel()
	r.mu.Unlock()
	r.loops.Wait()
}

// checkReady returns an error unless the Runner has started and is not closed.
func (r *Runner) checkReady() error {
	select {
	case <-r.started:
	default:
		return fmt.Errorf("this node is starting: %w", paging.ErrUnavailable)
	}
	if r.ctx.Err() != nil {
		return fmt.Errorf("this node is shutting down: %w", paging.ErrClosed)
	}
	return nil
}

func (r *Runner) directory() *directory.Directory { return r.cluster.Directory() }

// runLoop samples hit throughput and, on the leader, starts drivers.
func (r *Runner) runLoop() {
	tick := time.NewTicker(scanInterval)
	defer tick.Stop()

	// inherited holds the plans that were active while this node was a follower. A plan that is
	// cancelled right after a failover still needs a driver, to abort its migrations.
	var inherited []*dirstate.Plan
	var lastSample time.Time
	for {
		select {
		case <-r.ctx.Done():
			return
		case now := <-tick.C:
			if now.Sub(lastSample) >= sampleInterval {
				lastSample = now
				r.sampleTraffic(now)
			}
			if !r.isLeader() {
				inherited = r.activePlans()
				continue
			}
			r.startDrivers(append(inherited, r.activePlans()...))
			inherited = nil
		}
	}
}

func (r *Runner) isLeader() bool {
	leader, ok := r.directory().Leader()
	return ok && leader == r.cfg.Self
}

// activePlans returns the plans that have not ended, according to the local replica.
func (r *Runner) activePlans() (active []*dirstate.Plan) {
	r.directory().Read(func(s *dirstate.State) {
		for _, p := range s.Plans() {
			if !dirstate.PlanEnded(p) {
				active = append(active, p)
			}
		}
	})
	return active
}

// startDrivers starts a driver for each plan that has none.
func (r *Runner) startDrivers(plans []*dirstate.Plan) {
	for _, p := range plans {
		id := string(p.GetPlan())
		r.mu.Lock()
		if r.mu.drivers[id] == nil {
			d := &driver{r: r, plan: p.GetPlan()}
			r.mu.drivers[id] = d
			r.loops.Go(func() {
				d.run()
				r.mu.Lock()
				delete(r.mu.drivers, id)
				r.mu.Unlock()
			})
		}
		r.mu.Unlock()
	}
}

// propose commits a command with a timeout.
func (r *Runner) propose(ctx context.Context, c *kvtierv1.DirectoryCommand) (dirstate.Result, error) {
	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()
	return r.directory().Propose(ctx, c)
}

// catchUp waits, with a timeout, until the local replica has everything that was committed before the call.
func (r *Runner) catchUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()
	return r.directory().Barrier(ctx)
}

// nodeRecord returns a node from the local replica, or the zero record.
func (r *Runner) nodeRecord(id ids.NodeID) (rec dirstate.Node) {
	r.directory().Read(func(s *dirstate.State) { rec, _ = s.Node(id) })
	return rec
}

// plan returns a plan from the local replica, or nil.
func (r *Runner) plan(id []byte) (p *dirstate.Plan) {
	r.directory().Read(func(s *dirstate.State) { p, _ = s.Plan(id) })
	return p
}

// toNodeID converts a node ID from a message. An empty slice gives the zero ID.
func toNodeID(b []byte) (id ids.NodeID) {
	copy(id[:], b)
	return id
}
