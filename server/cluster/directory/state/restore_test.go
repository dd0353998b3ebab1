package state

import (
	"bytes"
	"runtime"
	"runtime/debug"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// snapshotOfRuns returns a snapshot with full runs. With few shards, each is as large as in a large cluster.
func snapshotOfRuns(t testing.TB, claims, shards int) []byte {
	t.Helper()
	s := New(int64(claims))
	if _, err := s.Apply(statetest.Join(statetest.NodeID(1), 1, "n")); err != nil {
		t.Fatal(err)
	}
	for i := range claims {
		keys := statetest.RunKeys(i)
		keys[0][15] = byte(i % shards)
		s.claims.put(claim{key: keys[0], parts: 1, tag: 1, run: runs.MembersOf(keys[:])})
	}

	var out bytes.Buffer
	if err := s.Snapshot().Write(&out); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

// Each table is built once, so a restore allocates a fixed multiple of the snapshot's size.
func TestRestoreIsLinear(t *testing.T) {
	const claims = 16 * claimsPerRecord
	snapshot := snapshotOfRuns(t, claims, 1)

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	s, err := Restore(bytes.NewReader(snapshot), claims)
	runtime.ReadMemStats(&after)
	if err != nil {
		t.Fatal(err)
	}
	if ratio := int(after.TotalAlloc-before.TotalAlloc) / len(snapshot); ratio > 15 {
		t.Errorf("the restore allocated %d times the snapshot's size", ratio)
	}
	for i := range claims {
		if k := statetest.RunKeys(i)[1+i%(paging.RunBlocks-1)]; len(s.Locate(k, nil)) != 1 {
			t.Fatalf("a block of run %d has no holder", i)
		}
	}
}

// BenchmarkRestore restores 8 of the 256 shards of a directory of 64 full nodes.
func BenchmarkRestore(b *testing.B) {
	const claims = 362_500
	snapshot := snapshotOfRuns(b, claims, 8)
	defer debug.SetGCPercent(debug.SetGCPercent(10)) // as in the daemon
	runtime.GC()

	cpu := func() int64 {
		var usage syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
		return usage.Utime.Nano() + usage.Stime.Nano()
	}
	start := cpu()
	for b.Loop() {
		if _, err := Restore(bytes.NewReader(snapshot), claims); err != nil {
			b.Fatal(err)
		}
	}
	b.ReportMetric(float64(cpu()-start)/float64(b.N*claims), "cpu-ns/claim")
}
