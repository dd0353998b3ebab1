package server_test

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

const (
	tokenA        = "the-token-of-tenant-a"
	tokenB        = "the-token-of-tenant-b"
	tokenOperator = "the-token-of-operators"
	tokenReadOnly = "the-token-to-look-only"
)

// twoTenantsConfig configures a node with tenant a, which has a RAM quota, and tenant b, which also
// has an operator and a read-only token.
func twoTenantsConfig(t testing.TB) config.Config {
	t.Helper()
	cfg := servertest.Config(t)
	cfg.Tenants = []config.Tenant{
		{Name: "a", Tokens: []config.Token{{Secret: tokenA}}, RAMBytes: 8 << 20},
		{
			Name: "b",
			Tokens: []config.Token{
				{Secret: tokenB},
				{Name: "on-call", Secret: tokenOperator, Role: "operator"},
				{Secret: tokenReadOnly, Role: "read-only"},
			},
		},
	}
	return cfg
}

// Tenant B cannot see or use A's namespaces, blocks, leases, reservations or tokens, and none of
// A's data is in memory that B can map.
func TestTenantIsolation(t *testing.T) {
	t.Parallel()
	n := startNode(t, twoTenantsConfig(t))
	engineA := n.attachRaw(t, tokenA, &kvtierv1.Hello{})
	engineB := n.attachRaw(t, tokenB, &kvtierv1.Hello{})
	nsA := engineA.register(4096, onePart)
	nsB := engineB.register(4096, onePart)
	if bytes.Equal(nsA, nsB) {
		t.Fatal("two tenants share a namespace")
	}

	hashes := blockHashes(0, 64)
	engineA.put(nsA, hashes)
	lease := engineA.fetch(nsA, hashes, time.Minute)
	reservation := engineA.reserve(nsA, blockHashes(1000, 1), time.Minute)
	engineB.put(nsB, blockHashes(2000, 64))

	// To B, A's namespace is indistinguishable from an unknown one.
	unknownNS := bytes.Repeat([]byte{7}, 32)
	errorText := func(ns []byte) string {
		_, err := engineB.pages.Lookup(engineB.ctx,
			&kvtierv1.LookupRequest{NamespaceId: ns, BlockHashes: packHashes(hashes)})
		if err := kvstatus.Err(err); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("lookup: %v, want unknown namespace", err)
		}

		_, locateErr := kvtierv1.NewClusterServiceClient(engineB.conn).Locate(engineB.ctx,
			&kvtierv1.LocateRequest{NamespaceId: ns, BlockHashes: packHashes(hashes)})
		if err := kvstatus.Err(locateErr); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("locate: %v, want unknown namespace", err)
		}
		return strings.ReplaceAll(errors.Join(err, locateErr).Error(), paging.NamespaceID(ns).Short(), "X")
	}

	if foreignErr, unknownErr := errorText(nsA), errorText(unknownNS); foreignErr != unknownErr {
		t.Errorf("error for A's namespace is %q, want the same as for an unknown one: %q", foreignErr, unknownErr)
	}

	// The same hashes miss in B's own namespace.
	res, err := engineB.pages.Lookup(engineB.ctx,
		&kvtierv1.LookupRequest{NamespaceId: nsB, BlockHashes: packHashes(hashes)})
	if err != nil || res.GetUsableBlocks() != 0 ||
		bytes.Contains(res.GetTiers(), []byte{byte(kvtierv1.Tier_TIER_RAM)}) {
		t.Errorf("lookup of A's hashes in B's namespace = %v, %v; want only misses", res, err)
	}

	// B can neither look up nor drop A's blocks.
	_, lookupErr := engineB.pages.Lookup(engineB.ctx,
		&kvtierv1.LookupRequest{NamespaceId: nsA, BlockHashes: packHashes(hashes)})
	_, dropErr := engineB.pages.Drop(engineB.ctx,
		&kvtierv1.DropRequest{NamespaceId: nsA, BlockHashes: packHashes(hashes)})
	for what, err := range map[string]error{"lookup": lookupErr, "drop": dropErr} {
		if !errors.Is(kvstatus.Err(err), paging.ErrUnknownNamespace) {
			t.Errorf("%s of A's blocks: got %v, want ErrUnknownNamespace", what, err)
		}
	}

	// B tries to use A's attachment, lease and reservation IDs.
	_, err = engineB.pages.Reserve(engineB.ctx,
		&kvtierv1.ReserveRequest{Attachment: engineA.id, NamespaceId: nsA, BlockHashes: packHashes(hashes)})
	if !errors.Is(kvstatus.Err(err), paging.ErrUnknownAttachment) {
		t.Errorf("reserve with A's attachment: got %v, want ErrUnknownAttachment", err)
	}

	engineB.release(lease.GetLeaseId())
	if m := n.Metrics(); m.Leases != 1 {
		t.Errorf("B released A's lease: %d held", m.Leases)
	}
	_, err = engineB.pages.Commit(engineB.ctx,
		&kvtierv1.CommitRequest{Attachment: engineB.id, Reservation: reservation.GetReservation()})
	if !errors.Is(kvstatus.Err(err), paging.ErrNotFound) {
		t.Errorf("commit of A's reservation: got %v, want ErrNotFound", err)
	}

	// B tries the same IDs in the Reserve that goes with a commit of its own.
	own := engineB.reserve(nsB, blockHashes(3000, 1), time.Minute).GetReservation()
	for want, next := range map[error]*kvtierv1.ReserveRequest{
		paging.ErrUnknownAttachment: {Attachment: engineA.id, NamespaceId: nsB, BlockHashes: packHashes(hashes)},
		paging.ErrUnknownNamespace:  {Attachment: engineB.id, NamespaceId: nsA, BlockHashes: packHashes(hashes)},
	} {
		_, err = engineB.pages.Commit(engineB.ctx,
			&kvtierv1.CommitRequest{Attachment: engineB.id, Reservation: own, Next: next})
		if !errors.Is(kvstatus.Err(err), want) {
			t.Errorf("commit that reserves with A's IDs: got %v, want %v", err, want)
		}
	}

	// Neither tenant's pages are in memory that the other can map.
	checkNotMapped(t, engineB, expectedPage(4096, hashes[0], 0)[:64])
	checkNotMapped(t, engineA, expectedPage(4096, blockHashes(2000, 1)[0], 0)[:64])
	if !bytes.Contains(mappedMemory(t, engineA), expectedPage(4096, hashes[0], 0)[:64]) {
		t.Error("test is ineffective: the scan does not find A's own data")
	}
}

