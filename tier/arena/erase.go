package arena

import (
	"context"
	"math"
	"math/bits"
	"runtime"
	"slices"

	"github.com/kvtier/kvtier/paging"
)

// unitSet has one bit for each unit of an extent.
type unitSet []uint64

// put adds or removes the units of a slot.
func (s unitSet) put(offset uint64, bytes int64, isMember bool) {
	for unit, end := offset/paging.UnitBytes, (offset+uint64(bytes))/paging.UnitBytes; unit < end; {
		count := min(end-unit, 64-unit%64)
		mask := uint64(math.MaxUint64) >> (64 - count) << (unit % 64)
		if s[unit/64] &^= mask; isMember {
			s[unit/64] |= mask
		}
		unit += count
	}
}

// Erase implements storage.Arena. Slots that were reused in time cost nothing, so a full arena has little to do.
func (a *Arena[M]) Erase(ctx context.Context, name string) error {
	var extents []*extent[M]
	a.mu.Lock()
	if t := a.mu.byName[name]; t != nil && a.cfg.Zero != nil {
		extents = slices.Clone(t.extents)
	}
	a.mu.Unlock()

	for _, e := range extents {
		for word := 0; word >= 0 && ctx.Err() == nil; runtime.Gosched() {
			word = a.eraseWord(e, word)
		}
	}
	return ctx.Err()
}

// eraseWord zeroes the units in the next word of e.unerased that has any, which is 256 KiB at most. It returns that
// word's index, or -1 if there is none.
func (a *Arena[M]) eraseWord(e *extent[M], from int) int {
	a.mu.Lock()
	defer a.mu.Unlock()

	word := slices.IndexFunc(e.unerased[from:], func(units uint64) bool { return units != 0 })
	if word < 0 || a.mu.closed || e.forfeited || (e.state != inService && e.state != draining) {
		return -1
	}

	// A reader that has lost its lease checks only the first unit of its slot, so that must be invalidated
	// first. A slot that was freed since the last call may start in an earlier word.
	for word += from; word > 0 && e.unerased[word-1]>>63 != 0; {
		word--
	}
	for units := e.unerased[word]; units != 0; units = e.unerased[word] {
		first := bits.TrailingZeros64(units)
		offset := uint64(64*word+first) * paging.UnitBytes
		bytes := int64(bits.TrailingZeros64(^(units >> first))) * paging.UnitBytes
		e.incrementGenerations(offset, bytes)
		a.cfg.Zero(e.mem, int64(offset), bytes)
		e.unerased.put(offset, bytes, false /* isMember */)
	}
	return word
}
