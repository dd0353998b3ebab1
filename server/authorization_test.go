package server_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/api/console"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/config"
)

// This file checks authorization exhaustively. It finds every RPC by protobuf reflection, and every
// HTTP route from the server, so that a new call cannot be added without an access rule. One test
// checks which roles may make each call. The other checks that no call reveals or changes the
// resources of another tenant.

// roles is a set of kinds of caller.
type roles uint16

const (
	asAnonymous roles = 1 << iota
	asWrongToken
	asNode // a cluster member's certificate
	asEngine
	asReadOnly
	asOperator
	asOwner // the user that owns the Unix socket; it has no tenant

	noReply // not a role: marks a stream message that gets no response

	operators      = asOperator | asOwner
	administrators = operators | asReadOnly
	engines        = asEngine | asOperator
	tenantWriters  = operators | asEngine
	tenantReaders  = administrators | asEngine
	withIdentity   = tenantReaders | asNode
	everyone       = withIdentity | asAnonymous | asWrongToken
)

// allowedCallers gives the roles that may use each RPC, each message of a client stream and each
// HTTP route. The tests in this file fail if an entry is missing; adding it is enough to cover a
// new call. The JSON form of an RPC shares the RPC's entry.
var allowedCallers = map[string]roles{
	"PagesService.Attach":                    engines,
	"PagesService.Attach.hello":              engines,
	"PagesService.Attach.fetch":              engines,
	"PagesService.Attach.release":            engines,
	"PagesService.Attach.renew":              engines,
	"PagesService.Attach.revoked":            engines | noReply,
	"PagesService.Attach.abort":              engines,
	"PagesService.Attach.lookups":            engines,
	"PagesService.Attach.private_hashes":     engines | noReply,
	"PagesService.Attach.spot_check_failure": engines | noReply,
	"PagesService.Attach.cpu_copies":         engines | noReply,
	"PagesService.RegisterNamespace":         engines,
	"PagesService.Lookup":                    engines,
	"PagesService.AdmitLoad":                 engines,
	"PagesService.ListSlots":                 engines,
	"PagesService.Ping":                      engines,
	"PagesService.Reserve":                   engines,
	"PagesService.Commit":                    engines,
	"PagesService.Abort":                     engines,
	"PagesService.Prefetch":                  engines,
	"PagesService.Cancel":                    engines,
	"PagesService.Retain":                    engines,
	"PagesService.Demote":                    engines,
	"PagesService.Drop":                      engines,
	"PagesService.ReadPages":                 engines,
	"PagesService.WritePages":                engines,
	"PagesService.WritePages.header":         engines,
	"PagesService.WritePages.chunk":          engines,
	"PagesService.RegisterRegion":            engines,

	"ClusterService.Locate": tenantReaders,

	"SessionsService.OpenSession":     tenantWriters,
	"SessionsService.AppendSession":   tenantWriters,
	"SessionsService.GetSession":      tenantReaders,
	"SessionsService.ListSessions":    tenantReaders,
	"SessionsService.CloseSession":    tenantWriters,
	"SessionsService.MigrateSession":  tenantReaders, // read-only callers get only a dry run
	"SessionsService.CancelMigration": tenantWriters,

	"AdminService.GetStatus":       administrators,
	"AdminService.ListTiers":       administrators,
	"AdminService.ListBlocks":      administrators,
	"AdminService.GetBlock":        administrators,
	"AdminService.ListNodes":       administrators,
	"AdminService.InitCluster":     operators,
	"AdminService.RemoveNode":      operators,
	"AdminService.FinalizeUpgrade": operators,
	"AdminService.GetHealth":       administrators,
	"AdminService.Explain":         administrators,
	"AdminService.ListMisses":      administrators,
	"AdminService.SaveSnapshot":    administrators,
	"AdminService.RestoreSnapshot": operators,
	"AdminService.DrainNode":       operators,
	"AdminService.UndrainNode":     operators,
	"AdminService.PlanRebalance":   administrators,
	"AdminService.ApplyPlan":       operators,
	"AdminService.GetPlan":         administrators,
	"AdminService.ListPlans":       administrators,
	"AdminService.CancelPlan":      operators,
	"AdminService.ListAudit":       administrators,
	"AdminService.VerifyClaims":    operators,
	"AdminService.RecordTrace":     operators,
	"AdminService.ScrubPages":      operators,
	"AdminService.Purge":           operators,
	"AdminService.GetPurgeStatus":  administrators,
	"AdminService.ListNamespaces":  administrators,
	"AdminService.ListTenants":     administrators,

	"Health.Check":                          everyone,
	"Health.List":                           everyone,
	"Health.Watch":                          withIdentity,
	"ServerReflection.ServerReflectionInfo": withIdentity,

	"GET /healthz":             everyone,
	"GET /readyz":              everyone,
	"GET /metrics":             administrators,
	"GET /debug/pprof/":        operators,
	"GET /debug/pprof/profile": operators,
	"GET /debug/pprof/trace":   operators,
	"GET /ui/":                 everyone,
	"GET /route":               tenantReaders,
	"POST /query":              tenantReaders,
	"POST /query_by_hash":      tenantReaders,
	"POST /hint":               tenantWriters,
	"POST /register":           tenantWriters,
	"POST /unregister":         tenantWriters,
}

