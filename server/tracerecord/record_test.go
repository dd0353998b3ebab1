package tracerecord

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

type pollFunc = func(context.Context, *kvtierv1.PollTraceRequest) (*kvtierv1.PollTraceResponse, error)

// testCluster has the taps of the nodes "a", which runs the recording, and "b".
type testCluster struct {
	a, b       *Tap
	pollB      pollFunc
	namespaces map[paging.NamespaceID]*paging.Namespace
	dense      paging.NamespaceID // on two ranks
}

func newTestCluster() *testCluster {
	c := &testCluster{namespaces: map[paging.NamespaceID]*paging.Namespace{}}
	c.a, c.b = c.newTap(), c.newTap()
	c.pollB = pollOf(&c.b)
	c.dense = c.register(func(*paging.Namespace) {})
	return c
}

func (c *testCluster) newTap() *Tap {
	return NewTap(func(id paging.NamespaceID) (*paging.Namespace, bool) { return c.namespaces[id], true })
}

func pollOf(tap **Tap) pollFunc {
	return func(_ context.Context, req *kvtierv1.PollTraceRequest) (*kvtierv1.PollTraceResponse, error) {
		return (*tap).Poll(req, paging.Selection{{}})
	}
}

// register adds a variant of the dense namespace.
func (c *testCluster) register(change func(*paging.Namespace)) paging.NamespaceID {
	page := paging.Part{PageBytes: 4000, BlocksPerPage: 1}
	ns := &paging.Namespace{Tenant: "t", Layout: paging.Layout{BlockTokens: 16, Parts: []paging.Part{page, page}}}
	change(ns)
	c.namespaces[ns.ID()] = ns
	return ns.ID()
}

