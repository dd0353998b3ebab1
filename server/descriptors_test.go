package server_test

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/servertest"
)

// An engine registers a region of its own memory by first sending the node a file descriptor for
// it. These tests check that the node handles hostile or unused descriptors safely.

// lingeringFD returns the only descriptor of a socket whose close blocks for a minute, or until the
// test ends.
func lingeringFD(t *testing.T) int {
	t.Helper()
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	conn, err := net.DialTCP("tcp", nil, l.Addr().(*net.TCPAddr))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	peer, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { _ = peer.Close() })
	if err := errors.Join(conn.SetLinger(60), conn.SetWriteDeadline(time.Now().Add(100*time.Millisecond))); err != nil {
		t.Fatal(err)
	}

	// Fill the send buffer. With SO_LINGER set, close then waits for the peer, which never reads.
	for err == nil {
		_, err = conn.Write(make([]byte, 1<<20))
	}

	f, fileErr := conn.File()
	if !errors.Is(err, os.ErrDeadlineExceeded) || fileErr != nil {
		t.Fatal(err, fileErr)
	}
	defer f.Close()

	fd, err := unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	return fd
}

// An engine may send a descriptor whose close blocks. That must delay neither other engines nor
// shutdown.
func TestRegionFDWithBlockingClose(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	detached := make(chan struct{}, 2)
	for _, rejected := range []bool{true, false} { // closed on arrival, or when the engine detaches
		attachment, _, err := n.Server.Attachments().Attach(t.Context(),
			auth.Caller{Tenant: auth.DefaultTenant, Role: auth.RoleEngine, Local: true},
			&kvtierv1.Hello{StagingBytes: 4096})
		if err != nil {
			t.Fatal(err)
		}

		fd := lingeringFD(t)
		go func() {
			extent := shm.Extent{ID: 1, Kind: shm.KindFile, Bytes: 4096, FD: fd}
			if rejected {
				attachment.Detach()
				attachment.ReceiveRegionFD(extent)
			} else {
				attachment.ReceiveRegionFD(extent)
				attachment.Detach()
			}
			detached <- struct{}{}
		}()
	}

	// The first engine is stuck closing its descriptor, but the second detaches immediately. The
	// node must still serve other engines and shut down.
	<-detached
	other := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	other.reserve(other.register(4096, onePart), blockHashes(0, 4), 50*time.Millisecond)
	testutil.Eventually(t, "the reservation of another engine expires",
		func() bool { return n.Metrics().ReservationsExpired == 1 })
	if err := n.Stop(); err != nil {
		t.Error(err)
	}
	<-detached
}

// Descriptors that are never registered are evicted to make room for later ones.
func TestUnregisteredRegionFDsAreEvicted(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	attachment, _, err := n.Server.Attachments().Attach(t.Context(),
		auth.Caller{Tenant: auth.DefaultTenant, Role: auth.RoleEngine, Local: true},
		&kvtierv1.Hello{StagingBytes: 4096})
	if err != nil {
		t.Fatal(err)
	}

	// Send one descriptor more than the node keeps. Each is a pipe, so that the test sees when the
	// node closes it.
	const descriptorCount = 17
	var readEnds [descriptorCount]*os.File // read ends; the node has the write ends
	for i := range readEnds {
		var fds [2]int
		if err := unix.Pipe2(fds[:], unix.O_CLOEXEC|unix.O_NONBLOCK); err != nil {
			t.Fatal(err)
		}
		readEnds[i] = os.NewFile(uintptr(fds[0]), "pipe")
		defer readEnds[i].Close()
		attachment.ReceiveRegionFD(shm.Extent{ID: paging.ExtentID(i + 1), Kind: shm.KindFile, Bytes: 4096, FD: fds[1]})
	}

	_, err = attachment.RegisterRegion(
		t.Context(),
		paging.NamespaceID{},
		&kvtierv1.RegisterRegionRequest{Handle: descriptorCount},
	)
	if !errors.Is(err, paging.ErrUnknownNamespace) {
		t.Errorf("registering the last descriptor with an unknown namespace: got %v, want ErrUnknownNamespace", err)
	}

	// The first descriptor was evicted, and the last was closed by the failed registration.
	for _, i := range []int{0, descriptorCount - 1} {
		if err := readEnds[i].SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
			t.Fatal(err)
		}
		if _, err := readEnds[i].Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Errorf("reading the pipe of descriptor %d: got %v, want EOF because the node has closed it", i+1, err)
		}
	}
	attachment.Detach()
}
