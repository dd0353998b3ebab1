package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/url"
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/transport"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tools/harness/report"
)

const (
	storeBlockBytes = 256 << 10
	storeRequests   = 16
	storeLatency    = 30 * time.Millisecond

	storeDownloadTarget = 0.8
	storePerBlockTarget = 3.0
)

// ObjectStoreConfig configures ObjectStore.
type ObjectStoreConfig struct {
	URL      string // under which a prefix is created and emptied again; empty for a directory in TempDir
	TempDir  string
	Bytes    int64 // of the prompt
	Rounds   int
	Progress func(done, total int64)
}

// ObjectStoreReport holds median rates.
type ObjectStoreReport struct {
	Bytes    int64 `json:"bytes"`
	Packs    int   `json:"packs"`
	Requests int64 `json:"requests"` // per load

	Load     float64 `json:"load"`
	Download float64 `json:"download"`

	DelayedLoad     float64 `json:"delayed_load"`
	DelayedPerBlock float64 `json:"delayed_per_block"`
}

// Err implements report.Report. Every page that was loaded has passed its check.
func (r *ObjectStoreReport) Err() error { return nil }

// Rows implements report.Report.
func (r *ObjectStoreReport) Rows() []report.Row {
	compare := func(rate, baseline, target float64, name string) string {
		verdict := "met"
		if rate < target*baseline {
			verdict = "missed"
		}
		return fmt.Sprintf("%.2f times %s (%s); target %.1f %s",
			rate/baseline, name, report.FormatRate(baseline), target, verdict)
	}

	return []report.Row{
		report.NewRow("prompt", units.FormatBytes(r.Bytes),
			fmt.Sprintf("%d packs, %d requests, %d in flight", r.Packs, r.Requests, storeRequests)),
		report.NewRow("load", report.FormatRate(r.Load),
			compare(r.Load, r.Download, storeDownloadTarget, "a plain parallel download")),
		report.NewRow(fmt.Sprintf("load with %v added", storeLatency), report.FormatRate(r.DelayedLoad),
			compare(r.DelayedLoad, r.DelayedPerBlock, storePerBlockTarget, "one object per block")),
	}
}

// delayedBucket adds latency to each Get.
type delayedBucket struct {
	bucket.Bucket
	latency atomic.Int64
}

func (b *delayedBucket) Get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	time.Sleep(time.Duration(b.latency.Load()))
	return b.Bucket.Get(ctx, name, offset, length)
}

// storeBench is a RAM tier with an object store, and one prompt.
type storeBench struct {
	bucket *delayedBucket
	store  *objectstore.Store
	tiers  *tier.Hierarchy
	ns     paging.NamespaceID
	hashes []paging.BlockHash
	memory []byte // as large as the prompt
}

// ObjectStore measures how fast a prompt loads from an object store into the RAM tier. The baselines download
// the same bytes into memory, without checking them.
func ObjectStore(ctx context.Context, cfg ObjectStoreConfig) (_ *ObjectStoreReport, err error) {
	location, err := url.Parse(cfg.URL)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", err, paging.ErrInvalid)
	}
	if cfg.URL == "" {
		location = &url.URL{Scheme: "file", Path: cfg.TempDir}
	}
	if location.Scheme == "file" {
		if location.Path, err = os.MkdirTemp(location.Path, "kvtier-bench-"); err != nil {
			return nil, err
		}
		defer os.RemoveAll(location.Path)
	} else {
		location = location.JoinPath(fmt.Sprintf("kvtier-bench-%016x", rand.Uint64()))
	}

	raw, err := bucket.Open(location.String())
	if err != nil {
		return nil, err
	}
	if isEmpty, err := objectstore.Check(ctx, raw, 1 /* epoch */, "" /* claimFile */); err != nil || !isEmpty {
		return nil, errors.Join(fmt.Errorf("cannot use %v", location), err)
	}

	b := &storeBench{bucket: &delayedBucket{Bucket: raw}, memory: make([]byte, cfg.Bytes)}
	defer func() { err = errors.Join(err, b.deleteAll(context.WithoutCancel(ctx))) }()

	log := slog.New(slog.DiscardHandler)
	arena, err := ram.Open(ctx, ram.Config{BudgetBytes: cfg.Bytes * 2, Logger: log})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, arena.Close()) }()

	b.store = objectstore.New(objectstore.Config{
		Bucket: b.bucket, BudgetBytes: 4 * cfg.Bytes, Epoch: 1, Requests: storeRequests, MaxPacks: 1 << 16,
		PollInterval: time.Hour, StallTimeout: time.Minute, Logger: log,
	})
	pages, err := transport.Open(transport.Config{Store: b.store.Carrier()})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, pages.Close()) }()

	b.tiers, err = tier.Open(ctx, tier.Config{
		Arena: arena, Peers: cluster.StoreOnly{Transport: pages}, Store: b.store.Carrier(), Logger: log,
	})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, b.tiers.Close(context.WithoutCancel(ctx))) }()

	b.store.Connect(objectstore.Node{
		Hierarchy:   b.tiers,
		Purges:      func() paging.PurgeList { return nil },
		AdoptPurges: func(paging.PurgeList) {},
		Changed:     func(ids.BlockKey) {},
	})
	for arena.Usage().Growing && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond)
	}
	if err := b.fill(ctx); err != nil {
		return nil, err
	}
	return b.measure(ctx, cfg)
}

