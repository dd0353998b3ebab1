//go:build linux && amd64 && !nocuda

package cuda

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/gpu"
)

// childRoleEnv makes this test binary act as an engine or a pool owner. Its descriptors start at 3.
const childRoleEnv = "KVTIER_TEST_ROLE"

const poolBytes = 2 << 20

// The slots allocation holds two fences. The owner raises the one at offset 0 when the pool is
// ready, and the engine raises the one at doneOffset when it has finished reading.
const doneOffset = 8

// startChild runs TestChild in another process with the given role and descriptors. It returns the
// process and its standard output.
func startChild(t *testing.T, role string, files ...*os.File) (*exec.Cmd, io.Reader) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run", "^TestChild$")
	cmd.Env = append(os.Environ(), childRoleEnv+"="+role, stubPathEnv+"="+stub.path)
	cmd.ExtraFiles = files
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}

	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return cmd, out
}

// expectLine reads one line of a child's output and fails the test unless it equals want.
func expectLine(t *testing.T, out io.Reader, want string) {
	t.Helper()
	var line string
	if _, err := fmt.Fscanln(out, &line); err != nil || line != want {
		t.Fatalf("the child printed %q (%v), want %q", line, err, want)
	}
}

// TestChild is the entry point of the processes that startChild starts.
func TestChild(t *testing.T) {
	role := os.Getenv(childRoleEnv)
	if role == "" {
		return // only in a child
	}
	if err := runChild(role); err != nil {
		t.Fatal(err)
	}
}

// runChild is the body of a child process. An "owner" exports a pool, a "dying engine" reads one
// until it is killed, and an "engine" reads one once, prints its first byte and how often that byte
// occurs, and signals.
func runChild(role string) error {
	dev, err := Open(Config{Library: stub.path})
	if err != nil {
		return err
	}

	stream, err := dev.NewStream()
	if err != nil {
		return err
	}
	if role == "owner" {
		return runOwner(dev, stream)
	}

	pool, err := dev.Import(os.NewFile(3, "pool"), poolBytes, gpu.ReadOnly)
	if err != nil {
		return err
	}

	slots, err := dev.Import(os.NewFile(4, "slots"), poolBytes, gpu.ReadWrite)
	if err != nil {
		return err
	}
	if role == "dying engine" {
		return runDyingEngine(dev, stream, pool, slots)
	}

	got, err := readPool(dev, stream, slots.Addr(), pool)
	if err != nil {
		return err
	}

	fmt.Println(strconv.Itoa(int(got[0])) + "x" + strconv.Itoa(bytes.Count(got, got[:1])))
	err = errors.Join(stream.Signal(slots.Addr()+doneOffset, 1), gpu.Sync(context.Background(), stream))
	if err != nil {
		return err
	}
	return errors.Join(pool.Free(), slots.Free(), stream.Close(), dev.Close())
}

// runDyingEngine keeps launching kernels on the pool, without signalling, until it is killed.
func runDyingEngine(d gpu.Device, s gpu.Stream, pool, slots gpu.Mem) error {
	sum, err := d.Alloc(8, gpu.Private)
	if err != nil {
		return err
	}
	if err := errors.Join(s.Await(slots.Addr(), 1), gpu.Sync(context.Background(), s)); err != nil {
		return err
	}

	fmt.Println("reading")
	for end := time.Now().Add(time.Minute); time.Now().Before(end); {
		err := errors.Join(
			s.Launch(&gpu.PageSum{Pages: []gpu.Addr{pool.Addr()}, Bytes: poolBytes, Out: sum.Addr()}),
			gpu.Sync(context.Background(), s),
		)
		if err != nil {
			return err
		}
	}
	return errors.New("the parent did not kill this process")
}

