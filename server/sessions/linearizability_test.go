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

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
)

// This file checks that session operations are linearizable. It defines a sequential model of a
// session and uses Porcupine to check the histories that history_test.go records. In the model, a
// block is a tag (a unique 4-byte number) and a chain is a string of tags.

// Sizes of a history.
const (
	historyNodes      = 4 // of which three vote
	historySessions   = 5
	clientsPerSession = 3
	checkTimeout      = 2 * time.Minute
)

// opKind is the type of an operation.
type opKind uint8

func (v opKind) String() string {
	return [...]string{"append", "open", "migrating open", "migrate to", "close", "read"}[v]
}

const (
	opAppend opKind = iota
	opOpen
	opOpenMigrate // an open that migrates the session
	opMigrate
	opClose
	opRead
)

// opInput is an operation's arguments.
type opInput struct {
	session int
	kind    opKind
	node    int
	first   int    // position of the first appended block
	blocks  string // the appended blocks, as tags
}

func (in opInput) String() string {
	if in.kind != opAppend {
		return fmt.Sprintf("%v node %d", in.kind, in.node)
	}
	return fmt.Sprintf("append at node %d from %d: %s", in.node, in.first, formatTags(in.blocks))
}

// formatTags shows the last tags of a chain.
func formatTags(blocks string) string {
	if n := len(blocks) - 6*tagBytes; n > 0 {
		return "... " + formatTags(blocks[n:])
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

func (state modelState) String() string {
	return fmt.Sprintf("{exists %v, owner %d, epoch %d (at least: %v), %d blocks: %s}", state.exists, state.owner,
		state.epoch, state.epochIsLowerBound, len(state.blocks)/tagBytes, formatTags(state.blocks))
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

// The model represents a block by a unique tag of tagBytes, and a chain by a string of tags.
const tagBytes = 4

// atEpoch returns the state with epoch e, and whether e is consistent with the state.
func (state modelState) atEpoch(e uint64) (modelState, bool) {
	if state.epochIsLowerBound && e >= state.epoch {
		state.epoch = e
		state.epochIsLowerBound = false
	}
	return state, state.epoch == e
}

// withOwner returns the state after an ownership change that keeps the given number of blocks.
func (state modelState) withOwner(to, blocks int) modelState {
	state.owner, state.epoch, state.blocks = to, state.epoch+1, state.blocks[:blocks*tagBytes]
	return state
}

// withBlocks returns the state after an append. grows reports whether it adds a block, and ok is
// false on divergence or a gap.
func (state modelState) withBlocks(first int, blocks string) (next modelState, grows, ok bool) {
	offset := first * tagBytes
	if !state.exists || offset > len(state.blocks) {
		return state, false, false
	}
	overlap := min(len(state.blocks)-offset, len(blocks))
	if state.blocks[offset:offset+overlap] != blocks[:overlap] {
		return state, false, false
	}
	next = state
	next.blocks += blocks[overlap:]
	return next, overlap < len(blocks), true
}

// step returns the possible states after an operation, or nil if its result is impossible. An
// operation with an unknown outcome yields both the old state and the new one.
func (state modelState) step(in opInput, out opOutput) (next []modelState) {
	n := len(state.blocks) / tagBytes
	switch in.kind {
	case opAppend:
		updated, grows, ok := state.withBlocks(in.first, in.blocks)
		switch {
		case !out.known && ok && grows:
			return []modelState{state, updated}
		case !out.known || (ok && !grows): // a former owner may acknowledge an append that adds nothing
			return []modelState{state}
		case ok && state.owner == in.node && out.blocks == len(updated.blocks)/tagBytes:
			if updated, ok = updated.atEpoch(out.epoch); ok {
				return []modelState{updated}
			}
		}
		return nil
	case opOpen, opOpenMigrate:
		// An open creates the session, takes it over, migrates it or leaves it unchanged. A new
		// session's epoch is higher than any earlier one of that name, by an unknown amount.
		created := modelState{exists: true, owner: in.node, epoch: state.epoch + 1, epochIsLowerBound: true}
		switch {
		case out.known && out.takenOver:
			if state.exists && state.owner != in.node && out.lost <= n && out.epoch > state.epoch {
				return []modelState{state.withOwner(in.node, n-out.lost)}
			}
			return nil
		case !state.exists && out.known && out.epoch > state.epoch:
			created, _ = created.atEpoch(out.epoch)
			return []modelState{created}
		case !state.exists: // a lagging replica may report an earlier session of the same name
			return []modelState{state, created}
		case state.exists && state.owner != in.node && (!out.known || in.kind == opOpenMigrate):
			return []modelState{state, state.withOwner(in.node, n)}
		}
		return []modelState{state}
	case opMigrate:
		// A migration can succeed only if the session exists and another node owns it.
		switch {
		case state.exists && state.owner != in.node && out.known:
			return []modelState{state.withOwner(in.node, n)}
		case state.exists && state.owner != in.node:
			return []modelState{state, state.withOwner(in.node, n)}
		case out.known:
			return nil
		}
		return []modelState{state}
	case opClose:
		closed := modelState{epoch: state.epoch, epochIsLowerBound: state.epochIsLowerBound}
		if out.known {
			return []modelState{closed}
		}
		return []modelState{state, closed}
	}

	// What remains is a read, which must match the state exactly.
	if out.exists != state.exists {
		return nil
	}
	if !state.exists {
		return []modelState{state}
	}
	updated, ok := state.atEpoch(out.epoch)
	if ok && state.owner == out.owner && out.blocks == n && (n == 0 || hashOf(state.blocks) == out.hash) {
		return []modelState{updated}
	}
	return nil
}

var hashCache sync.Map // memoizes hashOf

// hashOf returns the chain hash of the blocks with the given tags.
func hashOf(blocks string) [32]byte {
	if h, ok := hashCache.Load(blocks); ok {
		return h.([32]byte)
	}
	h := paging.NewSessionChain().Append(hashesOfTags(0, blocks), 0).Hash
	hashCache.Store(blocks, h)
	return h
}

// hashesOfTags returns the block hashes of tags that start at position first of a chain.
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

// ownershipModel checks each session's history separately against modelState.
var ownershipModel = porcupine.NondeterministicModel{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		parts := make([][]porcupine.Operation, historySessions)
		for _, op := range history {
			i := op.Input.(opInput).session
			parts[i] = append(parts[i], op)
		}
		return parts
	},
	Init: func() []any { return []any{modelState{}} },
	Step: func(state, input, output any) (next []any) {
		for _, state := range state.(modelState).step(input.(opInput), output.(opOutput)) {
			next = append(next, state)
		}
		return next
	},
}

// countViolations counts the sessions whose history is not linearizable.
func countViolations(t *testing.T, history []porcupine.Operation) (n int) {
	model := ownershipModel.ToModel()
	for i, part := range ownershipModel.Partition(history) {
		switch result, info := porcupine.CheckOperationsVerbose(model, part, checkTimeout); result {
		case porcupine.Illegal:
			n++
			t.Log(describeViolation(part, info))
		case porcupine.Unknown:
			t.Errorf("%d operations of session %d are not checked within %v", len(part), i, checkTimeout)
		}
	}
	return n
}

// describeViolation describes the point at which a history cannot be linearized.
func describeViolation(history []porcupine.Operation, info porcupine.LinearizationInfo) string {
	var longest []int
	for _, state := range info.PartialLinearizations()[history[0].Input.(opInput).session] {
		if len(state) > len(longest) {
			longest = state
		}
	}

	printOp := func(out *strings.Builder, i int) {
		op := history[i]
		fmt.Fprintf(out, "  client %d, %d to %d: %v: %v\n", op.ClientId, op.Call, op.Return, op.Input, op.Output)
	}

	ordered := map[int]bool{}
	out := &strings.Builder{}
	fmt.Fprintf(out, "session %d: %d of %d operations can be ordered; the last of them:\n",
		history[0].Input.(opInput).session, len(longest), len(history))
	states := []modelState{{}}
	for k, i := range longest {
		ordered[i] = true
		var next []modelState
		for _, state := range states {
			next = append(next, state.step(history[i].Input.(opInput), history[i].Output.(opOutput))...)
		}
		states = next[:min(len(next), 4)]
		if k >= len(longest)-8 {
			printOp(out, i)
		}
	}

	fmt.Fprintf(out, "possible states after them: %v; the next operations:\n", states)
	var rest []int
	for i := range history {
		if !ordered[i] {
			rest = append(rest, i)
		}
	}

	slices.SortFunc(rest, func(a, b int) int { return cmp.Compare(history[a].Return, history[b].Return) })
	for _, i := range rest[:min(len(rest), 8)] {
		printOp(out, i)
	}
	return out.String()
}

// Session operations stay linearizable under crashes, partitions and hung disks: one owner per
// epoch, no acknowledged append lost, no rejected append applied.
func TestOwnershipIsLinearizable(t *testing.T) {
	t.Parallel()
	first, _ := clustertest.Seeds(1, 1)
	operations := 2000
	if testutil.Short() {
		operations = 300
	} else if os.Getenv("KVTIER_TORTURE") != "" {
		operations = 10_000
	}

	history := recordHistory(t, first, operations)
	t.Logf("%d operations", len(history))
	if n := countViolations(t, history); n != 0 {
		t.Errorf("seed %d: %d of %d sessions are not linearizable", first, n, historySessions)
	}
}

// Many short histories, each with its own seed and faults, are linearizable.
func TestRandomSessions(t *testing.T) {
	t.Parallel()
	first, rounds := clustertest.Seeds(2, 20)
	for seed := first; seed < first+uint64(rounds); seed++ {
		if n := countViolations(t, recordHistory(t, seed, 120)); n != 0 {
			t.Errorf("seed %d: %d of %d sessions are not linearizable", seed, n, historySessions)
		}
		if t.Failed() {
			return
		}
	}
}

// The checker rejects known-bad histories.
func TestViolationsAreFound(t *testing.T) {
	// op returns a successful operation that starts at logical time call and finishes at ret.
	op := func(call, ret int64, in opInput, out opOutput) porcupine.Operation {
		out.known = true
		return porcupine.Operation{Input: in, Output: out, Call: call, Return: ret}
	}

	tags := func(s string) string { return strings.Repeat("\x00", 3) + s }
	open := op(1, 2, opInput{kind: opOpen}, opOutput{epoch: 1})
	add := op(3, 4, opInput{kind: opAppend, blocks: tags("a")}, opOutput{blocks: 1, epoch: 1})
	move := op(5, 6, opInput{kind: opMigrate, node: 1}, opOutput{})

	// read returns a read that starts at logical time call and sees the given owner, epoch and
	// chain.
	read := func(call int64, owner int, epoch uint64, blocks string) porcupine.Operation {
		return op(call, call+1, opInput{kind: opRead},
			opOutput{exists: true, owner: owner, epoch: epoch, blocks: len(blocks) / tagBytes, hash: hashOf(blocks)})
	}

	for name, c := range map[string]struct {
		want int // violations
		ops  []porcupine.Operation
	}{
		"valid history": {0, []porcupine.Operation{open, add, move, read(7, 1, 2, tags("a"))}},
		"lost append":   {1, []porcupine.Operation{open, add, move, read(7, 1, 2, "")}},
		"two owners": {1,
			[]porcupine.Operation{open, add, move,
				op(7, 8, opInput{kind: opAppend, first: 1, blocks: tags("b")}, opOutput{blocks: 2, epoch: 1})}},
		"reused epoch":            {1, []porcupine.Operation{open, add, move, read(7, 1, 1, tags("a"))}},
		"rejected append applied": {1, []porcupine.Operation{open, add, read(7, 0, 1, tags("a")+tags("b"))}},
		"wrong block":             {1, []porcupine.Operation{open, add, read(7, 0, 1, tags("b"))}},
	} {
		if got := countViolations(t, c.ops); got != c.want {
			t.Errorf("%s: %d violations, want %d", name, got, c.want)
		}
	}
}
