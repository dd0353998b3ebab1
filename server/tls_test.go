package server_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// testCA is a certificate authority that issues certificates for tests.
type testCA struct {
	t    testing.TB
	ca   *auth.Authority
	pair *auth.KeyPair
}

// newTestCA creates a CA for the named cluster. Two CAs with the same cluster name do not trust
// each other.
func newTestCA(t testing.TB, cluster string) *testCA {
	t.Helper()
	ca, pair, err := auth.NewAuthority(cluster, time.Now(), 24*time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	return &testCA{t, ca, pair}
}

// issuedNow is the age of a fresh certificate.
const issuedNow = 0

// issue returns a certificate that was issued age ago and is valid for an hour.
func (a *testCA) issue(id auth.Identity, age time.Duration) *auth.KeyPair {
	a.t.Helper()
	r := auth.CertRequest{Identity: id, Validity: time.Hour}
	if id.Kind == auth.Node {
		r.Hosts = []string{"127.0.0.1"}
	}
	pair, err := a.ca.Issue(r, time.Now().Add(-age))
	if err != nil {
		a.t.Fatal(err)
	}
	return pair
}

// writeNodeFiles issues a node certificate and writes it, its key and the CA to files.
func (a *testCA) writeNodeFiles(files config.TLS, name string) {
	a.t.Helper()
	pair := a.issue(auth.Identity{Kind: auth.Node, Name: name}, issuedNow)
	err := auth.WriteFiles(
		[]auth.File{
			{Path: files.Key, Bytes: pair.Key},
			{Path: files.Cert, Bytes: pair.Cert},
			{Path: files.CA, Bytes: a.pair.Cert},
		},
		true, // replace
	)
	if err != nil {
		a.t.Fatal(err)
	}
}

// creds returns client credentials that present pair, which may be nil.
func (a *testCA) creds(pair *auth.KeyPair) credentials.TransportCredentials {
	a.t.Helper()
	return credentials.NewTLS(a.clientConfig(pair))
}

// clientConfig returns a TLS configuration that trusts this CA and presents pair, which may be nil.
func (a *testCA) clientConfig(pair *auth.KeyPair) *tls.Config {
	a.t.Helper()
	conf := &tls.Config{RootCAs: x509.NewCertPool()}
	conf.RootCAs.AddCert(a.pair.Leaf)
	if pair != nil {
		cert, err := tls.X509KeyPair(pair.Cert, pair.Key)
		if err != nil {
			a.t.Fatal(err)
		}

		// Present the certificate regardless of the server's CA list, as an attacker would.
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }
	}
	return conf
}

// tlsFiles returns paths for a certificate, key and CA in a new temporary directory.
func tlsFiles(t testing.TB) config.TLS {
	dir := t.TempDir()
	return config.TLS{Cert: filepath.Join(dir, "cert"), Key: filepath.Join(dir, "key"), CA: filepath.Join(dir, "ca")}
}

