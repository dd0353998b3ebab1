//go:build simulation

package simulation

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"sync"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"
	_ "unsafe" // for go:linkname

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/ids"
)

// The overlay defines these variables; see test/overlay/simulation.go.
var (
	//go:linkname randomState runtime.simulationState
	randomState uint64
	//go:linkname simulateIO os.SimulateIO
	simulateIO func(path string) error
	//go:linkname simulateSync syscall.SimulateSync
	simulateSync func(fd int)
	//go:linkname countDirectoryEvent github.com/kvtier/kvtier/server/cluster/directory.countEvent
	countDirectoryEvent func(name string)
	//go:linkname countStorageEvent github.com/kvtier/kvtier/server/cluster/directory/raftstore.countEvent
	countStorageEvent func(name string)
)

const (
	// chaosDuration is how long a random run starts new operations and faults.
	chaosDuration = 90 * time.Second
	// maxRunDuration ends a run in which some call never returns.
	maxRunDuration = 20 * time.Minute
	// patience is how long a cluster without faults may take for what it must do eventually.
	patience = 2 * time.Minute

	pollInterval       = 500 * time.Millisecond
	collectionInterval = 15 * time.Second
)

// errSkipped is returned by an operation or a fault whose precondition does not hold. It counts as no attempt.
var errSkipped = errors.New("skipped")

// shape describes a cluster and its surroundings.
type shape struct {
	machines    int  // with engines
	hasVoters   bool // three more have directory-only, and the others never vote
	diskPercent int  // the chance that a machine has a cache disk
	hasBucket   bool // all nodes share an object store
	isFull      bool // the caches are filled first
	isEphemeral bool // all nodes have the setting remove-after-stop
	isSlow      bool // a goroutine of a server may stall whenever it logs
}

// world is the state of one run.
type world struct {
	shape
	model
	result

	ctx     context.Context // never ends
	began   time.Time
	network *network
	bucket  *memoryBucket
	fleet   []*machine // by index, including retired machines
	history history
	synced  syncedFiles

	machineOf map[ids.NodeID]*machine // including the IDs that a machine had before a wipe
	vanished  []*machine              // retired, but still members, because no operator has removed them yet

	hasRestoredVolumes bool // voters run on older copies of their files, or the recovery from that is not complete
}

// simulate runs a job in this process, and exits.
func simulate(t *testing.T, j job) {
	cryptotest.SetGlobalRandom(t, j.Seed)
	runtime.GC() // starts the collector's goroutines outside the bubble

	synctest.Test(t, func(*testing.T) {
		randomState = j.Seed + 1 // zero would turn the overlay off
		w := &world{
			model:   newModel(),
			result:  result{Tallies: map[string]tally{}},
			ctx:     context.Background(),
			began:   time.Now(),
			network: newNetwork(),
			bucket:  &memoryBucket{objects: map[string]object{}},
			synced:  syncedFiles{},

			machineOf: map[ids.NodeID]*machine{},
		}
		simulateIO, simulateSync = w.beforeIO, w.synced.onSync
		countDirectoryEvent = func(name string) { w.count(name, nil) }
		countStorageEvent = countDirectoryEvent

		go collectGarbage()
		time.AfterFunc(maxRunDuration, func() { w.fail("hang", "the run has not ended after %v", maxRunDuration) })
		scenarios[j.Scenario](w)
		w.checkHealed()
		w.exit()
	})
}

// collectGarbage collects only while all other goroutines are blocked, so that it cannot reorder them.
func collectGarbage() {
	for range time.Tick(collectionInterval) {
		synctest.Wait()
		saved := randomState
		runtime.GC()

		// Let the sweeper and the finalizers leave the run queue.
		for range 10 {
			runtime.Gosched()
		}
		randomState = saved
	}
}

// runRandom lets engines, operators and faults act on a random cluster, all at the same time.
func runRandom(w *world) {
	s := shape{
		machines:    pick(3, 3, 3, 3, 4, 4, 5, 7),
		diskPercent: pick(0, 50, 100),
		hasBucket:   oneIn(3),
		isFull:      !oneIn(3),
		isEphemeral: oneIn(3),
		isSlow:      oneIn(3),
	}
	if oneIn(5) {
		s.hasVoters, s.machines = true, pick(1, 2, 3)
	}
	w.form(s)

	var actors sync.WaitGroup
	end := time.Now().Add(chaosDuration)
	startActors := func(count int, maxPause time.Duration, act func()) {
		for range count {
			actors.Go(func() {
				for pause(maxPause); time.Now().Before(end); pause(maxPause) {
					act()
				}
			})
		}
	}

	for _, o := range slices.Concat(engineOperations, operatorOperations) {
		w.require("operation " + o.name)
	}
	for _, f := range faults {
		w.require("fault " + f.name)
	}
	w.require("log compaction")
	w.require(restartAfterLogFault)
	w.require("snapshot from the leader")
	w.require("start from a snapshot")

	// Each seed leaves out some commands and faults, so that the others meet more often (swarm testing). Some have no
	// faults at all, and so no excuse for any loss.
	commands, enabledFaults := someOf(operatorOperations), someOf(faults)
	startActors(4, 2*time.Second, func() { w.perform(pick(engineOperations...)) })
	startActors(2, 4*time.Second, func() { w.perform(pick(commands...)) })

	// An ephemeral cluster also has an autoscaler. The operators alone try a removal about once in 30 seeds, because
	// it needs such a cluster with more than three members, and their other commands take most of their time.
	if s.isEphemeral {
		startActors(1, chaosDuration/2, func() { w.perform(operation{"scale-away", scaleAway}) })
	}

	// Short faults hit the recovery from the previous one. Long ones outlast the cluster's timeouts.
	maxFault := pick(time.Second, 2*time.Second, 8*time.Second, 45*time.Second)
	startActors(pick(0, 1, 2, 2, 3, 3), min(maxFault, 4*time.Second), func() {
		w.injectRandom(pick(enabledFaults...), rand.N(pick(maxFault/8, maxFault)))
	})

	// Nobody notices a vanished server until the end. Purges wait for its removal.
	time.Sleep(time.Until(end))
	w.removeVanished()
	actors.Wait()
}