// mappedMemory returns a copy of all shared memory that an engine has mapped.
func mappedMemory(t testing.TB, e *rawEngine) []byte {
	t.Helper()

	// Read one of the tenant's own pages, so that its RAM extent is mapped.
	lease := e.fetch(e.register(4096, onePart), blockHashes(storedBlockNumber(e), 1), time.Minute)
	e.slotBytes(e.decodeSlots(lease.GetSlots())[0])

	var all []byte
	for _, m := range e.mapped {
		all = append(all, m.Bytes()...)
	}
	return all
}

// storedBlockNumber returns the number of a block that the engine's tenant stored in TestTenantIsolation.
func storedBlockNumber(e *rawEngine) int {
	if e.token == tokenB {
		return 2000
	}
	return 0
}

// checkNotMapped fails the test if secret occurs in any memory that the engine can map.
func checkNotMapped(t testing.TB, e *rawEngine, secret []byte) {
	t.Helper()
	if bytes.Contains(mappedMemory(t, e), secret) {
		t.Error("another tenant's data is in the engine's mapped memory")
	}
}

// The fd socket, which hands out shared memory, closes a connection that names an unknown
// attachment.
func TestFDConnNeedsTheAttachment(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	fdConn, err := shm.DialFD(t.Context(), n.Config.FDSocket)
	if err != nil {
		t.Fatal(err)
	}
	defer fdConn.Close()

	if err := fdConn.SendHello(t.Context(), shm.AttachmentID{1, 2, 3}); err != nil {
		t.Fatal(err)
	}
	if _, err := fdConn.RecvExtents(t.Context()); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("fd socket with an unknown attachment: %v, want it closed", err)
	}
	testutil.Eventually(t, "the refusal is counted", func() bool { return n.Metrics().FDConnsRefused == 1 })
}

