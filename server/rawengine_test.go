package server_test

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// rawEngine is an engine that uses the wire protocol directly, so that tests can misbehave in ways
// that package client does not allow.
//
// It attaches with a gRPC stream, and receives extents (shared memory allocations) as descriptors
// on the fd socket. Responses refer to pages by slot: a location within an extent.
type rawEngine struct {
	t      testing.TB
	token  string
	ctx    context.Context
	conn   *grpc.ClientConn
	pages  kvtierv1.PagesServiceClient
	stream grpc.BidiStreamingClient[kvtierv1.AttachRequest, kvtierv1.AttachResponse]
	id     []byte // attachment ID
	fdConn *shm.FDConn
	mapped map[paging.ExtentID]*shm.Memory
}

// dialRaw opens a gRPC connection to a Unix socket. token may be empty.
func dialRaw(t testing.TB, socket, token string) *grpc.ClientConn {
	t.Helper()
	opts := []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(wire.MaxMessageBytes)),
	}
	if token != "" {
		opts = append(opts, grpc.WithPerRPCCredentials(bearer(token)))
	}
	conn, err := grpc.NewClient("unix:"+socket, opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// bearer sends a token with every call.
type bearer string

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{wire.AuthorizationKey: "Bearer " + string(b)}, nil
}

func (bearer) RequireTransportSecurity() bool { return false }

// attachRaw attaches a rawEngine and receives its descriptors.
func (n testNode) attachRaw(t testing.TB, token string, hello *kvtierv1.Hello) *rawEngine {
	t.Helper()
	engine := &rawEngine{
		t:      t,
		token:  token,
		ctx:    t.Context(),
		conn:   dialRaw(t, n.Config.Socket, token),
		mapped: map[paging.ExtentID]*shm.Memory{},
	}

	engine.pages = kvtierv1.NewPagesServiceClient(engine.conn)
	hello.ProtocolVersion = wire.ProtocolVersion
	stream, err := engine.pages.Attach(engine.ctx)
	if err == nil {
		err = stream.Send(&kvtierv1.AttachRequest{RequestId: 1, Message: &kvtierv1.AttachRequest_Hello{Hello: hello}})
	}
	if err != nil {
		t.Fatal(err)
	}

	engine.stream = stream
	response, err := stream.Recv()
	if err != nil {
		t.Fatal(err)
	}

	engine.id = response.GetWelcome().GetAttachment()
	if engine.fdConn, err = shm.DialFD(engine.ctx, response.GetWelcome().GetFdSocket()); err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		engine.fdConn.Close()
		for _, mem := range engine.mapped {
			mem.Close()
		}
	})

	if err := engine.fdConn.SendHello(engine.ctx, shm.AttachmentID(engine.id)); err != nil {
		t.Fatal(err)
	}
	engine.receiveExtents()
	return engine
}

// awaitExtent receives descriptors until the extent is mapped.
func (e *rawEngine) awaitExtent(id uint32) *shm.Memory {
	e.t.Helper()
	for e.mapped[paging.ExtentID(id)] == nil {
		e.receiveExtents()
	}
	return e.mapped[paging.ExtentID(id)]
}

// receiveExtents maps the next batch of descriptors.
func (e *rawEngine) receiveExtents() {
	e.t.Helper()
	ctx, cancel := context.WithTimeout(e.ctx, time.Minute)
	defer cancel()
	extents, err := e.fdConn.RecvExtents(ctx)
	if err != nil {
		e.t.Fatalf("wait for extents: %v", err)
	}

	for i := range extents {
		mem, err := extents[i].Map()
		if err != nil {
			e.t.Fatal(err)
		}
		e.mapped[extents[i].ID] = mem
	}
}

// call sends a request on the Attach stream and returns its response. It skips events.
func (e *rawEngine) call(req *kvtierv1.AttachRequest) (*kvtierv1.AttachResponse, error) {
	req.RequestId = 2
	_ = e.stream.Send(req) // Recv reports why it failed
	for {
		resp, err := e.stream.Recv()
		switch {
		case err != nil:
			return nil, kvstatus.Err(err)
		case resp.GetError() != nil:
			return nil, kvstatus.FromDetail(resp.GetError())
		case resp.GetRequestId() == req.GetRequestId():
			return resp, nil
		}
	}
}

func (e *rawEngine) callFetch(req *kvtierv1.FetchRequest) (*kvtierv1.FetchResponse, error) {
	resp, err := e.call(&kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Fetch{Fetch: req}})
	return resp.GetFetch(), err
}

func (e *rawEngine) callRelease(req *kvtierv1.ReleaseRequest) (*kvtierv1.ReleaseResponse, error) {
	resp, err := e.call(&kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Release{Release: req}})
	return resp.GetRelease(), err
}

func (e *rawEngine) callRenew(req *kvtierv1.RenewRequest) (*kvtierv1.RenewResponse, error) {
	resp, err := e.call(&kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Renew{Renew: req}})
	return resp.GetRenew(), err
}

