package hashdb

import (
	"context"
	"encoding/binary"
	"errors"

	"github.com/cockroachdb/pebble/v2"

	"github.com/kvtier/kvtier/tier/pebbledb"
)

// erasedKey holds the generation that was passed to the last successful Scrub. It is no chunk key.
var erasedKey = []byte("\x00erased")

// Scrub removes everything that has been deleted from the Store's files, and records generation.
func (s *Store) Scrub(ctx context.Context, generation uint64) error {
	if err := s.withRepair(func(db *pebbledb.DB) error { return db.Scrub(ctx) }); err != nil {
		return err
	}

	// Keys hold session names, and only reopening removes them from Pebble's manifest.
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.db == nil {
		return s.openErr
	}
	closeErr := s.db.Close(closeTimeout)
	if s.db, s.openErr = s.openLocked(); s.openErr != nil || closeErr != nil {
		return errors.Join(closeErr, s.openErr)
	}
	if err := s.db.RemoveOldManifests(); err != nil {
		return err
	}

	return s.db.Write(func(db *pebble.DB) error {
		return db.Set(erasedKey, binary.BigEndian.AppendUint64(nil, generation), pebble.Sync)
	})
}

// ErasedGeneration returns the generation that Scrub has recorded, or 0 if it is unknown.
func (s *Store) ErasedGeneration() (generation uint64) {
	_ = s.withRepair(func(db *pebbledb.DB) error { // after an error, the erase is repeated
		value, closer, err := db.Pebble().Get(erasedKey)
		if err != nil {
			return err
		}
		if len(value) == 8 {
			generation = binary.BigEndian.Uint64(value)
		}
		return closer.Close()
	})
	return generation
}
