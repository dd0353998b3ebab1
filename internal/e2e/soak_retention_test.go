//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/harness"
	"github.com/kvtier/kvtier/internal/harness/workload"
	"github.com/kvtier/kvtier/paging"
)

const (
	soakMaxAge        = 15 * time.Second
	soakLifetime      = 10 * time.Second
	soakDrainDeadline = 25 * time.Second

	// ageSlack covers the rounding of last uses to seconds, and the extra second of a granted block.
	ageSlack = 2 * time.Second
)

// retentionLoad is one scope's traffic of unique prompts on one node. It checks these promises:
//
//   - A granted prompt hits during its lifetime, unless it was purged or its node was down or drained.
//   - A lifetime is the one that was asked for, or the maximum age if that is shorter.
//   - No node serves a prompt that has been unused for the maximum age.
type retentionLoad struct {
	*tenantLoad
	*soakEngine
	node    int
	all     []*soakEngine // the scope's engines, by node
	random  *rand.Rand
	prompts []*watchedPrompt
}

// watchedPrompt is a prompt that only its retentionLoad uses, which therefore knows its last use.
type watchedPrompt struct {
	hashes   []paging.BlockHash
	lifetime time.Duration // 0 if it has no grant
	rereads  int           // that are still to come
	dueAt    time.Time     // of the next check

	usedAfter, usedBefore time.Time // bounds of the last use

	// The state from before the grant.
	nodeState  harness.State
	purgesDone int64
	drains     [faultClusterNodes]int64
}

// startRetentionLoad starts a scope's traffic on every node, which ends with the test.
func (l *tenantLoad) startRetentionLoad(s *scope, interval time.Duration) {
	var engines []*soakEngine
	for node := range faultClusterNodes {
		engines = append(engines, l.connect(node, s))
	}

	for node, e := range engines {
		// Each load needs its own seed, because the hashes of its prompts are random.
		random := rand.New(rand.NewPCG(l.Config.Seed, uint64(s.tenant[0])<<8|uint64(node)))
		r := &retentionLoad{tenantLoad: l, soakEngine: e, node: node, all: engines, random: random}
		l.repeat(interval, r.step)
	}
}

// step checks the prompts that are due, and makes one random call.
func (r *retentionLoad) step() {
	ctx, cancel := context.WithTimeout(r.t.Context(), 2*soakCallTimeout)
	defer cancel()

	r.prompts = slices.DeleteFunc(r.prompts, func(p *watchedPrompt) bool {
		return ctx.Err() == nil && time.Now().After(p.dueAt) && !r.check(ctx, p)
	})

	var err error
	switch percentile := r.random.IntN(100); {
	case percentile < 20:
		err = r.addPrompt(ctx)
	case r.maxAge == 0:
		// The scope has other traffic, which keeps its quota full.
	case percentile < 30:
		err = r.appendBlock(ctx, r.random, r.soakEngine)
	default:
		// Only a grant protects a prompt from these blocks.
		flood := client.ReserveRequest{Hashes: r.uniqueHashes(16), Durable: percentile < 35}
		err = r.write(ctx, flood, &paging.Retention{Priority: 100, TTL: soakMaxAge})
	}
	if err != nil {
		r.count("failed calls", 1)
	}
}

func (r *retentionLoad) uniqueHashes(n int) []paging.BlockHash {
	hashes := make([]paging.BlockHash, n)
	for i := range hashes {
		hashes[i] = workload.TraceBlock(r.random.Uint64())
	}
	return hashes
}

// addPrompt asks for a lifetime for a new prompt, and writes it. It does not watch a prompt after a failed call,
// which the node may execute at any later time.
func (r *retentionLoad) addPrompt(ctx context.Context) error {
	p := &watchedPrompt{
		hashes:     r.uniqueHashes(1 + r.random.IntN(5)),
		rereads:    r.random.IntN(3),
		usedAfter:  time.Now(),
		nodeState:  r.Fleet.Nodes[r.node].State(),
		purgesDone: r.purgesDone.Load(),
		drains:     r.drainCounts(),
	}

	asked, want := soakLifetime, soakLifetime
	if r.maxAge > 0 && r.random.IntN(2) == 0 {
		asked, want = time.Hour, r.maxAge
	}
	grant, err := r.client.Grant(ctx, r.namespace, p.hashes, asked)
	if err != nil {
		return err
	}
	if p.lifetime = grant.Lifetime; p.lifetime == 0 {
		r.count("grants refused for "+grant.Refusal, 1)
	} else if p.lifetime != want {
		r.t.Errorf("%s asked for a lifetime of %v and got %v, want %v", r.scope, asked, p.lifetime, want)
	}

	outcomes, err := r.writeBlocks(ctx, client.ReserveRequest{Hashes: p.hashes}, nil)
	isNotStored := func(o client.Outcome) bool { return o != client.OutcomeCommitted }
	if err != nil || slices.ContainsFunc(outcomes, isNotStored) {
		r.count("prompts not stored", 1)
		_, err = r.client.Grant(ctx, r.namespace, p.hashes, 0)
		return err
	}

	p.usedBefore = time.Now()
	r.schedule(p)
	r.prompts = append(r.prompts, p)
	return nil
}

