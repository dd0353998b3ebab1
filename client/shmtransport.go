package client

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/client/internal/shmmap"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// defaultLeaseTTL is the lease TTL assumed if the node does not announce one.
const defaultLeaseTTL = 30 * time.Second

// finishTimeout limits sending the final frame on the fd socket.
const finishTimeout = time.Second

// shmTransport is the transport of a local client, which reads and writes pages in shared memory.
//
// Its connection to the node, called an attachment, has two channels. The gRPC Attach stream
// carries requests and events. The fd socket, a Unix socket, carries the file descriptors of the
// node's shared memory extents. The node keeps leased pages intact for as long as the fd socket is
// open.
type shmTransport struct {
	*conn.Conn
	client *Client

	// Constant after the handshake.
	id          []byte // attachment ID
	tenant      string
	leaseTTL    time.Duration   // the node's default lease TTL
	fenceExtent paging.ExtentID // 0 unless Config.Fences is set
	fdConn      *shm.FDConn

	extents    *shmmap.Set
	leases     *leaseTable
	prefetches *prefetchTable
	lastHandle atomic.Uint32 // last handle assigned to a region
}

// handshake opens the Attach stream and the fd socket.
func (t *shmTransport) handshake(ctx context.Context) error {
	c := t.client

	// The stream must outlive ctx, so ctx can only abort the handshake by failing the connection.
	stopWatchingCtx := context.AfterFunc(ctx, func() {
		t.Fail(fmt.Errorf("attach: %w", errors.Join(paging.ErrUnavailable, context.Cause(ctx))))
	})

	stream, err := t.Pages.Attach(t.Ctx) //nolint:contextcheck // see above
	if err != nil {
		return t.attachError(err)
	}

	// Exchange the client's Hello for the node's Welcome.
	hello := c.hello()
	req := &kvtierv1.AttachRequest{RequestId: 1, Message: &kvtierv1.AttachRequest_Hello{Hello: hello}}
	if err := stream.Send(req); err != nil {
		// Send only returns io.EOF. Recv returns the actual status.
		_, err = stream.Recv()
		return t.attachError(err)
	}

	msg, err := stream.Recv()
	if err != nil {
		return t.attachError(err)
	}
	if msg.GetError() != nil {
		return t.attachError(kvstatus.FromDetail(msg.GetError()))
	}

	welcome := msg.GetWelcome()
	version := release.Version(welcome.GetProtocolVersion())
	switch {
	case welcome == nil || len(welcome.GetAttachment()) != wire.AttachmentBytes || welcome.GetFdSocket() == "":
		return fmt.Errorf("attach: the node's welcome is malformed: %w", paging.ErrIncompatible)
	case version < release.Previous || version > release.Current:
		return fmt.Errorf("attach: the node runs kvtier %v, this client %v: %w",
			version, release.Current, paging.ErrIncompatible)
	}

	if err := t.openFDSocket(ctx, welcome); err != nil {
		return err
	}

	t.fenceExtent = paging.ExtentID(welcome.GetFenceExtent())
	t.id = welcome.GetAttachment()
	t.tenant = welcome.GetTenant()
	t.leaseTTL = welcome.GetLeaseTtl().AsDuration()
	if t.leaseTTL <= 0 {
		t.leaseTTL = defaultLeaseTTL
	}

	// Detach the connection from ctx. If ctx has already ended, the connection is being failed.
	if !stopWatchingCtx() {
		return t.Err()
	}

	// The handshake succeeded. Set up the tables before any event can be delivered to them.
	t.Attach(stream, t.handleEvent)
	t.leases = newLeaseTable(t.Mux, &c.counts, c.cfg.MaxLeaseDuration)
	t.prefetches = newPrefetchTable()

	// The node has now been told about the previous attachment, so later handshakes need not name
	// it.
	if hello.GetPreviousAttachment() != nil {
		c.mu.Lock()
		c.previousAttachmentID = nil
		c.mu.Unlock()
	}

	t.ServeAttachStream()
	t.Go(t.receiveExtents)
	t.Go(func() { t.leases.renewLoop(t.Ctx) })
	return nil
}

// findFDSocket returns the path of the fd socket as this process sees it.
func findFDSocket(grpcSocket string, w *kvtierv1.Welcome) string {
	// In a container the node's path may not exist, so first look next to the gRPC socket.
	if name := w.GetFdSocketName(); name != "" {
		if target, err := filepath.EvalSymlinks(grpcSocket); err == nil {
			sibling := filepath.Join(filepath.Dir(target), name)
			if _, err := os.Stat(sibling); err == nil {
				return sibling
			}
		}
	}
	return w.GetFdSocket()
}

