package tier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy"
)

// Config configures a Hierarchy. The caller keeps ownership of the tiers and closes them after the
// Hierarchy.
type Config struct {
	Arena   Arena   // RAM; required
	Durable Durable // disk; optional
	Device  Device  // HBM; optional
	Peers   Peers   // other nodes; optional
	// TrackChanges enables the change feed; see Changes.
	TrackChanges bool

	RAMPolicy  string // eviction policy for RAM and HBM (default: DefaultPolicy)
	DiskPolicy string // eviction policy for the disk (default: DefaultPolicy)

	// Quotas holds per-tenant limits. Unlisted tenants are unlimited. The arena enforces the RAM
	// quotas from its own configuration.
	Quotas map[string]Quota

	// MaxPageBytes is the largest page that RegisterNamespace accepts. 0 disables the check.
	MaxPageBytes int64
	// MaxNamespaces limits the registered namespaces (default: 65,536). Empty, unreferenced
	// namespaces expire after 24 hours without use.
	MaxNamespaces int

	// FlushDelay is the age at which a dirty block is flushed if the disk is idle (default: 10 s).
	FlushDelay time.Duration
	// IncompleteTimeout is how long a block waits for its remaining parts (default: 60 s).
	IncompleteTimeout time.Duration
	// LoadWorkers is the number of concurrent disk reads (default: 8).
	LoadWorkers int

	Logger *slog.Logger // receives state changes; optional
	// Progress, if set, reports the progress of index recovery during Open.
	Progress func(done, total int64)
}

// Quota limits a tenant's use of each tier, in slot bytes. 0 means unlimited.
type Quota struct {
	RAMBytes    int64
	DiskBytes   int64
	DeviceBytes int64
}

// Config defaults.
const (
	DefaultPolicy     = policy.Default
	DefaultFlushDelay = 10 * time.Second
)

func (c Config) withDefaults() (Config, error) {
	if c.Arena == nil {
		return c, fmt.Errorf("tier: Config.Arena is nil: %w", paging.ErrInvalid)
	}
	if c.FlushDelay < 0 || c.IncompleteTimeout < 0 || c.LoadWorkers < 0 || c.MaxNamespaces < 0 {
		return c, fmt.Errorf("tier: Config has a negative duration or count: %w", paging.ErrInvalid)
	}

	c.RAMPolicy = cmp.Or(c.RAMPolicy, DefaultPolicy)
	c.DiskPolicy = cmp.Or(c.DiskPolicy, DefaultPolicy)
	c.MaxNamespaces = cmp.Or(c.MaxNamespaces, 65536)
	c.FlushDelay = cmp.Or(c.FlushDelay, DefaultFlushDelay)
	c.IncompleteTimeout = cmp.Or(c.IncompleteTimeout, time.Minute)
	c.LoadWorkers = cmp.Or(c.LoadWorkers, 8)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return c, nil
}

// Hierarchy is a node's tiered cache; the package comment describes its design.
//
// All methods are safe for concurrent use. After Close they return paging.ErrClosed or do nothing.
type Hierarchy struct {
	// Immutable.
	cfg           Config
	log           *slog.Logger
	opened        time.Time
	headFirst     bool            // the RAM policy expects the head of a chain first
	ctx           context.Context // bounds background I/O; ends at Close's deadline
	cancel        context.CancelFunc
	acceptCtx     context.Context // ends when Close begins
	stopAccepting context.CancelFunc
	workers       sync.WaitGroup
	wake          chan struct{} // wakes the write-back loop
	copiers       chan struct{} // semaphore for parallelFor's extra goroutines

	fetches sync.Pool // of *fetch

	mu struct {
		indexLock
		closed     bool
		index      *index
		byID       map[paging.NamespaceID]*namespace
		namespaces []*namespace // indexed by number; nil for expired entries
		tenants    map[string]*tenant
		tenantList []*tenant

		inflight     map[blockID]*inflight
		incomplete   map[blockID]incompleteBlock
		retained     map[blockID]retained
		pinned       timedPins // held by Pin
		prefetchPins timedPins // held by prefetches
		reservations map[*Reservation]struct{}
		flushWaiters map[blockID][]*waiter // durable commits waiting for each block

		loads            loadQueue
		work             *sync.Cond    // signalled on new loads and on Close
		urgent           dirtyQueue    // blocks to flush immediately
		bypass           bool          // the disk is rejecting writes
		unreadable       bool          // the last disk read returned ErrUnavailable
		pauseUntil       time.Time     // write-back backs off until then after an error
		hottest          []blockID     // blocks that Close has yet to flush; nil until computed
		ramBytes         int64         // RAM budget
		diskBytes        int64         // disk budget
		ramNodes         policy.Blocks // RAM policy metadata, indexed by frame
		diskNodes        policy.Blocks // disk policy metadata, indexed by blockID
		frames           frames
		nextIdleCheck    uint32
		namespaceExpired bool          // a namespace has expired since startup
		cleaned          chan struct{} // closed and replaced whenever blocks become evictable
		metrics          Metrics
		device           deviceState
		changes          changeLog
		history          history
		peerReaders      map[blockID]int // PeerReaders that may read each block's disk copy
	}
}