// allowedCallersKey returns the entry of an HTTP route in allowedCallers.
func allowedCallersKey(pattern string) string {
	if method, ok := strings.CutPrefix(pattern, "POST "+console.APIPath); ok {
		return strings.Replace(method, "/", ".", 1)
	}
	return pattern
}

// rpcMethod is a method of the node's gRPC API.
type rpcMethod struct{ protoreflect.MethodDescriptor }

// methodsOf returns the methods of the services in the given protobuf packages.
func methodsOf(packages ...protoreflect.FullName) (all []rpcMethod) {
	for _, name := range packages {
		protoregistry.GlobalFiles.RangeFilesByPackage(name, func(f protoreflect.FileDescriptor) bool {
			for i := range f.Services().Len() {
				for methods, j := f.Services().Get(i).Methods(), 0; j < methods.Len(); j++ {
					all = append(all, rpcMethod{methods.Get(j)})
				}
			}
			return true
		})
	}
	slices.SortFunc(all, func(a, b rpcMethod) int { return cmp.Compare(a.FullName(), b.FullName()) })
	return all
}

// key returns the method's entry in allowedCallers.
func (m rpcMethod) key() string { return fmt.Sprintf("%s.%s", m.Parent().Name(), m.Name()) }

// isPeerRPC reports whether the method belongs on the peer port.
func (m rpcMethod) isPeerRPC() bool { return m.Parent().Name() == "PeerService" }

// messageKinds returns the kinds of message of a client stream.
func (m rpcMethod) messageKinds() (kinds []protoreflect.FieldDescriptor) {
	if oneof := m.Input().Oneofs().ByName("message"); oneof != nil && m.IsStreamingClient() {
		for i := range oneof.Fields().Len() {
			kinds = append(kinds, oneof.Fields().Get(i))
		}
	}
	return kinds
}

// start begins a call and sends all its requests.
func (m rpcMethod) start(
	ctx context.Context,
	conn *grpc.ClientConn,
	requests []proto.Message,
) (grpc.ClientStream, error) {
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
		fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name()))
	if err != nil {
		return nil, err
	}
	for _, r := range requests {
		_ = stream.SendMsg(r) // RecvMsg reports why it failed
	}
	return stream, stream.CloseSend()
}

// call sends requests and returns the first response, which is empty if the call ends without one.
func (m rpcMethod) call(ctx context.Context, conn *grpc.ClientConn, requests ...proto.Message) (proto.Message, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	stream, err := m.start(ctx, conn, requests)
	if err != nil {
		return nil, err
	}
	response := dynamicpb.NewMessage(m.Output())
	if err := stream.RecvMsg(response); !errors.Is(err, io.EOF) {
		return response, err
	}
	return response, nil
}

const tokenC = "the-token-of-tenant-c"