// schedule plans the next check for the second half of the lifetime, when the quota has turned over.
func (r *retentionLoad) schedule(p *watchedPrompt) {
	lifetime := max(p.lifetime, soakLifetime)
	p.dueAt = p.usedAfter.Add(lifetime/2 + time.Duration(r.random.Int64N(int64(lifetime/2))))
}

// check takes the prompt's next step, and reports whether there are more. The prompt is read a few times, then
// copied to another node, and then left to expire.
func (r *retentionLoad) check(ctx context.Context, p *watchedPrompt) bool {
	if p.rereads > 0 {
		p.rereads--
		return r.checkGrantHolds(ctx, p)
	}
	if r.maxAge == 0 {
		return false
	}

	// A grant that a drain moves gains the time that it spends on the way.
	expiry := p.usedBefore.Add(r.maxAge + ageSlack)
	for node := range faultClusterNodes {
		if r.wasDrained(node, p) {
			expiry = expiry.Add(soakDrainDeadline)
		}
	}
	if time.Now().After(expiry) {
		r.checkExpired(ctx, p)
		return false
	}

	// A prefetch is not a use, so its copy must expire with the original.
	other := r.all[r.random.IntN(len(r.all))]
	request := client.PrefetchRequest{Namespace: other.namespace, Hashes: p.hashes}
	if _, err := other.client.Prefetch(ctx, request); err != nil {
		r.count("failed calls", 1)
	}
	p.dueAt = expiry
	return true
}

// checkGrantHolds reads the prompt on its node, and reports whether that has used all its blocks.
func (r *retentionLoad) checkGrantHolds(ctx context.Context, p *watchedPrompt) bool {
	start := time.Now()
	hits, misses, err := r.readWithMisses(ctx, r.soakEngine, p.hashes, client.ModeSet)
	if err != nil {
		return false
	}

	idle := time.Since(p.usedAfter)
	isExcused := r.Fleet.Nodes[r.node].WasDown(p.nodeState) || r.wasDrained(r.node, p) ||
		r.purgesBegun.Load() != p.purgesDone
	switch {
	case idle >= p.lifetime || isExcused:
		p.lifetime = 0 // a later use does not revive a grant that has ended
	case hits == len(p.hashes):
		r.count("granted hits of "+r.tenant, 1)
	case slices.ContainsFunc(misses, isLoss):
		r.t.Errorf("%s has lost a prompt on %s, %v into a lifetime of %v: %+v",
			r.scope, harness.NodeName(r.node), idle, p.lifetime, misses)
	default:
		r.count("granted prompts not loaded in time", 1)
	}

	p.usedAfter, p.usedBefore = start, time.Now()
	r.schedule(p)
	return hits == len(p.hashes)
}

// isLoss reports whether a block is gone, rather than on a disk that is too slow for the request.
func isLoss(m client.MissRange) bool {
	return m.Reason != client.ReasonTimeout && m.Reason != client.ReasonTooSlow
}

// checkExpired reads an expired prompt on every node.
func (r *retentionLoad) checkExpired(ctx context.Context, p *watchedPrompt) {
	for node, e := range r.all {
		idle := time.Since(p.usedBefore)
		hits, err := r.read(ctx, e, p.hashes, client.ModeSet)
		if hits > 0 {
			r.t.Errorf("%s got a prompt of %s on %s that was unused for %v",
				r.scope, harness.NodeName(r.node), harness.NodeName(node), idle)
			return
		}
		if err == nil {
			r.count("expired misses of "+r.tenant, 1)
		}
	}
}

func (l *tenantLoad) drainCounts() (counts [faultClusterNodes]int64) {
	for node := range counts {
		counts[node] = l.drains[node].Load()
	}
	return counts
}

// wasDrained reports whether a node has been draining at any time since the prompt's grant.
func (l *tenantLoad) wasDrained(node int, p *watchedPrompt) bool {
	return p.drains[node]%2 == 1 || l.drains[node].Load() != p.drains[node]
}

// checkRAMOnly searches the bucket and the nodes' files for pages of the RAM-only tenant d. It also counts the
// files with pages of tenant c, which has the same traffic, to show that the search can find them.
func (l *tenantLoad) checkRAMOnly() {
	places := map[string]string{l.bucket: "packs"}
	for _, n := range l.Fleet.Nodes {
		places[n.Config.Dir] = "disk files"
	}

	for dir, kind := range places {
		for path := range fileSizes(dir) {
			data, _ := os.ReadFile(path)
			if bytes.Contains(data, []byte("KVPAGE|d/")) {
				l.t.Errorf("a page of the RAM-only tenant is in %s", path)
			}
			if bytes.Contains(data, []byte("KVPAGE|c/")) {
				l.count(kind+" with pages of c", 1)
			}
		}
	}
}
