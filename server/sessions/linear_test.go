package sessions

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/cluster/clustertest"

	"github.com/anishathalye/porcupine"

	"github.com/kvtier/kvtier/paging"
)

// Sizes of a history.
const (
	linearNodes    = 4 // of which three vote
	linearSessions = 5
	linearClients  = 3 // of each session
	linearWithin   = 2 * time.Minute
)

// verb is what one call asks for.
type verb uint8

func (v verb) String() string {
	return [...]string{"append", "open", "bring", "move to", "close", "read"}[v]
}

const (
	appends verb = iota
	opens
	brings // opens here what is elsewhere
	migrates
	closes
	reads
)

// ask is one call of a history: at which node, or to which, and which blocks.
type ask struct {
	session int
	verb    verb
	node    int
	first   int
	blocks  string // one tag of tagBytes each
}

func (q ask) String() string {
	if q.verb != appends {
		return fmt.Sprintf("%v node %d", q.verb, q.node)
	}
	return fmt.Sprintf("append at node %d from %d: %s", q.node, q.first, tagged(q.blocks))
}

// tagged shows the last tags of a chain.
func tagged(blocks string) string {
	if n := len(blocks) - 6*tagBytes; n > 0 {
		return "... " + tagged(blocks[n:])
	}
	var tags []uint32
	for b := []byte(blocks); len(b) >= tagBytes; b = b[tagBytes:] {
		tags = append(tags, binary.BigEndian.Uint32(b))
	}
	return fmt.Sprint(tags)
}

func (a told) String() string {
	switch {
	case !a.sure:
		return "not known"
	case a.exists:
		return fmt.Sprintf("owner %d, epoch %d, %d blocks, hash %x", a.owner, a.epoch, a.blocks, a.hash[:3])
	}
	return fmt.Sprintf("epoch %d, %d blocks (taken over: %v, lost %d)", a.epoch, a.blocks, a.takenOver, a.lost)
}

func (o owned) String() string {
	return fmt.Sprintf("{exists %v, owner %d, epoch %d (at least: %v), %d blocks: %s}", o.exists, o.owner, o.epoch, o.least, len(o.blocks)/tagBytes, tagged(o.blocks))
}

// told is how a call ended. Where sure is not set, what was asked may have been done by
// the time that the call is said to have ended, or not.
type told struct {
	sure         bool
	blocks, lost int
	epoch        uint64
	takenOver    bool
	exists       bool // of reads, as the rest
	owner        int
	hash         [32]byte
}

// owned is a session as one that looks at it alone would see it.
type owned struct {
	exists bool
	owner  int
	epoch  uint64
	least  bool // epoch is a lower bound: nobody was told it
	blocks string
}

const tagBytes = 4

// at is o if its epoch can be e.
func (o owned) at(e uint64) (owned, bool) {
	if o.least && e >= o.epoch {
		o.epoch, o.least = e, false
	}
	return o, o.epoch == e
}

// passed is o with another owner, and what it keeps of its chain.
func (o owned) passed(to, blocks int) owned {
	o.owner, o.epoch, o.blocks = to, o.epoch+1, o.blocks[:blocks*tagBytes]
	return o
}

// with is o with blocks from position first on; false: it is another chain, or has a gap.
func (o owned) with(first int, blocks string) (next owned, fresh, ok bool) {
	at := first * tagBytes
	if !o.exists || at > len(o.blocks) {
		return o, false, false
	}
	both := min(len(o.blocks)-at, len(blocks))
	if o.blocks[at:at+both] != blocks[:both] {
		return o, false, false
	}
	next = o
	next.blocks += blocks[both:]
	return next, both < len(blocks), true
}

