package directory

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// Directory is this node's replica. All methods may be called at the same time
// from many goroutines.
type Directory struct {
	cfg    Config
	log    *slog.Logger
	ctx    context.Context // ends with Close; bounds what runs in the background
	cancel context.CancelFunc
	loops  sync.WaitGroup

	// slots bounds proposals that wait for Raft; each holds one goroutine.
	slots chan struct{}

	now     atomic.Pointer[replica]
	shown   atomic.Pointer[fsm]    // what Read shows; see state
	stalled atomic.Pointer[string] // why this replica is cut off; nil: it is not
	failed  atomic.Pointer[error]  // why it can never go on; nil: it can

	clock    clock
	relief   relief
	feed     *SessionFeed
	replaced atomic.Pointer[func()] // told that the state came from a snapshot; nil: nobody is
}

// replica is one run of Raft. When a disk that hung or failed answers again, the
// replica that was cut off is closed and another opened.
type replica struct {
	raft   *raft.Raft
	fsm    *fsm
	link   *link
	stores *Stores
	disk   *watched
	opened time.Time
	had    uint64 // last entry of the log then
	closed bool   // owned by who closes: watch, and Close once that has ended

	// restoring has room for the one restore from a snapshot that runs: until it has ended Raft
	// commits nothing, and panics if it is shut down.
	restoring chan struct{}

	// Calls of Raft whose answer somebody waits for.
	calls struct {
		sync.Mutex
		refused bool // no more are begun
		running int
		ended   chan struct{} // closed when the last one has ended after that
	}
}

// begin notes a call of Raft that waits for an answer; false: this run ends.
func (r *replica) begin() bool {
	r.calls.Lock()
	defer r.calls.Unlock()
	if r.calls.refused {
		return false
	}
	r.calls.running++
	return true
}

func (r *replica) end() {
	r.calls.Lock()
	defer r.calls.Unlock()
	if r.calls.running--; r.calls.running == 0 && r.calls.refused {
		close(r.calls.ended)
	}
}

// refuse lets no more calls begin; the channel is closed when the last has ended.
func (r *replica) refuse() <-chan struct{} {
	r.calls.Lock()
	defer r.calls.Unlock()
	if !r.calls.refused {
		r.calls.refused = true
		if r.calls.running == 0 {
			close(r.calls.ended)
		}
	}
	return r.calls.ended
}

// Open starts the replica. On error nothing runs and nothing is held, except where the
// disk did not answer within OpenWithin (paging.ErrIO): what it holds then is given back
// when it answers.
func Open(cfg Config) (*Directory, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	d := &Directory{cfg: cfg, log: cfg.Logger, slots: make(chan struct{}, maxProposals), feed: newSessionFeed()}
	d.relief.asked, d.relief.nodes = make(chan struct{}, 1), map[placement.NodeID]*relieving{}
	d.ctx, d.cancel = context.WithCancel(context.Background())
	r, err := d.openWithin(cfg.Bootstrap)
	if err != nil {
		d.cancel()
		return nil, err
	}
	d.shown.Store(r.fsm)
	d.use(r)
	d.loops.Go(d.watch) // owner: Directory; exits at Close
	d.loops.Go(d.lead)  // owner: Directory; exits at Close
	return d, nil
}

// use makes r the run of this replica.
func (d *Directory) use(r *replica) {
	d.now.Store(r)
	if d.Err() != nil { // it failed before there was this run to cut off
		r.link.cut.Store(true)
	}
}

// state is what Read shows. A run that was opened anew begins at its last snapshot: until it
// has applied as much as is shown already, that stays, so that nobody sees what was long ago.
func (d *Directory) state() *fsm {
	f, now := d.shown.Load(), d.now.Load().fsm
	if f == now || now.reached.Load() < f.reached.Load() {
		return f
	}
	if d.shown.CompareAndSwap(f, now) {
		d.feed.addAll()
		d.stateReplaced()
	}
	return now
}

// openWithin opens the first run, or gives up on a disk that does not answer: a call of
// the file system cannot be ended.
func (d *Directory) openWithin(bootstrap bool) (*replica, error) {
	type opened struct {
		r   *replica
		err error
	}
	done := make(chan opened)
	gone := make(chan struct{}) // closed when nobody receives any more
	go func() {                 // owner: Open; exits when the disk has answered, which nothing can hasten
		var o opened
		o.r, o.err = d.openFirst(bootstrap)
		select {
		case done <- o:
		case <-gone:
			if o.err == nil {
				_ = o.r.close(d.cfg.StallAfter / 2) // nobody is left to tell
			}
		}
	}()
	timer := time.NewTimer(d.cfg.OpenWithin)
	defer timer.Stop()
	select {
	case o := <-done:
		return o.r, o.err
	case <-timer.C:
		close(gone)
		return nil, fmt.Errorf("directory: %s could not be opened within %v: the disk under it does not answer: see what the kernel says of it (dmesg), "+
			"then start the node again, or name another data directory to join anew: %w", d.cfg.Dir, d.cfg.OpenWithin, paging.ErrIO)
	}
}

