package migrate

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// cluster models a directory that delays, duplicates and drops proposals, two nodes with sets of
// blocks, and a source that can crash at any time.
type cluster struct {
	t    *testing.T
	rng  *rand.Rand
	seed uint64
	now  time.Time

	record    Record // the directory's record of the session
	owners    map[ids.Epoch]ids.NodeID
	inFlight  []Action // proposals that are not in the log yet
	hasQuorum bool
	sourceUp  bool
	targetUp  bool

	chainBlocks  int          // blocks of the session
	onTarget     map[int]bool // blocks that the target has
	runningQuery *Action      // the running Query, or nil
	blocksToCopy []int        // blocks of the running copy
	runningCopy  Action       // the running Copy

	m              Machine
	running        bool // the source is running m
	sentBlocks     int  // blocks that were sent
	dropsResponses bool // responses to proposals may be lost
}

const blockBytes = 1000

// execute starts the machine's actions. It fails the test on a commit before the copy is complete.
func (c *cluster) execute(actions []Action) {
	for _, a := range actions {
		switch a.Kind {
		case Prepare, Freeze, Commit, Abort:
			if a.Kind == Commit && c.missingBlocks() != nil {
				c.t.Fatalf("seed %d: a commit while the target lacks %v", c.seed, c.missingBlocks())
			}
			c.inFlight = append(c.inFlight, a)
		case Query:
			c.runningQuery = &a
		case Copy:
			c.runningCopy, c.blocksToCopy = a, c.missingBlocks()
		case Stop, Release:
			c.runningQuery = nil
			c.blocksToCopy = nil
			c.runningCopy = Action{}
		}
	}
}

// missingBlocks returns the blocks that the target does not have.
func (c *cluster) missingBlocks() (out []int) {
	for b := range c.chainBlocks {
		if !c.onTarget[b] {
			out = append(out, b)
		}
	}
	return out
}

// deliverEvent delivers an event to the machine if its node is running.
func (c *cluster) deliverEvent(e Event) {
	if c.running {
		e.Now = c.now
		c.execute(c.m.Step(e))
	}
}

// applyProposal models the directory's state machine.
func (c *cluster) applyProposal(a Action) {
	rec := &c.record
	accepted := a.Epoch == rec.Epoch && rec.Owner == nodeA
	switch {
	case !accepted:
	case a.Kind == Prepare && (rec.Phase == Active || (rec.Phase == Migrating && rec.MigrationID == a.MigrationID)):
		rec.Phase = Migrating
		rec.MigrationID = a.MigrationID
		rec.Target = a.Target
	case a.Kind == Freeze && rec.Phase >= Migrating && rec.MigrationID == a.MigrationID:
		rec.Phase = Frozen
	case a.Kind == Commit && rec.Phase == Frozen && rec.MigrationID == a.MigrationID:
		*rec = Record{Phase: Active, Owner: rec.Target, Epoch: rec.Epoch + 1}
	case a.Kind == Abort && (rec.Phase == Active || rec.MigrationID == a.MigrationID):
		*rec = Record{Phase: Active, Owner: rec.Owner, Epoch: rec.Epoch}
	default:
		accepted = false
	}

	if previous, seen := c.owners[rec.Epoch]; seen && previous != rec.Owner {
		c.t.Fatalf("seed %d: two owners at epoch %d", c.seed, rec.Epoch)
	}

	c.owners[rec.Epoch] = rec.Owner
	switch {
	case c.dropsResponses && c.rng.IntN(2) == 0: // the response is lost
		c.deliverEvent(Event{Kind: OutcomeUnknown, Proposal: a.Kind})
	case !accepted:
		c.deliverEvent(Event{Kind: Refused, Proposal: a.Kind, Text: "by the directory"})
	}
	c.deliverEvent(Event{Kind: Recorded, Record: *rec})
}

// restartSource simulates the source's recovery.
func (c *cluster) restartSource() {
	m, actions, ok := Resume(c.record, nodeA, Limits{}, c.now)
	c.m = m
	c.running = ok
	c.runningQuery = nil
	c.blocksToCopy = nil
	c.runningCopy = Action{}
	c.execute(actions)
}

