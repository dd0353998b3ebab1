package peer

import (
	"bytes"
	"errors"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/server/peer/peertest"
	"github.com/kvtier/kvtier/server/placement"
)

func TestDiscover(t *testing.T) {
	net := new(peertest.Pipes)
	open := func(address string, gossip func() string) *Mux {
		m, err := OpenMux(MuxConfig{
			ID:      placement.NodeID{1},
			Cluster: "the-cluster",
			Listen:  address,
			Network: net,
			Gossip:  gossip,
			Resolve: func(placement.NodeID) (string, bool) { return "", false },
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { m.Close() })
		return m
	}

	open("one:1", func() string { return "one:2" })
	got, err := Discover(t.Context(), DiscoverConfig{ID: placement.NodeID{9}, Address: "one:1", Network: net})
	if want := (Introduction{Cluster: "the-cluster", Node: placement.NodeID{1}, Gossip: "one:2"}); err != nil ||
		got != want {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
	_, err = Discover(t.Context(), DiscoverConfig{ID: placement.NodeID{9}, Address: "missing:1", Network: net})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("no listener: %v", err)
	}

	var refused *RefusedError
	_, err = Discover(t.Context(), DiscoverConfig{ID: placement.NodeID{1}, Address: "one:1", Network: net})
	if !errors.As(err, &refused) || refused.Reason != SameNode || !errors.Is(err, paging.ErrDenied) {
		t.Errorf("the node itself: %v", err)
	}

	open("closed:1", nil)
	_, err = Discover(t.Context(), DiscoverConfig{ID: placement.NodeID{9}, Address: "closed:1", Network: net})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("discovery disabled: %v", err)
	}
}

// Only a different process with the same ID is a duplicate.
func TestIsDuplicate(t *testing.T) {
	net := new(peertest.Pipes)
	open := func(id byte, address string) *Mux {
		m, err := OpenMux(MuxConfig{
			ID:      placement.NodeID{id},
			Cluster: "the-cluster",
			Listen:  address,
			Network: net,
			Gossip:  func() string { return address },
			Resolve: func(placement.NodeID) (string, bool) { return "", false },
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { m.Close() })
		return m
	}

	one := open(1, "one:1")
	copied := open(1, "copy:1")
	open(2, "two:1")
	for _, c := range []struct {
		m       *Mux
		address string
		want    bool
	}{
		{one, "one:1", false},
		{one, "copy:1", true},
		{copied, "one:1", true},
		{one, "two:1", false},
		{one, "missing:1", false},
	} {
		if got := c.m.IsDuplicate(t.Context(), c.address); got != c.want {
			t.Errorf("node at %s: IsDuplicate(%s) = %v, want %v", c.m.Addr(), c.address, got, c.want)
		}
	}

	// One refusal each for the node itself and its duplicate. They are counted asynchronously.
	testutil.Eventually(t, "both refusals are counted", func() bool { return one.Metrics().Refused["same_node"] >= 2 })
	if n := one.Metrics().Refused["same_node"]; n != 2 {
		t.Errorf("%d refusals are counted, want 2", n)
	}
}

func FuzzIntroduction(f *testing.F) {
	n := Introduction{Cluster: "c", Gossip: "127.0.0.1:7442"}
	f.Add(n.encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		got, err := readIntroduction(bytes.NewReader(b))
		if err == nil && string(got.encode()) != string(b[:len(got.encode())]) {
			t.Errorf("%q reads as %+v", b, got)
		}
	})
}
