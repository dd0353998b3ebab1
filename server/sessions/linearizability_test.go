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

	"github.com/anishathalye/porcupine"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
)

// Sizes of a history.
const (
	linearNodes    = 4 // of which three vote
	linearSessions = 5
	linearClients  = 3 // per session
	checkTimeout   = 2 * time.Minute
)

// verb is the type of an operation.
type verb uint8

func (v verb) String() string {
	return [...]string{"append", "open", "migrating open", "move to", "close", "read"}[v]
}

const (
	opAppend verb = iota
	opOpen
	opOpenMigrate // an open that migrates the session
	opMigrate
	opClose
	opRead
)

// opInput is an operation's arguments.
type opInput struct {
	session int
	verb    verb
	node    int
	first   int
	blocks  string // one tag of tagBytes each
}

func (in opInput) String() string {
	if in.verb != opAppend {
		return fmt.Sprintf("%v node %d", in.verb, in.node)
	}
	return fmt.Sprintf("append at node %d from %d: %s", in.node, in.first, tagged(in.blocks))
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

func (out opOutput) String() string {
	switch {
	case !out.known:
		return "not known"
	case out.exists:
		return fmt.Sprintf("owner %d, epoch %d, %d blocks, hash %x", out.owner, out.epoch, out.blocks, out.hash[:3])
	}
	return fmt.Sprintf("epoch %d, %d blocks (taken over: %v, lost %d)", out.epoch, out.blocks, out.takenOver, out.lost)
}

func (o modelState) String() string {
	return fmt.Sprintf("{exists %v, owner %d, epoch %d (at least: %v), %d blocks: %s}",
		o.exists, o.owner, o.epoch, o.epochIsLowerBound, len(o.blocks)/tagBytes, tagged(o.blocks))
}

// opOutput is an operation's result. If known is false, it may or may not have taken effect.
type opOutput struct {
	known        bool
	blocks, lost int
	epoch        uint64
	takenOver    bool
	exists       bool // this and the following fields are set by reads
	owner        int
	hash         [32]byte
}

// modelState is the sequential model of a session.
type modelState struct {
	exists            bool
	owner             int
	epoch             uint64
	epochIsLowerBound bool // the epoch was not observed and is only a lower bound
	blocks            string
}

const tagBytes = 4

// atEpoch returns o with epoch e, if that is possible.
func (o modelState) atEpoch(e uint64) (modelState, bool) {
	if o.epochIsLowerBound && e >= o.epoch {
		o.epoch = e
		o.epochIsLowerBound = false
	}
	return o, o.epoch == e
}

// withOwner returns o after an ownership change that keeps the given number of blocks.
func (o modelState) withOwner(to, blocks int) modelState {
	o.owner, o.epoch, o.blocks = to, o.epoch+1, o.blocks[:blocks*tagBytes]
	return o
}

// withBlocks returns o after an append. ok is false on divergence or a gap.
func (o modelState) withBlocks(first int, blocks string) (next modelState, fresh, ok bool) {
	offset := first * tagBytes
	if !o.exists || offset > len(o.blocks) {
		return o, false, false
	}
	overlap := min(len(o.blocks)-offset, len(blocks))
	if o.blocks[offset:offset+overlap] != blocks[:overlap] {
		return o, false, false
	}
	next = o
	next.blocks += blocks[overlap:]
	return next, overlap < len(blocks), true
}

// step returns the possible states after an operation.
func (o modelState) step(in opInput, out opOutput) (next []modelState) {
	n := len(o.blocks) / tagBytes
	switch in.verb {
	case opAppend:
		x, fresh, ok := o.withBlocks(in.first, in.blocks)
		switch {
		case !out.known && ok && fresh:
			return []modelState{o, x}
		case !out.known || (ok && !fresh): // a former owner may acknowledge a pure repeat
			return []modelState{o}
		case ok && o.owner == in.node && out.blocks == len(x.blocks)/tagBytes:
			if x, ok = x.atEpoch(out.epoch); ok {
				return []modelState{x}
			}
		}
		return nil
	case opOpen, opOpenMigrate:
		created := modelState{exists: true, owner: in.node, epoch: o.epoch + 1, epochIsLowerBound: true}
		switch {
		case out.known && out.takenOver:
			if o.exists && o.owner != in.node && out.lost <= n && out.epoch > o.epoch {
				return []modelState{o.withOwner(in.node, n-out.lost)}
			}
			return nil
		case !o.exists && out.known && out.epoch > o.epoch:
			created, _ = created.atEpoch(out.epoch)
			return []modelState{created}
		case !o.exists: // a lagging replica may report an earlier session of the same name
			return []modelState{o, created}
		case o.exists && o.owner != in.node && (!out.known || in.verb == opOpenMigrate):
			return []modelState{o, o.withOwner(in.node, n)}
		}
		return []modelState{o}
	case opMigrate:
		switch {
		case o.exists && o.owner != in.node && out.known:
			return []modelState{o.withOwner(in.node, n)}
		case o.exists && o.owner != in.node:
			return []modelState{o, o.withOwner(in.node, n)}
		case out.known:
			return nil
		}
		return []modelState{o}
	case opClose:
		gone := modelState{epoch: o.epoch, epochIsLowerBound: o.epochIsLowerBound}
		if out.known {
			return []modelState{gone}
		}
		return []modelState{o, gone}
	}

	if out.exists != o.exists {
		return nil
	}
	if !o.exists {
		return []modelState{o}
	}
	x, ok := o.atEpoch(out.epoch)
	if ok && o.owner == out.owner && out.blocks == n &&
		(n == 0 || hashOf(o.blocks) == out.hash) {
		return []modelState{x}
	}
	return nil
}

var hashCache sync.Map // memoizes hashOf

func hashOf(blocks string) [32]byte {
	if h, ok := hashCache.Load(blocks); ok {
		return h.([32]byte)
	}
	h := paging.NewSessionChain().Append(hashesOfTags(0, blocks), 0).Hash
	hashCache.Store(blocks, h)
	return h
}

func hashesOfTags(first int, blocks string) (hashes []paging.BlockHash) {
	for i := 0; i < len(blocks); i += tagBytes {
		hashes = append(hashes,
			chain(int(binary.BigEndian.Uint32([]byte(blocks[i:i+tagBytes]))), first+i/tagBytes, 1)[0])
	}
	return hashes
}

// tagsOf is the inverse of hashesOfTags.
func tagsOf(hashes []paging.BlockHash) string {
	b := make([]byte, 0, tagBytes*len(hashes))
	for i := range hashes {
		b = binary.BigEndian.AppendUint32(b, uint32(binary.LittleEndian.Uint64(hashes[i][:])>>32))
	}
	return string(b)
}

var ownership = porcupine.NondeterministicModel{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		parts := make([][]porcupine.Operation, linearSessions)
		for _, op := range history {
			i := op.Input.(opInput).session
			parts[i] = append(parts[i], op)
		}
		return parts
	},
	Init: func() []any { return []any{modelState{}} },
	Step: func(state, input, output any) (next []any) {
		for _, o := range state.(modelState).step(input.(opInput), output.(opOutput)) {
			next = append(next, o)
		}
		return next
	},
}

