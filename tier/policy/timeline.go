package policy

import (
	"slices"
	"sort"
)

// timeline translates values of Access.UsedAt into the ticks of a hitDensity. Its marks ascend in time.
type timeline []mark

// mark is the time and the tick of an access.
type mark struct{ usedAt, tick uint32 }

// A timeline that reaches maxMarks drops the marks that are closer to the previous one than 1/markPrecision of their
// age. Fewer than 400 remain, even if they span all 2^32 ticks.
const (
	maxMarks      = 1024
	markPrecision = 16
)

// isBefore compares two times on a clock that wraps.
func isBefore(a, b uint32) bool { return int32(a-b) < 0 }

// endsBefore reports whether every access so far was before usedAt.
func (t *timeline) endsBefore(usedAt uint32) bool {
	return len(*t) == 0 || isBefore((*t)[len(*t)-1].usedAt, usedAt)
}

// record notes an access in the current tick.
func (t *timeline) record(usedAt, tick uint32) {
	if len(*t) >= maxMarks {
		kept := (*t)[:1]
		for _, m := range (*t)[1:] {
			if m.tick-kept[len(kept)-1].tick > (tick-m.tick)/markPrecision {
				kept = append(kept, m)
			}
		}
		*t = kept
	}
	if t.endsBefore(usedAt) {
		*t = append(*t, mark{usedAt, tick})
	}
}

// tickAt returns the tick of the first access at or after usedAt, which must have been passed to record. A time before
// all accesses gets a tick of its own, so that the blocks of a drain keep their order on a node that has just started.
func (t *timeline) tickAt(usedAt uint32) uint32 {
	if first := (*t)[0]; isBefore(usedAt, first.usedAt) {
		*t = slices.Insert(*t, 0, mark{usedAt, first.tick - 1})
	}
	i := sort.Search(len(*t)-1, func(i int) bool { return !isBefore((*t)[i].usedAt, usedAt) })
	return (*t)[i].tick
}
