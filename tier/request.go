package tier

import (
	"io"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Mode says which blocks a Fetch wants.
type Mode uint8

// The modes of Fetch. The numbers are those of the wire enum FetchMode less one.
const (
	ModePrefix Mode = iota // the longest usable prefix
	ModeSet                // each named block by itself
)

// FetchRequest asks for pages in an arena.
type FetchRequest struct {
	Namespace paging.NamespaceID
	Hashes    []paging.BlockHash // in chain order, 1 to paging.MaxCallBlocks; borrowed until return
	First     int                // position of Names[0] in its chain; blocks before it are taken as present
	Parts     paging.PartSet     // wanted parts; 0: all of the layout
	Mode      Mode
	Target    paging.Tier // arena wanted: RAM, or None for the default (RAM)
	Resident  bool        // only what is in the arena now: nothing is brought up
	Local     bool        // only what this node has: no other node is asked
	NoWait    bool        // if something had to be brought up: a nil Hold, and nothing is pinned or counted

	// For ModeSet. At is the position of each block in its chain; nil: from First on.
	// Moved says that the blocks are brought here because they move, and are not read:
	// they count as moved, not as asked for and hit.
	Positions []uint32
	Migration bool
}

// Prefix is the answer of Lookup.
type Prefix struct {
	Usable int           // blocks of the usable prefix, counted from Names[0]
	Tokens uint64        // tokens of them
	Tiers  []paging.Tier // per named block: where it would be served from; None: absent
}

// ReserveRequest asks for room to write blocks.
type ReserveRequest struct {
	Namespace paging.NamespaceID
	Hashes    []paging.BlockHash // in chain order, 1 to paging.MaxCallBlocks; borrowed until return
	First     int                // position of Names[0] in its chain
	Parts     paging.PartSet     // parts that the writer brings; 0: all of the layout
	Want      paging.PartSet     // parts without which a block is incomplete and is dropped IncompleteAfter its first; 0: Parts
	Device    bool               // sets room on the device aside too; Commit takes rows that lie there
	Durable   bool               // what exists is to be on disk, as what Commit is to make durable
	MaxRows   int                // most rows to grant, the rest is StagingFull; 0: no bound
	Deadline  time.Time          // when the reservation expires; not zero
}

// CommitOptions applies to all rows of a Commit.
type CommitOptions struct {
	Durable   bool              // return only when the pages are on disk, or the disk refused them
	Retention *paging.Retention // nil: the default, priority 0
	// SourceUnchanged is asked when the pages were read: false, and they may have changed
	// meanwhile; nothing is committed, the rows are open. nil: they have not.
	SourceUnchanged func() bool
}

// CommitRow names the bytes of one row.
type CommitRow struct {
	Row int      // index in Names of the Reserve
	Src [][]byte // one per part of the request's Parts in rising order; nil where Reservation.Parts(Row) has none; borrowed until return
	// Device is, instead of Src, where the pages lie on Config.Device.
	Device [][]Span
	// From is, instead of Src, what the pages are read from, each of its length. What was
	// read after the deadline of the Reservation is not committed, whatever became of the call.
	From []io.ReaderAt
}