// violations counts the sessions whose history is not linearizable.
func violations(t *testing.T, history []porcupine.Operation) (n int) {
	model := ownership.ToModel()
	for i, part := range ownership.Partition(history) {
		switch result, info := porcupine.CheckOperationsVerbose(model, part, checkTimeout); result {
		case porcupine.Illegal:
			n++
			t.Log(stuckAt(part, info))
		case porcupine.Unknown:
			t.Errorf("%d operations of session %d are not checked within %v", len(part), i, checkTimeout)
		}
	}
	return n
}

// stuckAt describes the point at which a history cannot be linearized.
func stuckAt(history []porcupine.Operation, info porcupine.LinearizationInfo) string {
	var best []int
	for _, state := range info.PartialLinearizations()[history[0].Input.(opInput).session] {
		if len(state) > len(best) {
			best = state
		}
	}

	show := func(out *strings.Builder, i int) {
		op := history[i]
		fmt.Fprintf(out, "  client %d, %d to %d: %v: %v\n", op.ClientId, op.Call, op.Return, op.Input, op.Output)
	}

	ordered := map[int]bool{}
	out := &strings.Builder{}
	fmt.Fprintf(out, "session %d: %d of %d operations can be ordered; the last:\n",
		history[0].Input.(opInput).session, len(best), len(history))
	states := []modelState{{}}
	for k, i := range best {
		ordered[i] = true
		var next []modelState
		for _, o := range states {
			next = append(next, o.step(history[i].Input.(opInput), history[i].Output.(opOutput))...)
		}
		states = next[:min(len(next), 4)]
		if k >= len(best)-8 {
			show(out, i)
		}
	}

	fmt.Fprintf(out, "leaves %v; the next:\n", states)
	var rest []int
	for i := range history {
		if !ordered[i] {
			rest = append(rest, i)
		}
	}

	slices.SortFunc(rest, func(a, b int) int { return cmp.Compare(history[a].Return, history[b].Return) })
	for _, i := range rest[:min(len(rest), 8)] {
		show(out, i)
	}
	return out.String()
}

