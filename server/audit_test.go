package server_test

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/config"
)

// auditor checks that operations add records to the audit log.
type auditor struct {
	t     *testing.T
	admin *admin.Client
	seen  int // number of records that earlier checks have consumed
}

// expectRecord runs operation, and checks that it adds an audit record with the given requester and
// action.
func (a *auditor) expectRecord(requester, action string, operation func() error) {
	a.t.Helper()
	if err := operation(); err != nil {
		a.t.Errorf("%s: %v", action, err)
		return
	}

	var unseen []*kvtierv1.AuditRecord
	testutil.Eventually(a.t, "a record of "+action, func() bool {
		records, err := a.admin.Audit(a.t.Context(), time.Time{}, 10_000)
		if err != nil {
			a.t.Fatal(err)
		}

		unseen = records[min(a.seen, len(records)):]
		for _, r := range unseen {
			if r.Action == action {
				if r.Requester != requester {
					a.t.Errorf("%s of %s: got requester %q, want %q", action, r.Subject, r.Requester, requester)
				}
				a.seen = len(records)
				return true
			}
		}
		return false
	})
}

// Every mutating call is audited with the name of the caller's token.
func TestAuditRecordsTokenName(t *testing.T) {
	t.Parallel()
	tenants := twoTenantsConfig(t).Tenants

	// Start three nodes, and store blocks of tenant a on the first.
	nodeConfig := func(name, join string) config.Config {
		cfg := clusterConfig(t, join)
		cfg.Name = name
		cfg.Tenants = tenants
		allowPlaintextPeers(&cfg)
		return cfg
	}

	first := startNode(t, nodeConfig("first", ""))
	startNode(t, nodeConfig("second", first.PeerAddr()))
	third := startNode(t, nodeConfig("third", first.PeerAddr()))
	local := first.client(t, client.Config{Engine: "test", Token: tokenA})
	ns, err := local.RegisterNamespace(t.Context(), testNamespace(10000, twoParts))
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 100)
	write(t, local, ns, hashes)
	openSession := func(name string, n int) {
		t.Helper()
		s, err := local.OpenSession(t.Context(), client.SessionOptions{Name: name, Namespace: ns})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		appendAll(t, s, hashes[:n])
	}

	adminClient, err := admin.Open(withLongTimeouts(client.Config{Socket: first.Config.Socket, Token: tokenOperator}))
	if err != nil {
		t.Fatal(err)
	}
	defer adminClient.Close()

	testutil.Eventually(t, "all nodes are up", func() bool {
		nodes, err := adminClient.Nodes(t.Context())
		return err == nil && len(nodes) == 3 && nodes[0].State == "up" && nodes[1].State == "up" &&
			nodes[2].State == "up"
	})

	// Every operation below uses the operator token, so every record must name it.
	const operator = "token on-call (operator of tenant b)"
	audit := &auditor{t: t, admin: adminClient}
	migrate := func(session, to string, rate int64) error {
		_, err := adminClient.MigrateSession(t.Context(),
			client.MigrateRequest{Session: session, Tenant: "a", To: to, MaxBytesPerSecond: rate},
			func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {})
		return err
	}

	// applyMovePlan starts a plan that moves one session to another node.
	applyMovePlan := func(to testNode, session string, rate int64) ([]byte, error) {
		detail, err := adminClient.Session(t.Context(), "a", session)
		if err != nil {
			return nil, err
		}

		move := &kvtierv1.PlanStep{
			Session: "a/" + session,
			From:    detail.Session.Owner,
			To:      nodeID(t, adminClient, to),
			Epoch:   detail.Session.Epoch,
		}
		return adminClient.ApplyPlan(
			t.Context(),
			[]*kvtierv1.PlanStep{move},
			admin.PlanOptions{NodeBytesPerSecond: rate},
		)
	}

	// Session operations. A migration at slowRate lasts long enough to be cancelled.
	const unlimitedRate, slowRate = 0, 10_000 // bytes per second
	openSession("moved", 10)
	audit.expectRecord(operator, "session moved", func() error { return migrate("moved", "second", unlimitedRate) })
	openSession("slow", 100)
	audit.expectRecord(operator, "session migration cancelled", func() error {
		ended := make(chan error, 1)
		go func() { ended <- migrate("slow", "third", slowRate) }()
		testutil.Eventually(t, "the migration is running", func() bool {
			s, err := adminClient.Session(t.Context(), "a", "slow")
			return err == nil && s.Session.State == kvtierv1.SessionState_SESSION_STATE_MIGRATING
		})
		err := adminClient.CancelMigration(t.Context(), "a", "slow")
		<-ended
		return err
	})

	audit.expectRecord(operator, "session closed by force",
		func() error { return adminClient.CloseSession(t.Context(), "a", "moved") })

	// Plans and snapshots.
	audit.expectRecord(operator, "rebalance started",
		func() error { _, err := applyMovePlan(third, "slow", slowRate); return err })
	audit.expectRecord(operator, "rebalance cancelled",
		func() error { _, err := adminClient.CancelPlan(t.Context(), nil); return err })
	testutil.Eventually(t, "the migration ends", func() bool {
		s, err := adminClient.Session(t.Context(), "a", "slow")
		return err == nil && s.Session.State == kvtierv1.SessionState_SESSION_STATE_ACTIVE
	})

	audit.expectRecord(operator, "session moved",
		func() error { _, err := applyMovePlan(third, "slow", unlimitedRate); return err })

	drain := func() error {
		mustDrain(t, adminClient, "third")
		return nil
	}

	audit.expectRecord(operator, "drain started", drain)
	audit.expectRecord(operator, "node undrained",
		func() error { _, err := adminClient.Undrain(t.Context(), "third"); return err })

	// A restore needs a cluster of one.
	alone := startNode(t, nodeConfig("alone", ""))
	adminClient = must(admin.Open(withLongTimeouts(client.Config{Socket: alone.Config.Socket, Token: tokenOperator})))
	defer adminClient.Close()
	audit = &auditor{t: t, admin: adminClient}

	var saved bytes.Buffer
	if _, err := adminClient.SaveSnapshot(t.Context(), &saved); err != nil {
		t.Fatal(err)
	}

	audit.expectRecord(operator, "directory restored",
		func() error { _, err := adminClient.RestoreSnapshot(t.Context(), &saved); return err })
}

