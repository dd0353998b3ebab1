package arena

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier/storage"
)

// emptyMemory is an extent without pages. All of them share one generation table.
type emptyMemory struct {
	size  int64
	table []byte
}

func (m emptyMemory) FirstOffset() int64           { return shm.GenTableBytes(m.size) }
func (m emptyMemory) Generations() shm.Generations { return shm.TableOf(m.table) }
func (m emptyMemory) Close() error                 { return nil }

// With 50 tenants on a 1 TiB node, extents stay large, and two busy tenants end up with equal shares.
func TestLargeNode(t *testing.T) {
	const gib, page = 1 << 30, 5 << 20
	budget := int64(1024 * gib)
	if testutil.Short() {
		budget /= 8
	}

	synctest.Test(t, func(t *testing.T) {
		quotas := map[string]int64{}
		for i := range 50 {
			quotas[fmt.Sprint(i)] = 0
		}
		table := make([]byte, shm.GenTableBytes(gib))
		a, err := Open(t.Context(), Config[emptyMemory]{
			BudgetBytes:   budget,
			ExtentBytes:   gib,
			TableBytes:    shm.GenTableBytes,
			Quotas:        quotas,
			CreateWorkers: 8,
			Create: func(_ context.Context, bytes int64, _ int) (emptyMemory, error) {
				time.Sleep(time.Second)
				return emptyMemory{bytes, table}, nil
			},
			CheckMemory: func(int64) error { return nil },
			ID:          func(sequence uint32, _ int) paging.ExtentID { return paging.ExtentID(sequence) },
			Descriptors: func(paging.ExtentID, emptyMemory) []shm.Extent { return nil },
			Logger:      slog.New(slog.DiscardHandler),
		})
		if err != nil {
			t.Fatal(err)
		}
		defer a.Stop()

		// fill allocates pages until the tenant can get no more memory. Like the Hierarchy, it
		// frees the pages in recalled extents.
		refs := []storage.Ref{0} // indexed by owner id
		fill := func(tenant string) {
			for {
				ref, err := a.Alloc(tenant, page, uint32(len(refs)), storage.AnyNUMANode)
				switch {
				case err == nil:
					refs = append(refs, ref)
				case errors.Is(err, storage.ErrGrowing), errors.Is(err, storage.ErrRecalling):
					for _, owner := range a.TakeRecalled() {
						a.Free(refs[owner])
					}
					time.Sleep(100 * time.Millisecond)
				default:
					return
				}
			}
		}

		// Each of the 48 idle tenants keeps its guarantee of 0.5% of the budget. The two busy
		// tenants split the remaining 76%.
		fill("0")
		fill("1")
		want := budget * 38 / 100
		for _, tenant := range []string{"0", "1"} {
			if allocated := a.AllocatedBytesOf(tenant); allocated < want-2*gib || allocated > want+2*gib {
				t.Errorf("tenant %s holds %d GiB, want about %d", tenant, allocated/gib, want/gib)
			}
		}
		if extents := len(*a.table.Load()); extents > 1100 {
			t.Errorf("got %d extents, want at most 1100", extents)
		}
	})
}