func (d *Directory) openFirst(bootstrap bool) (*replica, error) {
	if d.cfg.Dir != "" {
		if err := os.MkdirAll(d.cfg.Dir, 0o700); err != nil {
			return nil, fmt.Errorf("directory: %w", err)
		}
	}
	r, err := d.open(bootstrap)
	if errors.Is(err, paging.ErrIO) || errors.Is(err, syscall.EIO) || errors.Is(err, wal.ErrCorrupt) {
		return nil, fmt.Errorf("%w: see what the kernel says of the disk (dmesg), then start the node again, or name another data directory to join anew", err)
	}
	return r, err
}

func (d *Directory) open(bootstrap bool) (*replica, error) {
	st, err := d.cfg.OpenStores(d.cfg.Dir)
	if err != nil {
		return nil, err
	}
	r := &replica{stores: st, link: newLink(&d.cfg), opened: time.Now(), restoring: make(chan struct{}, 1)}
	r.calls.ended = make(chan struct{})
	r.fsm = newFSM(d.cfg.MaxClaims, d.Fail, d.stateReplaced, d.feed)
	r.disk = newWatched(func(err error) {
		r.link.cut.Store(true)
		r.fsm.stop(err)
	})
	r.fsm.disk = r.disk
	if err := d.start(r, bootstrap); err != nil {
		if failure := r.disk.failure(); failure != nil {
			err = failure // whatever Raft makes of it
		}
		return nil, errors.Join(fmt.Errorf("directory in %s: %w", d.cfg.Dir, errors.Join(err, r.fsm.unread)), r.link.Close(), st.Close())
	}
	return r, nil
}

func (d *Directory) start(r *replica, bootstrap bool) error {
	conf := d.cfg.raft()
	log := &recentLog{watchedLog: watchedLog{r.stores.Log, r.disk}}
	stable := watchedStable{r.stores.Stable, r.disk}
	snapshots := watchedSnapshots{r.stores.Snapshots, r.disk, r.fsm}
	if bootstrap {
		known, err := raft.HasExistingState(log, stable, snapshots)
		if err != nil {
			return err
		}
		if !known {
			self := raft.Server{ID: conf.LocalID, Address: raft.ServerAddress(conf.LocalID)}
			err := raft.BootstrapCluster(conf, log, stable, snapshots, r.link, raft.Configuration{Servers: []raft.Server{self}})
			if err != nil {
				return err
			}
		}
	}
	var err error
	if r.raft, err = raft.NewRaft(conf, r.fsm, log, stable, snapshots, r.link); err != nil {
		return err
	}
	r.had = r.raft.LastIndex()
	r.fsm.started.Store(true)
	if err := r.disk.failure(); err != nil { // which Raft was not told
		return errors.Join(err, r.raft.Shutdown().Error())
	}
	return nil
}

// close stops the run. It does nothing the second time. Raft waits for a call of the store that has not ended. What
// waits for an answer has to get it before: a Raft that is shut down answers
// nothing that is still queued. A leader that reaches nobody gives up in a
// heartbeat or two, which answers them too.
func (r *replica) close(within time.Duration) error {
	if r.closed {
		return nil
	}
	r.closed = true
	timer := time.NewTimer(within)
	defer timer.Stop()
	select {
	case <-r.refuse():
	case <-timer.C:
	}
	r.restoring <- struct{}{} // for good
	stopped := r.raft.Shutdown()
	err := r.link.Close() // what is on the way to another replica ends now, not at its timeout
	return errors.Join(stopped.Error(), err, r.stores.Close())
}

// stateReplaced tells who wants to know that the state came from a snapshot.
func (d *Directory) stateReplaced() {
	if told := d.replaced.Load(); told != nil {
		(*told)()
	}
}

// Fail ends this node's part in the directory, and Err says why: it votes, leads and
// proposes no more, and its state stays as it is.
func (d *Directory) Fail(err error) {
	if d.failed.CompareAndSwap(nil, &err) {
		d.log.Error("directory replica stops", "err", err)
		if r := d.now.Load(); r != nil { // nil: it is not open yet
			r.link.cut.Store(true)
		}
	}
}