// A tenant whose whole quota is leased cannot store more. Other tenants still can.
func TestTenantQuota(t *testing.T) {
	t.Parallel()
	n := startNode(t, twoTenantsConfig(t))
	a := n.attachRaw(t, tokenA, &kvtierv1.Hello{})
	b := n.attachRaw(t, tokenB, &kvtierv1.Hello{})
	nsA := a.register(256<<10, onePart)
	nsB := b.register(256<<10, onePart)
	var outcome byte
	for block := 0; block < 100 && outcome == 0; block++ {
		hashes := blockHashes(block, 1)
		if o := a.put(nsA, hashes)[0]; o != committed {
			outcome = o
			break
		}
		a.fetch(nsA, hashes, time.Minute)
	}

	if want := byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_OVER_QUOTA); outcome != want {
		t.Errorf("write by a tenant whose whole quota is leased: got outcome %d, want %d", outcome, want)
	}
	if o := b.put(nsB, blockHashes(0, 1)); !bytes.Equal(o, []byte{committed}) {
		t.Errorf("write by another tenant: got outcomes %v, want committed", o)
	}
}

// tryAttach attaches an engine and returns the error. The stream stays open until the test ends.
func (n testNode) tryAttach(t testing.TB, token string, hello *kvtierv1.Hello) error {
	t.Helper()
	hello.ProtocolVersion = wire.ProtocolVersion
	stream, err := kvtierv1.NewPagesServiceClient(dialRaw(t, n.Config.Socket, token)).Attach(t.Context())
	if err == nil {
		err = stream.Send(&kvtierv1.AttachRequest{RequestId: 1, Message: &kvtierv1.AttachRequest_Hello{Hello: hello}})
	}
	if err == nil {
		_, err = stream.Recv()
	}
	return kvstatus.Err(err)
}

// One tenant cannot use up all attachments or all staging memory.
func TestTenantCannotTakeAllAttachments(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		staging uint64
		want    error
	}{"staging": {1 << 40, paging.ErrNoSpace}, "attachments": {4096, paging.ErrUnavailable}} {
		t.Run(name, func(t *testing.T) {
			cfg := twoTenantsConfig(t)
			cfg.MaxAttachments = 16
			n := startNode(t, cfg)
			var err error
			for range cfg.MaxAttachments + 1 {
				if err = n.tryAttach(t, tokenA, &kvtierv1.Hello{StagingBytes: c.staging}); err != nil {
					break
				}
			}

			if !errors.Is(err, c.want) {
				t.Errorf("tenant A attaching beyond its share: %v, want %v", err, c.want)
			}
			b := n.attachRaw(t, tokenB, &kvtierv1.Hello{})
			b.put(b.register(4096, onePart), blockHashes(0, 4))
		})
	}
}

// One tenant's blocked calls cannot use up max-calls-in-flight. The test blocks uploads by never
// sending their header.
func TestTenantCannotTakeAllCalls(t *testing.T) {
	t.Parallel()
	cfg := twoTenantsConfig(t)
	cfg.MaxCallsInFlight = 12
	node := startNode(t, cfg)
	engineA := node.attachRaw(t, tokenA, &kvtierv1.Hello{})
	engineB := node.attachRaw(t, tokenB, &kvtierv1.Hello{})
	nsB := engineB.register(4096, onePart)

	// Each of these uploads is either refused or blocks until the test ends. Without a deadline, it would be invalid.
	ctx, cancel := context.WithTimeout(t.Context(), wire.MaxPageStreamDuration)
	defer cancel()
	for range 2 * cfg.MaxCallsInFlight {
		must(engineA.pages.WritePages(ctx))
	}

	testutil.Eventually(t, "tenant A reaches its call limit", func() bool { return node.Metrics().RPC.Refused > 0 })
	for range 20 {
		_, err := engineB.pages.Lookup(engineB.ctx,
			&kvtierv1.LookupRequest{NamespaceId: nsB, BlockHashes: packHashes(blockHashes(0, 4))})
		if err != nil {
			t.Fatalf("lookup of tenant B: %v", err)
		}
	}
}
