package objectstore

import (
	"cmp"
	"context"
	"errors"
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

	// An object may be deleted twice, because a listing can overlap a round of deletes.
	maxDeletesPerObject = 2
)

var errStillListed = errors.New("the store accepts deletes but keeps listing the packs; " +
	"remove them and their old versions by hand, and turn versioning off")

// deleteLoop deletes what the polls find, apart from them, so that slow deletes delay no purge or takeover.
func (s *Store) deleteLoop(ctx context.Context) {
	counts := deleteCounts{}
	for {
		select {
		case <-ctx.Done():
			return
		case objects := <-s.toDelete:
			deleted, err := s.deleteAll(ctx, objects)
			hasProgress, listedErr := counts.addRound(deleted)
			if ctx.Err() == nil {
				s.report(&s.deleteErr, cmp.Or(err, listedErr))
			}
			s.isDeleting.Store(false)
			if hasProgress {
				s.Wake() // the next listing frees the space, and completes a purge
			}
		}
	}
}

// deleteCounts says how often each object was deleted lately. Victims of equal worth may take turns, so it
// covers more than one round.
type deleteCounts map[string]int

// addRound reports whether a round has deleted anything new. It returns errStillListed if deletes have no effect.
func (counts deleteCounts) addRound(deleted []string) (hasProgress bool, err error) {
	if len(deleted) == 0 || len(counts) > 3*maxDeletesPerPoll {
		clear(counts)
	}

	for _, name := range deleted {
		counts[name]++
		hasProgress = hasProgress || counts[name] == 1
		if counts[name] > maxDeletesPerObject {
			err = errStillListed
		}
	}
	return hasProgress, err
}

// deleteAll runs one round of deletes, and returns the names of those that succeeded. An object that the store
// does not let go holds up no other.
func (s *Store) deleteAll(ctx context.Context, objects []bucket.Object) (deleted []string, lastErr error) {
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
		o := slices.Collect(maps.Values(stuck))[0]
		if lastErr = s.deleteOne(ctx, o); lastErr == nil {
			clear(stuck)
			return []string{o.Name}, nil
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
				deleted, failedInARow = append(deleted, o.Name), 0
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
	return deleted, lastErr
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
