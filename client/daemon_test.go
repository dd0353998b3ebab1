package client_test

import (
	"errors"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// The tests in this file run the client against the real daemon.

// startDaemon starts an in-process daemon. configure, if not nil, adjusts its default test config.
func startDaemon(t testing.TB, configure func(*config.Config)) *servertest.Node {
	t.Helper()
	cfg := servertest.Config(t)
	if configure != nil {
		configure(&cfg)
	}
	return servertest.Start(t, cfg, servertest.Drivers())
}

// localDaemonConfig returns the config of a client that shares memory with n.
func localDaemonConfig(n *servertest.Node) client.Config {
	cfg := baseDaemonConfig()
	cfg.Socket = n.Config.Socket
	return cfg
}

// remoteDaemonConfig returns the config of a client that streams pages from n over TCP.
func remoteDaemonConfig(n *servertest.Node) client.Config {
	cfg := baseDaemonConfig()
	if addr := n.Addr(); addr != nil {
		cfg.Address = addr.String()
	}
	return cfg
}

// baseDaemonConfig returns a config with timeouts long enough for a heavily loaded machine.
func baseDaemonConfig() client.Config {
	return client.Config{Engine: "test", StallTimeout: time.Minute, CallTimeout: time.Minute, DialTimeout: time.Minute}
}

// daemonConfigs returns both configs, keyed by whether the client streams pages over TCP.
func daemonConfigs(n *servertest.Node) map[bool]client.Config {
	return map[bool]client.Config{false: localDaemonConfig(n), true: remoteDaemonConfig(n)}
}

func TestDaemonLocalAndRemote(t *testing.T) {
	t.Parallel()

	node := startDaemon(t, func(cfg *config.Config) { cfg.Listen = "127.0.0.1:0" })
	hashes := chain(1, 60)

	// The local and the remote client each write half of the blocks.
	for remote, cfg := range daemonConfigs(node) {
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		half := hashes[:30]
		if remote {
			half = hashes[30:]
		}
		mustWrite(t, c, ns, half)
		mustWrite(t, c, ns, half) // rewriting existing blocks succeeds
	}

	// Both can read all of them, as a prefix and as a set.
	for remote, cfg := range daemonConfigs(node) {
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		prefix, err := c.Lookup(t.Context(), ns, chain(1, 70), paging.PartSet{})
		if err != nil || prefix.UsableBlocks != 60 || prefix.UsableTokens != 960 || prefix.Tiers[0] != client.TierRAM {
			t.Errorf("remote=%v: Lookup = %+v, %v; want 60 blocks in RAM", remote, prefix, err)
		}

		lease := mustFetch(t, c, ns, chain(1, 70))
		if lease.UsableBlocks != 60 || len(lease.Misses) == 0 || lease.Misses[0].Block != 60 {
			t.Errorf("remote=%v: got %d blocks and misses %v, want 60 blocks and then a miss",
				remote, lease.UsableBlocks, lease.Misses)
		}
		if err := errors.Join(c.Renew(t.Context(), 0), c.Renew(t.Context(), time.Minute, lease)); err != nil {
			t.Errorf("remote=%v: %v", remote, err)
		}
		if err := errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context())); err != nil {
			t.Errorf("remote=%v: %v", remote, err)
		}

		setLease, err := c.Fetch(t.Context(), client.FetchRequest{
			Namespace: ns,
			Hashes:    []paging.BlockHash{hashes[50], chain(9, 1)[0], hashes[3]},
			Mode:      client.ModeSet,
		})
		if err != nil || setLease.UsableBlocks != 2 || setLease.Rows != 3 {
			t.Fatalf("remote=%v: set fetch = %+v, %v; want 2 usable of 3 rows", remote, setLease, err)
		}

		for row, hash := range map[int]paging.BlockHash{0: hashes[50], 2: hashes[3]} {
			view, ok := setLease.Page(row, 1)
			if !ok {
				t.Errorf("remote=%v: row %d of the set has no page", remote, row)
				continue
			}
			if err := errors.Join(checkPage(hash, 1, view.Bytes()), view.Close()); err != nil {
				t.Errorf("remote=%v: %v", remote, err)
			}
		}

		if _, ok := setLease.Page(1, 0); ok {
			t.Errorf("remote=%v: got a page of a block that is not stored", remote)
		}
		setLease.ReleaseAsync()
	}
	testutil.Eventually(t, "all leases to be released", func() bool { return node.Metrics().Leases == 0 })
}

