package attach

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tier"
)

// attachState is the lifecycle stage of an attachment.
type attachState uint8

const (
	attached    attachState = iota // the Attach stream is open
	quarantined                    // the stream ended, but the process may still read its slots
	gone                           // no reader is left and the memory has been released
)

func (s attachState) String() string {
	return [...]string{"attached", "quarantined", "gone"}[s]
}

var (
	errDetached     = fmt.Errorf("attach stream has ended; attach again: %w", paging.ErrUnknownAttachment)
	errFDConnClosed = fmt.Errorf("fd socket was closed: %w", paging.ErrUnknownAttachment)
)

// maxInstanceNamespaces limits EngineInstance.namespace_ids.
const maxInstanceNamespaces = 16

// MaxKeptNamespaces limits the namespaces that one attachment protects from expiry. Further ones
// expire a day after their last use.
const MaxKeptNamespaces = 1024

// Attachment is the server-side state of one engine process: its leases (rights to read pinned
// pages), reservations (writes in progress), staging (memory in which it prepares pages) and
// regions (its own memory that the node may read). Each kind of resource has its own table, and
// Attachment coordinates their lifetimes. Its methods are safe for concurrent use, and borrow the
// slices in a request only until they return.
//
// An engine has two connections to the node: the gRPC Attach stream, and the fd socket, a Unix
// socket that passes memory descriptors. Memory that the engine can read is freed only after both
// have ended; see attachState.
type Attachment struct {
	engineDevice

	mgr        *Manager
	id         ID
	caller     auth.Caller
	engine     string
	version    string
	protocol   uint32 // see Welcome.protocol_version
	ranks      []uint32
	engineID   tier.EngineID
	group      *group // nil if not in a group
	attachedAt time.Time

	instance      *kvtierv1.EngineInstance // how request routers find the engine, or nil
	settings      map[string]uint32        // see Hello.setting_digests; never modified
	wantsPresence bool                     // the engine maps its tenant's presence table
	privateReason atomic.Pointer[string]   // nil until SetPrivateHashes is called

	spotCheckFailure atomic.Pointer[kvtierv1.SpotCheckFailure] // nil unless the engine has reported one
	refusal          atomic.Pointer[layoutRefusal]             // see RecordRegistration
	cpuCopyCause     atomic.Int32                              // a kvtierv1.CpuCopyCause

	ended  chan struct{}   // closed when the node ends the stream
	ctx    context.Context // cancelled when the attachment is gone or the manager closes
	cancel context.CancelFunc

	lastNamespace atomic.Pointer[namespaceEntry] // one-entry cache; most engines use one namespace

	// These have their own locks.
	outbox     outbox
	prefetches prefetchTable
	regions    regionTable
	fences     fenceTable

	autoStaging bool       // the engine left the size of its staging to the node
	lazyStaging bool       // it asked for the minimum, as schedulers do, so staging grows only if it writes
	growMu      sync.Mutex // serializes staging growth; acquired before mu

	// sendFDMu is held while descriptors are sent or closed. Otherwise a closed descriptor's number
	// could be reused for another tenant's memory and sent to this engine. Acquired before mu.
	sendFDMu sync.Mutex

	// mu guards the state together with the tables that pin or stage pages, so that nothing can be
	// added to them once the attachment has been detached.
	mu           sync.Mutex
	state        attachState
	err          error // why the stream ended
	streamEnded  time.Time
	unmapped     bool          // the client confirmed that it has unmapped everything
	wakeSender   chan struct{} // wakes the descriptor sender; nil unless the fd socket is connected
	leases       leaseTable
	reservations reservationTable
	staging      hostStaging
	namespaces   []paging.NamespaceID // protected from expiry while attached
}

// namespaceEntry caches the layout of a namespace that the tenant is allowed to use.
type namespaceEntry struct {
	id     paging.NamespaceID
	layout *paging.Layout
}

// Events returns a channel that is signaled when TakeEvents may have something to return.
func (a *Attachment) Events() <-chan struct{} { return a.outbox.signal }

// TakeEvents removes and returns the notifications waiting to be sent to the engine.
func (a *Attachment) TakeEvents() []*kvtierv1.AttachResponse {
	return a.outbox.takeMessages(a.prefetches.takeProgress())
}

