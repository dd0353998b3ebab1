//go:build e2e

package server_test

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier/storage"
)

// The process tests run engines and nodes as child processes, so that they can be killed or
// suspended. A child is this test binary, started with childEnv set to one of the modes in
// runChild.

// childEnv makes the test binary act as a helper process. Its value is a mode and a socket path.
const childEnv = "KVTIER_TEST_ENGINE"

func TestMain(m *testing.M) {
	if spec := os.Getenv(childEnv); spec != "" {
		if err := runChild(spec); err != nil {
			fmt.Println("error:", err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	if os.Getenv(subprocessEnv) != "" {
		os.Exit(m.Run())
	}
	goleak.VerifyTestMain(m, ignoreGossipProbe)
}

// subprocessEnv marks a process that inSubprocess started for a single test.
const subprocessEnv = "KVTIER_SERVER_TEST_ALONE"

// inSubprocess reports whether the test runs in its own process. If not, it reruns the test in one.
// It is for tests that leak goroutines.
func inSubprocess(t *testing.T) bool {
	t.Helper()
	if os.Getenv(subprocessEnv) != "" {
		return true
	}

	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.v")
	cmd.Env = append(os.Environ(), subprocessEnv+"=1")
	out, err := cmd.CombinedOutput()
	if strings.Contains(string(out), "--- SKIP") {
		t.Skipf("%s", out)
	}
	if err != nil || !strings.Contains(string(out), "--- PASS: "+t.Name()) {
		t.Errorf("%v\n%s", err, out)
	}
	return false
}

// maxChildLifetime bounds the calls of a helper process. The test normally kills it much earlier.
const maxChildLifetime = 10 * time.Minute

// runNode runs a node, optionally with an HBM tier, until standard input closes.
func runNode(socket string, hbmBytes units.Size) error {
	ctx, cancel := context.WithCancel(context.Background())
	cfg := config.Config{Socket: socket, HTTPListen: config.Off, RAMBytes: 256 << 20, HBMBytes: hbmBytes}
	s, err := server.Open(ctx, cfg, server.Options{Drivers: servertest.Drivers()})
	if err != nil {
		cancel()
		return err
	}

	go func() {
		fmt.Println("ready")
		_, _ = io.Copy(io.Discard, os.Stdin)
		cancel()
	}()
	return s.Serve(ctx)
}

// runChild runs a helper process. spec is the value of childEnv.
//
// The modes in the first switch have their own functions. In the other modes, the process attaches
// as an engine and then holds a lease ("reading" and "stopped"), holds a reservation ("filling"),
// copies pages in a loop ("copying") or stays idle ("mapped"). It prints "ready", waits for a line
// of input, and reports how many of its leased pages are correct, lost or wrong.
func runChild(spec string) error {
	mode, socket, _ := strings.Cut(spec, " ")
	switch mode {
	case "node":
		return runNode(socket, 0)
	case "locker":
		return runLocker(socket)
	case "device-node":
		return runNode(socket, devicePoolBytes)
	case "decoding":
		return runDecodingEngine(socket)
	case "disconnected":
		return runLeaseHolder(socket)
	}

	ctx, cancel := context.WithTimeout(context.Background(), maxChildLifetime)
	defer cancel()

	c, err := client.Open(
		ctx,
		withLongTimeouts(client.Config{Socket: socket, Engine: mode, MaxLeaseDuration: time.Nanosecond}),
	)
	if err != nil {
		return err
	}
	defer c.Close()

	ns, err := c.RegisterNamespace(ctx, testNamespace(enginePageBytes, onePart))
	if err != nil {
		return err
	}

	hashes := blockHashes(0, 16)
	var lease *client.Lease
	var views []client.View
	switch mode {
	case "reading", "stopped":
		lease, err = c.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: hashes, TTL: 100 * time.Millisecond})
		if err != nil {
			return err
		}
		for row := range lease.Rows {
			v, ok := lease.Page(row, 0)
			if !ok {
				return fmt.Errorf("row %d: %w", row, lease.Err())
			}
			views = append(views, v)
		}
	case "filling":
		reservation, err := c.Reserve(ctx, client.ReserveRequest{Namespace: ns, Hashes: blockHashes(1000, 4)})
		if err != nil || reservation.Rows() != 4 {
			return fmt.Errorf("reserved %d rows: %w", reservation.Rows(), err)
		}
		fillPage(reservation.Page(0, 0), hashes[0], 0)
	case "copying":
		if err := startRegionCopies(ctx, c, ns, hashes); err != nil {
			return err
		}
	}

	fmt.Println("ready")
	if _, err := bufio.NewReader(os.Stdin).ReadString('\n'); err != nil {
		return err
	}

	correct := 0
	lost := 0
	wrong := 0
	for i, v := range views {
		same := bytes.Equal(v.Bytes(), expectedPage(enginePageBytes, hashes[i], 0))
		switch err := v.Close(); {
		case errors.Is(err, paging.ErrLost):
			lost++
		case same && err == nil:
			correct++
		default:
			wrong++
		}
	}
	fmt.Println("correct", correct, "lost", lost, "wrong", wrong)
	return nil
}

// child is a helper process.
type child struct {
	cmd *exec.Cmd
	in  io.WriteCloser
	out *bufio.Reader
}

// startEngine starts a helper process that connects to this node. See runChild for the modes.
func (n testNode) startEngine(t testing.TB, mode string) *child {
	t.Helper()
	return startChild(t, mode, n.Config.Socket)
}

// startChild starts a helper process in the given mode and waits until it prints "ready".
func startChild(t testing.TB, mode, socket string) *child {
	t.Helper()
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), childEnv+"="+mode+" "+socket)
	cmd.Stderr = os.Stderr
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}

	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	c := &child{cmd: cmd, in: in, out: bufio.NewReader(out)}
	t.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGCONT)
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})

	if line := c.readLine(t); line != "ready" {
		t.Fatalf("child %s printed %q", mode, line)
	}
	return c
}