// decodeSlots decodes the packed slot references of a response.
func (e *rawEngine) decodeSlots(packed []byte) []paging.Slot {
	e.t.Helper()
	var out []paging.Slot
	for offset := 0; offset < len(packed); offset += paging.SlotBytes {
		s, err := paging.DecodeSlot(packed[offset:])
		if err != nil {
			e.t.Fatal(err)
		}
		out = append(out, s)
	}
	return out
}

// slotBytes returns the memory of a slot.
func (e *rawEngine) slotBytes(s paging.Slot) []byte {
	e.t.Helper()
	return e.awaitExtent(uint32(s.Extent)).Bytes()[s.Offset : s.Offset+uint64(s.Bytes)]
}

// register registers testNamespace(pageBytes, parts) and returns its ID.
func (e *rawEngine) register(pageBytes uint64, parts int) []byte {
	e.t.Helper()
	res, err := e.pages.RegisterNamespace(e.ctx,
		&kvtierv1.RegisterNamespaceRequest{Layout: wireLayout(pageBytes, parts), Attachment: e.id})
	if err != nil {
		e.t.Fatal(err)
	}
	return res.GetNamespaceId()
}

// wireLayout returns the layout of testNamespace as a protobuf message.
func wireLayout(pageBytes uint64, parts int) *kvtierv1.Layout {
	l := testNamespace(pageBytes, parts).Layout
	out := &kvtierv1.Layout{
		Model:            l.Model,
		Dtype:            l.DType,
		KvDtype:          l.KVDType,
		Attention:        l.Attention,
		Layers:           l.Layers,
		KvHeads:          l.KVHeads,
		HeadDim:          l.HeadDim,
		EngineLayout:     l.EngineLayout,
		TensorParallel:   1,
		PipelineParallel: 1,
		ContextParallel:  1,
		HashAlgorithm:    l.HashAlgorithm,
		BlockTokens:      l.BlockTokens,
	}

	for _, p := range l.Parts {
		out.Parts = append(out.Parts,
			&kvtierv1.Part{Name: p.Name, PageBytes: p.PageBytes, BlocksPerPage: p.BlocksPerPage})
	}
	return out
}

// packHashes concatenates hashes, as requests carry them.
func packHashes(hashes []paging.BlockHash) []byte {
	var b []byte
	for _, hash := range hashes {
		b = append(b, hash[:]...)
	}
	return b
}

// reserve reserves blocks for ttl, waiting at most 10 ms for space.
func (e *rawEngine) reserve(ns []byte, hashes []paging.BlockHash, ttl time.Duration) *kvtierv1.ReserveResponse {
	e.t.Helper()
	res, err := e.pages.Reserve(e.ctx, &kvtierv1.ReserveRequest{
		Attachment:  e.id,
		NamespaceId: ns,
		BlockHashes: packHashes(hashes),
		Ttl:         durationpb.New(ttl),
		Timeout:     durationpb.New(10 * time.Millisecond),
	})
	if err != nil {
		e.t.Fatal(err)
	}
	return res
}

// commit commits a whole reservation and returns one outcome byte per block.
func (e *rawEngine) commit(reservation []byte) []byte {
	e.t.Helper()
	res, err := e.pages.Commit(e.ctx, &kvtierv1.CommitRequest{Attachment: e.id, Reservation: reservation})
	if err != nil {
		e.t.Fatal(err)
	}
	return res.GetOutcomes()
}

// put reserves, fills and commits blocks that have one part each, and returns their outcomes.
func (e *rawEngine) put(ns []byte, hashes []paging.BlockHash) []byte {
	e.t.Helper()
	r := e.reserve(ns, hashes, time.Minute)
	if len(r.GetReservation()) == 0 {
		return r.GetOutcomes()
	}

	row := 0
	slots := e.decodeSlots(r.GetSlots())
	for i, o := range r.GetOutcomes() {
		if o == byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_RESERVED) {
			fillPage(e.slotBytes(slots[row]), hashes[i], 0)
			row++
		}
	}
	return e.commit(r.GetReservation())
}

// fetch leases blocks for ttl.
func (e *rawEngine) fetch(ns []byte, hashes []paging.BlockHash, ttl time.Duration) *kvtierv1.FetchResponse {
	e.t.Helper()
	res, err := e.callFetch(&kvtierv1.FetchRequest{
		NamespaceId: ns,
		BlockHashes: packHashes(hashes),
		LeaseTtl:    durationpb.New(ttl),
	},
	)
	if err != nil {
		e.t.Fatal(err)
	}
	return res
}

// release ends leases and returns the IDs of those that had been lost.
func (e *rawEngine) release(leases ...uint64) []uint64 {
	e.t.Helper()
	res, err := e.callRelease(&kvtierv1.ReleaseRequest{LeaseIds: leases})
	if err != nil {
		e.t.Fatal(err)
	}
	return res.GetLost()
}
