package workload

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
)

// Request timeouts. Exceeding one counts as a miss or a failed request.
const (
	FetchTimeout   = 10 * time.Second
	ReserveTimeout = 5 * time.Second
	requestTimeout = time.Minute
	// stallTimeout is far above a real engine's setting, so that a busy machine does not trip the
	// client's circuit breaker.
	stallTimeout = 5 * time.Second
	// dialTimeout is long because benchmarks do not retry the first connection.
	dialTimeout = 30 * time.Second
)

// OpenClient opens a client with timeouts suitable for benchmarks.
func OpenClient(ctx context.Context, cfg client.Config) (*client.Client, error) {
	cfg.StallTimeout = stallTimeout
	cfg.DialTimeout = dialTimeout
	return client.Open(ctx, cfg)
}

// Engine simulates an inference engine. For each request it fetches and verifies the cached prefix,
// stores the remaining blocks, and verifies the prefix again before releasing its lease. It is not
// safe for concurrent use.
type Engine struct {
	Client     *client.Client
	Namespace  paging.NamespaceID
	Content    Content
	Ledger     *Ledger
	Stats      *Stats
	Parts      int                // pages per block
	Remote     bool               // pages are streamed instead of read in place
	TargetTier client.Tier        // tier to fetch pages to
	Decoder    *Decoder           // nil disables decoding
	Stored     []paging.BlockHash // blocks committed by this engine
}

// PageID returns the ID of a page in the engine's namespace.
func (e *Engine) PageID(hash paging.BlockHash, part int) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: e.Namespace, Hash: hash}, Part: part}
}

// Chain holds the blocks of one request.
type Chain struct {
	Hashes      []paging.BlockHash
	Tokens      int64 // prompt length
	BlockTokens int64
	Durable     bool // commit as durable
	Decode      bool // run attention over the fetched prefix
}

// RunRequest executes a request and counts it as served, unavailable or failed. It reports whether
// the request was served.
func (e *Engine) RunRequest(ctx context.Context, node *harness.Node, c *Chain) bool {
	stateBefore := node.State()
	err := e.serve(ctx, c)
	switch {
	case err == nil:
		e.Stats.ServedRequests.Add(1)
	case errors.Is(err, paging.ErrUnavailable) && node.WasDown(stateBefore):
		// ErrUnavailable is expected only if the request overlapped a planned outage.
		e.Stats.UnavailableRequests.Add(1)
	default:
		e.Stats.FailedRequests.Add(1)
		e.Stats.RecordError("request: %v", err)
	}
	return err == nil
}

// serve executes one request. Verified hits count even if a later step fails.
func (e *Engine) serve(ctx context.Context, c *Chain) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	e.Stats.Blocks.Add(int64(len(c.Hashes)))
	e.Stats.Tokens.Add(c.Tokens)
	prefix, err := e.Client.Lookup(ctx, e.Namespace, c.Hashes, paging.PartSet{})
	if err != nil {
		return err
	}
	if prefix.UsableBlocks == 0 {
		return e.Store(ctx, c, 0)
	}

	// The lookup is only a hint. Count as hits only the leading blocks that the fetch returned with
	// the correct bytes.
	lease, err := e.fetch(ctx, c.Hashes[:prefix.UsableBlocks])
	if err != nil {
		return err
	}
	defer lease.ReleaseAsync() // covers the error paths

	hits := e.VerifyPrefix(lease, c.Hashes)
	e.Stats.HitBlocks.Add(int64(hits))
	e.Stats.HitTokens.Add(min(c.BlockTokens*int64(hits), c.Tokens))
	for _, t := range lease.Tiers[:hits] {
		e.Stats.HitsByTier[t].Add(1)
	}

	if c.Decode && e.Decoder != nil {
		if err := e.decodeLease(ctx, lease, c.Hashes[:hits]); err != nil {
			return err
		}
	}
	if err := e.Store(ctx, c, hits); err != nil {
		return err
	}

	// Storing may have triggered eviction, which must not affect leased pages.
	e.reverify(lease, c.Hashes[:hits])
	if err := lease.Release(ctx); err != nil {
		e.Stats.LeaseViolations.Add(1)
		return err
	}
	return nil
}

// fetch fetches the blocks and records the latency.
func (e *Engine) fetch(ctx context.Context, hashes []paging.BlockHash) (*client.Lease, error) {
	start := time.Now()
	lease, err := e.Client.Fetch(ctx,
		client.FetchRequest{Namespace: e.Namespace, Hashes: hashes, TargetTier: e.TargetTier, Timeout: FetchTimeout})
	if err != nil {
		return nil, err
	}
	e.Stats.FetchLatency.Add(time.Since(start))
	e.countCorruptMisses(lease)
	return lease, nil
}

// countCorruptMisses counts the misses that the node attributes to corrupt data.
func (e *Engine) countCorruptMisses(lease *client.Lease) {
	for _, miss := range lease.Misses {
		if miss.Reason == client.ReasonCorrupt || miss.Reason == client.ReasonWrongPage {
			e.Stats.CorruptPages.Add(int64(miss.Count))
		}
	}
}