func TestWriteBlocksWithoutFillIsAnError(t *testing.T) {
	t.Parallel()

	c := openClient(t, localDaemonConfig(startDaemon(t, nil)))
	request := client.ReserveRequest{Namespace: registerNamespace(t, c), Hashes: chain(1, 2)}
	if _, err := c.WriteBlocks(t.Context(), request, client.CommitOptions{}, nil); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

func TestDaemonRetentionAndPrefetch(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(cfg *config.Config) {
		cfg.Dir = filepath.Join(filepath.Dir(cfg.Socket), "data")
		cfg.NVMeBytes = 64 << 20
	})

	c := openClient(t, localDaemonConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 8)
	mustWrite(t, c, ns, hashes)

	// checkOutcomes fails the test unless every outcome is one of want.
	checkOutcomes := func(op string, outcomes []client.ItemOutcome, err error, want ...client.ItemOutcome) {
		t.Helper()
		if err != nil {
			t.Errorf("%s: %v", op, err)
			return
		}

		for i, o := range outcomes {
			if !slices.Contains(want, o) {
				t.Errorf("%s: block %d: %v, want %v", op, i, o, want)
			}
		}
	}

	outcomes, err := c.Retain(t.Context(), ns, hashes,
		client.Retention{Priority: 80, TTL: time.Minute, RefreshOnHit: true})
	checkOutcomes("retain", outcomes, err, client.ItemAccepted)
	outcomes, err = c.Retain(t.Context(), ns, chain(7, 2), client.Retention{Priority: 1})
	checkOutcomes("retain of missing blocks", outcomes, err, client.ItemMissing)
	outcomes, err = c.Demote(t.Context(), ns, hashes, client.TierRAM)
	checkOutcomes("demote", outcomes, err, client.ItemAccepted, client.ItemDeferred)
	testutil.Eventually(t, "all blocks to be demoted to NVMe", func() bool {
		prefix, err := c.Lookup(t.Context(), ns, hashes, paging.PartSet{})
		return err == nil && prefix.UsableBlocks == 8 &&
			!slices.ContainsFunc(prefix.Tiers, func(tier client.Tier) bool { return tier != client.TierNVMe })
	})

	// Prefetch the demoted blocks back from disk.
	ticket, err := c.Prefetch(t.Context(), client.PrefetchRequest{Namespace: ns, Hashes: hashes, Priority: 50})
	if err != nil {
		t.Fatal(err)
	}

	seen := map[int]bool{}
	for block := range ticket.Ready() {
		seen[block] = true
	}

	reason, err := ticket.Wait(t.Context())
	if err != nil || reason != client.ReasonNone || len(seen) != 8 || ticket.AdmittedBlocks != 8 {
		t.Errorf("prefetch: %d of %d blocks ready, ended with %v, %v", len(seen), ticket.AdmittedBlocks, reason, err)
	}
	if err := ticket.Cancel(t.Context()); err != nil {
		t.Errorf("cancel of an ended prefetch: %v", err)
	}

	lease := mustFetch(t, c, ns, hashes)
	readErr := errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context()))
	if readErr != nil || lease.UsableBlocks != 8 {
		t.Errorf("after the prefetch: got %d usable blocks, want 8; error: %v", lease.UsableBlocks, readErr)
	}
	outcomes, err = c.Drop(t.Context(), ns, hashes)
	checkOutcomes("drop", outcomes, err, client.ItemAccepted, client.ItemDeferred)
}

