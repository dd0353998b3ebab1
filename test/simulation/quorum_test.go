//go:build simulation

package simulation

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/formation"
)

// This file has the scenarios in which servers, voters or the whole quorum are lost.

// cutAllPower cuts the power of all nodes at once, during appends. That is no incident, so it excuses no loss.
func cutAllPower(w *world) {
	w.form(shape{machines: pick(3, 4)})
	for range 5 {
		var work sync.WaitGroup
		hasPower := true
		for range 3 {
			work.Go(func() {
				for hasPower {
					w.count("operation append", appendTurn(w))
					pause(300 * time.Millisecond)
				}
			})
		}
		pause(3 * time.Second)
		hasPower = false
		for _, p := range w.serving() {
			p.losePower()
		}
		for _, m := range w.members() {
			work.Go(func() {
				pause(time.Second)
				m.start()
			})
		}
		work.Wait()
		for _, m := range w.members() {
			w.await("ready", m.checkReady)
		}
	}
}

// loseSpotServers lets never-voting servers vanish. They leave Raft, but a purge waits until they are removed.
func loseSpotServers(w *world) {
	w.form(shape{machines: maxVanished, hasVoters: true})
	for _, p := range w.caching() {
		startSuccessor := w.inject(vanishFault, p.machine)
		startSuccessor()
		w.await("health", w.checkHealthy)
	}
	var purging sync.WaitGroup
	purging.Go(func() { w.purge(mainTenant) })
	time.Sleep(30 * time.Second)

	if status := w.leader().process.inside.Cluster.Node().Directory().Status(); status.Replicas != len(w.members()) {
		w.fail("scenario", "Raft has %d replicas for %d servers", status.Replicas, len(w.members()))
	}
	if !w.purges[0].done.IsZero() {
		w.fail("purge", "it has not waited for %v", w.vanished)
	}
	w.removeVanished()
	purging.Wait()
}

// checkHealthSays returns an error unless "kvtier health" fails on the node, with the given advice.
func (p *process) checkHealthSays(advice string) error {
	health, err := p.admin.Health(p.w.ctx)
	if err == nil && (health.GetHealthy() || !strings.Contains(strings.Join(health.GetProblems(), "\n"), advice)) {
		return fmt.Errorf("the health of %s lacks %q: %v", p, advice, health)
	}
	return err
}

// loseDedicatedVoter removes a dead voter, as "kvtier health" advises, and replaces it only later.
func loseDedicatedVoter(w *world) {
	w.form(shape{machines: 2, hasVoters: true})
	gpu, survivors := w.fleet[0], w.fleet[3:5]
	startSuccessor := w.inject(vanishFault, w.fleet[2])
	w.removeVanished()
	time.Sleep(15 * time.Second)

	w.expect(gpu.process.checkHealthSays("add a voter"))
	if err := w.maintain(pick(survivors...), w.drain); err == nil {
		w.fail("unsafe-stop", "one of two voters is reported as safe to stop")
	}
	for _, m := range survivors {
		if !slices.Contains(gpu.process.voters(), m.process.inside.NodeID) {
			w.fail("voters", "%s has lost its vote", m)
		}
	}

	// The pool can still be maintained.
	w.expect(w.maintain(gpu, func(m *machine) error { return w.restartDrained(m, (*process).terminate) }))
	startSuccessor()
}

// forgetCluster removes a stopped node's state of the old cluster, as the runbook for a lost quorum does.
func (m *machine) forgetCluster() {
	for _, name := range []string{datadir.ClusterFile, datadir.RaftDir} {
		mustSucceed(os.RemoveAll(filepath.Join(m.dataDir(), name)))
	}
}

// recoverFrom follows that runbook. It leaves alone the servers that are not listed.
func (w *world) recoverFrom(chosen *machine, others ...*machine) {
	in := w.beginIncident("recovery", stopsNode, chosen)
	for _, m := range slices.Concat(others, []*machine{chosen}) {
		if m.process.isServing() {
			m.process.terminate()
		}
	}
	_, err := formation.RecoverCluster(formation.RecoverOptions{Dir: chosen.dataDir()})
	w.expect(err)
	chosen.start()
	for _, m := range others {
		m.forgetCluster()
		m.start()
	}
	for _, m := range others {
		w.await("ready", m.checkReady)
	}
	in.ended = time.Now()
}