// Err is why this replica cannot go on; nil: it can.
func (d *Directory) Err() error {
	if err := d.failed.Load(); err != nil {
		return *err
	}
	return nil
}

// Stalled says why this replica is cut off from the others at present; "": it is not.
func (d *Directory) Stalled() string {
	if why := d.stalled.Load(); why != nil {
		return *why
	}
	return ""
}

// restoreWithin is how long a stop waits for a restore from a snapshot: pages that are only in
// RAM are written down after it, within the same stop.
const restoreWithin = 10 * time.Second

// Close stops the replica and joins what it started. A log disk that hangs
// delays it by at most StallAfter, and a restore by restoreWithin; then an
// error says that it was left.
func (d *Directory) Close() error {
	d.cancel()
	within := d.cfg.StallAfter
	if d.Stalled() == "" && len(d.now.Load().restoring) > 0 {
		within = max(within, restoreWithin)
	}
	done := make(chan error, 1)
	go func() { // owner: Close; exits when the store's last call ends, which nothing can hasten
		d.loops.Wait()
		done <- d.now.Load().close(d.cfg.StallAfter / 2)
	}()
	timer := time.NewTimer(within)
	defer timer.Stop()
	select {
	case err := <-done:
		return err
	case <-timer.C:
		return fmt.Errorf("directory log in %s does not answer: left open: %w", d.cfg.Dir, paging.ErrIO)
	}
}

const (
	watchEvery  = 100 * time.Millisecond
	reopenEvery = time.Second // at least between two restarts on a disk that fails
	reopenMost  = time.Minute // to which that grows while the log takes no entry in between
	reopenShare = 10          // times as long as the last one took, so that a large log is not opened all the time
)

// watch cuts the replica off when its disk hangs or fails, and starts it anew when that
// answers again. A leader in particular would otherwise stay leader for ever.
func (d *Directory) watch() {
	var next time.Time // restart, at the earliest
	pause := reopenEvery
	tick := time.NewTicker(watchEvery)
	defer tick.Stop()
	for {
		select {
		case <-d.ctx.Done():
			return
		case <-tick.C:
		}
		d.state() // also where nobody reads
		r := d.now.Load()
		d.seeTime(r)
		if err := r.boundLog(d.cfg.snapshotBytes); err != nil {
			d.log.Error("directory log is not bounded", "err", err)
		}
		switch took, failure := r.disk.oldest(), r.disk.failure(); {
		case d.Err() != nil:
		case took > d.cfg.StallAfter:
			d.cutOff(fmt.Sprintf("stalled disk: a write to the directory log in %s has not ended for over %v", d.cfg.Dir, d.cfg.StallAfter))
		case failure != nil && d.stalled.Load() == nil:
			d.cutOff(fmt.Sprintf("failing disk: in %s %v", d.cfg.Dir, failure))
		case d.stalled.Load() != nil && took == 0 && !time.Now().Before(next):
			switch {
			case r.closed: // none could be opened since
			case r.disk.appended.Load() || time.Since(r.opened) > reopenMost:
				pause = reopenEvery
			default:
				pause = min(2*pause, reopenMost)
			}
			next = time.Now().Add(max(pause, reopenShare*d.restart(r)))
		}
	}
}

// boundLog makes a snapshot due, whatever the number of entries, when so many bytes were
// applied since the last. It takes no snapshot, and never waits.
func (r *replica) boundLog(most int64) error {
	entries, size := r.fsm.applied.entries.Load(), r.fsm.applied.bytes.Load()
	conf, threshold := r.raft.ReloadableConfig(), uint64(snapshotEntries)
	if size >= most {
		threshold = 1
	}
	if conf.SnapshotThreshold == threshold {
		return nil
	}
	conf.SnapshotThreshold = threshold
	if size >= most {
		conf.TrailingLogs = uint64(min(trailingLogs, max(1, most/2*entries/size)))
	}
	return r.raft.ReloadConfig(conf)
}

// cutOff keeps this replica from the others until its disk answers.
func (d *Directory) cutOff(why string) {
	if d.stalled.CompareAndSwap(nil, &why) {
		d.now.Load().link.cut.Store(true)
		d.log.Error("directory replica is cut off", "why", why)
	}
}

// restart replaces a run that was cut off, if its disk lets another begin: watch tries
// again. It returns how long that one took to open.
func (d *Directory) restart(old *replica) (took time.Duration) {
	if err := old.close(d.cfg.StallAfter / 2); err != nil {
		d.log.Warn("directory replica that was cut off is not closed cleanly", "err", err)
	}
	start := time.Now()
	r, err := d.open(false)
	took = time.Since(start)
	switch {
	case err == nil:
		d.use(r)
		d.stalled.Store(nil)
		d.log.Info("directory replica rejoins: its disk answers again")
	case errors.Is(err, paging.ErrIncompatible):
		d.Fail(fmt.Errorf("restart after its disk failed: %w", err))
	default:
		if why := fmt.Sprintf("failing disk: %v", err); why != d.Stalled() {
			d.stalled.Store(&why)
			d.log.Error("directory replica stays cut off", "err", err)
		}
	}
	return took
}

