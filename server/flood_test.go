package server_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/check"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
)

// These tests attack a node with floods of connections and requests. They check that its memory
// stays bounded and that other tenants can still use it.

// liveMemoryBytes returns the live heap and the stacks of this process.
func liveMemoryBytes() int64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.GC() // empties the pools
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc + m.StackInuse)
}

// encodeUnfinishedCalls returns the bytes of a gRPC connection whose calls each announce a 4 MiB
// request, but send only sentBytes of it.
func encodeUnfinishedCalls(method, token string, calls, sentBytes int) []byte {
	// A gRPC message starts with a compression flag and a 4-byte length.
	body := make([]byte, max(sentBytes, 5))
	binary.BigEndian.PutUint32(body[1:], 4<<20)
	return encodeCalls(method, token, calls, body[:sentBytes], false /* complete */)
}

// encodeCalls returns the bytes of a gRPC connection that sends body on each of its calls. Its
// flow-control window is zero, so the node can send no response. If complete is false, the requests
// never end.
func encodeCalls(method, token string, calls int, body []byte, complete bool) []byte {
	out := bytes.NewBufferString(http2.ClientPreface)
	frames := http2.NewFramer(out, nil)
	_ = frames.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize}) // responses cannot be sent

	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for i := range uint32(calls) {
		block.Reset()
		for _, f := range [][2]string{
			{":method", "POST"}, {":scheme", "http"}, {":path", method}, {":authority", "n"},
			{"content-type", "application/grpc"}, {"grpc-timeout", "9999H"}, {"authorization", "Bearer " + token},
		} {
			_ = encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]})
		}
		_ = frames.WriteHeaders(
			http2.HeadersFrameParam{StreamID: 2*i + 1, BlockFragment: block.Bytes(), EndHeaders: true},
		)
		for offset := 0; offset < len(body); offset += 16 << 10 {
			end := min(len(body), offset+16<<10)
			_ = frames.WriteData(2*i+1, complete && end == len(body), body[offset:end])
		}
	}
	return out.Bytes()
}

// flood is a set of connections that send and never read.
type flood struct {
	conns   []net.Conn
	writers sync.WaitGroup
}

// add opens count connections, each of which sends payload in the background.
func (f *flood) add(t *testing.T, network, address string, count int, payload []byte) {
	for range count {
		c, err := net.Dial(network, address)
		if err != nil {
			t.Fatal(err)
		}
		f.conns = append(f.conns, c)
		f.writers.Go(func() {
			_ = c.SetWriteDeadline(time.Now().Add(2 * time.Second))
			_, _ = c.Write(payload) // the node may stop reading or disconnect
		})
	}
}

// stop closes all connections and waits for their writers.
func (f *flood) stop() {
	for _, c := range f.conns {
		c.Close()
	}
	f.writers.Wait()
}

// startPlaintextNode starts a cluster of one with two tenants and the listeners that need no TLS.
func startPlaintextNode(t *testing.T, configure func(*config.Config)) testNode {
	cfg := clusterConfig(t, "")
	cfg.Tenants = twoTenantsConfig(t).Tenants
	cfg.Listen, cfg.HTTPListen, cfg.MetricsListen = anyPort, anyPort, anyPort
	configure(&cfg)
	return startNode(t, cfg)
}

