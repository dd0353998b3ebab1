package server_test

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// These tests cover how leases and attachments end. An attachment is a local engine's connection to
// its node, and consists of a gRPC stream and an fd socket, which passes shared memory descriptors.
// If only the stream closes, the engine may still be reading its pages. The attachment is then
// quarantined: its leased pages stay pinned until the fd socket closes too.

func TestReleaseIsIdempotent(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := e.register(4096, onePart)
	hashes := blockHashes(0, 8)
	e.put(ns, hashes)
	l := e.fetch(ns, hashes, time.Minute)
	for round := range 3 {
		if lost := e.release(l.GetLeaseId()); len(lost) > 0 {
			t.Errorf("release %d: lost %v", round, lost)
		}
		if m := n.Metrics(); m.Leases != 0 || m.LeasedBytes != 0 || m.Hierarchy.LeasedBytes != 0 {
			t.Errorf("release %d: %d leases, %d and %d bytes leased; want none",
				round, m.Leases, m.LeasedBytes, m.Hierarchy.LeasedBytes)
		}
	}
}

// An overdue lease is counted and revoked, but its pages stay pinned until the client confirms.
func TestOverdueLeaseIsRevokedNotFreed(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := engine.register(4096, onePart)
	hashes := blockHashes(0, 1)
	engine.put(ns, hashes)
	lease := engine.fetch(ns, hashes, time.Millisecond)
	var revoked []uint64
	for len(revoked) == 0 {
		msg, err := engine.stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		revoked = msg.GetRevocation().GetLeaseIds()
	}

	if stats := node.Metrics(); revoked[0] != lease.GetLeaseId() || stats.OverdueLeases != 1 || stats.Leases != 1 ||
		stats.Hierarchy.LeasedBytes == 0 {
		t.Errorf("revoked %v, want lease %d; %d overdue of %d leases with %d bytes, want 1 of 1 still pinned",
			revoked, lease.GetLeaseId(), stats.OverdueLeases, stats.Leases, stats.Hierarchy.LeasedBytes)
	}

	err := engine.stream.Send(
		&kvtierv1.AttachRequest{
			Message: &kvtierv1.AttachRequest_Revoked{Revoked: &kvtierv1.Revoked{LeaseIds: revoked}},
		},
	)
	if err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the lease ends",
		func() bool { stats := node.Metrics(); return stats.Leases == 0 && stats.Hierarchy.LeasedBytes == 0 })
}

// churnRAM writes totalBytes of new blocks, to evict everything that is evictable.
func churnRAM(t testing.TB, e *rawEngine, ns []byte, bytesPerBlock, totalBytes int) {
	t.Helper()
	for first := 0; first < totalBytes/bytesPerBlock; first += 8 {
		hashes := blockHashes(1<<20+first, 8)
		for len(hashes) > 0 {
			// Retry from the first block that did not fit in the engine's staging memory.
			outcomes := e.put(ns, hashes)
			handled := len(outcomes)
			if i := bytes.IndexByte(outcomes, stagingFull); i >= 0 {
				handled = i
			}
			e.put(ns, hashes[:handled]) // a second use, so that they displace reused blocks too
			hashes = hashes[handled:]
		}
	}
}

// If the stream breaks while the process is alive, its reservations are freed but its leased pages
// stay intact until the fd socket closes.
func TestStreamBreaksWhileProcessLives(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{Engine: "broken"})
	other := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := engine.register(64<<10, onePart)
	hashes := blockHashes(0, 16)
	engine.put(ns, hashes)
	engine.reserve(ns, blockHashes(100, 1), time.Minute)
	lease := engine.fetch(ns, hashes, time.Millisecond)
	slots := engine.decodeSlots(lease.GetSlots())
	engine.slotBytes(slots[0]) // map the extent
	engine.conn.Close()
	testutil.Eventually(t, "the node notices the broken stream",
		func() bool { return node.Metrics().OrphanedClients == 1 })
	if stats := node.Metrics(); stats.Leases != 1 || stats.Reservations != 0 {
		t.Errorf("%d leases and %d reservations in quarantine, want 1 and 0", stats.Leases, stats.Reservations)
	}

	// The broken attachment's reservation is freed, but its leased pages survive eviction pressure.
	testutil.Eventually(t, "another engine can write the reserved block",
		func() bool { return bytes.Equal(other.put(ns, blockHashes(100, 1)), []byte{committed}) })
	churnRAM(t, other, ns, 64<<10, 64<<20)
	for i, slot := range slots {
		if !bytes.Equal(engine.slotBytes(slot), expectedPage(64<<10, hashes[i], 0)) {
			t.Errorf("page %d changed in quarantine", i)
		}
	}

	// The attachment is unusable, even from a new connection.
	newClient := kvtierv1.NewPagesServiceClient(dialRaw(t, node.Config.Socket, noToken))
	_, err := newClient.Reserve(
		t.Context(),
		&kvtierv1.ReserveRequest{Attachment: engine.id, NamespaceId: ns, BlockHashes: packHashes(hashes)},
	)
	if !errors.Is(kvstatus.Err(err), paging.ErrUnknownAttachment) {
		t.Errorf("reserve by a quarantined attachment: got %v, want ErrUnknownAttachment", err)
	}

	engine.fdConn.Close()
	testutil.Eventually(t, "the quarantine ends",
		func() bool { stats := node.Metrics(); return stats.Leases == 0 && stats.OrphanedClients == 0 })
}

