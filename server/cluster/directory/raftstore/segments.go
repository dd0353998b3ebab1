package raftstore

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"time"

	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"
	"github.com/zeebo/xxh3"

	"github.com/kvtier/kvtier/paging"
)

// segments manages the log's segment files for raft-wal, and adds a checksum to every entry.
// raft-wal itself checks only its last batch, and only when it opens. Its verifier package merely
// reports mismatches, and v0.4.1 cannot reopen a log that has a custom codec.
type segments struct {
	*segment.Filer
	files types.VFS
	dir   string
}

func openSegments(dir string, files types.VFS) segments {
	return segments{segment.NewFiler(dir, files), files, dir}
}

// Open implements types.SegmentFiler.
func (s segments) Open(info types.SegmentInfo) (types.SegmentReader, error) {
	// The index of a segment that repairWAL has sealed may be torn, so scan that segment instead.
	if info.IndexStart == 0 {
		return s.RecoverTail(info)
	}
	r, err := s.Filer.Open(info)
	return checksumReader{r}, err
}

// Create implements types.SegmentFiler.
func (s segments) Create(info types.SegmentInfo) (types.SegmentWriter, error) {
	w, err := s.Filer.Create(info)
	return checksumWriter{w}, err
}

// RecoverTail implements types.SegmentFiler.
func (s segments) RecoverTail(info types.SegmentInfo) (types.SegmentWriter, error) {
	w, err := s.Filer.RecoverTail(info)
	return checksumWriter{w}, err
}

const entryChecksumBytes = 8

// entryChecksum covers the index too, so that an entry is invalid at any other position.
func entryChecksum(index uint64, data []byte) uint64 { return xxh3.HashSeed(data, index) }

// checksumReader verifies and removes the checksum at the end of each entry.
type checksumReader struct{ types.SegmentReader }

// GetLog implements types.SegmentReader.
func (r checksumReader) GetLog(index uint64) (*types.PooledBuffer, error) {
	entry, err := r.SegmentReader.GetLog(index)
	if err != nil {
		return nil, err
	}

	end := len(entry.Bs) - entryChecksumBytes
	if end < 0 || binary.LittleEndian.Uint64(entry.Bs[end:]) != entryChecksum(index, entry.Bs[:end]) {
		_ = entry.Close() // only returns the buffer to its pool
		return nil, fmt.Errorf("the entry fails its checksum: %w", paging.ErrCorrupt)
	}
	entry.Bs = entry.Bs[:end]
	return entry, nil
}

// checksumWriter appends a checksum to each entry.
type checksumWriter struct{ types.SegmentWriter }

// Append implements types.SegmentWriter. It modifies entries.
func (w checksumWriter) Append(entries []types.LogEntry) error {
	for i, entry := range entries {
		entries[i].Data = binary.LittleEndian.AppendUint64(entry.Data, entryChecksum(entry.Index, entry.Data))
	}
	return w.SegmentWriter.Append(entries)
}

// GetLog implements types.SegmentReader.
func (w checksumWriter) GetLog(index uint64) (*types.PooledBuffer, error) {
	return checksumReader{w.SegmentWriter}.GetLog(index)
}

// repairWAL prepares the log for opening.
//
// After a failed fsync, the page cache keeps data that will never reach the disk, and a power loss
// would then lose all later entries too. So the tail segment and the metadata are rewritten.
//
// It also rotates a tail segment that filled up just before a crash, which raft-wal v0.4.1 fails to
// do.
func (s segments) repairWAL(meta types.MetaStore) error {
	state, err := meta.Load(s.dir)
	if err != nil || len(state.Segments) == 0 {
		return err
	}

	tail := &state.Segments[len(state.Segments)-1]
	if tail.SealTime.IsZero() {
		full, last, err := s.rewriteTailSegment(*tail)
		switch {
		case errors.Is(err, fs.ErrNotExist): // the node stopped before creating it
		case err != nil:
			return err
		case full:
			// Start a new tail segment. The full one is sealed, or replaced if it has no valid
			// entry.
			next := types.SegmentInfo{
				ID:         state.NextSegmentID,
				BaseIndex:  max(tail.BaseIndex, last+1),
				Codec:      tail.Codec,
				SizeLimit:  tail.SizeLimit,
				CreateTime: time.Now(),
			}

			next.MinIndex = next.BaseIndex
			state.NextSegmentID++
			if last < tail.BaseIndex { // no entry survived
				*tail = next
			} else {
				tail.SealTime = time.Now()
				tail.MaxIndex = last
				state.Segments = append(state.Segments, next)
			}
		}
	}

	// Commit even an unchanged state, because that is what rewrites the metadata.
	return meta.CommitState(state)
}

// rewriteTailSegment rewrites the last segment and returns whether it is full and its last index.
func (s segments) rewriteTailSegment(info types.SegmentInfo) (full bool, last uint64, err error) {
	if err := s.rewriteFile(segment.FileName(info)); err != nil {
		return false, 0, err
	}
	w, err := s.RecoverTail(info)
	if err != nil {
		return false, 0, err
	}
	full, _, err = w.Sealed()
	return full, w.LastIndex(), errors.Join(err, w.Close())
}

// rewriteFile writes a file's contents back and syncs it, skipping preallocated zeros.
func (s segments) rewriteFile(name string) (err error) {
	f, err := s.files.OpenWriter(s.dir, name)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()

	const chunkBytes = 1 << 20
	buf := make([]byte, chunkBytes)
	zeros := make([]byte, chunkBytes)
	for offset := int64(0); ; offset += chunkBytes {
		n, err := f.ReadAt(buf, offset)
		if err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		if !bytes.Equal(buf[:n], zeros[:n]) {
			if _, err := f.WriteAt(buf[:n], offset); err != nil {
				return err
			}
		}

		if n < chunkBytes {
			return f.Sync()
		}
	}
}