// startNodeWithAuth starts a cluster of one with three tenants and every listener.
func startNodeWithAuth(t testing.TB) (testNode, *testCA) {
	t.Helper()
	cfg := clusterConfig(t, "")
	cfg.RAMBytes = 64 << 20
	cfg.Tenants = twoTenantsConfig(t).Tenants
	cfg.Tenants = append(cfg.Tenants, config.Tenant{Name: "c", Tokens: []config.Token{{Secret: tokenC}}})
	cfg.Listen, cfg.HTTPListen, cfg.HTTPSListen, cfg.MetricsListen = anyPort, anyPort, anyPort, anyPort
	cfg.Pprof = true
	cfg.ElectionTimeout = 200 * time.Millisecond // a sole voter cannot lose its leadership

	ca := newTestCA(t, "test-cluster")
	cfg.TLS = tlsFiles(t)
	ca.writeNodeFiles(cfg.TLS, "n0")
	return startNode(t, cfg), ca
}

// anyPort is a loopback listen address on which the kernel picks a free port.
const anyPort = "127.0.0.1:0"

// sendHTTP sends an HTTP request and returns the status and the body.
func sendHTTP(t testing.TB, c *http.Client, method, url, token, body string) (int, string) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	req.Close = true

	resp, err := c.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	reply, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(reply)
}

// Every method and route admits exactly the roles listed for it, and each denial is counted.
func TestEveryCallAgainstEveryRole(t *testing.T) {
	t.Parallel()
	node, ca := startNodeWithAuth(t)
	httpURL, metricsURL := "http://"+node.HTTPAddr().String(), "http://"+node.MetricsAddr().String()
	testutil.Eventually(t, "the node is ready", func() bool {
		code, _ := sendHTTP(t, http.DefaultClient, http.MethodGet, metricsURL+"/readyz", "", "")
		return code == http.StatusOK
	})
	nodeCert := ca.issue(auth.Identity{Kind: auth.Node, Name: "n1"}, issuedNow)
	engineCert := ca.issue(auth.Identity{Kind: auth.Client, Name: "e", Role: "engine", Tenant: "a"}, issuedNow)

	// isAllowed looks up a call in allowedCallers and marks its entry as used.
	unusedEntries := maps.Clone(allowedCallers)
	isAllowed := func(key string, role roles) bool {
		if allowedCallers[key] == 0 {
			t.Fatalf("%s has no entry in allowedCallers", key)
		}
		delete(unusedEntries, key)
		return allowedCallers[key]&role != 0
	}

	// Every RPC is sent a malformed request, which cannot change any state. The call fails with
	// ErrDenied only if the caller is not authorized.
	malformed := &emptypb.Empty{}
	malformed.ProtoReflect().SetUnknown([]byte{0xff})

	// checkAccess compares a call's outcome with allowedCallers and counts the denials.
	var denied, deniedAdmin uint64
	checkAccess := func(key, caller string, role roles, wasDenied bool, result any) {
		if wasDenied == isAllowed(key, role) {
			t.Errorf("%s as %s: got denied=%v, want %v: %v", key, caller, wasDenied, !wasDenied, result)
		}
		if wasDenied {
			denied++
			if allowedCallers[key]&asEngine == 0 {
				deniedAdmin++
			}
		}
	}

	for _, tc := range []struct {
		name  string
		role  roles
		cert  *auth.KeyPair
		token string
	}{
		{"anonymous", asAnonymous, nil, ""},
		{"wrong token", asWrongToken, nil, tokenA + "x"},
		{"node", asNode, nodeCert, ""},
		{"engine by token", asEngine, nil, tokenB},
		{"engine by certificate", asEngine, engineCert, ""},
		{"read-only", asReadOnly, nil, tokenReadOnly},
		{"operator", asOperator, nil, tokenOperator},
		{"owner", asOwner, nil, ""},
	} {
		conn := dialTCP(t, node, ca.creds(tc.cert), tc.token)
		if tc.role == asOwner {
			conn = dialRaw(t, node.Config.Socket, noToken)
		}

		// Call every RPC. Peer RPCs must not exist on the client port, even for a node.
		for _, rpc := range methodsOf("kvtier.v1", "grpc.health.v1", "grpc.reflection.v1", "grpc.reflection.v1alpha") {
			if rpc.isPeerRPC() && tc.role != asNode {
				continue
			}
			_, err := rpc.call(t.Context(), conn, malformed)
			if rpc.isPeerRPC() {
				denied++
				if status.Code(err) != codes.Unimplemented {
					t.Errorf("%s is served on the client port: %v", rpc.key(), err)
				}
				continue
			}
			undecodable := status.Code(err) == codes.Internal && strings.Contains(err.Error(), "unmarshal")
			if err = kvstatus.Err(err); !kvstatus.FromNode(err) && !undecodable {
				t.Errorf("%s as %s: %v, want a typed error or gRPC's decoding error", rpc.key(), tc.name, err)
			}
			checkAccess(rpc.key(), tc.name, tc.role, errors.Is(err, paging.ErrDenied), err)

			// A stream is authorized once, so each of its messages must allow the same roles.
			for _, kind := range rpc.messageKinds() {
				key := rpc.key() + "." + string(kind.Name())
				if isAllowed(key, tc.role) != isAllowed(rpc.key(), tc.role) {
					t.Errorf("%s allows different roles than its stream", key)
				}
			}
		}

		if tc.role == asOwner {
			continue // the socket's owner is identified only on the Unix socket
		}

		// Request every HTTP route on each listener. Profiles take seconds, so they are requested
		// only by callers that must be denied.
		https := &http.Client{Transport: &http.Transport{TLSClientConfig: ca.clientConfig(tc.cert)}}
		for _, pattern := range node.HTTPPatterns() {
			method, path, _ := strings.Cut(pattern, " ")
			isSlowProfile := strings.HasPrefix(path, "/debug/pprof/") && !strings.HasSuffix(path, "/")
			if isSlowProfile && isAllowed(pattern, tc.role) {
				continue
			}

			code, body := sendHTTP(t, https, method, "https://"+node.HTTPSAddr().String()+path, tc.token, "")
			checkAccess(allowedCallersKey(pattern), tc.name, tc.role, code == http.StatusForbidden, body)
			if tc.cert == nil {
				code, body = sendHTTP(t, http.DefaultClient, method, httpURL+path, tc.token, "")
				checkAccess(allowedCallersKey(pattern), tc.name, tc.role, code == http.StatusForbidden, body)
			}

			// The metrics listener serves the same three routes to everyone.
			want := http.StatusNotFound
			if path == "/metrics" || path == "/healthz" || path == "/readyz" {
				want = http.StatusOK
			}
			code, body = sendHTTP(t, http.DefaultClient, method, metricsURL+path, tc.token, "")
			hasRuntimeMetrics := strings.Contains(body, "\nprocess_open_fds ") &&
				strings.Contains(body, "\ngo_goroutines ")
			if code != want || (path == "/metrics" && !hasRuntimeMetrics) {
				t.Errorf("%s on the metrics listener as %s: %d %.200s", pattern, tc.name, code, body)
			}
		}
	}

	if len(unusedEntries) > 0 {
		t.Errorf("allowedCallers lists calls that do not exist: %v", slices.Collect(maps.Keys(unusedEntries)))
	}
	if stats := node.Metrics(); stats.Denied != denied || stats.DeniedAdmin != deniedAdmin {
		t.Errorf("counted %d denials, %d administrative; want %d and %d",
			stats.Denied, stats.DeniedAdmin, denied, deniedAdmin)
	}
}