// VerifyPrefix verifies the leased prefix and returns the number of leading blocks that are
// correct.
func (e *Engine) VerifyPrefix(lease *client.Lease, hashes []paging.BlockHash) int {
	for row := range lease.UsableBlocks {
		if !e.verifyBlock(lease, row, hashes[row]) {
			return row
		}
	}
	return lease.UsableBlocks
}

// verifyBlock reports whether the pages of one lease row are correct, and updates the statistics.
func (e *Engine) verifyBlock(lease *client.Lease, row int, hash paging.BlockHash) bool {
	for part := range e.Parts {
		view, ok := lease.Page(row, part)
		if !ok {
			return false
		}

		n := int64(len(view.Bytes()))
		if !e.verifyPage(view, hash, part) {
			return false
		}
		if e.Remote {
			e.Stats.StreamReadBytes.Add(n)
		} else {
			e.Stats.InPlaceBytes.Add(n)
		}
	}

	// Correct bytes are not enough: a block whose commit was never attempted must not be served.
	if e.Ledger.isPhantom(hash) {
		e.Stats.PhantomBlocks.Add(1)
		e.Stats.RecordError("uncommitted block %s was served", hash.Short())
		return false
	}
	return true
}

// verifyPage verifies one page and closes its view.
func (e *Engine) verifyPage(view client.View, hash paging.BlockHash, part int) bool {
	mismatch := e.Content.Check(view.Bytes(), e.PageID(hash, part))
	if err := view.Close(); err != nil {
		// The node must not reuse a leased page while the client is attached.
		e.Stats.LeaseViolations.Add(1)
		e.Stats.RecordError("block %s changed while leased: %v", hash.Short(), err)
		return false
	}
	if mismatch >= 0 {
		e.Stats.WrongPages.Add(1)
		e.Stats.RecordError("block %s part %d: wrong bytes at offset %d", hash.Short(), part, mismatch)
		return false
	}
	return true
}

// reverify verifies the pages again. It stops early if the lease has ended.
func (e *Engine) reverify(lease *client.Lease, hashes []paging.BlockHash) {
	for row, hash := range hashes {
		for part := range e.Parts {
			view, ok := lease.Page(row, part)
			if !ok {
				return
			}
			e.verifyPage(view, hash, part)
		}
	}
}

// Store writes the chain's blocks starting at index from, in batches that fit in staging. If the
// node runs out of space, the remaining blocks are counted as refused and no error is returned.
func (e *Engine) Store(ctx context.Context, c *Chain, from int) error {
	for next := from; next < len(c.Hashes); {
		handled, err := e.storeBatch(ctx, c, next)
		if err != nil {
			return err
		}
		if handled == 0 {
			e.Stats.RefusedBlocks.Add(int64(len(c.Hashes) - next))
			return nil
		}
		next += handled
	}
	return nil
}

// storeBatch stores blocks starting at next and returns how many it handled. Zero means that the
// node has no space.
func (e *Engine) storeBatch(ctx context.Context, c *Chain, next int) (handled int, err error) {
	hashes := c.Hashes[next:]
	reservation, err := e.Client.Reserve(ctx,
		client.ReserveRequest{Namespace: e.Namespace, Hashes: hashes, FirstBlock: next, Timeout: ReserveTimeout,
			Parent: paging.ParentOf(paging.BlockHash{}, c.Hashes, next), Local: c.Durable,
		})
	if err != nil {
		return 0, err
	}
	defer reservation.Abort(context.WithoutCancel(ctx)) //nolint:errcheck // the reservation expires if Abort fails

	// Count the leading blocks that were reserved or need no write. The caller retries from there.
	for handled < len(reservation.Outcomes) && isHandled(reservation.Outcomes[handled]) {
		handled++
	}

	if handled == 0 && reservation.Outcomes[0] == client.OutcomeStagingFull {
		return 0, fmt.Errorf("staging cannot hold a single page: %w", paging.ErrNoSpace)
	}
	if reservation.Rows() == 0 {
		return handled, nil
	}

	// Filling the pages is not part of the commit latency.
	bytes := e.fillReservation(reservation, hashes)
	start := time.Now()
	outcomes, err := reservation.Commit(ctx, client.CommitOptions{Durable: c.Durable})
	if err != nil {
		return 0, err
	}

	e.Stats.CommitLatency.Add(time.Since(start))
	if e.Remote {
		e.Stats.StreamWrittenBytes.Add(bytes)
	} else {
		e.Stats.StagedBytes.Add(bytes)
	}
	return handled, e.recordCommit(reservation, hashes, outcomes, c.Durable)
}

// isHandled reports whether a block with this Reserve outcome needs no retry.
func isHandled(o client.Outcome) bool {
	switch o {
	case client.OutcomeReserved, client.OutcomeExists, client.OutcomeInFlight, client.OutcomeRepeated:
		return true
	default:
		return false
	}
}

