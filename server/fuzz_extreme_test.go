package server_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// This file has the part of FuzzServices that checks what a hostile tenant's largest requests cost the node.

const (
	// maxHoldVisits limits the visits to block records in one hold of the index lock. That is a few
	// milliseconds, and less than one pass over the largest request.
	maxHoldVisits = 50_000

	// maxRetainedBytes limits what repeating a call may leave on the heap: 4 bytes per hash of the largest request.
	maxRetainedBytes = 4 * paging.MaxCallBlocks

	maxStoredBlocks      = 256
	maxSessionCallBlocks = 1 << 16
)

// extremeLayouts each have at most one part of full attention, and further parts that are all alike.
var extremeLayouts = [...]struct {
	name                      string
	parts, fullParts          int
	blocksPerPage, lastBlocks uint32
	firstBlock                uint32 // position of the stored chain
}{
	{"endless window", 2, 1, 1, math.MaxUint32, 0},
	{"short window, beyond the request", 2, 1, 1, 8, paging.MaxCallBlocks},
	{"only a window, so that every row hits", 1, 0, 1, 8, paging.MaxCallBlocks - maxStoredBlocks},
	{"one part", 1, 1, 1, 0, 0},
	{"sparse states", 2, 1, paging.MaxBlocksPerPage, paging.MaxBlocksPerPage, 0},
	{"most parts", paging.MaxParts, 1, 1, 2, 0},
}

// hashPatterns return the number of the block in each row of a request. Those below stored are in the cache.
var hashPatterns = [...]struct {
	name  string
	block func(row, stored int) int
}{
	{"a long chain", func(row, _ int) int { return row }},
	{"one hash", func(_, stored int) int { return stored - 1 }},
	{"a repeated chain", func(row, stored int) int { return row % stored }},
	{"alternating hits", func(row, _ int) int { return row/2 + row%2*paging.MaxCallBlocks/2 }},
}

const extremeShapes = len(extremeLayouts) * len(hashPatterns)

// extremeInput selects a request.
type extremeInput struct {
	seed  uint64 // chooses its flags and modes; 0 leaves them unset
	shape uint8  // from 1 to extremeShapes: a layout and a pattern
}

// extremeSeeds returns the seed corpus of a method. Each input takes about a second.
func extremeSeeds(m rpcMethod) (inputs []extremeInput) {
	shapeOf := func(layout, pattern int) uint8 { return uint8(1 + layout + pattern*len(extremeLayouts)) }
	var shapes []uint8
	switch {
	case testutil.Short() && m.Name() == "Reserve":
		shapes = []uint8{shapeOf(1, 1)}
	case !testutil.Short() && m.takesTenantHashes():
		// Every layout and every pattern at least once.
		shapes = []uint8{shapeOf(2, 0), shapeOf(4, 0), shapeOf(5, 0), shapeOf(0, 2), shapeOf(1, 1), shapeOf(3, 3)}
	}
	for i, shape := range shapes {
		inputs = append(inputs, extremeInput{seed: uint64(i), shape: shape})
	}
	return inputs
}

// takesTenantHashes reports whether an engine may call the method with a list of blocks.
func (m rpcMethod) takesTenantHashes() bool {
	return allowedCallers[m.key()]&asEngine != 0 && hasHashes(m.Input())
}

// hasHashes reports whether a message, which may be nil, contains a list of blocks at any depth.
func hasHashes(d protoreflect.MessageDescriptor) bool {
	for i := 0; d != nil && i < d.Fields().Len(); i++ {
		if field := d.Fields().Get(i); field.Name() == "block_hashes" || hasHashes(field.Message()) {
			return true
		}
	}
	return false
}

func checkLockHolds(t *testing.T, n testNode) {
	t.Helper()
	if visits := n.Hierarchy().LongestHold(); visits > maxHoldVisits {
		t.Fatalf("one hold of the index lock visited %d blocks, want at most %d", visits, maxHoldVisits)
	}
}

// checkExtremeCall sends a request of the maximum size twice. The node must answer, must release its lock
// regularly, and must keep nothing of the second call. The first may fill the tenant's shares and the node's caches.
//
// It starts its own node, because the fuzzer's operator may have drained or purged the shared one.
func checkExtremeCall(t *testing.T, m rpcMethod, input extremeInput) {
	n, _ := startNodeWithAuth(t)
	res := newTenantResources(t, n, "b", tokenB, "session-b", 0)
	res.rawEngine = n.attachRaw(t, tokenB, &kvtierv1.Hello{StagingBytes: 2 * paging.MaxParts * 4096})
	res.fields["attachment"] = res.id
	res.prepareExtremeFields(m, int(input.shape-1))

	call := func(round int) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		err := res.sendExtreme(ctx, m, input.seed, round)
		t.Logf("%s: error %v, longest hold %d", m.key(), err, n.Hierarchy().LongestHold())
		if ctx.Err() != nil {
			t.Fatal("the node has not answered")
		}
		if err != nil {
			checkErrorIsTyped(t, m, err)
		}
		checkLockHolds(t, n)
	}

	call(1)
	before := liveMemoryBytes()
	call(2)
	testutil.Eventually(t, "the node frees the memory of the call", func() bool {
		return liveMemoryBytes()-before <= maxRetainedBytes
	})
	checkLockHolds(t, n)
	clear(res.fields) // only now, or freeing the request's hashes would hide a leak
}

