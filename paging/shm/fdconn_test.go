//go:build linux

package shm

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// connectedPair returns both ends of a new fd socket connection.
func connectedPair(t testing.TB) (daemon, client *FDConn) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "fd.sock")
	l, err := ListenFD(path, 0o660, -1)
	requireNoError(t, err)
	defer l.Close()
	client, err = DialFD(t.Context(), path)
	requireNoError(t, err)
	daemon, err = l.Accept()
	requireNoError(t, err)
	t.Cleanup(func() { client.Close(); daemon.Close() })
	return daemon, client
}

// sendRawPacket sends arbitrary bytes and descriptors.
func sendRawPacket(t *testing.T, from *FDConn, packet []byte, fds ...int) {
	t.Helper()
	var rights []byte
	if len(fds) > 0 {
		rights = unix.UnixRights(fds...)
	}
	if _, _, err := from.conn.WriteMsgUnix(packet, rights, nil); err != nil {
		t.Fatal(err)
	}
}

func TestSendExtents(t *testing.T) {
	daemon, client := connectedPair(t)
	for _, end := range []*FDConn{daemon, client} {
		if got, want := end.Peer(), (Peer{PID: os.Getpid(), UID: os.Getuid(), GID: os.Getgid()}); got != want {
			t.Errorf("peer %+v, want %+v", got, want)
		}
	}

	// The client identifies its attachment.
	id := AttachmentID{1, 2, 3, 15: 16}
	requireNoError(t, client.SendHello(t.Context(), id))
	got, err := daemon.RecvHello(t.Context(), time.Minute)
	if err != nil || got != id {
		t.Fatalf("RecvHello = %x, %v; want the ID that was sent", got, err)
	}

	// The daemon sends one RAM extent and one staging extent.
	const size = 64 << 10
	memory := newExtent(t, size)
	staging, err := CreateStaging("kvtier-test-staging", size)
	requireNoError(t, err)
	defer staging.Close()

	copy(memory.Bytes()[4096:], "a page")
	before := countOpenFDs(t)
	requireNoError(t, daemon.SendExtents(t.Context(), []Extent{
		{ID: 7, Kind: KindRAM, Bytes: size, FD: memory.FD()},
		{ID: 8, Kind: KindStaging, Bytes: size, FD: staging.FD()},
	}))

	extents, err := client.RecvExtents(t.Context())
	requireNoError(t, err)
	if len(extents) != 2 || extents[0].ID != 7 || extents[1].ID != 8 || extents[0].Bytes != size {
		t.Fatalf("received %+v, want extents 7 and 8", extents)
	}

	for _, e := range extents {
		if flags, err := unix.FcntlInt(uintptr(e.FD), unix.F_GETFD, 0); err != nil || flags&unix.FD_CLOEXEC == 0 {
			t.Errorf("descriptor %d: flags %#x, %v: want close-on-exec", e.FD, flags, err)
		}
	}

	// Both map to the daemon's memory, and mapping closes the received descriptors.
	r, err := extents[0].Map()
	requireNoError(t, err)
	defer r.Close()

	w, err := extents[1].Map()
	requireNoError(t, err)
	defer w.Close()

	copy(w.Bytes(), "filled")
	if string(r.Bytes()[4096:4102]) != "a page" || string(staging.Bytes()[:6]) != "filled" {
		t.Error("the mappings do not show the same memory")
	}
	if after := countOpenFDs(t); after != before {
		t.Errorf("%d descriptors open after mapping, %d before", after, before)
	}

	// The client acknowledged the frame before it closed.
	client.Close()
	requireNoError(t, daemon.Wait(t.Context(), nil))
	if len(daemon.unacked) != 0 {
		t.Errorf("%d frames are unacknowledged, want 0", len(daemon.unacked))
	}

	err = daemon.SendExtents(t.Context(), []Extent{{ID: 9, Kind: KindRAM, Bytes: size, FD: memory.FD()}})
	wantError(t, "send after the client closed", err, paging.ErrClosed)
}

