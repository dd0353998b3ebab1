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

// runChild is the body of a child process. An "owner" exports a pool, and an "engine" reads one and
// prints its first byte and how often that byte occurs.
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

	pool, err := dev.Import(os.NewFile(3, "pool"), poolBytes)
	if err != nil {
		return err
	}

	got, err := readPool(dev, stream, pool)
	if err != nil {
		return err
	}

	fmt.Println(strconv.Itoa(int(got[0])) + "x" + strconv.Itoa(bytes.Count(got, got[:1])))
	return errors.Join(pool.Free(), stream.Close(), dev.Close())
}

// readPool returns a host copy of the pool.
func readPool(d gpu.Device, s gpu.Stream, pool gpu.Mem) ([]byte, error) {
	b, err := syscall.Mmap(-1, 0, poolBytes, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		return nil, err
	}

	h, err := d.Register(b)
	if err != nil {
		return nil, err
	}

	err = errors.Join(s.Copy([]gpu.Copy{{Dst: h.Addr(), Src: pool.Addr(), Bytes: poolBytes}}),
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

// Engine processes read a pool in place, and see what its owner wrote last.
func TestEnginesReadInPlace(t *testing.T) {
	dev := openStub(t)
	stream, err := dev.NewStream()
	if err != nil {
		t.Fatal(err)
	}
	pool, err := dev.Alloc(poolBytes, gpu.Pool)
	if err != nil {
		t.Fatal(err)
	}
	poolFile, err := pool.Export()
	if err != nil {
		t.Fatal(err)
	}

	for _, v := range []byte{0x11, 0x22} {
		if err := errors.Join(stream.Fill(pool.Addr(), poolBytes, v), gpu.Sync(t.Context(), stream)); err != nil {
			t.Fatal(err)
		}

		cmd, out := startChild(t, "engine", poolFile)
		expectLine(t, out, fmt.Sprintf("%dx%d", v, poolBytes))
		_, err := io.Copy(io.Discard, out)
		if err := errors.Join(err, cmd.Wait()); err != nil {
			t.Fatal(err)
		}
	}

	if err := errors.Join(poolFile.Close(), pool.Free(), stream.Close(), dev.Close()); err != nil {
		t.Error(err)
	}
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
	pool, err := dev.Import(poolFile, poolBytes)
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

	reimported, err := dev.Import(poolFile, poolBytes)
	if err != nil {
		t.Fatal(err)
	}

	for _, imported := range []gpu.Mem{pool, reimported} {
		if got, err := readPool(dev, stream, imported); err != nil || bytes.Count(got, []byte{0x33}) != poolBytes {
			t.Errorf("after the owner was killed, the pool starts with %#x (error %v), want only 0x33", got[0], err)
		}
	}

	err = errors.Join(poolFile.Close(), childSocket.Close(), syscall.Close(pair[0]), pool.Free(), reimported.Free(),
		stream.Close(), dev.Close())
	if err != nil {
		t.Error(err)
	}
}

// KVTIER_GPU selects the device. The stub driver only has device 0.
func TestRealDeviceNumber(t *testing.T) {
	for ordinal, wantSuccess := range map[string]bool{"0": true, "5": false} {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run", "^TestRealDevice$/^Info$")
		cmd.Env = append(os.Environ(), "KVTIER_GPU="+ordinal, "KVTIER_CUDA_LIBRARY="+stub.path, stubPathEnv+"="+noStub)
		if out, err := cmd.CombinedOutput(); (err == nil) != wantSuccess {
			t.Errorf("KVTIER_GPU=%s: got %v, want success: %v\n%s", ordinal, err, wantSuccess, out)
		}
	}
}
