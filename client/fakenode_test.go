package client_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/loopback"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

const testTenant = "default"

// fakeNode implements the node's side of the protocol for client tests. It keeps pages in real
// extents (sealed shared-memory files), but has no tiers and no eviction. Tests can inject faults
// and protocol violations.
type fakeNode struct {
	kvtierv1.UnimplementedPagesServiceServer

	dir          string         // temporary directory that holds the sockets
	socket       string         // path of the gRPC Unix socket
	port         *loopback.Port // keeps the TCP port reserved across restarts
	address      string         // TCP address of port
	slotBytes    int64          // slot size in extents and staging
	extentBytes  int64
	stagingBytes int64         // used if the client does not request a size
	ttl          time.Duration // default lease TTL
	sessions     *fakeSessions // nil for a standalone node

	// Fault injection, set by tests.
	corruptResponse func(*kvtierv1.FetchResponse) // if set, edits each fetch response before it is sent
	extentsReleased chan struct{}                 // if set, RAM extents are withheld until it is closed
	helloErr        error                         // if set, Attach fails with this error
	onRead          func(context.Context)         // if set, called when ReadPages starts
	hangReserve     atomic.Bool                   // Reserve allocates slots but never responds
	hungReserves    atomic.Int64                  // number of calls whose response hangReserve has withheld
	hangFetch       atomic.Bool                   // a fetch blocks its Attach stream
	overloaded      atomic.Bool                   // Commit fails with a retry delay
	stopping        atomic.Bool                   // calls fail with ErrUnknownAttachment, as during shutdown
	networkGate     gate                          // closed while the node is frozen

	// Created by listenAndServe and shut down by stop.
	server     *grpc.Server
	fdListener *shm.Listener // the socket over which extent file descriptors are passed
	serving    sync.WaitGroup
	ctx        context.Context
	cancelCtx  context.CancelFunc

	mu          sync.Mutex // guards the fields below
	lastExtent  paging.ExtentID
	lastLease   uint64
	lastTicket  uint64
	attachments map[shm.AttachmentID]*fakeAttachment
	namespaces  map[paging.NamespaceID]*paging.Namespace
	extents     []*fakeExtent
	pages       map[pageKey]*storedPage
	conns       []net.Conn

	// What clients have sent, recorded for tests to inspect.
	previousAttachments [][]byte // the previous_attachment field of each Hello
	releasedLeases      []uint64
	revokedLeases       []uint64 // leases whose revocation the client acknowledged
	renewedLeases       []uint64
	fdConnsClosed       int // fd sockets closed by clients
}

// pageKey identifies one page: one part of one block.
type pageKey struct {
	ns   paging.NamespaceID
	hash paging.BlockHash
	part int
}

// storedPage is a committed page: its slot descriptor and the slot's bytes.
type storedPage struct {
	slot paging.Slot
	mem  []byte
}

// fakeExtent is a shared-memory file divided into slots of equal size.
type fakeExtent struct {
	id   paging.ExtentID
	mem  *shm.Memory
	free []uint64 // offsets of the unused slots
}

// fakeAttachment is the node's state for one attached client.
type fakeAttachment struct {
	id      shm.AttachmentID
	node    *fakeNode
	stream  grpc.BidiStreamingServer[kvtierv1.AttachRequest, kvtierv1.AttachResponse]
	sendMu  sync.Mutex // serializes sends on stream and fdConn
	fdConn  *shm.FDConn
	staging *fakeExtent

	// The fields below are guarded by node.mu.
	extentsSent  int                         // how many of node.extents the client has received
	leases       map[uint64][]pageKey        // the pages of each lease, by lease ID
	lostLeases   map[uint64]bool             // leases with a slot that reuseSlot overwrote
	reservations map[string]*fakeReservation // by reservation token
}

// fakeReservation holds the staging slots reserved by one Reserve call. Its slices have one element
// per reserved row.
type fakeReservation struct {
	keys        [][]pageKey
	slots       [][]paging.Slot
	uncommitted []bool
	deadline    time.Time
}

