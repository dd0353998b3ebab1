package sessions

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/proto/kvstatus"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// announceWithin is how long a namespace that was registered a moment ago may take to be
// in the directory.
const announceWithin = 5 * time.Second

// readingTick is how often is looked whether the log was read again.
const readingTick = 5 * time.Millisecond

// Open opens a session at this node, or opens it again. It takes it over if its owner is
// down, and has it brought here first if r says so. Errors: paging.ErrMoved,
// paging.ErrUnknownNamespace, paging.ErrOverQuota (the tenant has too many),
// paging.ErrUnavailable, paging.ErrLost (the names are nowhere, and r does not give
// them), paging.ErrInvalid.
func (m *Manager) Open(ctx context.Context, r *kvtierv1.OpenSessionRequest) (*kvtierv1.OpenSessionResponse, error) {
	full, given, err := m.named(r.GetTenant(), r.GetSession(), r.GetBlockHashes())
	if err != nil {
		return nil, err
	}
	ns, err := namespaceID(r.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if err := m.awaitLog(ctx); err != nil {
		return nil, err
	}
	for {
		x := m.record(full)
		switch {
		case x == nil:
			if err := m.create(ctx, full, ns, r); err != nil {
				return nil, err
			}
			continue
		case namespaceOf(x) != ns:
			return nil, fmt.Errorf("session %q has pages of another layout or model (namespace %s): close it first, or use another name: %w", r.GetSession(), namespaceOf(x).Short(), paging.ErrInvalid)
		case ownerOf(x) == m.cfg.Self:
			return m.openHere(ctx, x, given, r)
		case !m.serves(ownerOf(x)):
			err := m.takeOver(ctx, x, given, r.GetAsker(), false)
			if errors.Is(err, paging.ErrMoved) || errors.Is(err, paging.ErrNotFound) {
				if _, err := m.await(ctx, full, func(y *directory.Session) bool { return !sameChain(x, y) }); err != nil {
					return nil, err
				}
				continue // somebody was faster, or its owner is back and appended
			} else if err != nil {
				return nil, err
			}
		case r.GetElsewhere() == kvtierv1.Elsewhere_ELSEWHERE_BRING:
			if err := m.bring(ctx, x, r.GetAsker()); err != nil {
				return nil, err
			}
		case m.arrives(ctx, x):
			// Its engine heard of the move before this node's replica did.
		default:
			return nil, m.moved(x)
		}
	}
}

// awaitLog waits until the replica has read its log again after a start: before that it
// tells of owners of long ago, this node among them.
func (m *Manager) awaitLog(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, announceWithin)
	defer cancel()
	tick := time.NewTicker(readingTick)
	defer tick.Stop()
	for !m.caughtUp() {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("this node's replica of the directory is behind: %w", paging.ErrUnavailable)
		case <-m.ctx.Done():
			return fmt.Errorf("this node stops: %w", paging.ErrClosed)
		}
	}
	return nil
}

// arrives reports whether a session has a later owner than x says, perhaps this node. One
// that moves here is waited for a moment; of any other the owner in x is asked, and if that
// one says that it has gone, this node waits until its replica shows where.
func (m *Manager) arrives(ctx context.Context, x *directory.Session) bool {
	comes := func(within time.Duration) bool {
		ctx, cancel := context.WithTimeout(ctx, within)
		defer cancel()
		_, err := m.await(ctx, x.GetSession(), func(y *directory.Session) bool { return y == nil || y.GetEpoch() > x.GetEpoch() })
		return err == nil
	}
	if targetOf(x) == m.cfg.Self && comes(hearWithin) {
		return true
	}
	if !m.cluster.Reachable(ownerOf(x)) {
		return false
	}
	within, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	tenant, name := splitName(x.GetSession())
	_, err := m.cluster.Peer(ownerOf(x)).GetSession(within, &kvtierv1.GetSessionRequest{Tenant: tenant, Session: name})
	return errors.Is(err, paging.ErrMoved) && comes(announceWithin)
}

func namespaceID(b []byte) (id paging.NamespaceID, err error) {
	if len(b) != len(id) {
		return id, fmt.Errorf("namespace id of %d bytes: %w", len(b), paging.ErrInvalid)
	}
	copy(id[:], b)
	return id, nil
}