func TestSendManyExtents(t *testing.T) {
	daemon, client := connectedPair(t)
	m := newExtent(t, 4096)
	const n = 3*MaxExtents + 5
	extents := make([]Extent, n)
	for i := range extents {
		extents[i] = Extent{ID: paging.ExtentID(i + 1), Kind: KindRAM, Bytes: 4096, FD: m.FD()}
	}

	before := countOpenFDs(t)
	requireNoError(t, daemon.SendExtents(t.Context(), extents))
	for got := 0; got < n; {
		batch, err := client.RecvExtents(t.Context())
		requireNoError(t, err)
		for _, e := range batch {
			got++
			if e.ID != paging.ExtentID(got) {
				t.Fatalf("got extent %d at position %d", e.ID, got)
			}
			e.Discard()
		}
	}

	if after := countOpenFDs(t); after != before {
		t.Errorf("%d descriptors open, %d before", after, before)
	}
	client.Close()
	requireNoError(t, daemon.Wait(t.Context(), nil))
}

// The connection lasts until its last holder exits, even if that is a forked child.
func TestFDConnEndsWithItsLastHolder(t *testing.T) {
	daemon, client := connectedPair(t)
	raw, err := client.conn.SyscallConn()
	requireNoError(t, err)
	var f *os.File
	requireNoError(t, raw.Control(func(fd uintptr) { f = duplicate(t, int(fd)) }))
	child := startChild(t, "hold", f, 0)
	f.Close()
	client.Close()

	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()

	wantError(t, "while a child holds the connection", daemon.Wait(ctx, nil), context.DeadlineExceeded)
	child.kill()
	requireNoError(t, daemon.Wait(t.Context(), nil))
}

func TestFDConnEndsWithAKilledClient(t *testing.T) {
	daemon, client := connectedPair(t)
	raw, err := client.conn.SyscallConn()
	requireNoError(t, err)
	var f *os.File
	requireNoError(t, raw.Control(func(fd uintptr) { f = duplicate(t, int(fd)) }))
	child := startChild(t, "hold", f, 0)
	f.Close()
	client.Close()

	// With unread frames, the hangup arrives as ECONNRESET.
	m := newExtent(t, 4096)
	requireNoError(t, daemon.SendExtents(t.Context(), []Extent{{ID: 1, Kind: KindRAM, Bytes: 4096, FD: m.FD()}}))
	child.kill()
	requireNoError(t, daemon.Wait(t.Context(), nil))
}

// A protocol violation must not be mistaken for a hangup. After a hangup the daemon reuses the
// client's memory, which a live client may still be reading.
func TestViolationIsNotHangup(t *testing.T) {
	for name, violate := range map[string]func(*FDConn) error{
		"an empty packet": func(c *FDConn) error { _, err := c.conn.Write(nil); return err },
		"half-close":      func(c *FDConn) error { return c.conn.CloseWrite() },
		"unexpected frame": func(c *FDConn) error {
			return c.send(context.Background(), &frame{kind: frameAck, seq: 1}, nil)
		},
		"a second hello":  func(c *FDConn) error { return c.SendHello(context.Background(), AttachmentID{}) },
		"malformed frame": func(c *FDConn) error { _, err := c.conn.Write([]byte("GET / HTTP/1.1\r\n")); return err },
		"a packet that is too long": func(c *FDConn) error {
			_, err := c.conn.Write(make([]byte, 2*maxFrameBytes))
			return err
		},
		"acknowledged count too low": func(c *FDConn) error {
			return c.send(context.Background(), &frame{kind: frameAck, seq: 1, count: 2}, nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			daemon, client := connectedPair(t)
			if strings.HasSuffix(name, "too low") {
				m := newExtent(t, 4096)
				e := Extent{ID: 1, Kind: KindRAM, Bytes: 4096, FD: m.FD()}
				requireNoError(t, daemon.SendExtents(t.Context(), []Extent{e, e, e}))
			}

			requireNoError(t, violate(client))
			wantError(t, "Wait after the violation", daemon.Wait(t.Context(), nil), paging.ErrInvalid)
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
			defer cancel()

			wantError(t, "second Wait while the client is connected", daemon.Wait(ctx, nil), context.DeadlineExceeded)
			if name != "half-close" {
				fillSocket(t, client)
			}
			client.Close()
			requireNoError(t, daemon.Wait(t.Context(), nil))
		})
	}
}

