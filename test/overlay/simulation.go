package main

import (
	"fmt"
	"go/version"
	"os/exec"
	"path/filepath"
	"strings"
)

// knownGo is the release of Go, with any patch version, whose sources goPatches were written for. Anchors that still
// match in another release prove nothing, because it may have new sources of randomness.
const knownGo = "go1.26"

// goPatches make a synctest bubble a function of runtime.simulationState. They assume one processor, and no garbage
// collection except where the simulation asks for it. Their paths are relative to GOROOT/src.
var goPatches = []patch{
	{
		// Fake time advances while a goroutine waits for a mutex, whose holder may be sleeping, or for a client of a
		// Unix socket, which never comes.
		file:   "runtime/runtime2.go",
		anchor: "waitReasonSynctestSelect:        true,",
		replacement: `$0 waitReasonIOWait: true,
			waitReasonSyncMutexLock: true, waitReasonSyncRWMutexRLock: true, waitReasonSyncRWMutexLock: true,`,
	},
	{
		// A mutex decides by fake time whether its waiters are starving.
		file:        "runtime/sema.go",
		anchor:      "func internal_sync_nanotime() int64 {",
		replacement: "$0 if bubble := getg().bubble; bubble != nil { return bubble.now }",
	},
	{
		// The keys of the hash functions are the same in each process.
		file:        "runtime/rand.go",
		anchor:      "globalRand.state.Init(*seed)",
		replacement: "clear(seed[:]); $0",
	},
	{
		// The generator is SplitMix64 (Steele, Lea and Flood, 2014).
		file:   "runtime/rand.go",
		anchor: "var readRandomFailed bool",
		replacement: `$0

//go:linkname simulationState
var simulationState uint64

var initState uint64

//go:nosplit
func simulationRand() uint64 { return splitMix(&simulationState) }

//go:nosplit
func splitMix(state *uint64) uint64 {
	*state += 0x9e3779b97f4a7c15
	x := (*state ^ *state>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}`,
	},
	{
		// Maps and math/rand follow the seed, and packages are initialized alike in each process. The runtime holds a
		// lock when it draws a number for a new thread, which happens at no reproducible moment.
		file:   "runtime/rand.go",
		anchor: "func rand() uint64 {",
		replacement: `$0
			if gp := getg(); gp.m.locks == 0 && gp.bubble != nil { return simulationRand() }
			if gp := getg(); gp.m.locks == 0 && gp.goid == 1 { return splitMix(&initState) }`,
	},
	{
		// The seed chooses among the ready cases of a select.
		file:        "runtime/select.go",
		anchor:      "j := cheaprandn(uint32(norder + 1))",
		replacement: "$0; if gp.bubble != nil { j = uint32(simulationRand()) % uint32(norder+1) }",
	},
	{
		// A select would start its timers in the order of their channels' addresses, which differs between runs.
		file:        "runtime/select.go",
		anchor:      "\tblockTimerChan(c)",
		replacement: "",
	},
	{
		// It starts them in the seeded order of its cases instead.
		file:        "runtime/select.go",
		anchor:      "// wait for someone to wake us up",
		replacement: "for _, i := range pollorder { if c := scases[i].c; c.timer != nil { blockTimerChan(c) } }",
	},
	{
		// The seed orders the timers that fire at the same fake time.
		file:        "runtime/time.go",
		anchor:      "t.rand = cheaprand()",
		replacement: "t.rand = uint32(simulationRand())",
	},
	{
		// The seed decides whether a woken goroutine runs next or last.
		file:        "runtime/proc.go",
		anchor:      "randomizeScheduler && next && randn(2) == 0",
		replacement: "simulationState != 0 && next && (gp.bubble == nil || simulationRand()&1 == 0)",
	},
	{
		// The system monitor rests. It would preempt goroutines, also in system calls, and wake others by real time.
		file:        "runtime/proc.go",
		anchor:      "usleep(delay)",
		replacement: "$0; for simulationState != 0 { usleep(1e6) }",
	},
	{
		// So does the scavenger. Its place in the run queue would decide which goroutines overflow from there.
		file:        "runtime/mgcscavenge.go",
		anchor:      "func (s *scavengerState) wake() {",
		replacement: "$0 if simulationState != 0 { return }",
	},
	{
		// The heap uses huge pages, because it grows by a gigabyte between collections.
		file:        "runtime/mem_linux.go",
		anchor:      "// Disable huge pages if the GODEBUG for it is set.",
		replacement: "madvise(v, n, _MADV_HUGEPAGE); $0",
	},
	{
		// The global run queue gets no periodic turn, because the runtime's own goroutines advance that period too.
		file:        "runtime/proc.go",
		anchor:      "pp.schedtick%61 == 0",
		replacement: "simulationState == 0 && $0",
	},

	// Addresses differ between runs, so keys that may contain one all get the same hash. Their order in a map then
	// depends only on the operations. Splitting a table cannot separate such keys, so tables get their largest size.
	{"internal/abi/map.go", "Hasher    func(", "KeyHasher func("},
	{"reflect/map.go", "mt.Hasher =", "mt.KeyHasher ="},
	{"internal/runtime/maps/table.go", "const maxTableCapacity = 1024", "const maxTableCapacity = 8192"},
	{
		file:   "internal/abi/map.go",
		anchor: "func (mt *MapType) NeedKeyUpdate() bool {",
		replacement: `func (mt *MapType) Hasher(key unsafe.Pointer, seed uintptr) uintptr {
				if mayHaveAddress(mt.Key) { return seed }
				return mt.KeyHasher(key, seed)
			}
			func mayHaveAddress(t *Type) bool {
				if !t.Pointers() || t.Kind() == String { return false }
				if t.Kind() != Struct { return true }
				for _, field := range t.StructType().Fields {
					if mayHaveAddress(field.Typ) { return true }
				}
				return false
			}
			$0`,
	},

	// The simulation records what each sync has made durable.
	{
		file:   "syscall/syscall_linux.go",
		anchor: "func Syscall(trap, a1, a2, a3 uintptr) (r1, r2 uintptr, err Errno) {",
		replacement: `$0
			if (trap == SYS_FSYNC || trap == SYS_FDATASYNC) && SimulateSync != nil { SimulateSync(int(a1)) }`,
	},
	{
		file:   "syscall/syscall_linux.go",
		anchor: "const ImplementsGetwd = true",
		replacement: `$0

//go:linkname SimulateSync
var SimulateSync func(fd int)`,
	},

	// The simulation may delay or fail each fsync, such as those of Raft's log.
	{
		file:   "os/file_unix.go",
		anchor: "const _UTIME_OMIT = unix.UTIME_OMIT",
		replacement: `$0

//go:linkname SimulateIO
var SimulateIO = func(path string) error { return nil }`,
	},
	{
		file:        "os/file_posix.go",
		anchor:      "if e := f.pfd.Fsync(); e != nil {",
		replacement: `if e := SimulateIO(f.name); e != nil { return f.wrapErr("sync", e) }; $0`,
	},
}

