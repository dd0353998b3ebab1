package sim

import (
	"cmp"
	"errors"
	"slices"
)

// Recording holds the further fields of a line that "kvtier trace record" has written; see docs/guides/capacity.md.
type Recording struct {
	Node         int        `json:"node"`
	Nodes        int        `json:"nodes"`
	EngineTokens int64      `json:"engine_tokens"`
	FoundTokens  int64      `json:"found_tokens"`
	Span         int        `json:"span"`
	Replies      [][]uint64 `json:"replies"`
	Sizes

	Obstacle       int   `json:"obstacle"`
	MissedNodes    int   `json:"missed_nodes"`
	MissedRequests int64 `json:"missed_requests"`
}

// Sizes is the space that a model takes, in the unit of the caches' capacity. Each size is that of one span, which is
// one block in a replay.
type Sizes struct {
	Attention   int64 `json:"span_bytes"`
	Window      int64 `json:"window_bytes"`
	WindowSpans int   `json:"window_spans"` // how many window pages a hit needs at its end
	State       int64 `json:"state_bytes"`
}

// IsHybrid reports whether a hit needs window pages or recurrent states at its end.
func (s *Sizes) IsHybrid() bool { return s.Window > 0 || s.State > 0 }

// Limits of a recorded line. They keep sums of sizes from overflowing.
const (
	maxSpanBytes = 1 << 40
	maxSpan      = 1 << 16
)

// check validates the fields of r's line.
func (rec *Recording) check(r *Request) error {
	hasOneKind := (rec.Window == 0) == (rec.WindowSpans == 0) && (rec.Window == 0 || rec.State == 0)
	switch {
	case rec.Span < 1 || rec.Span > maxSpan || r.BlockTokens < 1 || r.BlockTokens > MaxInputTokens:
		return errors.New("span or block_tokens is missing or out of range")
	case r.InputTokens != int64(len(r.Blocks))*r.BlockTokens:
		return errors.New("input_length is not the length of hash_ids")
	case min(rec.Attention, rec.Window, rec.State) < 0 || max(rec.Attention, rec.Window, rec.State) > maxSpanBytes:
		return errors.New("a size is out of range")
	case rec.WindowSpans < 0 || rec.WindowSpans > MaxInputTokens || !hasOneKind:
		return errors.New("window_bytes, window_spans and state_bytes contradict each other")
	case rec.EngineTokens < 0 || rec.FoundTokens < rec.EngineTokens || rec.FoundTokens > r.InputTokens:
		return errors.New("engine_tokens or found_tokens is out of range")
	case rec.Node < 0 || rec.Nodes < 0:
		return errors.New("node or nodes is negative")
	case slices.ContainsFunc(rec.Replies, func(reply []uint64) bool { return len(reply) < 2 }):
		return errors.New("a reply has no blocks")
	}
	return nil
}

// Details is what ReplayCluster needs to know about a request of a real engine.
type Details struct {
	Sizes
	EngineTokens int64    // leading tokens that the engine has in its own cache
	Reply        []uint64 // blocks that the request saves after those of its prompt

	// SeenTokens is how much of the prompt the trace has shown before. If FoundTokens is more, the rest was stored
	// before the trace began, or by a save that it lacks. A replay finds those tokens if it has the seen ones.
	SeenTokens, FoundTokens int64

	// Partial is the partial block that the request saves. Continued is the longest one of an earlier request that
	// its prompt contains.
	Partial, Continued PartialBlock
}

// PartialBlock is the unfinished page and the recurrent states at the end of a prompt. The zero value means none.
type PartialBlock struct {
	Key    uint64
	Tokens int64 // the length of that prompt
}

// plainDetails stands in for the Details of a request that has none. A capacity is then a number of blocks.
var plainDetails = Details{Sizes: Sizes{Attention: 1}}

func (r *Request) details() *Details { return cmp.Or(r.Details, &plainDetails) }

// FromRecording returns recorded requests as ReplayCluster needs them: with their Details, and with one block for
// each span. All must have a Recording, and be in time order. A capacity is then a number of bytes.
func FromRecording(recorded []Request) []Request {
	requests := make([]Request, len(recorded))
	seen := map[uint64]bool{}
	partials := map[uint64]int64{} // the tokens of each partial block
	endingAt := map[uint64][]*Details{}

	for i, r := range recorded {
		rec := r.Recording

		// A reply belongs to the latest request that has come as far as its start. Parallel samples get one each.
		for _, reply := range rec.Replies {
			start, blocks := reply[0], reply[1:]
			if waiting := endingAt[start]; len(waiting) > 0 {
				d, end := waiting[len(waiting)-1], blocks[len(blocks)-1]
				d.Reply = append(d.Reply, blocks...)
				endingAt[start] = waiting[:len(waiting)-1]
				endingAt[end] = append(endingAt[end], d)
				for _, block := range blocks {
					seen[block] = true
				}
			}
		}

		d := &Details{Sizes: rec.Sizes, EngineTokens: rec.EngineTokens, FoundTokens: rec.FoundTokens}
		var spans []uint64
		for position, block := range r.Blocks {
			if seen[block] {
				d.SeenTokens = int64(position+1) * r.BlockTokens
			}
			if tokens, isPartial := partials[block]; isPartial {
				d.Continued = PartialBlock{block, tokens}
			}
			if (position+1)%rec.Span == 0 {
				spans = append(spans, block)
			}
			seen[block] = true
		}

		// Only an engine with partial blocks looks up a prompt that ends inside a span.
		if len(r.Blocks)%rec.Span != 0 {
			d.Partial = PartialBlock{r.Blocks[len(r.Blocks)-1], r.InputTokens}
			partials[d.Partial.Key] = d.Partial.Tokens
		}
		if len(spans) > 0 {
			last := spans[len(spans)-1]
			endingAt[last] = append(endingAt[last], d)
		}

		r.Blocks, r.BlockTokens, r.Details = spans, r.BlockTokens*int64(rec.Span), d
		requests[i] = r
	}
	return requests
}
