package sessions

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// hold locks what is in memory of a session of this node. release ends that.
func (m *Manager) hold(ctx context.Context, full string) (l *live, release func(), err error) {
	for {
		m.mu.Lock()
		if l = m.mu.live[full]; l == nil {
			l = &live{lock: make(chan struct{}, 1)}
			m.mu.live[full] = l
		}
		l.used = time.Now()
		m.mu.Unlock()
		select {
		case l.lock <- struct{}{}:
		case <-ctx.Done():
			return nil, nil, fmt.Errorf("session %q is in use: %w: %w", full, paging.ErrExpired, ctx.Err())
		}
		m.mu.Lock()
		same := m.mu.live[full] == l // else it was forgotten meanwhile
		m.mu.Unlock()
		if same {
			break
		}
		<-l.lock
	}
	return l, func() {
		m.mu.Lock()
		l.used, l.size = time.Now(), 0
		if l.chain != nil {
			l.size = int(l.chain.End().Blocks)
		} else if c := l.committed.Load(); c != nil {
			l.size = len(c.names)
		}
		m.mu.Unlock()
		<-l.lock
	}, nil
}

// forget drops what is in memory of a session, unless somebody uses it just now.
func (m *Manager) forget(full string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	l := m.mu.live[full]
	if l == nil {
		return
	}
	select {
	case l.lock <- struct{}{}:
		delete(m.mu.live, full)
		<-l.lock
	default: // its user looks at the record, or the directory refuses what it does
	}
}

// load makes l what the record says, which this node owns. Requires l.lock. ErrLost: the
// names are nowhere any more.
func (m *Manager) load(ctx context.Context, l *live, x *directory.Session) error {
	if l.chain != nil && l.epoch == x.GetEpoch() && l.sequence >= x.GetSequence() {
		return nil
	}
	full, end := x.GetSession(), endOf(x.GetChain())
	kept, err := m.cfg.Store.Names(full, x.GetEpoch())
	if err != nil {
		return err
	}
	if paging.VerifiedPrefix(kept, end) < end.Blocks {
		var silent placement.NodeID
		if kept, silent, err = m.find(ctx, x); err != nil {
			return err
		}
		if uint64(len(kept)) < end.Blocks && silent != (placement.NodeID{}) {
			return m.mayHave(x, silent)
		}
		if uint64(len(kept)) < end.Blocks {
			_, name := splitName(full)
			return fmt.Errorf("the names of %d of %d blocks of session %q are lost with the nodes that kept them: open it again with the chain as its engine has it, or close it: %w",
				end.Blocks-uint64(len(kept)), end.Blocks, name, paging.ErrLost)
		}
		if err := m.cfg.Store.Put(full, x.GetEpoch(), 0, kept); err != nil {
			return err
		}
	}
	l.chain, l.epoch, l.sequence = paging.NewSessionChain(), x.GetEpoch(), x.GetSequence()
	l.unsure, l.second, l.kept, l.applied = nil, placement.NodeID{}, 0, end
	if at := l.chain.Append(kept[:end.Blocks], end.Tokens); at.Hash != end.Hash {
		l.chain = nil
		return fmt.Errorf("names of session %q: %w", full, paging.ErrCorrupt)
	}
	l.publish()
	if more := kept[end.Blocks:]; len(more) > 0 && x.GetState() != kvtierv1.SessionState_SESSION_STATE_FROZEN {
		// They were proposed by this node, which then failed: they may have been applied,
		// or be yet, so they come next whatever else does.
		tokens, err := m.tokensOf(x, len(more))
		if err != nil {
			return err
		}
		if err := m.cfg.Store.Keep(full, x.GetEpoch(), end.Blocks, more); err != nil { // perhaps they are not on disk yet
			l.chain = nil
			return err
		}
		l.chain.Append(more, tokens)
		l.proposes(nil)
	}
	return nil
}

// publish shows to those who only read what is applied. Requires l.lock.
func (l *live) publish() {
	names, _ := l.chain.Hashes(0, l.applied.Blocks) // never fails: the chain has them
	l.committed.Store(&committed{l.epoch, l.sequence, names})
}

// committedNames are the names of a session of this node as a quorum has them, if they are
// in memory; whole says that they are all that it has. They must not be changed. It waits for nobody: whoever appends has l.lock for as
// long as disks, the second node and the quorum take.
func (m *Manager) committedNames(x *directory.Session) (names []paging.BlockHash, whole bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	l := m.mu.live[x.GetSession()]
	if l == nil {
		return nil, false
	}
	c := l.committed.Load()
	if c == nil || c.epoch != x.GetEpoch() {
		return nil, false
	}
	l.used = time.Now()
	return c.names, c.sequence >= x.GetSequence()
}