// readPool returns a host copy of the pool. Unless ready is 0, it first waits for the fence at that
// address.
func readPool(d gpu.Device, s gpu.Stream, ready gpu.Addr, pool gpu.Mem) ([]byte, error) {
	b, err := syscall.Mmap(-1, 0, poolBytes, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		return nil, err
	}

	h, err := d.Register(b)
	if err != nil {
		return nil, err
	}
	if ready != 0 {
		err = s.Await(ready, 1)
	}

	err = errors.Join(err, s.Copy([]gpu.Copy{{Dst: h.Addr(), Src: pool.Addr(), Bytes: poolBytes}}),
		gpu.Sync(context.Background(), s), h.Free())
	return b, err
}

// runOwner makes a pool, sends it over socket 3 and waits to be killed.
func runOwner(d gpu.Device, s gpu.Stream) error {
	pool, err := d.Alloc(poolBytes, gpu.Pool)
	if err != nil {
		return err
	}
	if err := errors.Join(s.Fill(pool.Addr(), poolBytes, 0x33), gpu.Sync(context.Background(), s)); err != nil {
		return err
	}

	f, err := pool.Export()
	if err != nil {
		return err
	}
	if err := syscall.Sendmsg(3, []byte{1}, syscall.UnixRights(int(f.Fd())), nil, 0); err != nil {
		return err
	}

	fmt.Println("sent")
	<-time.After(time.Minute)
	return errors.New("the parent did not kill this process")
}

// poolOwner plays the node in this process. It holds a pool, its fence slots, and their descriptors
// for an engine.
type poolOwner struct {
	*Device
	stream      gpu.Stream
	pool, slots gpu.Mem
	files       []*os.File
}

// newPoolOwner returns an owner whose fences are cleared and whose pool is filled with 0x11.
func newPoolOwner(t *testing.T) *poolOwner {
	t.Helper()
	o := &poolOwner{Device: openStub(t)}
	var err error
	if o.stream, err = o.NewStream(); err != nil {
		t.Fatal(err)
	}
	if o.pool, err = o.Alloc(poolBytes, gpu.Pool); err != nil {
		t.Fatal(err)
	}

	if o.slots, err = o.Alloc(poolBytes, gpu.Shared); err != nil {
		t.Fatal(err)
	}

	for _, m := range []gpu.Mem{o.pool, o.slots} {
		f, err := m.Export()
		if err != nil {
			t.Fatal(err)
		}
		o.files = append(o.files, f)
	}

	err = errors.Join(o.stream.Fill(o.slots.Addr(), poolBytes, 0), o.stream.Fill(o.pool.Addr(), poolBytes, 0x11),
		gpu.Sync(t.Context(), o.stream))
	if err != nil {
		t.Fatal(err)
	}
	return o
}

// cleanUp frees the owner's resources and closes its device.
func (o *poolOwner) cleanUp(t *testing.T) {
	t.Helper()
	err := errors.Join(
		o.files[0].Close(),
		o.files[1].Close(),
		o.pool.Free(),
		o.slots.Free(),
		o.stream.Close(),
		o.Close(),
	)
	if err != nil {
		t.Error(err)
	}
}

// Two engine processes read a page in place, and the owner's overwrite waits for both signals.
func TestEnginesReadInPlace(t *testing.T) {
	owner := newPoolOwner(t)
	for i := range 2 {
		v := byte(0x11 * (i + 1))
		err := errors.Join(
			owner.stream.Fill(owner.slots.Addr(), 16, 0),
			owner.stream.Fill(owner.pool.Addr(), poolBytes, v),
			owner.stream.Signal(owner.slots.Addr(), 1),
			gpu.Sync(t.Context(), owner.stream),
		)
		if err != nil {
			t.Fatal(err)
		}

		// Queue the overwrite before the engine starts, so that only the wait for its signal delays it.
		err = errors.Join(
			owner.stream.Await(owner.slots.Addr()+doneOffset, 1),
			owner.stream.Fill(owner.pool.Addr(), poolBytes, 0xee),
		)
		if err != nil {
			t.Fatal(err)
		}

		overwritten, err := owner.stream.Record()
		if err != nil {
			t.Fatal(err)
		}
		if done, err := overwritten.Done(); done || err != nil {
			t.Fatalf("overwritten before the engine has read: %v, %v", done, err)
		}

		cmd, out := startChild(t, "engine", owner.files...)
		expectLine(t, out, fmt.Sprintf("%dx%d", v, poolBytes))
		if err := overwritten.Wait(t.Context()); err != nil {
			t.Fatal(err)
		}
		if _, err := io.Copy(io.Discard, out); err != nil {
			t.Error(err)
		}

		if err := cmd.Wait(); err != nil {
			t.Fatal(err)
		}
	}
	owner.cleanUp(t)
}