// Durable pages survive a restart, and a view from before it stays readable.
func TestDaemonRestart(t *testing.T) {
	t.Parallel()

	dir := t.TempDir()
	var cfg config.Config
	node := startDaemon(t, func(initial *config.Config) {
		initial.Dir = filepath.Join(dir, "data")
		initial.NVMeBytes = 64 << 20
		cfg = *initial
	})

	c := openClient(t, localDaemonConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 20)
	outcomes, err := c.WriteBlocks(
		t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes},
		client.CommitOptions{Durable: true},
		func(row, part int, dst []byte) error {
			fillPage(hashes[row], part, dst)
			return nil
		},
	)
	if err != nil {
		t.Fatalf("WriteBlocks = %v, %v", outcomes, err)
	}

	lease := mustFetch(t, c, ns, hashes)
	view, ok := lease.Page(3, 0)
	if !ok {
		t.Fatal("Page returned no view of a leased page")
	}
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	_, err = c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("a call without a daemon: got %v, want ErrUnavailable", err)
	}

	if err := checkPage(hashes[3], 0, view.Bytes()); err != nil {
		t.Errorf("an open view after the daemon exited: %v", err)
	}

	node = servertest.Start(t, cfg, servertest.Drivers())
	if err := c.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}

	newLease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: 20 * time.Second})
	if err != nil || newLease.UsableBlocks != 20 {
		t.Fatalf("durable pages after the restart: %+v, %v", newLease, err)
	}
	if err := verifyLease(newLease, hashes, testParts); err != nil {
		t.Error(err)
	}
	if newLease.Tiers[0] != client.TierNVMe {
		t.Errorf("served from %v, want NVMe", newLease.Tiers[0])
	}

	if err := checkPage(hashes[3], 0, view.Bytes()); err != nil {
		t.Errorf("an open view after reconnecting: %v", err)
	}
	if err := errors.Join(view.Close(), lease.Release(t.Context()), newLease.Release(t.Context())); err != nil {
		t.Error(err)
	}
	testutil.Eventually(t, "all leases to be released", func() bool { return node.Metrics().Leases == 0 })
}

// Writes exceed RAM while 32 readers read in place. No reader may see a wrong or lost page.
func TestDaemonUnderEvictionPressure(t *testing.T) {
	t.Parallel()

	node := startDaemon(t, func(cfg *config.Config) { cfg.RAMBytes = 8 << 20 })
	c := openClient(t, localDaemonConfig(node))
	ns := registerNamespace(t, c)
	const chains, length = 40, 20 // 16 MiB in total, twice the size of RAM
	var work sync.WaitGroup
	for writer := range 4 {
		work.Go(func() {
			for i := writer; i < chains; i += 4 {
				outcomes, err := c.WriteBlocks(
					t.Context(),
					client.ReserveRequest{Namespace: ns, Hashes: chain(i, length)},
					client.CommitOptions{},
					func(row, part int, dst []byte) error {
						fillPage(chain(i, length)[row], part, dst)
						return nil
					},
				)
				if err != nil && !errors.Is(err, paging.ErrNoSpace) {
					t.Errorf("WriteBlocks = %v, %v", outcomes, err)
				}
			}
		})
	}

	for reader := range 32 {
		work.Go(func() {
			for i := range 20 {
				promptID := (reader*7 + i*3) % chains // spreads the readers over the prompts
				hashes := chain(promptID, length)
				lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
				if err != nil {
					t.Error(err)
					return
				}
				if err := verifyLease(lease, hashes, testParts); err != nil {
					t.Error(err)
				}

				if i%2 == 0 {
					lease.ReleaseAsync()
				} else if err := lease.Release(t.Context()); err != nil {
					t.Error(err)
				}
			}
		})
	}

	work.Wait()
	testutil.Eventually(t, "all leases to be released", func() bool {
		m := node.Metrics()
		return m.Leases == 0 && m.Hierarchy.LeasedBytes == 0
	})

	if c.Metrics().Pages == 0 {
		t.Error("nothing was read")
	}
}

// Eight writers complete although the staging area has room for only one page at a time.
func TestDaemonWithOnePageOfStaging(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, nil)
	cfg := localDaemonConfig(n)
	cfg.StagingBytes = 16 << 10
	c := openClient(t, cfg)
	namespace := testNamespace()
	namespace.Layout.Parts = namespace.Layout.Parts[:1]
	ns, err := c.RegisterNamespace(t.Context(), namespace)
	if err != nil {
		t.Fatal(err)
	}

	hashes := chain(1, 400)
	var writers sync.WaitGroup
	for i := range 8 {
		writers.Go(func() {
			if err := tryWriteBlocks(t.Context(), c, ns, hashes[i*50:(i+1)*50]); err != nil {
				t.Error(err)
			}
		})
	}

	writers.Wait()
	lease := mustFetch(t, c, ns, hashes)
	readErr := errors.Join(verifyLease(lease, hashes, 1), lease.Release(t.Context()))
	if readErr != nil || lease.UsableBlocks != 400 {
		t.Errorf("got %d usable blocks, want 400; error: %v", lease.UsableBlocks, readErr)
	}
}
