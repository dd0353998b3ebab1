package ram

import "testing"

func TestExtraStagingGrowsWithTheBudget(t *testing.T) {
	for _, c := range []struct{ budgetGiB, shares, extraMiB, sharedGiB int64 }{
		{budgetGiB: 256, sharedGiB: 2},
		{budgetGiB: 512, shares: 8, extraMiB: 64, sharedGiB: 4},
		{budgetGiB: 1024, shares: 8, extraMiB: 192, sharedGiB: 8},
		{budgetGiB: 2048, shares: 8, extraMiB: 192, sharedGiB: 16},
	} {
		cfg, err := Config{BudgetBytes: c.budgetGiB << 30}.withDefaults()
		if err != nil {
			t.Fatal(err)
		}
		shares, bytes := cfg.extraStaging()
		if shares != c.shares || bytes != c.extraMiB<<20 || cfg.StagingBytes-shares*bytes != c.sharedGiB<<30 {
			t.Errorf("got %d shares of %d bytes in a pool of %d, want %+v", shares, bytes, cfg.StagingBytes, c)
		}
	}
}
