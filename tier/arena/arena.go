package arena

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier"
)

// Memory is the backing store of one extent.
type Memory interface {
	// Size returns the extent's total size in bytes.
	Size() int64
	// FirstOffset returns the offset of the first slot, a multiple of paging.UnitBytes.
	FirstOffset() int64
	// Generations returns the extent's generation table.
	Generations() shm.Generations
	// Close frees the memory. It is called once, when no slot is in use.
	Close() error
}

// Config configures an Arena. Fields are required unless marked optional.
type Config[M Memory] struct {
	Kind paging.Tier
	Name string // for log messages, such as "RAM tier"

	// BudgetBytes is the hard limit on extents plus staging.
	BudgetBytes int64
	// ExtentBytes is the size of each extent.
	ExtentBytes int64
	// ReservedBytes is the part of the budget kept for staging.
	ReservedBytes int64
	// Quotas limits each tenant's slot bytes. Tenants with a quota are guaranteed one extent.
	// Unlisted tenants, and those with 0, are unlimited.
	Quotas map[string]int64

	// NUMANodes lists the nodes that the extents are assigned to in turn. It is optional.
	NUMANodes []int
	// Creators is the number of extents created concurrently (default: 1).
	Creators int

	// Create allocates an extent and may be slow. poolIndex is unique among live extents and less
	// than the planned extent count.
	Create func(ctx context.Context, poolIndex, numaNode int) (M, error)
	// Check returns an error if the machine cannot spare the given bytes. It runs before each
	// Create.
	Check func(bytes int64) error
	// ID derives an extent's public id from its sequence number and pool index.
	ID func(number uint32, poolIndex int) paging.ExtentID
	// Descriptors returns what to send to an engine for an extent, in order.
	Descriptors func(id paging.ExtentID, m M) []shm.Extent

	// Added is called, without locks held, after a tenant receives an extent. It is optional.
	Added  func(tenant string)
	Logger *slog.Logger
}

// Arena manages a tier's extents and slots. It implements all of tier.Arena except access to the
// bytes, and is safe for concurrent use.
type Arena[M Memory] struct {
	// Immutable.
	cfg     Config[M]
	planned int   // extent count at full size
	first   int64 // offset of the first slot of an extent
	cancel  context.CancelFunc
	workers sync.WaitGroup
	grow    chan struct{} // wakes growLoop
	notify  chan struct{} // wakes notifyLoop

	table atomic.Pointer[[]*extent[M]] // indexed by number; copy-on-write, so hits need no lock

	mu struct {
		sync.Mutex
		closed       bool
		next         uint32
		poolIndexes  []bool       // pool indexes in use
		extents      int          // includes retired extents and those being created
		live         int          // extents that can hold pages
		pool         []*extent[M] // not assigned to a tenant
		retired      []*extent[M] // waiting to be unmapped
		tenants      map[string]*tenant[M]
		stagingBytes int64
		growError    string // why growth is paused
		toNotify     map[string]bool
	}
}

// extent is one contiguous allocation.
type extent[M Memory] struct {
	number    uint32
	id        paging.ExtentID
	poolIndex int
	node      int // index into Config.NUMANodes
	mem       M
	gens      shm.Generations
	tenant    *tenant[M] // current or last owner, or nil; guarded by Arena.mu
	slots     int        // allocated slots; guarded by Arena.mu
}

// allocator returns the allocator of an extent that belongs to a tenant.
func (e *extent[M]) allocator() *paging.Allocator { return e.tenant.allocs[e.node] }

// tenant holds one tenant's extents. Guarded by Arena.mu.
type tenant[M Memory] struct {
	name        string
	quota       int64
	allocs      []*paging.Allocator // one per NUMA node
	used        int64               // bytes of slots in use
	extents     []*extent[M]
	mappers     int  // processes that may have its extents mapped
	nextReclaim int  // index into allocs
	needsExtent bool // asked for an extent and has not received one
}

// allocAnywhere allocates in the tenant's extents on any NUMA node.
func (t *tenant[M]) allocAnywhere(bytes, owner uint32) (paging.Location, bool) {
	for _, alloc := range t.allocs {
		if p, ok := alloc.Alloc(uint64(bytes), owner); ok {
			return p, true
		}
	}
	return paging.Location{}, false
}

