// Package storage defines the interfaces between tier.Hierarchy and its storage drivers. A page is the
// unit of storage, and a slot is the 4 KiB-aligned location that holds one. The RAM and HBM drivers
// allocate slots from extents: large shared-memory allocations that each belong to one tenant. A
// page's owner is the id of its block in the Hierarchy's index, which the driver stores with the
// slot.
package storage

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Page identifies one stored copy of a page.
type Page struct {
	ID       paging.PageID
	Key      paging.Key // paging.StorageKey of ID
	Bytes    uint32     // length, 1 to paging.MaxPageBytes
	Checksum uint64     // paging.Checksum of the stored bytes
	Meta     uint64     // a Durable persists it and returns it from Recover; see tier.MetaRank
	Parent   uint64     // identifies the previous block of its chain, or 0; persisted like Meta

	Generation uint64 // of its namespace; see paging.PurgeList
}

// Ref is a tier's opaque handle for one page. It is valid in this process from the Store, Alloc or
// Recover that returned it until Free. 0 means no page.
type Ref uint64

// Tier is a storage driver. It manages space and bytes, while the Hierarchy owns the index from
// keys to Refs.
//
// All methods are safe for concurrent use. After Close, calls that allocate, store or load pages
// return paging.ErrClosed, Free does nothing, and Usage reports Closed.
type Tier interface {
	// Free releases refs without blocking on I/O. Zero refs are skipped; others must be freed
	// exactly once. A Durable lets a concurrent Load finish, and counts the slot as dead until its
	// record is durably deleted.
	Free(refs ...Ref)

	// Usage returns a consistent snapshot.
	Usage() Usage

	// Close ends running calls within a bounded time and releases all resources. It is idempotent.
	Close() error
}

// AnyNUMANode means that a caller of Arena.Alloc has no preference.
const AnyNUMANode = -1

// ErrGrowing means that an arena has no free slot, but is creating an extent that the tenant could
// use. It also matches paging.ErrNoSpace.
var ErrGrowing = fmt.Errorf("memory is still being allocated: %w", paging.ErrNoSpace)

// ErrRecalling means that memory is being moved to the tenant, but slowly. The caller should evict
// the tenant's own blocks rather than wait. It also matches paging.ErrNoSpace.
var ErrRecalling = fmt.Errorf("memory is being recalled from another tenant: %w", paging.ErrNoSpace)

// ErrPageTooLarge means that no eviction can make space for a page. It also matches
// paging.ErrNoSpace.
var ErrPageTooLarge = fmt.Errorf("page is larger than an extent: %w", paging.ErrNoSpace)

// Arena is a tier whose pages are read and written in place.
type Arena interface {
	Tier

	// Alloc allocates a slot in the tenant's extents without blocking. It prefers memory on
	// numaNode, but uses any other before it fails with ErrGrowing, ErrRecalling, ErrPageTooLarge,
	// paging.ErrNoSpace or paging.ErrOverQuota.
	Alloc(tenant string, bytes, owner uint32, numaNode int) (Ref, error)

	// Bytes returns the first n bytes of a slot, aligned to paging.UnitBytes. The slice's capacity
	// ends with the slot. It is valid until Free.
	Bytes(r Ref, n uint32) []byte

	// Slot returns the descriptor that an engine needs to read the page in place.
	Slot(r Ref, n uint32, sum uint64) paging.Slot

	// Reclaim is like Durable.Reclaim, limited to the tenant's own extents.
	Reclaim(tenant string, bytes uint32, evictable func(owner uint32) bool) (owners []uint32, ok bool)

	// TakeRecalled returns owners whose slots are in extents that the arena is taking back. The
	// caller should free them. Those that it does not free are returned again later.
	TakeRecalled() (owners []uint32)

	// Erase zeroes the slots that a tenant has freed, if the CPU can access them. The only error is ctx's.
	Erase(ctx context.Context, tenant string) error

	// AllocatedBytesOf returns the bytes of extents that are charged to a tenant.
	AllocatedBytesOf(tenant string) int64

	// CheckQuotas returns paging.ErrInvalid if the arena cannot guarantee the quotas.
	CheckQuotas(quotas map[string]int64) error

	// SetQuotas replaces the list of tenants, unless CheckQuotas fails. A quota, in slot bytes, is
	// both a limit and a guarantee. A tenant with quota 0 has no limit and a small guarantee, and
	// an unlisted one has neither. Memory that a tenant holds beyond its new share is recalled when
	// another tenant needs it.
	SetQuotas(quotas map[string]int64) error
}

