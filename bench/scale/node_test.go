//go:build scale

package scale

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/check/hollow"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

const callTimeout = 10 * time.Minute

// hollowNode is a cluster member whose daemon moves no page bytes; see package hollow.
type hollowNode struct {
	*harness.Node
	t         *testing.T
	engine    *client.Client
	admin     *admin.Client
	namespace paging.NamespaceID
}

func startHollowNode(t *testing.T, cfg harness.NodeConfig) *hollowNode {
	cfg.Program, cfg.Dir, cfg.LoadingIsOK = os.Getenv("KVTIER_HOLLOW_BIN"), t.TempDir(), true
	node, err := harness.StartNode(t.Context(), cfg)
	must(t, err)
	t.Cleanup(func() {
		if err := node.Close(context.Background()); err != nil || t.Failed() {
			t.Error(err, node.Daemon.LogTail())
		}
	})
	n := &hollowNode{Node: node, t: t}
	n.connect()
	n.awaitTiers()
	return n
}

// connect replaces the node's clients.
func (n *hollowNode) connect() {
	cfg := client.Config{Socket: n.Daemon.Socket(), CallTimeout: callTimeout}
	operator, err := admin.Open(cfg)
	must(n.t, err)
	cfg.StagingBytes = 1 << 30
	engine, err := workload.OpenClient(n.t.Context(), cfg)
	must(n.t, err)
	n.engine, n.admin = engine, operator
	n.t.Cleanup(func() { must(n.t, errors.Join(engine.Close(), operator.Close())) })

	ns := workload.NewNamespace("scale", blockTokens, slices.Repeat([]int64{pageBytes}, ranks)...)
	ns.Layout.TP = ranks
	for rank := range ns.Layout.Parts {
		ns.Layout.Parts[rank].Ranks = []uint32{uint32(rank)}
	}
	n.namespace, err = engine.RegisterNamespace(n.t.Context(), ns)
	must(n.t, err)
}

func prompt(number int) []paging.BlockHash {
	hashes := make([]paging.BlockHash, promptBlocks)
	for i := range hashes {
		hashes[i] = workload.TraceBlock(uint64(number*promptBlocks + i))
	}
	return hashes
}

func (n *hollowNode) metric(name string) int64 {
	value, err := harness.SumCounters(n.t.Context(), n.Daemon.Socket(), name)
	must(n.t, err)
	return value
}

// await polls slowly, so that the status calls do not count as load.
func (n *hollowNode) await(what string, cond func() bool) {
	testutil.EventuallyWithin(n.t, callTimeout, what, func() bool {
		if cond() {
			return true
		}
		time.Sleep(100 * time.Millisecond)
		return false
	})
}

// save writes the prompts in [from, to) at the pace of write-back, and returns the number of pages.
func (n *hollowNode) save(from, to int, retention *client.Retention) int {
	for number := from; number < to; number++ {
		_, err := n.engine.WriteBlocks(n.t.Context(),
			client.ReserveRequest{Namespace: n.namespace, Hashes: prompt(number), Timeout: time.Minute},
			client.CommitOptions{Retention: retention}, func(int, int, []byte) error { return nil })
		must(n.t, err)
		n.await("write-back keeps up", func() bool { return n.metric("kvtier_tier_dirty_bytes") < n.Config.RAM/2 })
	}
	n.await("write-back ends", func() bool { return n.metric("kvtier_tier_dirty_bytes") == 0 })
	return (to - from) * promptBlocks * ranks
}

// load fetches the prompts in [from, to) at once, each rank by itself, and returns the number of pages.
func (n *hollowNode) load(from, to int) int {
	var fetches errgroup.Group
	for number := from; number < to; number++ {
		hashes := prompt(number)
		for rank := range ranks {
			fetches.Go(func() error {
				lease, err := n.engine.Fetch(n.t.Context(), client.FetchRequest{
					Namespace: n.namespace, Hashes: hashes, Parts: paging.PartsOf(rank), Timeout: time.Minute,
				})
				if err != nil {
					return err
				}
				if lease.UsableBlocks != promptBlocks {
					n.t.Errorf("rank %d of prompt %d missed %v", rank, number, lease.Misses)
				}
				return lease.Release(n.t.Context())
			})
		}
	}
	must(n.t, fetches.Wait())
	return (to - from) * promptBlocks * ranks
}

// takeHolds returns the holds of the tier's lock since the previous call.
func (n *hollowNode) takeHolds() (holds hollow.Holds) {
	path := n.Daemon.Socket() + ".holds"
	must(n.t, syscall.Kill(n.Daemon.PID(), syscall.SIGUSR1))
	testutil.Eventually(n.t, "the daemon reports its lock", func() bool {
		text, err := os.ReadFile(path)
		return err == nil && json.Unmarshal(text, &holds) == nil
	})
	must(n.t, os.Remove(path))
	return holds
}

func (n *hollowNode) cpu() time.Duration {
	cpu, err := harness.ProcessCPU(n.Daemon.PID())
	must(n.t, err)
	return cpu
}

// measure reports what a step costs the daemon. The step returns the number of pages that it has moved.
func (n *hollowNode) measure(name string, step func() int) {
	n.takeHolds()
	start, cpu := time.Now(), n.cpu()
	pages := step()
	took, holds := time.Since(start), n.takeHolds()

	perPage := ""
	if pages > 0 {
		perPage = fmt.Sprintf(" (%v per page)", holds.Total/time.Duration(pages))
	}
	memory, err := n.Daemon.PrivateBytes()
	must(n.t, err)
	n.t.Logf("%s: %.1f s, CPU %.1f s, lock %.2f s%s, longest hold %.1f ms in %s, memory %s",
		name, took.Seconds(), (n.cpu() - cpu).Seconds(), holds.Total.Seconds(), perPage,
		holds.Longest.Seconds()*1e3, holds.LongestIn, units.FormatBytes(memory))
}

