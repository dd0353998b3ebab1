package nvme

import (
	"cmp"
	"errors"
	"maps"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvtier/kvtier/tier/storage"
)

// This file gives space back to the file system when less than Config.Reserve is free.
//
// The tier recalls whole segments. It stores nothing more in them, and the caller evicts the pages that Recalled
// names. A segment is then deleted like any other empty one. That needs a write to the index, which a full file system
// refuses, so a segment that still exists after recallTicks is truncated. Its remaining pages fail to load, and the
// index catches up once it has room.

const (
	// recallTicks is the number of maintenance intervals in which a recalled segment should become empty.
	recallTicks = 8
	// maxRecalledOwners limits one result of Recalled, which the caller evicts under its lock.
	maxRecalledOwners = 8192
)

// reserveLoop restores the reserve until Close. It finishes one recall before it measures the free space again.
func (t *Tier) reserveLoop() {
	for t.awaitTick() {
		shortage := missingReserve(t.vol, t.cfg.Reserve())
		segments := t.recallSegments(shortage)
		if len(segments) == 0 {
			continue
		}
		t.log.Warn("the file system is short of space; giving up cached pages",
			"missing_bytes", shortage, "segments", len(segments))

		for range recallTicks {
			if isOpen := t.awaitTick(); !isOpen {
				return
			}
			t.queue.expedite()
		}
		t.truncateRecalled(segments)
	}
}

// awaitTick waits for one maintenance interval, and reports whether the tier is still open.
func (t *Tier) awaitTick() bool {
	select {
	case <-t.closing:
		return false
	case <-time.After(t.cfg.maintenanceInterval):
		return true
	}
}

// missingReserve returns how many more bytes must be free on a volume's file system. It returns 0 if that is unknown.
func missingReserve(vol volume, reserve int64) int64 {
	free, _, err := vol.FreeBytes()
	if err != nil {
		return 0
	}
	return max(0, reserve-free)
}

// recallSegments recalls segments of at least the given size in total, if there are that many. It prefers those with
// the fewest pages.
func (t *Tier) recallSegments(bytes int64) (recalled []*segment) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if bytes == 0 || t.state == storage.Loading {
		return nil
	}

	byPages := func(a, b *segment) int {
		return cmp.Or(cmp.Compare(t.alloc.segments[a.id].slotCount, t.alloc.segments[b.id].slotCount),
			cmp.Compare(a.id, b.id))
	}
	for _, s := range slices.SortedFunc(maps.Values(t.segments), byPages) {
		if bytes <= 0 {
			break
		}
		if t.alloc.isRecalled(s.id) {
			continue
		}
		t.alloc.recall(s.id)
		recalled = append(recalled, s)
		bytes -= s.bytes
	}

	t.isRecalling = len(recalled) > 0
	return recalled
}

// truncateRecalled ends a recall by emptying the files of those segments that have not been deleted.
func (t *Tier) truncateRecalled(segments []*segment) {
	for _, s := range segments {
		t.mu.Lock()
		exists := t.segments[s.id] != nil
		t.mu.Unlock()
		if !exists {
			continue
		}
		if err := s.file.Truncate(0); err != nil {
			t.log.Warn("failed to truncate segment", "segment", uint32(s.id), "error", err)
		}
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	t.isRecalling = false
}

// Recalled implements storage.Durable.
func (t *Tier) Recalled() (owners []uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, id := range t.alloc.recalled {
		slots := t.alloc.segments[id]
		for _, slot := range slots.slotsFrom(slots.bounds.start) {
			if len(owners) == maxRecalledOwners {
				return owners
			}
			if slot.owner < badSlotOwner {
				owners = append(owners, slot.owner)
			}
		}
	}
	return owners
}

// MakeRoom deletes segments of the closed tier in dir until its file system has reserve bytes free, or none is left.
// It returns the size of the deleted files, or the errors of Check without modifying anything.
func MakeRoom(dir string, reserve int64) (deletedBytes int64, err error) {
	vol := &diskVolume{dir: dir}
	if entries, err := vol.List(segmentDir); err != nil || len(entries) == 0 || missingReserve(vol, reserve) == 0 {
		return 0, err
	}
	d, err := openDirectory(vol, dir, true /* mustExist */)
	if err != nil {
		return 0, err
	}
	deletedBytes, err = d.makeRoom(vol, reserve)
	return deletedBytes, errors.Join(err, d.lock.Close())
}

// makeRoom is MakeRoom for a locked directory whose index is not open, which would need space itself. The newest
// segments go first, because they may be empty. Recovery drops the records of their pages.
func (d *directory) makeRoom(vol volume, reserve int64) (deletedBytes int64, err error) {
	slices.SortFunc(d.entries, func(a, b entry) int { return cmp.Compare(a.name, b.name) })
	for shortage := missingReserve(vol, reserve); deletedBytes < shortage && len(d.entries) > 0; {
		newest := d.entries[len(d.entries)-1]
		if err := vol.Remove(filepath.Join(segmentDir, newest.name)); err != nil {
			return deletedBytes, err
		}
		d.entries = d.entries[:len(d.entries)-1]
		deletedBytes += max(0, newest.bytes)
	}
	return deletedBytes, nil
}
