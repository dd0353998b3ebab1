package auth

import (
	"crypto/x509"
	"encoding/pem"
	"net"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// encodeCertPEM converts a DER certificate to PEM.
func encodeCertPEM(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

// openPeerPort opens a node's peer port until the test ends. resolve maps the other nodes to their
// addresses.
func openPeerPort(t *testing.T, id ids.NodeID, s *peer.TLS, resolve map[ids.NodeID]string) *peer.Mux {
	t.Helper()
	m, err := peer.OpenMux(peer.MuxConfig{
		ID: id, Cluster: "c", Listen: "127.0.0.1:0", TLS: s,
		Resolve: func(id ids.NodeID) (string, bool) { a, ok := resolve[id]; return a, ok },
	})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := m.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return m
}

// The peer port accepts only node certificates of its own cluster, in both directions.
func TestPeerPortAcceptsOnlyClusterNodes(t *testing.T) {
	one := ids.NodeID{1}
	two := ids.NodeID{2}
	ca, caPair := newCA(t, "c")
	untrustedCA, _ := newCA(t, "c")
	otherCA, otherPair := newCA(t, "d")

	// Node one always has a valid certificate. Each case gives node two a different one.
	nodeTwo := Identity{Kind: Node, Name: "two"}
	localFiles := newCertFixture(t)
	localFiles.installCert(ca, caPair, CertRequest{Identity: Identity{Kind: Node, Name: "one"}})
	for _, tc := range []struct {
		what    string
		issuer  *Authority    // signs the certificate of node two
		trusted *KeyPair      // the CA that node two trusts
		request CertRequest   // the certificate of node two
		age     time.Duration // age of that certificate
		refusal peer.Refusal  // expected when node two dials node one
		canDial bool          // whether node one is expected to dial node two successfully
	}{
		{what: "node certificate", issuer: ca, trusted: caPair, request: CertRequest{Identity: nodeTwo},
			refusal: peer.NotRefused, canDial: true},
		{what: "matching node ID", issuer: ca, trusted: caPair,
			request: CertRequest{Identity: nodeTwo, Names: []string{peer.NodeName(two)}},
			refusal: peer.NotRefused, canDial: true},
		{what: "ID of another node", issuer: ca, trusted: caPair,
			request: CertRequest{Identity: nodeTwo, Names: []string{peer.NodeName(ids.NodeID{3})}},
			refusal: peer.WrongName},
		{what: "client certificate", issuer: ca, trusted: caPair,
			request: CertRequest{Identity: Identity{Kind: Client, Name: "two", Role: RoleNameOperator}},
			refusal: peer.WrongName},
		{what: "expired certificate", issuer: ca, trusted: caPair,
			request: CertRequest{Identity: nodeTwo, Validity: time.Hour}, age: 2 * time.Hour,
			refusal: peer.NoTLS},
		{what: "another authority", issuer: untrustedCA, trusted: caPair, request: CertRequest{Identity: nodeTwo},
			refusal: peer.NoTLS},
		{what: "another cluster", issuer: otherCA, trusted: otherPair, request: CertRequest{Identity: nodeTwo},
			refusal: peer.NoTLS},
	} {
		t.Run(tc.what, func(t *testing.T) {
			remoteFiles := newCertFixture(t)
			remoteFiles.advance(-tc.age)
			remoteFiles.installCert(tc.issuer, tc.trusted, tc.request)
			remoteCerts, err := LoadCerts(remoteFiles.files, nil)
			if err != nil {
				t.Fatal(err)
			}

			permissive := remoteCerts.PeerConfig() // accepts anything, so that every refusal comes from node one
			permissive.IsNode = func(*x509.Certificate) error { return nil }
			addresses := map[ids.NodeID]string{}
			portOne := openPeerPort(t, one, localFiles.newReloader().PeerConfig(), addresses)
			portTwo := openPeerPort(t, two, permissive, addresses)
			addresses[one], addresses[two] = portOne.Addr().String(), portTwo.Addr().String()

			// Node two dials node one.
			conn, err := portTwo.Dial(t.Context(), one)
			if (err == nil) != (tc.refusal == peer.NotRefused) {
				t.Fatalf("dial to node one: got %v, want refusal %v", err, tc.refusal)
			}

			if err == nil {
				closeAll(t, conn)
			} else {
				testutil.Eventually(t, "the refusal is counted",
					func() bool { return portOne.Metrics().Refused[tc.refusal.String()] == 1 })
			}

			// Node one dials node two.
			conn, err = portOne.Dial(t.Context(), two)
			if (err == nil) != tc.canDial {
				t.Fatalf("dial from node one: got %v, want success=%v", err, tc.canDial)
			}
			if err == nil {
				closeAll(t, conn)
			}
		})
	}
}

func closeAll(t *testing.T, conns ...net.Conn) {
	t.Helper()
	for _, c := range conns {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	}
}

// Clusters stay separate even if they share a CA.
func TestOneAuthorityTwoClusters(t *testing.T) {
	ca, caPair := newCA(t, "c")
	sharedCA, err := LoadAuthority(caPair.Cert, caPair.Key)
	if err != nil {
		t.Fatal(err)
	}

	sharedCA.cluster = "d"
	filesOne, filesTwo := newCertFixture(t), newCertFixture(t)
	filesOne.installCert(ca, caPair, CertRequest{Identity: Identity{Kind: Node, Name: "one"}})
	filesTwo.installCert(sharedCA, caPair, CertRequest{Identity: Identity{Kind: Node, Name: "two"}})
	addresses := map[ids.NodeID]string{}
	one := ids.NodeID{1}
	two := ids.NodeID{2}
	portOne := openPeerPort(t, one, filesOne.newReloader().PeerConfig(), addresses)
	portTwo := openPeerPort(t, two, filesTwo.newReloader().PeerConfig(), addresses)
	addresses[one], addresses[two] = portOne.Addr().String(), portTwo.Addr().String()
	for _, d := range []struct {
		mux *peer.Mux
		to  ids.NodeID
	}{{portOne, two}, {portTwo, one}} {
		if conn, err := d.mux.Dial(t.Context(), d.to); err == nil {
			closeAll(t, conn)
			t.Errorf("dial to node %v of another cluster succeeded", d.to)
		}
	}
}

// A CA is rotated without downtime: trust both, switch the certificates, then drop the old CA.
func TestAuthorityChangesWhileConnected(t *testing.T) {
	old, oldPair := newCA(t, "c")
	next, nextPair := newCA(t, "c")
	both := &KeyPair{Cert: append(append([]byte{}, oldPair.Cert...), nextPair.Cert...)}
	nodeIDs := []ids.NodeID{{1}, {2}}
	addresses := map[ids.NodeID]string{}
	var files []*certFixture
	var ports []*peer.Mux
	for i, id := range nodeIDs {
		f := newCertFixture(t)
		f.installCert(old, oldPair, CertRequest{Identity: Identity{Kind: Node, Name: "n" + string(rune('a'+i))}})
		files = append(files, f)
		ports = append(ports, openPeerPort(t, id, f.newReloader().PeerConfig(), addresses))
	}

	for i, id := range nodeIDs {
		addresses[id] = ports[i].Addr().String()
	}

	// connect returns both ends of a connection.
	connect := func() (net.Conn, net.Conn) {
		t.Helper()
		c, err := ports[0].Dial(t.Context(), nodeIDs[1])
		if err != nil {
			t.Fatal(err)
		}
		s, err := ports[1].Accept(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		return c, s
	}

	firstDialed, firstAccepted := connect()
	defer closeAll(t, firstDialed, firstAccepted)

	// New connections must succeed after each step of the rotation.
	for _, step := range []struct {
		issuer  *Authority
		trusted *KeyPair
	}{{old, both}, {next, both}, {next, nextPair}} {
		for _, f := range files {
			f.installCert(step.issuer, step.trusted, CertRequest{Identity: Identity{Kind: Node, Name: "n"}})
			f.advance(ReloadInterval)
		}
		c, s := connect()
		closeAll(t, c, s)
	}

	// The original connection still works.
	if _, err := firstDialed.Write([]byte("x")); err != nil {
		t.Fatal(err)
	}

	var b [1]byte
	if err := firstAccepted.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	if _, err := firstAccepted.Read(b[:]); err != nil || b[0] != 'x' {
		t.Errorf("read on the original connection: got %q, %v; want x", b, err)
	}

	// A node with a certificate from the old CA is refused.
	files[0].installCert(old, both, CertRequest{Identity: Identity{Kind: Node, Name: "late"}})
	files[0].advance(ReloadInterval)
	if conn, err := ports[0].Dial(t.Context(), nodeIDs[1]); err == nil {
		closeAll(t, conn)
		t.Error("a certificate from the old CA was accepted")
	}
}
