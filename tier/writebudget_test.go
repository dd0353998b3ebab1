package tier_test

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/tier"
)

// With a budget of 1,600 bytes a day, ordinary writes get 100 bytes an hour and 1,200 in total.
// Valuable writes may use the rest. Spent bytes expire after 24 hours.
func TestWriteBudget(t *testing.T) {
	t.Parallel()
	now := time.Unix(1_800_000_000, 0)
	budget := tier.NewWriteBudget(1600)

	// expect writes single bytes until the budget refuses one, and checks how many it allowed.
	expect := func(what string, valuable bool, want int) {
		t.Helper()
		got := 0
		for ; got <= 1600 && budget.Allows(now, 1, valuable); got++ {
			budget.Spend(now, 1)
		}
		if got != want {
			t.Fatalf("%s: wrote %d bytes, want %d", what, got, want)
		}
	}

	for range 12 {
		expect("ordinary writes in one hour", false, 100)
		now = now.Add(time.Hour)
	}
	expect("ordinary writes with 3/4 spent", false, 0)
	expect("valuable writes", true, 400)

	history := budget.History()
	budget = tier.NewWriteBudget(1600)
	budget.Restore(history)
	now = now.Add(12 * time.Hour)
	expect("after a restart, within 24 hours", true, 0)
	now = now.Add(10 * time.Minute)
	expect("after the first hour's writes expired", true, 100)

	now = now.AddDate(-1, 0, 0)
	expect("after the clock was set back", true, 0)
	now = now.Add(25 * time.Hour)
	expect("a day later", true, 1600)

	if unlimited := tier.NewWriteBudget(0); !unlimited.Allows(now, 1<<60, false) {
		t.Error("an unlimited budget refused a write")
	}
}
