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

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// fakeSessions is a fake SessionsService. Its state survives restarts of the node.
type fakeSessions struct {
	kvtierv1.UnimplementedSessionsServiceServer

	mu        sync.Mutex
	byName    map[string]*fakeSession
	appendErr error // if set, AppendSession fails with this error
	opens     int   // number of OpenSession calls
	appends   int   // number of AppendSession calls
}

// fakeSession is the service's record of one session.
type fakeSession struct {
	hashes []byte // the appended block hashes, 32 bytes each
	owner  []byte
	epoch  uint64
}

// The IDs of the nodes that can own a session.
var (
	thisNodeID  = bytes.Repeat([]byte{1}, 16)
	otherNodeID = bytes.Repeat([]byte{2}, 16)
)

// addSessionsService adds a SessionsService to a node that has not started yet.
func addSessionsService(n *fakeNode) *fakeSessions {
	s := &fakeSessions{
		byName: map[string]*fakeSession{},
	}
	n.sessions = s
	return s
}

// findOwnedLocked returns the named session. It fails with ErrNotFound if there is none, and with
// ErrMoved if another node owns it.
func (s *fakeSessions) findOwnedLocked(name string) (*fakeSession, error) {
	session := s.byName[name]
	switch {
	case session == nil:
		return nil, kvstatus.Status(fmt.Errorf("session: %w", paging.ErrNotFound))
	case !bytes.Equal(session.owner, thisNodeID):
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
		s.byName[r.GetSession()] = &fakeSession{owner: thisNodeID, epoch: 1}
	}

	session, err := s.findOwnedLocked(r.GetSession())
	if err != nil {
		return nil, err
	}

	return &kvtierv1.OpenSessionResponse{Session: &kvtierv1.SessionInfo{
		Session: r.GetSession(),
		Owner:   session.owner,
		Epoch:   session.epoch,
		State:   kvtierv1.SessionState_SESSION_STATE_ACTIVE,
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
	case r.GetEpoch() != session.epoch:
		return nil, kvstatus.Status(fmt.Errorf("epoch %d: %w", r.GetEpoch(), paging.ErrMoved))
	case offset > len(session.hashes):
		return nil, kvstatus.Status(fmt.Errorf("gap: %w", paging.ErrInvalid))
	}
	session.hashes = append(session.hashes[:offset], r.GetBlockHashes()...)
	return &kvtierv1.AppendSessionResponse{Blocks: uint64(len(session.hashes) / 32)}, nil
}

// setOwner changes a session's owner and epoch.
func (s *fakeSessions) setOwner(name string, owner []byte, epoch uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.byName[name].owner, s.byName[name].epoch = owner, epoch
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

// After a node restart the session is reopened and queued blocks are appended.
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

		// The append can reach the new node before the client notices the restart, and then precedes the reopen.
		testutil.Eventually(t, "the session is opened again", func() bool {
			service.mu.Lock()
			defer service.mu.Unlock()
			return service.opens >= 2
		})
	})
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
		service.setOwner("s", thisNodeID, 3)
		if err := errors.Join(session.Append(10, hashes[10:20]), waitForAppends(t, session)); err != nil {
			t.Errorf("append after the session migrated back: %v", err)
		}

		// The session is frozen with ten blocks queued, and then moves to another node.
		service.setAppendError(paging.ErrFrozen)
		if err := session.Append(20, hashes[20:]); err != nil {
			t.Fatal(err)
		}

		service.setOwner("s", otherNodeID, 4)
		service.setAppendError(nil)
		if err := waitForAppends(t, session); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("owned by another node: got %v, want ErrMoved", err)
		}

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

func TestAppendFindsLostBlocksWithoutAReconnect(t *testing.T) {
	t.Parallel()

	runLocalAndRemote(t, func(t *testing.T, _ *fakeNode, service *fakeSessions, c *client.Client) {
		session := openTestSession(t, c, "s")
		if err := errors.Join(session.Append(0, chain(1, 10)), waitForAppends(t, session)); err != nil {
			t.Fatal(err)
		}
		service.mu.Lock()
		service.byName["s"].hashes = nil
		service.mu.Unlock()

		err := errors.Join(session.Append(10, chain(1, 11)[10:]), waitForAppends(t, session))
		if !errors.Is(err, paging.ErrLost) {
			t.Errorf("got %v, want ErrLost", err)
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
		service.mu.Lock()
		delete(service.byName, "deleted")
		service.mu.Unlock()
		err = errors.Join(deleted.Append(10, chain(1, 11)[10:]), waitForAppends(t, deleted))
		if !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("append to a deleted session: got %v, want ErrNotFound", err)
		}

		// While the node is down, one session loses all but four blocks and another changes owner.
		node.stop()
		service.mu.Lock()
		service.byName["truncated"].hashes = service.byName["truncated"].hashes[:4*len(paging.BlockHash{})]
		service.mu.Unlock()

		service.setOwner("moved", otherNodeID, 2)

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
	})
}
