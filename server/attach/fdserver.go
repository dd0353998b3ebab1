package attach

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/internal/loglimit"
	"github.com/kvtier/kvtier/tier/arena"
)

const (
	handshakeTimeout   = 10 * time.Second // for the client to identify its attachment
	sendTimeout        = 30 * time.Second // for the client to receive descriptors
	refusalLogInterval = 10 * time.Second
	acceptRetryDelay   = 100 * time.Millisecond
	maxWantedWritable  = 16 // unanswered requests of a client; further ones are dropped
)

// fdServer serves the fd socket, the Unix socket that passes memory descriptors to engines. Each
// descriptor is an extent: one shared memory allocation. The end of a connection is taken as proof
// that the process no longer maps that memory.
type fdServer struct {
	ctx         context.Context
	log         *slog.Logger
	accounts    *auth.Accounts
	attachments *registry
	handshakes  *auth.FairLimiter // connections that have not identified their attachment yet
	conns       *auth.FairLimiter // identified connections, which can outlive their attachment
	refused     atomic.Uint64

	presenceTable func(tenant string, sent paging.ExtentID) (shm.Extent, error) // see Options

	logMu      sync.Mutex
	logLimiter loglimit.Limiter
}

// serve accepts connections until l is closed, and runs their handlers on workers.
func (s *fdServer) serve(l *shm.Listener, workers *sync.WaitGroup) {
	for {
		conn, err := l.Accept()
		if errors.Is(err, paging.ErrClosed) {
			return
		}
		if err != nil { // probably out of descriptors; clients wait in the backlog
			s.log.Error("failed to accept on the fd socket", "error", err)
			select {
			case <-time.After(acceptRetryDelay):
				continue
			case <-s.ctx.Done():
				return
			}
		}

		// Limit unidentified connections per tenant, so that one user cannot exhaust the
		// descriptors.
		tenant := s.accounts.TenantOfUID(uint32(conn.Peer().UID))
		if s.handshakes.TryAcquire(tenant, 1) != nil {
			s.refused.Add(1)
			s.closeConn(conn)
			continue
		}
		workers.Go(func() { s.serveConn(conn, func() { s.handshakes.Release(tenant, 1) }) })
	}
}

// serveConn serves one process until it disconnects. It calls handshakeDone when the handshake has
// finished.
func (s *fdServer) serveConn(conn *shm.FDConn, handshakeDone func()) {
	defer s.closeConn(conn)

	a, wakeSender, err := s.handshake(conn)
	handshakeDone()
	if err != nil {
		s.refused.Add(1)
		s.logRefusal(conn.Peer(), err)
		return
	}
	defer s.conns.Release(a.caller.Tenant, 1)

	// GPU work can outlive the socket, so also watch for the exit of the process.
	if a.hbm != nil {
		if err := conn.WatchProcess(); err != nil {
			s.log.Warn("cannot watch the engine process; its device is assumed idle once its fd socket closes",
				"attachment", a.id.Short(), "error", err)
		}
	}

	mappers := a.newMappers()
	conn.OnUnmapped = func(id paging.ExtentID) {
		for _, m := range mappers {
			m.Unmapped(id)
		}
	}
	wantedWritable := make(chan paging.ExtentID, maxWantedWritable)
	conn.OnWantWritable = func(id paging.ExtentID) {
		select {
		case wantedWritable <- id:
		default:
		}
	}

	// Send descriptors in the background, while this goroutine reads from the socket.
	ctx, cancel := context.WithCancel(a.ctx)
	senderDone := make(chan struct{})
	go func() {
		defer close(senderDone)
		s.sendExtentsLoop(ctx, a, conn, mappers, wakeSender, wantedWritable)
	}()

	for {
		// Keep waiting even after the attachment is gone: the process may still map the tenant's
		// memory.
		err := conn.Wait(s.ctx, a.ReceiveRegionFD)
		if errors.Is(err, paging.ErrInvalid) || errors.Is(err, paging.ErrIncompatible) {
			s.log.Warn("protocol violation on the fd socket", "attachment", a.id.Short(), "error", err)
			a.endStream(fmt.Errorf("fd socket: %w", err))
			continue
		}

		// The connection has ended. The pages are unpinned only once the device is known to be
		// idle.
		cancel()
		<-senderDone
		if err == nil {
			err = a.awaitDeviceIdle(conn)
		}
		if err == nil {
			for _, m := range mappers {
				m.Close()
			}
			a.disconnectFD()
		} else if s.ctx.Err() == nil {
			// Without proof that the process has stopped reading, its slots must never be reused.
			s.log.Error("fd socket failed; the engine's pages stay pinned", "attachment", a.id.Short(), "error", err)
		}
		return
	}
}

