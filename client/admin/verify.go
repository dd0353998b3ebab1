package admin

import (
	"context"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

const (
	// verifyCallTimeout allows for several scans of an index with millions of blocks.
	verifyCallTimeout = 2 * time.Minute
	// scrubCallsPerSecond keeps the bursts of a rate-limited scrub short.
	scrubCallsPerSecond = 10
	maxVerifyDetails    = 20
)

// VerifyOptions selects what Verify does beyond comparing claims, which are the directory's records
// of the blocks that a node holds.
type VerifyOptions struct {
	Scrub          bool  // also verify the checksum of every stored page
	BytesPerSecond int64 // limits the scrub; 0 is unlimited
	Repair         bool  // correct the claims and drop damaged pages
}

// Verification is the result of verifying one node. Each copy of a page counts separately.
type Verification struct {
	Blocks        uint64   `json:"blocks"`
	MissingClaims uint64   `json:"missingClaims"` // stored blocks that peers cannot find
	StaleClaims   uint64   `json:"staleClaims"`   // claims for pages that are not stored
	ScrubbedPages uint64   `json:"scrubbedPages"`
	ScrubbedBytes uint64   `json:"scrubbedBytes"`
	DamagedPages  uint64   `json:"damagedPages"`
	Repaired      uint64   `json:"repaired"`
	Details       []string `json:"details"` // one line for each of the first discrepancies
}

// Discrepancies returns the number of discrepancies found, including repaired ones.
func (v *Verification) Discrepancies() uint64 {
	return v.MissingClaims + v.StaleClaims + v.DamagedPages
}

// addDetails appends lines to Details, up to maxVerifyDetails in total.
func (v *Verification) addDetails(lines []string) {
	v.Details = append(v.Details, lines...)
	v.Details = v.Details[:min(len(v.Details), maxVerifyDetails)]
}

// Verify compares a node's claims in the directory with the blocks that it stores, and optionally
// scrubs its pages. node is a node ID, or empty for the connected node. progress, which may be nil,
// receives the totals after each step. With an error, the result covers the steps that completed.
func (c *Client) Verify(
	ctx context.Context,
	node []byte,
	o VerifyOptions,
	progress func(Verification),
) (Verification, error) {
	if progress == nil {
		progress = func(Verification) {}
	}
	v := Verification{Details: []string{}}

	// A node without quorum cannot check its claims, but its pages can still be scrubbed.
	claimsErr := c.verifyClaims(ctx, node, o, &v)
	progress(v)
	if o.Scrub {
		if err := c.scrub(ctx, node, o, &v, progress); err != nil {
			return v, err
		}
	}
	return v, claimsErr
}

// verifyClaims compares the node's claims with its stored blocks and records the result in v.
func (c *Client) verifyClaims(ctx context.Context, node []byte, o VerifyOptions, v *Verification) error {
	ctx, cancel := context.WithTimeout(ctx, verifyCallTimeout)
	defer cancel()

	resp, err := callUnary(ctx, c, "compare claims", c.service.VerifyClaims,
		&kvtierv1.VerifyClaimsRequest{Node: node, Repair: o.Repair})
	v.Blocks = resp.GetBlocks()
	v.MissingClaims = resp.GetMissingClaims()
	v.StaleClaims = resp.GetStaleClaims()
	v.Repaired = resp.GetRepaired()
	v.addDetails(resp.GetDetails())
	return err
}

// scrub has the node verify the checksums of all its pages, one batch per call, and adds the
// results to v.
func (c *Client) scrub(
	ctx context.Context,
	node []byte,
	o VerifyOptions,
	v *Verification,
	progress func(Verification),
) error {
	// Under a rate limit, each call reads about a tenth of a second's worth of bytes.
	req := &kvtierv1.ScrubPagesRequest{Node: node, Repair: o.Repair}
	if o.BytesPerSecond > 0 {
		req.MaxBytes = uint64(max(1, o.BytesPerSecond/scrubCallsPerSecond))
	}

	for {
		start := time.Now()
		callCtx, cancel := context.WithTimeout(ctx, verifyCallTimeout)
		resp, err := callUnary(callCtx, c, "scrub pages", c.service.ScrubPages, req)
		cancel()
		if err != nil {
			return err
		}

		v.ScrubbedPages += resp.GetPages()
		v.ScrubbedBytes += resp.GetBytes()
		v.DamagedPages += resp.GetDamagedPages()
		v.Repaired += resp.GetRepaired()
		v.addDetails(resp.GetDetails())
		progress(*v)

		// The cursor tells the node where to resume. It is 0 after the last batch.
		if req.Cursor = resp.GetNextCursor(); req.Cursor == 0 {
			return nil
		}

		// Each call is paced independently, so that a slow call is not followed by a burst.
		if o.BytesPerSecond > 0 {
			minDuration := time.Duration(float64(resp.GetBytes()) / float64(o.BytesPerSecond) * float64(time.Second))
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-time.After(minDuration - time.Since(start)):
			}
		}
	}
}