// Record is a page found by Recover.
type Record struct {
	Page
	Ref Ref
}

// StoredNamespace is one generation of a namespace on a disk.
type StoredNamespace struct {
	*paging.Namespace
	Generation uint64
}

// DurableRefBits is the width of a Durable's refs. The Hierarchy may use the remaining bits.
const DurableRefBits = 56

// DurableOffsetBits is the width of the offset in a Durable's ref. The offset counts units of
// paging.UnitBytes, and the bits above it hold the segment number.
const DurableOffsetBits = DurableRefBits - 32

// Durable is a tier whose pages and namespaces survive a restart. Its refs use only the low
// DurableRefBits bits.
type Durable interface {
	Tier

	// Store writes pages[i] from src[i] and sets refs[i], for as many pages as it can and in any
	// order. It sets a ref only once the page is durable. owners[i] is an id that Reclaim
	// reports back; the two largest uint32 values are reserved. Store never evicts.
	//
	// Pages that were not stored keep ref 0, and the error is one of:
	//   - paging.ErrNoSpace: no free slot of that size
	//   - paging.ErrUnavailable: the tier is bypassed (see Usage)
	//   - paging.ErrExpired: ctx ended
	//   - paging.ErrInvalid: mismatched lengths; nothing was stored
	//   - paging.ErrIO or paging.ErrUnknownNamespace
	//
	// src is not modified. It is borrowed until Store returns or, after a paging.PendingIOError,
	// until that I/O is done.
	Store(ctx context.Context, pages []Page, src [][]byte, owners []uint32, refs []Ref) error

	// Load reads the page at r into dst, which has p.Bytes bytes, and verifies dst against p.Checksum.
	// On error the contents of dst are undefined:
	//   - paging.ErrCorrupt or paging.ErrWrongPage: the copy is bad, and the caller should free r
	//   - paging.ErrUnavailable: the medium is not responding
	//   - paging.ErrExpired: ctx ended
	//   - paging.ErrIO or paging.ErrInvalid
	//
	// After a paging.PendingIOError, dst may be written until that I/O is done. A ctx that cannot
	// be cancelled may be cheaper, because the read can run on the calling goroutine.
	Load(ctx context.Context, p Page, r Ref, dst []byte) error

	// LoadAll is a batched Load with one error per page. The pages may be in any order. Adjacent
	// slots are read together, and the other reads run concurrently.
	LoadAll(ctx context.Context, pages []Page, refs []Ref, dst [][]byte, errs []error)

	// Probe measures the read speed, even if no page is stored. It reads several MiB, or less from a
	// slow medium, and returns the bytes read and the time that took. It blocks while the medium hangs,
	// until ctx ends. It returns zeros if it cannot measure. Calls must not overlap.
	Probe(ctx context.Context) (bytes int64, took time.Duration)

	// UpdateMeta replaces the Meta and Parent of the stored page at r without blocking. p.ID, p.Bytes and
	// p.Checksum must be those of the stored page; p.Key is ignored. The update is persisted by the
	// next group commit or by Close, but is dropped if too many are pending.
	UpdateMeta(p Page, r Ref)

	// Recover calls keep, from one goroutine, for each page that an earlier run committed. keep
	// returns the page's owner id, or false to drop it. Corrupt and foreign records are dropped and
	// counted first. progress, if not nil, periodically receives the number of records read and an
	// estimate of the total.
	//
	// Recover must be called once; Store returns paging.ErrUnavailable until it finishes. A page can
	// be loaded, updated and freed as soon as keep receives it.
	//
	// Any error other than ctx's means that the index is unreadable. After paging.ErrCorrupt, Close
	// resets the tier so that it can be reopened empty.
	Recover(ctx context.Context, keep func(Record) (owner uint32, ok bool), progress func(done, total int64)) error

	// PutNamespace persists a generation of a namespace, which Store requires. It is idempotent.
	PutNamespace(ns *paging.Namespace, generation uint64) error

	// DropNamespace removes an empty generation of a namespace without blocking. Store then rejects
	// its pages until the next PutNamespace. Calling write persists the removal.
	DropNamespace(id paging.NamespaceID, generation uint64) (write func() error)

	// Namespaces returns the persisted namespaces in no particular order.
	Namespaces() []StoredNamespace

	// Erase durably removes the bytes of all pages that were freed before the call. Other calls may
	// run concurrently. It returns paging.ErrUnavailable unless the tier is Ready, paging.ErrIO,
	// paging.ErrClosed or ctx's error.
	Erase(ctx context.Context) error

	// Reclaim selects owners whose eviction frees a slot of the given size and loses few bytes. It
	// is for use when free space is too fragmented. evictable reports whether an owner may be
	// evicted, and must not call the tier. ok is false if no such owners exist. Reclaim frees
	// nothing itself.
	Reclaim(bytes uint32, evictable func(owner uint32) bool) (owners []uint32, ok bool)

	// Recalled returns owners whose slots are in space that the tier is giving back to its file
	// system. The caller should evict them, because their pages will fail to load within seconds.
	// An owner is returned until its slots are freed, and may be repeated.
	Recalled() (owners []uint32)
}