// If an engine is killed before it signals, the owner can unblock its stream by signalling the slot
// itself.
func TestEngineKilledWhileReading(t *testing.T) {
	owner := newPoolOwner(t)
	cmd, out := startChild(t, "dying engine", owner.files...)
	if err := errors.Join(owner.stream.Signal(owner.slots.Addr(), 1), gpu.Sync(t.Context(), owner.stream)); err != nil {
		t.Fatal(err)
	}

	expectLine(t, out, "reading")
	err := errors.Join(
		owner.stream.Await(owner.slots.Addr()+doneOffset, 1),
		owner.stream.Fill(owner.pool.Addr(), poolBytes, 0xee),
	)
	if err != nil {
		t.Fatal(err)
	}

	overwritten, err := owner.stream.Record()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err == nil {
		t.Error("the engine exited before it was killed")
	}

	if done, err := overwritten.Done(); done || err != nil {
		t.Fatalf("the pool was overwritten without a signal: Done = %v, %v", done, err)
	}
	if err := owner.pool.Free(); !errors.Is(err, gpu.ErrBusy) {
		t.Errorf("Free with a pending overwrite = %v, want ErrBusy", err)
	}

	signaller, err := owner.NewStream()
	if err != nil {
		t.Fatal(err)
	}
	err = errors.Join(
		signaller.Signal(owner.slots.Addr()+doneOffset, 1),
		overwritten.Wait(t.Context()),
		gpu.Sync(t.Context(), signaller),
		signaller.Close(),
	)
	if err != nil {
		t.Fatal(err)
	}
	owner.cleanUp(t)
}

// A pool stays readable and importable after its owner is killed.
func TestOwnerKilled(t *testing.T) {
	dev := openStub(t)
	pair, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_SEQPACKET|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}

	childSocket := os.NewFile(uintptr(pair[1]), "socket")
	cmd, out := startChild(t, "owner", childSocket)
	expectLine(t, out, "sent")

	// Receive the pool's descriptor and import it while the owner is alive.
	oob := make([]byte, 64)
	_, oobBytes, _, _, err := syscall.Recvmsg(pair[0], make([]byte, 1), oob, 0)
	if err != nil {
		t.Fatal(err)
	}

	messages, err := syscall.ParseSocketControlMessage(oob[:oobBytes])
	if err != nil {
		t.Fatal(err)
	}

	fds, err := syscall.ParseUnixRights(&messages[0])
	if err != nil {
		t.Fatal(err)
	}

	poolFile := os.NewFile(uintptr(fds[0]), "pool")
	pool, err := dev.Import(poolFile, poolBytes, gpu.ReadOnly)
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Process.Kill(); err != nil {
		t.Fatal(err)
	}

	if err := cmd.Wait(); err == nil {
		t.Error("the owner exited before it was killed")
	}

	stream, err := dev.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	reimported, err := dev.Import(poolFile, poolBytes, gpu.ReadOnly)
	if err != nil {
		t.Fatal(err)
	}

	for _, imported := range []gpu.Mem{pool, reimported} {
		if got, err := readPool(dev, stream, 0, imported); err != nil || bytes.Count(got, []byte{0x33}) != poolBytes {
			t.Errorf("after the owner was killed, the pool starts with %#x (error %v), want only 0x33", got[0], err)
		}
	}

	err = errors.Join(poolFile.Close(), childSocket.Close(), syscall.Close(pair[0]), pool.Free(), reimported.Free(),
		stream.Close(), dev.Close())
	if err != nil {
		t.Error(err)
	}
}
