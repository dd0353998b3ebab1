package client_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// fakeSessions is a fake SessionsService. Its state survives restarts of the node.
type fakeSessions struct {
	kvtierv1.UnimplementedSessionsServiceServer
	node *fakeNode

	mu            sync.Mutex
	byName        map[string]*fakeSession
	appendErr     error             // if set, AppendSession fails with this error
	changed       chan struct{}     // closed and replaced at each change
	opens         int               // number of OpenSession calls
	appends       int               // number of AppendSession calls
	watches       []int             // for each open WatchSessions stream, the number of sessions that it watches
	rangeReads    int               // number of page streams that used a session range
	attachmentIDs map[string][]byte // the attachment that last opened each session
}

// fakeSession is the service's record of one session.
type fakeSession struct {
	hashes []byte                 // the appended block hashes, 32 bytes each
	event  *kvtierv1.SessionEvent // the current state, as watchers receive it
}

// The IDs of the nodes that can own a session.
var (
	thisNodeID  = bytes.Repeat([]byte{1}, 16)
	otherNodeID = bytes.Repeat([]byte{2}, 16)
)

// addSessionsService adds a SessionsService to a node that has not started yet.
func addSessionsService(n *fakeNode) *fakeSessions {
	s := &fakeSessions{
		node:          n,
		byName:        map[string]*fakeSession{},
		attachmentIDs: map[string][]byte{},
		changed:       make(chan struct{}),
	}
	n.sessions = s
	return s
}

// resolveRange resolves a session range to hashes and counts the call.
func (s *fakeSessions) resolveRange(r *kvtierv1.SessionRange) []paging.BlockHash {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rangeReads++
	session := s.byName[r.GetSession()]
	if session == nil {
		return nil
	}
	return splitHashes(session.hashes)[r.GetFromBlock():r.GetToBlock()]
}

// findOwnedLocked returns the named session. It fails with ErrNotFound if there is none, and with
// ErrMoved if another node owns it.
func (s *fakeSessions) findOwnedLocked(name string) (*fakeSession, error) {
	session := s.byName[name]
	switch {
	case session == nil:
		return nil, kvstatus.Status(fmt.Errorf("session: %w", paging.ErrNotFound))
	case !bytes.Equal(session.event.GetOwner(), thisNodeID):
		return nil, kvstatus.Status(fmt.Errorf("session: %w", paging.ErrMoved))
	}
	return session, nil
}

func (s *fakeSessions) OpenSession(
	_ context.Context,
	r *kvtierv1.OpenSessionRequest,
) (*kvtierv1.OpenSessionResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.opens++
	if s.byName[r.GetSession()] == nil {
		s.byName[r.GetSession()] = &fakeSession{event: &kvtierv1.SessionEvent{
			Session: r.GetSession(),
			Tenant:  testTenant,
			State:   kvtierv1.SessionState_SESSION_STATE_ACTIVE,
			Owner:   thisNodeID,
			Epoch:   1,
		}}
	}

	session, err := s.findOwnedLocked(r.GetSession())
	if err != nil {
		return nil, err
	}

	s.attachmentIDs[r.GetSession()] = r.GetAttachment()
	return &kvtierv1.OpenSessionResponse{Session: &kvtierv1.SessionInfo{
		Session: r.GetSession(),
		Owner:   session.event.GetOwner(),
		Epoch:   session.event.GetEpoch(),
		State:   session.event.GetState(),
		Blocks:  uint64(len(session.hashes) / 32),
	}}, nil
}

func (s *fakeSessions) GetSession(
	_ context.Context,
	r *kvtierv1.GetSessionRequest,
) (*kvtierv1.GetSessionResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, err := s.findOwnedLocked(r.GetSession())
	if errors.Is(kvstatus.Err(err), paging.ErrMoved) {
		err = nil
	}
	return &kvtierv1.GetSessionResponse{}, err
}