// Unauthenticated callers that attack all listeners at once can occupy at most 32 MiB, and a tenant
// can still connect. The test measures the whole process, including the attackers, so it does not
// run in parallel.
func TestAnonymousCallersHoldLittleMemory(t *testing.T) {
	tlsNode := startPlaintextNode(t, func(cfg *config.Config) {
		cfg.TLS = tlsFiles(t)
		newTestCA(t, "flood").writeNodeFiles(cfg.TLS, "n0")
		cfg.HTTPSListen = anyPort
	})
	plaintextNode := startPlaintextNode(t, func(*config.Config) {})

	// Build one unfinished message for each protocol: HTTP headers, a TLS hello and a gossip
	// stream.
	var header strings.Builder
	header.WriteString("POST /query HTTP/1.1\r\nHost: n\r\n")
	for i := 0; header.Len() < 8000; i++ {
		fmt.Fprintf(&header, "%x:\n", i)
	}
	var tlsHello []byte // a 64 KiB ClientHello without its end
	for i := range 4 {
		// Each TLS record has type 22 (handshake), version 3.1 and a 2-byte length.
		tlsHello = append(append(tlsHello, 22, 3, 1, 11_000>>8, 11_000&0xff), make([]byte, 11_000)...)
		if i == 0 {
			copy(tlsHello[5:], []byte{1, 0, 0xff, 0xff}) // message type 1 (ClientHello) and its length
		}
	}

	// The gossip stream has the cluster's label, and announces an encrypted message of 16 MiB.
	cluster := must(tlsNode.adminClient(t).Status(t.Context())).Cluster.Cluster
	gossip := append([]byte("\xf4"+string(rune(len(cluster)))+cluster+"\x0a\x01\x00\x00\x00"), make([]byte, 190<<10)...)

	const lookup, healthCheck = "/kvtier.v1.PagesService/Lookup", "/grpc.health.v1.Health/Check"
	grpcAddr := plaintextNode.Addr().String()
	for _, attack := range []struct {
		name             string
		node             testNode
		network, address string
		conns            int
		payload          []byte
	}{
		{"large requests", plaintextNode, "tcp", grpcAddr, 8, encodeUnfinishedCalls(lookup, "", 24, 2<<20)},
		{"many calls", plaintextNode, "tcp", grpcAddr, 100, encodeUnfinishedCalls(lookup, "", 100, 1000)},
		{"health checks", plaintextNode, "tcp", grpcAddr, 100, encodeUnfinishedCalls(healthCheck, "", 20, 900)},
		{"HTTP headers", plaintextNode, "tcp", plaintextNode.MetricsAddr().String(), 100, []byte(header.String())},
		{"TLS handshakes", tlsNode, "tcp", tlsNode.HTTPSAddr().String(), 100, tlsHello},
	} {
		// Run each attack together with floods of the peer port, the gossip port and the fd socket.
		before := liveMemoryBytes()
		var f flood
		f.add(t, attack.network, attack.address, attack.conns, attack.payload)
		f.add(t, "tcp", tlsNode.PeerAddr(), 70, tlsHello)
		f.add(t, "tcp", tlsNode.GossipAddr(), 20, gossip)
		f.add(t, "unixpacket", tlsNode.Config.FDSocket, 100, nil)
		f.writers.Wait()

		// A tenant's connection is accepted even though it arrives after the flood.
		if attack.node == plaintextNode {
			conn := dialTCP(t, plaintextNode, insecure.NewCredentials(), tokenA)
			if err := callLookup(t, conn); !errors.Is(err, paging.ErrUnknownNamespace) {
				t.Errorf("%s: a tenant's lookup: got %v, want ErrUnknownNamespace", attack.name, err)
			}
			conn.Close()
		}

		var heldBytes int64
		for range 2 {
			heldBytes = max(heldBytes, liveMemoryBytes()-before)
		}
		t.Logf("%s: %.1f MiB", attack.name, float64(heldBytes)/(1<<20))
		if heldBytes > 32<<20 && !check.Race {
			t.Errorf("%s: anonymous callers hold %d MiB", attack.name, heldBytes>>20)
		}

		f.stop()
		testutil.Eventually(t, "the connections are gone",
			func() bool { return attack.node.Metrics().Anonymous.Conns == 0 })
	}
}

// A tenant's unfinished requests stay within its share of request-memory, and other tenants are
// still served. Half of each limit is shared, and the other half is reserved in equal parts for the
// two tenants and for callers without a tenant.
func TestTenantCannotTakeAllRequestMemory(t *testing.T) {
	t.Parallel()
	node := startPlaintextNode(t, func(cfg *config.Config) { cfg.RequestBytes = 24 << 20 })
	var attack flood
	defer attack.stop()
	const connections, callsPerConnection, sentBytesPerCall = 2, 8, 2 << 20
	payload := encodeUnfinishedCalls("/kvtier.v1.PagesService/Lookup", tokenA, callsPerConnection, sentBytesPerCall)
	attack.add(t, "tcp", node.Addr().String(), connections, payload)

	testutil.Eventually(t, "a call of tenant a is refused", func() bool { return node.Metrics().RPC.Refused > 0 })
	if heldBytes := node.Metrics().RPC.RequestBytes; heldBytes > 16<<20 {
		t.Errorf("tenant a holds %d bytes, want at most 16 MiB (the shared half plus its reserved sixth)", heldBytes)
	}

	tenantB := node.attachRaw(t, tokenB, &kvtierv1.Hello{})
	large := &kvtierv1.LookupRequest{
		NamespaceId: tenantB.register(4096, onePart),
		BlockHashes: packHashes(blockHashes(0, 100_000)),
	}
	if _, err := tenantB.pages.Lookup(tenantB.ctx, large); err != nil {
		t.Errorf("3 MiB request of tenant b: %v", err)
	}

	// Compressed requests are rejected, because they would bypass the memory accounting.
	_, err := tenantB.pages.Lookup(tenantB.ctx, large, grpc.UseCompressor(gzip.Name))
	if !errors.Is(kvstatus.Err(err), paging.ErrIncompatible) {
		t.Errorf("compressed request: got %v, want ErrIncompatible", err)
	}

	// A request that can never fit gets a typed error, and its connection stays usable.
	large.BlockHashes = make([]byte, 20<<20)
	if _, err := tenantB.pages.Lookup(tenantB.ctx, large); !strings.Contains(fmt.Sprint(err), "request-memory") {
		t.Errorf("request larger than the tenant's share: got %v, want an error naming request-memory", err)
	}
	tenantB.put(large.GetNamespaceId(), blockHashes(0, 4))

	attack.stop()
	testutil.Eventually(t, "all request memory is released", func() bool {
		stats := node.Metrics().RPC
		return stats.RequestBytes == 0 && stats.InFlight == 0 && stats.Connections == 1
	})
}