// openFDSocket connects to the fd socket named in w and prepares to map the node's extents.
func (t *shmTransport) openFDSocket(ctx context.Context, w *kvtierv1.Welcome) error {
	fdConn, err := shm.DialFD(ctx, findFDSocket(t.client.cfg.Socket, w))
	if errors.Is(err, paging.ErrDenied) {
		return fmt.Errorf("attach: %w", err)
	}
	if err != nil {
		return fmt.Errorf("attach: %w: %v", paging.ErrUnavailable, err) //nolint:errorlint // only ErrUnavailable
	}

	t.fdConn = fdConn
	fdConn.OnUnmap = t.unmapExtent
	var pool *shmmap.PoolRange
	if t.client.cfg.DevicePool {
		if pool, err = shmmap.NewPool(w); err != nil {
			_ = fdConn.Close() // nothing is mapped yet
			return fmt.Errorf("attach: %w", err)
		}
	}

	// The node keeps leased pages intact while the fd socket is open, so close it only after the
	// last extent is unmapped.
	t.extents = shmmap.NewSet(pool, func() { closeFDConn(fdConn, pool != nil) }) //nolint:contextcheck // runs later
	if err := fdConn.SendHello(ctx, shm.AttachmentID(w.GetAttachment())); err != nil {
		return fmt.Errorf("attach: %w: %v", paging.ErrUnavailable, err) //nolint:errorlint // as above
	}
	return nil
}

// attachError converts a handshake error. If the connection has failed, it returns that cause
// instead.
func (t *shmTransport) attachError(err error) error {
	if cause := context.Cause(t.Ctx); cause != nil {
		return cause
	}
	return fmt.Errorf("attach: %w", kvstatus.Err(err))
}

// hello builds the Hello message. It names the previous attachment if none of its views are open,
// which lets the node free its leases immediately.
func (c *Client) hello() *kvtierv1.Hello {
	h := &kvtierv1.Hello{
		ProtocolVersion: wire.ProtocolVersion,
		Engine:          c.cfg.Engine,
		EngineVersion:   c.cfg.EngineVersion,
		GroupId:         c.cfg.Group,
		GroupSecret:     c.cfg.GroupSecret,
		StagingBytes:    uint64(c.cfg.StagingBytes),
		Ranks:           c.cfg.Ranks,
		DevicePool:      c.cfg.DevicePool,
		Device:          c.cfg.Device,
		Fences:          c.cfg.Fences,
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	c.pruneClosedLinksLocked()
	if c.previousLink == nil {
		h.PreviousAttachment = c.previousAttachmentID
	}
	return h
}

// receiveExtents maps the extents that the node sends, until the fd socket or the connection closes.
func (t *shmTransport) receiveExtents() {
	for {
		extents, err := t.fdConn.RecvExtents(t.Ctx)
		if err != nil {
			//nolint:errorlint // a closed socket must not look like a closed client
			t.Fail(fmt.Errorf("fd socket closed: %w: %v", paging.ErrUnavailable, err))
			return
		}

		for i := range extents {
			if err = t.extents.Add(&extents[i]); err != nil {
				//nolint:errorlint // callers must only match ErrUnavailable
				t.Fail(fmt.Errorf("receive extent: %w: %v", paging.ErrUnavailable, err))
				break
			}
		}

		// Close the descriptors that Add did not take.
		for i := range extents {
			extents[i].Discard()
		}
	}
}

// unmapExtent unmaps an extent that the node has recalled in order to reuse its memory. The node
// only recalls extents that no lease refers to.
func (t *shmTransport) unmapExtent(id paging.ExtentID) {
	t.extents.Remove(id, func(exported bool) {
		if exported {
			release := t.client.cfg.ReleasePoolExtent
			if release == nil {
				return // the application still maps this GPU memory, so do not acknowledge
			}
			release(id)
		}

		ctx, cancel := context.WithTimeout(t.Ctx, t.client.cfg.CallTimeout)
		defer cancel()
		_ = t.fdConn.SendUnmapped(ctx, id) // on failure the extent stays charged until the socket closes
	})
}

// handleEvent dispatches node events, and late responses to cancelled calls. It runs on the stream's
// reader and must not block.
func (t *shmTransport) handleEvent(msg *kvtierv1.AttachResponse) {
	switch m := msg.GetMessage().(type) {
	case *kvtierv1.AttachResponse_Revocation:
		t.leases.revoke(m.Revocation.GetLeaseIds())
	case *kvtierv1.AttachResponse_Prefetch:
		t.prefetches.handleProgress(m.Prefetch)
	case *kvtierv1.AttachResponse_Stopping:
		t.client.log.Info("node is stopping", "within", m.Stopping.GetTimeout().AsDuration())
	case *kvtierv1.AttachResponse_Fetch:
		t.abandonLease(m.Fetch.GetLeaseId())
	}
}

// shutdown ends all leases and prefetches. Leases with open views keep their mappings, and therefore
// the fd socket, until the last view is closed.
func (t *shmTransport) shutdown() {
	// A failed handshake leaves some of these unset.
	if t.leases != nil {
		t.leases.close(t.Err())
		t.prefetches.close()
	}
	if t.extents != nil {
		t.extents.Retire()
	}
}

// closeFDConn closes the fd socket once nothing is mapped. With a device pool, it first tells the
// node that no device work is unaccounted for: each lease was released after the device had read it.
func closeFDConn(fdConn *shm.FDConn, hasDevicePool bool) {
	if !hasDevicePool {
		_ = fdConn.Close() // fails only if already closed
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), finishTimeout)
	defer cancel()
	_ = fdConn.Finish(ctx) // on failure the node waits for this process to exit
}
