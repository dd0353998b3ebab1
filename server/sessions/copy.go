package sessions

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/migrate"
)

// Calls by which the target copies. They grow as long as they are answered soon: the more
// bytes one has, the less often the link waits for the next; a slow link has small ones,
// which end within their time and tell how far the move is.
const (
	pushFirst   = 8 << 20 // bytes
	pushMost    = 64 << 20
	pushBlocks  = 4096 // at most
	pushSoon    = 200 * time.Millisecond
	pushLate    = 2 * time.Second // smaller ones from then on
	pushWithin  = 30 * time.Second
	pushesAhead = 2 // under way: one is answered while the next is read
)

// batch is what one call copies: blocks of which the same parts are lacking.
type batch struct {
	blocks []cluster.Block
	parts  paging.PartSet
	bytes  int64
}

// cut takes as many of the first rows as go into one call, at least one, and returns the rest.
func (l *lack) cut(ns *paging.Namespace, rows []int, most int64) (b batch, rest []int) {
	b.parts = l.parts[rows[0]]
	for n, i := range rows {
		each := int64(ns.Layout.BytesOf(l.parts[i])) //nolint:gosec // a page fits memory
		if n > 0 && (l.parts[i] != b.parts || b.bytes+each > most || n == pushBlocks) {
			return b, rows[n:]
		}
		b.blocks = append(b.blocks, l.blocks[i])
		b.bytes += each
	}
	return b, nil
}

// nextPush is how many bytes the next call has, after one that took so long.
func nextPush(bytes int64, took time.Duration) int64 {
	switch {
	case took < pushSoon:
		return min(2*bytes, pushMost)
	case took > pushLate:
		return max(bytes/2, 1)
	}
	return bytes
}

// copy has the target copy what it lacks by the last Ask.
func (v *move) copy(ctx context.Context, a migrate.Action, arrived *atomic.Int64) {
	m := v.m
	m.moves.mu.Lock()
	l := v.lack
	m.moves.mu.Unlock()
	e := migrate.Event{Kind: migrate.Copied, Number: a.Number}
	sent, err := v.push(ctx, &l, arrived)
	e.Bytes = sent
	if ctx.Err() != nil {
		return
	}
	if err != nil {
		m.log.Warn("copying a session", "session", v.full, "to", v.to.Short(), "err", err)
		e.Kind, e.Failure = migrate.Failed, failureOf(err)
		if errors.Is(err, errUnreadable) || errors.Is(err, errUnread) {
			m.moves.mu.Lock()
			v.unread = true
			m.moves.mu.Unlock()
		}
		switch {
		case errors.Is(err, errUnreadable):
			e.Failure = migrate.Unreadable
		case v.opts.wanted == paging.TierHBM && e.Failure == migrate.Incompatible: // the layout suited it when it was asked what it lacks
			e.Failure = migrate.NoTier
		}
	}
	v.tell(e)
}

// errUnreadable: a page could not be read here; it is dropped by whoever found that.
var errUnreadable = errors.New("a page could not be read at the source")

// errUnread: a page did not come at present, as from a disk that reads nothing.
var errUnread = fmt.Errorf("pages do not come at present: %w", paging.ErrUnavailable)

// push copies batch by batch and returns the bytes that arrived; the error is that of
// the first batch that did not arrive whole.
func (v *move) push(ctx context.Context, l *lack, arrived *atomic.Int64) (sent int64, err error) {
	m := v.m
	x := m.record(v.full)
	if x == nil {
		return 0, notFound(v.full)
	}
	ns, err := m.layout(namespaceOf(x))
	if err != nil {
		return 0, err
	}
	wanted := v.opts.wanted
	if wanted == paging.TierNone {
		wanted = paging.TierRAM
	}
	var mu sync.Mutex
	var calls sync.WaitGroup
	slots := make(chan struct{}, pushesAhead)
	all := m.cluster.RateLimiter()
	most := int64(pushFirst)
	for rows := l.rows; len(rows) > 0; {
		slots <- struct{}{} // whoever has it ends within pushWithin
		mu.Lock()
		step, failed := most, err
		mu.Unlock()
		if failed != nil {
			break
		}
		var b batch
		b, rows = l.cut(ns, rows, min(v.pace.ChunkBytes(step), all.ChunkBytes(step)))
		if v.pace.Wait(ctx, b.bytes) != nil || all.Wait(ctx, b.bytes) != nil {
			break
		}
		calls.Go(func() { // owner: this call; exits within pushWithin; bound: pushesAhead
			defer func() { <-slots }()
			within, cancel := context.WithTimeout(ctx, pushWithin)
			defer cancel()
			begun := time.Now()
			bytes, why, e := m.cluster.ReplicateTo(within, v.to, ns, b.blocks, b.parts, wanted)
			for i := range why {
				if e == nil {
					e = pushError(why[i])
				}
			}
			if e == nil { // another move brought the rest: sessions share blocks
				v.pace.Refund(b.bytes - bytes)
				all.Refund(b.bytes - bytes)
			}
			arrived.Add(bytes)
			mu.Lock()
			defer mu.Unlock()
			most = nextPush(step, time.Since(begun))
			sent += bytes
			if err == nil {
				err = e
			}
		})
	}
	calls.Wait()
	return sent, err
}

// pushError is why a block did not arrive.
func pushError(r paging.Reason) error {
	switch r {
	case paging.ReasonNone:
		return nil
	case paging.ReasonNoSpace:
		return paging.ErrNoSpace
	case paging.ReasonOverQuota:
		return paging.ErrOverQuota
	case paging.ReasonNotFound, paging.ReasonPartMissing, paging.ReasonCorrupt, paging.ReasonIdentity, paging.ReasonIO:
		return errUnreadable
	}
	return errUnread
}
