package raftstore

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"github.com/zeebo/xxh3"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/paging"
)

const (
	endMarkFile  = "end"
	endMarkBytes = 16 // the index and its checksum; small enough to be written atomically
)

// markedLog records the log's last index in a separate file, the end mark.
//
// raft-wal ends the log at the first frame that it cannot read, assuming a torn write. Without the
// mark, a truncated, deleted or damaged segment would silently lose acknowledged entries.
//
// The mark is raised after the entries are synced and is not synced itself, which makes it nearly
// free. A power loss may leave it too low, but never too high.
type markedLog struct {
	*wal.WAL
	file *os.File

	mu  sync.Mutex // compaction runs concurrently with appends
	end uint64
}

func endMarkPath(dir string) string { return filepath.Join(dir, logDir, endMarkFile) }

// encodeEndMark returns the contents of the end mark file: index followed by its checksum.
func encodeEndMark(index uint64) []byte {
	b := binary.LittleEndian.AppendUint64(make([]byte, 0, endMarkBytes), index)
	return binary.LittleEndian.AppendUint64(b, xxh3.Hash(b))
}

func createEndMark(dir string) error {
	return atomicfile.WriteBytes(endMarkPath(dir), encodeEndMark(0), true)
}

// readEndMark returns the index in the end mark, or paging.ErrCorrupt.
func readEndMark(dir string) (uint64, error) {
	b, err := os.ReadFile(endMarkPath(dir))
	if err != nil {
		return 0, err
	}
	if len(b) != endMarkBytes || binary.LittleEndian.Uint64(b[8:]) != xxh3.Hash(b[:8]) {
		return 0, fmt.Errorf("%s fails its checksum: %w", endMarkPath(dir), paging.ErrCorrupt)
	}
	return binary.LittleEndian.Uint64(b), nil
}

// openMarkedLog adds the end mark in dir to log. On success, the result owns log.
func openMarkedLog(dir string, log *wal.WAL) (*markedLog, error) {
	end, err := readEndMark(dir)
	if err != nil {
		return nil, err
	}
	file, err := os.OpenFile(endMarkPath(dir), os.O_WRONLY, 0)
	if err != nil {
		return nil, err
	}
	return &markedLog{WAL: log, file: file, end: end}, nil
}

// StoreLog implements raft.LogStore.
func (l *markedLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements raft.LogStore.
func (l *markedLog) StoreLogs(entries []*raft.Log) error {
	if err := l.WAL.StoreLogs(entries); err != nil || len(entries) == 0 {
		return err
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	return l.setEndLocked(entries[len(entries)-1].Index)
}

// DeleteRange implements raft.LogStore.
func (l *markedLog) DeleteRange(low, high uint64) error {
	if err := l.lowerEnd(low, high); err != nil {
		return err
	}
	return l.WAL.DeleteRange(low, high)
}

// lowerEnd durably moves the mark out of a range that is about to be deleted.
func (l *markedLog) lowerEnd(low, high uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.end == 0 || l.end < low || l.end > high {
		return nil
	}
	if err := l.setEndLocked(max(low, 1) - 1); err != nil {
		return err
	}
	return l.file.Sync()
}

// setEndLocked overwrites the mark without syncing it.
func (l *markedLog) setEndLocked(index uint64) error {
	l.end = index
	_, err := l.file.WriteAt(encodeEndMark(index), 0)
	return err
}

// Close closes the log and the mark.
func (l *markedLog) Close() error { return errors.Join(l.WAL.Close(), l.file.Close()) }
