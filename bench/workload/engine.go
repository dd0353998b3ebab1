package workload

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
)

// Times that the node may take for the requests of a workload. A slower answer
// is a shortfall or a failed request, and counted.
const (
	FetchTime   = 10 * time.Second
	ReserveTime = 5 * time.Second
	requestTime = time.Minute
	// stallTime is far above what an engine would wait for a silent node: on a
	// busy machine a workload shall measure the node, not the client's breaker.
	stallTime = 5 * time.Second
	// dialTime likewise: an engine tries again, a workload begins once.
	dialTime = 30 * time.Second
)

func OpenClient(ctx context.Context, cfg client.Config) (*client.Client, error) {
	cfg.StallTimeout, cfg.DialTimeout = stallTime, dialTime
	return client.Open(ctx, cfg)
}

// Engine plays an inference engine: it takes what the node has of a request's
// blocks, checks every byte in place, "computes" the rest and stores it. It
// holds the lease until the rest is stored, as an engine does, and then checks
// what it read once more. One goroutine uses an engine.
type Engine struct {
	Client    *client.Client
	Namespace paging.NamespaceID
	Content   Content
	Ledger    *Ledger
	Tally     *Tally
	Parts     int                // parts of the layout: every block has a page of each
	Private   bool               // pages come in a stream, not in place
	Wanted    client.Tier        // that pages are fetched to
	Decoder   *Decoder           // nil: nothing is decoded
	Stored    []paging.BlockHash // that were committed through it
}

func (e *Engine) Page(name paging.BlockHash, part int) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: e.Namespace, Hash: name}, Part: part}
}

// Chain is the blocks of one request.
type Chain struct {
	Names       []paging.BlockHash
	Tokens      int64 // of the request
	BlockTokens int64
	Durable     bool // commit as durable
	Decode      bool // attend to what was fetched
}

// Play does one request of a node that may be killed meanwhile, and puts it into
// one of three classes. It reports whether it was served.
func (e *Engine) Play(ctx context.Context, n *harness.Node, c *Chain) bool {
	m := n.State()
	err := e.serve(ctx, c)
	switch {
	case err == nil:
		e.Tally.Served.Add(1)
	case errors.Is(err, paging.ErrUnavailable) && n.WasDown(m):
		e.Tally.Unavailable.Add(1)
	default:
		e.Tally.Failed.Add(1)
		e.Tally.Note("request: %v", err)
	}
	return err == nil
}

// serve does one request and reports what went wrong, if anything did. Hits
// count when they were verified, whatever happens later.
func (e *Engine) serve(ctx context.Context, c *Chain) error {
	ctx, cancel := context.WithTimeout(ctx, requestTime)
	defer cancel()
	e.Tally.Blocks.Add(int64(len(c.Names)))
	e.Tally.Tokens.Add(c.Tokens)
	prefix, err := e.Client.Lookup(ctx, e.Namespace, c.Names, 0)
	if err != nil {
		return err
	}
	if prefix.Usable == 0 {
		return e.Store(ctx, c, 0)
	}
	lease, err := e.fetch(ctx, c.Names[:prefix.Usable])
	if err != nil {
		return err
	}
	defer lease.ReleaseAsync() // if what follows fails
	hits := e.Check(lease, c.Names)
	e.Tally.HitBlocks.Add(int64(hits))
	e.Tally.HitTokens.Add(min(c.BlockTokens*int64(hits), c.Tokens))
	for _, t := range lease.Tiers[:hits] {
		e.Tally.HitTier[t].Add(1)
	}
	if c.Decode && e.Decoder != nil {
		if err := e.decodeLease(ctx, lease, c.Names[:hits]); err != nil {
			return err
		}
	}
	if err := e.Store(ctx, c, hits); err != nil {
		return err
	}
	e.recheck(lease, c.Names[:hits])
	if err := lease.Release(ctx); err != nil {
		e.Tally.Lost.Add(1)
		return err
	}
	return nil
}

func (e *Engine) fetch(ctx context.Context, names []paging.BlockHash) (*client.Lease, error) {
	start := time.Now()
	lease, err := e.Client.Fetch(ctx, client.FetchRequest{Namespace: e.Namespace, Hashes: names, Wanted: e.Wanted, Timeout: FetchTime})
	if err != nil {
		return nil, err
	}
	e.Tally.Fetch.Add(time.Since(start))
	e.countMisses(lease)
	return lease, nil
}