// record runs a recording while engines make their calls, and returns its requests and its last message.
func (c *testCluster) record(t *testing.T, calls func()) ([]*kvtierv1.TraceRequest, *kvtierv1.RecordTraceResponse) {
	t.Helper()
	opts := Options{Duration: time.Minute, MaxRequests: 1 << 20, Self: Node{Name: "a", Poll: pollOf(&c.a)}}
	opts.Peers = func() []Node { return []Node{{ID: ids.NodeID{1}, Name: "b", Poll: c.pollB}} }

	var requests []*kvtierv1.TraceRequest
	var last *kvtierv1.RecordTraceResponse
	err := Record(t.Context(), opts, func(m *kvtierv1.RecordTraceResponse) error {
		if last == nil {
			calls()
		}
		if last = m; m.GetRequest() != nil {
			requests = append(requests, m.GetRequest())
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return requests, last
}

// chain returns a call for the blocks with these numbers. It takes a moment, which orders the calls.
func chain(ns paging.NamespaceID, first int, numbers ...int) *tier.FetchRequest {
	time.Sleep(time.Millisecond)
	req := &tier.FetchRequest{Namespace: ns, FirstBlock: first, Hashes: make([]paging.BlockHash, len(numbers))}
	for i, number := range numbers {
		binary.LittleEndian.PutUint64(req.Hashes[i][:], uint64(number))
	}
	return req
}

func save(tap *Tap, ns paging.NamespaceID, first, parent int, numbers ...int) {
	hashes := chain(ns, 0, append([]int{parent}, numbers...)...).Hashes
	tap.ObserveSave(&tier.ReserveRequest{Namespace: ns, FirstBlock: first, Parent: hashes[0], Hashes: hashes[1:]})
}

// describe formats a request as its node, its blocks, and whichever other fields are set.
func describe(r *kvtierv1.TraceRequest) string {
	text := fmt.Sprintf("%d:%v", r.GetNode(), r.GetBlocks())
	if r.GetFoundTokens() > 0 {
		text += fmt.Sprintf(" own %d found %d", r.GetEngineTokens(), r.GetFoundTokens())
	}
	if r.GetTenant() > 0 {
		text += fmt.Sprint(" tenant ", r.GetTenant())
	}
	if r.GetObstacle() > 0 {
		text += " " + strings.TrimPrefix(r.GetObstacle().String(), "TRACE_OBSTACLE_")
	}
	for _, reply := range r.GetReplies() {
		text += fmt.Sprint(" after reply ", reply.GetBlocks())
	}
	return text
}

func TestOneLinePerRequest(t *testing.T) {
	for name, test := range map[string]struct {
		calls func(c *testCluster)
		want  string
	}{
		"nodes share numbers, and a repetition is a request": {func(c *testCluster) {
			c.b.ObserveLookup(chain(c.dense, 0, 7, 8), nil, 0)
			c.a.ObserveLookup(chain(c.dense, 0, 7, 8, 9), nil, 2)
			c.b.ObserveLookup(chain(c.dense, 0, 7, 8), nil, 0)
		}, "0:[0 1], 1:[0 1 2] own 0 found 32, 0:[0 1]"},

		"probes, other ranks and loads belong to a request": {func(c *testCluster) {
			probe, secondRank := chain(c.dense, 0, 7), chain(c.dense, 0, 7, 8)
			probe.SkipHitStats, secondRank.Parts = true, paging.PartsOf(1)
			c.a.ObserveLookup(probe, nil, 0)
			c.a.ObserveLookup(secondRank, nil, 0)
			c.a.ObserveLookup(chain(c.dense, 0, 7, 8, 9), nil, 0)
			c.a.ObserveFetch(chain(c.dense, 0, 7, 8), 1)
			c.a.ObserveFetch(chain(c.dense, 1, 8), 1)
		}, "0:[0 1 2]"},

		"a load with placeholders overtakes its lookup": {func(c *testCluster) {
			vllm := c.register(func(ns *paging.Namespace) { ns.Layout.EngineLayout = "vllm-0.36/x" })
			c.a.ObserveFetch(chain(vllm, 0, 1, 2, 9), 3)
			c.a.ObserveLookup(chain(vllm, 0, 7, 8, 9), nil, 0)
		}, "0:[0 1 2]"},

		"a client only fetches": {func(c *testCluster) {
			c.a.ObserveFetch(chain(c.dense, 0, 7, 8), 0)
			c.a.ObserveFetch(chain(c.dense, 0, 7, 8), 2)
		}, "0:[0 1], 0:[0 1] own 0 found 32"},

		"the engine has the start": {func(c *testCluster) {
			start := paging.PackHashes(chain(c.dense, 0, 7, 8).Hashes)
			c.a.ObserveLookup(chain(c.dense, 2, 9), &kvtierv1.Prompt{PrecedingHashes: start, EngineBlocks: 1}, 0)
			c.a.ObserveLookup(chain(c.dense, 2), &kvtierv1.Prompt{PrecedingHashes: start}, 0)
			c.a.ObserveLookup(chain(c.dense, 2, 9, 10), nil, 1)
		}, "0:[0 1 2] own 16 found 32, 0:[0 1] own 0 found 32, 0:[2 3] own 0 found 16 NO_START"},

		"tenants stay apart, and siblings do not": {func(c *testCluster) {
			for _, change := range []func(*paging.Namespace){
				func(ns *paging.Namespace) { ns.Layout.ReshardFormat, ns.Layout.TP = "f", 1 },
				func(ns *paging.Namespace) { ns.Layout.ReshardFormat, ns.Layout.TP = "f", 2 },
				func(ns *paging.Namespace) { ns.Layout.ReshardFormat, ns.Tenant = "f", "other" },
			} {
				c.a.ObserveLookup(chain(c.register(change), 0, 7), nil, 0)
			}
		}, "0:[0], 0:[0], 0:[1] tenant 1"},

		"a number stands for a prefix, whatever the hashes": {func(c *testCluster) {
			c.a.ObserveLookup(chain(c.dense, 0, 7, 8, 7), nil, 0)
			c.a.ObserveLookup(chain(c.dense, 0, 9, 8), nil, 0)
			c.a.ObserveLookup(chain(c.dense, 0, 9, 8), nil, 0)
		}, "0:[0 1 2], 0:[3 4], 0:[3 4]"},

		"a reply is saved, and a prompt before its report": {func(c *testCluster) {
			c.a.ObserveLookup(chain(c.dense, 0, 7), nil, 0)
			save(c.a, c.dense, 0, 0, 7, 8)
			save(c.a, c.dense, 2, 8, 9)
			time.Sleep(2 * saveDelay)
			save(c.b, c.dense, 3, 9, 10)
			c.b.ObserveLookup(chain(c.dense, 0, 7, 8, 9, 10), nil, 0)
			time.Sleep(2 * saveDelay)
			c.b.ObserveLookup(chain(c.dense, 0, 7), nil, 0)
		}, "0:[0], 1:[0 1 2 3] after reply [0 1] after reply [1 2], 1:[0]"},

		"a turn follows its reply at once, and is saved before its report": {func(c *testCluster) {
			c.a.ObserveLookup(chain(c.dense, 0, 7), nil, 0)
			save(c.a, c.dense, 0, 0, 7, 8)
			save(c.a, c.dense, 2, 8, 9)
			save(c.b, c.dense, 3, 9, 10)
			c.b.ObserveLookup(chain(c.dense, 0, 7, 8, 9, 10), nil, 3)
			time.Sleep(2 * saveDelay)
			c.b.ObserveLookup(chain(c.dense, 0, 7), nil, 0)
		}, "0:[0], 1:[0 1 2 3] own 0 found 48 after reply [0 1] after reply [1 2], 1:[0]"},

		"a request saves blocks again that are older than the recording": {func(c *testCluster) {
			c.a.ObserveLookup(chain(c.dense, 0, 7), nil, 0)
			c.a.ObserveLookup(chain(c.dense, 0, 7, 8), nil, 2)
			save(c.a, c.dense, 1, 7, 8)
		}, "0:[0], 0:[0 1] own 0 found 32"},

		"some engines cannot be predicted": {func(c *testCluster) {
			backend := c.register(func(ns *paging.Namespace) { ns.Layout.EngineLayout = "sglang-1.0/page_first" })
			windowed := c.register(func(ns *paging.Namespace) { ns.Layout.Parts[1].LastBlocks = 2 })
			c.a.ObserveExclusive(c.dense)
			for _, ns := range []paging.NamespaceID{backend, windowed, c.dense} {
				c.a.ObserveLookup(chain(ns, 0, 7), nil, 0)
			}
		}, "0:[0] PIECES, 0:[1] UNKNOWN_SAVES, 0:[2] EXCLUSIVE"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newTestCluster()
				requests, _ := c.record(t, func() { test.calls(c) })
				var got []string
				for _, r := range requests {
					got = append(got, describe(r))
				}
				if strings.Join(got, ", ") != test.want {
					t.Errorf("got  %s\nwant %s", strings.Join(got, ", "), test.want)
				}
			})
		})
	}
}

