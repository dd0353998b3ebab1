package server_test

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// selfSignedCert creates a self-signed certificate for 127.0.0.1.
func selfSignedCert(t testing.TB) (config.TLS, *x509.CertPool) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}

	template := &x509.Certificate{
		SerialNumber:          big.NewInt(1),
		Subject:               pkix.Name{CommonName: "node"},
		NotAfter:              time.Now().Add(time.Hour),
		IPAddresses:           []net.IP{net.IPv4(127, 0, 0, 1)},
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}

	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	if err != nil {
		t.Fatal(err)
	}

	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	files := config.TLS{Cert: filepath.Join(dir, "cert.pem"), Key: filepath.Join(dir, "key.pem")}
	certPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	if err := os.WriteFile(files.Cert, certPEM, 0o600); err != nil {
		t.Fatal(err)
	}
	err = os.WriteFile(files.Key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), 0o600)
	if err != nil {
		t.Fatal(err)
	}

	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(certPEM)
	return files, pool
}

// A remote client has the same API, with pages sent over streams.
func TestStreamedClient(t *testing.T) {
	t.Parallel()
	cfg := twoTenantsConfig(t)
	files, pool := selfSignedCert(t)
	cfg.TLS = files
	cfg.Listen = "127.0.0.1:0"
	node := startNode(t, cfg)
	remote, err := client.Open(t.Context(),
		withLongTimeouts(client.Config{Address: node.Addr().String(), TLS: &tls.Config{RootCAs: pool}, Token: tokenA}))
	if err != nil {
		t.Fatal(err)
	}
	defer remote.Close()

	if err := remote.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}

	const pageBytes = 1<<20 + 4096 + 17 // two chunks per page, the second one short
	layout := testNamespace(pageBytes, twoParts)
	ns, err := remote.RegisterNamespace(t.Context(), layout)
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 3)
	for i, outcome := range write(t, remote, ns, hashes) {
		if outcome != client.OutcomeCommitted {
			t.Errorf("block %d: got %v, want committed", i, outcome)
		}
	}

	for i, outcome := range write(t, remote, ns, hashes) {
		if outcome != client.OutcomeExists {
			t.Errorf("second write of block %d: got %v, want exists", i, outcome)
		}
	}

	lease, err := remote.Fetch(t.Context(),
		client.FetchRequest{Namespace: ns, Hashes: append(hashes, blockHashes(50, 1)...)})
	if err != nil || lease.UsableBlocks != 3 || len(lease.Misses) != 1 {
		t.Fatalf("fetch: %+v, %v", lease, err)
	}

	checkLease(t, lease, hashes, twoParts)

	// A local client reads the pages that the remote client wrote, in place.
	local := node.client(t, client.Config{Token: tokenA})
	if _, err := local.RegisterNamespace(t.Context(), layout); err != nil {
		t.Fatal(err)
	}

	lease, err = local.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
	if err != nil || lease.UsableBlocks != 3 {
		t.Fatalf("fetch in place: %+v, %v", lease, err)
	}

	checkLease(t, lease, hashes, twoParts)

	// Pins are released shortly after the last page is sent.
	testutil.Eventually(t, "nothing is pinned", func() bool { return node.Metrics().Hierarchy.PinnedSets == 0 })
	if read := node.Metrics().RPC.ReadPageBytes; read != 3*2*pageBytes {
		t.Errorf("streamed %d page bytes, want those of 3 blocks with 2 parts each", read)
	}
}

