package server_test

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
)

// reload changes a copy of the configuration that the node started with, and loads it.
func (n testNode) reload(change func(*config.Config)) error {
	cfg := n.Config
	cfg.Tenants = slices.Clone(cfg.Tenants)
	change(&cfg)
	return n.Reload(cfg)
}

// Replacing a token ends every kind of stream that uses it, and no other.
func TestRevokingATokenEndsItsStreams(t *testing.T) {
	t.Parallel()
	n := startPlaintextNode(t, func(*config.Config) {})
	engineA := n.attachRaw(t, tokenA, &kvtierv1.Hello{})
	engineB := n.attachRaw(t, tokenB, &kvtierv1.Hello{})
	ns := engineA.register(4096, onePart)
	engineA.put(ns, blockHashes(0, 4))

	// In addition to its Attach stream, tenant a opens an upload.
	remote := dialTCP(t, n, insecure.NewCredentials(), tokenA)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	upload := must(kvtierv1.NewPagesServiceClient(remote).WritePages(ctx))
	testutil.Eventually(t, "the upload waits for its header", func() bool { return n.Metrics().RPC.InFlight == 1 })

	// Replace the token of tenant a.
	const newTokenA = "the-new-token-of-tenant-a"
	err := n.reload(func(cfg *config.Config) { cfg.Tenants[0].Tokens = []config.Token{{Secret: newTokenA}} })
	if err != nil {
		t.Fatal(err)
	}

	for name, stream := range map[string]grpc.ClientStream{"attach": engineA.stream, "upload": upload} {
		err := runWithoutBlocking(t, func() (err error) {
			for err == nil {
				err = stream.RecvMsg(&emptypb.Empty{})
			}
			return err
		})
		if !errors.Is(kvstatus.Err(err), paging.ErrDenied) {
			t.Errorf("%s stream ended with %v, want ErrDenied", name, err)
		}
	}
	testutil.Eventually(t, "only tenant b is attached and connected", func() bool {
		m := n.Metrics()
		return m.Attachments == 1 && m.RPC.Connections == 1 && m.RPC.InFlight == 0
	})

	// The old token is denied, tenant b is unaffected, and the new token finds the blocks of tenant
	// a.
	if err := callLookup(t, dialTCP(t, n, insecure.NewCredentials(), tokenA)); !errors.Is(err, paging.ErrDenied) {
		t.Errorf("lookup with the old token: got %v, want ErrDenied", err)
	}
	if status, _ := n.post(t, "/query", map[string]any{"model": "m"}, tokenA); status != http.StatusForbidden {
		t.Errorf("HTTP query with the old token: got status %d, want 403", status)
	}
	engineB.put(engineB.register(4096, onePart), blockHashes(0, 4))
	newEngineA := n.attachRaw(t, newTokenA, &kvtierv1.Hello{})
	lease := newEngineA.fetch(newEngineA.register(4096, onePart), blockHashes(0, 4), time.Minute)
	if hits := lease.GetUsableBlocks(); hits != 4 {
		t.Errorf("the new token finds %d of the tenant's 4 blocks", hits)
	}
}

// A newly added tenant can store blocks immediately, and a changed quota applies to its next
// writes.
func TestReloadTenantsAndQuotas(t *testing.T) {
	t.Parallel()
	n := startNode(t, twoTenantsConfig(t))
	setQuota := func(ram units.Size) {
		t.Helper()
		tenant := config.Tenant{Name: "c", Tokens: []config.Token{{Secret: tokenC}}, RAMBytes: ram}
		if err := n.reload(func(cfg *config.Config) { cfg.Tenants = append(cfg.Tenants, tenant) }); err != nil {
			t.Fatal(err)
		}
	}

	setQuota(1 << 20)
	c := n.client(t, client.Config{Token: tokenC})
	ns := must(c.RegisterNamespace(t.Context(), testNamespace(64<<10, onePart)))

	// writeAndCount writes 3 MiB of blocks and returns how many of them remain stored.
	writeAndCount := func(from int) (stored int) {
		hashes := blockHashes(from, 48)
		for hash := range slices.Chunk(hashes, 1) {
			write(t, c, ns, hash)
		}
		for hash := range slices.Chunk(hashes, 1) {
			stored += must(c.Lookup(t.Context(), ns, hash, paging.PartSet{})).UsableBlocks
		}
		return stored
	}

	if stored := writeAndCount(0); stored == 0 || stored > 16 {
		t.Errorf("stored %d blocks of 64 KiB under a 1 MiB quota, want 1 to 16", stored)
	}
	setQuota(4 << 20)
	testutil.Eventually(t, "3 MiB fit within 4 MiB", func() bool { return writeAndCount(0) == 48 })
}