// Open creates the first extent and continues with the others in the background. It fails if Check
// rejects the whole budget or Create fails.
func Open[M Memory](ctx context.Context, cfg Config[M]) (*Arena[M], error) {
	if len(cfg.NUMANodes) == 0 {
		cfg.NUMANodes = []int{tier.AnyNUMANode}
	}

	a := &Arena[M]{cfg: cfg, planned: int((cfg.BudgetBytes - cfg.ReservedBytes) / cfg.ExtentBytes),
		grow: make(chan struct{}, 1), notify: make(chan struct{}, 1)}
	a.mu.tenants = map[string]*tenant[M]{}
	a.mu.toNotify = map[string]bool{}
	a.mu.next = 1
	a.mu.poolIndexes = make([]bool, a.planned)
	for name := range cfg.Quotas {
		a.tenantLocked(name)
	}

	a.table.Store(&[]*extent[M]{nil})
	if err := cfg.Check(cfg.BudgetBytes); err != nil {
		return nil, err
	}

	a.mu.extents = 1
	if err := a.create(ctx); err != nil {
		return nil, err
	}

	a.first = (*a.table.Load())[1].mem.FirstOffset()
	growing, cancel := context.WithCancel(context.WithoutCancel(ctx))
	a.cancel = cancel

	// Stop joins the goroutines.
	for range max(cfg.Creators, 1) {
		a.workers.Go(func() { a.growLoop(growing) })
	}
	a.workers.Go(func() { a.notifyLoop(growing) })
	return a, nil
}

// Kind implements tier.Tier.
func (a *Arena[M]) Kind() paging.Tier { return a.cfg.Kind }

// MaxPageBytes returns the largest page that fits in an extent.
func (a *Arena[M]) MaxPageBytes() int64 { return a.cfg.ExtentBytes - a.first }

// refOf packs the extent number (high 32 bits) and the offset in units (low 32 bits). Extents are
// numbered from 1, so a ref is never 0.
func refOf(p paging.Location) tier.Ref {
	return tier.Ref(p.Extent)<<32 | tier.Ref(p.Offset/paging.UnitBytes)
}

func locationOf(r tier.Ref) paging.Location {
	return paging.Location{Extent: paging.ExtentID(r >> 32), Offset: uint64(uint32(r)) * paging.UnitBytes}
}

func (a *Arena[M]) extentOf(r tier.Ref) *extent[M] { return (*a.table.Load())[r>>32] }

// Alloc implements tier.Arena.
func (a *Arena[M]) Alloc(name string, bytes, owner uint32, numaNode int) (tier.Ref, error) {
	a.mu.Lock()
	if a.mu.closed {
		a.mu.Unlock()
		return 0, paging.ErrClosed
	}

	p, err := a.allocLocked(a.tenantLocked(name), bytes, owner, numaNode)
	a.mu.Unlock()
	if err != nil {
		return 0, err
	}

	r := refOf(p)

	// Invalidate stale references before any byte of the slot is overwritten.
	a.extentOf(r).incrementGenerations(p.Offset, SlotSize(bytes))
	return r, nil
}

// incrementGenerations covers every unit of a slot, because an earlier slot of another size may
// have started at any of them.
func (e *extent[M]) incrementGenerations(offset uint64, bytes int64) {
	for end := offset + uint64(bytes); offset < end; offset += paging.UnitBytes {
		e.gens.Increment(offset)
	}
}

func (a *Arena[M]) tenantLocked(name string) *tenant[M] {
	t := a.mu.tenants[name]
	if t == nil {
		t = &tenant[M]{name: name, quota: a.cfg.Quotas[name]}
		for range a.cfg.NUMANodes {
			t.allocs = append(t.allocs, paging.NewAllocator())
		}
		a.mu.tenants[name] = t
	}
	return t
}

func (a *Arena[M]) allocLocked(t *tenant[M], bytes, owner uint32, numaNode int) (paging.Location, error) {
	size := SlotSize(bytes)
	if t.quota > 0 && t.used+size > t.quota {
		return paging.Location{}, paging.ErrOverQuota
	}

	if int64(bytes) > a.MaxPageBytes() {
		return paging.Location{}, paging.ErrNoSpace
	}

	p, ok := a.allocOnNodeLocked(t, bytes, owner, numaNode)
	if !ok {
		p, ok = t.allocAnywhere(bytes, owner)
	}
	if !ok && a.requestExtentLocked(t) {
		p, ok = t.allocAnywhere(bytes, owner)
	}
	if !ok && a.growingForLocked(t) {
		return paging.Location{}, tier.ErrGrowing
	}
	if !ok {
		return paging.Location{}, paging.ErrNoSpace
	}

	t.used += size
	(*a.table.Load())[p.Extent].slots++
	return p, nil
}

// allocOnNodeLocked allocates on one NUMA node, if the arena spans it and others.
func (a *Arena[M]) allocOnNodeLocked(t *tenant[M], bytes, owner uint32, numaNode int) (paging.Location, bool) {
	node := slices.Index(a.cfg.NUMANodes, numaNode)
	if node < 0 || len(a.cfg.NUMANodes) == 1 {
		return paging.Location{}, false
	}
	if p, ok := t.allocs[node].Alloc(uint64(bytes), owner); ok {
		return p, true
	}

	// Locality alone does not justify more extents than the tenant's quota can fill.
	coversQuota := t.quota > 0 && int64(len(t.extents))*a.cfg.ExtentBytes >= t.quota
	if coversQuota || !a.assignExtentLocked(t, func(e *extent[M]) bool { return e.node == node }) {
		return paging.Location{}, false
	}
	return t.allocs[node].Alloc(uint64(bytes), owner)
}

