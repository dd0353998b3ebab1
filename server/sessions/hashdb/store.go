// Package hashdb keeps the block hashes of sessions on the node's disk, in a Pebble database. It knows nothing of
// the directory or of other nodes: package sessions decides what to store, and verifies what it reads.
package hashdb

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/pebbledb"
)

// Store persists session block hashes by session and epoch. It is safe for concurrent use, but the
// caller must serialize writes to one session. If the disk stops accepting writes, reads still
// work. A damaged database is replaced, so the Store may lose hashes but keeps working.
//
// A chain is stored in chunks: full segments of paging.SegmentBlocks hashes, then one chunk per
// later append. The key is the session name, a zero byte, the epoch and the first position (both 8
// bytes, big-endian). The value is the packed hashes.
type Store struct {
	cfg        pebbledb.Config
	resets     atomic.Int64 // damaged databases that were replaced
	readHashes atomic.Int64 // returned by Hashes

	mu        sync.RWMutex // held exclusively only to replace or close the database
	db        *pebbledb.DB
	openErr   error // why db is nil
	damageErr error // why the files must be quarantined, until they are
}

// storeCacheBytes can be small, because active sessions are cached by package sessions.
const storeCacheBytes = 8 << 20

// ErrGap means that a write would leave a hole in the chain.
var ErrGap = fmt.Errorf("preceding hashes are not stored: %w", paging.ErrNotFound)

// Open opens or creates a store in dir. The caller must hold the data directory lock. fs and
// log may be nil. A full, failed or hung disk returns paging.ErrIO, along with ENOSPC if it is
// full.
func Open(dir string, fs vfs.FS, log *slog.Logger) (*Store, error) {
	s := &Store{cfg: pebbledb.Config{
		FS:         cmp.Or(fs, vfs.Default),
		Dir:        dir,
		CacheBytes: storeCacheBytes,
		Log:        cmp.Or(log, slog.New(slog.DiscardHandler)),
	}}

	var err error
	if s.db, err = s.openLocked(); err != nil {
		return nil, fmt.Errorf("open session store: %w: %w", paging.ErrIO, err)
	}
	return s, nil
}

// closeTimeout is how long Close waits for the disk.
const closeTimeout = 10 * time.Second

// Close closes the store. If the disk does not accept writes, it gives up and leaves the files as
// they are.
func (s *Store) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	db := s.db
	s.db, s.openErr = nil, paging.ErrClosed
	if db == nil {
		return nil
	}
	return db.Close(closeTimeout)
}

// Resets returns how many damaged databases the store has replaced.
func (s *Store) Resets() int64 { return s.resets.Load() }

// ReadHashes returns how many hashes all calls of Hashes have returned.
func (s *Store) ReadHashes() int64 { return s.readHashes.Load() }

// chunkKeySuffixBytes is the size of a key after the session name: a zero byte and two integers.
const chunkKeySuffixBytes = 1 + 8 + 8

// hashBytes is the size of a packed block hash.
const hashBytes = len(paging.BlockHash{})

// chunkKey returns the key of the chunk that starts at position first. See Store for the format.
func chunkKey(session string, epoch, first uint64) []byte {
	k := make([]byte, 0, len(session)+chunkKeySuffixBytes)
	k = append(append(k, session...), 0)
	k = binary.BigEndian.AppendUint64(k, epoch)
	return binary.BigEndian.AppendUint64(k, first)
}

// parseKey is the inverse of chunkKey. ok is false for a malformed key.
func parseKey(k []byte) (session string, epoch, first uint64, ok bool) {
	at := bytes.IndexByte(k, 0)
	if at < 0 || len(k) != at+chunkKeySuffixBytes {
		return "", 0, 0, false
	}
	return string(k[:at]), binary.BigEndian.Uint64(k[at+1:]), binary.BigEndian.Uint64(k[at+9:]), true
}

// Put durably replaces all hashes at positions >= first with the given ones. It returns
// paging.ErrNotFound if earlier hashes are missing.
func (s *Store) Put(session string, epoch, first uint64, hashes []paging.BlockHash) error {
	// The write may outlive this call after a timeout, so it gets its own copy of the hashes.
	hashes = slices.Clone(hashes)
	return s.write(session, func(p chunkDB) error { return p.put(session, epoch, first, hashes) })
}

// PutIfChanged is like Put, but does nothing if the hashes are already stored. A delayed or
// repeated message therefore cannot truncate the chain.
func (s *Store) PutIfChanged(session string, epoch, first uint64, hashes []paging.BlockHash) error {
	hashes = slices.Clone(hashes)
	return s.write(session, func(p chunkDB) error {
		// A read must begin at a chunk boundary, and the start of a segment always is one.
		from := first / paging.SegmentBlocks * paging.SegmentBlocks
		stored, err := p.read(session, epoch, from, first+uint64(len(hashes)))
		n := uint64(len(stored))
		if err != nil || (n == first-from+uint64(len(hashes)) && slices.Equal(stored[first-from:], hashes)) {
			return err
		}
		return p.put(session, epoch, first, hashes)
	})
}

