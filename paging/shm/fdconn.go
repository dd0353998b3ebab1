//go:build linux

package shm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// maxUnacked limits the extent frames awaiting acknowledgement.
const maxUnacked = 256

// Peer holds the credentials of the other process at connect time (SO_PEERCRED).
type Peer struct {
	PID      int
	UID, GID int
}

// FDConn is one connection on the fd socket, the Unix socket over which the daemon and a client
// pass file descriptors of shared memory. The package comment describes its frames. The daemon
// takes the closing of the connection as proof that the client no longer reads the memory.
//
// One goroutine may receive (RecvHello, RecvExtents, Wait) while others send.
type FDConn struct {
	// OnUnmap, if set, is called by RecvExtents when the daemon asks the client to unmap an
	// extent. The client answers with SendUnmapped.
	OnUnmap func(paging.ExtentID)
	// OnUnmapped, if set, is called by Wait with each such answer.
	OnUnmapped func(paging.ExtentID)
	// OnWantWritable, if set, is called by Wait when the client asks for a writable descriptor of an
	// extent. The daemon answers with an extent of KindWritable, or not at all.
	OnWantWritable func(paging.ExtentID)

	conn *net.UnixConn
	peer Peer

	protocolViolated bool // receiver only: the peer broke the protocol, so reading has stopped
	finished         bool // receiver only: the peer sent a done frame

	process *os.File // pidfd of the peer, or nil if it is not watched

	sending chan struct{} // serializes senders, which share the connection's write deadline

	mu      sync.Mutex
	seq     uint32 // sequence number of the last extent frame
	unacked []unackedFrame
}

// unackedFrame is an extent frame awaiting acknowledgement.
type unackedFrame struct{ seq, count uint32 }

// newFDConn wraps conn and reads the peer's credentials. It closes conn on failure.
func newFDConn(conn *net.UnixConn) (*FDConn, error) {
	raw, err := conn.SyscallConn()
	if err != nil {
		_ = conn.Close()
		return nil, err
	}

	var cred *unix.Ucred
	var credErr error
	err = raw.Control(func(fd uintptr) {
		cred, credErr = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	})

	if err = errors.Join(err, credErr); err != nil {
		_ = conn.Close()
		return nil, err
	}

	return &FDConn{
		conn: conn, peer: Peer{PID: int(cred.Pid), UID: int(cred.Uid), GID: int(cred.Gid)},
		sending: make(chan struct{}, 1),
	}, nil
}

// Peer returns the credentials of the other process.
func (c *FDConn) Peer() Peer { return c.peer }

// Close closes the connection and makes blocked calls return ErrClosed. It is idempotent. By
// closing, a client declares that its processes no longer read the memory. Use Finish to declare
// the same for its devices.
func (c *FDConn) Close() error {
	var errs []error
	if c.process != nil {
		errs = append(errs, c.process.Close())
	}
	for _, err := range append(errs, c.conn.Close()) {
		if err != nil && !errors.Is(err, net.ErrClosed) && !errors.Is(err, os.ErrClosed) {
			return err
		}
	}
	return nil
}

// Finish notifies the daemon that the client's devices have stopped reading,
// and closes the connection. EOF alone does not prove this: a killed process may lose its
// socket before its GPU stops.
func (c *FDConn) Finish(ctx context.Context) error {
	_ = c.send(ctx, &frame{kind: frameDone}, nil) // on failure the daemon waits for the process to exit
	return c.Close()
}

// SendHello sends the client's first frame, which identifies its attachment.
func (c *FDConn) SendHello(ctx context.Context, id AttachmentID) error {
	return c.send(ctx, &frame{kind: frameHello, attachment: id}, nil)
}

// RecvHello waits up to timeout for the client's first frame. It returns ErrClosed if the client
// disconnects, and ErrInvalid or ErrIncompatible for any other frame.
func (c *FDConn) RecvHello(ctx context.Context, timeout time.Duration) (AttachmentID, error) {
	bounded, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	f, fds, err := c.recv(bounded)
	defer closeAll(ctx, fds)
	if err != nil {
		return AttachmentID{}, err
	}
	if f.kind != frameHello || len(fds) > 0 {
		return AttachmentID{}, fmt.Errorf("%w: frame of kind %d with %d descriptors, want hello",
			paging.ErrInvalid, f.kind, len(fds))
	}
	return f.attachment, nil
}

// SendExtents passes extents to the client, which receives its own copies of the descriptors. It
// does not wait for the acknowledgement; Wait verifies that. It blocks while the socket buffer is
// full, until ctx ends. It is safe for concurrent use.
func (c *FDConn) SendExtents(ctx context.Context, extents []Extent) error {
	for len(extents) > 0 {
		n := min(len(extents), MaxExtents)
		if err := c.sendExtentFrame(ctx, extents[:n]); err != nil {
			return err
		}
		extents = extents[n:]
	}
	return nil
}