// Read calls see with the local state, between two commands. see must be short
// and keep nothing of it. It never waits for the log, and never goes back in it.
func (d *Directory) Read(see func(*State)) { d.state().read(see) }

// Locate appends to out, for each key, how many holders it has, and to holders
// the holders one after another. It reads the local replica only.
func (d *Directory) Locate(keys []placement.BlockKey, counts []int, holders []Holder) ([]int, []Holder) {
	d.Read(func(s *State) { counts, holders = s.LocateAll(keys, counts, holders) })
	return counts, holders
}

// LongestApply is the longest that a command has waited for the state, which readers and
// snapshots hold meanwhile, and taken to be applied since the call before.
func (d *Directory) LongestApply() time.Duration {
	return time.Duration(d.now.Load().fsm.longest.Swap(0))
}

// Leader is the node that leads; false: nobody that this replica knows of.
func (d *Directory) Leader() (placement.NodeID, bool) {
	_, id := d.now.Load().raft.LeaderWithID()
	if id == "" {
		return placement.NodeID{}, false
	}
	node, err := nodeOf(id)
	return node, err == nil
}

// Heard is when the replica of a node last answered this one, which leads. The zero time:
// it did not.
func (d *Directory) Heard(node placement.NodeID) time.Time {
	at, _ := d.now.Load().link.heard(serverID(node))
	return at
}

// NoQuorum says which voters are out of sight, and what to do, where no leader is known and
// those left are too few to elect one; else it is "".
func (d *Directory) NoQuorum() string {
	f := d.now.Load().raft.GetConfiguration()
	if _, led := d.Leader(); led || f.Error() != nil {
		return ""
	}
	seen := map[raft.ServerID]bool{serverID(d.cfg.ID): true}
	for _, m := range d.cfg.Peers.Members() {
		seen[serverID(m.ID)] = m.Seen || m.ID == d.cfg.ID
	}
	voters, gone := 0, []string{}
	for _, s := range f.Configuration().Servers {
		if s.Suffrage != raft.Voter {
			continue
		}
		voters++
		if id, err := nodeOf(s.ID); err == nil && !seen[s.ID] {
			name := id.Short()
			d.Read(func(st *State) {
				if n, ok := st.Node(id); ok && n.Name != "" {
					name = n.Name
				}
			})
			gone = append(gone, name)
		}
	}
	if 2*len(gone) < voters || len(gone) == 0 {
		return ""
	}
	slices.Sort(gone)
	return fmt.Sprintf("no quorum: of %d voters these do not answer: %s; start them, or if they are gone for good see docs/cluster.md, \"Quorum is lost for good\"", voters, strings.Join(gone, ", "))
}

// Status is the state of the replica, for people.
type Status struct {
	Leader    placement.NodeID
	HasLeader bool
	Role      string // "leader", "follower", "candidate" or "shutdown"
	Voter     bool
	Voters    int
	VoterIDs  []placement.NodeID
	Replicas  int
	Applied   uint64 // last command that Read shows; 0: none since a snapshot
	Behind    uint64 // entries in the log here that are not applied
	Stalled   string
}

// Status reports how the replica is.
func (d *Directory) Status() Status {
	r := d.now.Load()
	s := Status{Role: roleName(r.raft.State()), Applied: d.state().index.Load(), Stalled: d.Stalled()}
	s.Leader, s.HasLeader = d.Leader()
	if last := r.raft.LastIndex(); last > s.Applied {
		s.Behind = last - s.Applied
	}
	if f := r.raft.GetConfiguration(); f.Error() == nil {
		for _, server := range f.Configuration().Servers {
			s.Replicas++
			if server.Suffrage == raft.Voter {
				s.Voters++
				if id, err := nodeOf(server.ID); err == nil {
					s.VoterIDs = append(s.VoterIDs, id)
				}
				s.Voter = s.Voter || server.ID == serverID(d.cfg.ID)
			}
		}
	}
	return s
}

func roleName(s raft.RaftState) string {
	switch s {
	case raft.Leader:
		return "leader"
	case raft.Candidate:
		return "candidate"
	case raft.Follower:
		return "follower"
	case raft.Shutdown:
	}
	return "shutdown"
}
