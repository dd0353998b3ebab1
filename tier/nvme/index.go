package nvme

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/pebbledb"
	"github.com/kvtier/kvtier/tier/storage"
)

// index is the Pebble database that holds one record per stored page, and the registered
// namespaces. It is read at startup to rebuild the tier's state. record.go defines its keys and
// values.
type index struct{ *pebbledb.DB }

// indexCacheBytes is small because the index is only read during recovery.
const indexCacheBytes = 2 << 20

// openIndex opens or creates the index. It fails like pebbledb.Open.
func openIndex(stop <-chan struct{}, cfg pebbledb.Config) (*index, error) {
	cfg.CacheBytes = indexCacheBytes
	db, err := pebbledb.Open(stop, cfg)
	if errors.Is(err, paging.ErrNotFound) {
		return nil, fmt.Errorf("the index is incomplete: %w", paging.ErrCorrupt)
	} else if err != nil {
		return nil, err
	}
	return &index{db}, nil
}

// commit atomically writes and deletes records in one synced batch.
func (idx *index) commit(records []record, deletes []storage.Ref) error {
	return idx.Do(nil, func(db *pebble.DB) error {
		// The constants allow for Pebble's per-entry and per-batch overhead.
		b := db.NewBatchWithSize(len(records)*(recordBytes+pageKeyBytes+8) + len(deletes)*(pageKeyBytes+4) + 64)
		var key [pageKeyBytes]byte
		var value [recordBytes]byte
		for _, r := range deletes {
			if err := b.Delete(appendPageKey(key[:0], r), nil); err != nil {
				return err
			}
		}

		for i := range records {
			rec := &records[i]
			if err := b.Set(appendPageKey(key[:0], rec.ref), appendRecord(value[:0], rec), nil); err != nil {
				return err
			}
		}
		return errors.Join(b.Commit(pebble.Sync), b.Close())
	})
}

// get returns the records at refs, which must exist.
func (idx *index) get(refs []storage.Ref) ([]record, error) {
	records := make([]record, len(refs))
	return records, idx.Do(nil, func(db *pebble.DB) error {
		for i, r := range refs {
			key := appendPageKey(nil, r)
			value, closer, err := db.Get(key)
			if err != nil {
				return err
			}
			records[i], err = decodeRecord(key, value)
			if err := errors.Join(err, closer.Close()); err != nil {
				return err
			}
		}
		return nil
	})
}

// scan calls visit for every page entry, including corrupt ones. The slices are only valid during
// the call. The scan stops when visit fails or, between reads, when ctx ends. Closing stop makes
// scan return even if the disk hangs. visit is never called after scan has returned.
func (idx *index) scan(ctx context.Context, stop <-chan struct{}, visit func(key, value []byte) error) error {
	var mu sync.Mutex // keeps an abandoned scan from calling visit after scan returns
	returned := false
	err := idx.Do(stop, func(db *pebble.DB) error {
		it, err := db.NewIter(&pebble.IterOptions{LowerBound: []byte{pagePrefix}, UpperBound: []byte{pagePrefix + 1}})
		if err != nil {
			return err
		}

		n := 0
		for ok := it.First(); ok && err == nil; ok = it.Next() {
			var value []byte
			if value, err = it.ValueAndErr(); err != nil {
				break
			}
			if n%1024 == 0 && ctx.Err() != nil {
				err = ctx.Err()
				break
			}

			n++
			mu.Lock()
			if returned {
				err = pebbledb.ErrStopped
			} else {
				err = visit(it.Key(), value)
			}
			mu.Unlock()
		}
		return errors.Join(err, it.Close())
	})

	// The scan may still be running if Do returned early. Taking mu waits for a running visit, and
	// returned prevents any further ones.
	mu.Lock()
	defer mu.Unlock()

	returned = true
	if errors.Is(err, pebbledb.ErrStopped) && ctx.Err() != nil {
		return ctx.Err()
	}
	return err
}

// estimateRecords returns the approximate number of page records.
func (idx *index) estimateRecords(stop <-chan struct{}) int64 {
	n := new(uint64) // an abandoned call may still write it
	err := idx.Do(stop, func(db *pebble.DB) (err error) {
		*n, err = db.EstimateDiskUsage([]byte{pagePrefix}, []byte{pagePrefix + 1})
		return err
	})
	if err != nil {
		return 0
	}
	return int64(*n / (recordBytes + pageKeyBytes))
}

// storedNamespaces holds the persisted namespaces by number, and the next free number.
type storedNamespaces struct {
	byNumber map[uint32]storage.StoredNamespace
	next     uint32
}

// namespaces reads all persisted namespaces. It skips invalid ones, whose pages Recover then drops
// and counts.
func (idx *index) namespaces(stop <-chan struct{}, heartbeat *atomic.Int64) (*storedNamespaces, error) {
	stored := &storedNamespaces{byNumber: map[uint32]storage.StoredNamespace{}, next: 1}
	err := idx.Do(stop, func(db *pebble.DB) error {
		it, err := db.NewIter(
			&pebble.IterOptions{LowerBound: []byte{namespacePrefix}, UpperBound: []byte{namespacePrefix + 1}},
		)
		if err != nil {
			return err
		}

		for ok := it.First(); ok; ok = it.Next() {
			heartbeat.Add(1)
			ns, err := paging.DecodeNamespace(it.Value())
			if key := it.Key(); err == nil && len(key) == namespaceKeyBytes {
				number := binary.BigEndian.Uint32(key[1:])
				stored.byNumber[number] = storage.StoredNamespace{
					Namespace:  ns,
					Generation: binary.BigEndian.Uint64(key[5:]),
				}
				stored.next = max(stored.next, number+1)
			}
		}

		if err := it.Close(); err != nil {
			return err
		}

		// The counter prevents reuse of the numbers of deleted namespaces.
		value, closer, err := db.Get([]byte(counterKey))
		if errors.Is(err, pebble.ErrNotFound) {
			return nil
		}
		if err != nil {
			return err
		}
		if len(value) == 4 {
			stored.next = max(stored.next, binary.LittleEndian.Uint32(value))
		}
		return closer.Close()
	})
	if err != nil {
		return nil, err
	}
	return stored, nil
}

// putNamespace persists a namespace under a new number.
func (idx *index) putNamespace(number uint32, generation uint64, encoded []byte) error {
	return idx.Do(nil, func(db *pebble.DB) error {
		b := db.NewBatch()
		err := errors.Join(
			b.Set(appendNamespaceKey(nil, number, generation), encoded, nil),
			b.Set([]byte(counterKey), binary.LittleEndian.AppendUint32(nil, number+1), nil))
		if err != nil {
			return err
		}
		return errors.Join(b.Commit(pebble.Sync), b.Close())
	})
}

// dropNamespace deletes a persisted namespace.
func (idx *index) dropNamespace(number uint32, generation uint64) error {
	return idx.Do(nil, func(db *pebble.DB) error {
		return db.Delete(appendNamespaceKey(nil, number, generation), pebble.Sync)
	})
}
