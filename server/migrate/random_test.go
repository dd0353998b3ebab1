package migrate

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/placement"
)

// cluster models a directory that delays, duplicates and drops proposals, two nodes with sets of
// blocks, and a source that can crash at any time.
type cluster struct {
	t    *testing.T
	r    *rand.Rand
	seed uint64
	now  time.Time

	record   Record
	owners   map[placement.Epoch]placement.NodeID
	inFlight []Action // proposals that are not in the log yet
	quorum   bool
	sourceUp bool
	targetUp bool

	chain  int // blocks of the session
	has    map[int]bool
	query  *Action
	copies []int // blocks of the running copy
	copy   Action

	m              Machine
	running        bool
	moved          int // blocks that were sent
	dropsResponses bool
}

const blockBytes = 1000

func (c *cluster) do(actions []Action) {
	for _, a := range actions {
		switch a.Kind {
		case Prepare, Freeze, Commit, Abort:
			if a.Kind == Commit && c.missing() != nil {
				c.t.Fatalf("seed %d: a commit while the target lacks %v", c.seed, c.missing())
			}
			c.inFlight = append(c.inFlight, a)
		case Query:
			c.query = &a
		case Copy:
			c.copy, c.copies = a, c.missing()
		case Stop, Release:
			c.query = nil
			c.copies = nil
			c.copy = Action{}
		}
	}
}

func (c *cluster) missing() (out []int) {
	for b := range c.chain {
		if !c.has[b] {
			out = append(out, b)
		}
	}
	return out
}

// step delivers an event to the machine if its node is running.
func (c *cluster) step(e Event) {
	if c.running {
		e.Now = c.now
		c.do(c.m.Step(e))
	}
}

// apply models the directory's state machine.
func (c *cluster) apply(a Action) {
	x := &c.record
	legal := a.Epoch == x.Epoch && x.Owner == nodeA
	switch {
	case !legal:
	case a.Kind == Prepare && (x.Phase == Active || (x.Phase == Moving && x.Move == a.Move)):
		x.Phase = Moving
		x.Move = a.Move
		x.Target = a.Target
	case a.Kind == Freeze && x.Phase >= Moving && x.Move == a.Move:
		x.Phase = Frozen
	case a.Kind == Commit && x.Phase == Frozen && x.Move == a.Move:
		*x = Record{Phase: Active, Owner: x.Target, Epoch: x.Epoch + 1}
	case a.Kind == Abort && (x.Phase == Active || x.Move == a.Move):
		*x = Record{Phase: Active, Owner: x.Owner, Epoch: x.Epoch}
	default:
		legal = false
	}

	if previous, seen := c.owners[x.Epoch]; seen && previous != x.Owner {
		c.t.Fatalf("seed %d: two owners at epoch %d", c.seed, x.Epoch)
	}

	c.owners[x.Epoch] = x.Owner
	switch {
	case c.dropsResponses && c.r.IntN(2) == 0: // the response is lost
		c.step(Event{Kind: OutcomeUnknown, Proposal: a.Kind})
	case !legal:
		c.step(Event{Kind: Refused, Proposal: a.Kind, Text: "by the directory"})
	}
	c.step(Event{Kind: Recorded, Record: *x})
}

// restart simulates the source's recovery.
func (c *cluster) restart() {
	m, actions, ok := Resume(c.record, nodeA, Limits{}, c.now)
	c.m = m
	c.running = ok
	c.query = nil
	c.copies = nil
	c.copy = Action{}
	c.do(actions)
}

// Values for the faults parameter of randomStep.
const withFaults, withoutFaults = true, false

// randomStep performs one random step, optionally with faults.
func (c *cluster) randomStep(faults bool) {
	r := c.r
	c.now = c.now.Add(time.Duration(r.IntN(40)) * time.Millisecond)
	switch n := r.IntN(12); {
	case n < 3 && c.quorum && len(c.inFlight) > 0:
		k := r.IntN(len(c.inFlight))
		a := c.inFlight[k]
		if !faults || r.IntN(4) > 0 { // otherwise it is delivered twice
			c.inFlight = append(c.inFlight[:k], c.inFlight[k+1:]...)
		}
		if !faults || r.IntN(8) > 0 { // else it is lost
			c.apply(a)
		}
	case n < 5 && c.query != nil:
		a := *c.query
		c.query = nil
		if !c.targetUp {
			c.step(Event{Kind: Failed, Number: a.Number, Failure: Unreachable})
			return
		}
		missingBlocks := len(c.missing())
		c.step(
			Event{Kind: QueryResult, Number: a.Number, Blocks: missingBlocks, Bytes: int64(missingBlocks) * blockBytes},
		)
	case n < 8 && len(c.copies) > 0 && c.targetUp:
		for range min(20, len(c.copies)) {
			c.has[c.copies[0]] = true
			c.copies = c.copies[1:]
			c.moved++
		}
		if len(c.copies) == 0 {
			a := c.copy
			sent := int64(c.moved) * blockBytes
			c.step(Event{Kind: Copied, Number: a.Number, Bytes: sent - c.m.progress.Sent})
		}
	case n == 8 && c.record.Phase != Frozen && c.record.Owner == nodeA && c.sourceUp && c.quorum:
		c.chain++ // the engine appends a block and the append commits
	case n == 9 && faults:
		c.injectFault()
	default:
		if (c.running && c.record.Phase >= Moving && c.record.Move != c.m.id) ||
			(c.sourceUp && !c.running && c.record.Phase >= Moving && c.record.Owner == nodeA) {
			c.restart()
			c.step(Event{Kind: Cancel, Text: "orphaned"})
		}
		if c.running && c.m.state.Ended() {
			c.running = false
		}
		c.step(Event{Kind: Tick})
	}
}

