package objectstore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

// This file handles packs that the store does not deliver, such as archived ones or those on a failed disk.
// Unlike damaged packs, they may come back, so they are set aside instead of deleted.

// sampledPacks is how many packs must fail before the others are expected to fail too.
const sampledPacks = 3

// byteRange is a part of a pack.
type byteRange struct{ offset, length int64 }

// setUnreadable hides a pack until a range can be read, or reveals it if failed is nil. It reports whether
// that is a change.
func (x *index) setUnreadable(p *pack, failed *byteRange) bool {
	defer x.changed(p.anchor)
	x.mu.Lock()
	defer x.mu.Unlock()

	wasHidden := x.unreadable[p] != nil
	delete(x.unreadable, p)
	if failed != nil && slices.Contains(x.byAnchor[p.anchor], p) {
		x.unreadable[p] = failed
	}
	return wasHidden != (x.unreadable[p] != nil)
}

// unreadablePacks returns the packs that are set aside.
func (x *index) unreadablePacks() map[*pack]*byteRange {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return maps.Clone(x.unreadable)
}

// sample returns a few arbitrary packs that should be readable, other than except.
func (x *index) sample(except *pack) (found []*pack) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, packs := range x.byAnchor {
		if p := packs[len(packs)-1]; p != except && x.isVisibleLocked(p) {
			if found = append(found, p); len(found) == sampledPacks {
				break
			}
		}
	}
	return found
}

// setAside hides a pack from readers until recheckLoop can read the range that failed.
func (s *Store) setAside(p *pack, failed byteRange) {
	if s.index.setUnreadable(p, &failed) {
		s.badPacks.Add(1)
	}
}

// tryRange makes one attempt to read a range, and discards the bytes.
func (s *Store) tryRange(ctx context.Context, p *pack, r byteRange) error {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.StallTimeout*time.Duration(max(1, r.length/progressBytes)))
	defer cancel()

	s.readRequests.Add(1)
	body, err := s.cfg.Bucket.Get(ctx, p.name(), r.offset, r.length)
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.Copy(io.Discard, body)
	return err
}

// deliversOtherPacks tells a failing pack from a failing store, which an error's code often does not.
func (s *Store) deliversOtherPacks(ctx context.Context, failing *pack) bool {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.StallTimeout)
	defer cancel()

	var reads sync.WaitGroup
	var delivers atomic.Bool
	for _, p := range s.index.sample(failing) {
		reads.Go(func() {
			start := byteRange{0, max(1, min(p.bytes, progressBytes))}
			attempt := func(ctx context.Context) error { return s.tryRange(ctx, p, start) }
			err := bucket.Retry(ctx, 0 /* timeout */, attempt)
			if err == nil {
				delivers.Store(true)
				cancel()
			} else if errors.Is(err, bucket.ErrObject) {
				s.setAside(p, start)
			}
		})
	}
	reads.Wait()
	return delivers.Load()
}

// recheckLoop takes back the packs that are readable again. It raises an alarm while no pack is readable.
func (s *Store) recheckLoop(ctx context.Context) {
	for hasWarned := false; sleep(ctx, s.cfg.PollInterval); {
		err := s.recheck(ctx)
		isStoreFault := err != nil && !s.deliversOtherPacks(ctx, nil)
		if ctx.Err() != nil {
			return
		}

		if err != nil && !hasWarned {
			s.cfg.Logger.Warn("some packs in the object store are unreadable, and their blocks miss", "error", err)
		}
		if hasWarned = err != nil; !isStoreFault {
			err = nil
		}
		s.report(&s.readErr, err)
	}
}

// recheck reads packs that are set aside, in random order, until a few have failed.
func (s *Store) recheck(ctx context.Context) (lastErr error) {
	failures := 0
	for p, failed := range s.index.unreadablePacks() {
		if failures == sampledPacks || s.epoch.Load() == 0 {
			break
		}
		if err := s.tryRange(ctx, p, *failed); err != nil {
			failures, lastErr = failures+1, fmt.Errorf("read a pack: %w", err)
		} else {
			s.index.setUnreadable(p, nil)
		}
	}
	return lastErr
}