// form starts a cluster as its operator would, and from then on checks the invariants.
func (w *world) form(s shape) {
	w.shape = s
	w.logf("cluster %+v", s)
	for range s.machines {
		w.addMachine()
	}
	if s.hasVoters {
		for range 3 {
			w.addMachine().isDirectoryOnly = true
		}
	}
	for _, m := range w.fleet {
		pause(time.Second / 2)
		m.start()
	}
	w.await("formation", func() error {
		_, err := w.anyProcess().admin.InitCluster(w.ctx, admin.InitOptions{})
		return err
	})
	w.await("formation", w.checkHealthy)

	if s.isFull {
		w.fillCaches()
	}
	go w.checkInvariants()
}

// members returns the machines that have not been retired.
func (w *world) members() []*machine {
	return slices.DeleteFunc(slices.Clone(w.fleet), func(m *machine) bool { return m.isRetired })
}

// serving returns the processes that have started and have not been told to stop.
func (w *world) serving() (list []*process) {
	for _, m := range w.fleet {
		if m.process.isServing() {
			list = append(list, m.process)
		}
	}
	return list
}

// anyProcess returns a serving process, and waits for one if necessary.
func (w *world) anyProcess() *process {
	for len(w.serving()) == 0 {
		time.Sleep(pollInterval)
	}
	return pick(w.serving()...)
}

// caching returns the serving processes that store pages.
func (w *world) caching() []*process {
	return slices.DeleteFunc(w.serving(), func(p *process) bool { return p.isDirectoryOnly })
}

// anyCache is like anyProcess, for engines.
func (w *world) anyCache() *process {
	for len(w.caching()) == 0 {
		time.Sleep(pollInterval)
	}
	return pick(w.caching()...)
}

// await repeats try until it succeeds. It fails the check once that has taken longer than patience without a fault.
func (w *world) await(check string, try func() error) {
	began := time.Now()
	for err := try(); err != nil; err = try() {
		if time.Since(began) > patience && len(w.history.since(time.Now().Add(-patience)).injected()) == 0 {
			w.fail(check, "%v", err)
		}
		time.Sleep(pollInterval)
	}
}

// within returns a context that ends after the timeout.
func (w *world) within(timeout time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(w.ctx, timeout)
	context.AfterFunc(ctx, cancel)
	return ctx
}

// require makes a run of many seeds fail unless name succeeds in one of them.
func (w *world) require(name string) {
	if _, isKnown := w.Tallies[name]; !isKnown {
		w.Tallies[name] = tally{}
	}
}

// count records one attempt, and its success if err is nil.
func (w *world) count(name string, err error) {
	if errors.Is(err, errSkipped) {
		return
	}
	count := w.Tallies[name]
	count.Tried++
	if err == nil {
		count.Succeeded++
	}
	w.Tallies[name] = count
}

// excuse records a loss that an injected fault explains.
func (w *world) excuse(loss string, cause any) {
	w.logf("excused %s: %v", loss, cause)
	w.count("excused "+loss, nil)
}

func (w *world) logf(format string, args ...any) {
	fmt.Printf("%9.4f %s\n", time.Since(w.began).Seconds(), fmt.Sprintf(format, args...))
}

// fail ends the run at its first violation, because later ones tend to follow from it.
func (w *world) fail(check, format string, args ...any) {
	w.Violation = check + ": " + fmt.Sprintf(format, args...)
	w.logRaftStatus()
	w.logf("VIOLATION %s", w.Violation)
	w.exit()
}

// logRaftStatus prints what each running node knows of the directory. It must not wait for a lock, because a check may
// fail while a server holds one.
func (w *world) logRaftStatus() {
	for _, m := range w.fleet {
		p := m.process
		if p == nil || p.phase == phaseExited || p.inside.Cluster.Node() == nil {
			w.logf("raft of %s: not running", m)
			continue
		}

		dir := p.inside.Cluster.Node().Directory()
		status := dir.Status()
		var voters []*machine
		for _, id := range status.VoterIDs {
			voters = append(voters, w.machineOf[id])
		}
		w.logf("raft of %s: %s in term %d, leader %v, voters %v, applied %d of %d entries, isolated: %q, error: %v",
			m, status.Role, dir.Term(), w.machineOf[status.Leader], voters,
			status.AppliedIndex, status.AppliedIndex+status.ApplyLag, status.StallReason, dir.Err())
	}
}

func (w *world) exit() {
	mustSucceed(os.WriteFile(resultFile, must(json.Marshal(w.result)), 0o600))
	os.Exit(0)
}

func pick[T any](choices ...T) T { return choices[rand.N(len(choices))] }

func oneIn(n int) bool { return rand.N(n) == 0 }

// someOf returns about half of a list, and at least one element.
func someOf[T any](list []T) []T {
	some := slices.DeleteFunc(slices.Clone(list), func(T) bool { return oneIn(2) })
	return append(some, pick(list...))
}

// pause sleeps for a random time up to limit.
func pause(limit time.Duration) { time.Sleep(rand.N(limit)) }
