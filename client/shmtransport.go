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
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// defaultTTL is the lease TTL assumed if the node does not announce one.
const defaultTTL = 30 * time.Second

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
	ttl         time.Duration   // the node's default lease TTL
	fenceExtent paging.ExtentID // 0 unless Config.Fences is set
	fdConn      *shm.FDConn

	extents    *shmmap.Set
	leases     *leaseTable
	prefetches *prefetchTable
	lastHandle atomic.Uint32 // last handle assigned to a region
}

// handshake opens the Attach stream and the fd socket.
func (p *shmTransport) handshake(ctx context.Context) error {
	c := p.client

	// The stream must outlive ctx, so ctx can only abort the handshake by failing the connection.
	stop := context.AfterFunc(ctx, func() {
		p.Fail(fmt.Errorf("attach: %w", errors.Join(paging.ErrUnavailable, context.Cause(ctx))))
	})

	stream, err := p.Pages.Attach(p.Ctx) //nolint:contextcheck // see above
	if err != nil {
		return p.attachError(err)
	}

	// Exchange the client's Hello for the node's Welcome.
	hello := c.hello()
	req := &kvtierv1.AttachRequest{RequestId: 1, Message: &kvtierv1.AttachRequest_Hello{Hello: hello}}
	if err := stream.Send(req); err != nil {
		// Send only returns io.EOF. Recv returns the actual status.
		_, err = stream.Recv()
		return p.attachError(err)
	}

	msg, err := stream.Recv()
	if err != nil {
		return p.attachError(err)
	}
	if msg.GetError() != nil {
		return p.attachError(kvstatus.FromDetail(msg.GetError()))
	}

	welcome := msg.GetWelcome()
	switch {
	case welcome == nil || len(welcome.GetAttachment()) != wire.AttachmentBytes || welcome.GetFdSocket() == "":
		return fmt.Errorf("attach: the node's welcome is malformed: %w", paging.ErrIncompatible)
	case welcome.GetProtocolVersion() != wire.ProtocolVersion:
		return fmt.Errorf("attach: the node speaks protocol %d, this client %d: %w",
			welcome.GetProtocolVersion(), wire.ProtocolVersion, paging.ErrIncompatible)
	}

	if err := p.openFDSocket(ctx, welcome); err != nil {
		return err
	}

	p.fenceExtent = paging.ExtentID(welcome.GetFenceExtent())
	p.id = welcome.GetAttachment()
	p.tenant = welcome.GetTenant()
	p.ttl = welcome.GetLeaseTtl().AsDuration()
	if p.ttl <= 0 {
		p.ttl = defaultTTL
	}

	// Detach the connection from ctx. If ctx has already ended, the connection is being failed.
	if !stop() {
		return p.Err()
	}

	// The handshake succeeded. Set up the tables before any event can be delivered to them.
	p.Attach(stream, p.handleEvent)
	p.leases = newLeaseTable(p.Mux, &c.counts, c.cfg.MaxLeaseDuration)
	p.prefetches = newPrefetchTable()

	// The node has now been told about the previous attachment, so later handshakes need not name
	// it.
	if hello.GetPreviousAttachment() != nil {
		c.mu.Lock()
		c.previousID = nil
		c.mu.Unlock()
	}

	p.ServeAttachStream()
	p.Go(p.receiveExtents)
	p.Go(func() { p.leases.renewLoop(p.Ctx) })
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
func (p *shmTransport) openFDSocket(ctx context.Context, w *kvtierv1.Welcome) error {
	fdConn, err := shm.DialFD(ctx, findFDSocket(p.client.cfg.Socket, w))
	if errors.Is(err, paging.ErrDenied) {
		return fmt.Errorf("attach: %w", err)
	}
	if err != nil {
		return fmt.Errorf("attach: %w: %v", paging.ErrUnavailable, err) //nolint:errorlint // only ErrUnavailable
	}

	p.fdConn = fdConn
	fdConn.OnUnmap = p.unmapExtent
	var pool *shmmap.PoolRange
	if p.client.cfg.DevicePool {
		if pool, err = shmmap.NewPool(w); err != nil {
			_ = fdConn.Close() // nothing is mapped yet
			return fmt.Errorf("attach: %w", err)
		}
	}

	// The node keeps leased pages intact while the fd socket is open, so close it only after the
	// last extent is unmapped.
	p.extents = shmmap.NewSet(pool, func() { closeFDConn(fdConn, pool != nil) }) //nolint:contextcheck // runs later
	if err := fdConn.SendHello(ctx, shm.AttachmentID(w.GetAttachment())); err != nil {
		return fmt.Errorf("attach: %w: %v", paging.ErrUnavailable, err) //nolint:errorlint // as above
	}
	return nil
}

// attachError converts a handshake error. If the connection has failed, it returns that cause
// instead.
func (p *shmTransport) attachError(err error) error {
	if cause := context.Cause(p.Ctx); cause != nil {
		return cause
	}
	return fmt.Errorf("attach: %w", kvstatus.Err(err))
}

// hello builds the Hello message. It names the previous attachment if none of its views are open,
// which lets the node free its leases immediately.
func (c *Client) hello() *kvtierv1.Hello {
	h := &kvtierv1.Hello{
		ProtocolVersion:    wire.ProtocolVersion,
		Engine:             c.cfg.Engine,
		EngineVersion:      c.cfg.EngineVersion,
		GroupId:            c.cfg.Group,
		GroupSecret:        c.cfg.GroupSecret,
		StagingBytes:       uint64(c.cfg.StagingBytes),
		Ranks:              c.cfg.Ranks,
		DevicePool:         c.cfg.DevicePool,
		Device:             c.cfg.Device,
		DeviceStagingBytes: uint64(c.cfg.DeviceStagingBytes),
		Fences:             c.cfg.Fences,
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	c.pruneClosedLinksLocked()
	if c.previousLink == nil {
		h.PreviousAttachment = c.previousID
	}
	return h
}

// receiveExtents maps the extents that the node sends, until the fd socket or the connection closes.
func (p *shmTransport) receiveExtents() {
	for {
		extents, err := p.fdConn.RecvExtents(p.Ctx)
		if err != nil {
			//nolint:errorlint // a closed socket must not look like a closed client
			p.Fail(fmt.Errorf("fd socket closed: %w: %v", paging.ErrUnavailable, err))
			return
		}

		for i := range extents {
			if err = p.extents.Add(&extents[i]); err != nil {
				//nolint:errorlint // callers must only match ErrUnavailable
				p.Fail(fmt.Errorf("receive extent: %w: %v", paging.ErrUnavailable, err))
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
func (p *shmTransport) unmapExtent(id paging.ExtentID) {
	p.extents.Remove(id, func(exported bool) {
		if exported {
			release := p.client.cfg.ReleasePoolExtent
			if release == nil {
				return // the application still maps this GPU memory, so do not acknowledge
			}
			release(id)
		}

		ctx, cancel := context.WithTimeout(p.Ctx, p.client.cfg.CallTimeout)
		defer cancel()
		_ = p.fdConn.SendUnmapped(ctx, id) // on failure the extent stays charged until the socket closes
	})
}

// handleEvent dispatches node events, and late responses to cancelled calls. It runs on the stream's
// reader and must not block.
func (p *shmTransport) handleEvent(msg *kvtierv1.AttachResponse) {
	switch m := msg.GetMessage().(type) {
	case *kvtierv1.AttachResponse_Revocation:
		p.leases.revoke(m.Revocation.GetLeaseIds())
	case *kvtierv1.AttachResponse_Prefetch:
		p.prefetches.handleProgress(m.Prefetch)
	case *kvtierv1.AttachResponse_Session:
		p.client.sessions.handleEvent(m.Session)
	case *kvtierv1.AttachResponse_Stopping:
		p.client.log.Info("node is stopping", "within", m.Stopping.GetTimeout().AsDuration())
	case *kvtierv1.AttachResponse_Fetch:
		p.abandonLease(m.Fetch.GetLeaseId(), m.Fetch.GetAdoptToken())
	case *kvtierv1.AttachResponse_Adopt:
		p.abandonLease(m.Adopt.GetLeaseId(), nil)
	}
}

// shutdown ends all leases and prefetches. Leases with open views keep their mappings, and therefore
// the fd socket, until the last view is closed.
func (p *shmTransport) shutdown() {
	// A failed handshake leaves some of these unset.
	if p.leases != nil {
		p.leases.close(p.Err())
		p.prefetches.close()
	}
	if p.extents != nil {
		p.extents.Retire()
	}
}

// closeFDConn closes the fd socket once nothing is mapped. With a device pool it first reports a
// clean finish: every lease was released after the device read it, or behind a fence.
func closeFDConn(fdConn *shm.FDConn, hasDevicePool bool) {
	if !hasDevicePool {
		_ = fdConn.Close() // fails only if already closed
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), finishTimeout)
	defer cancel()
	_ = fdConn.Finish(ctx) // on failure the node waits for this process to exit
}