// fillSocket writes until the socket is full, which shows that the daemon has stopped reading.
func fillSocket(t *testing.T, c *FDConn) {
	t.Helper()
	requireNoError(t, c.conn.SetWriteDeadline(time.Now().Add(20*time.Millisecond)))
	for range 1 << 20 {
		if _, err := c.conn.Write(make([]byte, 512)); err != nil {
			wantError(t, "write to a full socket", err, os.ErrDeadlineExceeded)
			return
		}
	}
	t.Error("the daemon kept reading after a violation")
}

// Any invalid frame is an error and leaks no descriptor.
func TestInvalidFramesLeakNoDescriptors(t *testing.T) {
	m := newExtent(t, 4096)
	fd := m.FD()
	twoExtents := []Extent{{ID: 1, Kind: KindRAM, Bytes: 4096}, {ID: 2, Kind: KindRAM, Bytes: 4096}}
	good := appendFrame(nil, &frame{kind: frameExtents, seq: 1, extents: twoExtents})
	manyFDs := make([]int, 200)
	for i := range manyFDs {
		manyFDs[i] = fd
	}

	badVersion := append([]byte(nil), good...)
	badVersion[4] = 9 // the frame's version byte
	badKind := append([]byte(nil), good...)
	badKind[24] = 77 // the kind of the first extent
	for _, c := range []struct {
		what   string
		packet []byte
		fds    []int
		want   error
	}{
		{"fewer descriptors", good, []int{fd}, paging.ErrInvalid},
		{"more descriptors", good, []int{fd, fd, fd}, paging.ErrInvalid},
		{"no descriptor", good, nil, paging.ErrInvalid},
		{"too many descriptors", good, manyFDs, paging.ErrInvalid},
		{"too many descriptors for one extent", appendFrame(nil, &sampleFrames()[3]), manyFDs, paging.ErrInvalid},
		{"unknown version", badVersion, []int{fd, fd}, paging.ErrIncompatible},
		{"an unknown kind of memory", badKind, []int{fd, fd}, paging.ErrIncompatible},
		{"garbage", []byte("garbage"), []int{fd, fd}, paging.ErrInvalid},
		{"an empty packet", nil, []int{fd}, paging.ErrInvalid},
		{"a long packet", make([]byte, maxFrameBytes+1), []int{fd, fd}, paging.ErrInvalid},
		{"truncated frame", good[:len(good)-1], []int{fd, fd}, paging.ErrInvalid},
		{"unexpected hello", appendFrame(nil, &frame{kind: frameHello}), []int{fd}, paging.ErrInvalid},
	} {
		daemon, client := connectedPair(t)
		before := countOpenFDs(t)
		sendRawPacket(t, daemon, c.packet, c.fds...)
		extents, err := client.RecvExtents(t.Context())
		wantError(t, c.what, err, c.want)
		if extents != nil {
			t.Errorf("%s: got extents %v, want none", c.what, extents)
		}

		// The same applies to descriptors sent to the daemon.
		sendRawPacket(t, client, appendFrame(nil, &frame{kind: frameHello}), fd, fd)
		_, err = daemon.RecvHello(t.Context(), time.Minute)
		wantError(t, "hello with descriptors", err, paging.ErrInvalid)
		sendRawPacket(t, client, appendFrame(nil, &frame{kind: frameAck, seq: 1, count: 2}), fd)
		wantError(t, "acknowledgement with descriptors", daemon.Wait(t.Context(), nil), paging.ErrInvalid)
		if after := countOpenFDs(t); after != before {
			t.Errorf("%s: %d descriptors open, %d before", c.what, after, before)
		}
	}
}

// An empty packet reads as EOF but may carry descriptors.
func TestEmptyPacketWithDescriptors(t *testing.T) {
	daemon, client := connectedPair(t)
	m := newExtent(t, 4096)
	before := countOpenFDs(t)
	rights := unix.UnixRights(m.FD(), m.FD(), m.FD())
	raw, err := client.conn.SyscallConn()
	requireNoError(t, err)
	var errno unix.Errno
	requireNoError(t, raw.Control(func(fd uintptr) { // raw, because WriteMsgUnix would add a byte
		msg := unix.Msghdr{Iov: new(unix.Iovec), Iovlen: 1, Control: &rights[0]} // qemu sends nothing without a vector
		msg.SetControllen(len(rights))
		_, _, errno = unix.Syscall(unix.SYS_SENDMSG, fd, uintptr(unsafe.Pointer(&msg)), 0)
	}))

	if errno != 0 {
		t.Fatal(errno)
	}

	_, err = daemon.RecvHello(t.Context(), time.Minute)
	wantError(t, "hello", err, paging.ErrClosed)
	if after := countOpenFDs(t); after != before {
		t.Errorf("%d descriptors open, %d before", after, before)
	}
}

