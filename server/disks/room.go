package disks

import (
	"context"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/tier/nvme"
)

// This file keeps the cache from filling the file system of the data directory. A cluster whose voters cannot write
// their Raft logs loses its quorum, and its nodes cannot start.

const (
	raftSegmentBytes    = 64 << 20 // raft-wal allocates each file of the log at once
	hashStoreHeadroom   = 32 << 20 // for the logs of the sessions' Pebble database
	concurrentSnapshots = 2        // a follower may write a snapshot of its own while it receives the leader's
	neededAtFirst       = raftSegmentBytes + hashStoreHeadroom

	// A large file system keeps more free than the directory needs, so that the cache has time to give way to a
	// download, and an empty replica can receive the largest snapshot.
	reservePercent  = 5
	maxSpareReserve = 8 << 30

	measureInterval = time.Second
)

// room is one measurement of the data directory's file system.
type room struct {
	device uint64
	free   int64

	// The cache keeps reserve bytes free. With less than minimum, the operator is warned.
	reserve, minimum int64
}

// measureRoom returns nil if the file system cannot be measured, or has no size limit.
func measureRoom(dir string) *room {
	device, isKnown := deviceOf(dir)
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil || !isKnown || st.Blocks == 0 {
		return nil
	}

	// A compaction may rewrite all the sessions' hashes before it deletes the old files.
	snapshots := treeBytes(filepath.Join(dir, datadir.RaftDir, "snapshots"))
	hashes := treeBytes(filepath.Join(dir, datadir.SessionsDir))
	needed := neededAtFirst + concurrentSnapshots*snapshots + hashes

	reserve := reserveFor(needed, int64(st.Blocks)*st.Frsize)
	return &room{device: device, free: int64(st.Bavail) * st.Frsize, reserve: reserve, minimum: max(needed, reserve/2)}
}

// reserveFor returns the reserve on a file system of totalBytes, of which the data directory may soon need neededBytes.
func reserveFor(neededBytes, totalBytes int64) int64 {
	// With a second segment in the reserve, Raft's own growth causes no warning before the cache has given way.
	spare := min(totalBytes/100*reservePercent, maxSpareReserve)
	return max(neededBytes+raftSegmentBytes, spare)
}

// MinReserve returns the bytes that the disks leave free for a new member's data directory, on a file system of
// totalBytes. The reserve grows with the directory's snapshots and the sessions' hashes.
func MinReserve(totalBytes int64) int64 { return reserveFor(neededAtFirst, totalBytes) }

// deviceOf identifies the file system of path.
func deviceOf(path string) (device uint64, isKnown bool) {
	var st unix.Stat_t
	err := unix.Stat(path, &st)
	return st.Dev, err == nil
}

// treeBytes returns the size of the files under dir. It skips those that it cannot read, which were usually deleted.
func treeBytes(dir string) (bytes int64) {
	_ = filepath.WalkDir(dir, func(_ string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return nil //nolint:nilerr // see above
		}
		if info, err := entry.Info(); err == nil {
			bytes += info.Size()
		}
		return nil
	})
	return bytes
}

// roomKeeper has the latest measurement of the data directory's file system. Its readers do no I/O there, so that a
// hung data directory affects neither the other disks nor the node's status.
type roomKeeper struct {
	dir    string
	latest atomic.Pointer[room] // nil if unknown
}

// measureLoop updates the measurement until ctx ends.
func (k *roomKeeper) measureLoop(ctx context.Context) {
	tick := time.NewTicker(measureInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			k.latest.Store(measureRoom(k.dir))
		}
	}
}

// reserveOf returns the bytes that the disk at path must leave free: none, unless it shares the file system.
func (k *roomKeeper) reserveOf(path string) int64 {
	latest := k.latest.Load()
	if device, isKnown := deviceOf(path); latest == nil || !isKnown || device != latest.device {
		return 0
	}
	return latest.reserve
}

// KeepRoom makes the disks leave space for a cluster member's data directory, and deletes pages at once if that space
// is missing. Call it before Start, and before the node writes to its data directory.
func (m *Manager) KeepRoom(dir string, log *slog.Logger) {
	m.room = &roomKeeper{dir: dir}
	latest := measureRoom(dir)
	m.room.latest.Store(latest)

	for _, d := range m.disks {
		path := d.cfg.Dir
		d.cfg.Reserve = func() int64 { return m.room.reserveOf(path) }
		if isShort := latest != nil && latest.free < latest.reserve; !isShort {
			continue
		}

		// The disk's supervisor reports any fault of the disk, when it opens it.
		deletedBytes := runWithTimeout(func() int64 {
			bytes, _ := nvme.MakeRoom(path, m.room.reserveOf(path))
			return bytes
		}, 0)
		if deletedBytes > 0 {
			log.Warn("deleted cached pages, because the file system of --dir was short of space",
				"disk", path, "bytes", deletedBytes)
		}
	}
}

// SpaceProblem returns a line for the operator if the data directory is running out of space, or "".
func (m *Manager) SpaceProblem() string {
	if m.room == nil {
		return ""
	}
	latest := m.room.latest.Load()
	if latest == nil || latest.free >= latest.minimum {
		return ""
	}
	return fmt.Sprintf("the file system of %s has only %s free; free at least %s there, because Raft's log and the "+
		"sessions' hashes cannot be written once it is full",
		m.room.dir, units.FormatBytes(latest.free), units.FormatBytes(latest.reserve-latest.free))
}