// sendExtentFrame sends at most MaxExtents extents in one frame.
func (c *FDConn) sendExtentFrame(ctx context.Context, extents []Extent) error {
	fds := make([]int, len(extents))
	for i, e := range extents {
		fds[i] = e.FD
	}

	f := frame{kind: frameExtents, extents: extents}

	// Register the frame first, because the acknowledgement may arrive before send returns.
	c.mu.Lock()
	if len(c.unacked) >= maxUnacked {
		c.mu.Unlock()
		return fmt.Errorf("%w: the client has not acknowledged %d extent frames", paging.ErrUnavailable, maxUnacked)
	}

	c.seq++
	f.seq = c.seq
	c.unacked = append(c.unacked, unackedFrame{f.seq, uint32(len(fds))})
	c.mu.Unlock()

	err := c.send(ctx, &f, fds)
	if err != nil {
		c.removeUnacked(f.seq) // a packet is sent whole or not at all
	}
	return err
}

// SendUnmap asks the client to unmap an extent and close its descriptors. It is safe for concurrent
// use.
func (c *FDConn) SendUnmap(ctx context.Context, id paging.ExtentID) error {
	return c.send(ctx, &frame{kind: frameUnmap, extent: id}, nil)
}

// SendUnmapped confirms that this process no longer has an extent. It is safe for concurrent use.
func (c *FDConn) SendUnmapped(ctx context.Context, id paging.ExtentID) error {
	return c.send(ctx, &frame{kind: frameUnmapped, extent: id}, nil)
}

// removeUnacked removes a frame from the unacknowledged list and returns its descriptor count, or 0
// if it was not listed.
func (c *FDConn) removeUnacked(seq uint32) uint32 {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, h := range c.unacked {
		if h.seq == seq {
			c.unacked = append(c.unacked[:i], c.unacked[i+1:]...)
			return h.count
		}
	}
	return 0
}

// RecvExtents receives and acknowledges one frame of extents. The caller owns their close-on-exec
// descriptors (see Extent.Map). On error, all received descriptors are closed.
//
// It returns ErrClosed if the daemon disconnected. After any error other than a context error, the
// connection only serves to signal that this process is alive.
func (c *FDConn) RecvExtents(ctx context.Context) ([]Extent, error) {
	// Handle any unmap requests that arrive before the next frame of extents.
	f, fds, err := c.recv(ctx)
	for err == nil && f.kind == frameUnmap && len(fds) == 0 {
		if c.OnUnmap != nil {
			c.OnUnmap(f.extent)
		}
		f, fds, err = c.recv(ctx)
	}
	if err != nil {
		closeAll(ctx, fds)
		return nil, err
	}
	if f.kind != frameExtents || len(fds) != len(f.extents) {
		closeAll(ctx, fds)
		return nil, fmt.Errorf("%w: frame of kind %d for %d extents came with %d descriptors",
			paging.ErrInvalid, f.kind, len(f.extents), len(fds))
	}

	// Acknowledge with the number of descriptors received, which the daemon compares with the
	// number that it sent.
	if err := c.send(ctx, &frame{kind: frameAck, seq: f.seq, count: uint32(len(fds))}, nil); err != nil {
		closeAll(ctx, fds)
		return nil, err
	}

	for i := range f.extents {
		f.extents[i].FD = fds[i]
	}
	return f.extents, nil
}

// Wait processes the client's frames and returns nil once every process holding the other end has
// closed it. Regions sent by the client are passed to received, which takes ownership of their
// descriptors. If received is nil, regions are a protocol violation.
//
// A protocol violation returns ErrInvalid once. The client may still be reading memory, so call
// Wait again; it then waits for the hangup without reading.
func (c *FDConn) Wait(ctx context.Context, received func(Extent)) error {
	// The kernel can report a hangup while the client's last frames are still queued: as a reset if
	// the client left a frame unread, or as EOF if it sent and closed during the read. A lost done
	// frame would pin the client's pages until its process exits. So the wait ends only at an EOF
	// that is read after the hangup was seen.
	sawHangup := false

	for !c.protocolViolated {
		f, fds, err := c.recv(ctx)

		// A done frame does not end the wait: the client may use the memory until it hangs up.
		if err == nil && f.kind == frameDone && len(fds) == 0 {
			c.finished = true
			continue
		}
		if err == nil && f.kind == frameUnmapped && len(fds) == 0 && c.OnUnmapped != nil {
			c.OnUnmapped(f.extent)
			continue
		}
		if err == nil && f.kind == frameWantWritable && len(fds) == 0 && c.OnWantWritable != nil {
			c.OnWantWritable(f.extent)
			continue
		}
		if err == nil && received != nil && f.carriesRegions(fds) {
			for i := range f.extents {
				f.extents[i].FD = fds[i]
				received(f.extents[i])
			}
			continue
		}

		// What remains is a hangup, an acknowledgement, an I/O error or a protocol violation.
		closeAll(ctx, fds)
		switch {
		case errors.Is(err, unix.ECONNRESET): // reported only once
			continue
		case errors.Is(err, io.EOF) && sawHangup:
			return nil
		case errors.Is(err, io.EOF):
			// EOF can also be an empty packet or a half-close, after which the client may still
			// read memory.
			sawHangup = c.peerHungUp()
			if sawHangup {
				continue
			}
			err = fmt.Errorf("%w: the client half-closed the fd socket", paging.ErrInvalid)
		case err == nil:
			err = c.handleAck(f, len(fds))
		case !errors.Is(err, paging.ErrInvalid) && !errors.Is(err, paging.ErrIncompatible):
			return err
		}
		if err != nil {
			c.protocolViolated = true
			return err
		}
	}
	return c.waitHangup(ctx)
}