// tenantResources is an engine that owns one resource of every kind that has an ID, such as a
// lease, a reservation and a session.
type tenantResources struct {
	*rawEngine
	fields map[protoreflect.Name]any // a valid value for each request field, by name
}

// idField matches the request fields that identify something. Each needs a value in newTenantResources.
var idField = regexp.MustCompile(`_ids?$|(ticket|lease|attachment|reservation|sessions?|tenant)$`)

// tenantBlocks are the blocks that each tenant stores, leases and appends to its session.
var tenantBlocks = blockHashes(0, 4)

// must returns v, and panics if err is not nil.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// newTenantResources creates one resource of every kind for a tenant. Region IDs count up per
// attachment, so a tenant with more regions has a region ID that the others do not.
func newTenantResources(t testing.TB, n testNode, tenant, token, session string, regions uint32) *tenantResources {
	t.Helper()
	secret := []byte(strings.Repeat(tenant, 16))
	e := n.attachRaw(t, token, &kvtierv1.Hello{GroupId: session, GroupSecret: secret, Ranks: []uint32{0}})
	ns := e.register(4096, onePart)
	hashes := packHashes(tenantBlocks)
	e.put(ns, tenantBlocks)

	lease := e.fetch(ns, tenantBlocks, time.Hour).GetLeaseId()

	// The prefetch pins its blocks until its timeout, which must outlast the test.
	ticket := must(e.pages.Prefetch(e.ctx, &kvtierv1.PrefetchRequest{
		Attachment: e.id, NamespaceId: ns, BlockHashes: hashes, Timeout: durationpb.New(wire.MaxPrefetchTimeout),
	})).GetTicket()

	// Register the regions, and keep the ID of the last one.
	var region uint32
	for handle := range regions {
		mem := must(shm.CreateStaging("region", 4*4096))
		t.Cleanup(func() { mem.Close() })
		extent := shm.Extent{ID: paging.ExtentID(handle + 1), Kind: shm.KindFile, Bytes: mem.Size(), FD: mem.FD()}
		if err := e.fdConn.SendRegion(e.ctx, extent); err != nil {
			t.Fatal(err)
		}
		region = must(e.pages.RegisterRegion(e.ctx, &kvtierv1.RegisterRegionRequest{
			Attachment: e.id, Handle: handle + 1, NamespaceId: ns, Blocks: 4,
			Parts: []*kvtierv1.RegionPart{{BlockStride: 4096}},
		})).GetRegionId()
	}

	res := &tenantResources{
		rawEngine: e,
		fields: map[protoreflect.Name]any{
			"tenant":              tenant,
			"namespace_id":        ns,
			"session":             session,
			"sessions":            session,
			"attachment":          e.id,
			"previous_attachment": e.id,
			"group_id":            session,
			"lease_id":            lease,
			"lease_ids":           lease,
			"ticket":              ticket,
			"load_id":             uint64(1),
			"region_id":           region,
			"reservation":         e.reserve(ns, blockHashes(4, 1), 10*time.Minute).GetReservation(),

			// The remaining fields are not IDs, but requests need them to be valid.
			"block_hashes":     hashes,
			"protocol_version": wire.ProtocolVersion,
			"load":             &kvtierv1.Load{Id: 2, DueUnixMicros: 1},
			"placement":        true,
			"usage":            true,
			"to":               "nowhere",
			"group_secret":     secret,
			"staging_bytes":    uint64(4096),
			"retention": &kvtierv1.Retention{
				Priority: 1,
				Ttl:      durationpb.New(time.Hour),
			},
			"layout": wireLayout(4096, onePart),
		},
	}
	res.openSession()
	return res
}