// restartUntilHit restarts the daemon, waits until it has the blocks, and returns when it was started.
func (n *hollowNode) restartUntilHit(hashes []paging.BlockHash, downtime time.Duration) (start time.Time) {
	must(n.t, n.engine.Close())
	stop := func(d *harness.Daemon) error { return harness.StopDaemon(n.t.Context(), d) }
	must(n.t, n.Restart(n.t.Context(), stop, func() error {
		time.Sleep(downtime)
		start = time.Now()
		return nil
	}))

	n.connect()
	n.await("a prompt hits", func() bool {
		found, err := n.engine.Lookup(n.t.Context(), n.namespace, hashes, paging.PartSet{})
		return err == nil && found.UsableBlocks == len(hashes)
	})
	return start
}

// restart stops and starts the daemon, and reports when it serves its disks again.
func (n *hollowNode) restart() {
	blocks := n.metric("kvtier_tier_index_blocks")
	start := n.restartUntilHit(prompt(0), 0)
	firstHit := time.Since(start)

	n.awaitTiers()
	n.t.Logf("restart: first hit after %.1f s, all %d blocks after %.1f s, CPU %.1f s",
		firstHit.Seconds(), blocks, time.Since(start).Seconds(), n.cpu().Seconds())
	if got := n.metric("kvtier_tier_index_blocks"); got != blocks {
		n.t.Errorf("%d blocks after the restart, want %d", got, blocks)
	}
}

func (n *hollowNode) awaitTiers() {
	n.await("the tiers are ready", func() bool {
		tiers, err := n.admin.Tiers(n.t.Context())
		isStarting := func(t *kvtierv1.TierStatus) bool { return t.State != "ready" }
		return err == nil && !slices.ContainsFunc(tiers, isStarting)
	})
}

func (n *hollowNode) idle() int {
	time.Sleep(max(time.Second, 20*time.Second/time.Duration(*divisor)))
	return 0
}

// drain drains the node into a new one, and reports its peak memory. The new node holds a tenth as much, which is about
// what the default deadline lets a real network move.
func (n *hollowNode) drain(cfg harness.NodeConfig) {
	nodes, err := n.admin.Nodes(n.t.Context())
	must(n.t, err)
	cfg.RAM, cfg.NVMe = cfg.RAM/10, cfg.NVMe/10
	cfg.Args = append(harness.MemberArgs(1, nodes[0].PeerAddress), "--http-listen", "off")
	startHollowNode(n.t, cfg)
	n.await("the new node can be a target", func() bool {
		nodes, err := n.admin.Nodes(n.t.Context())
		return err == nil && len(nodes) == 2 && nodes[0].State == "up" && nodes[1].State == "up"
	})

	before, err := n.Daemon.PrivateBytes()
	must(n.t, err)
	peak := before
	n.measure("drain", func() int {
		status, err := n.admin.Drain(n.t.Context(), nodes[0].Name, admin.PlanOptions{}, false, /* dryRun */
			func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {
				memory, err := n.Daemon.PrivateBytes()
				must(n.t, err)
				peak = max(peak, memory)
			})
		must(n.t, err)
		record := status.GetRecord()
		if record.State != kvtierv1.PlanState_PLAN_STATE_DONE || record.CopiedBytes == 0 {
			n.t.Errorf("the drain ended as %v", record)
		}
		n.t.Logf("drain: memory rose from %s to at most %s; copied %s; %s", units.FormatBytes(before),
			units.FormatBytes(peak), units.FormatBytes(int64(record.CopiedBytes)), record.Reason)
		return int(record.CopiedBytes / pageBytes)
	})
}

// One node with default settings fills its RAM and disks, serves long prompts, restarts, and is drained.
func TestNode(t *testing.T) {
	const promptBytes = promptBlocks * ranks * pageBytes
	cfg := harness.NodeConfig{
		RAM:   max(ramBytes/int64(*divisor), 8*promptBytes),
		NVMe:  max(diskBytes/int64(*divisor), 5*promptBytes),
		Disks: disks,
		Args:  append(harness.MemberArgs(0, ""), "--http-listen", "off"),
	}
	n := startHollowNode(t, cfg)

	// Stop just short of full disks, so that every prompt is still there.
	prompts := int(disks * cfg.NVMe / promptBytes * 98 / 100)
	n.measure("fill", func() int { return n.save(0, prompts, nil) })
	n.measure("one prompt from disk", func() int { return n.load(0, 1) })
	n.measure("one prompt from RAM", func() int { return n.load(0, 1) })
	n.measure("six prompts from disk", func() int { return n.load(1, 7) })
	n.measure("idle", n.idle)
	t.Logf("%d blocks in %d claims", n.metric("kvtier_tier_index_blocks"), n.metric("kvtier_directory_claims"))

	n.restart()
	n.measure("after the restart", n.idle)
	if changes := n.metric("kvtier_claims_changes_total"); changes > n.metric("kvtier_directory_claims")/100 {
		t.Errorf("the restart changed %d claims", changes)
	}

	// Full disks would skip most blocks of prompts that are never reused, unless they have a priority.
	priority := &client.Retention{Priority: 1}
	n.measure("saves that evict", func() int { return n.save(prompts, prompts*105/100+4, priority) })
	t.Logf("%d blocks when full", n.metric("kvtier_tier_index_blocks"))
	if evicted := n.metric("kvtier_tier_index_evicted_blocks_total"); evicted > 0 {
		t.Errorf("the default index-memory evicted %d blocks", evicted)
	}
	n.drain(cfg)
}
