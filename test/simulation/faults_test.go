//go:build simulation

package simulation

import (
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

// A fault breaks something on or around a machine for a while.
type fault struct {
	name   string
	effect effect
	// begin breaks it, and returns the repair. It returns nil, without blocking, if the fault does not apply.
	begin func(w *world, in *incident) (repair func())
}

// effect says what a fault may explain. Checks excuse a loss by effect and machine, never by a fault's name.
type effect int

const (
	stopsNode   effect = iota // its RAM is lost, and it answers nobody
	cutsLinks                 // messages between some machines are lost
	delaysLinks               // they are late, or a connection breaks
	stallsLog                 // the node cannot take part in Raft
	failsLog                  // likewise, and until it next tries to reopen its log
	failsDisk                 // its cache disk cannot be used
	damagesDisk               // pages on that disk are lost, whenever they are next read
	failsBucket               // the bucket cannot be used
	skewsClock                // the node's wall clock is wrong
	drainsNode                // not a fault: an operator keeps it out of service, and may stop it
)

var (
	terminateFault = fault{"terminate", stopsNode, terminateNode}
	killFault      = fault{"kill", stopsNode, killNode}
	wipeFault      = fault{"wipe", stopsNode, wipeNode}
	vanishFault    = fault{"vanish", stopsNode, vanishNode}
	isolateFault   = fault{"isolate", cutsLinks, isolateNode}
)

var faults = []fault{
	terminateFault,
	killFault,
	wipeFault,
	vanishFault,
	{"power-loss", stopsNode, cutPower},
	isolateFault,
	{"partition", cutsLinks, partitionCluster},
	{"cut-link", cutsLinks, cutLink},
	{"delay-link", delaysLinks, delayLink},
	{"reset-connections", delaysLinks, resetConnections},
	{"hang-log", stallsLog, hangLog},
	{"slow-log", stallsLog, slowLog},
	{"fail-log", failsLog, failLog},
	{"hang-disk", failsDisk, hangDisk},
	{"fail-disk", failsDisk, failDisk},
	{"corrupt-disk", damagesDisk, corruptDisk},
	{"fail-bucket", failsBucket, failBucket},
	{"skew-clock", skewsClock, skewClock},
}

// incident is one occurrence of a fault or a drain.
type incident struct {
	name         string
	effect       effect
	victim       *machine
	others       []*machine // the other machines that it affects directly
	began, ended time.Time  // ended is zero while it lasts
}

func (in *incident) String() string { return fmt.Sprint(in.name, " ", in.victim, " ", in.others) }

// history is a list of incidents, whose methods select from it.
type history []*incident

func (h history) where(keep func(*incident) bool) history {
	return slices.DeleteFunc(slices.Clone(h), func(in *incident) bool { return !keep(in) })
}

func (h history) since(t time.Time) history {
	return h.where(func(in *incident) bool { return in.ended.IsZero() || in.ended.After(t) })
}

// around also selects the incidents from which the cluster may still have been recovering at t.
func (h history) around(t time.Time) history { return h.since(t.Add(-recoveryTime)) }

func (h history) with(effects ...effect) history {
	return h.where(func(in *incident) bool { return slices.Contains(effects, in.effect) })
}

func (h history) on(machines ...*machine) history {
	isListed := func(m *machine) bool { return slices.Contains(machines, m) }
	return h.where(func(in *incident) bool { return isListed(in.victim) || slices.ContainsFunc(in.others, isListed) })
}

func (h history) injected() history {
	return h.where(func(in *incident) bool { return in.effect != drainsNode })
}

// outages selects the faults that can keep a node from its peers.
func (h history) outages() history {
	return h.with(stopsNode, cutsLinks, delaysLinks, stallsLog, failsLog)
}

func (w *world) beginIncident(name string, e effect, victim *machine) *incident {
	in := &incident{name: name, effect: e, victim: victim, began: time.Now()}
	w.history = append(w.history, in)
	return in
}

// inject begins a fault, and returns its repair, or nil if it does not apply.
func (w *world) inject(f fault, victim *machine) (repair func()) {
	w.observe()
	in := w.beginIncident(f.name, f.effect, victim)
	undo := f.begin(w, in)
	if undo == nil {
		w.history = w.history.where(func(other *incident) bool { return other != in })
		return nil
	}

	w.logf("fault %s", in)
	w.count("fault "+f.name, nil)
	return func() {
		undo()
		in.ended = time.Now()
		w.logf("repaired %s", in)
	}
}

// injectRandom injects a fault and repairs it. It prefers the nodes that have the most to do.
func (w *world) injectRandom(f fault, duration time.Duration) {
	victims := w.members()
	for _, p := range w.serving() {
		if p.isLeader() || p.hasOperator {
			victims = append(victims, p.machine)
		}
	}
	if repair := w.inject(f, pick(victims...)); repair != nil {
		time.Sleep(duration)
		repair()
	}
}

func (p *process) isLeader() bool {
	node := p.inside.Cluster.Node()
	return node != nil && node.Directory().Status().Role == "leader"
}

func terminateNode(w *world, in *incident) func() {
	p := in.victim.process
	if !p.isServing() {
		return nil
	}
	p.terminate()
	return p.start
}

func killNode(w *world, in *incident) func() {
	p := in.victim.process
	if !p.isServing() {
		return nil
	}
	p.kill()
	return p.start
}

func wipeNode(w *world, in *incident) func() {
	p := in.victim.process
	if !p.isServing() || !w.canLose(p) {
		return nil
	}
	p.wipe()
	return p.start
}

func cutPower(w *world, in *incident) func() {
	p := in.victim.process
	if !p.isServing() {
		return nil
	}
	p.losePower()
	return p.start
}

// vanishNode takes a server away without notice, like a spot instance. It never returns, and its address drops packets.
// The repair only starts another server, with another name.
func vanishNode(w *world, in *incident) func() {
	m := in.victim
	isAtLimit := len(w.vanished) >= maxVanished || len(w.fleet) >= maxMachines-1
	if isAtLimit || m.hasOperator || !m.process.isServing() || !w.canLose(m.process) {
		return nil
	}
	w.cutOff(m)
	m.process.wipe()
	m.isRetired = true
	w.vanished = append(w.vanished, m)

	successor := w.addMachine()
	successor.isDirectoryOnly = m.isDirectoryOnly
	return successor.start
}

// canLose reports whether most voters would still have their disks without the victim's, in every node's
// configuration. Otherwise only "cluster recover" would help.
func (w *world) canLose(victim *process) bool {
	survives := map[ids.NodeID]bool{}
	var configurations [][]ids.NodeID
	for _, m := range w.members() {
		if p := m.process; p != nil && !p.isWiped {
			survives[p.inside.NodeID] = p != victim
			configurations = append(configurations, p.voters())
		}
	}
	if afterPromotion := w.votersAfterPromotion(victim); afterPromotion != nil {
		configurations = append(configurations, afterPromotion)
	}
	return !slices.ContainsFunc(configurations, func(voters []ids.NodeID) bool { return !isMajority(survives, voters) })
}

// votersAfterPromotion returns the voters that the leader would have if it promoted a node, in the two cases in which
// the loss of that node can then end the quorum. Otherwise it returns nil. The leader may have confirmed such a
// promotion and be about to append it.
//
//   - A voter has vanished, or has been wiped and is not running yet. The leader demotes a wiped voter first once it
//     has restarted, but until then cannot tell it from one that will return.
//   - The only voter is growing to three, which Raft can do only by way of two.
func (w *world) votersAfterPromotion(candidate *process) []ids.NodeID {
	mayVote := func(p *process) bool { return (p.isDirectoryOnly || !w.hasVoters) && !p.isDrained }
	hasVanished := func(id ids.NodeID) bool {
		m := w.machineOf[id]
		return m != nil && m.process.isWiped
	}
	eligible := slices.DeleteFunc(w.serving(), func(p *process) bool { return !mayVote(p) })
	for _, p := range w.serving() {
		voters := p.voters()
		isCandidate := mayVote(candidate) && !slices.Contains(voters, candidate.inside.NodeID)
		isGrowingToThree := len(voters) == 1 && len(eligible) >= 3
		isAtRisk := isGrowingToThree || slices.ContainsFunc(voters, hasVanished)
		if isCandidate && isAtRisk && p.isLeader() {
			return append(slices.Clone(voters), candidate.inside.NodeID)
		}
	}
	return nil
}

func isMajority(group map[ids.NodeID]bool, voters []ids.NodeID) bool {
	present := 0
	for _, id := range voters {
		if group[id] {
			present++
		}
	}
	return 2*present > len(voters)
}

// cutOff cuts the links between a group and all other machines, including future ones.
func (w *world) cutOff(group ...*machine) (repair func()) {
	var links []link
	for outside := range maxMachines {
		if slices.ContainsFunc(group, func(m *machine) bool { return m.index == outside }) {
			continue
		}
		for _, m := range group {
			links = append(links, link{m.index, outside}, link{outside, m.index})
		}
	}
	return w.network.cut(links...)
}

// addPeer adds a random other machine to the incident.
func (w *world) addPeer(in *incident) *machine {
	peer := pick(slices.DeleteFunc(w.members(), func(m *machine) bool { return m == in.victim })...)
	in.others = append(in.others, peer)
	return peer
}

func isolateNode(w *world, in *incident) func() { return w.cutOff(in.victim) }

func partitionCluster(w *world, in *incident) func() {
	peer := w.addPeer(in)
	in.others = w.members() // the victim's side may be the majority
	w.logf("partition of %s and %s from the rest", in.victim, peer)
	return w.cutOff(in.victim, peer)
}

func cutLink(w *world, in *incident) func() {
	peer := w.addPeer(in)
	out, back := link{in.victim.index, peer.index}, link{peer.index, in.victim.index}
	return w.network.cut(pick([]link{out}, []link{back}, []link{out, back})...)
}

func delayLink(w *world, in *incident) func() {
	peer := w.addPeer(in)
	slowed, latency := link{in.victim.index, peer.index}, rand.N(300*time.Millisecond)
	w.logf("delay of %v from %s to %s", latency, in.victim, peer)
	w.network.delay(slowed, latency)
	return func() { w.network.delay(slowed, 0) }
}

func resetConnections(w *world, in *incident) func() {
	peer := w.addPeer(in)
	w.network.Reset(in.victim.index, peer.index)
	return func() {}
}

// beforeIO runs before each fsync, and before each read or write of pages.
func (w *world) beforeIO(path string) error {
	for _, m := range w.fleet {
		file, isOnMachine := strings.CutPrefix(path, m.dataDir()+"/")
		switch {
		case isOnMachine && strings.HasPrefix(file, datadir.RaftDir+"/"):
			// Even a healthy sync takes time, so that faults can land within a change of voters.
			pause(4*time.Millisecond + m.logDelay)
			for m.logHangs > 0 {
				time.Sleep(pollInterval)
			}

			// A node refuses to start on a failing log, and its supervisor would only try again. If the log is slow
			// to open, the node serves its cache before that is decided.
			if m.logError != nil && m.process.isServing() && m.process.inside.Cluster.Node() != nil {
				return m.logError
			}
		case isOnMachine && isSegment(file):
			pause(200 * time.Microsecond)
			for m.diskHangs > 0 {
				time.Sleep(pollInterval)
			}
			return m.diskError
		}
	}
	return nil
}

func isSegment(path string) bool { return filepath.Ext(path) == ".seg" }

func hangLog(_ *world, in *incident) func() {
	if in.victim.logHangs > 0 {
		return nil // in a row, such faults would outlast the minute for which a starting node waits
	}
	in.victim.logHangs++
	return func() { in.victim.logHangs-- }
}

func slowLog(_ *world, in *incident) func() {
	if in.victim.logDelay > 0 {
		return nil
	}
	in.victim.logDelay = pick(50*time.Millisecond, 500*time.Millisecond)
	return func() { in.victim.logDelay = 0 }
}

func failLog(_ *world, in *incident) func() {
	if in.victim.logError != nil {
		return nil
	}
	in.victim.logError = pick(syscall.ENOSPC, syscall.EIO)
	return func() { in.victim.logError = nil }
}

func hangDisk(_ *world, in *incident) func() {
	if !in.victim.hasDisk() {
		return nil
	}
	in.victim.diskHangs++
	return func() { in.victim.diskHangs-- }
}

func failDisk(_ *world, in *incident) func() {
	if !in.victim.hasDisk() || in.victim.diskError != nil {
		return nil
	}
	in.victim.diskError = syscall.EIO
	return func() { in.victim.diskError = nil }
}

// corruptDisk changes a byte in a quarter of the pages on a disk.
func corruptDisk(_ *world, in *incident) func() {
	if !in.victim.hasDisk() || !in.victim.process.isServing() {
		return nil
	}
	mustSucceed(filepath.WalkDir(in.victim.dataDir(), func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !isSegment(path) {
			return err
		}
		file := must(os.OpenFile(path, os.O_WRONLY, 0))
		for page := range must(file.Stat()).Size() / paging.UnitBytes {
			if oneIn(4) {
				must(file.WriteAt([]byte{0xa5}, page*paging.UnitBytes+rand.Int64N(paging.UnitBytes)))
			}
		}
		return file.Close()
	}))
	return func() {}
}

func failBucket(w *world, _ *incident) func() {
	if !w.hasBucket || w.bucket.failure != nil {
		return nil
	}
	w.bucket.failure = pick(bucket.ErrThrottled, bucket.ErrInterrupted, errBucketDenies, errBucketHangs)
	return func() { w.bucket.failure = nil }
}

func skewClock(_ *world, in *incident) func() {
	in.victim.clockSkew = rand.N(2*time.Hour) - time.Hour
	return func() { in.victim.clockSkew = 0 }
}
