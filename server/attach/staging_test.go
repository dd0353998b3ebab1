package attach

import (
	"log/slog"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/config"
)

// stagingRAM has 1 MiB of shared staging, and a number of extra shares.
type stagingRAM struct {
	RAM
	shares, reserved int64
}

const extraShareBytes = 64 << 10

func (r *stagingRAM) ExtraStaging() (shares, bytes int64) { return r.shares, extraShareBytes }
func (r *stagingRAM) StagingAvailable() int64             { return 1<<20 + r.shares*extraShareBytes - r.reserved }
func (r *stagingRAM) ReleaseStaging(bytes int64)          { r.reserved -= bytes }

func (r *stagingRAM) ReserveStaging(bytes int64) error {
	r.reserved += bytes
	return nil
}

func TestExtraStagingTakesNothingFromLaterEngines(t *testing.T) {
	// sizes attaches engines until one is refused, detaches them, and does that once more.
	sizes := func(shares int64) (bytes []int64) {
		ram := &stagingRAM{shares: shares}
		var pool memoryPool
		pool.init(&Options{
			Config:   config.Config{RAMBytes: 1 << 40}.WithDefaults(),
			RAM:      ram,
			Accounts: auth.NewAccounts(nil, 0),
			Logger:   slog.New(slog.DiscardHandler),
		})

		for range 2 {
			bytes = nil
			var extents []stagingExtent
			for {
				e, err := pool.newStaging(t.Context(), "t", pool.initialStagingSize("t", 0), true /* isDefault */)
				if err != nil {
					break
				}
				extents = append(extents, e)
				bytes = append(bytes, e.mem.Size())
			}
			if left := ram.StagingAvailable(); left != 0 {
				t.Errorf("%d bytes are left after a refusal, want 0", left)
			}
			pool.freeStaging(extents)
		}
		return bytes
	}

	want := sizes(0)
	want[0] += extraShareBytes
	want[1] += extraShareBytes
	if got := sizes(2); !slices.Equal(got, want) {
		t.Errorf("the engines got %v bytes, want %v", got, want)
	}
}
