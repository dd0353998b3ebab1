package state

import "slices"

// capture is a point-in-time view of the claim table that is read one shard at a time while the
// table keeps changing. Until a shard is read, the table logs the old value of each change to it,
// and the reader undoes those changes. Writers therefore do not copy whole shards.
//
// There is one reader. Its calls of read and end must exclude writes to the table.
type capture struct {
	table  *claimTable
	shards [Shards]capturedShard
}

// capturedShard is a capture's view of one shard.
type capturedShard struct {
	isRead bool
	claims []claim // the shard's contents when it was read
	undo   []claim // old values, oldest first; no parts means that the claim did not exist
}

// capture starts a capture. The caller must call end.
func (t *claimTable) capture() *capture {
	c := &capture{table: t}
	t.captures = append(t.captures, c)
	return c
}

// end unregisters the capture. It is idempotent.
func (c *capture) end() {
	c.table.captures = slices.DeleteFunc(c.table.captures, func(other *capture) bool { return other == c })
}

// recordUndo logs a claim's old value before shard i changes.
func (c *capture) recordUndo(i int, old claim) {
	shard := &c.shards[i]
	if shard.isRead {
		return
	}
	shard.undo = append(shard.undo, old)

	// If the reader is stuck, copy the shard instead of growing the log forever. The threshold
	// varies by shard, so that one command does not trigger many copies.
	if size := len(c.table.shards[i].slots); len(shard.undo) > size/2+size*i/(2*Shards) {
		c.read(i, nil)
	}
}

// read copies shard i, reusing the memory of into.
func (c *capture) read(i int, into []claim) {
	shard := &c.shards[i]
	s := &c.table.shards[i]
	if shard.isRead {
		return
	}

	shard.isRead = true
	shard.claims = slices.Grow(into[:0], s.used) // slots are already sorted
	for _, held := range s.slots {
		if held.tag != 0 {
			shard.claims = append(shard.claims, held)
		}
	}
}

// finishShard returns the sorted claims that shard i had when the capture started, and releases its
// copy. The shard must have been read. It may run concurrently with writes.
func (c *capture) finishShard(i int) []claim {
	current := c.shards[i].claims
	undo := c.shards[i].undo
	c.shards[i].claims = nil
	c.shards[i].undo = nil
	if len(undo) == 0 {
		return current
	}

	// Merge the two sorted lists, replacing each changed claim with its old value.
	slices.SortStableFunc(undo, compareClaims) // stable, because each claim's oldest value wins
	out := make([]claim, 0, len(current)+len(undo))
	for k, old := range undo {
		if k > 0 && compareClaims(undo[k-1], old) == 0 {
			continue
		}

		at, found := slices.BinarySearchFunc(current, old, compareClaims)
		out = append(out, current[:at]...)
		if found {
			at++
		}

		current = current[at:]

		// An old value without parts means that the claim was added after the capture started.
		if old.parts != 0 {
			out = append(out, old)
		}
	}
	return append(out, current...)
}

// compareClaims orders claims by key, then by tag.
func compareClaims(a, b claim) int { return a.compare(&b.key, b.tag) }
