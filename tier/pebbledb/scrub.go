package pebbledb

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// Scrub stores these two keys, between which all others must lie. Users must ignore them.
var firstKey, lastKey = []byte{0x00}, []byte{0xff}

// scrubPollInterval is how often Scrub checks whether Pebble has deleted its obsolete tables.
const scrubPollInterval = 10 * time.Millisecond

// Scrub removes deleted entries from the database's logs and tables, by rewriting all of them.
// Other operations continue meanwhile. Deleted keys can remain in the manifest; see
// RemoveOldManifests.
func (d *DB) Scrub(ctx context.Context) error {
	in := d.current.Load()
	return in.do(ctx.Done(), nil, func(db *pebble.DB) error {
		// Pebble overwrites old logs to make new ones, which would keep old entries in their tails.
		in.fs.scrubs.Add(1)
		defer in.fs.scrubs.Add(-1)
		oldLogs, err := listFiles(in.fs, d.cfg.Dir, ".log")
		if err != nil {
			return err
		}

		// A compaction only rewrites the tables that overlap newer ones, so write the two outermost
		// keys. The first round may just move a table to the last level, along with its tombstones.
		for range 2 {
			if err := errors.Join(
				db.Set(firstKey, nil, pebble.NoSync),
				db.Set(lastKey, nil, pebble.NoSync),
			); err != nil {
				return err
			}
			if err := db.Flush(); err != nil {
				return err
			}
			if err := db.Compact(ctx, firstKey, lastKey, false /* parallelize */); err != nil {
				return err
			}
		}

		if err := removeFiles(in.fs, d.cfg.Dir, oldLogs); err != nil {
			return err
		}
		return awaitObsoleteTables(ctx, db, in.fs, d.cfg.Dir)
	})
}

// awaitObsoleteTables waits until each table that is in dir now is either in use or deleted. Pebble
// deletes a table in the background, once its last reader has finished.
func awaitObsoleteTables(ctx context.Context, db *pebble.DB, fsys vfs.FS, dir string) error {
	pending, err := listFiles(fsys, dir, ".sst")
	for err == nil {
		var levels [][]pebble.SSTableInfo
		if levels, err = db.SSTables(); err != nil {
			return err
		}
		inUse := map[string]bool{}
		for _, table := range slices.Concat(levels...) {
			inUse[table.BackingSSTNum.String()+".sst"] = true
		}

		pending = slices.DeleteFunc(pending, func(name string) bool {
			_, err := fsys.Stat(fsys.PathJoin(dir, name))
			return inUse[name] || errors.Is(err, fs.ErrNotExist)
		})
		if len(pending) == 0 {
			return nil
		}

		select {
		case <-ctx.Done():
			err = ctx.Err()
		case <-time.After(scrubPollInterval):
		}
	}
	return err
}

// RemoveOldManifests deletes all manifests but the newest. A manifest lists the first and last key of
// every table that the database has had since it was opened. Call it right after Open, which starts a
// new manifest.
func (d *DB) RemoveOldManifests() error {
	in := d.current.Load()
	return d.Write(func(*pebble.DB) error {
		names, err := in.fs.List(d.cfg.Dir)
		if err != nil {
			return err
		}

		// The numbers in the names have at least six digits.
		names = slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, "MANIFEST-") })
		slices.SortFunc(names, func(a, b string) int { return cmp.Or(len(a)-len(b), strings.Compare(a, b)) })
		return removeFiles(in.fs, d.cfg.Dir, names[:max(len(names)-1, 0)])
	})
}

// listFiles returns the names in dir that end in suffix.
func listFiles(fsys vfs.FS, dir, suffix string) ([]string, error) {
	names, err := fsys.List(dir)
	return slices.DeleteFunc(names, func(name string) bool { return !strings.HasSuffix(name, suffix) }), err
}

// removeFiles deletes those of the named files that still exist.
func removeFiles(fsys vfs.FS, dir string, names []string) error {
	for _, name := range names {
		if err := fsys.Remove(fsys.PathJoin(dir, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}