// create opens a session that is not known.
func (m *Manager) create(ctx context.Context, full string, ns paging.NamespaceID, r *kvtierv1.OpenSessionRequest) error {
	retention, err := toRetain(r.GetRetention())
	if err != nil {
		return err
	}
	// Namespace IDs can be computed, so knowing one proves nothing. Another tenant's namespace
	// must look exactly like an unknown one.
	known, ok := m.tier.Namespace(ns)
	if !ok || known.Tenant != r.GetTenant() {
		return fmt.Errorf("session %q: namespace %s is not registered at this node: %w", r.GetSession(), ns.Short(), paging.ErrUnknownNamespace)
	}
	ctx, cancel := context.WithTimeout(ctx, announceWithin)
	defer cancel()
	open := &kvtierv1.OpenSession{NamespaceId: ns[:], Retention: retention, MaxSessions: uint32(m.cfg.MaxPerTenant)}
	for told := false; ; told = true {
		result, err := m.propose(ctx, full, m.cfg.Self, 0, &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Open{Open: open}})
		switch result {
		case directory.OK:
			_, err = m.await(ctx, full, func(x *directory.Session) bool { return x != nil })
			return err
		case directory.NotOwner: // another node opened it just now
			_, err = m.await(ctx, full, func(x *directory.Session) bool { return x != nil })
			return err
		case directory.Full:
			return m.noMore(r.GetSession())
		case directory.Unknown: // the namespace, or this node, is not in the directory yet
			if !told {
				m.cluster.Announce(known)
			}
			select {
			case <-time.After(20 * time.Millisecond):
			case <-ctx.Done():
				return fmt.Errorf("session %q: the directory does not know the namespace, or this node, yet: %w", r.GetSession(), paging.ErrUnavailable)
			}
		default:
			return err
		}
	}
}

// noMore says why the directory takes no further session of this node.
func (m *Manager) noMore(session string) error {
	if rec, ok := m.node(m.cfg.Self); ok && rec.Withdrawn() {
		return fmt.Errorf("session %q: node %s is being drained and takes no sessions: open it at another node (kvtier nodes), or kvtier undrain %s: %w", session, rec.Name, rec.Name, paging.ErrUnavailable)
	}
	return fmt.Errorf("session %q: the tenant has %d sessions, the most that it may: close some, or let them end by their time: %w", session, m.cfg.MaxPerTenant, paging.ErrOverQuota)
}

// openHere opens a session again that this node owns.
func (m *Manager) openHere(ctx context.Context, x *directory.Session, given []paging.BlockHash, r *kvtierv1.OpenSessionRequest) (*kvtierv1.OpenSessionResponse, error) {
	full := x.GetSession()
	x, l, release, err := m.own(ctx, full)
	if errors.Is(err, paging.ErrLost) {
		// The names were lost here and at the second node: the engine may have them.
		if err = m.giveNames(ctx, full, given, err); err == nil {
			x, l, release, err = m.own(ctx, full)
		}
	}
	if err != nil {
		return nil, err
	}
	defer release()
	if err := m.settle(ctx, full, l); err != nil && !errors.Is(err, paging.ErrFrozen) && !errors.Is(err, paging.ErrUnavailable) {
		return nil, err
	}
	if r.GetRetention() != nil {
		if err := m.retainRecord(ctx, x, r.GetRetention()); err != nil {
			return nil, err
		}
	}
	out := &kvtierv1.OpenSessionResponse{Session: m.info(x)}
	if l.chain != nil {
		// Not what was proposed and nobody answered for yet: the engine keeps that, and appends
		// it again.
		out.Session.Blocks, out.Session.Tokens = l.applied.Blocks, l.applied.Tokens
	}
	if l.taken == x.GetEpoch() {
		out.TakenOver, out.LostBlocks = true, l.lost
		l.taken = 0
	}
	return out, nil
}

// giveNames keeps the names of a session of this node as its engine has them, if they
// are all of it; else it returns why.
func (m *Manager) giveNames(ctx context.Context, full string, given []paging.BlockHash, why error) error {
	_, release, err := m.hold(ctx, full)
	if err != nil {
		return err
	}
	defer release()
	x := m.record(full)
	end := endOf(x.GetChain())
	if x == nil || ownerOf(x) != m.cfg.Self || end.Blocks == 0 || paging.VerifiedPrefix(given, end) != end.Blocks {
		return why
	}
	return m.cfg.Store.Put(full, x.GetEpoch(), 0, given[:end.Blocks])
}