// Values for the faults parameter of randomStep.
const withFaults, withoutFaults = true, false

// randomStep performs one random step, optionally with faults.
func (c *cluster) randomStep(faults bool) {
	r := c.rng
	c.now = c.now.Add(time.Duration(r.IntN(40)) * time.Millisecond)
	switch n := r.IntN(12); {
	case n < 3 && c.hasQuorum && len(c.inFlight) > 0: // the directory receives a proposal
		k := r.IntN(len(c.inFlight))
		a := c.inFlight[k]
		if !faults || r.IntN(4) > 0 { // otherwise it is delivered twice
			c.inFlight = append(c.inFlight[:k], c.inFlight[k+1:]...)
		}
		if !faults || r.IntN(8) > 0 { // else it is lost
			c.applyProposal(a)
		}
	case n < 5 && c.runningQuery != nil: // the running query ends
		a := *c.runningQuery
		c.runningQuery = nil
		if !c.targetUp {
			c.deliverEvent(Event{Kind: Failed, Number: a.Number, Failure: Unreachable})
			return
		}
		missingBlocks := len(c.missingBlocks())
		c.deliverEvent(
			Event{Kind: QueryResult, Number: a.Number, Blocks: missingBlocks, Bytes: int64(missingBlocks) * blockBytes},
		)
	case n < 8 && len(c.blocksToCopy) > 0 && c.targetUp: // the running copy delivers up to 20 blocks
		for range min(20, len(c.blocksToCopy)) {
			c.onTarget[c.blocksToCopy[0]] = true
			c.blocksToCopy = c.blocksToCopy[1:]
			c.sentBlocks++
		}
		if len(c.blocksToCopy) == 0 {
			a := c.runningCopy
			sent := int64(c.sentBlocks) * blockBytes
			c.deliverEvent(Event{Kind: Copied, Number: a.Number, Bytes: sent - c.m.progress.SentBytes})
		}
	case n == 8 && c.record.Phase != Frozen && c.record.Owner == nodeA && c.sourceUp && c.hasQuorum:
		c.chainBlocks++ // the engine appends a block and the append commits
	case n == 9 && faults:
		c.injectFault()
	default:
		// Time passes. As package sessions does, first cancel a migration that the record reflects
		// but that no machine is running.
		otherMigration := c.running && c.record.MigrationID != c.m.id
		noMachine := c.sourceUp && !c.running && c.record.Owner == nodeA
		if c.record.Phase >= Migrating && (otherMigration || noMachine) {
			c.restartSource()
			c.deliverEvent(Event{Kind: Cancel, Text: "orphaned"})
		}
		if c.running && c.m.state.Ended() {
			c.running = false
		}
		c.deliverEvent(Event{Kind: Tick})
	}
}

// injectFault starts or ends one random fault.
func (c *cluster) injectFault() {
	switch c.rng.IntN(8) {
	case 0: // the source is killed
		c.sourceUp = false
		c.running = false
		c.runningQuery = nil
		c.blocksToCopy = nil
	case 1: // the source restarts
		if !c.sourceUp {
			c.sourceUp = true
			c.restartSource()
		}
	case 2: // the target fails or recovers
		c.targetUp = !c.targetUp
		if !c.targetUp && c.rng.IntN(2) == 0 {
			c.deliverEvent(Event{Kind: TargetIneligible, Text: "is down"})
		}
	case 3: // leader failure: proposals in flight may or may not survive
		c.hasQuorum = !c.hasQuorum
	case 4: // an operator may cancel the migration
		if c.rng.IntN(4) == 0 {
			c.deliverEvent(Event{Kind: Cancel, Text: "by an operator"})
		}
	case 5: // another node takes over from a dead owner
		if !c.sourceUp && c.hasQuorum && ShouldTakeOver(c.record, nodeB, true) {
			c.record = Record{Phase: Active, Owner: nodeB, Epoch: c.record.Epoch + 1}
			c.owners[c.record.Epoch] = nodeB
		}
	case 6: // a delayed response
		c.deliverEvent(Event{
			Kind:    []EventKind{QueryResult, Copied, Failed}[c.rng.IntN(3)],
			Number:  c.m.workNumber - 1,
			Failure: NoSpace,
		})
	case 7: // the network starts or stops losing responses
		c.dropsResponses = !c.dropsResponses
	}
}