// newFakeNode returns a node that is not yet started, so that the test can configure it. The node
// is destroyed when the test ends.
func newFakeNode(t testing.TB) *fakeNode {
	t.Helper()
	n, err := createFakeNode()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(n.destroy)
	return n
}

// createFakeNode is newFakeNode for examples, which have no testing.TB. The caller must call
// destroy.
func createFakeNode() (*fakeNode, error) {
	dir, err := os.MkdirTemp("", "kvc") // short: a socket path has at most 107 bytes
	if err != nil {
		return nil, err
	}

	port, err := loopback.Reserve()
	if err != nil {
		return nil, err
	}
	return &fakeNode{
		dir: dir, socket: filepath.Join(dir, "s"), port: port, address: port.Address.String(),
		slotBytes: 16 << 10, extentBytes: 1 << 20, stagingBytes: 1 << 20, ttl: time.Minute,
	}, nil
}

// destroy stops the node and releases its port and directory.
func (n *fakeNode) destroy() {
	n.stop()
	n.port.Close()
	os.RemoveAll(n.dir)
}

// startFakeNode returns a running node with the default settings.
func startFakeNode(t testing.TB) *fakeNode {
	t.Helper()
	n := newFakeNode(t)
	n.start(t)
	return n
}

// start calls listenAndServe and fails the test on error.
func (n *fakeNode) start(t testing.TB) {
	t.Helper()
	if err := n.listenAndServe(); err != nil {
		t.Fatal(err)
	}
}

func (n *fakeNode) listenAndServe() error {
	n.mu.Lock()
	n.attachments = map[shm.AttachmentID]*fakeAttachment{}
	n.namespaces = map[paging.NamespaceID]*paging.Namespace{}
	n.pages = map[pageKey]*storedPage{}
	n.mu.Unlock()

	n.ctx, n.cancelCtx = context.WithCancel(context.Background())
	n.server = grpc.NewServer(
		grpc.KeepaliveParams(wire.ServerKeepalive()), grpc.KeepaliveEnforcementPolicy(wire.ServerEnforcement()),
		grpc.InitialWindowSize(1<<20), grpc.InitialConnWindowSize(1<<20), grpc.WaitForHandlers(true),
	)
	kvtierv1.RegisterPagesServiceServer(n.server, n)
	if n.sessions != nil {
		kvtierv1.RegisterSessionsServiceServer(n.server, n.sessions)
	}

	unix, err := net.Listen("unix", n.socket)
	if err != nil {
		return err
	}

	tcp, err := net.Listen("tcp", n.address)
	if err != nil {
		return err
	}

	if n.fdListener, err = shm.ListenFD(filepath.Join(n.dir, "fd"), 0o600, -1); err != nil {
		return err
	}

	n.serving.Go(func() { n.server.Serve(freezableListener{unix, n}) })
	n.serving.Go(func() { n.server.Serve(freezableListener{tcp, n}) })
	n.serving.Go(n.acceptFDConns)
	return nil
}

// stop simulates a crash by breaking every connection.
func (n *fakeNode) stop() {
	if n.server == nil {
		return
	}

	n.unfreeze()
	n.cancelCtx()
	n.fdListener.Close()
	n.server.Stop()
	n.mu.Lock()
	for _, a := range n.attachments {
		if a.fdConn != nil {
			a.fdConn.Close()
		}
	}
	n.mu.Unlock()

	n.serving.Wait()
	for _, a := range n.attachments {
		a.staging.mem.Close()
	}

	for _, e := range n.extents {
		e.mem.Close()
	}
	n.extents = nil
	n.server = nil
}

// acceptFDConns serves the fd socket until the node stops.
func (n *fakeNode) acceptFDConns() {
	for {
		fdConn, err := n.fdListener.Accept()
		if err != nil {
			return
		}
		n.serving.Go(func() { n.serveFDConn(fdConn) })
	}
}