// sameChain reports whether two records of a session, of which the second may be nil, are
// of one epoch and one chain.
func sameChain(x, y *directory.Session) bool {
	return y != nil && y.GetEpoch() == x.GetEpoch() && y.GetSequence() == x.GetSequence()
}

// takeOver makes this node the owner of a session whose owner is down, as far as its
// names can be had; who opens it next is told of that, and how many blocks are lost. It
// does not take less than a node may have that serves and did not answer. paging.ErrMoved:
// x is not how the session is any more. who asked is remembered; "": this node. With whole it
// takes all blocks only, as long as a node that is down may come back with the names.
func (m *Manager) takeOver(ctx context.Context, x *directory.Session, given []paging.BlockHash, who string, whole bool) error {
	full := x.GetSession()
	l, release, err := m.hold(ctx, full)
	if err != nil {
		return err
	}
	defer release()
	y := m.record(full)
	switch {
	case y == nil:
		return notFound(full)
	case !sameChain(x, y): // another call was faster, and what it wrote stays; or there is more to take
		return m.moved(y)
	}
	x, l.chain = y, nil
	end := endOf(x.GetChain())
	found, silent, err := m.find(ctx, x)
	if err != nil {
		return err
	}
	if n := paging.VerifiedPrefix(given, end); n > uint64(len(found)) {
		found = given[:n]
	}
	if uint64(len(found)) < end.Blocks {
		if whole && silent == (placement.NodeID{}) {
			silent = m.comesBack(x)
		}
		if silent != (placement.NodeID{}) {
			return m.mayHave(x, silent)
		}
	}
	tokens, err := m.tokensOf(x, len(found))
	if err != nil {
		return err
	}
	epoch := x.GetEpoch() + 1
	c := paging.NewSessionChain()
	at := c.Append(found, tokens)
	if uint64(len(found)) == end.Blocks {
		at.Tokens = end.Tokens
	}
	if err := m.cfg.Store.Put(full, epoch, 0, found); err != nil {
		return err
	}
	lost := end.Blocks - uint64(len(found))
	l.taken, l.lost = epoch, lost // also if the answer to this is lost
	if _, err := m.propose(ctx, full, m.cfg.Self, x.GetEpoch(), &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_TakeOver{
		TakeOver: &kvtierv1.TakeOver{Chain: chainOf(at), Who: who, Sequence: x.GetSequence()}}}); err != nil {
		return err
	}
	m.counts.takenOver.Add(1)
	m.counts.lostBlocks.Add(int64(lost))
	y = directory.NextOwner(x, m.cfg.Self)
	y.Chain = chainOf(at)
	m.foresee(y)
	m.log.Info("session taken over from an owner that is down", "session", full, "epoch", epoch, "blocks", at.Blocks, "lost", lost)
	x, err = m.await(ctx, full, func(y *directory.Session) bool { return y == nil || y.GetEpoch() >= epoch })
	if err == nil && x != nil {
		m.retain(x, found)
	}
	return err
}

// retainRecord changes the retention of a session that this node owns.
func (m *Manager) retainRecord(ctx context.Context, x *directory.Session, r *kvtierv1.Retention) error {
	retention, err := toRetain(r)
	if err != nil {
		return err
	}
	_, err = m.propose(ctx, x.GetSession(), m.cfg.Self, x.GetEpoch(), &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Retain{Retain: retention}})
	return err
}

const maxPriority = 100

func toRetain(r *kvtierv1.Retention) (*kvtierv1.RetainSession, error) {
	ttl := r.GetTtl().AsDuration()
	if r.GetPriority() > maxPriority || ttl < 0 || ttl > 0 && ttl < time.Millisecond {
		return nil, fmt.Errorf("priority %d and time %v, want 0 to %d and none or at least 1 ms: %w", r.GetPriority(), ttl, maxPriority, paging.ErrInvalid)
	}
	return &kvtierv1.RetainSession{Priority: r.GetPriority(), TtlMs: uint64(ttl.Milliseconds()), Refresh: r.GetRefreshOnHit()}, nil
}

// millis is a time in milliseconds, as long as a Duration can say.
func millis(ms uint64) time.Duration {
	return time.Duration(min(ms, uint64(1<<63-1)/uint64(time.Millisecond))) * time.Millisecond
}

func fromRetain(r *kvtierv1.RetainSession) *kvtierv1.Retention {
	out := &kvtierv1.Retention{Priority: r.GetPriority(), RefreshOnHit: r.GetRefresh()}
	if r.GetTtlMs() > 0 {
		out.Ttl = durationpb.New(millis(r.GetTtlMs()))
	}
	return out
}