// readLine returns the next line that the child prints.
func (c *child) readLine(t testing.TB) string {
	t.Helper()
	s, err := c.out.ReadString('\n')
	if err != nil {
		t.Fatalf("engine: %v", err)
	}
	return strings.TrimSpace(s)
}

func (c *child) signal(t testing.TB, s os.Signal) {
	t.Helper()
	if err := c.cmd.Process.Signal(s); err != nil {
		t.Fatal(err)
	}
}

// Killing an engine while it reads or writes frees all its resources, and another engine can redo
// its work.
func TestEngineKilled(t *testing.T) {
	node := startNode(t, servertest.Config(t))
	survivor := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := survivor.register(enginePageBytes, onePart)
	survivor.put(ns, blockHashes(0, 16))
	baseline := node.Metrics()
	baselineMappings := countStagingMappings(t)
	for range testRounds(t, 3) {
		for _, mode := range []string{"reading", "filling", "mapped"} {
			victim := node.startEngine(t, mode)
			beforeKill := node.Metrics()
			missingLease := mode == "reading" && beforeKill.Leases == 0
			missingReservation := mode == "filling" && beforeKill.Reservations == 0
			if missingLease || missingReservation || beforeKill.Attachments != 2 {
				t.Errorf("%s: %d leases, %d reservations, %d attachments before the kill",
					mode, beforeKill.Leases, beforeKill.Reservations, beforeKill.Attachments)
			}

			victim.signal(t, syscall.SIGKILL)
			testutil.Eventually(t, mode+": all resources are released", func() bool {
				stats := node.Metrics()
				return stats.Attachments == 1 && stats.OrphanedClients == 0 &&
					stats.Leases == 0 && stats.Reservations == 0 && stats.StagingBytes == baseline.StagingBytes &&
					stats.Hierarchy.LeasedBytes == 0 && stats.Hierarchy.Reservations == 0
			})
		}
	}

	testutil.Eventually(t, "the staging memory of the killed engines is unmapped",
		func() bool { return countStagingMappings(t) == baselineMappings })
	if outcomes := survivor.put(ns, blockHashes(1000, 4)); !bytes.Equal(outcomes, bytes.Repeat([]byte{committed}, 4)) {
		t.Errorf("writing the blocks that the killed engines had reserved: got outcomes %v, want all committed",
			outcomes)
	}
}