// serveFDConn sends a client the file descriptors of its staging memory and of the RAM extents. It
// removes the attachment when the client closes the connection.
func (n *fakeNode) serveFDConn(fdConn *shm.FDConn) {
	defer fdConn.Close()

	// The client's first message identifies its attachment.
	id, err := fdConn.RecvHello(n.ctx, time.Minute)
	if err != nil {
		return
	}

	n.mu.Lock()
	a := n.attachments[id]
	if a != nil {
		a.fdConn = fdConn
	}

	released := n.extentsReleased
	n.mu.Unlock()
	if a == nil {
		return
	}

	// Staging is sent at once. A test may delay the RAM extents.
	staging := shm.Extent{ID: a.staging.id, Kind: shm.KindStaging, Bytes: a.staging.mem.Size(), FD: a.staging.mem.FD()}
	if err := fdConn.SendExtents(n.ctx, []shm.Extent{staging}); err != nil {
		return
	}
	if released != nil {
		select {
		case <-released:
		case <-n.ctx.Done():
		}
	}

	n.sendExtents(a)
	if err := fdConn.Wait(n.ctx, nil); err == nil {
		n.mu.Lock()
		n.fdConnsClosed++
		delete(n.attachments, id)
		a.staging.mem.Close()
		n.mu.Unlock()
	}
}

// sendExtents sends the extents that the attachment does not have yet.
func (n *fakeNode) sendExtents(a *fakeAttachment) {
	a.sendMu.Lock()
	defer a.sendMu.Unlock()

	n.mu.Lock()
	var out []shm.Extent
	if a.fdConn != nil {
		for _, e := range n.extents[a.extentsSent:] {
			out = append(out, shm.Extent{ID: e.id, Kind: shm.KindRAM, Bytes: e.mem.Size(), FD: e.mem.FD()})
		}
		a.extentsSent = len(n.extents)
	}
	n.mu.Unlock()

	if len(out) > 0 {
		a.fdConn.SendExtents(n.ctx, out)
	}
}

// allocLocked returns the extent and offset of a free slot. It adds an extent if all are full.
func (n *fakeNode) allocLocked() (*fakeExtent, uint64, error) {
	for _, e := range n.extents {
		if last := len(e.free) - 1; last >= 0 {
			offset := e.free[last]
			e.free = e.free[:last]
			return e, offset, nil
		}
	}

	mem, err := shm.CreateExtent("kvtier-client-test", n.extentBytes, shm.Options{NUMANode: -1})
	if err != nil {
		return nil, 0, err
	}

	n.lastExtent++
	e := &fakeExtent{id: n.lastExtent, mem: mem}
	e.free = n.slotOffsets(shm.GenTableBytes(n.extentBytes), n.extentBytes)
	n.extents = append(n.extents, e)
	return n.allocLocked()
}

// slotOffsets returns the offsets of the slots that fit in the byte range [start, end).
func (n *fakeNode) slotOffsets(start, end int64) []uint64 {
	var offsets []uint64
	for offset := start; offset+n.slotBytes <= end; offset += n.slotBytes {
		offsets = append(offsets, uint64(offset))
	}
	return offsets
}

// reuseSlot simulates giving a page's slot to another page while it is still leased. It increments
// the slot's generation, overwrites its bytes and marks the affected leases as lost.
func (n *fakeNode) reuseSlot(key pageKey) {
	n.mu.Lock()
	defer n.mu.Unlock()

	p := n.pages[key]
	e := n.extentByID(p.slot.Extent)
	shm.GenerationsOf(e.mem.Bytes()).Increment(p.slot.Offset)
	for i := range p.mem {
		p.mem[i] ^= 0xff
	}

	delete(n.pages, key)
	for _, a := range n.attachments {
		for id, keys := range a.leases {
			if slices.Contains(keys, key) {
				a.lostLeases[id] = true
			}
		}
	}
}

// extentByID returns the RAM extent with the given ID, which must exist.
func (n *fakeNode) extentByID(id paging.ExtentID) *fakeExtent {
	i := slices.IndexFunc(n.extents, func(e *fakeExtent) bool { return e.id == id })
	return n.extents[i]
}