// carriesRegions reports whether f is a well-formed frame of engine regions.
func (f *frame) carriesRegions(fds []int) bool {
	if f.kind != frameExtents || len(fds) != len(f.extents) {
		return false
	}
	for i := range f.extents {
		if f.extents[i].Kind != KindFile {
			return false
		}
	}
	return true
}

// SendRegion passes this process's memory (KindFile) to the daemon, which receives
// its own copy of the descriptor.
func (c *FDConn) SendRegion(ctx context.Context, e Extent) error {
	return c.send(ctx, &frame{kind: frameExtents, extents: []Extent{e}}, []int{e.FD})
}

// handleAck validates a frame that must be an acknowledgement.
func (c *FDConn) handleAck(f *frame, fds int) error {
	if f.kind != frameAck || fds > 0 {
		return fmt.Errorf("%w: unexpected frame of kind %d with %d descriptors on the fd socket",
			paging.ErrInvalid, f.kind, fds)
	}

	if want := c.removeUnacked(f.seq); want == 0 || f.count != want {
		return fmt.Errorf("%w: the client acknowledged %d descriptors for frame %d, want %d",
			paging.ErrInvalid, f.count, f.seq, want)
	}
	return nil
}

// peerHungUp reports whether the other end is fully closed. A zero-length read is not enough,
// because an empty packet and a half-close look the same.
func (c *FDConn) peerHungUp() bool {
	raw, err := c.conn.SyscallConn()
	if err != nil {
		return true
	}
	hup := false
	err = raw.Control(func(fd uintptr) { hup = pollHangup(int(fd)) })
	return hup || err != nil
}

func pollHangup(fd int) bool { return poll(fd, 0) }

// poll reports, without blocking, whether one of events or a hangup is pending.
func poll(fd int, events int16) bool {
	p := []unix.PollFd{{Fd: int32(fd), Events: events}}
	for {
		n, err := unix.Poll(p, 0)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		return err != nil || (n > 0 && p[0].Revents&(events|unix.POLLHUP|unix.POLLERR|unix.POLLNVAL) != 0)
	}
}

// waitHangup waits for a hangup without reading, so a flooding client only blocks itself.
func (c *FDConn) waitHangup(ctx context.Context) error {
	raw, err := c.conn.SyscallConn()
	if err == nil {
		err = withContext(ctx, c.conn.SetReadDeadline, func() error {
			return raw.Read(func(fd uintptr) bool { return pollHangup(int(fd)) })
		})
	}
	return ioError("wait for fd socket hangup", err)
}

// send sends one frame with the given descriptors attached.
func (c *FDConn) send(ctx context.Context, f *frame, fds []int) error {
	var rights []byte
	if len(fds) > 0 {
		rights = unix.UnixRights(fds...)
	}

	packet := appendFrame(make([]byte, 0, maxFrameBytes), f)
	select {
	case c.sending <- struct{}{}:
		defer func() { <-c.sending }()
	case <-ctx.Done():
		return ctx.Err()
	}

	return ioError("send on fd socket", withContext(ctx, c.conn.SetWriteDeadline, func() error {
		_, _, err := c.conn.WriteMsgUnix(packet, rights, nil)
		return err
	}))
}