func (s *fakeSessions) AppendSession(
	_ context.Context,
	r *kvtierv1.AppendSessionRequest,
) (*kvtierv1.AppendSessionResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.appends++
	if s.appendErr != nil {
		return nil, kvstatus.Status(s.appendErr)
	}

	session, err := s.findOwnedLocked(r.GetSession())
	if err != nil {
		return nil, err
	}

	offset := 32 * int(r.GetFirstBlock())
	switch {
	case r.GetEpoch() != session.event.GetEpoch():
		return nil, kvstatus.Status(fmt.Errorf("epoch %d: %w", r.GetEpoch(), paging.ErrMoved))
	case offset > len(session.hashes):
		return nil, kvstatus.Status(fmt.Errorf("gap: %w", paging.ErrInvalid))
	}
	session.hashes = append(session.hashes[:offset], r.GetBlockHashes()...)
	return &kvtierv1.AppendSessionResponse{Blocks: uint64(len(session.hashes) / 32)}, nil
}

// WatchSessions sends the state of every requested session, and sends them all again after each
// change.
func (s *fakeSessions) WatchSessions(
	r *kvtierv1.WatchSessionsRequest,
	stream grpc.ServerStreamingServer[kvtierv1.WatchSessionsResponse],
) error {
	s.mu.Lock()
	s.watches = append(s.watches, len(r.GetSessions()))
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		i := slices.Index(s.watches, len(r.GetSessions()))
		s.watches = slices.Delete(s.watches, i, i+1)
	}()

	for {
		s.mu.Lock()
		var events []*kvtierv1.SessionEvent
		for _, name := range r.GetSessions() {
			events = append(events, s.eventLocked(name))
		}

		changed := s.changed
		s.mu.Unlock()
		for _, e := range events {
			if err := stream.Send(&kvtierv1.WatchSessionsResponse{Event: e}); err != nil {
				return err
			}
		}

		select {
		case <-changed:
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
}

// eventLocked returns the event that describes the named session's current state.
func (s *fakeSessions) eventLocked(name string) *kvtierv1.SessionEvent {
	if session := s.byName[name]; session != nil {
		return session.event
	}
	return &kvtierv1.SessionEvent{Session: name, Gone: true}
}

// publish sets a session's state to e, or deletes the session if e is nil. It notifies watchers and
// the attachment that opened the session.
func (s *fakeSessions) publish(t *testing.T, name string, e *kvtierv1.SessionEvent) {
	t.Helper()
	s.mu.Lock()
	if e == nil {
		delete(s.byName, name)
	} else {
		e.Session = name
		s.byName[name].event = e
	}

	close(s.changed)
	s.changed = make(chan struct{})
	e = s.eventLocked(name)
	id := s.attachmentIDs[name]
	s.mu.Unlock()

	if len(id) == 0 {
		return
	}

	s.node.mu.Lock()
	a := s.node.attachments[shm.AttachmentID(id)]
	s.node.mu.Unlock()

	a.sendMu.Lock()
	defer a.sendMu.Unlock()

	err := a.stream.Send(&kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Session{Session: e}})
	if err != nil {
		t.Fatal(err)
	}
}

// setAppendError makes appends fail with reason, or succeed again if reason is nil.
func (s *fakeSessions) setAppendError(reason error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.appendErr = reason
}

// hashesOf returns the concatenated block hashes of the named session.
func (s *fakeSessions) hashesOf(name string) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.byName[name].hashes)
}

// joinHashes concatenates block hashes, as on the wire.
func joinHashes(hashes []paging.BlockHash) (b []byte) {
	for i := range hashes {
		b = append(b, hashes[i][:]...)
	}
	return b
}

