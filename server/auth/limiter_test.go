package auth

import (
	"errors"
	"math/rand/v2"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

// accountsWithTenants returns accounts for the named tenants, without credentials.
func accountsWithTenants(names ...string) *Accounts {
	var all []Account
	for _, n := range names {
		all = append(all, Account{Tenant: n})
	}
	return NewAccounts(all, 0)
}

// Each tenant can always use its reserved share, and a sole tenant can use everything.
func TestFairLimiter(t *testing.T) {
	for _, accounts := range []*Accounts{accountsWithTenants(), accountsWithTenants("a")} {
		limiter := accounts.NewLimiter(100, "")
		if err := limiter.TryAcquire("a", 100); err != nil {
			t.Errorf("sole tenant acquiring all permits: %v", err)
		}
		if err := limiter.TryAcquire("a", 1); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("acquiring over the limit: got %v, want ErrUnavailable", err)
		}
	}

	// Acquire and release at random, and compare the limiter with a model of each name's usage.
	// Three tenants and the extra name "" have a reserved share; "unknown" does not.
	seed := testutil.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 1))
	names := []string{"a", "b", "c", "", "unknown"}
	limiter := accountsWithTenants(names[:3]...).NewLimiter(800, "")
	const share = 100 // half of 800, split four ways
	used := map[string]int64{}
	for range 10_000 {
		name := names[rng.IntN(len(names))]
		n := rng.Int64N(200)
		if rng.IntN(3) == 0 {
			n = min(n, used[name])
			limiter.Release(name, n)
			used[name] -= n
			continue
		}

		available := limiter.Available(name)
		err := limiter.TryAcquire(name, n)
		if (err == nil) != (n <= available) {
			t.Fatalf("acquire %d for %q with %d available: %v", n, name, available, err)
		}
		if err != nil && name != "unknown" && used[name]+n <= share {
			t.Fatalf("%q holds %d and was denied %d within its share: %v", name, used[name], n, err)
		}

		if err == nil {
			used[name] += n
		}

		var sum int64
		for _, u := range used {
			sum += u
		}

		if sum > 800 || sum != limiter.Used() {
			t.Fatalf("%d of 800 permits are held, limiter reports %d", sum, limiter.Used())
		}
	}
}
