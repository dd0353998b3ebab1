//go:build simulation

package simulation

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

const randomScenario = "random"

// A scenario is a script of operations and faults, under the same checks as a random run. Any change to the code gives
// a seed another run, so a sequence that must stay tested belongs here. The seed still decides the details.
var scenarios = map[string]func(*world){
	randomScenario:           runRandom,
	"rolling-upgrade":        rollingUpgrade,
	"rolling-wipe":           rollingWipe,
	"wipe-drained":           wipeDrainedRepeatedly,
	"repeated-drain":         repeatDrainWithoutQuorum,
	"drain-after-restart":    drainAfterRestart,
	"drain-beside-shutdown":  drainBesideShutdown,
	"last-node-gets-a-peer":  addPeerDuringLastDrain,
	"drain-of-a-target":      drainTargetOfDrain,
	"drained-and-cut-off":    drainCutOffNode,
	"stopped-voter":          keepStoppedVoter,
	"last-node-of-the-pool":  drainLastNodeAfterScaleAway,
	"owner-becomes-voter":    makeOwnerDirectoryOnly,
	"overlapping-drains":     stopDuringNextDrain,
	"hung-disk":              loadFromHungDisk,
	"new-node-cut-off":       saveBeforeJoining,
	"following-sessions":     followRequests,
	"scale-in":               scaleIn,
	"scale-away":             scaleAwayAndReturn,
	"scale-to-zero":          scaleToZero,
	"fault-during-drain":     faultDuringDrain,
	"fault-during-migration": faultDuringMigration,
	"leader-cut-off":         cutOffLeader,
	"blackouts":              cutAllPower,
	"spot-servers":           loseSpotServers,
	"lost-voter":             loseDedicatedVoter,
	"restored-volumes":       restoreVolumes,
	"missed-recovery":        returnAfterRecovery,
	"returning-voter":        returnAsOnlyVoter,
	"mistaken-recovery":      recoverByMistake,
}

func TestScenarios(t *testing.T) {
	for _, name := range slices.Sorted(maps.Keys(scenarios)) {
		if name == randomScenario {
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			j := job{Scenario: name}
			if r := j.run(t.Context()); r.Violation != "" {
				t.Errorf("%s\nreplay: %s", r.Violation, j.replayCommand())
			}
		})
	}
}

// plantedBug is a failpoint of test/overlay, with the scenario and the check that catch it.
type plantedBug struct{ bug, scenario, check string }

var plantedBugs = []plantedBug{
	{"purge-keeps-pages", randomScenario, "purge"},
	{"ignore-max-age", randomScenario, "max-age"},
	{"skip-disk-checksum", randomScenario, "wrong-page"},
	{"drop-claim-releases", randomScenario, "claims"},
	{"backup-drops-hashes", "rolling-wipe", "session-lost"},
	{"drain-ignores-quorum", "repeated-drain", "unsafe-stop"},
	{"restart-keeps-backoff", "drain-after-restart", "scenario"},
	{"serve-after-removal", "scale-away", "purge"},
	{"stalled-leader-stays", "leader-cut-off", "no-commit"},
	{"candidates-restart", "leader-cut-off", "raft-restart"},
	{"vote-never-retires", "hung-disk", "healed-drain"},
	{"skip-drain-copy", "fault-during-drain", "pages-lost"},
	{"forget-migrations", "fault-during-migration", "migration-ends"},
	{"sessions-skip-sync", "blackouts", "ready"}, // a node notices the missing hashes before an engine does
	{"overwrite-history", "restored-volumes", "history"},
}

func TestPlantedBugsAreCaught(t *testing.T) {
	const maxSeeds = 100
	for _, planted := range plantedBugs {
		t.Run(planted.bug, func(t *testing.T) {
			t.Parallel()
			for seed := range uint64(maxSeeds) {
				j := job{Seed: seed, Scenario: planted.scenario, Bug: planted.bug}
				violation := j.run(t.Context()).Violation
				t.Logf("%s: %.200q", j.replayCommand(), violation)
				if strings.HasPrefix(violation, planted.check+":") {
					return
				}
			}
			t.Errorf("the check %q has missed it in %d seeds", planted.check, maxSeeds)
		})
	}
}