// nodeID returns the ID under which the cluster lists n.
func nodeID(t *testing.T, adminClient *admin.Client, n testNode) []byte {
	t.Helper()
	nodes, err := adminClient.Nodes(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	for _, x := range nodes {
		if x.Name == n.Config.Name {
			return x.Node
		}
	}
	t.Fatalf("no node %s", n.Config.Name)
	return nil
}

// Over TLS, the audit log names the caller's certificate. An engine that closes its own session is
// not audited, because that happens too often.
func TestAuditRecordsCertificateName(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "c")
	cfg := clusterConfig(t, "")
	cfg.Tenants = twoTenantsConfig(t).Tenants
	cfg.Name = "one"
	cfg.TLS = tlsFiles(t)
	cfg.Listen = "127.0.0.1:0"
	cfg.TLS.ClientAuth = true
	ca.writeNodeFiles(cfg.TLS, "one")
	node := startNode(t, cfg)
	pair := ca.issue(
		auth.Identity{Kind: auth.Client, Name: "maria", Role: auth.RoleNameOperator, Tenant: "a"},
		issuedNow,
	)
	cert, err := tls.X509KeyPair(pair.Cert, pair.Key)
	if err != nil {
		t.Fatal(err)
	}

	conf := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{cert}}
	conf.RootCAs.AddCert(ca.pair.Leaf)
	adminClient, err := admin.Open(withLongTimeouts(client.Config{Address: node.Addr().String(), TLS: conf}))
	if err != nil {
		t.Fatal(err)
	}
	defer adminClient.Close()

	engine := node.client(t, client.Config{Engine: "test", Token: tokenA})
	ns, err := engine.RegisterNamespace(t.Context(), testNamespace(10000, twoParts))
	if err != nil {
		t.Fatal(err)
	}

	// The engine closes the session "own" itself, and the operator closes "theirs".
	for _, name := range []string{"own", "theirs"} {
		session, err := engine.OpenSession(t.Context(), client.SessionOptions{Name: name, Namespace: ns})
		if err != nil {
			t.Fatal(err)
		}
		session.Close()
	}

	if err := engine.CloseSession(t.Context(), "a", "own"); err != nil {
		t.Fatal(err)
	}

	audit := &auditor{t: t, admin: adminClient}
	audit.expectRecord("client maria (operator)", "session closed by force",
		func() error { return adminClient.CloseSession(t.Context(), "", "theirs") })
	records, err := adminClient.Audit(t.Context(), time.Time{}, 100)
	if err != nil {
		t.Fatal(err)
	}

	for _, record := range records {
		if record.Subject == "a/own" {
			t.Errorf("an engine closing its own session was audited: %+v", record)
		}
	}
}
