package tier_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// What only a disk has that answers no reader can be stored again, with the same bytes or
// others, and is there whichever copy is read once the disk answers.
func TestStoreWhatCannotBeRead(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		names := chain(1, 0, 8)
		k.toDisk(names)
		disk.SetLoad(func(context.Context, tier.Page) error { return paging.ErrUnavailable })
		if n := k.usable(names); n != 0 {
			t.Fatalf("%d usable on a disk that answers no reader", n)
		}
		began := time.Now()
		if out := k.put(names[1:], 1, 0, tier.CommitOptions{Durable: true}); !all(out, paging.OutcomeCommitted) || time.Since(began) > time.Second {
			t.Errorf("stored again: %v, after %v", out, time.Since(began))
		}
		other := k.content(names[0], 0)
		other[100] ^= 1
		a, _, _, err := k.Reserve(t.Context(), tier.ReserveRequest{Namespace: k.id, Hashes: names[:1], Deadline: time.Now().Add(time.Minute)})
		if err != nil || a == nil {
			t.Fatal(a, err)
		}
		defer a.Abort()
		if out, err := a.Commit(t.Context(), []tier.CommitRow{{Src: [][]byte{other}}}, tier.CommitOptions{Durable: true}); err != nil || !all(out, paging.OutcomeCommitted) {
			t.Errorf("stored with other bytes: %v, %v", out, err)
		}
		if n := k.usable(names[1:]); n != len(names)-1 {
			t.Errorf("%d usable from RAM", n)
		}
		disk.SetLoad(nil)
		if _, err := k.Demote(k.id, names, paging.TierRAM); err != nil {
			t.Fatal(err)
		}
		hold, err := k.Fetch(t.Context(), tier.FetchRequest{Namespace: k.id, Hashes: names})
		if err != nil || hold.Usable != len(names) || !slices.Equal(hold.Page(0, 0), other) {
			t.Fatalf("%d usable from the disk, %v", hold.Usable, err)
		}
		hold.Release()
		if out := k.put(names, 0, 0, tier.CommitOptions{}); !all(out, paging.OutcomeExists) {
			t.Errorf("stored once more: %v", out)
		}
	})
}