// simulationPatches are all that the simulation changes in kvtier itself.
var simulationPatches = []patch{
	// Raft's log is compacted every few seconds. At the real limits, no run would take a snapshot.
	{"server/cluster/directory/compaction.go", "snapshotEntries = 16384", "snapshotEntries = 48"},
	{"server/cluster/directory/compaction.go", "trailingTime = 10 * time.Minute", "trailingTime = 2 * time.Second"},
	{"server/cluster/directory/compaction.go", "trailingLogs = 4096", "trailingLogs = 16"},
	{"server/cluster/directory/compaction.go", "markEntries = 64", "markEntries = 8"},
	{"server/cluster/directory/config.go", "snapshotCheckInterval = 5 *", "snapshotCheckInterval ="},

	// The report counts what Raft does with its snapshots.
	{"server/cluster/directory/fsm.go", "\ntype fsm struct", "\nvar countEvent func(name string)\n$0"},
	{
		file:        "server/cluster/directory/raftstore/endmark.go",
		anchor:      "// markedLog records",
		replacement: "var countEvent func(name string)\n$0",
	},
	{
		file:        "server/cluster/directory/raftstore/endmark.go",
		anchor:      "DeleteRange(low, high uint64) error {",
		replacement: `$0 if high < l.end { countEvent("log compaction") }`,
	},
	{
		file:   "server/cluster/directory/fsm.go",
		anchor: "f.onReplaced()",
		replacement: `$0
			if f.started.Load() {
				countEvent("snapshot from the leader")
			} else {
				countEvent("start from a snapshot")
			}`,
	},
	{
		// Raft's log gets small files, like the caches. The simulation copies a file at each sync.
		file:        "server/cluster/directory/raftstore/stores.go",
		anchor:      "wal.WithMetaStore(manifest),",
		replacement: "$0 wal.WithSegmentSize(128<<10),",
	},
	{
		// The reads and writes of pages may hang or fail, underneath the real disk driver.
		file:        "tier/nvme/disk.go",
		anchor:      "transfer(readOrWrite vectoredIO, vec [][]byte, offset int64) error {",
		replacement: "$0 if err := os.SimulateIO(f.os.Name()); err != nil { return err }",
	},
}