// newCluster starts migrating a session of 200 blocks from node A to node B, which has about a
// third of them.
func newCluster(t *testing.T, seed uint64) *cluster {
	c := &cluster{
		t:           t,
		seed:        seed,
		rng:         rand.New(rand.NewPCG(seed, 3)),
		now:         start,
		hasQuorum:   true,
		sourceUp:    true,
		targetUp:    true,
		owners:      map[ids.Epoch]ids.NodeID{1: nodeA},
		onTarget:    map[int]bool{},
		chainBlocks: 200,
		running:     true,
	}

	c.record = Record{Phase: Active, Owner: nodeA, Epoch: 1}
	for b := range c.chainBlocks {
		c.onTarget[b] = c.rng.IntN(3) == 0 // shared with others, or from an earlier migration
	}

	var actions []Action
	c.m, actions = Start(ids.MigrationID{1}, c.record, nodeB, Limits{}, c.now)
	c.execute(actions)
	return c
}

// Under any faults, each epoch has one owner and no commit precedes a complete copy. Once the
// faults stop, the session becomes active on the source or the target in bounded time.
func TestRandomMigrations(t *testing.T) {
	finalOwners := map[ids.NodeID]int{}
	for seed := range uint64(3000) {
		c := newCluster(t, seed)
		for range c.rng.IntN(300) {
			c.randomStep(withFaults)
		}

		// End all faults and let the migration settle.
		c.hasQuorum = true
		c.targetUp = true
		c.dropsResponses = false
		if !c.sourceUp {
			c.sourceUp = true
			c.restartSource()
		}

		steps := 0
		for ; steps < 6000 && (c.running || len(c.inFlight) > 0 || c.record.Phase != Active); steps++ {
			c.randomStep(withoutFaults)
		}

		rec := c.record
		stayed := rec.Owner == nodeA && rec.Epoch == 1
		moved := rec.Owner == nodeB && rec.Epoch == 2
		if rec.Phase != Active || c.running || (!stayed && !moved) {
			t.Fatalf("seed %d: after %d steps without a fault: %+v, machine %v", seed, steps, rec, c.m.Progress())
		}
		finalOwners[rec.Owner]++
	}

	if finalOwners[nodeA] < 300 || finalOwners[nodeB] < 300 {
		t.Errorf("outcomes %v do not cover both success and abort", finalOwners)
	}
}

// Without faults, each byte that the target lacks is sent once.
func TestRandomMigrationsSendOnce(t *testing.T) {
	completed := 0
	for seed := range uint64(300) {
		c := newCluster(t, seed)
		missingBlocks := len(c.missingBlocks())
		initialBlocks := c.chainBlocks
		for steps := 0; c.running && steps < 5000; steps++ {
			c.randomStep(withoutFaults)
		}

		p := c.m.Progress()
		missingBlocks += c.chainBlocks - initialBlocks
		sentOnce := c.sentBlocks == missingBlocks && p.SentBytes == int64(missingBlocks)*blockBytes
		if p.State == Done && (!sentOnce || p.MissingBytes != p.SentBytes) {
			t.Errorf("seed %d: %d blocks were missing, %d were sent; %+v", seed, missingBlocks, c.sentBlocks, p)
		}
		if p.State != Done && p.State != Aborted {
			t.Fatalf("seed %d: got %+v, want Done or Aborted", seed, p)
		}

		if p.State == Done {
			completed++
		}
	}

	if completed < 200 {
		t.Errorf("only %d of 300 fault-free migrations completed, want at least 200", completed)
	}
}
