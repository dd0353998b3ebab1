package tier

import (
	"time"

	"github.com/kvtier/kvtier/paging"
)

// OfferKind says why a node asks a peer to keep blocks.
//
// Every offer is one call of PeerService.OfferBlocks, from a sender to a receiver. It lists blocks,
// but carries no pages: if the receiver wants those, it reads them from the sender during the call.
// The receiver answers with a promise for each block that it keeps (PromiseToKeep). This package
// decides on both nodes, and package cluster chooses the receiver and makes the call.
//
//	kind       the sender           receiver           pages move   after a promise, the sender
//	duplicate  needs room soon      a holder           no           evicts its copy first
//	spill      needs room soon      any peer           if admitted  evicts its copy first
//	drain      is leaving           any peer           if admitted  counts the block as moved
//	save       is about to write    a holder           no           stores nothing
//	pass       serves a request     every holder       no           (gets none)
//	hit        has served a copy    a holder           no           (gets none)
//
// # Duplicate
//
// The sender finds cold blocks (ColdBlocks) that the directory also lists on the receiver, and
// puts them on offer (BeginOffer). The receiver promises those that are in its last level or
// queued for it, and that it is not giving up itself. The sender makes them outgoing (EndOffer), so
// that the next writes replace them. The other blocks keep their rank.
//
// # Spill
//
// When duplicates free too little, the sender takes its policy's next victims (TakeVictims). Those
// that have another holder are first offered to it as duplicates. For the rest, the receiver admits
// the whole offer or none of it, depending on whether it has free or much colder space
// (AdmitsSpill). It reads the pages, and promises the blocks that have arrived. The sender tries a
// few peers, and calls EndOffer. A victim that nobody takes is evicted in its turn.
//
// # Drain
//
// The sender lists its blocks, best first (DrainOffer, called by package drain). The
// receiver first promises those that it has, in any level. It then evicts blocks of less worth for
// the others, up to the first one for which it finds none (AdmitDrain), reads their pages, and
// promises them too. These promises may be for copies in RAM, so the sender waits for the
// receiver's disk if the block is on its own. The sender's copies do not change, because the drain
// may be cancelled.
//
// # Save
//
// An engine writes blocks that the sender lacks or has only borrowed, and that the directory lists on
// the receiver (offersOfSave). The receiver answers as for duplicates, and counts the save as a use. The
// sender tells the engine that the promised blocks exist, and stores all others. It makes the same offer,
// only for the sake of the use, when an engine reports a hit in its own cache (reportUse).
//
// # Pass
//
// A request on the sender has a prefix of which the receiver holds window pages or recurrent states
// (reportPassLocked). The receiver keeps those at the prefix's end and takes the earlier ones for
// superseded, as for a request of its own (RecordPass). It could not tell that from the sender's
// reads, which show only the receiver's piece of the chain, and which a hit in an engine's own cache
// does not make at all.
//
// # Hit
//
// An engine has read the sender's borrowed copies again (reportBorrowedHitsLocked). The receiver counts
// that exactly like a read of its own copies (RecordHits). A save would not do: the receiver ignores
// one for a block that it is about to lose, and a save does not restart a maximum age.
//
// # Invariants
//
//   - The sender relies on a peer's copy only after a promise. A claim in the directory is a hint.
//     An error or a timeout counts as no promise, so a lost answer costs at most a second copy.
//   - A promise is not a pin. The receiver's policy may still evict the block, but the receiver does
//     not give it up for the sake of another copy without making an offer of its own.
//   - Two nodes never both give up a block for each other's sake. A promise takes the block back
//     from the receiver's own offer, and EndOffer then ignores the answer to that offer.
//   - An offer never makes a block look hotter than it is. The receiver's copy gets the sender's
//     last use and priority, and only a save or a hit counts as a new use.
//   - No offer crosses a purge: both nodes must have the namespace in the same generation.
//   - Eviction never waits for an offer, so an offered block may be gone when the receiver reads it.
type OfferKind uint8

// The kinds of offers.
const (
	OfferDuplicate OfferKind = iota
	OfferSpill
	OfferDrain
	OfferSave
	OfferPass
	OfferHit
)

// MaxOfferBlocks is the most blocks that one call offers.
const MaxOfferBlocks = 8192

// Offer lists blocks that a peer is asked to keep. Blocks of one chain are adjacent and in chain order.
type Offer struct {
	Kind       OfferKind
	Namespace  *paging.Namespace // must not be modified
	Generation uint64
	Parts      paging.PartSet // of every block; in a pass, each has some of them
	Blocks     []OfferedBlock

	// Horizon is that of the tenant on the sender; see policy.Horizon. A drain derives it from its
	// first block, and a save has none.
	Horizon time.Duration

	// IsEarly applies to a spill, and is not sent to the peer; see level.spillsEarly.
	IsEarly bool

	// Limits applies to a drain. The sender's pages go only to a receiver that is at least as strict.
	Limits Limits

	// IsOtherRank applies to a save or a hit, and means that it does not come from TP rank 0. Every TP rank
	// saves and reads the same blocks, and the receiver must count them as one use.
	IsOtherRank bool

	// PrefixBlocks and Resumes apply to a pass. The request has that many blocks of the chain, at least
	// one. With Resumes, it computes the rest; otherwise it may have more.
	PrefixBlocks int
	Resumes      bool
}

// OfferedBlock is one block of an Offer. A save, a pass or a hit sets only Hash.
type OfferedBlock struct {
	Hash     paging.BlockHash
	Parent   paging.BlockHash // zero if unknown
	Position uint32
	Idle     time.Duration // since its last use
	Hits     uint8
	Settings BlockSettings

	ref blockRef // on the offering node
}

// WithBlocks returns a copy of o that lists the given blocks instead.
func (o *Offer) WithBlocks(blocks []OfferedBlock) *Offer {
	part := *o
	part.Blocks = blocks
	return &part
}

// Bytes returns the size of the offered pages.
func (o *Offer) Bytes() int64 {
	return int64(len(o.Blocks)) * int64(o.Namespace.Layout.BytesOf(o.Parts))
}

// Hashes returns the hash of each block.
func (o *Offer) Hashes() []paging.BlockHash {
	hashes := make([]paging.BlockHash, len(o.Blocks))
	for i := range o.Blocks {
		hashes[i] = o.Blocks[i].Hash
	}
	return hashes
}