// The write budget, the migration bandwidth and the connection limit change without a restart.
func TestReloadLimits(t *testing.T) {
	t.Parallel()
	n := startPlaintextNode(t, func(cfg *config.Config) { cfg.NVMeWriteBudget = 1 << 30 })
	if err := n.reload(func(cfg *config.Config) {
		cfg.NVMeWriteBudget, cfg.MigrationBandwidth, cfg.MaxConnections = 2<<30, 5<<20, 6
	}); err != nil {
		t.Fatal(err)
	}

	if budget, rate := n.Metrics().Disks[0].WriteBudgetBytes, n.MigrationRate(); budget != 2<<30 || rate != 5<<20 {
		t.Errorf("got write budget %d and migration rate %d, want 2 GiB and 5 MiB", budget, rate)
	}
	var err error
	for range 5 {
		err = callLookup(t, dialTCP(t, n, insecure.NewCredentials(), tokenA))
	}
	if err == nil || !strings.Contains(err.Error(), "max-connections") {
		t.Errorf("fifth connection of a tenant: got %v, want an error naming max-connections", err)
	}
}

// Settings that cannot be applied show in the status until they are fixed. The node keeps working.
func TestReloadReportsWhatItCannotApply(t *testing.T) {
	t.Parallel()
	node := startNode(t, twoTenantsConfig(t))
	admin := node.adminClient(t)

	for _, tc := range []struct {
		name     string
		change   func(*config.Config)
		rejected bool   // whether Reload must fail
		problem  string // expected in the status
	}{
		{
			"short token",
			func(cfg *config.Config) { cfg.Tenants[0].Tokens = []config.Token{{Secret: "x"}} },
			true,
			"at least 16",
		},
		{"quotas beyond the tier", func(cfg *config.Config) {
			cfg.Tenants[0].RAMBytes, cfg.Tenants[1].RAMBytes, cfg.Tenants[0].Tokens = 20<<20, 20<<20, nil
		}, true, "cannot guarantee"},
		{"quota that needs more RAM", func(cfg *config.Config) {
			cfg.RAMBytes, cfg.Tenants[0].RAMBytes = 1<<30, 512<<20
		}, true, "changing ram needs a restart"},
		{"RAM size", func(cfg *config.Config) { cfg.RAMBytes = 1 << 30 }, false,
			"restart the node to apply the new ram setting"},
		{"valid again", func(*config.Config) {}, false, ""},
	} {
		if err := node.reload(tc.change); (err != nil) != tc.rejected {
			t.Errorf("%s: reload returned %v, want rejected=%v", tc.name, err, tc.rejected)
		}
		problems := strings.Join(must(admin.Status(t.Context())).Problems, "\n")
		if !strings.Contains(problems, tc.problem) || (tc.problem == "" && problems != "") {
			t.Errorf("%s: problems %q, want %q", tc.name, problems, tc.problem)
		}

		if err := callLookup(t, dialRaw(t, node.Config.Socket, tokenA)); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("%s: lookup by tenant a: got %v, want ErrUnknownNamespace", tc.name, err)
		}
		if err := callLookup(t, dialRaw(t, node.Config.Socket, noToken)); !errors.Is(err, paging.ErrDenied) {
			t.Errorf("%s: lookup without a token: got %v, want ErrDenied", tc.name, err)
		}
	}
}