// A client can end the quarantine of its previous attachment by reattaching. Another tenant cannot.
func TestReattachEndsQuarantine(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.Tenants = []config.Tenant{
		{Name: "a", Tokens: []config.Token{{Secret: tokenA}}},
		{Name: "b", Tokens: []config.Token{{Secret: tokenB}}},
	}

	n := startNode(t, cfg)
	e := n.attachRaw(t, tokenA, &kvtierv1.Hello{})
	ns := e.register(4096, onePart)
	e.put(ns, blockHashes(0, 1))
	e.fetch(ns, blockHashes(0, 1), time.Minute)
	if err := e.stream.CloseSend(); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the attachment is quarantined", func() bool { return n.Metrics().OrphanedClients == 1 })
	n.attachRaw(t, tokenB, &kvtierv1.Hello{PreviousAttachment: e.id})
	if m := n.Metrics(); m.Leases != 1 {
		t.Errorf("another tenant ended the quarantine: %d leases", m.Leases)
	}
	n.attachRaw(t, tokenA, &kvtierv1.Hello{PreviousAttachment: e.id})
	testutil.Eventually(t, "the quarantine ends", func() bool { return n.Metrics().Leases == 0 })
}

// By closing the fd socket, an engine promises to read no more pages. That ends its attachment.
func TestClosingFDConnEndsAttachment(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := e.register(4096, onePart)
	e.put(ns, blockHashes(0, 1))
	e.fetch(ns, blockHashes(0, 1), time.Minute)
	e.fdConn.Close()
	var err error
	for err == nil {
		_, err = e.stream.Recv()
	}

	if err := kvstatus.Err(err); !errors.Is(err, paging.ErrUnknownAttachment) {
		t.Errorf("the stream ended with %v, want ErrUnknownAttachment", err)
	}

	testutil.Eventually(t, "nothing is pinned",
		func() bool { m := n.Metrics(); return m.Leases == 0 && m.Attachments == 0 && m.StagingBytes == 0 })
}

// When all RAM is leased, Reserve reports no space instead of waiting.
func TestRAMFullOfLeases(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{StagingBytes: 4 << 20})
	ns := e.register(256<<10, onePart)

	// Store and lease blocks until RAM is full.
	var leases []uint64
	full := false
	for first := 0; !full && first < 1000; first++ {
		hashes := blockHashes(first, 1)
		switch o := e.put(ns, hashes)[0]; o {
		case committed:
			leases = append(leases, e.fetch(ns, hashes, time.Minute).GetLeaseId())
		case noSpace:
			full = true
		default:
			t.Fatalf("block %d: outcome %d", first, o)
		}
	}

	if !full {
		t.Fatal("RAM did not fill up")
	}

	r := &kvtierv1.ReserveRequest{
		Attachment:  e.id,
		NamespaceId: ns,
		BlockHashes: packHashes(blockHashes(5000, 3)),
		Timeout:     durationpb.New(longTimeout),
	}

	var res *kvtierv1.ReserveResponse
	err := runWithoutBlocking(t, func() (err error) {
		res, err = e.pages.Reserve(e.ctx, r)
		return err
	})
	if err != nil || res.GetOutcomes()[0] != noSpace || res.GetOutcomes()[1] != 0 {
		t.Errorf("Reserve with all RAM leased = %v, %v; want no space", res, err)
	}

	e.release(leases...)
	if o := e.put(ns, blockHashes(5000, 1)); !bytes.Equal(o, []byte{committed}) {
		t.Errorf("write after the leases ended: got outcomes %v, want committed", o)
	}
}

