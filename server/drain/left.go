package drain

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// This file reports the blocks that a drain leaves behind.

// Short names for protobuf enum values.
const (
	leftPeersFull   = kvtierv1.LeftCause_LEFT_CAUSE_PEERS_FULL
	leftDeadline    = kvtierv1.LeftCause_LEFT_CAUSE_DEADLINE
	leftWrittenLate = kvtierv1.LeftCause_LEFT_CAUSE_WRITTEN_LATE
	leftRefused     = kvtierv1.LeftCause_LEFT_CAUSE_REFUSED
	leftPeerDisks   = kvtierv1.LeftCause_LEFT_CAUSE_PEER_DISKS
	leftUnreadable  = kvtierv1.LeftCause_LEFT_CAUSE_UNREADABLE
	leftLowValue    = kvtierv1.LeftCause_LEFT_CAUSE_LOW_VALUE
	leftUnreachable = kvtierv1.LeftCause_LEFT_CAUSE_UNREACHABLE
	leftNotUploaded = kvtierv1.LeftCause_LEFT_CAUSE_NOT_UPLOADED
)

// causeTexts explains the causes.
var causeTexts = map[kvtierv1.LeftCause]string{
	leftPeersFull:   "the other nodes hold hotter blocks",
	leftDeadline:    "the time ran out; to move more, undrain the node and drain it with a longer --deadline",
	leftWrittenLate: "engines are still writing to the node",
	leftRefused: "the other nodes refuse them; check that they have the same release, page size limit, max-age " +
		"and ram-only, and room for the namespace",
	leftPeerDisks:   "the other nodes cannot write to their disks; see kvtier tiers",
	leftUnreadable:  "they could not be read; see kvtier tiers",
	leftLowValue:    "they are low-value",
	leftUnreachable: "no other node could be reached; see kvtier nodes, and drain again",
	leftNotUploaded: "the object store is full or failing, or the tenant is ram-only; raise object-store-size, " +
		"or add a node",
}

// tally counts blocks by tenant and cause.
type tally map[tallyKey]tallyEntry

type tallyKey struct {
	tenant string
	cause  kvtierv1.LeftCause
}

type tallyEntry struct {
	blocks, priorityBlocks, bytes uint64
	oldest, newest                int64 // last uses, in Unix milliseconds
}

func (t tally) add(finder *replicaFinder, b *unreplicatedBlock, cause kvtierv1.LeftCause) {
	key := tallyKey{cause: cause}
	if ns := finder.namespaces[b.id.Namespace]; ns != nil {
		key.tenant = ns.Tenant
	}

	e := t[key]
	e.blocks++
	e.bytes += uint64(b.bytes)
	if b.Rank > 0 && b.Rank <= tier.MaxPriority {
		e.priorityBlocks++
	}
	e.oldest, e.newest = min(cmp.Or(e.oldest, b.LastUsed), b.LastUsed), max(e.newest, b.LastUsed)
	t[key] = e
}

// failsDrain reports whether a node is not safe to stop while blocks are left for a cause.
func failsDrain(cause kvtierv1.LeftCause, onlyStoreIsLeft bool) bool {
	return cause == leftUnreachable || cause == leftNotUploaded || (cause == leftDeadline && onlyStoreIsLeft)
}

// result returns the fields of an attempt's report that describe what it left.
func (t tally) result(onlyStoreIsLeft bool) *kvtierv1.EvacuateResponse {
	out, now := &kvtierv1.EvacuateResponse{}, time.Now().UnixMilli()
	byCause := map[kvtierv1.LeftCause]tallyEntry{}
	for key, e := range t {
		out.Left = append(out.Left, &kvtierv1.LeftBlocks{
			Tenant: key.tenant, Cause: key.cause, Blocks: e.blocks, Bytes: e.bytes, PriorityBlocks: e.priorityBlocks,
			MinIdleMs: uint64(max(0, now-e.newest)), MaxIdleMs: uint64(max(0, now-e.oldest)),
		})
		out.RemainingBytes += e.bytes
		if failsDrain(key.cause, onlyStoreIsLeft) {
			out.RemainingBlocks += e.blocks
		}
		sum := byCause[key.cause]
		byCause[key.cause] = tallyEntry{bytes: sum.bytes + e.bytes, newest: max(sum.newest, e.newest)}
	}
	slices.SortFunc(out.Left, func(a, b *kvtierv1.LeftBlocks) int {
		return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), cmp.Compare(a.Tenant, b.Tenant), cmp.Compare(a.Cause, b.Cause))
	})

	// The reason names each cause once. That of a failure has only the causes of the failure.
	for _, l := range out.Left {
		if sum, ok := byCause[l.Cause]; ok && (out.RemainingBlocks == 0 || failsDrain(l.Cause, onlyStoreIsLeft)) {
			delete(byCause, l.Cause)
			idle := time.Duration(max(0, now-sum.newest)/1000) * time.Second
			out.Reason = joinNotes(out.Reason, fmt.Sprintf("left %s, idle for %v or more: %s",
				units.FormatBytes(int64(sum.bytes)), idle, causeTexts[l.Cause]))
		}
	}
	return out
}
