package tiertest

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/tier/storage"
)

// Faulty wraps a tier with fault hooks, which may be changed at any time. A nil hook does nothing.
type Faulty struct {
	storage.Durable
	store atomic.Pointer[func(ctx context.Context, pages []storage.Page) error]
	load  atomic.Pointer[func(ctx context.Context, p storage.Page) error]
	usage atomic.Pointer[func(storage.Usage) storage.Usage]

	// Stores and Loads count calls.
	Stores, Loads atomic.Int64
}

// SetStore installs a hook that runs before each Store. It may block. If it returns an error,
// nothing is stored.
func (f *Faulty) SetStore(hook func(ctx context.Context, pages []storage.Page) error) {
	f.store.Store(&hook)
}

// SetLoad installs a hook that runs before each Load and may fail it.
func (f *Faulty) SetLoad(hook func(ctx context.Context, p storage.Page) error) { f.load.Store(&hook) }

// SetUsage installs a hook that rewrites the result of Usage.
func (f *Faulty) SetUsage(hook func(storage.Usage) storage.Usage) { f.usage.Store(&hook) }

// Store implements storage.Durable.
func (f *Faulty) Store(
	ctx context.Context,
	pages []storage.Page,
	src [][]byte,
	owners []uint32,
	refs []storage.Ref,
) error {
	f.Stores.Add(1)
	if hook := f.store.Load(); hook != nil && *hook != nil {
		if err := (*hook)(ctx, pages); err != nil {
			clear(refs)
			return err
		}
	}
	return f.Durable.Store(ctx, pages, src, owners, refs)
}

// Load implements storage.Durable.
func (f *Faulty) Load(ctx context.Context, p storage.Page, r storage.Ref, dst []byte) error {
	f.Loads.Add(1)
	if hook := f.load.Load(); hook != nil && *hook != nil {
		if err := (*hook)(ctx, p); err != nil {
			return err
		}
	}
	return f.Durable.Load(ctx, p, r, dst)
}

// LoadAll implements storage.Durable. Each page counts as one Load and passes through the hook.
func (f *Faulty) LoadAll(ctx context.Context, pages []storage.Page, refs []storage.Ref, dst [][]byte, errs []error) {
	var reads sync.WaitGroup
	for i, p := range pages {
		reads.Go(func() { errs[i] = f.Load(ctx, p, refs[i], dst[i]) })
	}
	reads.Wait()
}

// Probe implements storage.Durable. It passes made-up pages through the Load hook.
func (f *Faulty) Probe(ctx context.Context) (bytes int64, took time.Duration) {
	hook := f.load.Load()
	if hook == nil || *hook == nil {
		return f.Durable.Probe(ctx)
	}

	const pageBytes = 64 << 10
	start := time.Now()
	for bytes < probeBytes && time.Since(start) < 200*time.Millisecond && (*hook)(ctx, storage.Page{Bytes: pageBytes}) == nil {
		bytes += pageBytes
	}
	return bytes, time.Since(start)
}

// Usage implements storage.Tier.
func (f *Faulty) Usage() storage.Usage {
	u := f.Durable.Usage()
	if hook := f.usage.Load(); hook != nil && *hook != nil {
		u = (*hook)(u)
	}
	return u
}