// Ended returns a channel that is closed when the node wants the stream to end.
func (a *Attachment) Ended() <-chan struct{} { return a.ended }

// Err returns the reason the stream ended, or nil.
func (a *Attachment) Err() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.err
}

// isActiveLocked reports whether the attachment may acquire new resources.
func (a *Attachment) isActiveLocked() bool { return a.state == attached && a.err == nil }

// hasFDConnLocked reports whether the engine is connected to the fd socket.
func (a *Attachment) hasFDConnLocked() bool { return a.wakeSender != nil }

// endStream asks the stream handler to return with the given error. Only the first call counts.
func (a *Attachment) endStream(cause error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.isActiveLocked() {
		a.err = cause
		close(a.ended)
	}
}

// Detach must be called exactly once, when the stream has ended. It aborts unfinished writes and
// prefetches. Leased pages stay pinned until the fd socket closes too.
func (a *Attachment) Detach() {
	a.mu.Lock()
	a.state = quarantined
	a.streamEnded = time.Now()
	a.regions.detach()
	if a.err == nil {
		a.err = errDetached
	}

	// The reservations end here, but their staging slots are not reused: the process may still write
	// to them.
	reservations := a.reservations.removeAll()
	namespaces := a.namespaces
	a.namespaces = nil
	a.mu.Unlock()

	// The remaining steps call into other packages, so they run without the lock.
	a.prefetches.close()
	for _, rsv := range reservations {
		rsv.space.Abort()
	}

	a.mgr.hier.RemoveEngine(a.engineID)
	a.mgr.hier.KeepNamespaces(-1, namespaces...)
	if a.group != nil {
		a.mgr.groups.leave(a.group, a.ranks)
	}
	a.mgr.log.Info("engine detached", "attachment", a.id.Short(), "engine", a.engine, "tenant", a.caller.Tenant)
	a.freeIfUnmapped()
}

// freeIfUnmapped ends the quarantine and frees the attachment's memory if the engine's process can no
// longer read it.
//
// An engine reads leased pages straight from shared memory, so the node can neither see nor stop a
// read. The obvious time to release an engine's leases is the end of its gRPC stream. But a stream also
// ends when a keepalive times out on a process that is only paused, or whose GPU is still running a
// kernel. If the node reused the slots then, the engine would go on to compute with the pages of
// another prompt. No timeout is safe either, for the same reason.
//
// The invariant is that leased pages stay pinned, and staging memory stays allocated, until there is
// proof that the process has let go. There are two proofs. The kernel closes the fd socket when the
// process exits, and a live client closes that socket only after it has finished with the memory. Or
// the client confirms, when it attaches again, that it has unmapped everything. The end of the stream
// and the proofs can come in any order, so each of them calls this function. The memory is freed by the
// first call that finds the stream ended and either proof given.
//
// No proof is needed from an engine that has never connected to the fd socket, because it has mapped
// nothing, nor when the node shuts down (discard).
func (a *Attachment) freeIfUnmapped() {
	a.mu.Lock()
	mayStillRead := a.hasFDConnLocked() && !a.unmapped
	if a.state != quarantined || mayStillRead {
		a.mu.Unlock()
		return
	}

	a.state = gone
	leased := a.leases.removeAll()
	unregistered := a.regions.takePending()
	extents, regions := a.takeMemoryLocked()
	fenceMem := a.fences.close()
	a.mu.Unlock()

	for _, pins := range leased {
		pins.Release()
	}

	// Cancel first, so that a blocked descriptor send releases sendFDMu.
	a.cancel()
	a.sendFDMu.Lock()
	a.mgr.memory.freeFences(fenceMem)
	a.mgr.memory.freeStaging(extents)
	a.mgr.memory.freeRegions(regions)
	a.sendFDMu.Unlock()

	if len(unregistered) == 0 {
		a.mgr.attachments.remove(a)
		return
	}

	// Closing a descriptor supplied by the engine can block indefinitely. The attachment counts
	// against max-attachments until that has finished, which bounds the number of these goroutines.
	go func() {
		for _, fd := range unregistered {
			_ = fd.file.Close()
		}
		a.mgr.attachments.remove(a)
	}()
}