// Open creates a Hierarchy and recovers the disk's index, if there is a disk. ctx only bounds the
// recovery. On error no goroutines are left running.
func Open(ctx context.Context, cfg Config) (*Hierarchy, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}

	h := &Hierarchy{
		cfg:       cfg,
		log:       cfg.Logger,
		opened:    time.Now(),
		headFirst: policy.HeadFirst(cfg.RAMPolicy),
		wake:      make(chan struct{}, 1),
		copiers:   make(chan struct{}, runtime.GOMAXPROCS(0)-1),
	}

	h.fetches.New = func() any { return new(fetch) }
	h.mu.drain = h.drainAccessBufferLocked
	h.ctx, h.cancel = context.WithCancel(context.WithoutCancel(ctx))
	h.acceptCtx, h.stopAccepting = context.WithCancel(h.ctx)
	m := &h.mu
	m.index = newIndex()
	m.byID = make(map[paging.NamespaceID]*namespace)
	m.tenants = make(map[string]*tenant)
	m.inflight = make(map[blockID]*inflight)
	m.incomplete = make(map[blockID]incompleteBlock)
	m.retained = make(map[blockID]retained)
	m.pinned.byBlock = make(map[blockID]timedPin)
	m.prefetchPins.byBlock = make(map[blockID]timedPin)
	m.reservations = make(map[*Reservation]struct{})
	m.flushWaiters = make(map[blockID][]*waiter)
	m.peerReaders = make(map[blockID]int)
	m.work = sync.NewCond(&h.mu)
	m.cleaned = make(chan struct{})
	m.changes.signal = make(chan struct{}, 1)
	m.ramBytes = cfg.Arena.Usage().BudgetBytes
	if cfg.Durable != nil {
		m.diskBytes = cfg.Durable.Usage().BudgetBytes
	}

	h.openDevice()
	if err := h.checkPolicies(); err != nil {
		h.cancel()
		return nil, err
	}
	if cfg.Durable == nil {
		h.startDeviceWorkers()
		return h, nil
	}

	if err := h.recover(ctx); err != nil {
		h.cancel()
		return nil, err
	}

	// Close joins these workers.
	h.startDeviceWorkers()
	h.workers.Go(h.writebackLoop)
	for range cfg.LoadWorkers {
		h.workers.Go(h.loadWorker)
	}
	return h, nil
}

// RAMBytes returns the RAM budget.
func (h *Hierarchy) RAMBytes() int64 { return h.cfg.Arena.Usage().BudgetBytes }

// Close rejects new calls, ends waiting calls with ReasonStopping, and flushes dirty blocks,
// hottest first, until ctx ends. It joins all goroutines but leaves the tiers open. It is
// idempotent. An error reports pins or reservations that callers never released.
func (h *Hierarchy) Close(ctx context.Context) error {
	h.flushHBM(ctx)
	h.mu.Lock()
	if h.mu.closed {
		h.mu.Unlock()
		h.workers.Wait()
		return nil
	}

	h.mu.closed = true
	h.stopAccepting()
	leaked := h.leaksLocked()
	h.mu.work.Broadcast()
	h.mu.device.work.Broadcast()
	h.broadcastLocked()
	h.mu.Unlock()

	// Let write-back drain, and cancel it at the caller's deadline.
	h.wakeWriter()
	stop := context.AfterFunc(ctx, h.cancel)
	h.workers.Wait()
	stop()
	h.cancel()
	return leaked
}

// leaksLocked reports outstanding pins and reservations.
func (h *Hierarchy) leaksLocked() error {
	var errs []error
	if n := h.mu.metrics.Holds; n > 0 {
		errs = append(errs, fmt.Errorf("tier: closed with %d unreleased sets of pinned pages", n))
	}
	if n := len(h.mu.reservations); n > 0 {
		errs = append(errs, fmt.Errorf("tier: closed with %d open reservations", n))
	}
	return errors.Join(errs...)
}

// broadcastLocked wakes all callers that wait for space.
func (h *Hierarchy) broadcastLocked() {
	close(h.mu.cleaned)
	h.mu.cleaned = make(chan struct{})
}

func (h *Hierarchy) wakeWriter() {
	select {
	case h.wake <- struct{}{}:
	default:
	}
}

// nowSeconds returns the index's clock in Unix seconds, which fit in 32 bits until 2106.
func (h *Hierarchy) nowSeconds() uint32 { return uint32(time.Now().Unix()) }