// openTestSession opens a session that is closed when the test ends.
func openTestSession(t *testing.T, c *client.Client, name string) *client.Session {
	t.Helper()
	s, err := c.OpenSession(t.Context(), client.SessionOptions{Name: name, Namespace: paging.NamespaceID{1}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// waitForAppends waits up to a minute for the session's queued appends to reach the node.
func waitForAppends(t *testing.T, s *client.Session) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	return s.Wait(ctx)
}

// runLocalAndRemote runs test with a local and with a remote client.
func runLocalAndRemote(t *testing.T, test func(t *testing.T, n *fakeNode, s *fakeSessions, c *client.Client)) {
	for _, remote := range []bool{false, true} {
		t.Run(map[bool]string{false: "local", true: "remote"}[remote], func(t *testing.T) {
			n := newFakeNode(t)
			s := addSessionsService(n)
			n.start(t)
			cfg := localConfig(n)
			if remote {
				cfg.Socket = ""
				cfg.Address = n.address
			}
			test(t, n, s, openClient(t, cfg))
		})
	}
}

// Temporarily rejected appends are queued and sent in order, without blocking the engine.
func TestAppendsAreRetriedInOrder(t *testing.T) {
	t.Parallel()

	runLocalAndRemote(t, func(t *testing.T, _ *fakeNode, service *fakeSessions, c *client.Client) {
		s := openTestSession(t, c, "s")
		hashes := chain(1, 100)
		for _, reason := range []error{paging.ErrFrozen, paging.ErrUnavailable, paging.ErrNoSpace} {
			service.setAppendError(reason)
			before, _ := s.Blocks()
			for i := before; i < before+10; i++ { // repeating an append must have no effect
				for range 2 {
					if err := s.Append(i, hashes[i:i+1]); err != nil {
						t.Fatal(err)
					}
				}
			}

			if appended, queued := s.Blocks(); appended != before || queued != 10 {
				t.Errorf("%v: %d blocks appended and %d queued, want %d and 10", reason, appended, queued, before)
			}

			service.setAppendError(nil)
			if err := waitForAppends(t, s); err != nil {
				t.Fatalf("%v: %v", reason, err)
			}
			if got := service.hashesOf("s"); !bytes.Equal(got, joinHashes(hashes[:before+10])) {
				t.Errorf("%v: the session has %d bytes of hashes, not the first %d blocks", reason, len(got), before+10)
			}
		}

		if err := s.Append(31, hashes[31:]); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("append with a gap: got %v, want ErrInvalid", err)
		}
	})
}

// Exceeding the block quota stops appending instead of retrying forever.
func TestAppendsStopWhenOverQuota(t *testing.T) {
	t.Parallel()

	runLocalAndRemote(t, func(t *testing.T, _ *fakeNode, service *fakeSessions, c *client.Client) {
		s := openTestSession(t, c, "s")
		service.setAppendError(paging.ErrOverQuota)
		hashes := chain(1, 11)
		if err := s.Append(0, hashes[:10]); err != nil {
			t.Fatal(err)
		}
		if err := waitForAppends(t, s); !errors.Is(err, paging.ErrOverQuota) {
			t.Errorf("Wait = %v, want ErrOverQuota", err)
		}

		if err := s.Append(10, hashes[10:]); !errors.Is(err, paging.ErrOverQuota) {
			t.Errorf("Append = %v, want ErrOverQuota", err)
		}
		if first, rest := s.Pending(); first != 0 || len(rest) != 10 {
			t.Errorf("Pending returned %d blocks from position %d, want the 10 unacknowledged blocks", len(rest), first)
		}
	})
}

func TestAppendQueueIsBounded(t *testing.T) {
	t.Parallel()

	n := newFakeNode(t)
	service := addSessionsService(n)
	n.start(t)
	s := openTestSession(t, openClient(t, localConfig(n)), "s")
	service.setAppendError(paging.ErrUnavailable)
	hashes := chain(1, paging.MaxCallBlocks)
	if err := s.Append(0, hashes); err != nil {
		t.Fatal(err)
	}

	if err := s.Append(paging.MaxCallBlocks, chain(2, 1)); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("append beyond the queue limit: got %v, want ErrNoSpace", err)
	}

	service.setAppendError(nil)
	if err := waitForAppends(t, s); err != nil {
		t.Fatal(err)
	}
	if got := service.hashesOf("s"); !bytes.Equal(got, joinHashes(hashes)) {
		t.Errorf("the session's %d bytes of hashes differ from those appended", len(got))
	}
}

