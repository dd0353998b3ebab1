package server_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// A session is a named, append-only chain of blocks, typically a conversation. One node owns it at
// a time, and its epoch increases whenever the owner changes.

// An engine opens a session, the session migrates to another node, and an engine there resumes it.
func TestSessionLifecycle(t *testing.T) {
	t.Parallel()
	nodeConfig := func(name, join string) config.Config {
		cfg := clusterConfig(t, join)
		cfg.Name = name
		cfg.Listen = "127.0.0.1:0"
		return cfg
	}

	first := startNode(t, nodeConfig("first", ""))
	second := startNode(t, nodeConfig("second", first.PeerAddr()))
	engines := map[string]*client.Client{
		"first":  first.client(t, client.Config{Engine: "test"}),
		"second": second.client(t, client.Config{Engine: "test"}),
	}

	var ns paging.NamespaceID
	for _, c := range engines {
		var err error
		if ns, err = c.RegisterNamespace(t.Context(), testNamespace(10000, twoParts)); err != nil {
			t.Fatal(err)
		}
	}

	// The first engine stores 200 blocks and appends them to a session.
	hashes := blockHashes(0, 300)
	write(t, engines["first"], ns, hashes[:200])
	session, err := engines["first"].OpenSession(t.Context(),
		client.SessionOptions{Name: "s", Namespace: ns, TTL: new(time.Hour)})
	if err != nil {
		t.Fatal(err)
	}
	defer session.Close()

	appendAll(t, session, hashes[:200])
	testutil.Eventually(t, "the other node sees the session", func() bool {
		_, err := engines["second"].Session(t.Context(), "", "s")
		return err == nil
	})

	adminClient, err := admin.Open(withLongTimeouts(client.Config{Socket: second.Config.Socket}))
	if err != nil {
		t.Fatal(err)
	}
	defer adminClient.Close()

	testutil.Eventually(t, "both nodes are in the directory", func() bool {
		nodes, err := adminClient.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && nodes[0].State == "up" && nodes[1].State == "up"
	})

	// Migrate the session to the second node.
	var plan *kvtierv1.MigrationPlan
	migration, err := adminClient.MigrateSession(
		t.Context(),
		client.MigrateRequest{Session: "s", To: second.Config.Name},
		func(p *kvtierv1.MigrationPlan, _ *kvtierv1.MigrationProgress) {
			if p != nil {
				plan = p
			}
		},
	)
	if err != nil || migration.GetState() != "done" || plan == nil {
		t.Fatalf("MigrateSession = %+v, %v; want a completed move with a plan", migration, err)
	}

	testutil.Eventually(t, "the source counts the migration",
		func() bool { return first.Metrics().Cluster.Sessions.MigrationsDone == 1 })
	if m := first.Metrics().Cluster.Sessions; m.KnownSessions != 1 || m.Appends == 0 || m.AppendedBlocks != 200 ||
		m.MigrationsAborted != 0 ||
		m.PauseTime <= 0 {
		t.Errorf("got session metrics %+v, want 1 session, 200 appended blocks and no aborts", m)
	}

	testutil.Eventually(t, "both replicas are up to date", func() bool {
		return first.Metrics().Cluster.Sessions.OwnedSessions == 0 &&
			second.Metrics().Cluster.Sessions.OwnedSessions == 1
	})

	// The first engine's next append is rejected.
	write(t, engines["first"], ns, hashes[200:210])
	if err := session.Append(200, hashes[200:210]); err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	if err := session.Wait(ctx); !errors.Is(err, paging.ErrMoved) {
		t.Errorf("append at the former owner: got %v, want ErrMoved", err)
	}

	// The second engine resumes the session with the rejected blocks.
	position, pending := session.Pending()

	resumed, err := engines["second"].OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns})
	if err != nil {
		t.Fatal(err)
	}
	defer resumed.Close()

	if err := resumed.Append(position, pending); err != nil {
		t.Fatal(err)
	}
	if err := resumed.Wait(ctx); err != nil {
		t.Fatal(err)
	}

	// The migrated blocks are already in the new owner's RAM, for local and remote clients.
	l, err := engines["second"].Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: hashes[:200]})
	if err != nil || l.Rows != 200 {
		t.Fatalf("fetch without waiting: got %v, %v; want 200 rows", l, err)
	}

	for _, tier := range l.Tiers {
		if tier != client.TierRAM {
			t.Fatalf("got a block from %v, want RAM", tier)
		}
	}

	checkLease(t, l, hashes, twoParts)
	remote := dialRemote(t, second)
	if _, err := remote.RegisterNamespace(ctx, testNamespace(10000, twoParts)); err != nil {
		t.Fatal(err)
	}
	if l, err := remote.Fetch(
		ctx,
		client.FetchRequest{Namespace: ns, Hashes: hashes[190:200], FirstBlock: 190},
	); err != nil ||
		l.Rows < 10 {
		t.Errorf("fetch over TCP = %v, %v; want at least 10 blocks", l, err)
	} else {
		checkLease(t, l, hashes[190:], twoParts)
	}

	// An operator can inspect the session and close it.
	detail, err := adminClient.Session(ctx, "", "s")
	if err != nil || detail.Session.Blocks != 210 || detail.Session.Epoch != 2 || detail.Session.Migrations != 1 ||
		len(detail.Ranges) == 0 ||
		len(detail.Session.OwnerUsage) == 0 {
		t.Errorf("Session = %+v, %v; want 210 blocks, epoch 2 and 1 move", detail, err)
	}
	list, more, err := adminClient.Sessions(ctx, client.SessionFilter{Usage: true, Node: second.Config.Name})
	if err != nil || len(list) != 1 || more {
		t.Errorf("Sessions = %+v, %v, %v; want exactly one", list, more, err)
	}

	if err := adminClient.CloseSession(ctx, "", "s"); err != nil {
		t.Fatal(err)
	}
	if err := resumed.Append(210, hashes[210:211]); err != nil && !errors.Is(err, paging.ErrNotFound) {
		t.Fatal(err)
	}
	if err := resumed.Wait(ctx); !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("append to a closed session: got %v, want ErrNotFound", err)
	}
}

