// Package sim replays request traces against the eviction policies, without moving page data. A
// trace is read from a file or generated from a Workload.
package sim

import (
	"bufio"
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
)

// Request is one line of a trace in the JSON Lines format published by kvcache-ai/Mooncake.
type Request struct {
	Timestamp    float64  `json:"timestamp"` // ms
	InputTokens  int64    `json:"input_length"`
	OutputTokens int64    `json:"output_length"`
	Blocks       []uint64 `json:"hash_ids"`     // prompt blocks; equal ids mean equal prefixes
	BlockTokens  int64    `json:"block_tokens"` // 0 if the trace does not state it
	InSeconds    bool     `json:"-"`            // Timestamp was converted from seconds

	Recording *Recording `json:"-"` // nil unless a node has recorded the line
	Details   *Details   `json:"-"` // optional; only ReplayCluster reads it

	session string // as JSON; empty if the trace names none
	parent  string // the session that the request continues, if each turn has its own name
	isTimed bool   // the line has a timestamp
}

// PublicBlockTokens is the block size of Mooncake's traces.
const PublicBlockTokens = 512

// MaxInputTokens is the longest prompt that a trace may contain.
const MaxInputTokens = math.MaxInt32

// maxTraceBytes limits the decompressed size of a trace. Public traces are tens of MiB.
const maxTraceBytes = 1 << 30

// ReadTrace reads and parses a trace, which may be compressed with gzip.
func ReadTrace(r io.Reader) ([]Request, error) {
	buffered := bufio.NewReader(r)
	r = buffered
	magic, err := buffered.Peek(2)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	if string(magic) == "\x1f\x8b" {
		if r, err = gzip.NewReader(r); err != nil {
			return nil, err
		}
	}

	data, err := io.ReadAll(io.LimitReader(r, maxTraceBytes+1))
	if err != nil {
		return nil, err
	}
	if len(data) > maxTraceBytes {
		return nil, errors.New("the file is larger than 1 GiB; use a shorter trace")
	}
	return ParseTrace(data)
}

// ParseTrace decodes a trace and stably sorts it by time. Errors include the line number.
func ParseTrace(data []byte) ([]Request, error) {
	var requests []Request
	line := 0
	for text := range bytes.Lines(data) {
		line++
		if len(bytes.TrimSpace(text)) == 0 {
			continue
		}

		r, err := parseRequest(text)
		if err == nil && len(requests) > 0 && r.isTimed != requests[0].isTimed {
			err = errors.New("only some lines have a timestamp")
		}
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", line, err)
		}
		requests = append(requests, r)
	}

	slices.SortStableFunc(requests, func(a, b Request) int { return cmp.Compare(a.Timestamp, b.Timestamp) })
	return requests, nil
}