// step lists what a session can be after a call.
func (o owned) step(q ask, a told) (next []owned) {
	n := len(o.blocks) / tagBytes
	switch q.verb {
	case appends:
		x, fresh, ok := o.with(q.first, q.blocks)
		switch {
		case !a.sure && ok && fresh:
			return []owned{o, x}
		case !a.sure || ok && !fresh: // of what is there already a former owner may tell
			return []owned{o}
		case ok && o.owner == q.node && a.blocks == len(x.blocks)/tagBytes:
			if x, ok = x.at(a.epoch); ok {
				return []owned{x}
			}
		}
		return nil
	case opens, brings:
		created := owned{exists: true, owner: q.node, epoch: o.epoch + 1, least: true}
		switch {
		case a.sure && a.takenOver:
			if o.exists && o.owner != q.node && a.lost <= n && a.epoch > o.epoch {
				return []owned{o.passed(q.node, n-a.lost)}
			}
			return nil
		case !o.exists && a.sure && a.epoch > o.epoch:
			created, _ = created.at(a.epoch)
			return []owned{created}
		case !o.exists: // a replica that is behind may tell of an older one instead of what it has just opened
			return []owned{o, created}
		case o.exists && o.owner != q.node && (!a.sure || q.verb == brings):
			return []owned{o, o.passed(q.node, n)}
		}
		return []owned{o}
	case migrates:
		switch {
		case o.exists && o.owner != q.node && a.sure:
			return []owned{o.passed(q.node, n)}
		case o.exists && o.owner != q.node:
			return []owned{o, o.passed(q.node, n)}
		case a.sure:
			return nil
		}
		return []owned{o}
	case closes:
		gone := owned{epoch: o.epoch, least: o.least}
		if a.sure {
			return []owned{gone}
		}
		return []owned{o, gone}
	}
	if a.exists != o.exists {
		return nil
	}
	if !o.exists {
		return []owned{o}
	}
	if x, ok := o.at(a.epoch); ok && o.owner == a.owner && a.blocks == n && (n == 0 || hashOf(o.blocks) == a.hash) {
		return []owned{x}
	}
	return nil
}

var hashes sync.Map // chains to their running hashes: the checker asks again and again

func hashOf(blocks string) [32]byte {
	if h, ok := hashes.Load(blocks); ok {
		return h.([32]byte)
	}
	h := paging.NewSessionChain().Append(namesOfTags(0, blocks), 0).Hash
	hashes.Store(blocks, h)
	return h
}

func namesOfTags(first int, blocks string) (names []paging.BlockHash) {
	for i := 0; i < len(blocks); i += tagBytes {
		names = append(names, chain(int(binary.BigEndian.Uint32([]byte(blocks[i:i+tagBytes]))), first+i/tagBytes, 1)[0])
	}
	return names
}

// tagsOf is the inverse of namesOfTags.
func tagsOf(names []paging.BlockHash) string {
	b := make([]byte, 0, tagBytes*len(names))
	for i := range names {
		b = binary.BigEndian.AppendUint32(b, uint32(binary.LittleEndian.Uint64(names[i][:])>>32))
	}
	return string(b)
}

var ownership = porcupine.NondeterministicModel{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		parts := make([][]porcupine.Operation, linearSessions)
		for _, op := range history {
			i := op.Input.(ask).session
			parts[i] = append(parts[i], op)
		}
		return parts
	},
	Init: func() []any { return []any{owned{}} },
	Step: func(state, input, output any) (next []any) {
		for _, o := range state.(owned).step(input.(ask), output.(told)) {
			next = append(next, o)
		}
		return next
	},
}

// violations counts the sessions whose history is not linearizable.
func violations(t *testing.T, history []porcupine.Operation) (n int) {
	model := ownership.ToModel()
	for i, part := range ownership.Partition(history) {
		switch result, info := porcupine.CheckOperationsVerbose(model, part, linearWithin); result {
		case porcupine.Illegal:
			n++
			t.Log(stuckAt(part, info))
		case porcupine.Unknown:
			t.Errorf("%d operations of session %d are not checked within %v", len(part), i, linearWithin)
		}
	}
	return n
}