// injectFault starts or ends one random fault.
func (c *cluster) injectFault() {
	switch c.r.IntN(8) {
	case 0: // the source is killed
		c.sourceUp = false
		c.running = false
		c.query = nil
		c.copies = nil
	case 1:
		if !c.sourceUp {
			c.sourceUp = true
			c.restart()
		}
	case 2:
		c.targetUp = !c.targetUp
		if !c.targetUp && c.r.IntN(2) == 0 {
			c.step(Event{Kind: TargetUnfit, Text: "is down"})
		}
	case 3: // leader failure: proposals in flight may or may not survive
		c.quorum = !c.quorum
	case 4:
		if c.r.IntN(4) == 0 {
			c.step(Event{Kind: Cancel, Text: "by an operator"})
		}
	case 5: // another node takes over from a dead owner
		if !c.sourceUp && c.quorum && TakesOver(c.record, nodeB, true) {
			c.record = Record{Phase: Active, Owner: nodeB, Epoch: c.record.Epoch + 1}
			c.owners[c.record.Epoch] = nodeB
		}
	case 6: // a delayed response
		c.step(
			Event{Kind: []EventKind{QueryResult, Copied, Failed}[c.r.IntN(3)], Number: c.m.number - 1, Failure: NoRoom},
		)
	case 7:
		c.dropsResponses = !c.dropsResponses
	}
}

func newCluster(t *testing.T, seed uint64) *cluster {
	c := &cluster{
		t:        t,
		seed:     seed,
		r:        rand.New(rand.NewPCG(seed, 3)),
		now:      start,
		quorum:   true,
		sourceUp: true,
		targetUp: true,
		owners:   map[placement.Epoch]placement.NodeID{1: nodeA},
		has:      map[int]bool{},
		chain:    200,
		running:  true,
	}

	c.record = Record{Phase: Active, Owner: nodeA, Epoch: 1}
	for b := range c.chain {
		c.has[b] = c.r.IntN(3) == 0 // shared with others, or from an earlier migration
	}

	var actions []Action
	c.m, actions = Start(placement.MigrationID{1}, c.record, nodeB, Limits{}, c.now)
	c.do(actions)
	return c
}

// Under any faults, each epoch has one owner and no commit precedes a complete copy. Once the
// faults stop, the session becomes active on the source or the target in bounded time.
func TestRandomMigrations(t *testing.T) {
	finalOwners := map[placement.NodeID]int{}
	for seed := range uint64(3000) {
		c := newCluster(t, seed)
		for range c.r.IntN(300) {
			c.randomStep(withFaults)
		}

		// End all faults and let the migration settle.
		c.quorum = true
		c.targetUp = true
		c.dropsResponses = false
		if !c.sourceUp {
			c.sourceUp = true
			c.restart()
		}

		turns := 0
		for ; turns < 6000 && (c.running || len(c.inFlight) > 0 || c.record.Phase != Active); turns++ {
			c.randomStep(withoutFaults)
		}

		x := c.record
		stayed := x.Owner == nodeA && x.Epoch == 1
		moved := x.Owner == nodeB && x.Epoch == 2
		if x.Phase != Active || c.running || (!stayed && !moved) {
			t.Fatalf("seed %d: after %d turns without a fault: %+v, machine %v", seed, turns, x, c.m.Progress())
		}
		finalOwners[x.Owner]++
	}

	if finalOwners[nodeA] < 300 || finalOwners[nodeB] < 300 {
		t.Errorf("outcomes %v do not cover both success and abort", finalOwners)
	}
}

// Without a fault each byte that the target lacks is sent once.
func TestRandomMigrationsSendOnce(t *testing.T) {
	done := 0
	for seed := range uint64(300) {
		c := newCluster(t, seed)
		missing := len(c.missing())
		first := c.chain
		for turns := 0; c.running && turns < 5000; turns++ {
			c.randomStep(withoutFaults)
		}

		p := c.m.Progress()
		missing += c.chain - first
		if p.State == Done && (c.moved != missing || p.Sent != int64(missing)*blockBytes || p.Missing != p.Sent) {
			t.Errorf("seed %d: %d blocks were missing, %d were sent; %+v", seed, missing, c.moved, p)
		}
		if p.State != Done && p.State != Aborted {
			t.Fatalf("seed %d: got %+v, want Done or Aborted", seed, p)
		}

		if p.State == Done {
			done++
		}
	}

	if done < 200 {
		t.Errorf("only %d of 300 moves without a fault were done", done)
	}
}