// A client certificate determines the caller's tenant and role, unless the call also carries a
// token, which overrides it.
func TestCertificateAuthorization(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "c")
	foreignCA := newTestCA(t, "c")
	otherCluster := newTestCA(t, "d")
	cfg := twoTenantsConfig(t)
	cfg.TLS = tlsFiles(t)
	cfg.Listen = "127.0.0.1:0"
	cfg.TLS.ClientAuth = true
	ca.writeNodeFiles(cfg.TLS, "one")
	node := startNode(t, cfg)
	clientIdentity := func(role, tenant string) auth.Identity {
		return auth.Identity{Kind: auth.Client, Name: "x", Role: role, Tenant: tenant}
	}

	engine := clientIdentity(auth.RoleNameEngine, "a")
	for _, tc := range []struct {
		name          string
		keyPair       *auth.KeyPair
		token         string
		wantLookupErr error // expected from a Lookup in an unknown namespace
		wantStatusErr error // expected from GetStatus
		refused       bool  // counted as a refused connection; these cases come last
	}{
		{"engine", ca.issue(engine, issuedNow), "", paging.ErrUnknownNamespace, paging.ErrDenied, false},
		{
			"operator",
			ca.issue(clientIdentity(auth.RoleNameOperator, "a"), issuedNow),
			"",
			paging.ErrUnknownNamespace,
			nil,
			false,
		},
		{
			"operator without a tenant",
			ca.issue(clientIdentity(auth.RoleNameOperator, ""), issuedNow),
			"",
			paging.ErrDenied,
			nil,
			false,
		},
		{
			"read-only",
			ca.issue(clientIdentity(auth.RoleNameReadOnly, "a"), issuedNow),
			"",
			paging.ErrDenied,
			nil,
			false,
		},
		{
			"engine with an operator's token",
			ca.issue(engine, issuedNow),
			tokenOperator,
			paging.ErrUnknownNamespace,
			nil,
			false,
		},
		{
			"engine with a wrong token",
			ca.issue(engine, issuedNow),
			tokenA + "x",
			paging.ErrDenied,
			paging.ErrDenied,
			false,
		},
		{"node certificate", ca.issue(auth.Identity{Kind: auth.Node, Name: "two"}, issuedNow), "", paging.ErrDenied,
			paging.ErrDenied, false},
		{
			"unknown tenant",
			ca.issue(clientIdentity(auth.RoleNameOperator, "z"), issuedNow),
			tokenOperator,
			paging.ErrDenied,
			paging.ErrDenied,
			true,
		},
		{"expired certificate", ca.issue(engine, 2*time.Hour), tokenA, paging.ErrUnavailable, paging.ErrUnavailable,
			true},
		{
			"another authority",
			foreignCA.issue(engine, issuedNow),
			tokenA,
			paging.ErrUnavailable,
			paging.ErrUnavailable,
			true,
		},
		{
			"another cluster",
			otherCluster.issue(engine, issuedNow),
			tokenA,
			paging.ErrUnavailable,
			paging.ErrUnavailable,
			true,
		},
		{"no certificate", nil, tokenA, paging.ErrUnavailable, paging.ErrUnavailable, true},
	} {
		before := node.Metrics().RPC.RefusedPeers
		conn := dialTCP(t, node, ca.creds(tc.keyPair), tc.token)
		if err := callLookup(t, conn); !errors.Is(err, tc.wantLookupErr) {
			t.Errorf("%s: lookup: %v, want %v", tc.name, err, tc.wantLookupErr)
		}
		if err := callGetStatus(t, conn); !errors.Is(err, tc.wantStatusErr) {
			t.Errorf("%s: status: %v, want %v", tc.name, err, tc.wantStatusErr)
		}

		// The client can see the failure before the node counts it.
		countRefused := func() uint64 { return node.Metrics().RPC.RefusedPeers }
		if !tc.refused && countRefused() != 0 {
			t.Errorf("%s: %d connections refused", tc.name, countRefused())
		}
		if tc.refused {
			testutil.Eventually(t, tc.name+" is counted as refused", func() bool { return countRefused() > before })
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
	}

	if stats := node.Metrics(); stats.Hierarchy.Namespaces != 0 || stats.Attachments != 0 {
		t.Errorf("the calls changed the node's state: %+v", stats)
	}
}

// callLookup looks up a block in an unknown namespace. An authorized caller gets
// ErrUnknownNamespace.
func callLookup(t testing.TB, conn *grpc.ClientConn) error {
	_, err := kvtierv1.NewPagesServiceClient(conn).
		Lookup(t.Context(), &kvtierv1.LookupRequest{NamespaceId: make([]byte, 32), BlockHashes: make([]byte, 32)})
	return kvstatus.Err(err)
}

// callGetStatus returns the error of a GetStatus call.
func callGetStatus(t testing.TB, conn *grpc.ClientConn) error {
	_, err := kvtierv1.NewAdminServiceClient(conn).GetStatus(t.Context(), &kvtierv1.GetStatusRequest{})
	return kvstatus.Err(err)
}

// New certificate files take effect without a restart, and without closing open connections.
func TestCertificatesAreReloadedWhileConnected(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "c")
	nextCA := newTestCA(t, "c")
	cfg := twoTenantsConfig(t)
	cfg.TLS = tlsFiles(t)
	cfg.Listen = "127.0.0.1:0"
	cfg.TLS.ClientAuth = true
	ca.writeNodeFiles(cfg.TLS, "one")
	node := startNode(t, cfg)
	operator := auth.Identity{Kind: auth.Client, Name: "x", Role: auth.RoleNameOperator, Tenant: "a"}
	oldConn := dialTCP(t, node, ca.creds(ca.issue(operator, issuedNow)), noToken)
	if err := callGetStatus(t, oldConn); err != nil {
		t.Fatal(err)
	}

	// An invalid file is reported, and the previous certificate stays in use.
	if err := os.WriteFile(cfg.TLS.Cert, []byte("nonsense"), 0o600); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the reload failure is reported", func() bool { return node.Metrics().TLS.Failures == 1 })
	res, err := kvtierv1.NewAdminServiceClient(oldConn).GetStatus(t.Context(), &kvtierv1.GetStatusRequest{})
	if err != nil || !strings.Contains(strings.Join(res.GetProblems(), "\n"), "tls: reload failed") {
		t.Errorf("got problems %v, %v; want a failed TLS reload", res.GetProblems(), err)
	}
	if err := callGetStatus(t, dialTCP(t, node, ca.creds(ca.issue(operator, issuedNow)), noToken)); err != nil {
		t.Errorf("new connection while the certificate file is invalid: %v", err)
	}

	// After a rotation to a new CA, new connections need a certificate from that CA.
	nextCA.writeNodeFiles(cfg.TLS, "renewed")
	testutil.Eventually(t, "the new certificate is loaded", func() bool { return node.Metrics().TLS.Reloads == 1 })
	if st := node.Metrics().TLS; st.Identity.Name != "renewed" || st.Reason != "" {
		t.Errorf("got TLS status %+v, want the renewed identity and no error", st)
	}
	if err := callGetStatus(t, dialTCP(t, node, nextCA.creds(nextCA.issue(operator, issuedNow)), noToken)); err != nil {
		t.Errorf("client certificate from the new CA: %v", err)
	}

	err = callGetStatus(t, dialTCP(t, node, nextCA.creds(ca.issue(operator, issuedNow)), noToken))
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("client certificate from the old CA: got %v, want ErrUnavailable", err)
	}

	if err := callGetStatus(t, oldConn); err != nil {
		t.Errorf("connection opened before the reload: %v", err)
	}
}