// promise has engines append to sessions and save prompts, all over the cluster.
func (w *world) promise() {
	for range 2 * maxSessions {
		w.count("operation append", appendTurn(w))
	}
	for _, p := range w.caching() {
		q := pick(w.namespaces...).newPrompt(2 * turnBlocks)
		w.count("operation save", p.save(q, 0, q.blocks, true /* isLocal */))
	}
}

// expect fails the run if a step of a scenario has failed.
func (w *world) expect(err error) {
	if err != nil {
		w.fail("scenario", "%v", err)
	}
}

func (w *world) leader() *machine {
	for {
		if p := w.anyProcess(); p.isLeader() {
			return p.machine
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// rollingUpgrade follows the runbook. Three nodes keep three voters throughout.
func rollingUpgrade(w *world) {
	w.form(shape{machines: 3})
	for _, m := range w.members() {
		w.promise()
		w.expect(w.maintain(m, func(m *machine) error {
			w.expect(w.drainAndStop(m, (*process).terminate))
			time.Sleep(15 * time.Second)
			if voters := len(w.anyProcess().voters()); voters != 3 {
				w.fail("voters", "%d while %s is stopped", voters, m)
			}
			m.start()
			w.await("ready", m.checkReady)
			return nil
		}))
	}
}

// rollingWipe replaces every node, and waits only for its readiness. That must lose no append, so the wipes do not
// count as faults, which could excuse a loss.
func rollingWipe(w *world) {
	w.form(shape{machines: 3, isSlow: oneIn(2)})
	for range 2 * maxSessions {
		w.count("operation append", appendTurn(w))
	}
	w.await("health", w.checkHealthy)
	for _, m := range w.members() {
		m.process.wipe()
		m.start()
		w.await("ready", func() error {
			w.count("operation append", w.appendTo(w.sessions[0]))
			return m.checkReady()
		})
	}
}

// wipeDrainedRepeatedly wipes drained nodes on an overloaded machine with a stalling network. Each must become ready.
func wipeDrainedRepeatedly(w *world) {
	w.form(shape{machines: 3, isSlow: true})
	w.promise()
	for range 15 {
		var stall sync.WaitGroup
		stall.Go(func() {
			pause(4 * time.Second)
			w.injectRandom(isolateFault, pick(time.Second/4, 2*time.Second))
		})
		w.count("operation drain-and-wipe", drainAndWipe(w))
		stall.Wait()
	}
}

// repeatDrainWithoutQuorum drains a node again after another voter has died.
func repeatDrainWithoutQuorum(w *world) {
	w.form(shape{machines: 3})
	w.expect(w.maintain(w.fleet[2], func(m *machine) error {
		w.expect(w.drain(m))
		repair := w.inject(killFault, w.fleet[1])
		defer repair()
		time.Sleep(2 * time.Second)

		// The drain may fail, or it may leave the vote to the last node. drainAndStop checks that either is true.
		if err := w.drainAndStop(m, (*process).kill); err == nil {
			m.start()
		}
		return nil
	}))
}

// stopDuringNextDrain wipes a drained voter at the worst moment, just as the drain of another changes the voters.
func stopDuringNextDrain(w *world) {
	w.form(shape{machines: 3})
	leader := w.leader()
	followers := slices.DeleteFunc(w.members(), func(m *machine) bool { return m == leader })

	// Among equals, the lowest ID loses its vote first.
	slices.SortFunc(followers, func(a, b *machine) int {
		return slices.Compare(a.process.inside.NodeID[:], b.process.inside.NodeID[:])
	})
	next, drained := followers[0], followers[1]

	w.expect(w.maintain(drained, func(*machine) error {
		w.expect(w.drain(drained))
		var nextDrain sync.WaitGroup
		defer nextDrain.Wait()
		nextDrain.Go(func() {
			// The command may go through the node that is wiped, and must then be repeated.
			w.await("drain-fails", func() error { return w.maintain(next, w.drain) })
		})
		for len(leader.process.voters()) == 3 {
			time.Sleep(50 * time.Microsecond)
		}

		drained.process.wipe()
		time.Sleep(5 * time.Second)
		drained.start()
		w.await("ready", drained.checkReady)
		return nil
	}))
}

// loadFromHungDisk asks each node for pages that only a hung disk has. They must miss within the load's timeout.
func loadFromHungDisk(w *world) {
	w.form(shape{machines: 2, diskPercent: 100})
	holder, q := w.fleet[0], w.namespaces[0].newPrompt(turnBlocks)
	w.expect(holder.process.save(q, 0, q.blocks, true /* isLocal */))
	restart := w.inject(terminateFault, holder) // empties its RAM
	restart()
	w.await("health", w.checkHealthy)

	repair := w.inject(fault{"hang-disk", failsDisk, hangDisk}, holder)
	defer repair()

	for _, p := range w.caching() {
		if p.load(q, q.blocks) == nil {
			w.fail("scenario", "%s has hit without the disk", p)
		}
	}
}

// saveBeforeJoining starts a new node without a network, after a purge. It must take writes meanwhile.
func saveBeforeJoining(w *world) {
	w.form(shape{machines: 3})
	w.purge(mainTenant)
	m := w.addMachine()
	repair := w.inject(isolateFault, m)
	defer repair()

	m.start()
	q := w.namespaces[0].newPrompt(turnBlocks)
	w.expect(m.process.save(q, 0, q.blocks, true /* isLocal */))
}

// followRequests lets sessions visit the nodes in turn, which must copy no page.
func followRequests(w *world) {
	w.form(shape{machines: 3})
	for range 2 {
		s := newSession(pick(w.namespaces[0], w.namespaces[3])) // the main tenant's two models
		s.follows = true
		w.sessions = append(w.sessions, s)
		for _, m := range w.fleet {
			w.await("session-stuck", func() error { return w.appendAt(m.process, s) })
		}
	}
	for _, p := range w.caching() {
		if pages := p.inside.Hierarchy.Metrics().RemotePages; pages > 0 {
			w.fail("scenario", "%d pages have followed the sessions to %s", pages, p)
		}
	}
}

// drainAfterRestart starts each drain as soon as the cluster is healthy after a restart. By then, the other node has
// failed to reach the restarted one for so long that it probes it only every few seconds.
func drainAfterRestart(w *world) {
	w.form(shape{machines: 2})
	w.promise()
	for round := range 6 {
		w.expect(w.maintain(w.fleet[round%2], func(m *machine) error {
			w.expect(w.drainAndStop(m, (*process).terminate))
			time.Sleep(7 * time.Second)
			m.start()
			w.await("health", w.checkHealthy)
			if oneIn(2) {
				return w.drain(m)
			}
			return nil
		}))
	}
}

// drainBesideShutdown stops a peer at about the moment at which a drain looks for targets.
func drainBesideShutdown(w *world) {
	w.form(shape{machines: 5, isSlow: true})
	for range 5 {
		w.promise()
		var drain sync.WaitGroup
		drain.Go(func() { w.count("operation drain-and-restart", drainAndRestart(w)) })
		pause(time.Second / 2)
		if repair := w.inject(terminateFault, pick(w.members()...)); repair != nil {
			time.Sleep(3 * time.Second)
			repair()
		}
		drain.Wait()
	}
}

// addPeerDuringLastDrain starts a node while the last one uploads its pages. The sessions were to stay, and must now
// move after all.
func addPeerDuringLastDrain(w *world) {
	w.form(shape{machines: 1, hasBucket: true, hasVoters: oneIn(2)})
	m := w.longSession().owner
	repair := w.inject(fault{"fail-bucket", failsBucket, failBucket}, m)
	w.bucket.failure = errBucketHangs

	var peer sync.WaitGroup
	peer.Go(func() {
		time.Sleep(2 * time.Second)
		w.join(w.addMachine())
		repair()
	})
	w.expect(w.maintain(m, w.drain))
	peer.Wait()
}

// drainTargetOfDrain drains a node that has just taken the cold blocks of another drain. The remaining node is full of
// hotter ones, which is no reason for either drain to fail.
func drainTargetOfDrain(w *world) {
	w.form(shape{machines: 3})
	source, target, full := w.fleet[0], w.fleet[1], w.fleet[2]
	save := func(m *machine, prompts int) {
		for range prompts {
			q := w.namespaces[2].newPrompt(8 * turnBlocks) // of the RAM-only tenant, whose blocks are not spilled
			w.expect(m.process.save(q, 0, q.blocks, true /* isLocal */))
		}
		time.Sleep(2 * time.Second)
	}
	save(source, 2)

	// The source's drain is slow, so it still runs after it has moved the cold blocks. These late ones keep it busy.
	late := w.namespaces[0].newPrompt(32 * turnBlocks)
	var drains sync.WaitGroup
	w.expect(w.maintain(full, func(m *machine) error {
		w.expect(w.drain(m))
		drains.Go(func() {
			w.expect(w.maintain(source, func(m *machine) error {
				return w.drainWith(m, admin.PlanOptions{NodeBytesPerSecond: slowCopy})
			}))
		})
		time.Sleep(2 * time.Second)
		w.expect(source.process.save(late, 0, late.blocks, true /* isLocal */))
		save(source, 1)
		save(full, 10)
		return nil
	}))

	time.Sleep(time.Second) // for all replicas to show the undrain
	w.expect(w.maintain(target, func(m *machine) error {
		w.expect(w.drain(m))
		drains.Wait()
		return nil
	}))
}

// scaleIn drains and stops all nodes but one, and removes them only at the end.
func scaleIn(w *world) {
	w.form(shape{machines: pick(3, 4, 5, 7), isSlow: oneIn(2)})
	w.promise()
	for _, m := range w.fleet[1:] {
		w.beginIncident("drain", drainsNode, m)
		w.expect(w.drainAndStop(m, (*process).terminate))
		m.isRetired = true
		pause(pick(time.Millisecond, 15*time.Second))
	}
	for _, m := range w.fleet[1:] {
		_, err := w.anyProcess().admin.RemoveNode(w.ctx, m.name)
		w.expect(err)
	}
}

// scaleAwayAndReturn lets one server return after its removal, and another stay away. No operator helps.
func scaleAwayAndReturn(w *world) {
	w.form(shape{machines: 4, diskPercent: 100, isEphemeral: true, hasBucket: oneIn(3)})
	w.promise()
	w.expect(scaleAway(w))

	w.vanish(pick(w.members()...))
	w.purge(mainTenant)
}

// vanish stops a server for good, without a drain.
func (w *world) vanish(m *machine) {
	w.inject(terminateFault, m)
	stop := w.history[len(w.history)-1]
	m.isRetired, stop.ended = true, time.Now()
	w.cutOff(m)
}

// keepStoppedVoter stops a voter with remove-after-stop. It is removed only once a new node has its vote.
func keepStoppedVoter(w *world) {
	w.form(shape{machines: 3, isEphemeral: true})
	m := pick(w.members()...)
	w.vanish(m)
	time.Sleep(30 * time.Second)
	if !w.isListed(m) {
		w.fail("removal", "%s was removed with its vote", m)
	}
	w.join(w.addMachine())
}

// drainCutOffNode repeats the drain of a node that has stopped cleanly, but now serves behind a partition.
func drainCutOffNode(w *world) {
	w.form(shape{machines: 3})
	w.expect(w.maintain(w.fleet[2], func(m *machine) error {
		repeatDrain := func() error {
			_, err := w.fleet[0].process.admin.Drain(
				w.ctx,
				m.name,
				admin.PlanOptions{},
				false, /* dryRun */
				ignoreProgress,
			)
			return err
		}
		w.expect(w.drainAndStop(m, (*process).terminate))
		w.expect(repeatDrain())

		repair := w.inject(isolateFault, m)
		defer repair()
		m.start()
		if err := repeatDrain(); err == nil {
			w.fail("unsafe-stop", "%s is serving, but is reported as stopped", m)
		}
		return nil
	}))
}

// drainLastNodeAfterScaleAway drains the last node just after the other one has been scaled away with its sessions.
// When the pool returns, it takes those sessions over, so that the voters can be drained again.
func drainLastNodeAfterScaleAway(w *world) {
	w.form(shape{machines: 2, hasVoters: true, hasBucket: true, isEphemeral: true})
	for range maxSessions {
		s := newSession(w.namespaces[0])
		w.sessions = append(w.sessions, s)
		w.expect(w.appendTo(s))
	}
	time.Sleep(5 * time.Second)
	w.vanish(w.fleet[0])

	w.expect(w.maintain(w.fleet[1], func(last *machine) error {
		w.expect(w.drain(last))

		// The other node counts as in service until the cluster has removed it.
		w.await("health", func() error {
			warnings := must(w.anyProcess().admin.Health(w.ctx)).GetWarnings()
			if !strings.Contains(strings.Join(warnings, "\n"), "only one copy") {
				return fmt.Errorf("no warning of single copies: %q", warnings)
			}
			return nil
		})
		last.process.wipe()
		w.history = w.history.with(drainsNode) // no loss has an excuse

		w.join(w.addMachine())
		w.expect(w.maintain(w.fleet[2], w.drain))
		last.start()
		return nil
	}))
}

// makeOwnerDirectoryOnly gives a session's owner that setting without a drain. Another node must take over.
func makeOwnerDirectoryOnly(w *world) {
	w.form(shape{machines: 3, diskPercent: 100})
	s := w.longSession()
	m := s.owner
	w.sessions = nil // checkRoles must not see it meanwhile
	m.process.terminate()
	m.isDirectoryOnly = true
	m.start()
	w.await("session-stuck", func() error { return w.appendTo(s) })
}

// scaleToZero scales a pool beside three voters to 1, 3, 0 and 3 servers. Its sessions and the bucket
// survive, also while the voters alone elect new leaders.
func scaleToZero(w *world) {
	w.form(shape{machines: 3, hasVoters: true, hasBucket: true, isEphemeral: true, diskPercent: pick(0, 100)})

	// The last node's drain fails if it has pages that must not be uploaded.
	w.namespaces = slices.DeleteFunc(w.namespaces, func(ns *namespace) bool { return ns.Tenant != mainTenant })
	scaleTo := func(size int) {
		for len(w.caching()) < size {
			w.join(w.addMachine())
		}
		for len(w.caching()) > size {
			m := w.anyCache().machine
			w.beginIncident("drain", drainsNode, m)
			w.expect(w.drainAndStop(m, (*process).terminate))
			m.isRetired = true
			w.cutOff(m)
		}
	}
	for _, size := range []int{1, 3, 0} {
		w.promise()
		scaleTo(size)
	}

	w.await("health", w.checkHealthy)
	objects := maps.Clone(w.bucket.objects)
	for _, voter := range w.members() {
		voter.process.terminate()
		voter.start()
		w.await("ready", voter.checkReady)
		time.Sleep(12 * time.Second) // longer than the interval at which the leader tidies the bucket
	}
	for name := range objects {
		if _, exists := w.bucket.objects[name]; !exists {
			w.fail("pages-lost", "a voter has deleted %s", name)
		}
	}

	scaleTo(3)
	for _, s := range w.sessions {
		w.await("session-stuck", func() error { return w.appendTo(s) })
		w.await("pages-lost", func() error { return w.anyCache().load(s.prompt, s.prompt.blocks) })
	}
	w.purge(mainTenant)
}

// slowCopy is a rate at which the copy of a session from longSession takes seconds.
const slowCopy = 64 << 10

// longSession returns a new session whose pages are on its owner's disk.
func (w *world) longSession() *session {
	s := newSession(w.namespaces[0])
	w.sessions = append(w.sessions, s)
	for s.prompt.blocks < 12*turnBlocks {
		w.await("session-stuck", func() error { return w.appendTo(s) })
	}
	engine := must(s.owner.process.engine(s.prompt.ns))
	must(engine.Demote(w.ctx, s.prompt.ns.id, s.prompt.hashes(s.prompt.blocks), client.TierRAM))
	time.Sleep(2 * time.Second)
	return s
}

// interruptCopies runs transfer for each of several faults of its source, its target and the leader.
func (w *world) interruptCopies(transfer func(s *session, target *machine)) {
	w.form(shape{machines: 3, diskPercent: 100})
	for _, f := range []fault{killFault, isolateFault} {
		for role := range 3 {
			s := w.longSession()
			target := w.fleet[(s.owner.index+1)%len(w.fleet)]
			victim := []*machine{s.owner, target, w.leader()}[role]

			var running sync.WaitGroup
			running.Go(func() { transfer(s, target) })
			time.Sleep(time.Second / 2)
			repair := w.inject(f, victim)
			time.Sleep(pick(3*time.Second, 12*time.Second))
			repair()
			running.Wait()

			w.await("health", w.checkHealthy)
			w.await("session-stuck", func() error { return w.appendTo(s) })
			if s.prompt.blocks <= 12*turnBlocks {
				w.fail("session-lost", "%s has %d blocks after a single fault", s.name, s.prompt.blocks)
			}
		}
	}
}

// faultDuringDrain: with ample space, a drain that is repeated until it succeeds moves all pages.
func faultDuringDrain(w *world) {
	w.interruptCopies(func(s *session, target *machine) {
		w.expect(w.maintain(s.owner, func(m *machine) error {
			options := admin.PlanOptions{NodeBytesPerSecond: slowCopy}
			target.process.admin.Drain(w.within(2*time.Second), m.name, options, false /* dryRun */, ignoreProgress)
			w.await("drain-fails", func() error { return w.drain(m) })

			// A drained node has withdrawn its claims, so the pages must come from the others.
			w.await("pages-lost", func() error { return target.process.load(s.prompt, s.prompt.blocks) })
			return nil
		}))
	})
}

// faultDuringMigration: a migration ends, with one owner that hits all pages.
func faultDuringMigration(w *world) {
	w.interruptCopies(func(s *session, target *machine) {
		request := client.MigrateRequest{
			Session:           s.name,
			Tenant:            mainTenant,
			To:                target.name,
			MaxBytesPerSecond: slowCopy,
		}
		_, err := w.anyProcess().admin.MigrateSession(w.within(patience), request,
			func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {})
		w.count("operation migrate", err)
		w.await("migration-ends", func() error { return w.checkSessionIsActive(s) })
		w.await("pages-lost", func() error { return w.route(s).load(s.prompt, s.prompt.blocks) })
	})
}

// cutOffLeader breaks the leader's links in each way, for longer than the majority may fail to commit.
func cutOffLeader(w *world) {
	w.form(shape{machines: pick(3, 5)})
	for _, f := range faults {
		if f.effect == cutsLinks || f.effect == stallsLog || f.effect == failsLog {
			w.promise()
			repair := w.inject(f, w.leader())
			time.Sleep(maxTimeToCommit + 10*time.Second)
			repair()
		}
	}
}
