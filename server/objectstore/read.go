package objectstore

import (
	"cmp"
	"context"
	"crypto/cipher"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/transport"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
)

var errStalled = fmt.Errorf("the object store sent nothing: %w", bucket.ErrInterrupted)

// Carrier returns the store as a source for the page transport and the tiers. It returns nil if s is nil.
func (s *Store) Carrier() *transport.StoreCarrier {
	if s == nil {
		return nil
	}
	return s.carrier
}

// Locate adds to parts[i] the stored parts of hashes[i], like tier.Peers.Locate. It does no I/O. s may be nil.
func (s *Store) Locate(ns paging.NamespaceID, hashes []paging.BlockHash, parts []paging.PartSet) {
	if s == nil || s.epoch.Load() == 0 || len(hashes) == 0 || s.carrier.Problem() != nil {
		return
	}

	generation := s.node.Hierarchy.Generation(ns)
	for i, key := range cluster.ClaimKeys(ns, hashes) {
		s.index.eachCopy(ns, generation, &key, func(p *pack, _ int) { parts[i] = parts[i].Union(p.parts) })
	}
}

// wantedPage is a page of one Read.
type wantedPage struct {
	tier.RemotePage
	index   int   // in the caller's list
	offset  int64 // in its pack
	trailer int64
}

func (w *wantedPage) end() int64 { return w.offset + int64(len(w.Dst)) + w.trailer }

// packRange is the pages that one request reads, in ascending order.
type packRange struct {
	pack  *pack
	pages []wantedPage
}

// Split implements transport.Store. The requests are in the order of the prompt, whose beginning is useful
// without its end. The pages that no pack has come first.
func (s *Store) Split(id paging.NamespaceID, pages []tier.RemotePage) (requests [][]int) {
	var missing []int
	ranges := s.planRanges(id, pages, func(i int, _ uint64, _ error) { missing = append(missing, i) })
	if missing != nil {
		requests = append(requests, missing)
	}
	for _, r := range ranges {
		indexes := make([]int, len(r.pages))
		for i := range r.pages {
			indexes[i] = r.pages[i].index
		}
		requests = append(requests, indexes)
	}
	return requests
}

// Read implements transport.Store.
func (s *Store) Read(
	ctx context.Context,
	id paging.NamespaceID,
	pages []tier.RemotePage,
	progress func(bytes int),
	done func(i int, sum uint64, err error),
) error {
	for _, r := range s.planRanges(id, pages, done) {
		if err := s.readRange(ctx, r, progress, done); err != nil {
			return err
		}
		s.uploader.recordRead(r.pack.anchor)
	}
	return nil
}

// planRanges groups pages into requests. It fails those that no pack has.
func (s *Store) planRanges(
	id paging.NamespaceID,
	pages []tier.RemotePage,
	done func(i int, sum uint64, err error),
) (ranges []packRange) {
	var ns *paging.Namespace
	var generation uint64
	if s.epoch.Load() != 0 {
		ns, _ = s.node.Hierarchy.Namespace(id)
		generation = s.node.Hierarchy.Generation(id)
	}

	var order []*pack
	wanted := map[*pack][]wantedPage{}
	offsets := map[*pack][][paging.RunBlocks]int64{}
	for i, page := range pages {
		var source *pack
		var offset int64
		choose := func(p *pack, block int) {
			if offsets[p] == nil {
				offsets[p], _ = p.offsets(&ns.Layout)
				order = append(order, p)
			}
			if at := offsets[p][page.Part][block]; at >= 0 && source == nil {
				source, offset = p, at
			}
		}

		if ns != nil {
			s.index.eachCopy(id, generation, new(cluster.ClaimKey(id, page.Hash)), choose)
		}
		if source == nil {
			done(i, 0, paging.ErrNotFound)
			continue
		}
		pages[i].LastUsed = source.age.lastUsed
		wanted[source] = append(wanted[source], wantedPage{page, i, offset, source.trailerBytes()})
	}

	// Reading through a gap is cheaper than another request.
	for _, p := range order {
		rest := wanted[p]
		slices.SortFunc(rest, func(a, b wantedPage) int { return cmp.Compare(a.offset, b.offset) })
		for len(rest) > 0 {
			n := 1
			for n < len(rest) && rest[n].offset-rest[0].offset < transport.StoreRequestBytes && rest[n].offset >= rest[n-1].end() {
				n++
			}
			ranges, rest = append(ranges, packRange{p, rest[:n]}), rest[n:]
		}
	}
	return ranges
}

