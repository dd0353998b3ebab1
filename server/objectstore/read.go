package objectstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/speed"
)

const (
	// rangeBytes is the span of a pack after which a new request starts.
	rangeBytes = 16 << 20

	readAttempts = 2

	// After maxFailures reads in a row have failed, reads pause. The pause doubles while they keep failing.
	maxFailures = 3
	minPause    = 5 * time.Second
	maxPause    = 5 * time.Minute
)

var (
	errStalled = errors.New("the object store sent nothing")
	errTooSlow = errors.New("the object store delivers no page in time")
)

// Locate adds to parts[i] the stored parts of hashes[i], like tier.Peers.Locate. It does no I/O. s may be nil.
func (s *Store) Locate(ns paging.NamespaceID, hashes []paging.BlockHash, parts []paging.PartSet) {
	if !s.isReadable() || len(hashes) == 0 {
		return
	}

	keys := cluster.ClaimKeys(ns, hashes)
	view := s.index.in(ns, s.node.Hierarchy.Generation(ns))
	s.places.Continue(keys, func(end runs.Place, keys []ids.BlockKey) (longest int) {
		for _, l := range view(&end.Anchor, nil) {
			for n := 0; n < len(keys) && l.Run.Lists(int(end.Offset)+n+1, &keys[n]); n++ {
				longest = max(longest, n+1)
			}
		}
		return longest
	})

	places := make([][]runs.Place, len(keys))
	runs.Find(view, keys, 0, len(keys), func(i int, at runs.Place, _ *pack) {
		if at.Offset > 0 && !slices.Contains(places[i], at) {
			places[i] = append(places[i], at)
		}
	})

	var lastFound int
	for i := range keys {
		if len(places[i]) > 0 {
			s.places.Put(keys[i], places[i])
		}
		s.eachCopy(view, &keys[i], func(p *pack, _ int) { parts[i], lastFound = parts[i].Union(p.parts), i+1 })
	}
	if lastFound == len(keys) {
		s.places.PutEnd(keys[lastFound-1])
	}
}

func (s *Store) isReadable() bool {
	return s != nil && s.epoch.Load() != 0 && s.breaker.check(time.Now()) == nil
}

// eachCopy calls f with each pack that starts with a block, or in which Locate has found it.
func (s *Store) eachCopy(view runs.Index[*pack], key *ids.BlockKey, f func(p *pack, offset int)) {
	for _, l := range view(key, nil) {
		f(l.Holder, 0)
	}
	for _, at := range s.places.Get(*key) {
		for _, l := range view(&at.Anchor, nil) {
			if l.Run.Lists(int(at.Offset), key) {
				f(l.Holder, int(at.Offset))
			}
		}
	}
}

// wantedPage is a page of one FetchRemote.
type wantedPage struct {
	tier.RemotePage
	index  int   // in the caller's list
	offset int64 // in its pack
}

func (w *wantedPage) end() int64 { return w.offset + int64(len(w.Dst)) + tagBytes }

// packRange is the pages that one request reads, in ascending order.
type packRange struct {
	pack  *pack
	pages []wantedPage
}

// FetchRemote reads pages that Locate has found, like the method of tier.Peers.
func (s *Store) FetchRemote(
	ctx context.Context,
	id paging.NamespaceID,
	pages []tier.RemotePage,
	done func(i int, sum uint64, err error),
) {
	// Start the requests in the order of the prompt, whose beginning is useful without its end.
	var reads sync.WaitGroup
	defer reads.Wait()
	for _, r := range s.planRanges(id, pages, done) {
		release, err := s.requests.Acquire(ctx, string(r.pack.tenant[:]))
		if err != nil {
			r.fail(done, err)
			continue
		}
		reads.Go(func() {
			defer release()
			s.readRange(ctx, r, done)
		})
	}
}

// planRanges groups pages into requests. It fails those that no pack has.
func (s *Store) planRanges(
	id paging.NamespaceID,
	pages []tier.RemotePage,
	done func(i int, sum uint64, err error),
) (ranges []packRange) {
	var ns *paging.Namespace
	var view runs.Index[*pack]
	if s.isReadable() {
		ns, _ = s.node.Hierarchy.Namespace(id)
		view = s.index.in(id, s.node.Hierarchy.Generation(id))
	}

	var order []*pack
	wanted := map[*pack][]wantedPage{}
	offsets := map[*pack][][paging.RunBlocks]int64{}
	for i, page := range pages {
		found := false
		choose := func(p *pack, block int) {
			if offsets[p] == nil {
				offsets[p], _ = p.offsets(&ns.Layout)
				order = append(order, p)
			}
			if offset := offsets[p][page.Part][block]; offset >= 0 && !found {
				wanted[p], found = append(wanted[p], wantedPage{page, i, offset}), true
			}
		}

		if ns != nil {
			s.eachCopy(view, new(cluster.ClaimKey(id, page.Hash)), choose)
		}
		if !found {
			done(i, 0, paging.ErrNotFound)
		}
	}

	// Reading through a gap is cheaper than another request.
	for _, p := range order {
		rest := wanted[p]
		slices.SortFunc(rest, func(a, b wantedPage) int { return cmp.Compare(a.offset, b.offset) })
		for len(rest) > 0 {
			n := 1
			for n < len(rest) && rest[n].offset-rest[0].offset < rangeBytes && rest[n].offset >= rest[n-1].end() {
				n++
			}
			ranges, rest = append(ranges, packRange{p, rest[:n]}), rest[n:]
		}
	}
	return ranges
}