// After a node restart the session is reopened, events resume and queued blocks are appended.
func TestSessionAfterTheNodeRestarts(t *testing.T) {
	t.Parallel()

	runLocalAndRemote(t, func(t *testing.T, n *fakeNode, service *fakeSessions, c *client.Client) {
		s := openTestSession(t, c, "s")
		hashes := chain(1, 20)
		if err := errors.Join(s.Append(0, hashes[:10]), waitForAppends(t, s)); err != nil {
			t.Fatal(err)
		}

		n.stop()
		if err := s.Append(10, hashes[10:]); err != nil {
			t.Errorf("while the node is down: %v", err)
		}

		n.start(t)
		if err := waitForAppends(t, s); err != nil {
			t.Fatal(err)
		}
		if got := service.hashesOf("s"); !bytes.Equal(got, joinHashes(hashes)) {
			t.Errorf("the session's %d bytes of hashes differ from those appended", len(got))
		}

		service.mu.Lock()
		opens := service.opens
		isLocal := len(service.attachmentIDs["s"]) > 0
		service.mu.Unlock()

		if opens < 2 && isLocal {
			t.Errorf("opened %d times, want again after the restart", opens)
		}

		service.publish(
			t,
			"s",
			&kvtierv1.SessionEvent{
				State:  kvtierv1.SessionState_SESSION_STATE_MIGRATING,
				Owner:  thisNodeID,
				Epoch:  1,
				Target: otherNodeID,
			},
		)
		awaitEvent(t, s, func(e client.SessionEvent) bool { return e.State == "migrating" })
	})
}

// awaitEvent discards session events until wanted accepts one. It fails the test after a minute.
func awaitEvent(t *testing.T, s *client.Session, wanted func(client.SessionEvent) bool) {
	t.Helper()
	timeout := time.After(time.Minute)
	for {
		select {
		case e := <-s.Events():
			if wanted(e) {
				return
			}
		case <-timeout:
			t.Fatal("timed out waiting for the event")
		}
	}
}

// A migration stops appending and leaves the pending blocks available. A session that returns with
// a new epoch is reopened automatically.
func TestSessionMigration(t *testing.T) {
	t.Parallel()

	runLocalAndRemote(t, func(t *testing.T, _ *fakeNode, service *fakeSessions, c *client.Client) {
		session := openTestSession(t, c, "s")
		hashes := chain(1, 30)
		if err := errors.Join(session.Append(0, hashes[:10]), waitForAppends(t, session)); err != nil {
			t.Fatal(err)
		}

		// The session has migrated away and back, so its epoch is now 3.
		service.publish(t, "s",
			&kvtierv1.SessionEvent{State: kvtierv1.SessionState_SESSION_STATE_ACTIVE, Owner: thisNodeID, Epoch: 3})
		if err := errors.Join(session.Append(10, hashes[10:20]), waitForAppends(t, session)); err != nil {
			t.Errorf("append after the session migrated back: %v", err)
		}

		// The session is frozen with ten blocks queued, and then moves to another node.
		service.setAppendError(paging.ErrFrozen)
		if err := session.Append(20, hashes[20:]); err != nil {
			t.Fatal(err)
		}

		service.publish(
			t,
			"s",
			&kvtierv1.SessionEvent{
				State:        kvtierv1.SessionState_SESSION_STATE_ACTIVE,
				Owner:        otherNodeID,
				OwnerAddress: "10.0.0.2:7440",
				Epoch:        4,
			},
		)
		if err := waitForAppends(t, session); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("owned by another node: got %v, want ErrMoved", err)
		}

		awaitEvent(t, session, func(event client.SessionEvent) bool {
			return event.Epoch == 4 && event.OwnerAddress == "10.0.0.2:7440"
		})
		if first, rest := session.Pending(); first != 20 || !slices.Equal(rest, hashes[20:]) {
			t.Errorf("Pending returned %d blocks from position %d, want the 10 unacknowledged blocks", len(rest), first)
		}
		if err := session.Append(30, chain(1, 31)[30:]); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("append after the migration: got %v, want ErrMoved", err)
		}

		session.Close()
		if _, err := c.OpenSession(t.Context(), client.SessionOptions{Name: "s"}); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("open of a migrated session: got %v, want ErrMoved", err)
		}
	})
}

