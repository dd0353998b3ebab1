package attach

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/internal/loglimit"
	"github.com/kvtier/kvtier/tier"
)

var errShuttingDown = fmt.Errorf("node is shutting down: %w", paging.ErrUnavailable)

// Options holds the dependencies of a Manager. Devices and PresenceTable are optional.
type Options struct {
	Config    config.Config // with defaults applied
	Hierarchy *tier.Hierarchy
	RAM       RAM
	Devices   Devices
	Accounts  *auth.Accounts
	Logger    *slog.Logger

	// PresenceTable is presence.Index.Extent.
	PresenceTable func(tenant string, sent paging.ExtentID) (shm.Extent, error)
}

// Manager creates attachments, one per local engine process, and owns the limits that they share.
// It is safe for concurrent use.
type Manager struct {
	cfg     config.Config
	log     *slog.Logger
	hier    *tier.Hierarchy
	devices Devices

	serving     context.Context // cancelled by BeginShutdown
	stopServing context.CancelFunc
	ctx         context.Context // cancelled by Close
	cancel      context.CancelFunc
	workers     sync.WaitGroup

	attachments     registry
	groups          groupTable
	memory          memoryPool
	pageLimiter     *auth.FairLimiter // bookkeeping of leases, reservations and prefetches, in pages
	fetchLimiter    *auth.FairLimiter // pages in the slot tables of large running fetches
	prefetchLimiter *auth.FairLimiter // bytes that prefetches have in flight
	mapLimiter      *auth.FairLimiter // bytes of mapped regions
	fdServer        fdServer
	counters        counters
	lastID          atomic.Uint64
}

// NewManager returns a Manager. The caller must call Sweep periodically, and Close before closing
// the tiers.
func NewManager(o Options) *Manager {
	maxAttachments := int64(o.Config.MaxAttachments)
	pageLimit := nodePageLimit(int64(o.Config.RAMBytes))
	m := &Manager{
		cfg:             o.Config,
		log:             o.Logger,
		hier:            o.Hierarchy,
		devices:         o.Devices,
		attachments:     registry{limiter: o.Accounts.NewLimiter(maxAttachments), byID: map[ID]*Attachment{}},
		pageLimiter:     o.Accounts.NewLimiter(pageLimit),
		fetchLimiter:    o.Accounts.NewLimiter(max(pageLimit, paging.MaxCallPages)),
		prefetchLimiter: o.Accounts.NewLimiter(int64(o.Config.MaxPrefetchBytes())),
		mapLimiter:      o.Accounts.NewLimiter(mappedRegionsPerRAM * int64(o.Config.RAMBytes)),
	}
	m.memory.init(&o)

	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.serving, m.stopServing = context.WithCancel(m.ctx)
	m.fdServer = fdServer{
		ctx:           m.ctx,
		log:           o.Logger,
		accounts:      o.Accounts,
		presenceTable: o.PresenceTable,
		attachments:   &m.attachments,
		logLimiter:    loglimit.Limiter{Interval: refusalLogInterval},
		handshakes:    o.Accounts.NewLimiter(maxAttachments, ""),
		conns:         o.Accounts.NewLimiter(2 * maxAttachments),
	}

	// Start at a random number, so that an ID from before a restart matches no new lease.
	seed := randomID()
	m.lastID.Store(binary.LittleEndian.Uint64(seed[:]))
	return m
}

// nextID returns a new nonzero lease ID or prefetch ticket.
func (m *Manager) nextID() uint64 {
	for {
		if id := m.lastID.Add(1); id != 0 {
			return id
		}
	}
}

// StartFDServer serves the fd socket in the background. The caller must close l before Close.
func (m *Manager) StartFDServer(l *shm.Listener) {
	m.workers.Go(func() { m.fdServer.serve(l, &m.workers) })
}

