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
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

const (
	soakMaxAge        = 15 * time.Second
	soakDrainDeadline = 25 * time.Second

	// ageSlack covers the rounding of last uses to seconds.
	ageSlack = time.Second
)

// retentionLoad is one scope's traffic of unique prompts on one node. It checks that no node serves
// a prompt that has been unused for the maximum age.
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
	hashes  []paging.BlockHash
	rereads int       // that are still to come
	dueAt   time.Time // of the next check

	usedBefore time.Time // no use was later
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
	case percentile < 30:
		err = r.appendBlock(ctx, r.random, r.soakEngine)
	default:
		// These blocks keep the quota full.
		flood := client.ReserveRequest{Hashes: r.uniqueHashes(16), Durable: percentile < 35}
		err = r.write(ctx, flood, &paging.Retention{Priority: 50, TTL: soakMaxAge})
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

// addPrompt writes a new prompt. It does not watch the prompt after a failed call, which the node may execute
// at any later time.
func (r *retentionLoad) addPrompt(ctx context.Context) error {
	p := &watchedPrompt{hashes: r.uniqueHashes(1 + r.random.IntN(5)), rereads: r.random.IntN(3)}

	// The highest priority keeps the prompt from being evicted long before it expires.
	if err := r.write(ctx, client.ReserveRequest{Hashes: p.hashes}, &paging.Retention{Priority: 100}); err != nil {
		return err
	}

	p.usedBefore = time.Now()
	r.schedule(p)
	r.prompts = append(r.prompts, p)
	return nil
}

// schedule plans the next check for a random time before the prompt expires.
func (r *retentionLoad) schedule(p *watchedPrompt) {
	p.dueAt = p.usedBefore.Add(time.Duration(r.random.Int64N(int64(r.maxAge - ageSlack))))
}

// check takes the prompt's next step, and reports whether there are more. The prompt is read a few times, then
// copied to another node, and then left to expire.
func (r *retentionLoad) check(ctx context.Context, p *watchedPrompt) bool {
	if p.rereads > 0 {
		p.rereads--
		return r.reread(ctx, p)
	}

	expiry := p.usedBefore.Add(r.maxAge + ageSlack)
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

// reread reads the prompt on its node, which restarts its age. It reports whether the prompt is still worth watching.
func (r *retentionLoad) reread(ctx context.Context, p *watchedPrompt) bool {
	hits, err := r.read(ctx, r.soakEngine, p.hashes, client.ModeSet)
	if err != nil || hits < len(p.hashes) {
		return false
	}

	r.count("unexpired hits of "+r.tenant, 1)
	p.usedBefore = time.Now()
	r.schedule(p)
	return true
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