// tokensOf is the tokens of so many more blocks of a session.
func (m *Manager) tokensOf(x *directory.Session, blocks int) (uint64, error) {
	ns, err := m.layout(namespaceOf(x))
	if err != nil {
		return 0, err
	}
	return uint64(blocks) * uint64(ns.Layout.BlockTokens), nil
}

// find returns the names of a session, as many as can be proved, from this node, those
// that are recorded to keep them, and any other: a former owner has them too, and one that
// is recorded as down may just be back. silent is a node that serves, or is heard of, and
// did not answer, if not all were found: it may have the rest.
func (m *Manager) find(ctx context.Context, x *directory.Session) (names []paging.BlockHash, silent placement.NodeID, err error) {
	end := endOf(x.GetChain())
	found, proven, err := m.cfg.Store.best(x.GetSession(), end)
	if err != nil {
		return nil, silent, err
	}
	asked := map[placement.NodeID]bool{m.cfg.Self: true, {}: true}
	for _, id := range m.keepers(x) {
		if proven == end.Blocks {
			break
		}
		if asked[id] || !m.serves(id) && !m.cluster.Reachable(id) {
			continue
		}
		asked[id] = true
		more, err := m.fetchNames(ctx, id, x)
		if err != nil && !errors.Is(err, paging.ErrNotFound) {
			silent = id
			continue // another may have them
		}
		if n := paging.VerifiedPrefix(more, end); n > proven {
			found, proven = more[:n], n
		}
	}
	return found[:proven], silent, nil
}

// keepers are all nodes, those first that are recorded to keep the names of a session.
func (m *Manager) keepers(x *directory.Session) (ids []placement.NodeID) {
	for _, b := range [][]byte{x.GetOwner(), x.GetSecond(), x.GetTarget()} {
		var id placement.NodeID
		copy(id[:], b)
		ids = append(ids, id)
	}
	m.directory().Read(func(s *directory.State) {
		for _, n := range s.Nodes() {
			ids = append(ids, n.ID)
		}
	})
	return ids
}

// comesBack is a node that keeps the names of a session and is away, for less time than its
// claims are kept: it may only be restarting. The zero id: there is none.
func (m *Manager) comesBack(x *directory.Session) placement.NodeID {
	var now int64
	m.directory().Read(func(s *directory.State) { now = s.NowMillis() })
	for _, b := range [][]byte{x.GetOwner(), x.GetSecond()} {
		var id placement.NodeID
		copy(id[:], b)
		rec, ok := m.node(id)
		away := rec.State == kvtierv1.NodeState_NODE_STATE_DOWN || rec.State == kvtierv1.NodeState_NODE_STATE_LEFT && !rec.Drained()
		if ok && away && !m.cluster.Reachable(id) && now-rec.SinceMillis < m.cluster.GraceTime().Milliseconds() {
			return id
		}
	}
	return placement.NodeID{}
}

// mayHave says that a node may have names which were found nowhere else.
func (m *Manager) mayHave(x *directory.Session, silent placement.NodeID) error {
	rec, _ := m.node(silent)
	_, name := splitName(x.GetSession())
	return fmt.Errorf("the names of blocks of session %q are to be had from node %s alone, if at all, and it does not answer: try again: %w", name, rec.Name, paging.ErrUnavailable)
}

// namesStep is how many names are sent in one call between nodes.
const namesStep = 16 << 10

// fetchNames asks another node for the names of a session.
func (m *Manager) fetchNames(ctx context.Context, from placement.NodeID, x *directory.Session) (out []paging.BlockHash, err error) {
	for first, to := uint64(0), x.GetChain().GetBlocks(); first < to; {
		ctx, cancel := context.WithTimeout(ctx, askWithin)
		a, err := m.cluster.Peer(from).GetSessionHashes(ctx, &kvtierv1.GetSessionHashesRequest{Session: x.GetSession(), FromBlock: first, ToBlock: min(to, first+namesStep), Chain: x.GetChain()})
		cancel()
		if err != nil {
			return nil, err
		}
		some, err := unpackNames(a.GetBlockHashes())
		if err != nil {
			return nil, err
		}
		if len(some) == 0 {
			return out, nil
		}
		out, first = append(out, some...), first+uint64(len(some))
	}
	return out, nil
}

