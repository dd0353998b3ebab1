package sessions

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/migrate"
)

// Calls grow while they are answered soon and shrink when they are not, within bounds, and
// the calls of a move have each lacking block once, in order, none more than it may.
func TestCallsOfACopy(t *testing.T) {
	bytes := int64(pushFirst)
	for range 10 {
		bytes = nextPush(bytes, time.Millisecond)
	}
	if bytes != pushMost {
		t.Errorf("after ten fast calls: %d bytes", bytes)
	}
	if same := nextPush(bytes, time.Second); same != bytes {
		t.Errorf("after a second: %d bytes", same)
	}
	for range 100 {
		bytes = nextPush(bytes, time.Minute)
	}
	if bytes != 1 {
		t.Errorf("after a hundred slow calls: %d bytes", bytes)
	}

	ns := &paging.Namespace{Layout: paging.Layout{Parts: []paging.Part{{PageBytes: 100}, {PageBytes: 10}}}}
	l := &lack{blocks: make([]cluster.Block, 9), parts: []paging.PartSet{1, 1, 1, 0, 3, 3, 1, 1, 1}, rows: []int{0, 1, 2, 4, 5, 6, 7, 8}}
	for i := range l.blocks {
		l.blocks[i].Position = uint32(i)
	}
	var next int
	var sizes []int64
	for rows := l.rows; len(rows) > 0; {
		var b batch
		b, rows = l.cut(ns, rows, 220)
		for _, x := range b.blocks {
			if int(x.Position) != l.rows[next] || l.parts[x.Position] != b.parts {
				t.Errorf("block %d with parts %x, want block %d", x.Position, b.parts, l.rows[next])
			}
			next++
		}
		sizes = append(sizes, b.bytes)
	}
	if next != len(l.rows) || len(sizes) != 5 || sizes[0] != 200 || sizes[1] != 100 || sizes[2] != 220 {
		t.Errorf("%d blocks in calls of %v bytes", next, sizes)
	}
	if b, rest := l.cut(ns, l.rows, 1); len(b.blocks) != 1 || len(rest) != len(l.rows)-1 {
		t.Errorf("a call that has no room for one block has %d", len(b.blocks))
	}
}

// Forks that move at the same moment bring the blocks that they share once, and say so:
// together they sent what went to the target.
func TestForksMoveTogether(t *testing.T) {
	inWorld(t, 2, nil, func(t *testing.T, w *world) {
		a, b := w.Nodes[0], w.Nodes[1]
		w.Net.SetDelay(a.Index, b.Index, 5*time.Millisecond)
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 300)
		all := []string{"s", "f1", "f2", "f3"}
		for i, fork := range all[1:] {
			if _, err := a.m.Share(t.Context(), &kvtierv1.ShareSessionRequest{Tenant: "t", Session: "s", Fork: fork}); err != nil {
				t.Fatal(err)
			}
			a.grow(fork, 2+i, 300, 10)
		}
		for _, s := range all {
			a.begin(s, b, &kvtierv1.MigrateSessionRequest{})
		}
		var sent uint64
		for _, s := range all {
			p := a.endOfMove(s)
			if sent += p.GetSentBytes(); p.GetState() != migrate.Done.String() {
				t.Errorf("%s: %v", s, p)
			}
		}
		if sent != 330*pageBytes {
			t.Errorf("they sent %d pages, and 330 went", sent/pageBytes)
		}
	})
}