// restoreVolumes gives most voters an older copy of their files. The intact nodes must stop serving, also those that
// had no power meanwhile, and a recovery from one of them must lose nothing.
func restoreVolumes(w *world) {
	w.form(shape{machines: 2, hasVoters: true, diskPercent: 100})
	firstRestored := pick(2, 3)
	gpu, intact, restored := w.fleet[0], w.fleet[:firstRestored], w.fleet[firstRestored:]
	backupOf := func(m *machine) string { return filepath.Join(rootDir, m.name+".backup") }
	for _, m := range restored {
		copyTree(m.dataDir(), backupOf(m))
	}
	for range 100 {
		w.count("operation append", appendTurn(w))
		time.Sleep(200 * time.Millisecond)
	}
	q := w.namespaces[0].newPrompt(turnBlocks)
	w.expect(gpu.process.save(q, 0, q.blocks, true /* isLocal */))

	w.hasRestoredVolumes = true
	for _, m := range w.fleet[1:] {
		m.process.losePower()
	}
	for _, m := range restored {
		m.dirs++
		copyTree(backupOf(m), m.dataDir())
		m.start()
	}
	time.Sleep(5 * time.Second)
	for _, m := range intact[1:] {
		m.start()
	}

	const advice = "kvtier cluster recover"
	expectRefusal := func(m *machine) {
		err := m.process.save(q, 0, q.blocks, true /* isLocal */)
		if reason := m.process.inside.NotReady(); err == nil || !strings.Contains(reason, advice) {
			w.fail("history", "%s answers an engine with %v, and its readiness is %q", m, err, reason)
		}
	}
	time.Sleep(10 * time.Second)
	for _, m := range intact {
		expectRefusal(m)
	}
	w.expect(errors.Join(gpu.process.checkHealthSays(advice), restored[0].process.checkHealthSays(advice)))

	for _, m := range restored {
		m.process.wipe()
	}
	gpu.process.losePower()
	gpu.start()
	expectRefusal(gpu)

	w.recoverFrom(gpu, w.fleet[1:]...)
	w.await("health", w.checkHealthy)
	time.Sleep(time.Second) // for all replicas to show that the GPU node has passed its vote on
	w.hasRestoredVolumes = false
}

// returnAfterRecovery loses two of three voters while a server is away, which returns after the recovery.
func returnAfterRecovery(w *world) {
	w.form(shape{machines: 3, hasVoters: true, isEphemeral: true})
	holder, reader, away, voters := w.fleet[0], w.fleet[1], w.fleet[2], w.fleet[3:6]
	q := w.namespaces[0].newPrompt(turnBlocks)
	w.expect(holder.process.save(q, 0, q.blocks, true /* isLocal */))
	bringBack := w.inject(pick(killFault, terminateFault, isolateFault), away)
	time.Sleep(time.Second)
	for _, m := range voters[1:] {
		m.process.wipe()
	}

	// The runbook says that nodes which keep running still serve their own and each other's blocks.
	time.Sleep(15 * time.Second)
	w.expect(errors.Join(holder.process.load(q, q.blocks), reader.process.load(q, q.blocks)))
	time.Sleep(2 * time.Second)

	w.recoverFrom(voters[0], voters[1], voters[2], holder, reader)
	bringBack()
	w.join(w.addMachine())
	w.await("health", func() error { return away.process.checkHealthSays("remove " + datadir.ClusterFile) })
	if err := away.process.save(q, 0, q.blocks, true /* isLocal */); err == nil {
		w.fail("purge", "%s serves engines, although it knows that no purge can reach it", away)
	}

	away.process.terminate()
	away.forgetCluster()
	away.start()
}

// returnAsOnlyVoter recovers a cluster of two from its non-voter. The voter then returns, and elects itself.
func returnAsOnlyVoter(w *world) {
	w.form(shape{machines: 2})
	voter := w.leader()
	survivor := w.fleet[1-voter.index]
	bringBack := w.inject(pick(killFault, isolateFault), voter)
	w.recoverFrom(survivor)
	w.await("ready", func() error { return survivor.process.checkHealthSays(voter.name) })

	bringBack()
	w.await("health", func() error { return voter.process.checkHealthSays("remove " + datadir.ClusterFile) })
	q := w.namespaces[0].newPrompt(turnBlocks)
	if err := voter.process.save(q, 0, q.blocks, true /* isLocal */); err == nil {
		w.fail("purge", "%s serves engines, although it knows that no purge can reach it", voter)
	}

	// The new node is ready only with three voters, so the old one must rejoin first.
	newcomer := w.addMachine()
	newcomer.start()
	w.await("join", func() error {
		if node := newcomer.process.inside.Cluster.Node(); node == nil || node.ID() != survivor.clusterID() {
			return fmt.Errorf("%s has not joined the recovered cluster", newcomer)
		}
		return nil
	})
	voter.process.terminate()
	voter.forgetCluster()
	voter.start()
}

// clusterID returns the ID of a running member's cluster.
func (m *machine) clusterID() string { return m.process.inside.Cluster.Node().ID() }

// recoverByMistake recovers one node of a cluster that has a quorum, although most of its members are away. The
// others must keep serving, and a new node must not join the fork.
func recoverByMistake(w *world) {
	w.form(shape{machines: 4, hasVoters: true})
	holder, forked := w.fleet[0], w.fleet[4]
	var restarts []func()
	for _, m := range w.fleet[1:4] {
		restarts = append(restarts, w.inject(killFault, m))
	}
	w.recoverFrom(forked)
	newcomer := w.addMachine()
	time.Sleep(30 * time.Second)
	newcomer.start()
	time.Sleep(15 * time.Second)

	q := w.namespaces[0].newPrompt(turnBlocks)
	w.expect(holder.process.save(q, 0, q.blocks, true /* isLocal */))
	if newcomer.process.inside.Cluster.Node() != nil && newcomer.clusterID() == forked.clusterID() {
		w.fail("purge", "%s has joined the fork, where no purge reaches it", newcomer)
	}

	forked.process.terminate()
	forked.forgetCluster()
	forked.start()
	for _, restart := range restarts {
		restart()
	}
}