// parseRequest decodes and validates one line of a trace.
func parseRequest(text []byte) (Request, error) {
	var line struct {
		Request
		HashIDs        json.RawMessage  `json:"hash_ids"`
		ChatID         *json.RawMessage `json:"chat_id"`
		ParentChatID   *json.RawMessage `json:"parent_chat_id"`
		Session        *json.RawMessage `json:"session"`
		SessionID      *json.RawMessage `json:"session_id"`
		ConversationID *json.RawMessage `json:"conversation_id"`
		Delay          *float64         `json:"delay"`
		BlockSize      int64            `json:"block_size"`
		SpanBytes      *json.RawMessage `json:"span_bytes"`
	}
	line.InputTokens, line.Timestamp = -1, math.NaN() // unchanged if they are absent
	if err := json.Unmarshal(text, &line); err != nil {
		return Request{}, err
	}

	r := line.Request
	if line.HashIDs != nil {
		if err := json.Unmarshal(line.HashIDs, &r.Blocks); err != nil {
			return Request{}, fmt.Errorf("hash_ids: %w", err)
		}
	}

	// Other traces may use the names of a recording's fields for something else.
	if line.SpanBytes != nil {
		if err := json.Unmarshal(text, &r.Recording); err != nil {
			return Request{}, err
		}
		if err := r.Recording.check(&r); err != nil {
			return Request{}, err
		}
	}

	r.BlockTokens = cmp.Or(r.BlockTokens, line.BlockSize)
	if name := cmp.Or(line.SessionID, line.ConversationID, line.Session, line.ChatID); name != nil {
		r.session = string(*name)
	}
	if line.ParentChatID != nil {
		r.parent = string(*line.ParentChatID)
	}
	if r.isTimed = !math.IsNaN(r.Timestamp); !r.isTimed {
		r.Timestamp = 0
	}

	// Alibaba's Bailian traces are recognized by chat_id, and have timestamps in seconds.
	if line.ChatID != nil {
		r.Timestamp *= 1000
		r.InSeconds = true
	}

	switch {
	case line.Delay != nil && !r.isTimed:
		return r, errors.New("a turn with a delay is relative to the one before; " + wholePromptsAdvice)
	case math.Abs(r.Timestamp) > math.MaxInt64:
		return r, errors.New("timestamp is out of range")
	case r.InputTokens < 0 || r.InputTokens > MaxInputTokens:
		return r, errors.New("input_length is missing or out of range")
	case r.OutputTokens < 0 || r.BlockTokens < 0:
		return r, errors.New("output_length or block_tokens is negative")
	case r.Blocks == nil && r.InputTokens >= PublicBlockTokens: // a shorter prompt may have no block
		return r, errors.New("hash_ids is missing")
	case r.Blocks != nil && bytes.Contains(line.HashIDs, []byte("null")): // it has been decoded as 0
		return r, errors.New("hash_ids contains null")
	case len(slices.Compact(slices.Sorted(slices.Values(r.Blocks)))) < len(r.Blocks):
		return r, errors.New("hash_ids repeats an ID, but an ID stands for a block and all blocks before it")
	}
	return r, nil
}

const wholePromptsAdvice = "give every request a timestamp and the hash_ids of its whole prompt"

// CheckPrefixes fails if the IDs in a trace do not stand for whole prefixes, so that a replay would find the wrong
// hits. The requests must be in time order.
func CheckPrefixes(requests []Request) error {
	parents := map[uint64]uint64{} // a block without a known parent is its own
	sessions := map[string]bool{}
	laterTurns, newStarts := 0, 0
	for _, r := range requests {
		if len(r.Blocks) > 0 && (sessions[r.session] || sessions[r.parent]) {
			laterTurns++
			if _, seen := parents[r.Blocks[0]]; !seen {
				newStarts++
			}
		}

		// A single block may be a partial one, whose ID changes as it grows.
		if r.session != "" && len(r.Blocks) > 1 {
			sessions[r.session] = true
		}
		for i, id := range r.Blocks {
			// A recorded request may start inside a chain, after the engine's own hits.
			parent := r.Blocks[max(i-1, 0)]
			if earlier, seen := parents[id]; !seen || earlier == id {
				parents[id] = parent
			} else if i > 0 && earlier != parent {
				return fmt.Errorf("hash ID %d follows different blocks, but an ID must stand for a block and all "+
					"blocks before it", id)
			}
		}
	}

	if 2*newStarts > laterTurns {
		return errors.New("the later turns of sessions list only their new blocks; " + wholePromptsAdvice)
	}
	return nil
}

// FitsBlockTokens reports whether r's token and block counts are consistent with a positive block
// size. A partial last block may or may not be listed.
func (r *Request) FitsBlockTokens(tokens int64) bool {
	blocks := int64(len(r.Blocks))
	return blocks >= r.InputTokens/tokens && blocks <= (r.InputTokens+tokens-1)/tokens
}

// InferBlockTokens returns the block size of a trace that does not state one. It prefers
// PublicBlockTokens, then the largest power of two that is consistent with every prompt's token and
// block counts. If none is, it returns PublicBlockTokens.
func InferBlockTokens(requests []Request) int64 {
	fits := func(tokens int64) bool {
		return !slices.ContainsFunc(requests, func(r Request) bool { return !r.FitsBlockTokens(tokens) })
	}
	if fits(PublicBlockTokens) {
		return PublicBlockTokens
	}

	for tokens := int64(4096); tokens >= 1; tokens /= 2 {
		if fits(tokens) {
			return tokens
		}
	}
	return PublicBlockTokens
}