// fillReservation writes the contents of the reserved pages and records the commit attempt in the
// ledger. It returns the bytes written.
func (e *Engine) fillReservation(reservation *client.Reservation, hashes []paging.BlockHash) (bytes int64) {
	for row := range reservation.Rows() {
		hash := hashes[reservation.Block(row)]
		for part := range e.Parts {
			page := reservation.Page(row, part)
			e.Content.Fill(page, e.PageID(hash, part))
			bytes += int64(len(page))
		}
		e.Ledger.BeginCommit(hash)
	}
	return bytes
}

// recordCommit records a commit's outcomes in the ledger and statistics.
func (e *Engine) recordCommit(
	reservation *client.Reservation,
	hashes []paging.BlockHash,
	outcomes []client.Outcome,
	durable bool,
) error {
	for row, o := range outcomes {
		hash := hashes[reservation.Block(row)]
		switch o {
		case client.OutcomeDuplicateDivergent:
			// All writers generate identical content, so divergence means corruption.
			e.Stats.WrongPages.Add(1)
			e.Stats.RecordError("block %s: the node reports divergent content", hash.Short())
		case client.OutcomeCommitted, client.OutcomeNotDurable, client.OutcomeDuplicate:
			e.Ledger.finishCommit(hash, durable && o == client.OutcomeCommitted)
			e.Stored = append(e.Stored, hash)
			e.Stats.CommittedBlocks.Add(1)
			if durable && o == client.OutcomeCommitted {
				e.Stats.DurableBlocks.Add(1)
			}
		default:
			return fmt.Errorf("commit of block %s: %v", hash.Short(), o)
		}
	}
	return nil
}

// ReadBack fetches the blocks, at most batchSize in each call. It uses client.ModeSet, so a missing
// block does not hide the blocks after it. It returns the number of blocks that are intact, and the
// number of durable blocks that are missing without being reported corrupt.
func (e *Engine) ReadBack(
	ctx context.Context,
	hashes []paging.BlockHash,
	batchSize int,
) (intact, lostDurable int64, err error) {
	for len(hashes) > 0 && err == nil {
		n := min(batchSize, len(hashes))
		var batchIntact, batchLost int64
		batchIntact, batchLost, err = e.readBackBatch(ctx, hashes[:n])
		intact += batchIntact
		lostDurable += batchLost
		hashes = hashes[n:]
	}
	return intact, lostDurable, err
}

// readBackBatch implements ReadBack for a single fetch.
func (e *Engine) readBackBatch(ctx context.Context, hashes []paging.BlockHash) (intact, lostDurable int64, err error) {
	lease, err := e.Client.Fetch(ctx,
		client.FetchRequest{Namespace: e.Namespace, Hashes: hashes, Mode: client.ModeSet, Timeout: FetchTimeout})
	if err != nil {
		return 0, 0, err
	}
	defer func() { err = errors.Join(err, lease.Release(ctx)) }()

	e.countCorruptMisses(lease)

	// Expand the miss ranges to one reason per block. A durable block may miss if the node reports
	// it as corrupt, because some runs corrupt the disk on purpose.
	reasons := make([]client.Reason, len(hashes))
	for _, miss := range lease.Misses {
		for i := range miss.Count {
			reasons[miss.Block+i] = miss.Reason
		}
	}

	for row, hash := range hashes {
		switch {
		case row < lease.Rows && lease.Tiers[row] != client.TierNone:
			if e.verifyBlock(lease, row, hash) {
				intact++
			}
		case e.Ledger.isDurable(hash) && reasons[row] != client.ReasonCorrupt && reasons[row] != client.ReasonWrongPage:
			lostDurable++
			e.Stats.RecordError("durable block %s is missing: %v", hash.Short(), reasons[row])
		}
	}
	return intact, lostDurable, nil
}

// FillWithoutCommit reserves and fills blocks and returns the open reservation. If the node ever
// serves these blocks, they are counted in Stats.PhantomBlocks.
func (e *Engine) FillWithoutCommit(ctx context.Context, hashes []paging.BlockHash) (*client.Reservation, error) {
	reservation, err := e.Client.Reserve(ctx,
		client.ReserveRequest{Namespace: e.Namespace, Hashes: hashes, Timeout: ReserveTimeout, TTL: time.Second})
	if err != nil {
		return nil, err
	}

	for row := range reservation.Rows() {
		for part := range e.Parts {
			e.Content.Fill(reservation.Page(row, part), e.PageID(hashes[reservation.Block(row)], part))
		}
	}
	e.Ledger.abandon(hashes)
	return reservation, nil
}

// reattachTimeout limits how long a client may take to reconnect after a restart.
const reattachTimeout = 5 * time.Second

// AwaitReattach waits for the engine's client to reconnect and registers ns again.
func AwaitReattach(ctx context.Context, e *Engine, ns paging.Namespace) error {
	ctx, cancel := context.WithTimeout(ctx, reattachTimeout)
	defer cancel()
	if err := e.Client.Ready(ctx); err != nil {
		return fmt.Errorf("client did not reconnect within %v: %w", reattachTimeout, err)
	}
	_, err := e.Client.RegisterNamespace(ctx, ns)
	return err
}