// Attach implements the Attach RPC. It answers the client's Hello with a Welcome, and then handles
// requests until the stream ends.
func (n *fakeNode) Attach(stream grpc.BidiStreamingServer[kvtierv1.AttachRequest, kvtierv1.AttachResponse]) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}

	hello := first.GetHello()
	if n.helloErr != nil {
		return kvstatus.Status(n.helloErr)
	}
	if hello.GetProtocolVersion() != wire.ProtocolVersion {
		return kvstatus.Status(fmt.Errorf("protocol %d: %w", hello.GetProtocolVersion(), paging.ErrIncompatible))
	}

	// Create the attachment and its staging memory.
	a := &fakeAttachment{
		node: n, stream: stream,
		leases: map[uint64][]pageKey{}, lostLeases: map[uint64]bool{}, reservations: map[string]*fakeReservation{},
	}

	rand.Read(a.id[:])
	stagingBytes := n.stagingBytes
	if hello.GetStagingBytes() > 0 {
		stagingBytes = int64(hello.GetStagingBytes())
	}

	mem, err := shm.CreateStaging("kvtier-client-test", stagingBytes)
	if err != nil {
		return err
	}

	n.mu.Lock()
	n.previousAttachments = append(n.previousAttachments, hello.GetPreviousAttachment())
	n.lastExtent++
	a.staging = &fakeExtent{id: n.lastExtent, mem: mem}
	a.staging.free = n.slotOffsets(0, stagingBytes)

	n.attachments[a.id] = a
	welcome := &kvtierv1.Welcome{
		Attachment:      a.id[:],
		ProtocolVersion: wire.ProtocolVersion,
		Node:            make([]byte, 16),
		FdSocket:        filepath.Join(n.dir, "fd"),
		Tenant:          testTenant,
		LeaseTtl:        durationpb.New(n.ttl),
	}
	n.mu.Unlock()

	err = a.send(&kvtierv1.AttachResponse{
		RequestId: first.GetRequestId(),
		Message:   &kvtierv1.AttachResponse_Welcome{Welcome: welcome},
	})
	if err != nil {
		return err
	}

	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := a.handleRequest(req); err != nil {
			return err
		}
	}
}

// send writes a message to the client's Attach stream.
func (a *fakeAttachment) send(m *kvtierv1.AttachResponse) error {
	a.sendMu.Lock()
	defer a.sendMu.Unlock()
	return a.stream.Send(m)
}

// handleRequest handles one request from the Attach stream. An error ends the stream.
func (a *fakeAttachment) handleRequest(req *kvtierv1.AttachRequest) error {
	reply := &kvtierv1.AttachResponse{RequestId: req.GetRequestId()}
	var err error
	switch msg := req.GetMessage().(type) {
	case *kvtierv1.AttachRequest_Fetch:
		if a.node.hangFetch.Load() {
			<-a.stream.Context().Done()
			return nil
		}
		if a.node.stopping.Load() {
			err = paging.ErrUnknownAttachment
			break
		}
		var resp *kvtierv1.FetchResponse
		resp, err = a.node.fetch(a, msg.Fetch)
		reply.Message = &kvtierv1.AttachResponse_Fetch{Fetch: resp}
	case *kvtierv1.AttachRequest_Release:
		reply.Message = &kvtierv1.AttachResponse_Release{Release: a.release(msg.Release)}
	case *kvtierv1.AttachRequest_Renew:
		reply.Message = &kvtierv1.AttachResponse_Renew{Renew: a.renew(msg.Renew)}
	case *kvtierv1.AttachRequest_Abort:
		a.abort(msg.Abort.GetReservation())
	case *kvtierv1.AttachRequest_Revoked:
		a.node.mu.Lock()
		a.node.revokedLeases = append(a.node.revokedLeases, msg.Revoked.GetLeaseIds()...)
		for _, id := range msg.Revoked.GetLeaseIds() {
			delete(a.leases, id)
		}
		a.node.mu.Unlock()
	default:
		return kvstatus.Status(paging.ErrInvalid)
	}

	// A request without an ID expects no reply.
	if req.GetRequestId() == 0 {
		return nil
	}
	if err != nil {
		reply.Message = &kvtierv1.AttachResponse_Error{Error: kvstatus.Detail(err)}
	}
	return a.send(reply)
}