// State is a tier's availability.
type State uint8

// The states of a tier.
const (
	Loading State = iota // Recover has not finished
	Ready                // fully operational
	Bypass               // loads work but stores fail, until a health probe succeeds
	Closed               // after Close
	Failed               // a disk is out of service and has no driver
)

// String returns the lower-case name.
func (s State) String() string {
	switch s {
	case Loading:
		return "loading"
	case Ready:
		return "ready"
	case Bypass:
		return "bypass"
	case Closed:
		return "closed"
	case Failed:
		return "failed"
	}
	return fmt.Sprintf("state(%d)", uint8(s))
}

// Usage reports a tier's space usage. It always satisfies
//
//	PageBytes + InFlightBytes + DeadBytes <= UsedBytes <= AllocatedBytes <= BudgetBytes
//
// UsedBytes exceeds the sum on its left by the padding inside slots.
type Usage struct {
	State    State
	Reason   string // why the tier is not Ready, or a note for operators
	Degraded bool   // Reason describes a fault, even if the tier is Ready

	Growing bool // extents are still being allocated at startup

	BudgetBytes    int64 // hard limit
	StagingBytes   int64 // the part of BudgetBytes that is kept for staging, and so holds no pages
	AllocatedBytes int64 // allocated from the OS as extents or files
	UsedBytes      int64 // occupied slots, including padding
	PageBytes      int64 // stored pages
	InFlightBytes  int64 // pages being written, or reserved but not yet published
	DeadBytes      int64 // freed pages whose slots cannot be reused yet
	Pages          int64 // stored pages
}

// IO holds a tier's I/O statistics since it was opened. Times are totals and include queueing.
type IO struct {
	Reads, Writes           int64
	ReadBytes               int64 // page bytes
	WrittenBytes            int64 // pages and index
	ReadTime, WriteTime     time.Duration
	HungReads, HungWrites   int64 // running operations that have timed out
	ReadErrors, WriteErrors int64
}

// Device is an arena in device memory, which engines map or address directly. Bytes returns nil if
// the CPU cannot access the memory. Every transfer in or out is verified with a checksum computed
// on the device.
type Device interface {
	Arena

	// Fill copies src[i] into the allocated slot refs[i], without verifying it, and sets errs[i] to
	// nil, paging.ErrUnavailable (device failure), paging.ErrNoSpace (no memory for the transfer) or
	// paging.ErrClosed. src is in use until Fill returns or, after a paging.PendingIOError, until
	// that I/O is done.
	Fill(pages []Page, src [][]byte, refs []Ref, errs []error)

	// LoadAll copies the page at refs[i] into dst[i], verifies it against pages[i].Checksum, and
	// sets errs[i] to nil or to one of the errors of Durable.Load.
	LoadAll(pages []Page, refs []Ref, dst [][]byte, errs []error)

	// Probe is like Durable.Probe, and measures copies in both directions. A copy that has started is
	// not cancelled by ctx.
	Probe(ctx context.Context) (bytes int64, took time.Duration)
}

// Pool describes a Device's memory to the engines that map it.
type Pool struct {
	Driver      string   // "host" or "cuda"
	Name        string   // device name, for display
	UUID        [16]byte // device UUID, or zero
	ExtentBytes int64    // size of each extent
	// MaxExtents is the extent count at full size. An extent's index in the pool is its id modulo
	// 1,024, and is less than MaxExtents.
	MaxExtents int
}