// Unlimited is a capacity at which nothing is evicted.
const Unlimited = math.MaxInt64 / 2

// Trace is a sequence of requests, with the settings that map their tokens to blocks.
type Trace struct {
	Requests       []Request // in time order; not modified
	BlockTokens    int64     // tokens per block, at least 1
	FullBlocksOnly bool      // ignore a prompt's partial last block
}

// blockTokensOf returns the size of a request's blocks. Requests with Details may be for different models.
func (t *Trace) blockTokensOf(r *Request) int64 {
	if r.Details != nil && r.BlockTokens > 0 {
		return r.BlockTokens
	}
	return t.BlockTokens
}

// chain returns the request's cacheable blocks.
func (t *Trace) chain(r *Request) []uint64 {
	n := int64(len(r.Blocks))
	if t.FullBlocksOnly && n > 0 && r.InputTokens < n*t.blockTokensOf(r) {
		n--
	}
	return r.Blocks[:n]
}

// Result holds the totals of a replay.
type Result struct {
	Requests       int64
	Blocks         int64 // blocks requested
	Hits           int64 // blocks in a request's cached prefix
	CachedBlocks   int64 // cached blocks, including those after a request's first miss
	InputTokens    int64
	HitTokens      int64 // tokens in cached prefixes
	SubblockTokens int64 // HitTokens plus half a block for each partial prefix hit
	Evicted        int64
}

// addRequest counts a request whose cached prefix has hits whole blocks, and hitTokens tokens.
func (r *Result) addRequest(t *Trace, request *Request, chain []uint64, hits, hitTokens int64) {
	r.Requests++
	r.Blocks += int64(len(chain))
	r.Hits += hits
	r.InputTokens += request.InputTokens
	r.HitTokens += min(hitTokens, request.InputTokens)
	if hits > 0 && hits < int64(len(chain)) {
		hitTokens += t.blockTokensOf(request) / 2
	}
	r.SubblockTokens += min(hitTokens, request.InputTokens)
}

// Rate returns part/whole, rounded half to even at four decimals, or 0 if whole is 0.
func Rate(part, whole int64) float64 {
	if whole == 0 {
		return 0
	}
	quotient := part * 10000 / whole
	remainder := part * 10000 % whole
	if 2*remainder > whole || (2*remainder == whole && quotient%2 == 1) {
		quotient++
	}
	return float64(quotient) / 10000
}

// HitRate returns the fraction of blocks that hit.
func (r Result) HitRate() float64 { return Rate(r.Hits, r.Blocks) }

// TokenHitRate returns the fraction of prompt tokens that need no prefill.
func (r Result) TokenHitRate() float64 { return Rate(r.HitTokens, r.InputTokens) }

// Replay simulates the named policy on a cache of capacity blocks. For each request it measures the
// cached prefix and then accesses every block. The result is deterministic. It fails for an unknown
// policy, or a capacity or BlockTokens below 1.
func Replay(name string, capacity int64, t Trace) (Result, error) {
	var res Result
	c, err := newCache(name, capacity)
	if err != nil {
		return res, err
	}
	if t.BlockTokens < 1 {
		return res, fmt.Errorf("blocks of %d tokens: want at least 1", t.BlockTokens)
	}

	for i := range t.Requests {
		request := &t.Requests[i]
		chain := t.chain(request)
		hits, inPrefix := int64(0), true
		for _, key := range chain {
			_, ok := c.ids[key]
			if ok {
				res.CachedBlocks++
			}
			inPrefix = inPrefix && ok
			if inPrefix {
				hits++
			}
		}

		res.addRequest(&t, request, chain, hits, hits*t.BlockTokens)
		for j := range chain {
			c.access(chain, j, &plainDetails.Sizes, false /* followsBorrowed */)
		}
	}
	res.Evicted = c.evicted
	return res, nil
}
