package tracerecord

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

const (
	keyBytes = 32

	// Limits of the queue between the engines' calls and the polls. When it is full, calls are dropped so that
	// engines never wait. Saves may fill only half of it, because a request matters more.
	maxQueuedCalls  = 1 << 14
	maxQueuedBlocks = 1 << 20

	// maxRemembered bounds each of a stream's sets. A full set starts over.
	maxRemembered = 1 << 16

	// maxResponseBytes keeps a response within the limit on messages between peers.
	maxResponseBytes = 768 << 10
)

// call is a request or a save, as the Tap has observed it.
type call struct {
	at     time.Duration // since the stream began
	id     paging.NamespaceID
	ns     *paging.Namespace
	first  int // chain position of hashes[0]
	hashes []paging.BlockHash

	// Only for a request. The lengths count from the start of the chain.
	engineBlocks int
	foundBlocks  int
	resumeData   kvtierv1.ResumeData
	isExclusive  bool

	isSave bool
	parent paging.BlockHash // of a save; zero if unknown
}

// stream is one node's part in a recording. Engines add calls to its queue, and polls read them as bytes. A poll
// names the bytes that it has received, so a lost response loses nothing.
type stream struct {
	id        uint64
	key       []byte
	selection paging.Selection
	began     time.Time

	// Guarded by the Tap's lock.
	unconfirmed []byte
	offset      uint64 // of unconfirmed in the stream

	mu           sync.Mutex
	queue        []call
	queuedBlocks int
	lookedUp     map[paging.BlockID]bool // the first blocks of recent lookups
	exclusive    map[paging.NamespaceID]bool
	droppedCalls uint64
	droppedSaves uint64
	setLookups   uint64
}

func newStream(key []byte, selection paging.Selection) *stream {
	return &stream{
		id:        rand.Uint64() | 1,
		key:       slices.Clone(key),
		selection: selection,
		began:     time.Now(),
		lookedUp:  map[paging.BlockID]bool{},
		exclusive: map[paging.NamespaceID]bool{},
	}
}

// add queues a call, or counts it as dropped.
func (s *stream) add(c call) {
	s.mu.Lock()
	defer s.mu.Unlock()

	switch {
	case c.isSave && (len(s.queue) >= maxQueuedCalls/2 || s.queuedBlocks >= maxQueuedBlocks/2):
		s.droppedSaves++
	case len(s.queue) >= maxQueuedCalls || s.queuedBlocks >= maxQueuedBlocks:
		s.droppedCalls++
	default:
		c.at, c.isExclusive = time.Since(s.began), s.exclusive[c.id]
		s.queue = append(s.queue, c)
		s.queuedBlocks += len(c.hashes)
	}
}

func (s *stream) countSetLookup() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.setLookups++
}

func (s *stream) noteLookup(first paging.BlockID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	remember(s.lookedUp, first)
}

func (s *stream) wasLookedUp(first paging.BlockID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lookedUp[first]
}

func (s *stream) noteExclusive(id paging.NamespaceID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	remember(s.exclusive, id)
}

// remember adds a key to a bounded set.
func remember[K comparable](set map[K]bool, key K) {
	if len(set) >= maxRemembered {
		clear(set)
	}
	set[key] = true
}