// dialTCP opens a gRPC connection to the node's TCP listener. token may be empty.
func dialTCP(t testing.TB, n testNode, creds credentials.TransportCredentials, token string) *grpc.ClientConn {
	t.Helper()
	opts := []grpc.DialOption{grpc.WithTransportCredentials(creds)}
	if token != "" {
		opts = append(opts, grpc.WithPerRPCCredentials(bearer(token)))
	}
	conn, err := grpc.NewClient(n.Addr().String(), opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// Over TCP, the token determines what a caller may do, and a node with a certificate requires TLS.
func TestTCPAuthorization(t *testing.T) {
	t.Parallel()
	cfg := twoTenantsConfig(t)
	files, pool := selfSignedCert(t)
	cfg.TLS = files
	cfg.Listen = "127.0.0.1:0"
	node := startNode(t, cfg)
	secure := credentials.NewTLS(&tls.Config{RootCAs: pool})
	for _, tc := range []struct {
		name          string
		creds         credentials.TransportCredentials
		token         string
		wantLookupErr error // expected from a Lookup in an unknown namespace
		wantStatusErr error // expected from GetStatus
	}{
		{"engine", secure, tokenA, paging.ErrUnknownNamespace, paging.ErrDenied},
		{"operator", secure, tokenOperator, paging.ErrUnknownNamespace, nil},
		{"read-only", secure, tokenReadOnly, paging.ErrDenied, nil},
		{"no token", secure, "", paging.ErrDenied, paging.ErrDenied},
		{"wrong token", secure, tokenA + "x", paging.ErrDenied, paging.ErrDenied},
		{"no tls", insecure.NewCredentials(), tokenA, paging.ErrUnavailable, paging.ErrUnavailable},
	} {
		conn := dialTCP(t, node, tc.creds, tc.token)
		if err := callLookup(t, conn); !errors.Is(err, tc.wantLookupErr) {
			t.Errorf("%s: lookup: %v, want %v", tc.name, err, tc.wantLookupErr)
		}
		if err := callGetStatus(t, conn); !errors.Is(err, tc.wantStatusErr) {
			t.Errorf("%s: status: %v, want %v", tc.name, err, tc.wantStatusErr)
		}
	}

	// Attach needs shared memory, so it works only on the Unix socket.
	conn := dialTCP(t, node, secure, tokenA)
	stream, err := kvtierv1.NewPagesServiceClient(conn).Attach(t.Context())
	if err == nil {
		_, err = stream.Recv()
	}
	if err := kvstatus.Err(err); !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("attach over TCP: got %v, want ErrIncompatible", err)
	}

	// Health checks need no token.
	healthClient := healthv1.NewHealthClient(dialTCP(t, node, secure, noToken))
	health, err := healthClient.Check(t.Context(), &healthv1.HealthCheckRequest{})
	if err != nil || health.GetStatus() != healthv1.HealthCheckResponse_SERVING {
		t.Errorf("health check = %v, %v; want SERVING", health, err)
	}
}

// Unauthenticated health watches do not count against max-calls-in-flight.
func TestHealthStreamsHaveSeparateLimit(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.Listen = "127.0.0.1:0"
	cfg.MaxCallsInFlight = 100
	n := startNode(t, cfg)
	refused := 0
	for range 10 {
		watcher := healthv1.NewHealthClient(dialTCP(t, n, insecure.NewCredentials(), noToken))
		for range 12 {
			s, err := watcher.Watch(t.Context(), &healthv1.HealthCheckRequest{})
			if err == nil {
				_, err = s.Recv()
			}
			if err := kvstatus.Err(err); errors.Is(err, paging.ErrUnavailable) {
				refused++
			} else if err != nil {
				t.Fatal(err)
			}
		}
	}

	if refused != 120-64 {
		t.Errorf("%d of 120 streams were refused, want all but 64", refused)
	}
	if m := n.Metrics(); m.RPC.InFlight != 0 {
		t.Errorf("health streams hold %d call permits", m.RPC.InFlight)
	}
}

// A stalled reader's pages are unpinned at its deadline, and other clients are unaffected.
func TestStalledReaderIsCancelledAtDeadline(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.Listen = "127.0.0.1:0"
	node := startNode(t, cfg)
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{StagingBytes: 4 << 20})
	ns := engine.register(1<<20, onePart)
	hashes := blockHashes(0, 12)
	for i := range hashes {
		engine.put(ns, hashes[i:i+1])
	}

	conn := dialTCP(t, node, insecure.NewCredentials(), noToken)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second) // ample for the header on a busy machine
	defer cancel()

	stream, err := kvtierv1.NewPagesServiceClient(conn).
		ReadPages(ctx, &kvtierv1.ReadPagesRequest{NamespaceId: ns, BlockHashes: packHashes(hashes)})
	if err != nil {
		t.Fatal(err)
	}

	if msg, err := stream.Recv(); err != nil || msg.GetHeader().GetUsableBlocks() != 12 {
		t.Fatalf("header: %v, %v", msg, err)
	}
	if stats := node.Metrics(); stats.Hierarchy.PinnedSets != 1 {
		t.Errorf("%d sets of pages are pinned while streaming, want 1", stats.Hierarchy.PinnedSets)
	}

	// The reader stalls here while a local engine continues.
	for range 20 {
		lease := engine.fetch(ns, hashes, time.Minute)
		engine.release(lease.GetLeaseId())
	}
	<-ctx.Done()
	testutil.Eventually(t, "the pages are unpinned", func() bool { return node.Metrics().Hierarchy.PinnedSets == 0 })
}