// Small requests can have large responses, which stay in memory until the client reads them.
func TestUnreadResponsesAreBounded(t *testing.T) {
	t.Parallel()
	n := startPlaintextNode(t, func(cfg *config.Config) { cfg.RequestBytes = 24 << 20 })

	const blocks = 1 << 15 // 1 MiB of hashes
	a := n.client(t, client.Config{Token: tokenA})
	ns := must(a.RegisterNamespace(t.Context(), testNamespace(4096, onePart)))
	session := must(a.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns}))
	defer session.Close()
	appendAll(t, session, blockHashes(0, blocks))

	request := must(proto.Marshal(&kvtierv1.GetSessionRequest{Session: "s", ToBlock: blocks}))
	body := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(request))), request...)
	var f flood
	defer f.stop()
	calls := encodeCalls("/kvtier.v1.SessionsService/GetSession", tokenA, 24, body, true /* complete */)
	f.add(t, "tcp", n.Addr().String(), 1, calls)

	testutil.Eventually(t, "a response is refused", func() bool { return n.Metrics().RPC.Refused > 0 })
	if heldBytes := n.Metrics().RPC.RequestBytes; heldBytes < 1<<20 || heldBytes > 16<<20 {
		t.Errorf("tenant a is charged %d bytes, want 1 to 16 MiB", heldBytes)
	}

	// The node closes the connection after 30 seconds. With -short, close it here instead of
	// waiting.
	if testutil.Short() {
		f.stop()
	}
	testutil.EventuallyWithin(t, 3*time.Minute, "all request memory is released", func() bool {
		return n.Metrics().RPC.RequestBytes == 0
	})
}

func TestTenantCannotTakeAllConnections(t *testing.T) {
	t.Parallel()
	n := startPlaintextNode(t, func(cfg *config.Config) { cfg.MaxConnections = 12 })
	for i := range 9 { // the limit is 8: the shared half plus the tenant's reserved sixth
		err := callLookup(t, dialTCP(t, n, insecure.NewCredentials(), tokenA))
		if refused := strings.Contains(err.Error(), "max-connections"); refused != (i == 8) {
			t.Errorf("connection %d of tenant a: got %v, want only connection 8 refused", i, err)
		}
	}
	err := callLookup(t, dialTCP(t, n, insecure.NewCredentials(), tokenB))
	if !errors.Is(err, paging.ErrUnknownNamespace) {
		t.Errorf("lookup by tenant b: got %v, want ErrUnknownNamespace", err)
	}
}

// One tenant's stalled requests to the router API do not block another tenant's requests.
func TestTenantCannotTakeAllRouterSlots(t *testing.T) {
	t.Parallel()
	n := startPlaintextNode(t, func(*config.Config) {})
	stalled := []byte(
		"POST /query HTTP/1.1\r\nHost: n\r\nAuthorization: Bearer " + tokenA + "\r\nContent-Length: 100\r\n\r\n{",
	)
	query := map[string]any{"model": "m", "token_ids": []int{1}}

	var f flood
	defer f.stop()
	testutil.Eventually(t, "tenant a is over its limit", func() bool {
		f.add(t, "tcp", n.HTTPAddr().String(), 32, stalled)
		status, _ := n.post(t, "/query", query, tokenA)
		return status == http.StatusServiceUnavailable
	})
	if status, reply := n.post(t, "/query", query, tokenB); status != http.StatusBadRequest {
		t.Errorf("query by tenant b: got %d %s, want 400 for the unknown model", status, reply)
	}
}

// Every call with a wrong token gets ErrDenied, regardless of the number and size of the calls.
func TestDeniedCallsKeepTheirConnection(t *testing.T) {
	t.Parallel()
	n := startPlaintextNode(t, func(*config.Config) {})
	pages := kvtierv1.NewPagesServiceClient(dialTCP(t, n, insecure.NewCredentials(), "not-a-valid-token"))
	for i := range 200 {
		size := 0
		if i%20 == 19 { // every twentieth request is large
			size = 4 << 20
		}
		_, err := pages.Lookup(t.Context(), &kvtierv1.LookupRequest{BlockHashes: make([]byte, size)})
		if !errors.Is(kvstatus.Err(err), paging.ErrDenied) {
			t.Fatalf("call %d: got %v, want ErrDenied", i, err)
		}
	}
}