// Attach registers an engine process. hello must already be validated. The caller adds the node's
// identity to the Welcome message, and must call Detach when the stream ends.
func (m *Manager) Attach(
	ctx context.Context,
	caller auth.Caller,
	hello *kvtierv1.Hello,
) (*Attachment, *kvtierv1.Welcome, error) {
	if err := m.CheckServing(); err != nil {
		return nil, nil, err
	}

	// A client that reconnects names its old attachment, whose memory can then be freed at once.
	if previous := hello.GetPreviousAttachment(); len(previous) > 0 {
		m.endPreviousAttachment(caller, ID(previous))
	}

	ranks := slices.Compact(slices.Sorted(slices.Values(hello.GetRanks())))
	quota := pageQuota{m.pageLimiter, caller.Tenant}
	a := &Attachment{
		engineDevice:  m.devices.chooseForEngine(hello.GetDevice(), ranks, hello.GetDevicePool()),
		mgr:           m,
		id:            randomID(),
		caller:        caller,
		engine:        hello.GetEngine(),
		version:       hello.GetEngineVersion(),
		settings:      maps.Clone(hello.GetSettingDigests()),
		protocol:      min(hello.GetProtocolVersion(), wire.ProtocolVersion),
		ranks:         ranks,
		wantsPresence: hello.GetPresence(),
		attachedAt:    time.Now(),
		ended:         make(chan struct{}),
		outbox:        outbox{signal: make(chan struct{}, 1)},
		prefetches:    prefetchTable{byTicket: map[uint64]*prefetch{}},
		regions:       regionTable{serving: m.serving},
		reservations:  reservationTable{quota: quota},
		leases:        leaseTable{quota: quota},
	}

	// The tenant comes from the credentials, whatever the message says.
	if a.instance = proto.CloneOf(hello.GetInstance()); a.instance != nil {
		a.instance.Tenant = caller.Tenant
	}

	var err error
	if name := hello.GetGroupId(); name != "" {
		if a.group, err = m.groups.join(groupKey{caller.Tenant, name}, hello.GetGroupSecret(), a.ranks); err != nil {
			return nil, nil, err
		}
	}

	a.ctx, a.cancel = context.WithCancel(m.ctx)
	a.fences = fenceTable{free: a.freeFences}
	a.engineID = m.hier.AddEngine()

	// Allocate the engine's memory before publishing the attachment, and roll back on any failure.
	a.autoStaging = hello.GetStagingBytes() == 0
	a.lazyStaging = !a.autoStaging && hello.GetStagingBytes() <= paging.UnitBytes
	err = a.growStagingUpTo(ctx, m.memory.initialStagingSize(caller.Tenant, hello.GetStagingBytes()), paging.UnitBytes)
	if err == nil && hello.GetFences() {
		err = a.fences.open(m.memory.nextExtentID())
	}
	if err == nil {
		err = m.attachments.add(a)
	}
	if err != nil {
		a.cancel()
		m.hier.RemoveEngine(a.engineID)
		m.memory.freeStaging(a.staging.takeExtents())
		m.memory.freeFences(a.fences.close())
		if a.group != nil {
			m.groups.leave(a.group, a.ranks)
		}
		return nil, nil, err
	}

	m.log.Info("engine attached", "attachment", a.id.Short(), "engine", a.engine, "version", a.version,
		"tenant", caller.Tenant, "pid", caller.PID)
	return a, m.newWelcome(a), nil
}

// newWelcome builds the first message of the Attach stream, which describes the engine's memory.
func (m *Manager) newWelcome(a *Attachment) *kvtierv1.Welcome {
	w := &kvtierv1.Welcome{
		Attachment:      a.id[:],
		ProtocolVersion: a.protocol,
		FdSocket:        m.cfg.FDSocket,
		Tenant:          a.caller.Tenant,
		Arenas:          a.describeArenas(),
		PoolError:       a.poolError,
		LeaseTtl:        durationpb.New(defaultLeaseTTL),
	}

	// A container may mount the socket directory at another path. The name lets the client find the
	// fd socket next to the socket that it dialed.
	if filepath.Dir(m.cfg.FDSocket) == filepath.Dir(m.cfg.Socket) {
		w.FdSocketName = filepath.Base(m.cfg.FDSocket)
	}
	if a.fences.mem != nil {
		w.FenceExtent = uint32(a.fences.id)
	}
	return w
}

// endPreviousAttachment frees an attachment whose client has reattached and unmapped the old memory.
func (m *Manager) endPreviousAttachment(caller auth.Caller, id ID) {
	a, err := m.Find(caller, id)
	if err != nil {
		return // already gone, or from before a restart
	}
	a.endStream(fmt.Errorf("client reattached: %w", paging.ErrUnknownAttachment))

	a.mu.Lock()
	a.unmapped = true
	a.mu.Unlock()
	a.freeIfUnmapped()
}

// Find returns one of the caller's attachments, even if it is quarantined, or
// paging.ErrUnknownAttachment.
func (m *Manager) Find(caller auth.Caller, id ID) (*Attachment, error) {
	a, err := m.attachments.findForUID(id, caller.UID)
	if err != nil || a.caller.Tenant != caller.Tenant || !caller.Local {
		return nil, newUnknownAttachmentError(id)
	}
	return a, nil
}

