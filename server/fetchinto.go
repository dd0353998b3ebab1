package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/bits"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/rpc"
	"github.com/kvtier/kvtier/tier"
)

// FetchInto implements rpc.Reader. The head of the prefix that lies on the device
// is copied there; what follows comes through RAM.
func (a *attachment) FetchInto(ctx context.Context, r *rpc.FetchIntoRequest, res *rpc.FetchResult) error {
	fence, err := a.fenced(r.Wait, r.Signal, nil)
	if err != nil {
		return err
	}
	defer fence.end()
	layout, err := a.namespace(r.Namespace)
	if err != nil {
		return err
	}
	if err := apartBlocks(r.Blocks); err != nil {
		return err
	}
	reg, err := a.useRegion(r.Region, r.Namespace, r.Parts, r.Blocks, len(r.Names))
	if err != nil {
		return err
	}
	defer a.endUse(reg)
	c := fetchCall{request: &rpc.FetchRequest{}, layout: layout, parts: r.Parts}
	if c.parts == 0 {
		c.parts = reg.parts
	}
	x := &into{attachment: a, region: reg, request: r, call: &c, fence: &fence, deadline: time.Now().Add(r.Timeout)}
	near, err := x.onDevice()
	if err != nil {
		return err
	}
	done := 0
	if near > 0 {
		if done, err = x.fetch(ctx, paging.TierHBM, r.Names[:near], res); err != nil {
			return err
		}
	}
	if done == len(r.Names) {
		return nil
	}
	x.done = done
	for {
		var rest rpc.FetchResult
		got, err := x.fetch(ctx, paging.TierRAM, r.Names[x.done:], &rest)
		if err != nil {
			return err
		}
		x.add(&rest, res)
		x.done += got
		if got == 0 || x.done == len(r.Names) || !x.goesOn(&rest) {
			return nil
		}
	}
}

// apartBlocks refuses a block of the region that two pages would be copied to.
func apartBlocks(blocks []uint32) error {
	seen := make(map[uint32]int, len(blocks))
	for i, b := range blocks {
		if first, again := seen[b]; again {
			return fmt.Errorf("region_blocks[%d] and [%d] are both %d: one page would overwrite the other: %w", first, i, b, paging.ErrInvalid)
		}
		seen[b] = i
	}
	return nil
}

// add puts what a fetch brought of the blocks from done on behind the result.
func (x *into) add(rest, res *rpc.FetchResult) {
	res.Parts = rest.Parts
	res.Usable = x.done + rest.Usable
	res.Tokens = uint64(res.Usable) * uint64(x.call.layout.BlockTokens)
	res.Tiers = append(res.Tiers[:min(x.done, len(res.Tiers))], rest.Tiers...)
	for i := range rest.Short {
		rest.Short[i].Block += x.done
	}
	res.Short = rest.Short
}

// goesOn says whether the blocks behind those that were just copied are worth another
// fetch: a prefix that is longer than RAM passes through it in pieces, where the rest
// does not depend on how far it goes.
func (x *into) goesOn(got *rpc.FetchResult) bool {
	return x.plain() && len(got.Short) > 0 && paging.Reason(got.Short[0].Reason) == paging.ReasonNoSpace
}

// plain says whether the pages that a prefix needs do not depend on how far it goes.
func (x *into) plain() bool {
	for i := range x.call.layout.Parts {
		if p := &x.call.layout.Parts[i]; x.call.parts.Has(i) && (p.LastBlocks != 0 || p.BlocksPerPage > 1) {
			return false
		}
	}
	return true
}

// into is one FetchInto.
type into struct {
	*attachment
	region  *region
	request *rpc.FetchIntoRequest
	call    *fetchCall
	fence   *fenced

	deadline time.Time // of bringing pages up, if the request has a timeout
	done     int       // leading blocks that are where they belong
}

// onDevice is how many leading blocks lie on the device. 0 where a part needs the
// last blocks only: which those are depends on how far the rest goes.
func (x *into) onDevice() (int, error) {
	r, c := x.request, x.call
	if x.region.file != nil {
		return 0, nil
	}
	for i := range c.layout.Parts {
		if c.parts.Has(i) && c.layout.Parts[i].LastBlocks != 0 {
			return 0, nil
		}
	}
	p, err := x.node.hier.Lookup(r.Namespace, r.Names, c.parts)
	if err != nil || r.First != 0 {
		return 0, err
	}
	n := 0
	for n < p.Usable && p.Tiers[n] == paging.TierHBM {
		n++
	}
	return n, nil
}

