//go:build e2e

package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/replay"
)

// testDiskBytes is just enough for a node's NVMe tier and Raft log.
const testDiskBytes = 640 << 20

// mountDisk mounts a loopback file system on a node's data directory.
func mountDisk(t *testing.T, dir string) {
	t.Helper()
	image := filepath.Join(dir, "disk")
	mountPoint := filepath.Join(dir, "data")
	f, err := os.Create(image)
	if err != nil {
		t.Fatal(err)
	}
	if err := f.Truncate(testDiskBytes); err != nil {
		t.Fatal(err)
	}

	f.Close()
	if err := os.Mkdir(mountPoint, 0o700); err != nil {
		t.Fatal(err)
	}

	for _, args := range [][]string{
		{"mkfs.ext4", "-q", "-F", image},
		{"mount", "-o", "loop,noatime", image, mountPoint},
	} {
		if output, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
			t.Skipf("cannot mount a loopback file system: %v: %v %s", args, err, output)
		}
	}

	t.Cleanup(func() {
		if output, err := exec.Command("umount", mountPoint).CombinedOutput(); err != nil {
			t.Errorf("umount: %v %s", err, output)
		}
	})

	if err := os.Remove(filepath.Join(mountPoint, "lost+found")); err != nil {
		t.Fatal(err)
	}
}

func (c *faultCluster) dataDir(i int) string {
	return filepath.Join(c.Fleet.Nodes[i].Config.Dir, "data")
}

// fillDisk temporarily uses up all free space on a node's disk.
func (c *faultCluster) fillDisk(role replay.OutageTarget) (failover, recovery time.Duration) {
	outage, err := c.PrepareOutage(c.t.Context(), role)
	c.must(err)
	filler := filepath.Join(c.dataDir(outage.Victim), "filler")

	// dd is expected to fail with ENOSPC.
	_ = exec.CommandContext(c.t.Context(), "dd", "if=/dev/zero", "of="+filler, "bs=1M").Run()
	failover = c.timeFailover(outage.Victim)
	c.sleep(faultDuration)
	c.must(os.Remove(filler))
	return failover, c.timeRejoin(outage.Victim, outage)
}

// freezeDisk temporarily blocks all writes to the leader's disk.
func (c *faultCluster) freezeDisk() (failover, recovery time.Duration) {
	outage, err := c.PrepareOutage(c.t.Context(), replay.TargetLeader)
	c.must(err)
	mountPoint := c.dataDir(outage.Victim)
	c.must(exec.Command("fsfreeze", "--freeze", mountPoint).Run())
	thawed := false
	thaw := func() {
		if !thawed {
			thawed = true
			if err := exec.Command("fsfreeze", "--unfreeze", mountPoint).Run(); err != nil {
				c.t.Errorf("unfreeze: %v", err)
			}
		}
	}
	defer thaw() // a frozen file system would block cleanup

	failover = c.timeFailover(outage.Victim)
	c.sleep(faultDuration)
	thaw()
	return failover, c.timeRejoin(outage.Victim, outage)
}

// The cluster keeps serving, and recovers, when a node's disk fills up or hangs.
func TestClusterSurvivesDiskFaults(t *testing.T) {
	if os.Getenv("KVTIER_TORTURE") == "" {
		t.Skip("requires KVTIER_TORTURE")
	}

	startFaultCluster(t, func(cfg *harness.NodeConfig) { mountDisk(t, cfg.Dir) }).runFaults([]fault{
		{
			name: "disk of a follower full",
			inject: func(c *faultCluster) (failover, recovery time.Duration) {
				return c.fillDisk(replay.TargetFollower)
			},
		},
		{
			name:   "disk of the leader full",
			inject: func(c *faultCluster) (failover, recovery time.Duration) { return c.fillDisk(replay.TargetLeader) },
		},
		{name: "log disk of the leader hangs", inject: (*faultCluster).freezeDisk},
	})
}
