package server_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// fuzzCallTimeout ends the calls that would wait for an event, such as a watch.
const fuzzCallTimeout = 100 * time.Millisecond

// mutate replaces about one field in three with a boundary value or a random one. depth limits how
// many levels of nested messages it changes.
func (res *tenantResources) mutate(r *rand.Rand, m protoreflect.Message, depth int) {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		switch field := fields.Get(i); {
		case r.IntN(3) > 0 || field.IsMap() || (field.Message() != nil && depth == 0): // leave it unchanged
		case r.IntN(8) == 0:
			m.Clear(field)
		case field.IsList():
			for range 1 + r.IntN(3) {
				m.Mutable(field).List().Append(res.randomValue(r, field, depth))
			}
		default:
			m.Set(field, res.randomValue(r, field, depth))
		}
	}
}

// pick returns one of its arguments at random.
func pick[T any](r *rand.Rand, from ...T) T { return from[r.IntN(len(from))] }

// randomValue returns a boundary or random value for a field. depth limits nested messages.
func (res *tenantResources) randomValue(
	r *rand.Rand,
	field protoreflect.FieldDescriptor,
	depth int,
) protoreflect.Value {
	n := pick(r, 0, 1, 2, 4, 100, 4096, 1<<20, math.MaxInt32, math.MaxUint32, math.MaxInt64, math.MaxUint64, r.Uint64())
	switch field.Kind() {
	case protoreflect.MessageKind:
		m := res.validRequest(field.Message())
		res.mutate(r, m, depth-1)
		return protoreflect.ValueOf(m)
	case protoreflect.BoolKind:
		return protoreflect.ValueOf(n&1 == 1)
	case protoreflect.EnumKind:
		return protoreflect.ValueOf(protoreflect.EnumNumber(pick(r, int32(r.IntN(5)), int32(n))))
	case protoreflect.StringKind:
		return protoreflect.ValueOf(pick(r, "", "b", "session-b", "b/session-b", "n0", "\x00", "ffff", "../..", "0/0",
			strings.Repeat("é\n", 20_000)))
	case protoreflect.BytesKind:
		b := make([]byte, pick(r, 0, 1, 4, 16, 31, 32, 128, 4096))
		for i := range b {
			b[i] = byte(n >> (i % 8 * 8))
		}
		return protoreflect.ValueOf(b)
	case protoreflect.DoubleKind:
		return protoreflect.ValueOf(pick(r, 0, -1, 0.5, 1e-300, 1e300, math.NaN(), math.Inf(1)))
	case protoreflect.Int32Kind, protoreflect.Sint32Kind, protoreflect.Sfixed32Kind:
		return protoreflect.ValueOf(int32(n))
	case protoreflect.Int64Kind, protoreflect.Sint64Kind, protoreflect.Sfixed64Kind:
		return protoreflect.ValueOf(int64(n))
	case protoreflect.Uint32Kind, protoreflect.Fixed32Kind:
		return protoreflect.ValueOf(uint32(n))
	default:
		return protoreflect.ValueOf(n)
	}
}

// randomRequests returns the requests of one call: valid ones with some fields replaced.
func (res *tenantResources) randomRequests(r *rand.Rand, m rpcMethod) (requests []proto.Message) {
	kinds := m.messageKinds()
	if kinds == nil {
		req := res.validRequest(m.Input())
		res.mutate(r, req, 4)
		return []proto.Message{req}
	}

	// The first message of a stream always has the type that opens the stream, and is usually left
	// valid. Later messages have random types and are always mutated.
	for i := range 1 + r.IntN(5) {
		kind := kinds[r.IntN(len(kinds))]
		if i == 0 {
			kind = kinds[0]
		}
		body := res.validRequest(kind.Message())
		if i > 0 || r.IntN(3) == 0 {
			res.mutate(r, body, 3)
		}

		req := dynamicpb.NewMessage(m.Input())
		setField(req, kind, body)
		if id := m.Input().Fields().ByName("request_id"); id != nil {
			setField(req, id, uint64(i+1))
		}
		requests = append(requests, req)
	}
	return requests
}

