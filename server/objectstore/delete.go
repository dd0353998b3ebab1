package objectstore

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

const (
	concurrentDeletes = 8

	// maxFailedDeletes in a row end a round. The next one continues with the other objects.
	maxFailedDeletes = concurrentDeletes
)

// deleteLoop deletes what the polls find, apart from them, so that slow deletes delay no purge or takeover.
func (s *Store) deleteLoop(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case objects := <-s.toDelete:
			before := s.deletedBytes.Load()
			err := s.deleteAll(ctx, objects)
			if ctx.Err() == nil {
				s.report(&s.deleteErr, err)
			}
			s.isDeleting.Store(false)
			if s.deletedBytes.Load() > before {
				s.Wake() // the next listing frees the space, and completes a purge
			}
		}
	}
}

// deleteAll runs one round of deletes. An object that the store does not let go holds up no other.
func (s *Store) deleteAll(ctx context.Context, objects []bucket.Object) (lastErr error) {
	var untried []bucket.Object
	stuck, wasStuck := map[string]bucket.Object{}, s.keeper.stuckObjects()
	for _, o := range objects {
		if _, ok := wasStuck[o.Name]; ok {
			stuck[o.Name] = o
		} else {
			untried = append(untried, o)
		}
	}
	defer s.keeper.stuck.Store(&stuck)

	// Try a random one of those that have failed before. If it works now, the others probably do too, and the
	// victims that were chosen in their place can stay.
	if len(stuck) > 0 && s.epoch.Load() != 0 {
		if lastErr = s.deleteOne(ctx, slices.Collect(maps.Values(stuck))[0]); lastErr == nil {
			clear(stuck)
			return nil
		}
	}

	var mu sync.Mutex
	var failedInARow int
	deletes, ctx := errgroup.WithContext(ctx)
	deletes.SetLimit(concurrentDeletes)
	for _, o := range untried {
		if ctx.Err() != nil || s.epoch.Load() == 0 {
			break
		}

		deletes.Go(func() error {
			err := s.deleteOne(ctx, o)
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				failedInARow = 0
			} else if ctx.Err() == nil {
				stuck[o.Name], lastErr = o, err
				failedInARow++
			}
			if failedInARow < maxFailedDeletes {
				return nil
			}
			return err
		})
	}
	_ = deletes.Wait() // see lastErr
	return lastErr
}

// deleteOne is the only code with which a node deletes an object other than its probe. That has the name of a
// pack of this epoch or an earlier one.
func (s *Store) deleteOne(ctx context.Context, o bucket.Object) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := s.cfg.Bucket.Delete(ctx, o.Name); err != nil {
		return fmt.Errorf("delete a pack: %w", err)
	}

	s.deletedBytes.Add(o.Bytes)
	if id, ok := parsePackName(o.Name); ok {
		s.index.remove(&id)
		s.keeper.deleted(&id)
	}
	return nil
}
