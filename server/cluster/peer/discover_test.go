package peer

import (
	"bytes"
	"errors"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

// TestDiscover checks the introduction of a cluster member, and the errors when no node listens,
// when the node has the caller's ID and when discovery is disabled.
func TestDiscover(t *testing.T) {
	network := new(peertest.Pipes)
	openMux := func(address string, gossip func() string) *Mux {
		m, err := OpenMux(MuxConfig{
			ID:      ids.NodeID{1},
			Cluster: "the-cluster",
			Listen:  address,
			Network: network,
			Gossip:  gossip,
			Resolve: func(ids.NodeID) (string, bool) { return "", false },
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { m.Close() })
		return m
	}

	openMux("one:1", func() string { return "one:2" }).SetHasLeader(true)
	got, err := Discover(t.Context(), DiscoverConfig{ID: ids.NodeID{9}, Address: "one:1", Network: network})
	want := Introduction{Cluster: "the-cluster", Node: ids.NodeID{1}, Gossip: "one:2", HasLeader: true}
	if err != nil || got != want {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
	_, err = Discover(t.Context(), DiscoverConfig{ID: ids.NodeID{9}, Address: "missing:1", Network: network})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("no listener: got %v, want ErrUnavailable", err)
	}

	var refused *RefusedError
	_, err = Discover(t.Context(), DiscoverConfig{ID: ids.NodeID{1}, Address: "one:1", Network: network})
	if !errors.As(err, &refused) || refused.Reason != SameNode || !errors.Is(err, paging.ErrDenied) {
		t.Errorf("same node ID: got %v, want a SameNode refusal", err)
	}

	openMux("closed:1", nil)
	_, err = Discover(t.Context(), DiscoverConfig{ID: ids.NodeID{9}, Address: "closed:1", Network: network})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("discovery disabled: got %v, want ErrUnavailable", err)
	}
}

// Only a different process with the same ID is a duplicate.
func TestIsDuplicate(t *testing.T) {
	network := new(peertest.Pipes)
	openMux := func(id byte, address string) *Mux {
		m, err := OpenMux(MuxConfig{
			ID:      ids.NodeID{id},
			Cluster: "the-cluster",
			Listen:  address,
			Network: network,
			Gossip:  func() string { return address },
			Resolve: func(ids.NodeID) (string, bool) { return "", false },
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { m.Close() })
		return m
	}

	original := openMux(1, "one:1")
	duplicate := openMux(1, "copy:1")
	openMux(2, "two:1")
	for _, c := range []struct {
		m       *Mux
		address string
		want    bool
	}{
		{original, "one:1", false},
		{original, "copy:1", true},
		{duplicate, "one:1", true},
		{original, "two:1", false},
		{original, "missing:1", false},
	} {
		if got := c.m.IsDuplicate(t.Context(), c.address); got != c.want {
			t.Errorf("node at %s: IsDuplicate(%s) = %v, want %v", c.m.Addr(), c.address, got, c.want)
		}
	}

	// One refusal each for the node itself and its duplicate. They are counted asynchronously.
	testutil.Eventually(t, "both refusals to be counted",
		func() bool { return original.Metrics().Refused["same_node"] >= 2 })
	if n := original.Metrics().Refused["same_node"]; n != 2 {
		t.Errorf("%d refusals are counted, want 2", n)
	}
}

// FuzzIntroduction checks that any introduction that decodes also encodes to the same bytes.
func FuzzIntroduction(f *testing.F) {
	n := Introduction{Cluster: "c", Gossip: "127.0.0.1:7442"}
	f.Add(n.encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		got, err := readIntroduction(bytes.NewReader(b))
		if err == nil && string(got.encode()) != string(b[:len(got.encode())]) {
			t.Errorf("%q decodes to %+v, which encodes differently", b, got)
		}
	})
}