// openSession opens the tenant's session and appends tenantBlocks to it.
func (res *tenantResources) openSession() {
	sessions := kvtierv1.NewSessionsServiceClient(res.conn)
	name := res.fields["session"].(string)
	openRequest := &kvtierv1.OpenSessionRequest{Session: name, NamespaceId: res.fields["namespace_id"].([]byte)}
	must(sessions.OpenSession(res.ctx, openRequest))
	appendRequest := &kvtierv1.AppendSessionRequest{Session: name, BlockHashes: packHashes(tenantBlocks)}
	must(sessions.AppendSession(res.ctx, appendRequest))
}

// setField sets a field to value, or appends it to a list.
func setField(m protoreflect.Message, field protoreflect.FieldDescriptor, value any) {
	if message, ok := value.(proto.Message); ok {
		value = message.ProtoReflect()
	}
	if field.IsList() {
		m.Clear(field)
		m.Mutable(field).List().Append(protoreflect.ValueOf(value))
	} else {
		m.Set(field, protoreflect.ValueOf(value))
	}
}

// validRequest returns a request that refers to the engine's own resources.
func (res *tenantResources) validRequest(d protoreflect.MessageDescriptor) *dynamicpb.Message {
	m := dynamicpb.NewMessage(d)
	for name, value := range res.fields {
		// These fields change what a request does, so only a probe of that field sets them.
		optional := name == "previous_attachment" || name == "group_id" ||
			(d.Name() == "ReserveRequest" && (name == "reservation" || name == "region_id")) ||
			d.Name() == "ReleaseRequest"
		if field := d.Fields().ByName(name); field != nil && !optional && fitsField(field, value) {
			setField(m, field, value)
		}
	}
	return m
}

// fitsField reports whether value has the type of a field or its elements.
func fitsField(field protoreflect.FieldDescriptor, value any) bool {
	switch value := value.(type) {
	case proto.Message:
		return field.Message() == value.ProtoReflect().Descriptor()
	case []byte:
		return field.Kind() == protoreflect.BytesKind
	}
	return field.Kind().String() == fmt.Sprintf("%T", value)
}