// countStagingMappings counts the staging extents mapped by this process.
func countStagingMappings(t testing.TB) int {
	t.Helper()
	b, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		t.Fatal(err)
	}
	return bytes.Count(b, []byte("kvtier-staging"))
}

// An engine suspended past its lease deadline under eviction pressure either reads correct data
// when resumed, or learns that the lease was lost.
func TestEngineStopped(t *testing.T) {
	n := startNode(t, servertest.Config(t))
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := e.register(enginePageBytes, onePart)
	e.put(ns, blockHashes(0, 16))
	c := n.startEngine(t, "stopped")
	c.signal(t, syscall.SIGSTOP)
	testutil.Eventually(t, "the lease is overdue", func() bool { return n.Metrics().OverdueLeases == 1 })
	churnRAM(t, e, ns, enginePageBytes, 64<<20)
	if m := n.Metrics(); m.Leases != 1 || m.Hierarchy.EvictedBlocks == 0 {
		t.Errorf("%d leases, %d blocks evicted: want its lease kept under pressure",
			m.Leases, m.Hierarchy.EvictedBlocks)
	}

	c.signal(t, syscall.SIGCONT)
	fmt.Fprintln(c.in)
	if line := c.readLine(t); line != "correct 16 lost 0 wrong 0" {
		t.Errorf("the engine printed %q, want all 16 pages correct", line)
	}
	testutil.Eventually(t, "the lease ends", func() bool { return n.Metrics().Leases == 0 })
}

// A killed node leaves nothing that blocks its restart or leaks memory.
func TestNodeKilled(t *testing.T) {
	cfg := servertest.Config(t)
	dir := filepath.Dir(cfg.Socket)
	for round := range testRounds(t, 4) {
		node := startChild(t, "node", cfg.Socket)
		c, err := client.Open(t.Context(), withLongTimeouts(client.Config{Socket: cfg.Socket}))
		if err != nil {
			t.Fatal(err)
		}

		ns, err := c.RegisterNamespace(t.Context(), testNamespace(4096, onePart))
		if err != nil {
			t.Fatalf("round %d: %v", round, err)
		}

		write(t, c, ns, blockHashes(0, 8))
		node.signal(t, syscall.SIGKILL)
		if err := node.cmd.Wait(); err == nil {
			t.Error("the node was not killed")
		}
		_, err = c.Lookup(t.Context(), ns, blockHashes(0, 1), paging.PartSet{})
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("round %d: call to a killed node: got %v, want ErrUnavailable", round, err)
		}

		if err := c.Close(); err != nil {
			t.Error(err)
		}

		// Only the sockets and the lock file may remain.
		entries, err := os.ReadDir(dir)
		if err != nil {
			t.Fatal(err)
		}

		for _, f := range entries {
			if name := f.Name(); name != "s" && name != "s.lock" && name != "kvtier-fd.sock" {
				t.Errorf("round %d: %s was left behind", round, name)
			}
		}
	}

	if b, err := os.ReadFile("/proc/self/maps"); err != nil || strings.Contains(string(b), "kvtier-ram") {
		t.Errorf("memory of killed nodes is still mapped: %v", err)
	}
}

// runLocker locks a file as a node does, until it is killed.
func runLocker(path string) error {
	f, err := os.Open(path)
	if err == nil {
		err = syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	}
	if err != nil {
		return err
	}
	fmt.Println("ready")
	_, err = os.Stdin.Read(make([]byte, 1))
	return errors.Join(err, f.Close())
}