// logRefusal logs a failed handshake, at most once per refusalLogInterval.
func (s *fdServer) logRefusal(process shm.Peer, err error) {
	s.logMu.Lock()
	suppressed, allowed := s.logLimiter.Allow("", time.Now())
	s.logMu.Unlock()
	if allowed {
		s.log.Warn("refused fd socket connection",
			"pid", process.PID, "uid", process.UID, "error", err, "suppressed", suppressed)
	}
}

// closeConn closes conn and logs any error.
func (s *fdServer) closeConn(conn *shm.FDConn) {
	if err := conn.Close(); err != nil {
		s.log.Error("failed to close fd socket connection", "error", err)
	}
}

// handshake binds a connection to its attachment. On success it has acquired a permit from s.conns.
func (s *fdServer) handshake(conn *shm.FDConn) (*Attachment, <-chan struct{}, error) {
	id, err := conn.RecvHello(s.ctx, handshakeTimeout)
	if err != nil {
		return nil, nil, err
	}

	a, err := s.attachments.findForUID(ID(id), uint32(conn.Peer().UID))
	if err != nil {
		return nil, nil, err
	}
	if err := s.conns.TryAcquire(a.caller.Tenant, 1); err != nil {
		return nil, nil, fmt.Errorf("too many fd socket connections: %w", err)
	}

	wakeSender, err := a.connectFD()
	if err != nil {
		s.conns.Release(a.caller.Tenant, 1)
	}
	return a, wakeSender, err
}

// sendExtentsLoop updates the engine's extents each time wakeSender is signaled, and answers its
// requests for writable descriptors.
func (s *fdServer) sendExtentsLoop(
	ctx context.Context,
	a *Attachment,
	conn *shm.FDConn,
	mappers []arena.Mapper,
	wakeSender <-chan struct{},
	wantedWritable <-chan paging.ExtentID,
) {
	sentPrivate := map[paging.ExtentID]bool{}
	var sentPresence paging.ExtentID
	for {
		var writable paging.ExtentID
		select {
		case <-ctx.Done():
			return
		case <-wakeSender:
		case writable = <-wantedWritable:
		}

		// The stream may have ended because the engine's credentials were revoked.
		if a.Err() != nil {
			return
		}
		err := s.sendUpdates(ctx, a, conn, mappers, sentPrivate, writable)
		if err == nil && a.wantsPresence && s.presenceTable != nil {
			sentPresence, err = s.sendPresence(ctx, a, conn, sentPresence)
		}
		if err != nil {
			if ctx.Err() == nil {
				a.endStream(fmt.Errorf("send descriptors: %w", err))
			}
			return
		}
	}
}

// sendPresence sends the tenant's presence table if it has changed, and returns the engine's latest.
func (s *fdServer) sendPresence(
	ctx context.Context,
	a *Attachment,
	conn *shm.FDConn,
	sent paging.ExtentID,
) (paging.ExtentID, error) {
	table, err := s.presenceTable(a.caller.Tenant, sent)
	if table.ID == 0 {
		return sent, err
	}
	defer syscall.Close(table.FD) //nolint:errcheck // a read-only duplicate

	ctx, cancel := context.WithTimeout(ctx, sendTimeout)
	defer cancel()
	return table.ID, conn.SendExtents(ctx, []shm.Extent{table})
}

// sendUpdates asks the engine to unmap the extents that an arena wants back. It also sends new
// descriptors, and a writable one of the extent writable, unless that is 0. sentPrivate records which
// of the engine's own extents (staging and fences) were already sent.
func (s *fdServer) sendUpdates(
	ctx context.Context,
	a *Attachment,
	conn *shm.FDConn,
	mappers []arena.Mapper,
	sentPrivate map[paging.ExtentID]bool,
	writable paging.ExtentID,
) error {
	ctx, cancel := context.WithTimeout(ctx, sendTimeout)
	defer cancel()

	a.sendFDMu.Lock()
	defer a.sendFDMu.Unlock()

	// Collect the changes to the shared arenas first, and then the engine's own memory.
	var unsent []shm.Extent
	for _, m := range mappers {
		added, recalled := m.Update()
		unsent = append(unsent, added...)
		if e, ok := m.Writable(writable); ok {
			unsent = append(unsent, e)
		}
		for _, id := range recalled {
			if err := conn.SendUnmap(ctx, id); err != nil {
				return err
			}
		}
	}
	for _, e := range a.privateExtents() {
		if !sentPrivate[e.ID] {
			sentPrivate[e.ID] = true
			unsent = append(unsent, e)
		}
	}

	if len(unsent) == 0 {
		return nil
	}
	return conn.SendExtents(ctx, unsent)
}
