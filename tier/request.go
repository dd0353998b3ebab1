package tier

import (
	"io"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Mode selects which of the requested blocks a Fetch returns.
type Mode uint8

// Fetch modes. Each is one less than its protobuf FetchMode.
const (
	ModePrefix Mode = iota // the longest usable prefix
	ModeSet                // each block independently
)

// FetchRequest describes a Fetch.
type FetchRequest struct {
	Namespace paging.NamespaceID
	Hashes    []paging.BlockHash // in chain order, 1 to paging.MaxCallBlocks; not retained
	First     int                // chain position of Hashes[0]; earlier blocks are assumed present
	Parts     paging.PartSet     // empty means all parts
	Mode      Mode
	Target    paging.Tier // RAM (the default) or HBM
	Resident  bool        // return only pages already in the target tier
	Local     bool        // do not fetch from peers
	NoWait    bool        // if anything needs loading, return nil without side effects

	// Positions gives each block's chain position in ModeSet. If nil, blocks are consecutive from
	// First.
	Positions []uint32
	// Migration marks a transfer of blocks to this node, which does not count as hits or misses.
	Migration bool
}

// Prefix is the result of Lookup.
type Prefix struct {
	Usable int           // length of the usable prefix in blocks
	Tokens uint64        // length of the usable prefix in tokens
	Tiers  []paging.Tier // source tier of each requested block, or TierNone
}

// ReserveRequest describes a Reserve.
type ReserveRequest struct {
	Namespace paging.NamespaceID
	Hashes    []paging.BlockHash // in chain order, 1 to paging.MaxCallBlocks; not retained
	First     int                // chain position of Hashes[0]
	Parts     paging.PartSet     // parts that this writer supplies; empty means all
	Want      paging.PartSet     // parts that must arrive within IncompleteTimeout; empty means Parts
	Device    bool               // also reserve HBM; rows must then be committed from the device
	Durable   bool               // flush blocks that already exist, as a durable Commit would
	MaxRows   int                // further rows get OutcomeStagingFull; 0 means no limit
	Deadline  time.Time          // when the reservation expires; required
}

// CommitOptions applies to all rows of a Commit.
type CommitOptions struct {
	Durable   bool              // wait until the pages are on disk or the write has failed
	Retention *paging.Retention // nil means priority 0
	// SourceUnchanged, if set, is called after the copy. If it returns false, the source may have
	// changed during the copy: nothing is committed and the rows stay open.
	SourceUnchanged func() bool
}

// CommitRow gives the source of one row's pages. Exactly one of Src, Device and From is set, with
// one entry per requested part in ascending order.
type CommitRow struct {
	Row int      // index into ReserveRequest.Hashes
	Src [][]byte // host memory, not retained; may be nil for parts outside Reservation.Parts
	// Device holds the pages' spans on Config.Device.
	Device [][]Span
	// From holds a reader for each page. Pages whose read ends after the reservation's deadline are
	// not committed.
	From []io.ReaderAt
}