func (e *Engine) countMisses(lease *client.Lease) {
	for _, s := range lease.Misses {
		if s.Reason == client.ReasonCorrupt || s.Reason == client.ReasonIdentity {
			e.Tally.Corrupt.Add(int64(s.Count))
		}
	}
}

// Check compares the granted prefix with what it must be and returns how many
// leading blocks are right.
func (e *Engine) Check(lease *client.Lease, names []paging.BlockHash) int {
	for row := range lease.Usable {
		if !e.checkBlock(lease, row, names[row]) {
			return row
		}
	}
	return lease.Usable
}

// checkBlock compares the pages of one row.
func (e *Engine) checkBlock(lease *client.Lease, row int, name paging.BlockHash) bool {
	for part := range e.Parts {
		view, ok := lease.Page(row, part)
		if !ok {
			return false
		}
		n := int64(len(view.Bytes()))
		if !e.judgePage(view, name, part) {
			return false
		}
		if e.Private {
			e.Tally.Read.Add(n)
		} else {
			e.Tally.InPlace.Add(n)
		}
	}
	if e.Ledger.phantom(name) {
		e.Tally.Phantom.Add(1)
		e.Tally.Note("block %s was served and never committed", name.Short())
		return false
	}
	return true
}

// judgePage reads one page and closes its view.
func (e *Engine) judgePage(view client.View, name paging.BlockHash, part int) bool {
	at := e.Content.Check(view.Bytes(), e.Page(name, part))
	if err := view.Close(); err != nil {
		// A leased page is never reused under an attachment that lives.
		e.Tally.Lost.Add(1)
		e.Tally.Note("block %s changed under its lease: %v", name.Short(), err)
		return false
	}
	if at >= 0 {
		e.Tally.Wrong.Add(1)
		e.Tally.Note("block %s part %d: wrong bytes at offset %d", name.Short(), part, at)
		return false
	}
	return true
}

// recheck reads the verified pages once more before they are given back. A lease
// that ended meanwhile has no views and nothing to say.
func (e *Engine) recheck(lease *client.Lease, names []paging.BlockHash) {
	for row, name := range names {
		for part := range e.Parts {
			view, ok := lease.Page(row, part)
			if !ok {
				return
			}
			e.judgePage(view, name, part)
		}
	}
}

// Store writes the blocks from one position on, in rounds of what the staging
// holds.
func (e *Engine) Store(ctx context.Context, c *Chain, from int) error {
	for next := from; next < len(c.Names); {
		done, err := e.storeRound(ctx, c, next)
		if err != nil {
			return err
		}
		if done == 0 {
			e.Tally.Refused.Add(int64(len(c.Names) - next))
			return nil
		}
		next += done
	}
	return nil
}

// storeRound stores a leading part of the blocks from next on and returns how
// many are decided; 0: there is no room.
func (e *Engine) storeRound(ctx context.Context, c *Chain, next int) (decided int, err error) {
	names := c.Names[next:]
	a, err := e.Client.Reserve(ctx, client.ReserveRequest{Namespace: e.Namespace, Hashes: names, First: next, Timeout: ReserveTime})
	if err != nil {
		return 0, err
	}
	defer a.Abort(context.WithoutCancel(ctx)) //nolint:errcheck // its deadline ends it otherwise
	for decided < len(a.Outcomes) && settled(a.Outcomes[decided]) {
		decided++
	}
	if decided == 0 && a.Outcomes[0] == client.OutcomeStagingFull {
		return 0, fmt.Errorf("no staging for one page: %w", paging.ErrNoSpace)
	}
	if a.Rows() == 0 {
		return decided, nil
	}
	bytes := e.fill(a, names)
	start := time.Now()
	outcomes, err := a.Commit(ctx, client.CommitOptions{Durable: c.Durable})
	if err != nil {
		return 0, err
	}
	e.Tally.Commit.Add(time.Since(start))
	if e.Private {
		e.Tally.Written.Add(bytes)
	} else {
		e.Tally.Staged.Add(bytes)
	}
	return decided, e.judge(a, names, outcomes, c.Durable)
}

// settled reports whether nothing more is to be done for a block of a Reserve
// once its granted rows are committed.
func settled(o client.Outcome) bool {
	switch o {
	case client.OutcomeGranted, client.OutcomeExists, client.OutcomeInFlight, client.OutcomeRepeated:
		return true
	default:
		return false
	}
}

