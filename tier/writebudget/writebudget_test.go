package writebudget_test

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/tier/writebudget"
)

// With a budget of 1,600 bytes a day, ordinary writes get 100 bytes an hour and 1,200 in total.
// Valuable writes may use the rest. Spent bytes expire after 24 hours.
func TestWriteBudget(t *testing.T) {
	t.Parallel()
	const ordinary, valuable = false, true
	now := time.Unix(1_800_000_000, 0)
	budget := writebudget.New(1600)

	// expectAllowed writes single bytes until the budget refuses one, and checks how many it
	// allowed.
	expectAllowed := func(step string, isValuable bool, want int) {
		t.Helper()
		got := 0
		for ; got <= 1600 && budget.Allows(now, "a", 1, isValuable); got++ {
			budget.Spend(now, "a", 1)
		}
		if got != want {
			t.Fatalf("%s: wrote %d bytes, want %d", step, got, want)
		}
	}

	for range 12 {
		expectAllowed("ordinary writes in one hour", ordinary, 100)
		now = now.Add(time.Hour)
	}
	expectAllowed("ordinary writes with 3/4 spent", ordinary, 0)
	expectAllowed("valuable writes", valuable, 400)

	history := budget.History()
	budget = writebudget.New(1600)
	budget.Restore(history)
	now = now.Add(12 * time.Hour)
	expectAllowed("after a restart, within 24 hours", valuable, 0)
	now = now.Add(10 * time.Minute)
	expectAllowed("after the first hour's writes expired", valuable, 100)

	now = now.AddDate(-1, 0, 0)
	expectAllowed("after the clock was set back", valuable, 0)
	now = now.Add(25 * time.Hour)
	expectAllowed("a day later", valuable, 1600)

	if unlimited := writebudget.New(0); !unlimited.Allows(now, "a", 1<<60, ordinary) {
		t.Error("an unlimited budget refused a write")
	}
}

// Whatever one of two tenants writes, the other can still use a quarter of each limit, also after a
// restart.
func TestWriteBudgetIsShared(t *testing.T) {
	t.Parallel()
	now := time.Unix(1_800_000_000, 0)
	for _, tc := range []struct {
		hogValuable, valuable bool
		wantHog, want         int
	}{
		{true, true, 1200, 400},
		{true, false, 1200, 25},
		{false, false, 75, 25},
	} {
		budget := writebudget.New(1600)
		write := func(tenant string, valuable bool) (bytes int) {
			history := budget.History()
			budget = writebudget.New(1600)
			budget.SetTenants([]string{"hog", "a"})
			budget.Restore(history)
			for ; bytes <= 1600 && budget.Allows(now, tenant, 1, valuable); bytes++ {
				budget.Spend(now, tenant, 1)
			}
			return bytes
		}

		if hog, got := write("hog", tc.hogValuable), write("a", tc.valuable); hog != tc.wantHog || got != tc.want {
			t.Errorf("%+v: the tenants wrote %d and %d bytes", tc, hog, got)
		}
	}
}
