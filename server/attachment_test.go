package server

import (
	"context"
	"errors"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/rpc"
)

// counted is a context that counts those who wait for its end.
type counted struct {
	context.Context
	waiting int
}

func (c *counted) Done() <-chan struct{} { return make(chan struct{}) }

// AfterFunc is what package context asks of a parent that is not its own.
func (c *counted) AfterFunc(func()) (stop func() bool) {
	c.waiting++
	return func() bool { c.waiting--; return true }
}

// An engine that may not join its group leaves nothing behind, however often it tries.
func TestRefusedAttachLeavesNothing(t *testing.T) {
	life := &counted{Context: context.Background()}
	n := &node{ctx: life}
	if _, err := n.groups.join(groupKey{"t", "g"}, []byte("right"), nil); err != nil {
		t.Fatal(err)
	}
	_, _, err := n.Attach(t.Context(), rpc.Caller{Tenant: "t"}, &rpc.Hello{Group: "g", GroupSecret: []byte("wrong")})
	if !errors.Is(err, paging.ErrDenied) || life.waiting != 0 {
		t.Errorf("%v, %d contexts wait for the end of the node", err, life.waiting)
	}
}

// watched is an arena that is told when staging goes.
type watched struct {
	RAM
	gone func()
}

func (w *watched) ReleaseStaging(int64) { w.gone() }

// Staging that a commit outlives is closed when no descriptor of it is on its way: its
// number may be another's at once.
func TestStagingIsClosedWhileNothingIsHanded(t *testing.T) {
	mem, err := shm.CreateStaging("kvtier-test", paging.UnitBytes)
	if err != nil {
		t.Fatal(err)
	}
	a, gone := &attachment{}, false
	a.node = &node{aside: rpc.NewAccounts(nil, 0).Shares(0), ram: &watched{gone: func() {
		if gone = true; a.handing.TryLock() {
			t.Error("closed while descriptors may be handed over")
		}
	}}}
	if err := a.staging.add(stagingExtent{id: 1, mem: mem}); err != nil {
		t.Fatal(err)
	}
	a.staging.busy = 1
	if over := a.staging.take(); over != nil {
		t.Fatal("taken from a commit")
	}
	a.endCommit(rpc.ID{}, &reservation{open: 1}, nil)
	if !gone {
		t.Error("the staging stays")
	}
}

// An engine that keeps a descriptor of its staging keeps none of its memory.
func TestFreedStagingIsEmpty(t *testing.T) {
	mem, err := shm.CreateStaging("kvtier-test", paging.UnitBytes)
	if err != nil {
		t.Fatal(err)
	}
	kept, err := syscall.Dup(mem.FD())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = syscall.Close(kept) }() // of memory
	mem.Bytes()[0] = 1
	blocks := func() int64 {
		var s syscall.Stat_t
		if err := syscall.Fstat(kept, &s); err != nil {
			t.Fatal(err)
		}
		return s.Blocks
	}
	if blocks() == 0 {
		t.Fatal("staging that was written to has no memory")
	}
	n := &node{aside: rpc.NewAccounts(nil, 0).Shares(0), ram: &watched{gone: func() {}}}
	n.freeStaging([]stagingExtent{{id: 1, mem: mem}})
	if got := blocks(); got != 0 {
		t.Errorf("%d blocks of memory are left", got)
	}
}