func (e *Engine) fill(a *client.Reservation, names []paging.BlockHash) (bytes int64) {
	for row := range a.Rows() {
		name := names[a.Block(row)]
		for part := range e.Parts {
			page := a.Page(row, part)
			e.Content.Fill(page, e.Page(name, part))
			bytes += int64(len(page))
		}
		e.Ledger.WillCommit(name)
	}
	return bytes
}

// judge enters what a commit answered.
func (e *Engine) judge(a *client.Reservation, names []paging.BlockHash, outcomes []client.Outcome, durable bool) error {
	for row, o := range outcomes {
		name := names[a.Block(row)]
		switch o {
		case client.OutcomeDuplicateDivergent:
			// Every writer of this run fills the same bytes.
			e.Tally.Wrong.Add(1)
			e.Tally.Note("block %s: the node says that other bytes are stored", name.Short())
		case client.OutcomeCommitted, client.OutcomeNotDurable, client.OutcomeDuplicate:
			e.Ledger.didCommit(name, durable && o == client.OutcomeCommitted)
			e.Stored = append(e.Stored, name)
			e.Tally.Committed.Add(1)
			if durable && o == client.OutcomeCommitted {
				e.Tally.Durable.Add(1)
			}
		default:
			return fmt.Errorf("commit of block %s: %v", name.Short(), o)
		}
	}
	return nil
}

// Audit fetches each block by itself, after a restart, and returns how
// many are there and right, and how many durable ones are absent without having
// been found corrupt.
func (e *Engine) Audit(ctx context.Context, names []paging.BlockHash, batch int) (recovered, lostDurable int64, err error) {
	for len(names) > 0 && err == nil {
		n := min(batch, len(names))
		var r, l int64
		r, l, err = e.auditBatch(ctx, names[:n])
		recovered, lostDurable, names = recovered+r, lostDurable+l, names[n:]
	}
	return recovered, lostDurable, err
}

func (e *Engine) auditBatch(ctx context.Context, names []paging.BlockHash) (recovered, lostDurable int64, err error) {
	lease, err := e.Client.Fetch(ctx, client.FetchRequest{Namespace: e.Namespace, Hashes: names, Mode: client.ModeSet, Timeout: FetchTime})
	if err != nil {
		return 0, 0, err
	}
	defer func() { err = errors.Join(err, lease.Release(ctx)) }()
	e.countMisses(lease)
	why := make([]client.Reason, len(names))
	for _, s := range lease.Misses {
		for i := range s.Count {
			why[s.Block+i] = s.Reason
		}
	}
	for row, name := range names {
		switch {
		case row < lease.Rows && lease.Tiers[row] != client.TierNone:
			if e.checkBlock(lease, row, name) {
				recovered++
			}
		case e.Ledger.isDurable(name) && why[row] != client.ReasonCorrupt && why[row] != client.ReasonIdentity:
			lostDurable++
			e.Tally.Note("block %s was acknowledged as durable and is gone: %v", name.Short(), why[row])
		}
	}
	return recovered, lostDurable, nil
}

// Abandon fills blocks that are never committed. Their ledger has no entry: if
// the node ever serves one it is a phantom.
func (e *Engine) Abandon(ctx context.Context, names []paging.BlockHash) (*client.Reservation, error) {
	a, err := e.Client.Reserve(ctx, client.ReserveRequest{Namespace: e.Namespace, Hashes: names, Timeout: ReserveTime, TTL: time.Second})
	if err != nil {
		return nil, err
	}
	for row := range a.Rows() {
		for part := range e.Parts {
			e.Content.Fill(a.Page(row, part), e.Page(names[a.Block(row)], part))
		}
	}
	e.Ledger.abandon(names)
	return a, nil
}

// reattachTimeout is the bound of the way back after a restart (docs/failure.md).
const reattachTimeout = 5 * time.Second

// AwaitReattach waits until a client has found the node again and its namespace is known.
func AwaitReattach(ctx context.Context, e *Engine, ns paging.Namespace) error {
	ctx, cancel := context.WithTimeout(ctx, reattachTimeout)
	defer cancel()
	if err := e.Client.Ready(ctx); err != nil {
		return fmt.Errorf("a client did not find the node again within %v: %w", reattachTimeout, err)
	}
	_, err := e.Client.RegisterNamespace(ctx, ns)
	return err
}