func TestSizes(t *testing.T) {
	part := func(kib uint64, blocksPerPage, lastBlocks uint32) paging.Part {
		return paging.Part{PageBytes: kib << 10, BlocksPerPage: blocksPerPage, LastBlocks: lastBlocks}
	}
	for name, test := range map[string]struct {
		parts       []paging.Part
		resumeData  kvtierv1.ResumeData
		blockTokens uint32
		want        *kvtierv1.TraceSizes
	}{
		"two ranks, rounded to slots": {
			[]paging.Part{part(3, 1, 0), part(3, 1, 0)}, 0, 16, &kvtierv1.TraceSizes{Span: 1, SpanBytes: 8 << 10},
		},
		"a window of two spans": {
			[]paging.Part{part(8, 4, 0), part(4, 2, 8)}, kvtierv1.ResumeData_RESUME_DATA_WINDOWS, 64,
			&kvtierv1.TraceSizes{Span: 1, SpanBytes: 8 << 10, WindowBytes: 8 << 10, WindowSpans: 2},
		},
		"states, which partial blocks need every hash for": {
			[]paging.Part{part(8, 4, 0), part(24, 4, 4)}, kvtierv1.ResumeData_RESUME_DATA_STATES, 16,
			&kvtierv1.TraceSizes{Span: 4, SpanBytes: 8 << 10, StateBytes: 24 << 10},
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestCluster()
			ns := c.register(func(ns *paging.Namespace) { ns.Layout.Parts = test.parts })
			requests, _ := c.record(t, func() {
				prompt := &kvtierv1.Prompt{ResumeData: test.resumeData}
				c.a.ObserveLookup(chain(ns, 0, 1, 2, 3, 4, 5, 6, 7, 8), prompt, 0)
			})

			r := requests[0]
			tokens := len(r.GetBlocks()) * int(r.GetBlockTokens())
			if !proto.Equal(r.GetSizes(), test.want) || r.GetBlockTokens() != test.blockTokens || tokens != 8*16 {
				t.Errorf("%s: got %v, want sizes %v and blocks of %d tokens", name, r, test.want, test.blockTokens)
			}
		})
	}
}