// callAndReadAll makes a call and reads all its responses.
func (m rpcMethod) callAndReadAll(ctx context.Context, conn *grpc.ClientConn, requests []proto.Message) error {
	stream, err := m.start(ctx, conn, requests)
	for err == nil {
		err = stream.RecvMsg(&emptypb.Empty{})
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// FuzzServices sends requests to every gRPC method of a running node, as an operator and as a peer.
// Each call must succeed or fail with a typed error. seed selects the mutations. If it is odd, raw is
// appended to the last request's encoding, where it overrides fields or corrupts the message.
//
// A shape other than 0 selects a tenant's request of the maximum size instead; see checkExtremeCall.
func FuzzServices(f *testing.F) {
	methods := methodsOf("kvtier.v1")
	for i := range methods {
		for seed := range uint64(4) {
			f.Add(uint8(i), seed, []byte{}, uint8(0))
		}
		for _, input := range extremeSeeds(methods[i]) {
			f.Add(uint8(i), input.seed, []byte{}, input.shape)
		}
	}

	n, ca := startNodeWithAuth(f)
	res := newTenantResources(f, n, "b", tokenOperator, "session-b", 1)
	peerConn := dialPeerService(f, n, ca)

	f.Fuzz(func(t *testing.T, method uint8, seed uint64, raw []byte, shape uint8) {
		m := methods[int(method)%len(methods)]
		if shape != 0 && int(shape) <= extremeShapes && m.takesTenantHashes() {
			checkExtremeCall(t, m, extremeInput{seed: seed, shape: shape})
			return
		}

		requests := res.randomRequests(rand.New(rand.NewPCG(seed, uint64(method))), m)
		if seed%2 == 0 {
			raw = nil
		}

		// Send the last request as unknown fields of an empty message, so that its bytes need not
		// be valid.
		last := &emptypb.Empty{}
		last.ProtoReflect().SetUnknown(append(must(proto.Marshal(requests[len(requests)-1])), raw...))

		conn := res.conn
		if m.isPeerRPC() {
			// The peer service trusts other nodes, so skip inputs that a node would never send:
			// those that do not parse or are larger than 1 MiB.
			conn = peerConn
			if proto.Unmarshal(must(proto.Marshal(last)), requests[0]) != nil || proto.Size(last) > 1<<20 {
				return
			}
		}
		requests[len(requests)-1] = last

		ctx, cancel := context.WithTimeout(t.Context(), fuzzCallTimeout)
		defer cancel()
		err := m.callAndReadAll(ctx, conn, requests)
		checkLockHolds(t, n)

		// A call that ran into the timeout may fail in any way. Any other error must be one that
		// the node has classified, and must not be an I/O error.
		deadline, _ := ctx.Deadline()
		if err != nil && time.Now().Before(deadline) {
			checkErrorIsTyped(t, m, err)
		}
	})
}

func checkErrorIsTyped(t *testing.T, m rpcMethod, err error) {
	t.Helper()
	if typed := kvstatus.Err(err); !kvstatus.FromNode(typed) || status.Code(err) == codes.Unknown {
		t.Errorf("%s: untyped error %v", m.key(), err)
	} else if errors.Is(typed, paging.ErrIO) {
		t.Errorf("%s: the request caused an I/O error: %v", m.key(), err)
	}
}

// FuzzRouterAPI sends bodies to every route of the router API. None may cause a server error.
func FuzzRouterAPI(f *testing.F) {
	n, _ := startNodeWithAuth(f)
	newTenantResources(f, n, "b", tokenB, "session-b", 0)
	routes := slices.DeleteFunc(n.HTTPPatterns(), func(p string) bool { return allowedCallers[p]&asEngine == 0 })
	for i := range routes {
		f.Add(
			uint8(i),
			`{"model": "m", "token_ids": [1, 2], "seq_hashes": [-1], "session": "session-b", "block_size": 16}`,
		)
		f.Add(uint8(i), `{"instance_id": "i", "modelname": "m", "type": "vLLM", "url": "http://e:1", "dp_rank": 1}`)
		f.Add(uint8(i), `{"session": "session-b", "tenant_id": "b", "hint": "returns_soon", "ttl_seconds": 1}`)
		f.Add(uint8(i), `{"model_name": "m", "tenant_id": "../a", "cache_salt": "s", "block_hash": null}`)
	}

	f.Fuzz(func(t *testing.T, route uint8, body string) {
		method, path, _ := strings.Cut(routes[int(route)%len(routes)], " ")
		url := "http://" + n.HTTPAddr().String() + path + "?model=m"
		code, reply := sendHTTP(t, http.DefaultClient, method, url, tokenOperator, body)
		if code == http.StatusInternalServerError {
			t.Errorf("%s: internal server error: %s", path, reply)
		}
	})
}

// dialPeerService connects to n's PeerService as another node of its cluster.
func dialPeerService(t testing.TB, n testNode, ca *testCA) *grpc.ClientConn {
	files := tlsFiles(t)
	ca.writeNodeFiles(files, "n1")
	certFiles := auth.CertFiles{Cert: files.Cert, Key: files.Key, CA: files.CA}
	certs := must(auth.LoadCerts(certFiles, slog.New(slog.DiscardHandler)))

	// Ask the node for its node and cluster IDs, which are needed to dial it as a peer.
	discoverConfig := peer.DiscoverConfig{ID: ids.NodeID{1}, Address: n.PeerAddr(), TLS: certs.PeerConfig()}
	nodeInfo := must(peer.Discover(t.Context(), discoverConfig))

	mux := must(peer.OpenMux(peer.MuxConfig{
		ID:               ids.NodeID{1},
		Cluster:          nodeInfo.Cluster,
		Listen:           anyPort,
		TLS:              certs.PeerConfig(),
		HandshakeTimeout: time.Minute,
		Resolve:          func(ids.NodeID) (string, bool) { return n.PeerAddr(), true },
	}))
	conn := must(grpc.NewClient("passthrough:peer", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return mux.DialKind(ctx, nodeInfo.Node, peer.RPC)
		})))
	t.Cleanup(func() {
		conn.Close()
		mux.Close()
	})
	// Make one call, so that the connection is established before the fuzzer's short timeouts apply.
	peerClient := kvtierv1.NewPeerServiceClient(conn)
	must(peerClient.GetNodeStatus(t.Context(), &kvtierv1.GetNodeStatusRequest{}, grpc.WaitForReady(true)))
	return conn
}