// fetch fetches the blocks after those that are done by way of a tier and copies
// them; usable tells how many are there. A damaged page on the device ends them.
func (x *into) fetch(ctx context.Context, by paging.Tier, names []paging.BlockHash, res *rpc.FetchResult) (usable int, err error) {
	bounded := ctx
	if x.request.Timeout > 0 {
		var cancel context.CancelFunc
		bounded, cancel = context.WithDeadline(ctx, x.deadline)
		defer cancel()
	}
	h, err := x.node.hier.Fetch(bounded, tier.FetchRequest{Namespace: x.request.Namespace, Hashes: names, First: x.request.First + x.done, Parts: x.call.parts,
		Target: by, Resident: by == paging.TierHBM || x.request.Timeout <= 0})
	if err != nil {
		return 0, err
	}
	defer h.Release()
	fillFetch(x.call, h, res)
	res.Slots = res.Slots[:0]
	if err := x.fence.await(ctx); err != nil {
		return 0, err
	}
	if x.region.file != nil {
		return x.write(ctx, h, res), nil
	}
	bad, err := x.scatter(h, by == paging.TierHBM)
	if bad < h.Usable {
		return x.cut(res, bad, paging.ReasonCorrupt), err // what was on the device comes through RAM then
	}
	return h.Usable, err
}

// scatter copies what a hold has into blocks of the region. bad is the first row of
// which a page was damaged here.
func (x *into) scatter(h *tier.PinnedPages, device bool) (bad int, err error) {
	var b scattering
	for i, s := range h.Slots {
		row, column := i/h.Columns, i%h.Columns
		ref := h.Ref(row, column)
		if ref == 0 {
			continue
		}
		var page []byte
		if !device {
			ref, page = 0, h.Page(row, column)
		}
		b.pages, b.refs, b.host = append(b.pages, tier.Page{Bytes: s.Bytes, Sum: s.Sum}), append(b.refs, ref), append(b.host, page)
		b.to, b.at = append(b.to, x.region.spans(x.request.Blocks[x.done+row], nth(h.Parts, column))), append(b.at, i)
	}
	errs := make([]error, len(b.pages))
	if len(b.pages) > 0 {
		x.node.hbm.Scatter(b.pages, b.refs, b.host, b.to, errs)
	}
	bad = len(h.Tiers)
	for j, err := range errs {
		if done := paging.PendingIO(err); done != nil {
			select { // the device may still write: nothing is given back before
			case <-done:
			case <-x.node.intake.Done():
				x.fence.lost = true
			}
		}
		if row := b.at[j] / h.Columns; errors.Is(err, paging.ErrCorrupt) && h.Damaged(row, b.at[j]%h.Columns) {
			bad, errs[j] = min(bad, row), nil
		}
	}
	return bad, errors.Join(errs...)
}

// write is scatter into a file of the engine. The first row that is not there whole ends
// the prefix.
func (x *into) write(ctx context.Context, h *tier.PinnedPages, res *rpc.FetchResult) (usable int) {
	why := h.WriteTo(ctx, func(row, part int) io.WriterAt {
		return hostPage{x.region.file, x.region.spans(x.request.Blocks[x.done+row], part)}
	})
	bad := slices.IndexFunc(why, func(r paging.Reason) bool { return r != paging.ReasonNone })
	if bad < 0 {
		return h.Usable
	}
	return x.cut(res, bad, why[bad])
}

// cut ends what a fetch brought before row bad, and returns how many blocks are left. None are
// where other pages belong to a shorter prefix than were fetched, or one page to several blocks.
func (x *into) cut(res *rpc.FetchResult, bad int, why paging.Reason) (usable int) {
	if !x.plain() {
		bad = 0
	}
	res.Usable, res.Tiers = bad, res.Tiers[:bad]
	res.Short = []rpc.MissRange{{Reason: uint8(why), Block: bad, Count: len(x.request.Blocks) - x.done - bad}}
	return bad
}

// scattering is one batch.
type scattering struct {
	pages []tier.Page
	refs  []tier.Ref
	host  [][]byte
	to    [][]tier.Span
	at    []int // index of each page in the slots of the hold
}

// nth is the part that stands in a column.
func nth(parts paging.PartSet, column int) int {
	for range column {
		parts &= parts - 1
	}
	return bits.TrailingZeros64(uint64(parts))
}