// A session that lost blocks or was deleted stops appending and is never recreated implicitly.
func TestSessionEnds(t *testing.T) {
	t.Parallel()

	runLocalAndRemote(t, func(t *testing.T, node *fakeNode, service *fakeSessions, c *client.Client) {
		truncated := openTestSession(t, c, "truncated")
		deleted := openTestSession(t, c, "deleted")
		moved := openTestSession(t, c, "moved")
		for _, session := range []*client.Session{truncated, deleted, moved} {
			if err := errors.Join(session.Append(0, chain(1, 10)), waitForAppends(t, session)); err != nil {
				t.Fatal(err)
			}
		}

		_, err := c.OpenSession(t.Context(), client.SessionOptions{Name: "truncated"})
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("opened twice: got %v, want ErrInvalid", err)
		}

		// One session is deleted while the client is connected.
		service.publish(t, "deleted", nil)
		awaitEvent(t, deleted, func(e client.SessionEvent) bool { return e.Gone })
		testutil.Eventually(t, "appending to stop", func() bool { return deleted.Err() != nil })
		if err := deleted.Append(10, chain(1, 11)[10:]); !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("append to a deleted session: got %v, want ErrNotFound", err)
		}

		// While the node is down, one session loses all but four blocks and another changes owner.
		node.stop()
		service.mu.Lock()
		service.byName["truncated"].hashes = service.byName["truncated"].hashes[:4*len(paging.BlockHash{})]
		service.byName["moved"].event = &kvtierv1.SessionEvent{Session: "moved", Owner: otherNodeID, Epoch: 2}
		service.mu.Unlock()

		node.start(t)
		for session, want := range map[*client.Session]error{truncated: paging.ErrLost, moved: paging.ErrMoved} {
			if err := session.Append(10, chain(1, 11)[10:]); err != nil && !errors.Is(err, want) {
				t.Error(err)
			}
			if err := waitForAppends(t, session); !errors.Is(err, want) {
				t.Errorf("Wait = %v, want %v", err, want)
			}
		}

		// Reopening the truncated session resumes from the blocks that remain.
		truncated.Close()
		reopened := openTestSession(t, c, "truncated")
		if appended, _ := reopened.Blocks(); appended != 4 {
			t.Errorf("reopened session has %d blocks, want 4", appended)
		}
		if err := c.Close(); err != nil {
			t.Error(err)
		}

		if err := reopened.Append(4, chain(1, 5)[4:]); !errors.Is(err, paging.ErrClosed) {
			t.Errorf("after the client was closed: got %v, want ErrClosed", err)
		}
		for range truncated.Events() { // terminates because the channel is closed
		}
	})
}

// A remote client watches all of its sessions with one stream.
func TestOneWatchForAllSessions(t *testing.T) {
	t.Parallel()

	n := newFakeNode(t)
	service := addSessionsService(n)
	n.start(t)
	cfg := localConfig(n)
	cfg.Socket = ""
	cfg.Address = n.address
	c := openClient(t, cfg)
	for i := range 50 {
		openTestSession(t, c, fmt.Sprint(i))
	}

	last := openTestSession(t, c, "last")
	awaitEvent(t, last, func(client.SessionEvent) bool { return true })
	testutil.Eventually(t, "exactly one open stream, which watches all 51 sessions", func() bool {
		service.mu.Lock()
		defer service.mu.Unlock()
		return slices.Equal(service.watches, []int{51})
	})
}