// Truncate deletes a session's hashes at positions >= to.
func (s *Store) Truncate(session string, epoch, to uint64) error {
	return s.write(session, func(p chunkDB) error {
		// Rewrite the last segment from its start, because to may fall inside a chunk.
		from := to / paging.SegmentBlocks * paging.SegmentBlocks
		hashes, err := p.read(session, epoch, from, to)
		if err != nil {
			return err
		}
		return p.replace(session, epoch, from, hashes)
	})
}

// Drop deletes a session's hashes for all epochs below before.
func (s *Store) Drop(session string, before uint64) error {
	return s.write(session, func(p chunkDB) error {
		return p.DeleteRange(chunkKey(session, 0, 0), chunkKey(session, before, 0), pebble.NoSync)
	})
}

// write runs op with a timeout. op may keep running afterwards, so it must own the memory that it
// uses.
func (s *Store) write(session string, op func(p chunkDB) error) error {
	err := s.withRepair(func(db *pebbledb.DB) error {
		return db.Write(func(db *pebble.DB) error { return op(chunkDB{db}) })
	})
	if err != nil && !errors.Is(err, ErrGap) {
		return storeError(session, err)
	}
	return err
}

// storeError wraps a database error as paging.ErrIO.
func storeError(session string, err error) error {
	return fmt.Errorf("hash store of session %q: %w: %w", session, paging.ErrIO, err)
}

// Hashes returns the stored chain, which may be empty. Its tail may come from a failed Put and not
// be durable.
func (s *Store) Hashes(session string, epoch uint64) (hashes []paging.BlockHash, err error) {
	err = s.withRepair(func(db *pebbledb.DB) (err error) {
		hashes, err = chunkDB{db.Pebble()}.read(session, epoch, 0, math.MaxUint64)
		return err
	})
	if err != nil {
		return nil, storeError(session, err)
	}
	s.readHashes.Add(int64(len(hashes)))
	return hashes, nil
}

// HasHashAt reports whether the hash at a position is stored.
func (s *Store) HasHashAt(session string, epoch, at uint64) (found bool) {
	_ = s.withRepair(func(db *pebbledb.DB) error { // an unusable store has nothing
		found = chunkDB{db.Pebble()}.hasHashAt(session, epoch, at)
		return nil
	})
	return found
}

// Epochs returns a session's stored epochs in ascending order.
func (s *Store) Epochs(session string) (epochs []uint64, err error) {
	err = s.each(
		chunkKey(session, 0, 0),
		chunkKey(session, math.MaxUint64, math.MaxUint64),
		func(_ string, epoch uint64) {
			epochs = append(epochs, epoch)
		},
	)
	return epochs, err
}

// Each calls f for every stored session and epoch.
func (s *Store) Each(f func(session string, epoch uint64)) error { return s.each(nil, nil, f) }

// each is like Each, for a range of keys. A nil bound is open.
func (s *Store) each(lower, upper []byte, f func(session string, epoch uint64)) error {
	// Collect first, because f may use the Store.
	var chains []storedChain
	err := s.withRepair(func(db *pebbledb.DB) (err error) {
		chains, err = chunkDB{db.Pebble()}.chains(lower, upper)
		return err
	})
	if err != nil {
		return fmt.Errorf("scan session store: %w: %w", paging.ErrIO, err)
	}

	for _, c := range chains {
		f(c.session, c.epoch)
	}
	return nil
}

// LongestVerified returns the longest prefix, from any epoch, that verifies against end.
func (s *Store) LongestVerified(
	session string,
	end paging.SessionEnd,
) (hashes []paging.BlockHash, verified uint64, err error) {
	epochs, err := s.Epochs(session)
	if err != nil {
		return nil, 0, err
	}

	// Start with the newest epoch, which is the most likely to be complete.
	for _, epoch := range slices.Backward(epochs) {
		stored, err := s.Hashes(session, epoch)
		if err != nil {
			return nil, 0, err
		}
		if n := paging.VerifiedPrefix(stored, end); n > verified {
			hashes = stored[:n]
			verified = n
		}
		if verified == end.Blocks {
			break
		}
	}
	return hashes, verified, nil
}

// chunkDB implements the chunk layout on one Pebble instance.
type chunkDB struct{ *pebble.DB }

// storedChain identifies one copy of a session's hashes.
type storedChain struct {
	session string
	epoch   uint64
}