// At RLIMIT_NOFILE, some descriptors are dropped. The receiver must detect that and close the rest.
func TestReceiverOutOfDescriptors(t *testing.T) {
	daemon, client := connectedPair(t)
	m := newExtent(t, 4096)
	e := Extent{ID: 1, Kind: KindRAM, Bytes: 4096, FD: m.FD()}
	requireNoError(t, daemon.SendExtents(t.Context(), []Extent{e, e, e, e}))
	var old unix.Rlimit
	requireNoError(t, unix.Getrlimit(unix.RLIMIT_NOFILE, &old))
	before := countOpenFDs(t)

	// Occupy every free descriptor number up to next, so that the limit leaves room for exactly two.
	next := int(duplicate(t, m.FD()).Fd())
	var filler []int
	for {
		fd, err := unix.FcntlInt(uintptr(m.FD()), unix.F_DUPFD_CLOEXEC, 0)
		requireNoError(t, err)
		filler = append(filler, fd)
		if fd > next {
			next = fd
			break
		}
	}

	requireNoError(t, unix.Setrlimit(unix.RLIMIT_NOFILE, &unix.Rlimit{Cur: uint64(next + 3), Max: old.Max}))
	_, err := client.RecvExtents(t.Context())
	requireNoError(t, unix.Setrlimit(unix.RLIMIT_NOFILE, &old))
	wantError(t, "receive with room for two descriptors", err, paging.ErrInvalid)
	closeAll(t.Context(), filler)
	if after := countOpenFDs(t); after != before+1 {
		t.Errorf("%d descriptors open, want %d", after, before+1)
	}
}

func TestUnacknowledgedFramesAreBounded(t *testing.T) {
	daemon, _ := connectedPair(t)
	m := newExtent(t, 4096)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()

	var err error
	for i := 0; i < 2*maxUnacked && err == nil; i++ {
		err = daemon.SendExtents(ctx, []Extent{{ID: 1, Kind: KindRAM, Bytes: 4096, FD: m.FD()}})
	}

	if !errors.Is(err, paging.ErrUnavailable) && !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("sending to a client that reads nothing: got %v, want ErrUnavailable or a timeout", err)
	}
	if len(daemon.unacked) > maxUnacked {
		t.Errorf("%d unacknowledged frames are tracked, want at most maxUnacked", len(daemon.unacked))
	}
}

func TestCallsEndWithTheirContext(t *testing.T) {
	daemon, client := connectedPair(t)
	_, err := client.RecvExtents(canceledCtx)
	wantError(t, "RecvExtents", err, context.Canceled)
	wantError(t, "Wait", daemon.Wait(canceledCtx, nil), context.Canceled)
	_, err = daemon.RecvHello(t.Context(), 5*time.Millisecond)
	wantError(t, "RecvHello", err, context.DeadlineExceeded)

	// Cancelled calls must leave the connection usable.
	requireNoError(t, client.SendHello(t.Context(), AttachmentID{1}))
	if id, err := daemon.RecvHello(t.Context(), time.Minute); err != nil || id[0] != 1 {
		t.Errorf("RecvHello = %x, %v; want the ID that was sent", id, err)
	}

	daemon.Close()
	daemon.Close()
	wantError(t, "Wait after Close", daemon.Wait(t.Context(), nil), paging.ErrClosed)
	_, err = client.RecvExtents(t.Context())
	wantError(t, "RecvExtents after the daemon closed", err, paging.ErrClosed)
}