// Free implements tier.Tier.
func (a *Arena[M]) Free(refs ...tier.Ref) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.mu.closed {
		return
	}
	for _, r := range refs {
		if r != 0 {
			a.freeLocked(r)
		}
	}
}

func (a *Arena[M]) freeLocked(r tier.Ref) {
	e := a.extentOf(r)
	p := locationOf(r)
	e.tenant.used -= int64(e.allocator().SlotSize(p))
	e.allocator().Free(p)
	e.slots--
	if e.slots == 0 {
		a.recycleLocked()
	}
}

// Slot implements tier.Arena.
func (a *Arena[M]) Slot(r tier.Ref, n uint32, sum uint64) paging.Slot {
	e := a.extentOf(r)
	offset := uint64(uint32(r)) * paging.UnitBytes
	return paging.Slot{Extent: e.id, Bytes: n, Offset: offset, Generation: e.gens.Load(offset), Sum: sum}
}

// Usage implements tier.Tier.
func (a *Arena[M]) Usage() tier.Usage {
	a.mu.Lock()
	defer a.mu.Unlock()

	u := tier.Usage{State: tier.Ready, BudgetBytes: a.cfg.BudgetBytes, Reason: a.mu.growError}
	if a.mu.closed {
		u.State = tier.Closed
		u.Reason = ""
		return u
	}

	tables := int64(a.mu.extents) * a.first
	u.HeldBytes = int64(a.mu.extents)*a.cfg.ExtentBytes + a.mu.stagingBytes
	u.Growing = a.mu.live < a.planned
	u.UsedBytes = tables + a.mu.stagingBytes
	for _, t := range a.mu.tenants {
		for _, alloc := range t.allocs {
			s := alloc.Usage()
			u.UsedBytes += int64(s.UsedBytes)
			u.PageBytes += int64(s.PageBytes)
			u.Pages += int64(s.Slots)
		}
	}
	return u
}

// Stop rejects further calls and joins the goroutines. Memory stays mapped until Close. It is
// idempotent.
func (a *Arena[M]) Stop() {
	a.mu.Lock()
	closed := a.mu.closed
	a.mu.closed = true
	a.mu.Unlock()
	if !closed {
		a.cancel()
	}
	a.workers.Wait()
}

// Close frees all extents and must follow Stop. Other processes keep their mappings. It is
// idempotent.
func (a *Arena[M]) Close() error {
	a.mu.Lock()
	all := slices.Concat(*a.table.Load(), a.mu.retired)
	a.table.Store(&[]*extent[M]{nil})
	a.mu.retired = nil
	a.mu.Unlock()

	var errs []error
	for _, e := range all {
		if e != nil {
			if err := e.mem.Close(); err != nil {
				errs = append(errs, fmt.Errorf("close extent %d: %w", e.id, err))
			}
		}
	}
	return errors.Join(errs...)
}

// Memory returns the extent and byte offset of a slot.
func (a *Arena[M]) Memory(r tier.Ref) (m M, offset int64) {
	return a.extentOf(r).mem, int64(uint32(r)) * paging.UnitBytes
}

// SlotBytes returns the size of the slot at r, or paging.ErrClosed after Stop.
func (a *Arena[M]) SlotBytes(r tier.Ref) (int64, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.mu.closed {
		return 0, paging.ErrClosed
	}
	return int64(a.extentOf(r).allocator().SlotSize(locationOf(r))), nil
}

// SlotSize rounds a page size up to its slot size.
func SlotSize(bytes uint32) int64 {
	return (int64(bytes) + paging.UnitBytes - 1) &^ (paging.UnitBytes - 1)
}

// CheckStore validates the arguments of tier.Tier.Store.
func CheckStore(pages []tier.Page, src [][]byte, owners []uint32, refs []tier.Ref) error {
	n := len(pages)
	if len(src) != n || len(owners) != n || len(refs) != n {
		return fmt.Errorf("store %d pages from %d sources, %d owners, %d refs: %w",
			n, len(src), len(owners), len(refs), paging.ErrInvalid)
	}

	for i, p := range pages {
		if len(src[i]) != int(p.Bytes) || p.Bytes < paging.MinPageBytes {
			return fmt.Errorf("store: page has %d bytes but its source has %d: %w",
				p.Bytes, len(src[i]), paging.ErrInvalid)
		}
	}
	return nil
}

// CheckLoad validates the arguments of tier.Tier.Load.
func (a *Arena[M]) CheckLoad(p tier.Page, r tier.Ref, dst []byte) error {
	if len(dst) != int(p.Bytes) {
		return fmt.Errorf("load: page has %d bytes but the buffer has %d: %w", p.Bytes, len(dst), paging.ErrInvalid)
	}
	size, err := a.SlotBytes(r)
	if err != nil {
		return err
	}
	if size != SlotSize(p.Bytes) {
		return fmt.Errorf("load: page of %d bytes does not match its slot of %d: %w", p.Bytes, size, paging.ErrInvalid)
	}
	return nil
}