// probe sends a request of method m that is valid except that field holds id. It returns a
// description of the outcome that can be compared between tenants. kind selects the message type of
// a client stream, and is nil for other methods.
func (res *tenantResources) probe(m rpcMethod, kind, field protoreflect.FieldDescriptor, id any) string {
	req := res.validRequest(field.ContainingMessage())
	setField(req, field, id)
	if kind != nil {
		envelope := dynamicpb.NewMessage(m.Input())
		setField(envelope, kind, req)
		req = envelope
	}

	// Unary calls and the hello of a new Attach stream each need a call of their own. The other
	// Attach messages are sent on the engine's open stream, further down.
	if m.Name() != "Attach" || kind.Name() == "hello" {
		response, err := m.call(res.ctx, res.conn, req)
		if err != nil {
			return describeResponse(kvstatus.Detail(kvstatus.Err(err)).ProtoReflect())
		}
		if welcome := response.ProtoReflect().Descriptor().Fields().ByName("welcome"); welcome != nil {
			return "welcome"
		}
		return describeResponse(response.ProtoReflect())
	}

	// Some messages get no response. Follow those with an empty renew, whose response shows that
	// they have been handled.
	const requestID = 7
	messages := []proto.Message{req}
	if allowedCallers[m.key()+"."+string(kind.Name())]&noReply != 0 {
		messages = append(messages, &kvtierv1.AttachRequest{
			RequestId: requestID, Message: &kvtierv1.AttachRequest_Renew{Renew: &kvtierv1.RenewRequest{}},
		})
	} else {
		setField(req, m.Input().Fields().ByName("request_id"), uint64(requestID))
	}
	for _, message := range messages {
		_ = res.stream.SendMsg(message) // Recv reports why it failed
	}
	for {
		if response := must(res.stream.Recv()); response.GetRequestId() == requestID {
			return describeResponse(response.ProtoReflect())
		}
	}
}

// tenantSpecificText matches the IDs, session names and tenant names that differ between two
// tenants that make the same calls.
var tenantSpecificText = regexp.MustCompile(`\b[0-9a-f]{8,}\b|session-\w|\b[abcz]\b`)

// describeResponse renders the parts of a response that could reveal something about another tenant.
func describeResponse(m protoreflect.Message) string {
	var parts []string
	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		values := []protoreflect.Value{v}
		if field.IsList() {
			values = nil
			for i := range v.List().Len() {
				values = append(values, v.List().Get(i))
			}
		}

		for _, v := range values {
			text := v.String()
			switch {
			case field.Message() != nil && field.Message().ParentFile().Package() == "google.protobuf":
				continue // timestamps and durations differ between any two calls
			case field.Message() != nil:
				text = describeResponse(v.Message())
			case field.Kind() == protoreflect.BytesKind && len(v.Bytes()) >= 16:
				text = fmt.Sprint(len(v.Bytes()), " bytes")
			case field.Name() == "epoch":
				continue // these counters depend on the order of the calls
			}
			parts = append(parts, fmt.Sprintf("%s: %s", field.Name(), text))
		}
		return true
	})
	slices.Sort(parts)
	return tenantSpecificText.ReplaceAllString("{"+strings.Join(parts, ", ")+"}", "#")
}

// unknownIDLike returns an ID of the same form that identifies nothing.
func unknownIDLike(id any) any {
	switch id := id.(type) {
	case []byte:
		return append([]byte{^id[0]}, id[1:]...)
	case uint64:
		return id ^ 1<<40
	case string:
		return id[:len(id)-1] + "z"
	}
	return id // a region ID; the control tenant has no region with that number
}