// plantedBugs are those that only the simulation uses. Its TestPlantedBugsAreCaught names the check for each.
var plantedBugs = []patch{
	{
		file:        "server/cluster/directory/history.go",
		anchor:      "rpc raft.RPC) (isRefused bool) {",
		replacement: `$0 if failpoint.On("overwrite-history") { return false }`,
	},
	{
		file:        "server/drain/driver.go",
		anchor:      "retired := d.r.directory().RetireVoter(toNodeID(p.GetNode()))",
		replacement: `$0 || failpoint.On("drain-ignores-quorum")`,
	},
	{
		file:        "tier/purge.go",
		anchor:      "func (h *Hierarchy) SetPurges(list paging.PurgeList) {",
		replacement: `$0 if failpoint.On("purge-keeps-pages") { return }`,
	},
	{
		file:        "tier/age.go",
		anchor:      "isExpired(b *block, now, leadSeconds uint32) bool {",
		replacement: `$0 if failpoint.On("ignore-max-age") { return false }`,
	},
	{
		file:        "server/sessions/hashstore_backup.go",
		anchor:      "h.markWritten(req.GetSession())",
		replacement: `$0; if failpoint.On("backup-drops-hashes") && rec.GetEpoch() == req.GetEpoch() { return nil }`,
	},
	{
		file:        "server/sessions/migrator.go",
		anchor:      "resume(rec *dirstate.Session, startup bool) {",
		replacement: `$0 if failpoint.On("forget-migrations") { return }`,
	},
	{
		file:        "server/cluster/transport/link.go",
		anchor:      "observeIncarnation(incarnation ids.Incarnation) {",
		replacement: `$0 if failpoint.On("restart-keeps-backoff") { return }`,
	},
	{
		file:        "server/stopfence.go",
		anchor:      "f.isRaised.Store(dir.Has(datadir.StopMarker))",
		replacement: `if !failpoint.On("serve-after-removal") { $0 }`,
	},
	{
		file:        "server/cluster/directory/config.go",
		anchor:      "c.OpenTimeout = cmp.Or(c.OpenTimeout, time.Minute)",
		replacement: `$0; if failpoint.On("stalled-leader-stays") { c.StallTimeout = time.Hour }`,
	},
	{
		file:   "server/cluster/directory/replica.go",
		anchor: "case r.isAbsent():",
		replacement: `case failpoint.On("candidates-restart") && r.raft.State() == raft.Candidate:
			d.isolate("no leader")
			$0`,
	},
	{
		file:        "server/cluster/directory/leader.go",
		anchor:      "RetireVoter(id ids.NodeID) bool {",
		replacement: `$0 if failpoint.On("vote-never-retires") { return false }`,
	},
}

// addGoSources applies goPatches to the go command's standard library, and adds the results to sources under their
// absolute paths.
func addGoSources(sources map[string]string) error {
	output, err := exec.Command("go", "env", "GOVERSION", "GOROOT").Output()
	if err != nil {
		return fmt.Errorf("find Go's sources: %w", err)
	}
	release, root, _ := strings.Cut(strings.TrimSpace(string(output)), "\n")
	if err := checkGoRelease(release); err != nil {
		return err
	}

	patched, err := applyPatches(filepath.Join(root, "src"), goPatches)
	if err != nil {
		return fmt.Errorf("patch %s for the simulation: %w", release, err)
	}
	for file, source := range patched {
		sources[filepath.Join(root, "src", file)] = source
	}
	return nil
}

// checkGoRelease fails unless release, such as "go1.26.8 X:nodwarf5", is a version of knownGo.
func checkGoRelease(release string) error {
	name, _, _ := strings.Cut(release, " ")
	if version.Lang(name) != knownGo {
		return fmt.Errorf("the simulation patches the runtime of %s, but this is %s; use that release, "+
			`or follow "Upgrade Go" in docs/design/simulation.md`, knownGo, release)
	}
	return nil
}