// Connections that send random bytes to a TLS listener are refused and counted, without affecting
// clients.
func TestRandomBytesIntoTLS(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "c")
	cfg := twoTenantsConfig(t)
	cfg.TLS = tlsFiles(t)
	cfg.Listen = "127.0.0.1:0"
	ca.writeNodeFiles(cfg.TLS, "one")
	node := startNode(t, cfg)
	var senders sync.WaitGroup
	before := node.Metrics().RPC.RefusedPeers
	rounds := testRounds(t, 20)

	// The random bytes follow nothing, the start of a TLS ClientHello, or the plaintext HTTP/2
	// preface.
	prefaces := []string{"", "\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"}
	for i, preface := range prefaces {
		senders.Go(func() { sendNoise(t, "tcp", node.Addr().String(), preface, uint64(i), rounds) })
	}

	senders.Wait()
	testutil.Eventually(t, "all refusals are counted",
		func() bool { return node.Metrics().RPC.RefusedPeers == before+uint64(rounds*len(prefaces)) })
	conn := dialTCP(t, node, ca.creds(nil), noToken)
	health, err := healthv1.NewHealthClient(conn).Check(t.Context(), &healthv1.HealthCheckRequest{})
	if err != nil || health.GetStatus() != healthv1.HealthCheckResponse_SERVING {
		t.Errorf("health check = %v, %v; want SERVING", health, err)
	}
}

// A cluster with mutual TLS and encrypted gossip rejects misconfigured nodes with a specific error.
func TestClusterMutualTLS(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "c")
	foreignCA := newTestCA(t, "c")
	otherCluster := newTestCA(t, "d")
	key := filepath.Join(t.TempDir(), "gossip.key")
	if err := os.WriteFile(key, []byte(auth.NewGossipKey()), 0o600); err != nil {
		t.Fatal(err)
	}

	nodeConfig := func(issuer *testCA, name, join string) config.Config {
		cfg := clusterConfig(t, join)
		cfg.TLS = tlsFiles(t)
		cfg.GossipKey = key
		issuer.writeNodeFiles(cfg.TLS, name)
		return cfg
	}

	first := startNode(t, nodeConfig(ca, "one", ""))
	second := startNode(t, nodeConfig(ca, "two", first.PeerAddr()))
	local := first.client(t, client.Config{Engine: "test"})
	remote := second.client(t, client.Config{Engine: "test"})
	var ns paging.NamespaceID
	for _, engine := range []*client.Client{local, remote} {
		var err error
		if ns, err = engine.RegisterNamespace(t.Context(), testNamespace(100_000, twoParts)); err != nil {
			t.Fatal(err)
		}
	}

	hashes := blockHashes(0, 10)
	write(t, local, ns, hashes)
	testutil.Eventually(t, "the other node sees every block",
		func() bool { return fetchPrefix(t, remote, ns, hashes, twoParts) == len(hashes) })

	// Each of the following nodes is misconfigured in one way. This one has a client certificate.
	clientCert := nodeConfig(ca, "three", first.PeerAddr())
	pair := ca.issue(auth.Identity{Kind: auth.Client, Name: "three", Role: auth.RoleNameOperator}, issuedNow)
	err := auth.WriteFiles(
		[]auth.File{{Path: clientCert.TLS.Key, Bytes: pair.Key}, {Path: clientCert.TLS.Cert, Bytes: pair.Cert}},
		true /* replace */)
	if err != nil {
		t.Fatal(err)
	}

	// This node trusts the right CA, but presents a certificate from another one.
	foreignCert := nodeConfig(foreignCA, "three", first.PeerAddr())
	if err := os.WriteFile(foreignCert.TLS.CA, ca.pair.Cert, 0o600); err != nil {
		t.Fatal(err)
	}

	noTLS := clusterConfig(t, first.PeerAddr())
	noTLS.GossipKey = key
	plaintextNode := startNode(t, clusterConfig(t, ""))

	// Each node must fail to start or to join, with an error that names the cause.
	var joins sync.WaitGroup
	for what, tc := range map[string]struct {
		cfg  config.Config
		want string
	}{
		"another authority": {nodeConfig(foreignCA, "three", first.PeerAddr()),
			"its certificate is not signed by this node's tls.ca"},
		"right CA, foreign certificate": {foreignCert, "it rejected this node's certificate"},
		"another cluster": {nodeConfig(otherCluster, "three", first.PeerAddr()),
			"it may belong to another cluster"},
		"no certificate": {noTLS, "it uses TLS and this node does not"},
		"plaintext seed": {nodeConfig(ca, "three", plaintextNode.PeerAddr()),
			"this node uses TLS and it does not"},
		"client certificate": {clientCert, "needs a node certificate"},
		"closed port":        {nodeConfig(ca, "three", "127.0.0.1:1"), "not every join address responded"},
	} {
		joins.Go(func() {
			srv, err := server.Open(t.Context(), tc.cfg, server.Options{Drivers: servertest.Drivers()})
			if err == nil {
				defer srv.Close()
				if err = srv.JoinError(); err == nil {
					t.Errorf("%s: the node joined the cluster, want it rejected", what)
					return
				}
			}
			if !strings.Contains(err.Error(), tc.want) {
				t.Errorf("%s: %v, want %q", what, err, tc.want)
			}
		})
	}

	joins.Wait()

	// The cluster keeps working after certificate rotation.
	ca.writeNodeFiles(first.Config.TLS, "one")
	ca.writeNodeFiles(second.Config.TLS, "two")
	more := blockHashes(100, 10)
	write(t, local, ns, more)
	testutil.Eventually(t, "the other node sees the new blocks",
		func() bool { return fetchPrefix(t, remote, ns, more, twoParts) == len(more) })
}