// takeMemoryLocked removes the staging memory and regions for the caller to free. It returns
// nothing while a commit is reading from them. In that case, the last commit calls it again.
func (a *Attachment) takeMemoryLocked() ([]stagingExtent, []*region) {
	extents := a.staging.takeExtents()
	if a.staging.commits > 0 {
		return nil, nil
	}
	return extents, a.regions.takeAll()
}

// freeFences unmaps fence slots whose last user finished after the attachment was gone.
func (a *Attachment) freeFences(mem *shm.Memory) {
	a.sendFDMu.Lock()
	defer a.sendFDMu.Unlock()
	a.mgr.memory.freeFences(mem)
}

// discard frees the attachment at shutdown without waiting for the fd socket.
func (a *Attachment) discard() {
	a.mu.Lock()
	a.unmapped = true
	a.mu.Unlock()
	a.freeIfUnmapped()
}

// sweep asks the engine to return the leases that are past their deadline, and expires reservations
// and prefetches.
func (a *Attachment) sweep(now time.Time) {
	a.mu.Lock()
	overdue := a.leases.sweep(now)
	if len(overdue) > 0 && a.state == attached {
		a.outbox.addRevocations(overdue, a.leases.overdueIDs)
	}
	expired := a.reservations.sweep(now)
	a.mu.Unlock()

	a.prefetches.sweep(now)

	// Only the space in the tier is returned. The engine may still be writing to its staging slots.
	for _, rsv := range expired {
		rsv.space.Abort()
		a.mgr.counters.reservationsExpired.Add(1)
	}
}

// AddNamespace prepares the attachment for a newly registered namespace. It protects the namespace
// from expiry, because a standby engine can be idle for days, and grows staging to fit its pages.
func (a *Attachment) AddNamespace(ctx context.Context, id paging.NamespaceID, layout *paging.Layout) error {
	a.mu.Lock()
	if a.state == attached && len(a.namespaces) < MaxKeptNamespaces && !slices.Contains(a.namespaces, id) {
		a.namespaces = append(a.namespaces, id)
		a.mgr.hier.KeepNamespaces(1, id)
	}
	a.mu.Unlock()

	if a.lazyStaging {
		return nil
	}
	return a.ensureStaging(ctx, layout, layout.PartsOfRanks(a.ranks))
}

// resolveLayout returns the layout of a namespace that belongs to the attachment's tenant.
func (a *Attachment) resolveLayout(id paging.NamespaceID) (*paging.Layout, error) {
	if e := a.lastNamespace.Load(); e != nil && e.id == id {
		return e.layout, nil
	}
	layout, err := a.caller.Layout(a.mgr.hier, id)
	if err == nil {
		a.lastNamespace.Store(&namespaceEntry{id, layout})
	}
	return layout, err
}

// user returns the engine to which the tiers should attribute this attachment's reads and writes. Rank 0 stands
// for all ranks, or their shared blocks would look as if several engines used them.
func (a *Attachment) user() tier.EngineID {
	if len(a.ranks) > 0 && a.ranks[0] != 0 {
		return 0
	}
	return a.engineID
}

// Touch reports blocks that the engine has in its own cache. With exclusive, it will save them again before it
// evicts them. The caller has checked that the namespace belongs to the attachment's tenant.
func (a *Attachment) Touch(req tier.FetchRequest, exclusive bool) error {
	if exclusive {
		return a.mgr.hier.MarkHeld(a.engineID, req.Namespace, req.Hashes)
	}
	req.Engine = a.user()
	return a.mgr.hier.Touch(req)
}

// describeInstance returns the attachment's engine with the namespaces that it uses.
func (a *Attachment) describeInstance() *kvtierv1.EngineInstance {
	inst := proto.CloneOf(a.instance)
	inst.NamespaceIds = a.recentNamespaces()
	return inst
}

// recentNamespaces returns the IDs of the namespaces that the attachment registered last.
func (a *Attachment) recentNamespaces() (ids [][]byte) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, id := range a.namespaces[max(len(a.namespaces)-maxInstanceNamespaces, 0):] {
		ids = append(ids, id[:])
	}
	return ids
}