// revokeAllLeases sends every client a revocation of all its leases, as an operator would.
func (n *fakeNode) revokeAllLeases() {
	n.mu.Lock()
	leaseIDs := map[*fakeAttachment][]uint64{}
	for _, a := range n.attachments {
		leaseIDs[a] = slices.Collect(maps.Keys(a.leases))
	}
	n.mu.Unlock()

	for a, ids := range leaseIDs {
		a.send(&kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Revocation{
			Revocation: &kvtierv1.Revocation{
				LeaseIds: ids,
			},
		}})
	}
}

// release ends the requested leases and reports which of them were lost.
func (a *fakeAttachment) release(r *kvtierv1.ReleaseRequest) *kvtierv1.ReleaseResponse {
	a.node.mu.Lock()
	defer a.node.mu.Unlock()

	resp := &kvtierv1.ReleaseResponse{}
	for _, id := range r.GetLeaseIds() {
		if a.lostLeases[id] {
			resp.Lost = append(resp.Lost, id)
		}
		delete(a.leases, id)
		a.node.releasedLeases = append(a.node.releasedLeases, id)
	}
	return resp
}

// renew records the renewals and reports the leases that the attachment does not hold.
func (a *fakeAttachment) renew(r *kvtierv1.RenewRequest) *kvtierv1.RenewResponse {
	a.node.mu.Lock()
	defer a.node.mu.Unlock()
	resp := &kvtierv1.RenewResponse{}
	for _, id := range r.GetLeaseIds() {
		if _, held := a.leases[id]; !held {
			resp.Unknown = append(resp.Unknown, id)
		}
		a.node.renewedLeases = append(a.node.renewedLeases, id)
	}
	return resp
}

// leaseCount returns the total number of leases.
func (n *fakeNode) leaseCount() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	sum := 0
	for _, a := range n.attachments {
		sum += len(a.leases)
	}
	return sum
}

// gate blocks callers of waitUntilOpen while it is closed. The zero value is open.
type gate struct {
	mu     sync.Mutex
	opened chan struct{} // nil while the gate is open; closed to wake the waiters
}

func (g *gate) close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.opened == nil {
		g.opened = make(chan struct{})
	}
}

func (g *gate) open() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.opened != nil {
		close(g.opened)
		g.opened = nil
	}
}

func (g *gate) waitUntilOpen() {
	g.mu.Lock()
	opened := g.opened
	g.mu.Unlock()
	if opened != nil {
		<-opened
	}
}

// freezableListener records accepted connections for closeGRPCConns, and blocks while the node is
// frozen.
type freezableListener struct {
	net.Listener
	node *fakeNode
}

func (l freezableListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	l.node.networkGate.waitUntilOpen()
	l.node.mu.Lock()
	defer l.node.mu.Unlock()
	l.node.conns = append(l.node.conns, conn)
	return freezableConn{conn, &l.node.networkGate}, nil
}

// freeze simulates a stopped process: connections stay open, but the node reads nothing from them.
func (n *fakeNode) freeze() { n.networkGate.close() }

// unfreeze resumes a frozen node.
func (n *fakeNode) unfreeze() { n.networkGate.open() }

// closeGRPCConns breaks every gRPC connection but leaves the fd sockets open.
func (n *fakeNode) closeGRPCConns() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, conn := range n.conns {
		conn.Close()
	}
	n.conns = nil
}

// freezableConn is a connection whose reads do not return while gate is closed.
type freezableConn struct {
	net.Conn
	gate *gate
}

func (c freezableConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.gate.waitUntilOpen()
	return n, err
}