// Shutdown notifies all attached engines and does not wait for them.
func TestShutdownNotifiesEngines(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.StagingBytes = 64 << 10
	cfg.ShutdownTimeout = longTimeout
	n := startNode(t, cfg)
	var engines []*rawEngine
	for range 60 {
		engines = append(engines, n.attachRaw(t, noToken, &kvtierv1.Hello{StagingBytes: 4096}))
	}

	if err := runWithoutBlocking(t, n.Stop); err != nil {
		t.Errorf("stop: %v", err)
	}

	for i, e := range engines {
		notified := false
		for {
			m, err := e.stream.Recv()
			if err != nil {
				if err := kvstatus.Err(err); !errors.Is(err, paging.ErrUnavailable) {
					t.Errorf("engine %d: stream ended with %v", i, err)
				}
				break
			}
			notified = notified || m.GetStopping() != nil
		}

		if !notified {
			t.Errorf("engine %d was not notified", i)
		}
	}
}

// Shutdown ends stalled page streams with ErrUnavailable, and still finishes within its timeout.
func TestStopEndsStreams(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.ShutdownTimeout = 8 * time.Second
	cfg.Listen = "127.0.0.1:0"
	n := startNode(t, cfg)
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{StagingBytes: 2 << 20})
	ns := e.register(1<<20, onePart)
	hashes := blockHashes(0, 10)
	for i := range hashes {
		e.put(ns, hashes[i:i+1])
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	// Open streams that read one message and then stall.
	var streams []grpc.ServerStreamingClient[kvtierv1.ReadPagesResponse]
	for range 10 {
		pages := kvtierv1.NewPagesServiceClient(dialTCP(t, n, insecure.NewCredentials(), noToken))
		s, err := pages.ReadPages(ctx, &kvtierv1.ReadPagesRequest{NamespaceId: ns, BlockHashes: packHashes(hashes)})
		if err == nil {
			_, err = s.Recv() // the node then blocks on flow control
		}
		if err != nil {
			t.Fatal(err)
		}
		streams = append(streams, s)
	}

	if err := n.Stop(); err != nil {
		t.Errorf("stop: %v", err)
	}

	for i, s := range streams {
		var err error
		for err == nil {
			_, err = s.Recv()
		}
		if err := kvstatus.Err(err); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("stream %d ended with %v", i, err)
		}
	}
}

// A client reattaches automatically after the node restarts.
func TestClientSurvivesRestart(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(4096, onePart))
	if err != nil {
		t.Fatal(err)
	}

	write(t, c, ns, blockHashes(0, 4))
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}

	restarted := startNode(t, cfg)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()

	testutil.Eventually(t, "the client attaches", func() bool { return restarted.Metrics().Attachments == 1 })
	if err := c.Ready(ctx); err != nil {
		t.Fatal(err)
	}

	l, err := c.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: blockHashes(0, 4)})
	if err != nil || l.UsableBlocks != 0 {
		t.Errorf("RAM-only blocks after a restart: got %d usable, %v; want none", l.UsableBlocks, err)
	}
	write(t, c, ns, blockHashes(0, 4))
}

func TestTwoNodesOnOneSocket(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	startNode(t, cfg)
	_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("second node on the socket: %v, want unavailable", err)
	}
}

// A client may wrongly end its quarantine while it is still reading. It can then detect every
// reused slot, because the node increases a slot's generation counter before reusing it.
func TestSlotReuseChangesGeneration(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	other := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := e.register(enginePageBytes, onePart)
	hashes := blockHashes(0, 16)
	e.put(ns, hashes)
	slots := e.decodeSlots(e.fetch(ns, hashes, time.Minute).GetSlots())
	e.slotBytes(slots[0])                                              // map the extent
	n.attachRaw(t, noToken, &kvtierv1.Hello{PreviousAttachment: e.id}) // wrongly declares that e has stopped reading
	testutil.Eventually(t, "the lease ends", func() bool { return n.Metrics().Leases == 0 })
	churnRAM(t, other, ns, enginePageBytes, 64<<20)

	// Every slot whose contents changed must have a new generation.
	reused := 0
	for i, s := range slots {
		intact := bytes.Equal(e.slotBytes(s), expectedPage(enginePageBytes, hashes[i], 0))
		sameGeneration := shm.GenerationsOf(e.awaitExtent(uint32(s.Extent)).Bytes()).Load(s.Offset) == s.Generation
		if !sameGeneration {
			reused++
		} else if !intact {
			t.Errorf("page %d changed without a new generation", i)
		}
	}

	if reused == 0 {
		t.Error("test is ineffective: no slot was reused")
	}
}