func (r *packRange) fail(done func(int, uint64, error), err error) {
	for _, page := range r.pages {
		done(page.index, 0, err)
	}
}

// readRange delivers or fails each page of r.
func (s *Store) readRange(ctx context.Context, r packRange, done func(int, uint64, error)) {
	if !s.isReadable() {
		r.fail(done, errNotReady)
		return
	}

	var err error
	var isBad bool
	start, wanted := time.Now(), len(r.pages)
	for range readAttempts {
		err = s.request(ctx, &r, done)
		isBad = errors.Is(err, paging.ErrNotFound) || errors.Is(err, paging.ErrCorrupt)
		if err == nil || isBad || ctx.Err() != nil {
			break
		}
	}

	switch {
	case err == nil:
		s.breaker.succeed()
	case isBad:
		if s.index.markBad(r.pack) {
			s.badPacks.Add(1)
		}
	case ctx.Err() != nil:
		// Callers with short deadlines give up before a request counts as stalled.
		if len(r.pages) == wanted && time.Since(start) > speed.OverdueAfter {
			s.breaker.fail(time.Now(), errTooSlow)
		}
		err = ctx.Err()
	default:
		s.failures.Add(1)
		s.breaker.fail(time.Now(), err)
		err = fmt.Errorf("%w: %w", err, paging.ErrUnavailable)
	}
	r.fail(done, err)
}

// request makes one request for r, and removes the pages that it delivers. It returns paging.ErrCorrupt if
// the pack is truncated or damaged, or is not what its name says.
func (s *Store) request(ctx context.Context, r *packRange, done func(int, uint64, error)) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(s.cfg.StallTimeout, func() { cancel(errStalled) })
	defer watchdog.Stop()
	defer func() {
		if err != nil && ctx.Err() != nil {
			err = context.Cause(ctx)
		}
	}()

	s.readRequests.Add(1)
	at := r.pages[0].offset
	body, err := s.cfg.Bucket.Get(ctx, r.pack.name(), at, r.pages[len(r.pages)-1].end()-at)
	if err != nil {
		return err
	}
	defer body.Close()

	source := &rangeReader{body: body, progress: func() { watchdog.Reset(s.cfg.StallTimeout) }}
	for ; len(r.pages) > 0; r.pages = r.pages[1:] {
		page := &r.pages[0]
		var tag [tagBytes]byte
		if _, err := io.CopyN(io.Discard, source, page.offset-at); err != nil {
			return err
		}
		for _, dst := range [][]byte{page.Dst, tag[:]} {
			if _, err := io.ReadFull(source, dst); err != nil {
				return err
			}
		}

		at = page.end()
		sum := paging.Checksum(page.Dst)
		switch want := r.pack.tag(page.Hash, page.Part, page.offset, sum); {
		case tag == want:
			s.readBytes.Add(int64(len(page.Dst)))
			done(page.index, sum, nil)
		case slices.Equal(tag[identityBytes:], want[identityBytes:]):
			done(page.index, 0, paging.ErrNotFound) // the pack is intact, but a fingerprint matched by chance
		default:
			return fmt.Errorf("a page does not match its tag: %w", paging.ErrCorrupt)
		}
	}
	return nil
}

// progressBytes is how much a read must deliver within each Config.StallTimeout.
const progressBytes = 256 << 10

// rangeReader reads a range that should not end early.
type rangeReader struct {
	body     io.Reader
	progress func() // called after each progressBytes
	bytes    int    // since then
}

func (r *rangeReader) Read(p []byte) (int, error) {
	n, err := r.body.Read(p)
	if r.bytes += n; r.bytes >= progressBytes {
		r.bytes = 0
		r.progress()
	}
	if errors.Is(err, io.EOF) {
		err = fmt.Errorf("the pack is truncated: %w", paging.ErrCorrupt)
	}
	return n, err
}

// breaker pauses reads while they fail, so that few requests wait for a broken store. It is safe for
// concurrent use.
type breaker struct {
	mu       sync.Mutex
	failures int
	pause    time.Duration
	until    time.Time
	cause    error
}

// check returns why reads are paused, or nil.
func (b *breaker) check(now time.Time) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if now.Before(b.until) {
		return b.cause
	}
	return nil
}

func (b *breaker) succeed() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.failures, b.pause = 0, 0
}

// fail counts a failed read. A stall has cost so much time that it pauses reads by itself.
func (b *breaker) fail(now time.Time, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()

	b.failures++
	if (b.failures >= maxFailures || errors.Is(err, errStalled)) && !now.Before(b.until) {
		b.pause = min(max(2*b.pause, minPause), maxPause)
		b.until, b.cause = now.Add(b.pause), fmt.Errorf("reads are paused for %v: %w", b.pause, err)
	}
}