// readRange is Read for one range.
func (s *Store) readRange(ctx context.Context, r packRange, progress func(int), done func(int, uint64, error)) error {
	// A broken transfer resumes at its first missing page. If it has delivered any, the count of failures starts
	// again, but not after a stall: a store that trickles must not hold a fetch for a timeout per page.
	attempt := func(ctx context.Context) error {
		before := len(r.pages)
		err := s.request(ctx, &r, progress, done)
		if len(r.pages) < before && errors.Is(err, bucket.ErrInterrupted) && !errors.Is(err, errStalled) {
			return nil
		}
		return err
	}
	var err error
	for err == nil && len(r.pages) > 0 {
		err = bucket.Retry(ctx, 0 /* timeout */, attempt)
	}

	switch {
	case err == nil || ctx.Err() != nil:
		return err
	case errors.Is(err, paging.ErrNotFound) || errors.Is(err, paging.ErrCorrupt):
		if s.index.markBad(r.pack) {
			s.badPacks.Add(1)
		}
	case errors.Is(err, bucket.ErrObject) || s.deliversOtherPacks(ctx, r.pack):
		s.failures.Add(1)
		s.setAside(r.pack, byteRange{r.pages[0].offset, r.pages[0].end() - r.pages[0].offset})
	default:
		s.failures.Add(1)
		return err
	}

	for _, page := range r.pages {
		done(page.index, 0, err)
	}
	return nil
}

// request makes one request for r, and removes the pages that it delivers. It returns paging.ErrCorrupt if
// the pack is truncated or damaged, or is not what its name says.
func (s *Store) request(
	ctx context.Context,
	r *packRange,
	progress func(int),
	done func(int, uint64, error),
) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(s.cfg.StallTimeout, func() { cancel(errStalled) })
	defer watchdog.Stop()
	defer func() {
		if err != nil && ctx.Err() != nil {
			err = context.Cause(ctx)
		}
	}()

	// The key may have been retired since the last listing, which is no fault of the pack or the store.
	aead, keyErr := s.index.keys().cipherFor(r.pack.key, r.pack.salt, r.pack.name())
	for ; keyErr != nil && len(r.pages) > 0; r.pages = r.pages[1:] {
		done(r.pages[0].index, 0, paging.ErrNotFound)
	}
	if len(r.pages) == 0 {
		return nil
	}

	s.readRequests.Add(1)
	at := r.pages[0].offset
	body, err := s.cfg.Bucket.Get(ctx, r.pack.name(), at, r.pages[len(r.pages)-1].end()-at)
	if err != nil {
		return err
	}
	defer body.Close()

	var unwatched int // bytes since the watchdog was reset
	source := &rangeReader{body: body, progress: func(n int) {
		progress(n)
		if unwatched += n; unwatched >= progressBytes {
			unwatched = 0
			watchdog.Reset(s.cfg.StallTimeout)
		}
	}}
	for ; len(r.pages) > 0; r.pages = r.pages[1:] {
		page := &r.pages[0]
		if _, err := io.CopyN(io.Discard, source, page.offset-at); err != nil {
			return err
		}
		sum, tag, err := page.readFrom(source, aead)
		if err != nil {
			return err
		}

		at = page.end()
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

// sealedBuffers holds *[]byte, in which pages are authenticated before an engine's memory receives them.
var sealedBuffers = sync.Pool{New: func() any { return new([]byte) }}

// readFrom fills the page, and returns its checksum and its stored tag. aead is nil for plaintext.
func (w *wantedPage) readFrom(source io.Reader, aead cipher.AEAD) (sum uint64, tag [tagBytes]byte, err error) {
	if aead == nil {
		for _, dst := range [][]byte{w.Dst, tag[:]} {
			if _, err := io.ReadFull(source, dst); err != nil {
				return 0, tag, err
			}
		}
		return paging.Checksum(w.Dst), tag, nil
	}

	buffer, size := sealedBuffers.Get().(*[]byte), int(w.end()-w.offset)
	defer sealedBuffers.Put(buffer)
	*buffer = slices.Grow((*buffer)[:0], size)[:size]
	if _, err := io.ReadFull(source, *buffer); err != nil {
		return 0, tag, err
	}
	plain, err := aead.Open((*buffer)[:0], nonceAt(w.offset), *buffer, nil)
	if err != nil {
		return 0, tag, fmt.Errorf("a page does not authenticate: %w", paging.ErrCorrupt)
	}
	return paging.CopyChecksum(w.Dst, plain[:len(w.Dst)]), [tagBytes]byte(plain[len(w.Dst):]), nil
}

// progressBytes is how much a read must deliver within each Config.StallTimeout.
const progressBytes = 256 << 10

// rangeReader reads a range that should not end early.
type rangeReader struct {
	body     io.Reader
	progress func(bytes int)
}

func (r *rangeReader) Read(p []byte) (int, error) {
	n, err := r.body.Read(p)
	if n > 0 {
		r.progress(n)
	}
	if errors.Is(err, io.EOF) {
		err = fmt.Errorf("the pack is truncated: %w", paging.ErrCorrupt)
	}
	return n, err
}
