package objectstore

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/tiertest"
)

const (
	kib, mib = 1 << 10, 1 << 20
	testPoll = 10 * time.Second
)

// refusingBucket lets a test see and fail the uploads of packs.
type refusingBucket struct {
	bucket.Bucket
	attempts atomic.Int64
	refuse   func(packID) error // may be nil

	refusesProbes   atomic.Bool
	deletesToIgnore atomic.Int64

	listings    atomic.Int64 // of the packs
	listsSlowly atomic.Bool
}

// slowListing is how long a large bucket takes to list.
const slowListing = 3 * testPoll

func (b *refusingBucket) List(ctx context.Context, dir string, f func(bucket.Object) bool) error {
	if dir == packsDir {
		b.listings.Add(1)
		if b.listsSlowly.Load() {
			sleep(ctx, slowListing)
		}
	}
	return b.Bucket.List(ctx, dir, f)
}

func (b *refusingBucket) Delete(ctx context.Context, name string) error {
	if b.deletesToIgnore.Add(-1) >= 0 {
		return nil
	}
	return b.Bucket.Delete(ctx, name)
}

func (b *refusingBucket) Put(ctx context.Context, name string, data []byte) error {
	if b.refusesProbes.Load() && strings.Contains(name, probeDir) {
		return errInjected
	}
	if id, ok := parsePackName(name); ok {
		b.attempts.Add(1)
		if b.refuse != nil {
			if err := b.refuse(id); err != nil {
				return err
			}
		}
	}
	return b.Bucket.Put(ctx, name, data)
}

// uploadNode is a standalone node that uploads what is written to it, in fake time.
type uploadNode struct {
	*Store
	t      *testing.T
	bucket *refusingBucket
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// startUploadNode completes cfg, which needs BudgetBytes.
func startUploadNode(t *testing.T, cfg Config, refuse func(packID) error) uploadNode {
	dir, err := bucket.Open("file://" + t.TempDir())
	noError(t, err)
	log, b := slog.New(slog.DiscardHandler), &refusingBucket{Bucket: dir, refuse: refuse}
	arena, err := ram.Open(t.Context(), ram.Config{
		BudgetBytes: 8 * mib, ExtentBytes: mib, MaxPageBytes: 256 * kib, StagingBytes: -1, Logger: log,
	})
	noError(t, err)
	tiers, err := tier.Open(t.Context(), tier.Config{Arena: arena, Uploads: tier.UploadWritten})
	noError(t, err)

	cfg.Bucket, cfg.Epoch, cfg.Requests, cfg.MaxPacks = b, 1, 1, 1<<16
	cfg.PollInterval, cfg.StallTimeout, cfg.Logger = testPoll, time.Minute, log
	s := New(cfg)
	s.Connect(Node{
		Hierarchy:   tiers,
		Purges:      func() paging.PurgeList { return nil },
		AdoptPurges: func(paging.PurgeList) {},
		Changed:     func(ids.BlockKey) {},
	})

	var running sync.WaitGroup
	running.Go(func() { s.Run(t.Context()) })
	t.Cleanup(func() {
		running.Wait()
		noError(t, errors.Join(tiers.Close(context.Background()), arena.Close()))
	})
	time.Sleep(time.Second)
	return uploadNode{s, t, b}
}

// chain is a prompt that was written to an uploadNode.
type chain struct {
	ns     paging.NamespaceID
	hashes []paging.BlockHash
}

// write stores a chain of blocks with one page each.
func (n uploadNode) write(tenant string, number, blocks, pageBytes int) chain {
	spec := tiertest.Namespace(1)
	spec.Tenant, spec.Layout.Parts[0].PageBytes = tenant, uint64(pageBytes)
	ns, err := n.node.Hierarchy.RegisterNamespace(spec)
	noError(n.t, err)

	c, rows := chain{ns, make([]paging.BlockHash, blocks)}, make([]tier.CommitRow, blocks)
	for i := range rows {
		binary.LittleEndian.PutUint64(c.hashes[i][:], uint64(number<<32+i+1))
		rows[i] = tier.CommitRow{Row: i, Src: [][]byte{bytes.Repeat([]byte{'x'}, pageBytes)}}
	}
	req := tier.ReserveRequest{Namespace: ns, Hashes: c.hashes, Deadline: time.Now().Add(time.Hour)}
	res, _, _, err := n.node.Hierarchy.Reserve(n.t.Context(), req)
	noError(n.t, err)
	defer res.Abort()
	_, err = res.Commit(n.t.Context(), rows, tier.CommitOptions{})
	noError(n.t, err)
	return c
}

// stored counts the blocks of chains that the store has.
func (n uploadNode) stored(chains ...chain) (blocks int) {
	synctest.Wait()
	for _, c := range chains {
		parts := make([]paging.PartSet, len(c.hashes))
		n.Locate(c.ns, c.hashes, parts)
		for _, p := range parts {
			blocks += p.Len()
		}
	}
	return blocks
}

// expectIdle lets the retries end, and checks that the node then neither uploads nor has a problem.
func (n uploadNode) expectIdle(skippedBlocks uint64) {
	n.t.Helper()
	time.Sleep(60 * testPoll)
	before := n.bucket.attempts.Load()
	time.Sleep(10 * testPoll)
	if got := n.bucket.attempts.Load() - before; got != 0 {
		n.t.Errorf("an idle node has tried %d uploads", got)
	}
	if s := n.Status(); s.Problem != "" || s.QueuedBlocks != 0 || s.SkippedBlocks != skippedBlocks {
		n.t.Errorf("status = %v, want no problem, no queue and %d skipped blocks", s, skippedBlocks)
	}
}