// chains lists the chains in a range of keys.
func (p chunkDB) chains(lower, upper []byte) (chains []storedChain, err error) {
	it, err := p.NewIter(&pebble.IterOptions{LowerBound: lower, UpperBound: upper})
	if err != nil {
		return nil, err
	}

	for ok := it.First(); ok; {
		session, epoch, _, valid := parseKey(it.Key())
		if !valid {
			ok = it.Next()
			continue
		}
		chains = append(chains, storedChain{session, epoch})

		// Skip the remaining chunks of this chain.
		ok = it.SeekGE(chunkKey(session, epoch, math.MaxUint64))
	}
	return chains, it.Close() // includes any read error
}

// put implements Store.Put. If the write completes a segment, the small chunks of that segment are
// merged into one.
func (p chunkDB) put(session string, epoch, first uint64, hashes []paging.BlockHash) error {
	// Read the hashes of the segment that precede first. They must all be stored. If first starts a
	// segment, the last hash of the previous segment must be stored.
	from := first / paging.SegmentBlocks * paging.SegmentBlocks
	head, err := p.read(session, epoch, from, first)
	if err != nil {
		return err
	}
	if uint64(len(head)) != first-from || (first > 0 && first == from && !p.hasHashAt(session, epoch, first-1)) {
		return ErrGap
	}

	if from+paging.SegmentBlocks > first+uint64(len(hashes)) {
		from = first
		head = nil // no segment fills up, so there is nothing to merge
	}
	return p.replace(session, epoch, from, slices.Concat(head, hashes))
}

// replace durably replaces all hashes at positions >= from, which must be a chunk boundary.
func (p chunkDB) replace(session string, epoch, from uint64, hashes []paging.BlockHash) error {
	b := p.NewBatch()
	if overwrites, err := p.hasChunkFrom(session, epoch, from); err != nil {
		return err
	} else if overwrites { // range tombstones slow down reads, so write one only if needed
		err := b.DeleteRange(chunkKey(session, epoch, from), chunkKey(session, epoch, math.MaxUint64), nil)
		if err != nil {
			return err
		}
	}

	// No chunk crosses a segment boundary.
	for len(hashes) > 0 {
		n := min(uint64(len(hashes)), paging.SegmentBlocks-from%paging.SegmentBlocks)
		if err := b.Set(chunkKey(session, epoch, from), paging.PackHashes(hashes[:n]), nil); err != nil {
			return err
		}
		from += n
		hashes = hashes[n:]
	}
	return errors.Join(b.Commit(pebble.Sync), b.Close())
}

// hasChunkFrom reports whether a chunk starts at or after a position.
func (p chunkDB) hasChunkFrom(session string, epoch, from uint64) (bool, error) {
	it, err := p.NewIter(&pebble.IterOptions{
		LowerBound: chunkKey(session, epoch, from),
		UpperBound: chunkKey(session, epoch, math.MaxUint64),
	})
	if err != nil {
		return false, err
	}
	found := it.First()
	return found, it.Close()
}

// hasHashAt reports whether a chunk covers position at. It returns false after a read error.
func (p chunkDB) hasHashAt(session string, epoch, at uint64) bool {
	it, err := p.NewIter(
		&pebble.IterOptions{LowerBound: chunkKey(session, epoch, 0), UpperBound: chunkKey(session, epoch, at+1)})
	if err != nil {
		return false
	}
	defer func() { _ = it.Close() }() // any error has already made Last fail

	if !it.Last() {
		return false
	}
	_, _, first, ok := parseKey(it.Key())
	return ok && first+uint64(len(it.Value())/hashBytes) > at
}

// read returns the hashes in [from, to). from must be a chunk boundary.
func (p chunkDB) read(session string, epoch, from, to uint64) (hashes []paging.BlockHash, err error) {
	if from == to {
		return nil, nil
	}

	it, err := p.NewIter(
		&pebble.IterOptions{LowerBound: chunkKey(session, epoch, from), UpperBound: chunkKey(session, epoch, to)})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, it.Close()) }()

	for ok := it.First(); ok; ok = it.Next() {
		_, _, first, valid := parseKey(it.Key())
		v := it.Value()
		if !valid || len(v)%hashBytes != 0 || first < from || first-from > uint64(len(hashes)) {
			return hashes, nil // everything after a gap is unusable
		}

		// Where chunks overlap, the one that starts later wins.
		hashes = hashes[:first-from]
		if n := len(v) / hashBytes; len(hashes)+n > cap(hashes) {
			hashes = slices.Grow(hashes, max(n, len(hashes))) // append would grow a long chain in small steps
		}
		for ; len(v) > 0; v = v[hashBytes:] {
			hashes = append(hashes, paging.BlockHash(v[:hashBytes]))
		}
	}

	// The last chunk may extend beyond the requested range.
	return hashes[:min(uint64(len(hashes)), to-from)], it.Error()
}