// Session operations stay linearizable under crashes, partitions and hung disks: one owner per
// epoch, no acknowledged append lost, no rejected append applied.
func TestOwnershipIsLinearizable(t *testing.T) {
	t.Parallel()
	first, _ := clustertest.Seeds(1, 1)
	operations := 2000
	if testing.Short() {
		operations = 300
	} else if os.Getenv("KVTIER_TORTURE") != "" {
		operations = 10_000
	}

	history := linearHistory(t, first, operations)
	t.Logf("%d operations", len(history))
	if n := violations(t, history); n != 0 {
		t.Errorf("seed %d: %d of %d sessions are not linearizable", first, n, linearSessions)
	}
}

// Many short histories with different faults.
func TestRandomSessions(t *testing.T) {
	t.Parallel()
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

// The checker rejects known-bad histories.
func TestViolationsAreFound(t *testing.T) {
	op := func(call, ret int64, in opInput, out opOutput) porcupine.Operation {
		out.known = true
		return porcupine.Operation{Input: in, Output: out, Call: call, Return: ret}
	}

	tags := func(s string) string { return strings.Repeat("\x00", 3) + s }
	open := op(1, 2, opInput{verb: opOpen}, opOutput{epoch: 1})
	add := op(3, 4, opInput{verb: opAppend, blocks: tags("a")}, opOutput{blocks: 1, epoch: 1})
	move := op(5, 6, opInput{verb: opMigrate, node: 1}, opOutput{})
	read := func(call int64, owner int, epoch uint64, blocks string) porcupine.Operation {
		return op(call, call+1, opInput{verb: opRead},
			opOutput{exists: true, owner: owner, epoch: epoch, blocks: len(blocks) / tagBytes, hash: hashOf(blocks)})
	}

	for name, c := range map[string]struct {
		want int
		ops  []porcupine.Operation
	}{
		"valid history": {0, []porcupine.Operation{open, add, move, read(7, 1, 2, tags("a"))}},
		"lost append":   {1, []porcupine.Operation{open, add, move, read(7, 1, 2, "")}},
		"two owners": {1,
			[]porcupine.Operation{open, add, move,
				op(7, 8, opInput{verb: opAppend, first: 1, blocks: tags("b")}, opOutput{blocks: 2, epoch: 1})}},
		"reused epoch":            {1, []porcupine.Operation{open, add, move, read(7, 1, 1, tags("a"))}},
		"rejected append applied": {1, []porcupine.Operation{open, add, read(7, 0, 1, tags("a")+tags("b"))}},
		"wrong block":             {1, []porcupine.Operation{open, add, read(7, 0, 1, tags("b"))}},
	} {
		if got := violations(t, c.ops); got != c.want {
			t.Errorf("%s: %d violations, want %d", name, got, c.want)
		}
	}
}