// A certificate that stops working in a running cluster is reported as the cause, on both nodes.
func TestHealthNamesCertificateFaults(t *testing.T) {
	t.Parallel()
	for cause, breakCertificate := range map[string]func(t *testing.T, ca *testCA, files config.TLS){
		"unknown CA": func(t *testing.T, _ *testCA, files config.TLS) {
			t.Helper()
			newTestCA(t, "c").writeNodeFiles(files, "two")
		},

		// A node never loads an expired certificate in the place of a valid one, so the CA that it trusts expires.
		"expired": func(t *testing.T, ca *testCA, files config.TLS) {
			t.Helper()
			key := must(tls.X509KeyPair(ca.pair.Cert, ca.pair.Key)).PrivateKey
			expired := *ca.pair.Leaf
			expired.NotBefore, expired.NotAfter = time.Now().Add(-2*time.Hour), time.Now().Add(-time.Hour)
			der := must(x509.CreateCertificate(rand.Reader, &expired, &expired, expired.PublicKey, key))
			file := auth.File{Path: files.CA, Bytes: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})}
			if err := auth.WriteFiles([]auth.File{file}, true /* replace */); err != nil {
				t.Fatal(err)
			}
		},
	} {
		t.Run(cause, func(t *testing.T) {
			t.Parallel()
			ca, gossipKey := newTestCA(t, "c"), filepath.Join(t.TempDir(), "gossip.key")
			if err := os.WriteFile(gossipKey, []byte(auth.NewGossipKey()), 0o600); err != nil {
				t.Fatal(err)
			}
			start := func(name, join string) testNode {
				cfg := clusterConfig(t, join)
				cfg.Name, cfg.TLS, cfg.GossipKey = name, tlsFiles(t), gossipKey
				ca.writeNodeFiles(cfg.TLS, name)
				return startNode(t, cfg)
			}
			first := start("one", "")
			second := start("two", first.PeerAddr())
			adminClient := first.adminClient(t)
			isHealthy := func() bool {
				health := must(adminClient.Health(t.Context()))
				return health.Healthy && health.Nodes == 2
			}
			testutil.Eventually(t, "the cluster is healthy", isHealthy)

			breakCertificate(t, ca, second.Config.TLS)
			testutil.Eventually(t, "health names the cause for both directions", func() bool {
				problems, named := must(adminClient.Health(t.Context())).Problems, 0
				for _, problem := range problems {
					if strings.Contains(problem, "firewall") {
						t.Fatalf("health suggests a firewall: %q", problems)
					}
					if strings.Contains(problem, "cannot reach") && strings.Contains(problem, cause) {
						named++
					}
				}
				return named == 2
			})

			ca.writeNodeFiles(second.Config.TLS, "two")
			testutil.Eventually(t, "the cluster has healed", isHealthy)
		})
	}
}
