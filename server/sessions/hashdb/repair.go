package hashdb

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/tier/pebbledb"
)

// salvageBatchBytes limits the memory for copying chunks of block hashes out of a damaged database.
const salvageBatchBytes = 1 << 20

// withRepair runs op on the database. If op finds it damaged, withRepair replaces it and runs op
// again.
func (s *Store) withRepair(op func(*pebbledb.DB) error) error {
	db, err := s.withDB(op)
	if err == nil || db == nil || !errors.Is(pebbledb.ClassifyError(err), paging.ErrCorrupt) {
		return err
	}
	s.replaceDamagedDB(db, err)
	_, err = s.withDB(op)
	return err
}

// withDB runs op and returns the database that it ran on, or nil if there is none.
func (s *Store) withDB(op func(*pebbledb.DB) error) (*pebbledb.DB, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.db == nil {
		return nil, s.openErr
	}
	return s.db, op(s.db)
}

// RepairIfDamaged replaces the database if a compaction has found it damaged, and retries a
// replacement that failed. It returns an error if the store is still unusable.
func (s *Store) RepairIfDamaged() error {
	db, err := s.withDB(func(db *pebbledb.DB) error {
		// Damage that a compaction finds in the background is not returned by any read, so check
		// the counter.
		if db.Counts.Corrupt.Load() > 0 {
			return fmt.Errorf("a table fails its checksum: %w", paging.ErrCorrupt)
		}
		return db.Failed()
	})
	if db != nil && !errors.Is(err, paging.ErrCorrupt) {
		return err
	}

	s.replaceDamagedDB(db, err)
	_, err = s.withDB((*pebbledb.DB).Failed)
	return err
}

// replaceDamagedDB swaps a damaged database for a new one, unless another caller already has. If
// damaged is nil, it retries an earlier replacement that failed.
func (s *Store) replaceDamagedDB(damaged *pebbledb.DB, cause error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.db != damaged || errors.Is(s.openErr, paging.ErrClosed) {
		return
	}

	if damaged != nil {
		_ = damaged.Close(closeTimeout) // even if this fails, it can no longer modify its files
		s.damageErr = cause
	}
	s.db, s.openErr = s.openLocked()
}

// openLocked opens the database. If it is damaged, it is quarantined and its readable entries are
// copied to a new one. Package sessions restores the rest from other nodes.
func (s *Store) openLocked() (*pebbledb.DB, error) {
	if s.damageErr == nil {
		// Without its manifest, Pebble would treat the database as a new one.
		cfg := s.cfg
		names, _ := cfg.FS.List(cfg.Dir)
		cfg.MustExist = slices.ContainsFunc(names, func(name string) bool { return strings.HasSuffix(name, ".sst") })

		db, err := pebbledb.Open(nil, cfg)
		if !errors.Is(err, paging.ErrCorrupt) && !errors.Is(err, paging.ErrNotFound) {
			return db, err
		}
		s.damageErr = err
	}

	// Keep the damaged files for salvage. If they no longer exist, there is nothing to move.
	quarantineDir, err := datadir.Quarantine(s.cfg.Dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("the database is damaged (%w); stop the node and move %s elsewhere: %w",
			s.damageErr, s.cfg.Dir, err)
	}
	s.cfg.Log.Error("session store is damaged; rebuilding it from other nodes",
		"cause", s.damageErr, "damaged_files", quarantineDir)
	s.damageErr = nil
	s.resets.Add(1)

	db, err := pebbledb.Open(nil, s.cfg)
	if err != nil {
		return nil, err
	}

	// A failed salvage is not fatal, because package sessions fetches the missing hashes from other
	// nodes.
	if err := s.salvage(quarantineDir, db); err != nil {
		s.cfg.Log.Warn("could not salvage the damaged session store", "error", err)
	}
	return db, nil
}

// salvage copies what is readable from a damaged database: the chunks before its first unreadable
// sstable block, and those after the last. They may be the only copy of those hashes. Like all
// stored hashes, they are verified before use.
func (s *Store) salvage(from string, to *pebbledb.DB) error {
	damaged, err := pebbledb.Open(nil, pebbledb.Config{FS: s.cfg.FS, Dir: from, MustExist: true, ReadOnly: true})
	if err != nil {
		return err
	}
	defer func() { _ = damaged.Close(closeTimeout) }() // nothing was written

	return to.Do(nil, func(db *pebble.DB) error {
		return errors.Join(
			copyReadable(damaged.Pebble(), db, (*pebble.Iterator).First, (*pebble.Iterator).Next),
			copyReadable(damaged.Pebble(), db, (*pebble.Iterator).Last, (*pebble.Iterator).Prev))
	})
}

// copyReadable copies entries in one direction until a read fails.
func copyReadable(from, to *pebble.DB, start, advance func(*pebble.Iterator) bool) error {
	it, err := from.NewIter(nil)
	if err != nil {
		return err
	}
	defer func() { _ = it.Close() }() // a read error is expected

	// Commit in batches to bound memory. Only the last commit is synced, which covers the earlier
	// ones.
	batch := to.NewBatch()
	for ok := start(it); ok; ok = advance(it) {
		if err := batch.Set(it.Key(), it.Value(), nil); err != nil {
			return err
		}
		if batch.Len() >= salvageBatchBytes {
			if err := errors.Join(batch.Commit(pebble.NoSync), batch.Close()); err != nil {
				return err
			}
			batch = to.NewBatch()
		}
	}
	return errors.Join(batch.Commit(pebble.Sync), batch.Close())
}
