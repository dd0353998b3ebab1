package tier

import (
	"io"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file defines the arguments of the Hierarchy's read and write calls. A request names blocks
// by hash. A chain is the consecutive blocks of one prompt, and each requested block is called a
// row. A block consists of parts, such as one per tensor-parallel rank, and each part is stored as
// one page.

// Mode selects which of the requested blocks a Fetch returns.
type Mode uint8

// Fetch modes. Each is one less than its protobuf FetchMode.
const (
	ModePrefix Mode = iota // the longest usable prefix
	ModeSet                // each block independently
)

// FetchRequest describes a Fetch.
type FetchRequest struct {
	Namespace    paging.NamespaceID
	Hashes       []paging.BlockHash // in chain order, 1 to paging.MaxCallBlocks; not retained
	FirstBlock   int                // chain position of Hashes[0]; earlier blocks are assumed present
	Parts        paging.PartSet     // empty means all parts
	Mode         Mode
	Purpose      Purpose
	Target       paging.Tier // RAM (the default) or HBM
	Device       int         // for HBM: index into Config.Devices
	ResidentOnly bool        // return only pages already in the target tier
	NoWait       bool        // if anything needs loading, return nil without side effects
	Engine       EngineID    // the reader, if it is an attached engine

	// Load, if set, makes the fetch wait for that load's turn. Even in ModeSet, the fetch then ends at the first block
	// whose source fails.
	Load Load

	// Positions gives each block's chain position in ModeSet. If nil, blocks are consecutive from
	// FirstBlock.
	Positions []uint32
	// Parents gives each block's parent, or a zero hash. If nil, it is the block of the previous row.
	Parents []paging.BlockHash
	// Spilled describes each block if the Purpose is PurposeSpill, and must be nil otherwise.
	Spilled []OfferedBlock
	// Chunked says that the caller will release the result and then ask for the rest of the prefix.
	// The fetch loads only a fraction of RAM at a time, and reports misses only if it may load
	// pages and can return none. It needs ModePrefix.
	Chunked bool

	// SkipHitStats leaves the request out of the token counts; see Traffic.
	SkipHitStats bool
	// IsTransfer says that a prefill engine has handed the prompt over to the caller, so reading it saves no prefill.
	// It affects only the counters. SkipHitStats would also hide the request from the eviction policies.
	IsTransfer bool
	// HasSlidingWindows says that the layout's trailing parts are sliding windows, not recurrent states. The
	// node remembers it from a lookup, and then keeps the pages that a spot check needs even if the windows are short.
	HasSlidingWindows bool
	// NUMANodes gives the preferred NUMA node of each part of the layout, or AnyNUMANode. It is
	// optional and must not be modified afterwards.
	NUMANodes []int
}

// Prefix is the result of Lookup.
type Prefix struct {
	UsableBlocks int           // length of the usable prefix in blocks
	UsableTokens uint64        // length of the usable prefix in tokens
	Tiers        []paging.Tier // source tier of each requested block, or TierNone
}

// ReserveRequest describes a Reserve.
type ReserveRequest struct {
	Namespace     paging.NamespaceID
	Hashes        []paging.BlockHash // in chain order, 1 to paging.MaxCallBlocks; not retained
	FirstBlock    int                // chain position of Hashes[0]; a stored Parent may override it
	Parent        paging.BlockHash   // the block before Hashes[0], or zero if unknown
	Parts         paging.PartSet     // parts that this writer supplies; empty means all
	ExpectedParts paging.PartSet     // parts that must arrive within IncompleteTimeout; empty means Parts
	NUMANodes     []int              // as in FetchRequest
	Durable       bool               // flush blocks that already exist, as a durable Commit would
	Handover      bool               // another engine is about to read the blocks and Parent; see holds.go
	Local         bool               // store the blocks even if a peer has them; implied by Durable and Handover
	MaxRows       int                // further rows get OutcomeStagingFull; 0 means no limit
	Deadline      time.Time          // when the reservation expires; required
	Engine        EngineID           // the writer, if it is an attached engine

	// BeganAfter, if set, is what LatestPurge returned when the writer began its work. If the namespace
	// has been purged since, every block gets OutcomePurged.
	BeganAfter *uint64
}

// CommitOptions applies to all rows of a Commit.
type CommitOptions struct {
	Durable   bool              // wait until the pages are on disk or the write has failed
	Retention *paging.Retention // nil means priority 0
	// SourceUnchanged, if set, is called after the copy. If it returns false, the source may have
	// changed during the copy: nothing is committed and the rows stay open.
	SourceUnchanged func() bool
}

// CommitRow gives the source of one row's pages. Exactly one of Src and From is set, with
// one entry per requested part in ascending order. A row whose copy ends after the reservation's
// deadline is not committed.
type CommitRow struct {
	Row int      // index into ReserveRequest.Hashes
	Src [][]byte // host memory, not retained; may be nil for parts outside Reservation.Parts
	// From holds a reader for each page.
	From []io.ReaderAt
}

// Placement describes which devices and NUMA nodes read each part of a layout.
type Placement struct {
	Devices   []DeviceParts // a part that several TP ranks read may be on several devices
	NUMANodes []int         // as in FetchRequest
}

// DeviceParts lists the parts that one device needs.
type DeviceParts struct {
	Device int // index into Config.Devices
	Parts  paging.PartSet
}