func TestSaysWhatItMissed(t *testing.T) {
	errLost := errors.New("lost")
	for name, test := range map[string]struct {
		// fault is given the number of the poll, and may replace its error.
		fault    func(c *testCluster, poll int) error
		requests int
		want     string
	}{
		"down": {func(*testCluster, int) error { return errLost }, 0, "b false lost"},
		"lost responses": {func(_ *testCluster, poll int) error {
			if poll > 1 && poll < 5 {
				return errLost
			}
			return nil
		}, 1, ""},
		"restart": {func(c *testCluster, poll int) error {
			if poll == 5 {
				c.b = c.newTap()
			}
			return nil
		}, 1, "b true it has restarted"},
	} {
		synctest.Test(t, func(t *testing.T) {
			c, polls := newTestCluster(), 0
			c.pollB = func(ctx context.Context, req *kvtierv1.PollTraceRequest) (*kvtierv1.PollTraceResponse, error) {
				polls++
				resp, err := pollOf(&c.b)(ctx, req)
				return resp, errors.Join(err, test.fault(c, polls))
			}
			requests, last := c.record(t, func() { c.b.ObserveLookup(chain(c.dense, 0, 7), nil, 0) })

			got := ""
			for _, n := range last.GetCoverage().GetMissedNodes() {
				got += fmt.Sprint(n.GetName(), " ", n.GetPartly(), " ", n.GetCause())
			}
			isReported := strings.HasPrefix(got, test.want) && (got == "") == (test.want == "")
			if len(requests) != test.requests || !isReported {
				t.Errorf("%s: got %d requests and %q, want %+v", name, len(requests), got, test)
			}
		})
	}
}

func TestEveryLookupIsRecordedOrCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const lookups = maxQueuedCalls + 10
		c := newTestCluster()
		requests, last := c.record(t, func() {
			req := chain(c.dense, 0, 7)
			for range lookups {
				c.b.ObserveLookup(req, nil, 0)
			}
			req.Mode = tier.ModeSet
			c.b.ObserveLookup(req, nil, 0)
		})
		if len(requests) != maxQueuedCalls || last.GetDroppedCalls() != 10 || last.GetCoverage().GetSetLookups() != 1 {
			t.Errorf("got %d requests and %v", len(requests), last)
		}
	})
}

func TestLongPrompts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const blocks = maxResponseBytes / 4
		c := newTestCluster()
		overlong := c.register(func(ns *paging.Namespace) { ns.Layout.BlockTokens = paging.MaxBlockTokens })
		numbers := make([]int, blocks)
		for i := range numbers {
			numbers[i] = i
		}
		requests, _ := c.record(t, func() {
			c.b.ObserveLookup(chain(c.dense, 0, numbers...), nil, 0)
			c.b.ObserveLookup(chain(overlong, 0, numbers...), nil, 0)
		})

		got := []int{len(requests[0].GetBlocks()), len(requests[1].GetBlocks())}
		if want := []int{blocks, sim.MaxInputTokens / paging.MaxBlockTokens}; !slices.Equal(got, want) {
			t.Errorf("recorded %v blocks, want %v", got, want)
		}
	})
}

// Each recording has its own key, and a node forgets it when the recording ends or its polls cease.
func TestKeyIsFreshAndForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster()
		digests := map[uint64]bool{}
		for range 2 {
			c.record(t, func() {
				digests[newDigester(c.b.current.Load().key, c.namespaces[c.dense]).digest(paging.BlockHash{})] = true
			})
		}
		if len(digests) != 2 || c.a.current.Load() != nil || c.b.current.Load() != nil {
			t.Errorf("got %d digests of one hash in two recordings, or a node has kept its stream", len(digests))
		}

		if _, err := c.pollB(t.Context(), &kvtierv1.PollTraceRequest{Key: make([]byte, keyBytes)}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * streamTimeout)
		if c.b.current.Load() != nil {
			t.Error("a node that is no longer polled has kept its stream")
		}
	})
}