// Tenant b (the attacker) puts each ID of tenant a (the victim) into every request that has a field
// for it. Tenant c (the control) does the same with IDs that do not exist. Both must get the same
// responses, and the victim's state must not change.
func TestForeignIDsLookUnknown(t *testing.T) {
	t.Parallel()
	node, _ := startNodeWithAuth(t)
	victim := newTenantResources(t, node, "a", tokenA, "session-a", 2 /* regions */)
	attacker := newTenantResources(t, node, "b", tokenB, "session-b", 1 /* regions */)
	control := newTenantResources(t, node, "c", tokenC, "session-c", 1 /* regions */)

	// A write-back pins its block too, so the state is stable only after the last one.
	testutil.Eventually(t, "the blocks of all three tenants are on disk", func() bool {
		return node.Hierarchy().Metrics().FlushedBlocks >= int64(3*len(tenantBlocks))
	})
	before := victim.describeState(node)

	// Probe every ID field of every RPC that an engine may call.
	probes := 0
	for _, rpc := range methodsOf("kvtier.v1") {
		if allowedCallers[rpc.key()]&asEngine == 0 {
			continue
		}
		kinds := rpc.messageKinds()
		if kinds == nil {
			kinds = append(kinds, nil)
		}

		for _, kind := range kinds {
			fields := rpc.Input().Fields()
			if kind != nil {
				fields = kind.Message().Fields()
			}

			for i := range fields.Len() {
				field := fields.Get(i)
				name := protoreflect.Name(strings.TrimSuffix(string(field.Name()), "_range"))
				if !idField.MatchString(string(name)) {
					continue
				}
				id := victim.fields[name]
				if id == nil {
					t.Fatalf("%s has no value in newTenantResources", field.FullName())
				}

				foreign := attacker.probe(rpc, kind, field, id)
				unknown := control.probe(rpc, kind, field, unknownIDLike(id))
				if foreign != unknown {
					t.Errorf("%s, %s:\nforeign: %s\nunknown: %s", rpc.key(), field.FullName(), foreign, unknown)
				}
				probes++
			}
		}

		// Those probes may have closed the probing tenants' own sessions.
		if rpc.Name() == "CloseSession" {
			attacker.openSession()
			control.openSession()
		}
	}

	// The router API takes a tenant and a session.
	for _, pattern := range node.HTTPPatterns() {
		method, path, _ := strings.Cut(pattern, " ")
		send := func(token, tenant, session string) string {
			url := fmt.Sprintf("http://%s%s?model=m&tenant_id=%s&session=%s", node.HTTPAddr(), path, tenant, session)
			code, body := sendHTTP(
				t,
				http.DefaultClient,
				method,
				url,
				token,
				fmt.Sprintf(
					`{"model": "m", "tenant_id": %q, "session": %q, "seq_hashes": [1], "hint": "ended"}`,
					tenant,
					session,
				),
			)
			return tenantSpecificText.ReplaceAllString(fmt.Sprint(code, body), "#")
		}
		for _, pair := range [][2]string{
			{send(tokenB, "a", "session-a"), send(tokenC, "z", "session-z")},
			{send(tokenB, "", "session-a"), send(tokenC, "", "session-z")},
		} {
			if pair[0] != pair[1] {
				t.Errorf("%s:\nforeign: %s\nunknown: %s", pattern, pair[0], pair[1])
			}
		}
	}

	// Tenant a's resources are unchanged and still usable.
	if after := victim.describeState(node); after != before || probes < 45 {
		t.Errorf("after %d probes (want at least 45), tenant a has\n%s\nwant\n%s", probes, after, before)
	}
	if outcomes := victim.commit(victim.fields["reservation"].([]byte)); len(outcomes) != 1 ||
		outcomes[0] != byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_COMMITTED) {
		t.Errorf("commit of tenant a's reservation: got outcomes %v, want one committed block", outcomes)
	}
}

// describeState describes the engine's session, lease and blocks.
func (res *tenantResources) describeState(n testNode) string {
	session := must(kvtierv1.NewSessionsServiceClient(res.conn).GetSession(res.ctx,
		&kvtierv1.GetSessionRequest{Session: res.fields["session"].(string)})).GetSession()
	renewed := must(res.callRenew(&kvtierv1.RenewRequest{LeaseIds: []uint64{res.fields["lease_id"].(uint64)}}))
	out := fmt.Sprintln(session.GetEpoch(), session.GetBlocks(), session.GetTtl(), renewed.GetUnknown())

	for _, hash := range tenantBlocks {
		id := paging.BlockID{Namespace: paging.NamespaceID(res.fields["namespace_id"].([]byte)), Hash: hash}
		info, _, err := n.Hierarchy().Block(res.ctx, id, false)
		out += fmt.Sprintln(info.Priority, info.Hits, info.Leases, info.RAM, err)
	}
	return out
}