// Share opens a session that goes on from another, at its owner: both use the same
// blocks. Errors as of Open; paging.ErrNotFound.
func (m *Manager) Share(ctx context.Context, r *kvtierv1.ShareSessionRequest) (*kvtierv1.ShareSessionResponse, error) {
	full, _, err := m.named(r.GetTenant(), r.GetSession(), nil)
	if err != nil {
		return nil, err
	}
	if _, err := fullName(r.GetTenant(), r.GetFork()); err != nil {
		return nil, err
	}
	owner, err := m.findOwner(ctx, full)
	if err != nil {
		return nil, err
	}
	if owner != m.cfg.Self {
		resp, err := m.cluster.Peer(owner).ShareSession(ctx, r)
		return resp, m.forwardError(owner, full, err)
	}
	x, l, release, err := m.own(ctx, full)
	if err != nil {
		return nil, err
	}
	names, c, err := m.forked(x, l, r)
	release()
	if err != nil {
		return nil, err
	}
	info, err := m.openFork(ctx, x, r, names, c)
	return &kvtierv1.ShareSessionResponse{Session: info}, err
}

// forked is the chain with which a fork begins, and its names. Requires l.lock.
func (m *Manager) forked(x *directory.Session, l *live, r *kvtierv1.ShareSessionRequest) ([]paging.BlockHash, *paging.SessionChain, error) {
	end := endOf(x.GetChain()) // what a quorum has
	blocks := r.GetBlocks()
	if blocks == 0 {
		blocks = end.Blocks
	}
	if blocks > end.Blocks {
		return nil, nil, fmt.Errorf("session %q has %d blocks, a fork cannot begin with %d: %w", r.GetSession(), end.Blocks, blocks, paging.ErrInvalid)
	}
	tokens, err := m.tokensOf(x, int(blocks))
	if err != nil {
		return nil, nil, err
	}
	c, err := l.chain.Fork(blocks, tokens)
	if err != nil {
		return nil, nil, err
	}
	names, err := c.Hashes(0, blocks)
	return names, c, err
}

// openFork opens a fork of x.
func (m *Manager) openFork(ctx context.Context, x *directory.Session, r *kvtierv1.ShareSessionRequest, names []paging.BlockHash, c *paging.SessionChain) (*kvtierv1.SessionInfo, error) {
	fork, _ := fullName(r.GetTenant(), r.GetFork())
	exists := fmt.Errorf("session %q exists: %w", r.GetFork(), paging.ErrInvalid)
	l, release, err := m.hold(ctx, fork)
	if err != nil {
		return nil, err
	}
	defer release()
	if y := m.record(fork); y != nil {
		return nil, exists
	}
	if err := m.room(fork, 0, uint64(len(names))); err != nil {
		return nil, err
	}
	retention := x.GetRetention()
	if r.GetRetention() != nil {
		if retention, err = toRetain(r.GetRetention()); err != nil {
			return nil, err
		}
	}
	// Its epoch is not known yet: of any epoch, they are found by their hash.
	if err := m.cfg.Store.Put(fork, 0, 0, names); err != nil {
		return nil, err
	}
	m.wrote(fork)
	result, err := m.propose(ctx, fork, m.cfg.Self, 0, &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Open{Open: &kvtierv1.OpenSession{
		NamespaceId: x.GetNamespaceId(), Retention: retention, Parent: x.GetSession(), Chain: chainOf(c.End()), MaxSessions: uint32(m.cfg.MaxPerTenant)}}})
	if result == directory.Full {
		return nil, m.noMore(r.GetFork())
	} else if err != nil {
		return nil, err
	}
	y, err := m.await(ctx, fork, func(y *directory.Session) bool { return y != nil })
	if err != nil {
		return nil, err
	}
	if ownerOf(y) != m.cfg.Self || endOf(y.GetChain()) != c.End() {
		return nil, exists // another call opened it meanwhile
	}
	m.alone.Store(true) // a second node is given its names at once
	l.chain = nil
	return m.info(y), m.load(ctx, l, y)
}