// A lock held by a live process blocks startup, and the error names the process. A lock file left
// by a crash does not.
func TestLockHeldByAnotherProcess(t *testing.T) {
	cfg := ramAndDiskConfig(t)
	socketLock := cfg.Socket + ".lock"
	if err := startNode(t, cfg).Stop(); err != nil { // populate the directory
		t.Fatal(err)
	}

	if err := os.Chmod(socketLock, 0o400); err != nil { // read permission is enough to lock
		t.Fatal(err)
	}

	// Another process locks the data directory, and then the socket's lock file.
	for _, f := range []string{cfg.Dir, socketLock} {
		before := readTree(t, cfg.Dir)
		locker := startChild(t, "locker", f)
		s, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
		if err == nil {
			t.Fatal(errors.Join(errors.New(f+": opened under the lock of another process"), s.Close()))
		}

		for _, want := range []string{
			f + " is locked", fmt.Sprintf("(pid %d)", locker.cmd.Process.Pid), "stop that node",
		} {
			if !errors.Is(err, paging.ErrUnavailable) || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: %v, want %q", f, err, want)
			}
		}

		if after := readTree(t, cfg.Dir); f != socketLock && len(after) != len(before) {
			t.Errorf("%s: got %d files, want the original %d", f, len(after), len(before))
		}
		locker.signal(t, syscall.SIGKILL)
		_ = locker.cmd.Wait() // it was killed
	}

	// With the lockers killed, the node starts, and its own lock blocks a second node.
	n := startNode(t, cfg)
	again := ramAndDiskConfig(t)
	again.Dir = cfg.Dir
	_, err := server.Open(t.Context(), again, server.Options{Drivers: servertest.Drivers()})
	if !errors.Is(err, paging.ErrUnavailable) || !strings.Contains(err.Error(), fmt.Sprintf("(pid %d)", os.Getpid())) {
		t.Errorf("second node on the directory: got %v, want ErrUnavailable naming this process", err)
	}
	if err := n.Stop(); err != nil {
		t.Error(err)
	}
}

// On a full disk, a node serves from RAM and reports the problem. The disk's contents are available
// again after a restart with free space.
func TestStartOnAFullDisk(t *testing.T) {
	if !inSubprocess(t) { // Pebble leaks goroutines here
		return
	}

	cfg := ramAndDiskConfig(t)
	cfg.NVMeBytes = 32 << 20
	if err := os.Mkdir(cfg.Dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("kvtier-test", cfg.Dir, "tmpfs", 0, "size=96m"); err != nil {
		t.Skipf("cannot mount a tmpfs: %v", err)
	}

	t.Cleanup(func() { unix.Unmount(cfg.Dir, unix.MNT_DETACH) })
	node := startNode(t, cfg)
	engine := node.client(t, client.Config{})
	ns, hashes := writeAndFlush(t, node, engine, 50 /* blocks */)
	if err := errors.Join(engine.Close(), node.Stop()); err != nil {
		t.Fatal(err)
	}

	// Fill the file system while the node is stopped.
	fillerFile := filepath.Join(cfg.Dir, "nvme", "LOCK") // a name that the node tolerates
	filler, err := os.OpenFile(fillerFile, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}

	for err == nil {
		_, err = filler.Write(make([]byte, 4096))
	}

	if !errors.Is(err, unix.ENOSPC) {
		t.Fatal(err)
	}
	if err := filler.Close(); err != nil {
		t.Fatal(err)
	}

	// The node starts, bypasses the disk and serves new blocks from RAM.
	node = startNode(t, cfg)
	stats := node.Metrics()
	if stats.NVMe.State != storage.Bypass ||
		!strings.Contains(stats.Disks[0].Reason, "file system of "+cfg.DiskPaths()[0]+" is full") {
		t.Errorf("got disks %+v, want the disk bypassed because it is full", stats.Disks)
	}

	engine = node.client(t, client.Config{})
	again, err := engine.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart))
	if err != nil || again != ns {
		t.Fatalf("RegisterNamespace = %v, %v; want %v", again, err, ns)
	}

	more := blockHashes(1000, 4)
	write(t, engine, ns, more)
	lease, err := engine.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: more, Timeout: 10 * time.Second})
	if err != nil || lease.UsableBlocks != 4 {
		t.Fatalf("fetch from RAM: %+v, %v", lease, err)
	}

	checkLease(t, lease, more, onePart)
	err = errors.Join(lease.Release(t.Context()), engine.Close(), node.Stop(), os.Truncate(fillerFile, 0))
	if err != nil {
		t.Fatal(err)
	}

	// The file system has free space again, so the node serves the original blocks from disk.
	node = startNode(t, cfg)
	engine = node.client(t, client.Config{})
	req := client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: 10 * time.Second}
	lease, err = engine.Fetch(t.Context(), req)
	if err != nil || lease.UsableBlocks != len(hashes) {
		t.Fatalf("fetch after freeing space: %+v, %v", lease, err)
	}
	checkLease(t, lease, hashes, onePart)
}
