package server_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
)

// A tenant's throttled migrations delay neither another tenant's nor an operator's, and are audited
// as an engine's.
func TestSlowMigrationsOfOneTenantBlockNobodyElse(t *testing.T) {
	t.Parallel()
	var nodes []testNode
	join := ""
	for _, name := range []string{"source", "target"} {
		cfg := clusterConfig(t, join)
		cfg.Name, cfg.Tenants = name, twoTenantsConfig(t).Tenants
		cfg.InsecureListeners = []string{config.PeerListener, config.GossipListener}
		nodes = append(nodes, startNode(t, cfg))
		join = nodes[0].PeerAddr()
	}
	source := nodes[0]

	// migrate opens a session with the engine's token and starts moving it with the caller's.
	next := 0
	migrate := func(engineToken, callerToken string, rate uint64) (ended func() bool) {
		next++
		name, hashes := fmt.Sprint("s", next), blockHashes(10*next, 4)
		engine := source.client(t, client.Config{Token: engineToken})
		ns := must(engine.RegisterNamespace(t.Context(), testNamespace(64<<10, onePart)))
		write(t, engine, ns, hashes)
		session := must(engine.OpenSession(t.Context(), client.SessionOptions{Name: name, Namespace: ns}))
		defer session.Close()
		if session.Append(0, hashes) != nil || session.Wait(t.Context()) != nil {
			t.Fatal(session.Err())
		}

		sessions := kvtierv1.NewSessionsServiceClient(dialRaw(t, source.Config.Socket, callerToken))
		var stream kvtierv1.SessionsService_MigrateSessionClient
		testutil.Eventually(t, "the migration is accepted", func() bool {
			stream = must(sessions.MigrateSession(t.Context(), &kvtierv1.MigrateSessionRequest{
				Session: name, To: "target", MaxBytesPerSecond: rate, Deadline: durationpb.New(time.Hour),
			}))
			_, err := stream.Recv()
			return err == nil
		})
		return func() bool { return must(stream.Recv()).GetProgress().GetState() == "done" }
	}

	throttled := migrate(tokenB, tokenB, 1)
	for range 4 {
		migrate(tokenB, tokenB, 1)
	}
	testutil.Eventually(t, "tenant a's session moves", migrate(tokenA, tokenA, 0))
	testutil.Eventually(t, "the operator moves a session of tenant b", migrate(tokenB, tokenOperator, 0))

	testutil.Eventually(t, "only the first move is audited as an engine's", func() bool {
		var byEngine []bool
		for _, r := range must(source.adminClient(t).Audit(t.Context(), time.Time{}, 100)) {
			if r.GetAction() == "session moved" {
				byEngine = append(byEngine, r.GetByEngine())
			}
		}
		return fmt.Sprint(byEngine) == "[true false]"
	})

	// An engine cannot cancel an operator's migration.
	migrate(tokenB, tokenOperator, 1)
	cancelAs := func(token string) error {
		sessions := kvtierv1.NewSessionsServiceClient(dialRaw(t, source.Config.Socket, token))
		_, err := sessions.CancelMigration(
			t.Context(),
			&kvtierv1.CancelMigrationRequest{Session: fmt.Sprint("s", next)},
		)
		return kvstatus.Err(err)
	}
	sessions := kvtierv1.NewSessionsServiceClient(dialRaw(t, source.Config.Socket, tokenB))
	testutil.Eventually(t, "the migration has begun", func() bool {
		resp := must(sessions.GetSession(t.Context(), &kvtierv1.GetSessionRequest{Session: fmt.Sprint("s", next)}))
		return resp.GetSession().GetState() == kvtierv1.SessionState_SESSION_STATE_MIGRATING
	})
	if byEngine, byOperator := cancelAs(tokenB), cancelAs(tokenOperator); !errors.Is(byEngine, paging.ErrDenied) ||
		byOperator != nil {
		t.Errorf("cancel by the engine: %v; by the operator: %v; want ErrDenied and success", byEngine, byOperator)
	}

	// A drain lifts the tenant's limits.
	admin := kvtierv1.NewAdminServiceClient(dialRaw(t, source.Config.Socket, tokenOperator))
	must(admin.DrainNode(t.Context(), &kvtierv1.DrainNodeRequest{Node: "source"}))
	testutil.Eventually(t, "a throttled migration finishes", throttled)
}