// fill stores the prompt in packs, and again as one object per block.
func (b *storeBench) fill(ctx context.Context) (err error) {
	b.ns, err = b.tiers.RegisterNamespace(&paging.Namespace{Tenant: "bench", Layout: paging.Layout{
		Model: "bench", KVDType: "bf16", Attention: "gqa", Layers: 1, EngineLayout: "bench", TP: 1, PP: 1, CP: 1,
		HashAlgorithm: "bench", BlockTokens: 16,
		Parts: []paging.Part{{Name: "kv", PageBytes: storeBlockBytes, BlocksPerPage: 1}},
	}})
	if err != nil {
		return err
	}

	random := rand.NewChaCha8([32]byte{})
	_, _ = random.Read(b.memory)
	b.hashes = make([]paging.BlockHash, len(b.memory)/storeBlockBytes)
	blocks := make([]paging.BlockID, len(b.hashes))
	for i := range b.hashes {
		_, _ = random.Read(b.hashes[i][:])
		blocks[i] = paging.BlockID{Namespace: b.ns, Hash: b.hashes[i]}
		if err := b.write(ctx, i); err != nil {
			return err
		}
	}
	if _, err := b.store.Save(ctx, blocks); err != nil {
		return err
	}

	puts, ctx := errgroup.WithContext(ctx)
	puts.SetLimit(storeRequests)
	for i, hash := range b.hashes {
		puts.Go(func() error {
			return b.bucket.Put(ctx, "blocks/"+hash.String(), b.page(i))
		})
	}
	return puts.Wait()
}

// write puts block i of the prompt into the RAM tier.
func (b *storeBench) write(ctx context.Context, i int) error {
	req := tier.ReserveRequest{
		Namespace: b.ns, Hashes: b.hashes[i : i+1], FirstBlock: i, Deadline: time.Now().Add(time.Hour),
	}
	if i > 0 {
		req.Parent = b.hashes[i-1]
	}
	reservation, _, _, err := b.tiers.Reserve(ctx, req)
	if err != nil || reservation == nil {
		return cmp.Or(err, paging.ErrNoSpace)
	}
	defer reservation.Abort()

	_, err = reservation.Commit(ctx, []tier.CommitRow{{Src: [][]byte{b.page(i)}}}, tier.CommitOptions{})
	return err
}

func (b *storeBench) page(i int) []byte { return b.memory[i*storeBlockBytes:][:storeBlockBytes] }

func (b *storeBench) measure(ctx context.Context, cfg ObjectStoreConfig) (*ObjectStoreReport, error) {
	packs, packsErr := b.list(ctx, "packs/")
	blocks, blocksErr := b.list(ctx, "blocks/")
	if err := errors.Join(packsErr, blocksErr); err != nil {
		return nil, err
	}

	r := &ObjectStoreReport{Bytes: cfg.Bytes, Packs: len(packs)}
	steps := []struct {
		result  *float64
		latency time.Duration
		run     func() error
		rates   []float64
	}{
		{result: &r.Load, run: func() error { return b.load(ctx) }},
		{result: &r.Download, run: func() error { return b.download(ctx, packs) }},
		{result: &r.DelayedLoad, latency: storeLatency, run: func() error { return b.load(ctx) }},
		{result: &r.DelayedPerBlock, latency: storeLatency, run: func() error { return b.download(ctx, blocks) }},
	}

	total := cfg.Rounds * len(steps)
	for i := range total {
		step := &steps[i%len(steps)]
		b.bucket.latency.Store(int64(step.latency))
		if _, err := b.tiers.Drop(b.ns, b.hashes); err != nil {
			return nil, err
		}

		start := time.Now()
		if err := step.run(); err != nil {
			return nil, err
		}
		step.rates = append(step.rates, float64(cfg.Bytes)/time.Since(start).Seconds())
		*step.result = report.Median(step.rates)
		cfg.Progress(int64(i+1), int64(total))
	}

	r.Requests = int64(b.store.Status().GetReadRequests()) / int64(2*cfg.Rounds)
	return r, nil
}

func (b *storeBench) load(ctx context.Context) error {
	pages, err := b.tiers.Fetch(ctx, tier.FetchRequest{Namespace: b.ns, Hashes: b.hashes})
	if err != nil {
		return err
	}
	defer pages.Release()
	if pages.UsableBlocks != len(b.hashes) {
		return fmt.Errorf("loaded %d of %d blocks: %v", pages.UsableBlocks, len(b.hashes), pages.Misses)
	}
	return nil
}

// download reads objects into consecutive parts of the memory, as far as they fit.
func (b *storeBench) download(ctx context.Context, objects []bucket.Object) error {
	gets, ctx := errgroup.WithContext(ctx)
	gets.SetLimit(storeRequests)
	rest := b.memory
	for _, o := range objects {
		dst := rest[:min(int(o.Bytes), len(rest))]
		rest = rest[len(dst):]
		gets.Go(func() error {
			body, err := b.bucket.Get(ctx, o.Name, 0, 0)
			if err != nil {
				return err
			}
			defer body.Close()
			_, err = io.ReadFull(body, dst)
			return err
		})
	}
	return gets.Wait()
}

func (b *storeBench) list(ctx context.Context, dir string) (objects []bucket.Object, err error) {
	err = b.bucket.List(ctx, dir, func(o bucket.Object) bool {
		objects = append(objects, o)
		return true
	})
	return objects, err
}

// deleteAll empties the prefix, which this run has created.
func (b *storeBench) deleteAll(ctx context.Context) error {
	objects, err := b.list(ctx, "")
	var deletes errgroup.Group
	deletes.SetLimit(storeRequests)
	for _, o := range objects {
		deletes.Go(func() error { return b.bucket.Delete(ctx, o.Name) })
	}
	return errors.Join(err, deletes.Wait())
}