// FindActive is like Find, but also fails if the attachment's stream has ended.
func (m *Manager) FindActive(caller auth.Caller, id ID) (*Attachment, error) {
	a, err := m.Find(caller, id)
	if err != nil {
		return nil, err
	}
	if a.Err() != nil {
		return nil, errDetached
	}
	return a, nil
}

// Instances returns the registrations by which request routers find a tenant's attached engines.
// The caller must not modify them.
func (m *Manager) Instances(tenant string) (out []*kvtierv1.EngineInstance) {
	for _, a := range m.attachments.all() {
		if a.instance != nil && a.caller.Tenant == tenant && a.Err() == nil {
			out = append(out, a.describeInstance())
		}
	}
	return out
}

// PrivateNamespaces returns the IDs of the namespaces of a tenant's engines that have private hashes.
func (m *Manager) PrivateNamespaces(tenant string) (ids [][]byte) {
	for _, a := range m.attachments.all() {
		if a.caller.Tenant == tenant && a.Err() == nil && a.privateReason.Load() != nil {
			ids = append(ids, a.recentNamespaces()...)
		}
	}
	slices.SortFunc(ids, bytes.Compare)
	return slices.CompactFunc(ids, bytes.Equal)
}

// EngineNamespaces returns the namespaces of each attached engine process.
func (m *Manager) EngineNamespaces() (engines []*kvtierv1.EngineNamespaces) {
	for _, a := range m.attachments.all() {
		if ids := a.recentNamespaces(); a.Err() == nil && len(ids) > 0 {
			engines = append(engines, &kvtierv1.EngineNamespaces{NamespaceIds: ids, SettingDigests: a.settings})
		}
	}
	return engines
}

// ChargeStaging charges a receive buffer to the tenant's staging budget until release is called.
// It returns paging.ErrNoSpace without waiting.
func (m *Manager) ChargeStaging(tenant string, bytes int64) (release func(), err error) {
	bytes = roundUpToUnit(bytes)
	if err := m.memory.reserveRAM(tenant, bytes); err != nil {
		return nil, err
	}
	return func() { m.memory.releaseRAM(tenant, bytes) }, nil
}

// NotifyPurged sends all engines the generation of the latest purge.
func (m *Manager) NotifyPurged(generation uint64) {
	for _, a := range m.attachments.all() {
		a.outbox.addPurgeNotice(generation)
	}
}

// ExtentsChanged sends a tenant's new arena extents and presence table to its engines, and asks
// them to unmap the extents that the arena wants back.
func (m *Manager) ExtentsChanged(tenant string) {
	for _, a := range m.attachments.all() {
		if a.caller.Tenant == tenant {
			a.extentsChanged()
		}
	}
}

// Sweep enforces the deadlines of leases, reservations and prefetches.
func (m *Manager) Sweep(now time.Time) {
	for _, a := range m.attachments.all() {
		a.sweep(now)
	}
}

// CheckServing returns paging.ErrUnavailable once shutdown has begun.
func (m *Manager) CheckServing() error {
	if m.serving.Err() != nil {
		return errShuttingDown
	}
	return nil
}

// RunUntilShutdown runs a long call with a context that is also cancelled by BeginShutdown. A call
// interrupted that way fails with paging.ErrUnavailable.
func (m *Manager) RunUntilShutdown(ctx context.Context, call func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	//nolint:contextcheck // merges two contexts
	stop := context.AfterFunc(m.serving, func() { cancel(errShuttingDown) })
	defer stop()

	err := call(ctx)
	if err != nil && errors.Is(context.Cause(ctx), errShuttingDown) {
		return errShuttingDown
	}
	return err
}

// BeginShutdown rejects new work, notifies the engines and ends their streams.
func (m *Manager) BeginShutdown() {
	m.stopServing()
	m.attachments.close()
	for _, a := range m.attachments.all() {
		a.outbox.addShutdownNotice(m.cfg.ShutdownTimeout)
		a.endStream(errShuttingDown)
	}
}

// Close stops background work and frees all attachments. Their streams must have ended, and nothing
// may write to the arenas afterwards: engines can still be reading the pages that Close unpins.
func (m *Manager) Close() {
	m.cancel()
	m.workers.Wait()
	for _, a := range m.attachments.all() {
		a.discard()
	}
}