// appendAll appends hashes from block 0 and waits until they are committed.
func appendAll(t testing.TB, s *client.Session, hashes []paging.BlockHash) {
	t.Helper()
	if err := s.Append(0, hashes); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := s.Wait(ctx); err != nil {
		t.Fatal(err)
	}
}

// dialRemote connects a client over TCP, so that its pages travel over gRPC instead of shared memory.
func dialRemote(t *testing.T, n testNode) *client.Client {
	t.Helper()
	c, err := client.Open(t.Context(), withLongTimeouts(client.Config{Address: n.Addr().String(), Engine: "test"}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

// A plain gRPC client can open, extend, read, list and close a session.
func TestSessionCalls(t *testing.T) {
	t.Parallel()
	node := startNode(t, clusterConfig(t, ""))
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := engine.register(4096, onePart)
	sessions := kvtierv1.NewSessionsServiceClient(engine.conn)
	opened, err := sessions.OpenSession(
		t.Context(),
		&kvtierv1.OpenSessionRequest{Session: "s", NamespaceId: ns},
	)
	if err != nil {
		t.Fatal(err)
	}
	session := opened.GetSession()
	if session.GetSession() != "s" || session.GetTenant() != "default" || session.GetEpoch() != 1 ||
		session.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE {
		t.Errorf("opened session %v, want default/s, active at epoch 1", session)
	}

	hashes := blockHashes(0, 40)
	appended, err := sessions.AppendSession(t.Context(),
		&kvtierv1.AppendSessionRequest{Session: "s", BlockHashes: packHashes(hashes), Epoch: 1})
	if err != nil || appended.GetBlocks() != 40 || appended.GetTokens() != 640 {
		t.Fatalf("append: %v, %v", appended, err)
	}

	got, err := sessions.GetSession(t.Context(),
		&kvtierv1.GetSessionRequest{Session: "s", FromBlock: 10, ToBlock: 20, Usage: true, Placement: true})
	if err != nil || string(got.GetBlockHashes()) != string(packHashes(hashes[10:20])) ||
		got.GetSession().GetAbsentBlocks() != 40 {
		t.Errorf("GetSession = %v, %v; want hashes 10 to 19 and 40 absent blocks", got, err)
	}

	list, err := sessions.ListSessions(t.Context(), &kvtierv1.ListSessionsRequest{})
	if err != nil || len(list.GetSessions()) != 1 || list.GetSessions()[0].GetBlocks() != 40 {
		t.Errorf("ListSessions = %v, %v; want one session of 40 blocks", list, err)
	}
	if _, err := sessions.CloseSession(t.Context(), &kvtierv1.CloseSessionRequest{Session: "s"}); err != nil {
		t.Error(err)
	}
}

// A standalone node rejects session calls with ErrIncompatible.
func TestNoSessionsWithoutACluster(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	c := n.client(t, client.Config{Engine: "test"})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(10000, twoParts))
	if err != nil {
		t.Fatal(err)
	}
	_, err = c.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns})
	if !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("OpenSession: got %v, want ErrIncompatible", err)
	}
}
