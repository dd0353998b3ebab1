package tier_test

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// This file implements the commands of TestOrder's scripts.

// scriptedNode is a node with one peer. Its pages have 4 KiB, and part 0 is that of full attention.
type scriptedNode struct {
	*testCache
	t    *testing.T
	peer *fakePeer
	out  strings.Builder

	names   []string // of the chains, by prompt ID
	chains  map[string][]paging.BlockHash
	engines map[string]tier.EngineID
	leases  map[string]*tier.PinnedPages
	offers  map[string][]tier.OfferedBlock
}

// scriptCommand is one line of a script. Most name the blocks [first, len(prefix)) of a chain.
type scriptCommand struct {
	datadriven.TestData
	chain  string
	first  int
	prefix []paging.BlockHash
}

func (c *scriptCommand) blocks() []paging.BlockHash { return c.prefix[c.first:] }

// option returns the value of an argument KEY=VALUE, or else fallback.
func option[T any](t *testing.T, d *datadriven.TestData, key string, fallback T) T {
	d.MaybeScanArgs(t, key, &fallback)
	return fallback
}

func openScriptedNode(t *testing.T, d *datadriven.TestData) *scriptedNode {
	ns := singlePartNamespace(4 * kib)
	addPart := func(name string, lastBlocks uint32) {
		part := paging.Part{Name: name, PageBytes: 4 * kib, BlocksPerPage: 1, LastBlocks: lastBlocks}
		part.PageBytes *= option(t, d, "state-size", uint64(1))
		ns.Layout.Parts = append(ns.Layout.Parts, part)
	}
	for i := range option(t, d, "states", 0) {
		addPart(fmt.Sprint("state", i), 1)
	}
	if d.HasArg("two-ranks") {
		addPart("rank1", 0)
	}

	n := &scriptedNode{
		t:       t,
		peer:    &fakePeer{testCache: openCache(t, ns, mib, tier.Config{})},
		chains:  map[string][]paging.BlockHash{},
		engines: map[string]tier.EngineID{"unknown": 0},
		leases:  map[string]*tier.PinnedPages{},
		offers:  map[string][]tier.OfferedBlock{},
	}

	policy := option(t, d, "policy", "default")
	cfg := tier.Config{Peers: n.peer, RAMPolicy: policy, DiskPolicy: policy, FlushDelay: 30 * time.Second}
	cfg.MaxIndexBytes = option(t, d, "index", int64(0)) * tier.IndexBytesPerBlock(len(ns.Layout.Parts))
	if d.HasArg("uploads") {
		cfg.Uploads = tier.UploadWritten
	}
	if d.HasArg("hbm") {
		cfg.Devices = []storage.Device{openDevice(t, mib)}
	}
	var disks []storage.Durable
	for _, pages := range option(t, d, "disk", []int{}) {
		disks = append(disks, tiertest.NewMap(int64(pages)*4*kib))
	}

	// By default RAM is one extent, which only one tenant can have.
	ramMiB := option(t, d, "ram", int64(1))
	arena, err := ram.Open(t.Context(), ram.Config{
		BudgetBytes:  ramMiB * mib,
		ExtentBytes:  option(t, d, "extent", ramMiB) * mib,
		StagingBytes: -1,
		MaxPageBytes: 4 * kib,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { arena.Close() })
	n.testCache, cfg.Arena = &testCache{t: t, ns: ns, ram: arena}, arena
	n.start(cfg, disks...)
	t.Cleanup(func() {
		for _, lease := range n.leases {
			lease.Release()
		}
	})
	return n
}

// run executes one command, which takes 0.2 s, and prints the evictions that it causes.
func (n *scriptedNode) run(line string) {
	c := n.parse(line)
	engine := option(n.t, &c.TestData, "engine", "first")
	if _, exists := n.engines[engine]; !exists {
		n.engines[engine] = n.AddEngine()
	}
	n.write = tier.ReserveRequest{Engine: n.engines[engine], Handover: c.HasArg("handover")}

	before := n.Metrics()
	n.execute(c)
	time.Sleep(200 * time.Millisecond)
	synctest.Wait()
	n.CheckInvariants()

	var caused []string
	for label, count := range n.Metrics().Evictions {
		if added := count - before.Evictions[label]; added > 0 && c.Cmd != "evict" {
			caused = append(caused, fmt.Sprintf("%v %s %d", label.Tier, label.Label, added))
		}
	}
	if len(caused) > 0 {
		slices.Sort(caused)
		n.printf("%s evicts: %s", line, strings.Join(caused, ", "))
	}
	if skipped := n.Metrics().SkippedWritebacks - before.SkippedWritebacks; skipped > 0 {
		n.printf("%s skips %d write-backs", line, skipped)
	}
}

func (n *scriptedNode) printf(format string, args ...any) { fmt.Fprintf(&n.out, format+"\n", args...) }

// parse splits a line into its command, its blocks and its options. It extends the chain as needed.
func (n *scriptedNode) parse(line string) *scriptCommand {
	c, words := new(scriptCommand), strings.Fields(line)
	if len(words) > 1 && !strings.Contains(words[1], "=") {
		name, span, hasSpan := strings.Cut(words[1], "[")
		words = slices.Delete(words, 1, 2)
		if !slices.Contains(n.names, name) {
			n.names = append(n.names, name)
		}

		chain := n.chains[name]
		end := len(chain)
		if hasSpan {
			_, err := fmt.Sscanf(span, "%d:%d]", &c.first, &end)
			n.must(err)
		}
		if end > len(chain) {
			chain = append(chain, promptHashesFrom(slices.Index(n.names, name), len(chain), end-len(chain))...)
		}
		n.chains[name] = chain
		c.chain, c.prefix = name, chain[:end]
	}

	var err error
	c.Cmd, c.CmdArgs, err = datadriven.ParseLine(strings.Join(words, " "))
	n.must(err)
	return c
}

// execute runs a command.
func (n *scriptedNode) execute(c *scriptCommand) {
	t, d, blocks := n.t, &c.TestData, c.blocks()
	tiers := map[string]paging.Tier{"hbm": paging.TierHBM, "ram": paging.TierRAM, "nvme": paging.TierNVMe}
	kind := tiers[option(t, d, "tier", "ram")]
	read := tier.FetchRequest{
		Namespace: n.nsID, Hashes: blocks, FirstBlock: c.first, Engine: n.write.Engine, Target: kind,
	}

	var err error
	switch c.Cmd {
	case "put":
		if c.HasArg("partial") {
			copy(blocks[len(blocks)-1][24:], "\x00partial")
		}
		n.save(n.testCache, c, c.prefix, c.first)
	case "turns":
		step := option(t, d, "step", 1)
		for end := c.first + step; end <= len(c.prefix); end += step {
			n.save(n.testCache, c, c.prefix[:end], n.fetchPrefixLen(c.prefix[:end]))
		}
	case "fork":
		n.chains[option(t, d, "as", "")] = slices.Clone(c.prefix)
	case "get":
		n.fetch(t.Context(), read).Release()
	case "lookup":
		_, err = n.Lookup(read)
	case "touch":
		err = n.Touch(read)
	case "lease":
		if c.HasArg("every-page") {
			read.Mode = tier.ModeSet
		}
		if n.leases[c.chain] == nil {
			n.leases[c.chain] = n.fetch(t.Context(), read)
		}
	case "release":
		if lease := n.leases[c.chain]; lease != nil {
			lease.Release()
		}
	case "prefetch":
		_, err = n.Prefetch(tier.PrefetchRequest{
			Namespace: n.nsID,
			Hashes:    blocks,
			Target:    kind,
			Engine:    read.Engine,
			Deadline:  time.Now().Add(5 * time.Second),
		})
	case "retain":
		n.retain(blocks, paging.Retention{
			Priority:     uint8(option(t, d, "priority", 0)),
			TTL:          option(t, d, "ttl", time.Duration(0)),
			RefreshOnHit: c.HasArg("refresh"),
			LowValue:     c.HasArg("low"),
		}, tier.RetainReplace)
	case "handover":
		read.Purpose = tier.PurposeMigration
		n.fetch(t.Context(), read).Release()
	case "mark":
		n.mark(blocks)
	case "restart-engine":
		n.RemoveEngine(n.engines["first"])
		n.engines["gone"], n.engines["first"] = n.engines["first"], n.AddEngine()
	case "end-session":
		n.lowerChain(blocks)
	case "uploaded":
		n.takeUploads()
		for _, hash := range blocks {
			n.Uploads().EndUploads([]paging.BlockID{{Namespace: n.nsID, Hash: hash}})
		}
	case "demote":
		_, err = n.Demote(n.nsID, blocks, kind)
	case "switch":
		ns := *n.ns
		ns.Tenant = option(t, d, "tenant", n.peer.ns.Tenant)
		n.ns = &ns
		n.nsID, err = n.RegisterNamespace(n.ns)
	case "tenant":
		n.setLimits(tier.Quota{RAMOnly: option(t, d, "ram-only", false)})
	case "sleep":
		time.Sleep(option(t, d, "for", time.Duration(0)))
		n.Tick()
	case "evict":
		n.evict(kind, option(t, d, "count", 1<<20))
	case "metrics":
		order := n.Metrics().Orders[tier.TierLabel{Tier: kind, Label: n.ns.Tenant}]
		n.printf(
			"%s, %d spare pages, a share of %d",
			order.Mode,
			order.SpareBytes/(4*kib),
			order.SpareLimitBytes/(4*kib),
		)
	case "inspect":
		var pages []tier.PageInfo
		_, pages, err = n.Block(t.Context(), paging.BlockID{Namespace: n.nsID, Hash: blocks[0]}, false /* verify */)
		for _, page := range pages {
			n.printf("%v %d %s", page.Tier, page.Rank, page.Reason)
		}
	case "usable":
		held, _, _ := n.StoredParts(n.nsID, c.prefix, allParts)
		partsAt := func(i int) paging.PartSet { return held[i] }
		usable := n.ns.Layout.UsablePrefix(0, len(held), n.ns.Layout.AllParts(), partsAt)
		n.printf("%s: %d of %d blocks are usable", c.chain, usable, len(held))
	default:
		err = n.executeWithPeer(c)
	}
	n.must(err)
}

// executeWithPeer runs the commands that involve another node.
func (n *scriptedNode) executeWithPeer(c *scriptCommand) (err error) {
	blocks, cluster := c.blocks(), n.Cluster()
	offer := n.offerOf(blocks, time.Hour)
	offer.Parts = paging.PartsOf(0)
	for i := range offer.Blocks {
		offer.Blocks[i].Idle = option(n.t, &c.TestData, "idle", time.Hour)
	}

	switch c.Cmd {
	case "peer-put":
		n.save(n.peer.testCache, c, c.prefix, c.first)
	case "peer-get":
		n.readAsPeer(blocks)
	case "pass":
		offer.PrefixBlocks = len(c.prefix) + 1
		err = cluster.RecordPass(offer)
	case "offer":
		n.offers[c.chain] = n.OfferDuplicates(n.nsID, blocks)
	case "answer":
		cluster.EndOffer(n.offers[c.chain], c.HasArg("kept"))
	case "unplace":
		n.LeaveUnplaced(n.nsID, blocks)
	case "keep":
		err = cluster.Keep(n.nsID, blocks)
	case "promise":
		n.promises(blocks, tier.OfferSpill, false /* winsTie */)
	case "spill":
		var offered []paging.BlockHash
		offers, _ := cluster.TakeVictims(1<<30, anyTenant)
		for _, o := range offers {
			offered = append(offered, o.Hashes()...)
		}
		n.printf("spills %s", cmp.Or(n.describe(offered), "nothing"))
	case "admit-spill":
		var admitted bool
		admitted, err = cluster.AdmitsSpill(offer)
		n.printf("admits a spill of %d pages: %v", len(blocks), admitted)
	case "admit-drain":
		var admitted int
		admitted, _, err = cluster.AdmitDrain(offer)
		n.printf("admits %d of a drain's %d pages", admitted, len(blocks))
	default:
		err = fmt.Errorf("unknown command %q", c.Cmd)
	}
	return err
}

// save writes the blocks of a prefix from first on. As in an engine's save, only the last one has states.
func (n *scriptedNode) save(to *testCache, c *scriptCommand, prefix []paging.BlockHash, first int) {
	parts := n.ns.Layout.AllParts()
	if c.HasArg("rank") {
		parts = paging.PartsOf(option(n.t, &c.TestData, "rank", 0))
	}
	write := func(end int, parts paging.PartSet) {
		if first < end {
			to.write.Parent = paging.ParentOf(paging.BlockHash{}, prefix, first)
			to.put(prefix[first:end], first, parts, tier.CommitOptions{Durable: c.HasArg("durable")})
			first = end
		}
	}

	if states := n.ns.Layout.TrailingParts(); !states.IsEmpty() {
		write(len(prefix)-1, parts.Minus(states))
	}
	write(len(prefix), parts)
}

// evict evicts up to count victims, and prints them. Consecutive ones with the same reason share a line.
func (n *scriptedNode) evict(kind paging.Tier, count int) {
	var run []paging.BlockHash
	var reason tier.EvictionReason
	for range count {
		victim, found := n.EvictNext(n.nsID, kind)
		if !found {
			break
		}
		if len(run) > 0 && victim.Reason != reason {
			n.printf("%s: %s", reason, n.describe(run))
			run = nil
		}
		run, reason = append(run, victim.Hash), victim.Reason
	}

	if len(run) == 0 {
		n.printf("no victim")
	} else {
		n.printf("%s: %s", reason, n.describe(run))
	}
}

// describe names blocks by chain and position, and abbreviates neighbors, as in "a7..4 b0".
func (n *scriptedNode) describe(hashes []paging.BlockHash) string {
	var words []string
	for start := 0; start < len(hashes); {
		first := blockNumber(hashes[start])
		last := first
		for start++; start < len(hashes); start++ {
			next := blockNumber(hashes[start])
			if next != last+1 && next != last-1 {
				break
			}
			last = next
		}

		word := n.names[first>>32]
		if len(n.chains[word]) > 1 {
			word += fmt.Sprint(uint32(first))
		}
		if last != first {
			word += fmt.Sprint("..", uint32(last))
		}
		words = append(words, word)
	}
	return strings.Join(words, " ")
}