// stuckAt shows where a history of one session cannot go on.
func stuckAt(history []porcupine.Operation, info porcupine.LinearizationInfo) string {
	var best []int
	for _, l := range info.PartialLinearizations()[history[0].Input.(ask).session] {
		if len(l) > len(best) {
			best = l
		}
	}
	show := func(out *strings.Builder, i int) {
		op := history[i]
		fmt.Fprintf(out, "  client %d, %d to %d: %v: %v\n", op.ClientId, op.Call, op.Return, op.Input, op.Output)
	}
	in := map[int]bool{}
	out := &strings.Builder{}
	fmt.Fprintf(out, "session %d: %d of %d operations can be ordered; the last:\n", history[0].Input.(ask).session, len(best), len(history))
	states := []owned{{}}
	for k, i := range best {
		in[i] = true
		var next []owned
		for _, o := range states {
			next = append(next, o.step(history[i].Input.(ask), history[i].Output.(told))...)
		}
		states = next[:min(len(next), 4)]
		if k >= len(best)-8 {
			show(out, i)
		}
	}
	fmt.Fprintf(out, "leaves %v; the next:\n", states)
	var rest []int
	for i := range history {
		if !in[i] {
			rest = append(rest, i)
		}
	}
	slices.SortFunc(rest, func(a, b int) int { return cmp.Compare(history[a].Return, history[b].Return) })
	for _, i := range rest[:min(len(rest), 8)] {
		show(out, i)
	}
	return out.String()
}

// Sessions behave as if calls came one after another, while nodes are killed, links are
// cut and disks hang: one owner at each epoch, nothing that was acknowledged is lost,
// nothing that was refused is there.
func TestOwnershipIsLinearizable(t *testing.T) {
	first, _ := clustertest.Seeds(1, 1)
	operations := 2000
	if os.Getenv("KVTIER_TORTURE") != "" {
		operations = 10_000
	}
	history := linearHistory(t, first, operations)
	t.Logf("%d operations", len(history))
	if n := violations(t, history); n != 0 {
		t.Errorf("seed %d: %d of %d sessions are not linearizable", first, n, linearSessions)
	}
}

// Many short lives, each with other troubles.
func TestRandomSessions(t *testing.T) {
	first, rounds := clustertest.Seeds(2, 20)
	for seed := first; seed < first+uint64(rounds); seed++ {
		if n := violations(t, linearHistory(t, seed, 120)); n != 0 {
			t.Errorf("seed %d: %d of %d sessions are not linearizable", seed, n, linearSessions)
		}
		if t.Failed() {
			return
		}
	}
}

// The checker finds what it is there to find.
func TestViolationsAreFound(t *testing.T) {
	op := func(call, ret int64, q ask, a told) porcupine.Operation {
		a.sure = true
		return porcupine.Operation{Input: q, Output: a, Call: call, Return: ret}
	}
	tags := func(s string) string { return strings.Repeat("\x00", 3) + s }
	open := op(1, 2, ask{verb: opens}, told{epoch: 1})
	add := op(3, 4, ask{verb: appends, blocks: tags("a")}, told{blocks: 1, epoch: 1})
	move := op(5, 6, ask{verb: migrates, node: 1}, told{})
	read := func(call int64, owner int, epoch uint64, blocks string) porcupine.Operation {
		return op(call, call+1, ask{verb: reads}, told{exists: true, owner: owner, epoch: epoch, blocks: len(blocks) / tagBytes, hash: hashOf(blocks)})
	}
	for name, c := range map[string]struct {
		want int
		ops  []porcupine.Operation
	}{
		"right":                     {0, []porcupine.Operation{open, add, move, read(7, 1, 2, tags("a"))}},
		"an append is lost":         {1, []porcupine.Operation{open, add, move, read(7, 1, 2, "")}},
		"two owners":                {1, []porcupine.Operation{open, add, move, op(7, 8, ask{verb: appends, first: 1, blocks: tags("b")}, told{blocks: 2, epoch: 1})}},
		"an epoch again":            {1, []porcupine.Operation{open, add, move, read(7, 1, 1, tags("a"))}},
		"a refused append is there": {1, []porcupine.Operation{open, add, read(7, 0, 1, tags("a")+tags("b"))}},
		"another block":             {1, []porcupine.Operation{open, add, read(7, 0, 1, tags("b"))}},
	} {
		if got := violations(t, c.ops); got != c.want {
			t.Errorf("%s: %d violations, want %d", name, got, c.want)
		}
	}
}