// Retain changes how long a session's blocks are worth keeping, those that it has
// included. Who asks is remembered, if the request names somebody.
func (m *Manager) Retain(ctx context.Context, r *kvtierv1.RetainSessionRequest) (*kvtierv1.RetainSessionResponse, error) {
	full, _, err := m.named(r.GetTenant(), r.GetSession(), nil)
	if err != nil {
		return nil, err
	}
	owner, err := m.findOwner(ctx, full)
	if err != nil {
		return nil, err
	}
	if owner != m.cfg.Self {
		resp, err := m.cluster.Peer(owner).RetainSession(ctx, r)
		return resp, m.forwardError(owner, full, err)
	}
	x, l, release, err := m.own(ctx, full)
	if err != nil {
		return nil, err
	}
	defer release()
	if err := m.retainRecord(ctx, x, r.GetRetention()); err != nil {
		return nil, err
	}
	retention, err := toRetain(r.GetRetention())
	if err != nil {
		return nil, err
	}
	names, err := l.chain.Hashes(0, l.chain.End().Blocks)
	if err == nil {
		m.retainAs(x, retention, names)
	}
	if who := r.GetAsker(); who != "" && err == nil {
		if err := m.directory().Audit(ctx, who, "session retention changed", full, fmt.Sprintf("priority %d, time to live %v", retention.GetPriority(), millis(retention.GetTtlMs()))); err != nil {
			return nil, fmt.Errorf("the retention of session %q is changed, but the audit trail does not say so: %w", r.GetSession(), err)
		}
	}
	return &kvtierv1.RetainSessionResponse{}, err
}

// CloseSession ends a session. One that is not known is success. Who asks is remembered,
// unless the request names nobody: the session's engine.
func (m *Manager) CloseSession(ctx context.Context, r *kvtierv1.CloseSessionRequest) (*kvtierv1.CloseSessionResponse, error) {
	full, _, err := m.named(r.GetTenant(), r.GetSession(), nil)
	if err != nil {
		return nil, err
	}
	a := &kvtierv1.CloseSessionResponse{}
	for {
		// Whoever may close it may do so whatever the owner is doing: a move of it ends. That
		// it is not known here says nothing: the replica may be behind.
		x := m.record(full)
		epoch := x.GetEpoch()
		m.fade(ctx, r, x)
		result, err := m.propose(ctx, full, m.cfg.Self, epoch, &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Close{Close: &kvtierv1.CloseSession{Forced: true, Who: r.GetAsker()}}})
		switch result {
		case directory.OK:
			if epoch != 0 {
				_, err = m.await(ctx, full, func(x *directory.Session) bool { return x == nil || x.GetEpoch() > epoch })
			}
			return a, err
		case directory.Stale: // it was moved, or opened, meanwhile
			m.hears(ctx, full, epoch)
		default:
			return nil, err
		}
	}
}

// fade lets the blocks of a session that is to be closed become ordinary ones. At an owner that is down or busy they stay
// what they are, and leave after others only.
func (m *Manager) fade(ctx context.Context, r *kvtierv1.CloseSessionRequest, x *directory.Session) {
	if f := fading(x.GetRetention()); f != nil {
		ctx, cancel := context.WithTimeout(ctx, hearWithin)
		defer cancel()
		_, _ = m.Retain(ctx, &kvtierv1.RetainSessionRequest{Tenant: r.GetTenant(), Session: r.GetSession(), Retention: fromRetain(f)})
	}
}

// hears gives the replica the time that it takes to hear of a later epoch of a session.
func (m *Manager) hears(ctx context.Context, full string, epoch uint64) {
	ctx, cancel := context.WithTimeout(ctx, hearWithin)
	defer cancel()
	_, _ = m.await(ctx, full, func(x *directory.Session) bool { return x.GetEpoch() > epoch })
}

// findOwner returns the node that owns a session.
func (m *Manager) findOwner(ctx context.Context, full string) (placement.NodeID, error) {
	x := m.lookup(ctx, full)
	if x == nil {
		return placement.NodeID{}, m.absent(full)
	}
	return ownerOf(x), nil
}

// forwardError explains why a call did not reach a session's owner. It returns nil and the owner's own errors unchanged.
func (m *Manager) forwardError(owner placement.NodeID, full string, err error) error {
	if err == nil || kvstatus.Told(err) {
		return err
	}
	rec, _ := m.node(owner)
	if !m.serves(owner) {
		return fmt.Errorf("the owner of session %q, node %s, is down; open the session on another node to take it over: %w", full, rec.Name, paging.ErrUnavailable)
	}
	return fmt.Errorf("the owner of session %q, node %s, does not answer: %w", full, rec.Name, err)
}