// Cancelling one blocked sender must not fail the others.
func TestCancelledSenderDoesNotAffectOthers(t *testing.T) {
	daemon, client := connectedPair(t)
	sendHello := func(ctx context.Context) error { return daemon.SendHello(ctx, AttachmentID{1}) }

	// Fill the socket buffer, so that further senders block.
	sent := 0
	for {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second) // expires once the socket is full
		err := sendHello(ctx)
		cancel()
		if err != nil {
			wantError(t, "a full socket", err, context.DeadlineExceeded)
			break
		}
		sent++
	}

	const blockedSenders = 8
	results := make(chan error, blockedSenders)
	for range blockedSenders {
		go func() { results <- sendHello(t.Context()) }()
	}

	for range 20 {
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		wantError(t, "a sender that times out", sendHello(ctx), context.DeadlineExceeded)
		cancel()
	}

	// Once the client reads, the senders that were not cancelled succeed.
	for range sent + blockedSenders {
		if _, err := client.RecvHello(t.Context(), time.Minute); err != nil {
			t.Fatal(err)
		}
	}

	for range blockedSenders {
		requireNoError(t, <-results)
	}
}

func TestListenFD(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "fd.sock")
	_, err := DialFD(t.Context(), path)
	wantError(t, "dial without a daemon", err, paging.ErrUnavailable)

	l, err := ListenFD(path, 0o660, os.Getgid())
	requireNoError(t, err)
	info, err := os.Stat(path)
	requireNoError(t, err)
	if info.Mode().Perm() != 0o660 {
		t.Errorf("socket permissions = %v, want 0660", info.Mode().Perm())
	}

	_, err = ListenFD(path, 0o660, -1)
	wantError(t, "a second listener", err, paging.ErrUnavailable)
	requireNoError(t, l.Close())
	requireNoError(t, l.Close())
	_, err = l.Accept()
	wantError(t, "Accept after Close", err, paging.ErrClosed)
	if entries, _ := os.ReadDir(dir); len(entries) != 0 {
		t.Errorf("Close left %v in the directory, want it empty", entries)
	}

	// A stale socket is replaced.
	stale, err := net.ListenUnix("unixpacket", &net.UnixAddr{Name: path, Net: "unixpacket"})
	requireNoError(t, err)
	stale.SetUnlinkOnClose(false)
	stale.Close()
	l, err = ListenFD(path, 0o600, -1)
	requireNoError(t, err)
	defer l.Close()

	_, err = DialFD(canceledCtx, path)
	wantError(t, "dial with a cancelled context", err, context.Canceled)

	// Unusable paths are rejected.
	requireNoError(t, os.WriteFile(filepath.Join(dir, "file"), []byte("mine"), 0o600))
	_, err = ListenFD(filepath.Join(dir, "file"), 0o660, -1)
	wantError(t, "listen on a regular file", err, paging.ErrInvalid)
	if b, _ := os.ReadFile(filepath.Join(dir, "file")); string(b) != "mine" {
		t.Error("ListenFD modified a regular file at its path")
	}

	_, err = ListenFD(filepath.Join(dir, strings.Repeat("x", 120)), 0o660, -1)
	wantError(t, "a long path", err, paging.ErrInvalid)
	_, err = ListenFD(filepath.Join(dir, "missing", "x"), 0o660, -1)
	wantError(t, "a missing directory", err, paging.ErrIO)
}

// Closing a replaced listener must not remove its successor's socket.
func TestCloseKeepsTheSuccessor(t *testing.T) {
	path := filepath.Join(t.TempDir(), "fd.sock")
	old, err := ListenFD(path, 0o600, -1)
	requireNoError(t, err)
	requireNoError(t, os.Remove(path))
	successor, err := ListenFD(path, 0o600, -1)
	requireNoError(t, err)
	defer successor.Close()
	requireNoError(t, old.Close())
	c, err := DialFD(t.Context(), path)
	requireNoError(t, err)
	c.Close()
}

// A client may finish without having read the daemon's last frame. The kernel then reports a reset to the daemon
// before it delivers the client's last frames, which must still count.
func TestFinishWithUnreadFrames(t *testing.T) {
	daemon, client := connectedPair(t)
	var unmapped []paging.ExtentID
	daemon.OnUnmapped = func(id paging.ExtentID) { unmapped = append(unmapped, id) }

	requireNoError(t, daemon.SendUnmap(t.Context(), 2))
	requireNoError(t, client.SendUnmapped(t.Context(), 1))
	requireNoError(t, client.Finish(t.Context()))

	requireNoError(t, daemon.Wait(t.Context(), nil))
	if !daemon.Finished() || len(unmapped) != 1 {
		t.Errorf("finished: %t, unmapped extents: %v; want true and [1]", daemon.Finished(), unmapped)
	}
}
