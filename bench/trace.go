package bench

import (
	"compress/gzip"
	"embed"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// embedded holds Mooncake's conversation trace. See testdata/README.md for its source and licence.
//
//go:embed testdata/conversation_500.jsonl testdata/conversation_trace.jsonl.gz
var embedded embed.FS

// DefaultBlockTokens is the block size of the public traces.
const DefaultBlockTokens = sim.PublicBlockTokens

// Names of the embedded traces.
const (
	ShortTrace = "conversation_500" // the first 500 requests of FullTrace
	FullTrace  = "conversation"     // 12,031 requests, 288,500 blocks
)

// Trace is a sequence of requests to replay.
type Trace struct {
	Name     string
	Requests []sim.Request
}

// OpenTrace reads a trace: ShortTrace, FullTrace or a file, decompressed if its
// name ends in .gz.
func OpenTrace(name string) (*Trace, error) {
	var f fs.File
	var err error
	file := name
	switch name {
	case ShortTrace:
		f, err = embedded.Open("testdata/conversation_500.jsonl")
	case FullTrace:
		file = "testdata/conversation_trace.jsonl.gz"
		f, err = embedded.Open(file)
	default:
		f, err = os.Open(name)
	}
	if err != nil {
		return nil, fmt.Errorf("trace: %w", err)
	}
	defer f.Close() //nolint:errcheck // read-only use

	requests, err := readTrace(f, strings.HasSuffix(file, ".gz"))
	if err != nil {
		return nil, fmt.Errorf("trace %s: %w", name, err)
	}
	if len(requests) == 0 {
		return nil, fmt.Errorf("trace %s is empty", name)
	}
	return &Trace{Name: filepath.Base(name), Requests: requests}, nil
}

// readTrace parses a trace, which is gzipped if compressed is set.
func readTrace(r io.Reader, compressed bool) ([]sim.Request, error) {
	if compressed {
		var err error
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
	return sim.ParseTrace(data)
}

// maxTraceBytes limits the decompressed size of a trace. Public traces are tens of MiB.
const maxTraceBytes = 1 << 30

// ReplayUnlimited simulates the first n requests with an unlimited cache, giving an upper bound on the hit
// rate.
func (t *Trace) ReplayUnlimited(n, blockTokens int) (sim.Result, error) {
	return sim.Replay("lru", sim.Unlimited, sim.Trace{Requests: t.Requests[:n], BlockTokens: int64(blockTokens)})
}

// Chain returns the blocks of request i. Every durableEvery-th request is durable; zero means none.
func (t *Trace) Chain(i, blockTokens, durableEvery int) *workload.Chain {
	req := &t.Requests[i]
	c := &workload.Chain{Tokens: req.InputTokens, BlockTokens: int64(blockTokens)}
	c.Durable = durableEvery > 0 && i%durableEvery == 0
	for _, id := range req.Blocks {
		c.Hashes = append(c.Hashes, workload.TraceBlock(id))
	}
	return c
}