// sendNames has another node keep names of a session from position first on.
func (m *Manager) sendNames(ctx context.Context, to placement.NodeID, full string, epoch, first uint64, names []paging.BlockHash) error {
	for len(names) > 0 {
		n := min(len(names), namesStep)
		q := &kvtierv1.PutSessionHashesRequest{Session: full, Epoch: epoch, FirstBlock: first, BlockHashes: packNames(names[:n])}
		if _, err := m.cluster.Peer(to).PutSessionHashes(ctx, q); err != nil {
			return err
		}
		first, names = first+uint64(n), names[n:]
	}
	return nil
}

// chooseSecond is the node that is to keep the names of a session beside this one: as
// long as it serves, the one that does already. The zero id: there is no other node.
func (m *Manager) chooseSecond(full string, now placement.NodeID) placement.NodeID {
	var nodes []directory.Node
	m.directory().Read(func(s *directory.State) { nodes = s.Nodes() })
	best, bestScore := placement.NodeID{}, uint64(0)
	for _, n := range nodes {
		if n.ID == m.cfg.Self || n.State != kvtierv1.NodeState_NODE_STATE_UP || !m.cluster.Reachable(n.ID) {
			continue
		}
		if n.ID == now {
			return now
		}
		h := fnv.New64a()
		_, _ = h.Write([]byte(full))
		_, _ = h.Write(n.ID[:]) // last, as names that differ in their end only differ in few bits
		if score := h.Sum64(); best == (placement.NodeID{}) || score > bestScore {
			best, bestScore = n.ID, score
		}
	}
	return best
}

// keep writes the names of l from position first on to disk here and at the second
// node. That the second does not have them is no error: then nobody is named.
func (m *Manager) keep(ctx context.Context, l *live, full string, first uint64) error {
	end := l.chain.End()
	second := m.chooseSecond(full, l.second)
	if second != l.second {
		l.second, l.kept = second, 0
	}
	sent := make(chan error, 1)
	if second == (placement.NodeID{}) {
		sent <- nil
	} else {
		from := min(first, l.kept)
		names, err := l.chain.Hashes(from, end.Blocks)
		if err != nil {
			return err
		}
		names = slices.Clone(names)
		go func() { // owner: this call, which waits for it; exits within secondWithin
			ctx, cancel := context.WithTimeout(ctx, secondWithin)
			defer cancel()
			err := m.sendNames(ctx, second, full, l.epoch, from, names)
			if errors.Is(err, paging.ErrNotFound) && from > 0 { // it has not those before
				var all []paging.BlockHash
				if all, err = l.chain.Hashes(0, end.Blocks); err == nil {
					err = m.sendNames(ctx, second, full, l.epoch, 0, all)
				}
			}
			sent <- err
		}()
	}
	names, err := l.chain.Hashes(first, end.Blocks)
	if err == nil {
		err = m.cfg.Store.Put(full, l.epoch, first, names)
	}
	if e := <-sent; e != nil {
		m.log.Warn("the second node does not keep the names of a session", "session", full, "node", second.Short(), "err", e)
		l.second, l.kept = placement.NodeID{}, 0
	} else {
		l.kept = end.Blocks
	}
	return err
}

// shrinkLive forgets the sessions in memory that were not used for longest, until the
// rest fits.
func (m *Manager) shrinkLive() {
	type entry struct {
		full string
		used time.Time
		size int
	}
	var all []entry
	total := 0
	m.mu.Lock()
	for full, l := range m.mu.live {
		all = append(all, entry{full, l.used, l.size})
		total += l.size + 1
	}
	m.mu.Unlock()
	if total <= maxLiveNames {
		return
	}
	slices.SortFunc(all, func(a, b entry) int { return cmp.Or(a.used.Compare(b.used), cmp.Compare(a.full, b.full)) })
	for _, e := range all {
		if total <= maxLiveNames/2 {
			return
		}
		m.forget(e.full)
		total -= e.size + 1
	}
}

// own returns the record of a session that this node owns, and l made so.
func (m *Manager) own(ctx context.Context, full string) (x *directory.Session, l *live, release func(), err error) {
	l, release, err = m.hold(ctx, full)
	if err != nil {
		return nil, nil, nil, err
	}
	x = m.record(full)
	mine := false
	switch {
	case x == nil:
		err = m.absent(full)
	case !bytes.Equal(x.GetOwner(), m.cfg.Self[:]):
		err = m.moved(x)
	default:
		mine = true
		err = m.load(ctx, l, x)
	}
	if err != nil {
		l.chain = nil
		release()
		if !mine {
			m.forget(full)
		}
		return nil, nil, nil, err
	}
	return x, l, release, nil
}
