package transport

import (
	"context"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

// Source provides the pages that a node serves to peers. It must be safe for concurrent use.
type Source interface {
	// Open pins the requested pages that this node has. It must not block or read from disk. An
	// error fails all pages with the matching reason. ctx ends with the request.
	Open(ctx context.Context, from ids.NodeID, r *PageRequest) (Pages, error)
	// ReportCorruption is called when a page sent from this node failed its checksum at the
	// receiver, so the local copy may be corrupt. It must not block.
	ReportCorruption(from ids.NodeID, p paging.PageID)
}

// Pages holds the pinned pages of one request. It must be safe for concurrent use until Close.
type Pages interface {
	// Page locates page i. It must not block, and must return the same result until Close.
	Page(i int) Content
	// Load starts reading the Stored pages with the given indexes, and must not block. It is called at
	// most once. It calls done, which does not block, once per page and in any order, but never
	// concurrently or after Close has returned.
	Load(indexes []int, done func(i int, data []byte, sum uint64, err error))
	// Release returns the data of the n oldest pages that Load has delivered without an error. Load
	// may wait for this before it reads more.
	Release(n int)
	// WasContended reports whether the pages have waited in the queue of a busy disk. It must not block.
	WasContended() bool
	// Close ends the loads and unpins the pages. It is called exactly once, after all other calls.
	Close()
}

// Content describes where a page is.
type Content struct {
	Bytes    []byte        // the page, if it is in RAM; valid until Pages.Close
	Checksum uint64        // its checksum
	LastUsed uint32        // of its block, in Unix seconds; valid even with a Reason
	Stored   bool          // the page is on a disk or device and must be loaded
	Reason   paging.Reason // if set, the page is unavailable and the other fields are ignored
}

// Sink receives the pages of one Fetch. Its methods are called concurrently and must not block.
type Sink interface {
	// Slot returns the destination of page i, which must have exactly the page's length. It is
	// called at most once per page, just before the request. An error, such as paging.ErrNoSpace,
	// fails only that page.
	Slot(i int) ([]byte, error)
	// Done is called once with the result of page i. The transport does not touch the slot
	// afterwards.
	Done(i int, r Result)
}

// Result is the outcome of fetching one page.
type Result struct {
	// Err is nil if the page was received and verified. Otherwise it is a *PageError and the slot's
	// contents are undefined.
	Err error
	// Checksum is the page's checksum.
	Checksum uint64
	// From is the node that sent the page.
	From ids.NodeID
	// LastUsed is the last use of that node's copy in Unix seconds, if the Terms have a maximum age.
	LastUsed uint32
}