// recv receives one frame. The caller owns the returned descriptors, even on error.
func (c *FDConn) recv(ctx context.Context) (*frame, []int, error) {
	// The buffer is one byte larger than any valid frame. Descriptors are parsed even if the read
	// failed, so that the caller can close them.
	packet := make([]byte, maxFrameBytes+1)
	control := make([]byte, unix.CmsgSpace(4*MaxExtents))
	var n, controlLen, flags int
	err := ioError("receive on fd socket", withContext(ctx, c.conn.SetReadDeadline, func() (err error) {
		n, controlLen, flags, _, err = c.conn.ReadMsgUnix(packet, control)
		return err
	}))

	fds, rightsErr := parseRights(control[:controlLen])
	if err != nil { // an empty packet reads as EOF but may carry descriptors
		return nil, fds, err
	}

	err = rightsErr
	if err == nil && flags&(unix.MSG_TRUNC|unix.MSG_CTRUNC) != 0 {
		err = fmt.Errorf("%w: truncated packet on the fd socket (flags %#x, %d descriptors received)",
			paging.ErrInvalid, flags, len(fds))
	}

	var f *frame
	if err == nil {
		f, err = decodeFrame(packet[:n])
	}
	return f, fds, err
}

// parseRights returns the descriptors in a control message. On error it returns those found so far.
func parseRights(control []byte) ([]int, error) {
	messages, err := unix.ParseSocketControlMessage(control)
	if err != nil {
		return nil, fmt.Errorf("%w: control message: %w", paging.ErrInvalid, err)
	}

	var fds []int
	for i := range messages {
		if messages[i].Header.Level != unix.SOL_SOCKET || messages[i].Header.Type != unix.SCM_RIGHTS {
			continue
		}
		got, err := unix.ParseUnixRights(&messages[i])
		if err != nil {
			return fds, fmt.Errorf("%w: control message: %w", paging.ErrInvalid, err)
		}
		fds = append(fds, got...)
	}
	return fds, nil
}

// closeAll closes descriptors that were received from the peer.
func closeAll(ctx context.Context, fds []int) {
	if len(fds) == 0 {
		return
	}
	CloseUntrusted(ctx, func() {
		for _, fd := range fds {
			_ = unix.Close(fd)
		}
	})
}

// CloseUntrusted runs closeFDs, which closes descriptors received from another process. That
// process can make close block indefinitely (FUSE, SO_LINGER), so the caller must hold no locks.
// CloseUntrusted waits until ctx ends, which limits each caller to one blocked close.
func CloseUntrusted(ctx context.Context, closeFDs func()) {
	closed := make(chan struct{})
	go func() {
		defer close(closed)
		closeFDs()
	}()
	select {
	case <-closed:
	case <-ctx.Done():
	}
}

// Map maps a received extent with the protection that its kind requires. It always closes the
// descriptor.
func (e *Extent) Map() (*Memory, error) {
	defer e.Discard()
	switch e.Kind {
	case KindStaging, KindFences:
		return MapReadWrite(e.FD, e.Bytes)
	case KindRAM: // the write seal is optional
		return mapShared(e.FD, e.Bytes, sizeSeals, unix.PROT_READ)
	default:
		return MapReadOnly(e.FD, e.Bytes)
	}
}

// File transfers ownership of the extent's descriptor to a new os.File.
func (e *Extent) File() *os.File {
	f := os.NewFile(uintptr(e.FD), "kvtier-extent")
	e.FD = -1
	return f
}

// Duplicate returns a close-on-exec duplicate of f.
func Duplicate(f *os.File) (*os.File, error) {
	fd, err := unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("duplicate a descriptor: %w: %w", paging.ErrIO, err)
	}
	return os.NewFile(uintptr(fd), f.Name()), nil
}

// Discard closes the descriptor of a received extent. Existing mappings are not affected.
func (e *Extent) Discard() {
	if e.FD >= 0 {
		_ = unix.Close(e.FD)
		e.FD = -1
	}
}

// withContext runs a blocking socket call and interrupts it when ctx ends. It uses the connection's
// deadline, so only one call per direction may run at a time. A successful call stays successful
// even if ctx ends concurrently.
func withContext(ctx context.Context, setDeadline func(time.Time) error, call func() error) error {
	if err := ctx.Err(); err != nil {
		return err
	}

	stopped := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		_ = setDeadline(time.Unix(1, 0)) // fails only on a closed socket, which also ends the call
		close(stopped)
	})

	err := call()
	if !stop() {
		// ctx fired. Wait until the deadline is set, then clear it for the next call.
		<-stopped
		_ = setDeadline(time.Time{})
		if errors.Is(err, os.ErrDeadlineExceeded) {
			return ctx.Err()
		}
	}
	return err
}

// ioError wraps a socket error in the matching sentinel.
func ioError(op string, err error) error {
	switch {
	case err == nil || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded):
		return err
	case errors.Is(err, net.ErrClosed),
		errors.Is(err, io.EOF),
		errors.Is(err, unix.ECONNRESET),
		errors.Is(err, unix.EPIPE):
		return fmt.Errorf("%s: %w: %w", op, paging.ErrClosed, err)
	}
	return fmt.Errorf("%s: %w: %w", op, paging.ErrIO, err)
}