// read answers a poll. The Tap's lock must be held.
func (s *stream) read(req *kvtierv1.PollTraceRequest) (*kvtierv1.PollTraceResponse, error) {
	var received uint64
	if req.GetStream() == s.id {
		received = req.GetOffset()
	}
	if received < s.offset || received > s.offset+uint64(len(s.unconfirmed)) {
		return nil, fmt.Errorf("poll a trace: offset %d is out of range: %w", received, paging.ErrInvalid)
	}
	s.unconfirmed, s.offset = s.unconfirmed[received-s.offset:], received

	// Calls leave the bounded queue only once the caller has all earlier ones.
	var calls []call
	s.mu.Lock()
	if len(s.unconfirmed) == 0 {
		calls, s.queue, s.queuedBlocks = s.queue, nil, 0
	}
	resp := &kvtierv1.PollTraceResponse{
		Stream:       s.id,
		More:         len(s.queue) > 0,
		DroppedCalls: s.droppedCalls,
		DroppedSaves: s.droppedSaves,
		SetLookups:   s.setLookups,
	}
	s.mu.Unlock()

	for i := range calls {
		encoded, err := proto.Marshal(s.describe(&calls[i]))
		if err != nil {
			return nil, err
		}
		s.unconfirmed = protowire.AppendBytes(s.unconfirmed, encoded)
	}

	resp.Data = s.unconfirmed[:min(len(s.unconfirmed), maxResponseBytes)]
	resp.More = resp.GetMore() || len(s.unconfirmed) > maxResponseBytes
	resp.Elapsed = durationpb.New(time.Since(s.began))
	return resp, nil
}

// digester replaces the hashes of one namespace by digests that nobody can compute without the recording's key.
type digester struct {
	input [16 + paging.HashBytes]byte // begins with a secret of the namespace
}

// newDigester returns the digester of a namespace. Its siblings get the same one, since their engines share blocks.
// A family includes the tenant and the salt.
func newDigester(key []byte, ns *paging.Namespace) *digester {
	family := ns.Family()
	secret := sha256.Sum256(slices.Concat(key, []byte("blocks"), family[:]))
	d := new(digester)
	copy(d.input[:], secret[:])
	return d
}

func (d *digester) digest(hash paging.BlockHash) uint64 {
	copy(d.input[len(d.input)-len(hash):], hash[:])
	return shortSum(d.input[:])
}

func shortSum(input []byte) uint64 {
	sum := sha256.Sum256(input)
	return binary.LittleEndian.Uint64(sum[:])
}

// describe converts a call to the form in which it leaves the node.
func (s *stream) describe(c *call) *kvtierv1.TraceCall {
	out := &kvtierv1.TraceCall{At: durationpb.New(c.at)}
	layout := &c.ns.Layout
	d := newDigester(s.key, c.ns)

	// Only every step-th block ends a page of all parts, so a trace needs no others. The exception is a request
	// with recurrent states, which may resume from a partial block.
	step := layout.PrefixStep()
	hashes := c.hashes
	if c.isSave {
		// A write names the last earlier block that ends any page as its parent.
		parentEnd := c.first - c.first%layout.ChainStep()
		if c.parent != (paging.BlockHash{}) && parentEnd%step == 0 {
			out.Blocks = append(out.Blocks, d.digest(c.parent))
		}
	} else {
		if c.resumeData == kvtierv1.ResumeData_RESUME_DATA_STATES {
			step = 1
		}
		// One overlong prompt would make the whole trace unreadable, so only its prefix is recorded.
		maxHashes := sim.MaxInputTokens / int(layout.BlockTokens) / step * step
		hashes = hashes[:min(len(hashes), maxHashes)]
	}
	for i := range hashes {
		if (c.first+i+1)%step == 0 && !tier.IsPartialHash(&hashes[i]) {
			out.Blocks = append(out.Blocks, d.digest(hashes[i]))
		}
	}
	if c.isSave {
		return out
	}

	tokensUpTo := func(position int) uint32 {
		blocks := min(max(position/step-c.first/step, 0), len(out.GetBlocks()))
		return uint32(blocks*step) * layout.BlockTokens
	}
	out.Tenant = shortSum(slices.Concat(s.key, []byte("tenant"), []byte(c.ns.Tenant)))
	out.Request = &kvtierv1.TraceRequest{
		BlockTokens:  uint32(step) * layout.BlockTokens,
		EngineTokens: tokensUpTo(c.engineBlocks),
		FoundTokens:  tokensUpTo(c.foundBlocks),
		Sizes:        sizesOf(layout, c.resumeData),
		Obstacle:     obstacleOf(c),
	}
	return out
}