// prepareExtremeFields stores a chain that forks at every block, and makes validRequest name as many blocks of its
// namespace as m allows.
func (res *tenantResources) prepareExtremeFields(m rpcMethod, shape int) {
	extreme, pattern := extremeLayouts[shape%len(extremeLayouts)], hashPatterns[shape/len(extremeLayouts)]
	res.t.Logf("layout: %s; hashes: %s", extreme.name, pattern.name)

	layout := wireLayout(4096, onePart)
	layout.Model = extreme.name
	layout.Parts = layout.Parts[:extreme.fullParts]
	for i := extreme.fullParts; i < extreme.parts; i++ {
		layout.Parts = append(layout.Parts, &kvtierv1.Part{
			Name: fmt.Sprint("window", i), PageBytes: 4096,
			BlocksPerPage: extreme.blocksPerPage, LastBlocks: extreme.lastBlocks,
		})
	}
	registration := &kvtierv1.RegisterNamespaceRequest{Layout: layout, Attachment: res.id}
	ns := must(res.pages.RegisterNamespace(res.ctx, registration)).GetNamespaceId()

	stored := min(maxStoredBlocks, 1024/extreme.parts)
	for i := range stored {
		for _, block := range []int{i, paging.MaxCallBlocks + i} {
			reserved := must(res.pages.Reserve(res.ctx, &kvtierv1.ReserveRequest{
				Attachment: res.id, NamespaceId: ns, FirstBlock: extreme.firstBlock + uint32(i),
				BlockHashes: packHashes(blockHashes(block, 1)), ParentHash: packHashes(blockHashes(i-1, 1)),
			}))
			res.commit(reserved.GetReservation())
		}
	}

	// Only the calls that select parts have a limit on their pages.
	rows := paging.MaxCallBlocks
	if m.Input().Fields().ByName("block_hashes") == nil || m.Input().Fields().ByName("parts") != nil {
		rows = min(rows, paging.MaxCallPages/extreme.parts)
	}
	if m.Parent().Name() == "SessionsService" {
		rows = maxSessionCallBlocks
	}
	all := blockHashes(0, paging.MaxCallBlocks)
	hashes := make([]byte, 0, rows*len(all[0]))
	for row := range rows {
		// Patterns begin at the stored chain, and wrap around.
		shifted := (row + rows - int(extreme.firstBlock)%rows) % rows
		hashes = append(hashes, all[pattern.block(shifted, stored)][:]...)
	}

	open := &kvtierv1.OpenSessionRequest{Session: "extreme", NamespaceId: ns}
	must(kvtierv1.NewSessionsServiceClient(res.conn).OpenSession(res.ctx, open))
	res.fields["session"] = open.GetSession()
	res.fields["namespace_id"] = ns
	res.fields["block_hashes"] = hashes
	res.fields["tiers"] = slices.Repeat([]byte{byte(kvtierv1.Tier_TIER_RAM)}, rows)
	if m.Name() == "Prefetch" {
		res.fields["timeout"] = durationpb.New(wire.MaxPrefetchTimeout) // so that its expiry hides no leak
	}
}

// extremeRequest returns a valid request with the tenant's hashes in one place.
func (res *tenantResources) extremeRequest(d protoreflect.MessageDescriptor, seed uint64) *dynamicpb.Message {
	r := rand.New(rand.NewPCG(seed, 0))
	req := res.validRequest(d)
	var nested []protoreflect.FieldDescriptor
	for i := range d.Fields().Len() {
		switch field := d.Fields().Get(i); {
		case hasHashes(field.Message()):
			nested = append(nested, field)
		case seed != 0 && field.Kind() == protoreflect.BoolKind:
			setField(req, field, r.IntN(3) == 0)
		case seed != 0 && field.Name() == "mode":
			setField(req, field, protoreflect.EnumNumber(r.IntN(3)))
		}
	}

	if len(nested) > 0 {
		field := pick(r, nested...)
		setField(req, field, res.extremeRequest(field.Message(), seed))
	}
	return req
}

// sendExtreme makes one call, and ends its lease or reservation, whose memory has a quota.
func (res *tenantResources) sendExtreme(ctx context.Context, m rpcMethod, seed uint64, round int) error {
	req := res.extremeRequest(m.Input(), seed)
	switch m.Name() {
	case "Attach":
		typed := &kvtierv1.AttachRequest{}
		proto.Merge(typed, req)
		if typed.GetFetch() == nil {
			// A report gets no response, but the node handles it before the next message.
			_ = res.stream.Send(typed)
			_, err := res.callRenew(&kvtierv1.RenewRequest{})
			return err
		}
		lease, err := res.callFetch(typed.GetFetch())
		if err == nil {
			res.release(lease.GetLeaseId())
		}
		return err

	case "Reserve", "Commit":
		reserve := req.ProtoReflect()
		if next := m.Input().Fields().ByName("next"); next != nil {
			// A commit carries its hashes in the next reservation, and needs an open one of its own.
			open := res.reserve(res.register(4096, onePart), blockHashes(100+round, 1), time.Minute)
			setField(req, m.Input().Fields().ByName("reservation"), open.GetReservation())
			reserve = req.Mutable(next).Message()
		}
		token := []byte("0123456789abcdef")
		setField(reserve, reserve.Descriptor().Fields().ByName("reservation"), token)
		defer func() { must(res.pages.Abort(res.ctx, &kvtierv1.AbortRequest{Attachment: res.id, Reservation: token})) }()
	}
	return m.callAndReadAll(ctx, res.conn, []proto.Message{req})
}
