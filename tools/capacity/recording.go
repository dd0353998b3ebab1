package capacity

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// UseRecording prepares c.Requests, which "kvtier trace record" has written, and adds a warning for all that they
// lack. With replacesSize, BytesPerToken takes the place of the recorded size. It fails if a prediction from the
// recording could be far off.
func (c *Config) UseRecording(replacesSize bool) error {
	var missedNodes, withoutStart int
	var missedRequests int64
	for i := range c.Requests {
		rec := c.Requests[i].Recording
		if err := checkRecorded(rec); err != nil {
			return err
		}
		if rec.IsHybrid() && replacesSize {
			return errors.New("it has a model with sliding windows or recurrent layers, which takes no fixed size " +
				"per token; omit --bytes-per-token and --model-config to use the recorded sizes")
		}
		if kvtierv1.TraceObstacle(rec.Obstacle) == kvtierv1.TraceObstacle_TRACE_OBSTACLE_NO_START {
			withoutStart++
		}
		missedNodes, missedRequests = max(missedNodes, rec.MissedNodes), max(missedRequests, rec.MissedRequests)
	}

	warn := func(count int, noun, format string) {
		if count > 0 {
			text := fmt.Sprintf(format, units.Count(count, noun))
			c.Warnings = append(c.Warnings, text+", so the prediction may be far off")
		}
	}
	warn(missedNodes, "node", "the recording has missed %s for some or all of the time")
	warn(int(missedRequests), "request", "the recording has missed %s")
	warn(withoutStart, "request", "the recording lacks the start of %s, which an engine had in its own cache")

	c.Requests = sim.FromRecording(c.Requests)
	if c.isShortForWarmCaches() {
		c.Warnings = append(c.Warnings, warmCachesWarning)
	}
	if replacesSize {
		for i := range c.Requests {
			c.Requests[i].Details.Attention = c.BytesPerToken * c.Requests[i].BlockTokens
		}
	} else {
		c.SizeOrigin = "recorded"
	}
	mostRequested := c.models()[0]
	c.BytesPerToken, c.BlockTokens = mostRequested.BytesPerToken, mostRequested.BlockTokens
	return nil
}

const warmCachesWarning = "many conversations began before the recording, and what the nodes had evicted by then " +
	"looks new; larger sizes may prefill far less than predicted, so record for longer"

// isShortForWarmCaches reports whether the tokens that were stored before a recording exceed a tenth of those that
// look new in it. Only those that were still stored can be counted, but they show that there may be others.
func (c *Config) isShortForWarmCaches() bool {
	var earlier, looksNew int64
	for i := range c.Requests {
		d := c.Requests[i].Details
		earlier += max(d.FoundTokens-d.SeenTokens, 0)
		looksNew += c.Requests[i].InputTokens - max(d.FoundTokens, d.SeenTokens)
	}
	return earlier > looksNew/10
}

// checkRecorded returns why the replay would be wrong for a line, or nil.
func checkRecorded(rec *sim.Recording) error {
	if rec == nil {
		return errors.New("only some of its lines have sizes; do not join a recording with another trace")
	}

	const selectAdvice = "; select other models with kvtier trace record --model"
	switch kvtierv1.TraceObstacle(rec.Obstacle) {
	case kvtierv1.TraceObstacle_TRACE_OBSTACLE_UNSPECIFIED, kvtierv1.TraceObstacle_TRACE_OBSTACLE_NO_START:
		if rec.Attention == 0 {
			return errors.New("span_bytes is 0")
		}
		return nil
	case kvtierv1.TraceObstacle_TRACE_OBSTACLE_UNKNOWN_SAVES:
		return errors.New("cannot predict where an engine saves its sliding windows or recurrent states; that is " +
			"known only for vLLM's connector, with full attention beside one of the two, and no draft " +
			"with windows" + selectAdvice)
	case kvtierv1.TraceObstacle_TRACE_OBSTACLE_PIECES:
		return errors.New("SGLang's storage backend shows neither whole prompts nor a model's whole size; " +
			"use its linker" + selectAdvice)
	case kvtierv1.TraceObstacle_TRACE_OBSTACLE_EXCLUSIVE:
		return errors.New("cannot predict an engine with the setting exclusive, whose own cache adds to the " +
			"node's" + selectAdvice)
	}
	return fmt.Errorf("it has the obstacle %d, which only a later release of kvtier knows", rec.Obstacle)
}

// RecordedNodes returns how many nodes stored pages during a recording, and how many of them got requests.
func (c *Config) RecordedNodes() (nodes, engineNodes int) {
	nodes = 1
	for i := range c.Requests {
		rec := c.Requests[i].Recording
		nodes, engineNodes = max(nodes, rec.Nodes), max(engineNodes, rec.Node+1)
	}

	// Nodes that have replaced each other were never there at once.
	return nodes, min(engineNodes, nodes)
}

// Model is the space that a model takes, over all layers and ranks.
type Model struct {
	BytesPerToken int64 `json:"bytes_per_token"` // of full attention
	BlockTokens   int64 `json:"block_tokens"`
	WindowBytes   int64 `json:"window_bytes"` // of the window at the end of a prefix
	StateBytes    int64 `json:"state_bytes"`
}

func (m Model) String() string {
	text := units.FormatBytes(m.BytesPerToken) + " per token"
	if m.WindowBytes > 0 {
		text += ", and " + units.FormatBytes(m.WindowBytes) + " per window"
	}
	if m.StateBytes > 0 {
		text += ", and " + units.FormatBytes(m.StateBytes) + " per state"
	}
	return text
}

// models returns the distinct sizes of the requests, the most requested first.
func (c *Config) models() []Model {
	requests := map[Model]int{}
	for i := range c.Requests {
		d, tokens := c.Requests[i].Details, c.Requests[i].BlockTokens
		requests[Model{d.Attention / tokens, tokens, d.Window * int64(d.WindowSpans), d.State}]++
	}
	return slices.SortedFunc(maps.Keys(requests), func(a, b Model) int {
		return cmp.Or(cmp.Compare(requests[b], requests[a]), cmp.Compare(a.String(), b.String()))
	})
}

// Observed is what the recorded lookups have found, as fractions of the prompt tokens.
type Observed struct {
	HitRate       float64 `json:"hit_rate"`
	EngineHitRate float64 `json:"engine_hit_rate"` // in the engines' own caches; it is part of HitRate
}

// observed returns nil unless the trace is a recording.
func (c *Config) observed() *Observed {
	if c.Requests[0].Recording == nil {
		return nil
	}

	var input int64
	for i := range c.Requests {
		input += c.Requests[i].InputTokens
	}
	return &Observed{
		HitRate:       sim.Rate(c.sumTokens(func(d *sim.Details) int64 { return d.FoundTokens }), input),
		EngineHitRate: sim.Rate(c.sumTokens(func(d *sim.Details) int64 { return d.EngineTokens }), input),
	}
}

// repeatedTokens returns how many tokens of a recording's prompts are known to have been computed before.
func (c *Config) repeatedTokens() int64 {
	return c.sumTokens(func(d *sim.Details) int64 { return max(d.SeenTokens, d.FoundTokens) })
}

// sumTokens adds up a number over all requests.
func (c *Config) sumTokens(tokensOf func(*sim.Details) int64) (sum int64) {
	for i := range c.Requests {
		sum += tokensOf(c.Requests[i].Details)
	}
	return sum
}