// Malformed or truncated uploads never store incorrect data.
func TestBrokenUploads(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.Listen = "127.0.0.1:0"
	node := startNode(t, cfg)
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	const pageBytes = 8192
	ns := engine.register(pageBytes, onePart)
	pages := kvtierv1.NewPagesServiceClient(dialTCP(t, node, insecure.NewCredentials(), noToken))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	// chunk returns a message with data at an offset of a page. sum is the whole page's checksum.
	chunk := func(block, part uint32, offset uint64, data []byte, sum uint64) *kvtierv1.WritePagesRequest {
		return &kvtierv1.WritePagesRequest{Message: &kvtierv1.WritePagesRequest_Chunk{Chunk: &kvtierv1.PageChunk{
			Block: block, Part: part, Offset: offset, Data: data, PageBytes: pageBytes, Checksum: sum,
		}}}
	}

	// upload sends a header and the chunks, and returns the outcome of each block.
	upload := func(hashes []paging.BlockHash, chunks ...*kvtierv1.WritePagesRequest) ([]byte, error) {
		stream, err := pages.WritePages(ctx)
		if err != nil {
			return nil, err
		}

		header := &kvtierv1.WritePagesHeader{NamespaceId: ns, BlockHashes: packHashes(hashes)}
		err = stream.Send(&kvtierv1.WritePagesRequest{Message: &kvtierv1.WritePagesRequest_Header{Header: header}})
		if err != nil {
			return nil, err
		}

		for _, message := range chunks {
			if err := stream.Send(message); err != nil {
				break // the response has the reason
			}
		}
		res, err := stream.CloseAndRecv()
		return res.GetOutcomes(), kvstatus.Err(err)
	}

	hashes := blockHashes(0, 3)
	page := func(i int) []byte { return expectedPage(pageBytes, hashes[i], 0) }
	checksum := func(i int) uint64 { return paging.Checksum(page(i)) }

	// wholePage returns the chunk that carries all of a block's page, with the given checksum.
	wholePage := func(block int, sum uint64) *kvtierv1.WritePagesRequest {
		return chunk(uint32(block), 0 /* part */, 0 /* offset */, page(block), sum)
	}

	// A wrong checksum fails only its own block. Block 2 arrives in two chunks.
	got, err := upload(hashes, wholePage(0, checksum(0)), wholePage(1, checksum(1)+1),
		chunk(2, 0, 0, page(2)[:100], checksum(2)), chunk(2, 0, 100, page(2)[100:], checksum(2)))
	corrupt := byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_CORRUPT)
	if err != nil || !bytes.Equal(got, []byte{committed, corrupt, committed}) {
		t.Errorf("upload with one wrong checksum: got outcomes %v, %v; want only block 1 corrupt", got, err)
	}

	// A malformed sequence of chunks fails the whole upload.
	unstored := blockHashes(10, 2)
	for name, chunks := range map[string][]*kvtierv1.WritePagesRequest{
		"truncated page":       {chunk(0, 0, 0, page(0)[:100], 0)},
		"gap":                  {chunk(0, 0, 0, page(0)[:100], 0), chunk(0, 0, 200, page(0)[200:], 0)},
		"too long":             {chunk(0, 0, 0, page(0)[:100], 0), chunk(0, 0, 100, page(0), 0)},
		"blocks out of order":  {wholePage(1, checksum(1)), wholePage(0, checksum(0))},
		"unknown block":        {chunk(2, 0, 0, page(0), checksum(0))},
		"unknown part":         {chunk(0, 1, 0, page(0), checksum(0))},
		"second header":        {{Message: &kvtierv1.WritePagesRequest_Header{Header: &kvtierv1.WritePagesHeader{}}}},
		"empty chunk":          {chunk(0, 0, 0, nil, 0)},
		"nonzero first offset": {chunk(0, 0, 5, page(0)[5:], 0)},
	} {
		if _, err := upload(unstored, chunks...); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: %v, want invalid", name, err)
		}
	}

	if stats := node.Metrics(); stats.Hierarchy.Reservations != 0 || stats.RPC.CorruptUploads != 1 {
		t.Errorf("%d reservations open and %d corrupt uploads, want 0 and 1",
			stats.Hierarchy.Reservations, stats.RPC.CorruptUploads)
	}

	// Only the two blocks with correct checksums were stored.
	const absent, inRAM = 0, byte(kvtierv1.Tier_TIER_RAM)
	res, err := engine.pages.Lookup(engine.ctx,
		&kvtierv1.LookupRequest{NamespaceId: ns, BlockHashes: packHashes(append(hashes, unstored[0]))})
	if err != nil || !bytes.Equal(res.GetTiers(), []byte{inRAM, absent, inRAM, absent}) {
		t.Errorf("got tiers %v, %v; want only blocks 0 and 2 in RAM", res.GetTiers(), err)
	}
}
