package sessions

import (
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// info is a session for those who ask.
func (m *Manager) info(x *directory.Session) *kvtierv1.SessionInfo {
	tenant, name := splitName(x.GetSession())
	_, parent := splitName(x.GetParent())
	i := &kvtierv1.SessionInfo{
		Session: name, Tenant: tenant, NamespaceId: x.GetNamespaceId(), Owner: x.GetOwner(), Epoch: x.GetEpoch(), State: x.GetState(), Target: x.GetTarget(),
		Blocks: x.GetChain().GetBlocks(), Tokens: x.GetChain().GetTokens(), Retention: fromRetain(x.GetRetention()),
		Opened: timestamppb.New(time.UnixMilli(x.GetOpenedUnixMs())), Parent: parent, Moves: x.GetMoves(),
	}
	if ns, err := m.layout(namespaceOf(x)); err == nil {
		i.Model = ns.Layout.Model
	}
	nameOf := func(s *directory.State, b []byte) (rec directory.Node) {
		var id placement.NodeID
		if copy(id[:], b) == len(id) {
			if rec, _ = s.Node(id); rec.Name == "" {
				rec.Name = id.Short()
			}
		}
		return rec
	}
	m.directory().Read(func(s *directory.State) {
		owner := nameOf(s, x.GetOwner())
		i.OwnerName, i.OwnerAddress = owner.Name, owner.RPCAddress
		i.OwnerUp = owner.State == kvtierv1.NodeState_NODE_STATE_UP || owner.State == kvtierv1.NodeState_NODE_STATE_DRAINING
		i.TargetName, i.SecondName = nameOf(s, x.GetTarget()).Name, nameOf(s, x.GetSecond()).Name
		i.Idle = durationpb.New(millis(uint64(max(0, s.NowMillis()-x.GetUsedUnixMs()))))
	})
	return i
}

// Get tells of one session.
func (m *Manager) Get(ctx context.Context, r *kvtierv1.GetSessionRequest) (*kvtierv1.GetSessionResponse, error) {
	full, _, err := m.named(r.GetTenant(), r.GetSession(), nil)
	if err != nil {
		return nil, err
	}
	x := m.lookup(ctx, full)
	if x == nil {
		return nil, m.absent(full)
	}
	if owner := ownerOf(x); owner != m.cfg.Self && m.cluster.Reachable(owner) && (r.GetPlacement() || r.GetUsage()) {
		if a, err := m.cluster.Peer(owner).GetSession(ctx, r); err == nil {
			return a, nil
		}
		// It does not answer: what is known without it is told.
	}
	out := &kvtierv1.GetSessionResponse{Session: m.info(x)}
	if r.GetToBlock() == 0 && !r.GetPlacement() && !r.GetUsage() {
		return out, nil
	}
	names, err := m.namesOf(ctx, x)
	if err != nil {
		return nil, err
	}
	if to := r.GetToBlock(); to > 0 {
		from := r.GetFromBlock()
		if to = min(to, uint64(len(names))); from > to || to-from > maxCallNames {
			return nil, fmt.Errorf("names of blocks %d to %d of %d of session %q: %w", from, to, len(names), r.GetSession(), paging.ErrInvalid)
		}
		out.BlockHashes = packNames(names[from:to])
	}
	if r.GetUsage() && ownerOf(x) == m.cfg.Self {
		u := m.usage(namespaceOf(x), names)
		out.Session.AtOwner, out.Session.AbsentBlocks, out.Session.Move = u.GetTiers(), u.GetAbsentBlocks(), m.underWay(x.GetSession())
	}
	if r.GetPlacement() {
		out.Runs = m.runs(x, names)
	}
	return out, nil
}

// namesOf returns all names of a session, from this node or, if it keeps none, from
// those who do.
func (m *Manager) namesOf(ctx context.Context, x *directory.Session) ([]paging.BlockHash, error) {
	if ownerOf(x) == m.cfg.Self {
		_, l, release, err := m.own(ctx, x.GetSession())
		if err != nil {
			return nil, err
		}
		defer release()
		names, err := l.chain.Hashes(0, l.chain.End().Blocks)
		return slices.Clone(names), err
	}
	names, _, err := m.find(ctx, x)
	if err == nil && uint64(len(names)) < x.GetChain().GetBlocks() {
		err = fmt.Errorf("%d of %d block hashes of session %q can be had at present: %w", len(names), x.GetChain().GetBlocks(), x.GetSession(), paging.ErrUnavailable)
	}
	return names, err
}

// Names returns names from to to (0: the end) of a session, and its namespace. A
// session that this node owns counts as used by that, and what a quorum has of it is read
// without a wait. The names must not be changed. Errors: paging.ErrNotFound,
// paging.ErrInvalid, paging.ErrUnavailable.
func (m *Manager) Names(ctx context.Context, tenant, session string, from, to uint64) (ns paging.NamespaceID, names []paging.BlockHash, err error) {
	full, _, err := m.named(tenant, session, nil)
	if err != nil {
		return ns, nil, err
	}
	x := m.lookup(ctx, full)
	if x == nil {
		return ns, nil, m.absent(full)
	}
	if names, err = m.namesIn(ctx, x, from, to); err != nil {
		return ns, nil, err
	}
	if ownerOf(x) == m.cfg.Self && x.GetRetention().GetRefresh() {
		m.touch(x) //nolint:contextcheck // it goes on behind the call
	}
	return namespaceOf(x), names, nil
}

// namesIn is Names of a session that is known. Of a session of this node, which is in
// memory, no more than the range is touched: it is asked for by every call that an engine
// makes, and the chain may be a thousand times as long.
func (m *Manager) namesIn(ctx context.Context, x *directory.Session, from, to uint64) ([]paging.BlockHash, error) {
	within := func(length uint64) error {
		if to == 0 {
			to = length
		}
		if from > to || to > length || to-from > maxCallNames {
			_, name := splitName(x.GetSession())
			return fmt.Errorf("blocks %d to %d of session %q, which has %d; a call names at most %d: %w", from, to, name, length, maxCallNames, paging.ErrInvalid)
		}
		return nil
	}
	if ownerOf(x) != m.cfg.Self {
		names, err := m.namesOf(ctx, x) // all of them: what another node says is proved by the hash of the chain
		if err != nil {
			return nil, err
		}
		if err := within(uint64(len(names))); err != nil {
			return nil, err
		}
		return names[from:to], nil
	}
	if names, whole := m.committedNames(x); whole || to > 0 { // what an epoch has stays as it is
		end := to
		if end == 0 {
			end = uint64(len(names))
		}
		if from <= end && end <= uint64(len(names)) && end-from <= maxCallNames {
			return names[from:end:end], nil
		}
	}
	_, l, release, err := m.own(ctx, x.GetSession()) // perhaps they are being appended
	if err != nil {
		return nil, err
	}
	defer release()
	if err := within(l.chain.End().Blocks); err != nil {
		return nil, err
	}
	names, err := l.chain.Hashes(from, to)
	return slices.Clone(names), err
}

// usageStep is how many blocks the tiers are asked for in one go of their lock.
const usageStep = 4096

// held calls f with what this node has of blocks, in order.
func (m *Manager) held(ns paging.NamespaceID, names []paging.BlockHash, f func(i int, parts paging.PartSet, kind paging.Tier)) {
	eachHeld(m.tier.Held, ns, names, f)
}

// eachHeld is held by Held or Readable of the tiers.
func eachHeld(look func(paging.NamespaceID, []paging.BlockHash, paging.PartSet) ([]paging.PartSet, []paging.Tier, error), ns paging.NamespaceID, names []paging.BlockHash, f func(i int, parts paging.PartSet, kind paging.Tier)) {
	first := 0
	for step := range slices.Chunk(names, usageStep) {
		parts, kinds, err := look(ns, step, 0)
		for i := range step {
			if err != nil { // the namespace is not known here: nothing is
				f(first+i, 0, paging.TierNone)
			} else {
				f(first+i, parts[i], kinds[i])
			}
		}
		first += len(step)
	}
}

// usage tells in which tiers blocks are here.
func (m *Manager) usage(ns paging.NamespaceID, names []paging.BlockHash) *kvtierv1.SessionUsage {
	u := &kvtierv1.SessionUsage{}
	layout, err := m.layout(ns)
	if err != nil {
		u.AbsentBlocks = uint64(len(names))
		return u
	}
	amounts := map[paging.Tier]*kvtierv1.TierAmount{}
	m.held(ns, names, func(_ int, parts paging.PartSet, kind paging.Tier) {
		if kind == paging.TierNone {
			u.AbsentBlocks++
			return
		}
		a := amounts[kind]
		if a == nil {
			a = &kvtierv1.TierAmount{Tier: kvtierv1.Tier(kind)}
			amounts[kind] = a
		}
		a.Blocks++
		a.Bytes += layout.Layout.BytesOf(parts)
	})
	for _, kind := range []paging.Tier{paging.TierHBM, paging.TierRAM, paging.TierNVMe} {
		if a := amounts[kind]; a != nil {
			u.Tiers = append(u.Tiers, a)
		}
	}
	return u
}

// runs tells where the blocks of a session are, over the cluster.
func (m *Manager) runs(x *directory.Session, names []paging.BlockHash) (out []*kvtierv1.SessionRun) {
	ns := namespaceOf(x)
	nodes := map[placement.NodeID]string{}
	m.directory().Read(func(s *directory.State) {
		for _, n := range s.Nodes() {
			nodes[n.ID] = n.Name
		}
	})
	here := make([]paging.Tier, len(names))
	m.held(ns, names, func(i int, _ paging.PartSet, kind paging.Tier) { here[i] = kind })
	var places []string
	m.cluster.Holders(ns, names, func(i int, holders []directory.Holder) {
		places = places[:0]
		if here[i] != paging.TierNone {
			places = append(places, nodes[m.cfg.Self]+" "+strings.ToUpper(here[i].String()))
		}
		for _, h := range holders {
			if h.Node != m.cfg.Self {
				places = append(places, nodes[h.Node])
			}
		}
		slices.Sort(places)
		if n := len(out); n > 0 && slices.Equal(out[n-1].GetPlaces(), places) {
			out[n-1].Blocks++
			return
		}
		out = append(out, &kvtierv1.SessionRun{FirstBlock: uint64(i), Blocks: 1, Places: slices.Clone(places)})
	})
	return out
}

const (
	defaultList = 100
	maxList     = 1000
)

// List lists sessions in order of tenant and name. An empty tenant means all.
func (m *Manager) List(ctx context.Context, r *kvtierv1.ListSessionsRequest) (*kvtierv1.ListSessionsResponse, error) {
	if err := m.ready(); err != nil {
		return nil, err
	}
	limit := int(r.GetPageSize())
	if limit == 0 {
		limit = defaultList
	}
	if limit > maxList {
		return nil, fmt.Errorf("%d sessions in one answer, want at most %d: %w", limit, maxList, paging.ErrInvalid)
	}
	var owner *placement.NodeID
	if r.GetNode() != "" {
		id, err := m.FindNode(r.GetNode())
		if err != nil {
			return nil, err
		}
		owner = &id
	}
	var found []*directory.Session
	for shard := range directory.Shards {
		m.directory().Read(func(s *directory.State) {
			before := s.NowMillis() - r.GetIdle().AsDuration().Milliseconds()
			s.SessionShard(shard, func(x *directory.Session) bool {
				if x.GetSession() > r.GetPageToken() && (r.GetTenant() == "" || directory.TenantOf(x.GetSession()) == r.GetTenant()) &&
					(owner == nil || ownerOf(x) == *owner) && (r.GetState() == 0 || x.GetState() == r.GetState()) && (r.GetIdle() == nil || x.GetUsedUnixMs() <= before) {
					found = append(found, x)
				}
				return true
			})
		})
		if len(found) > 4*(limit+1) {
			found = firstSessions(found, limit+1)
		}
	}
	found = firstSessions(found, limit+1)
	out := &kvtierv1.ListSessionsResponse{}
	if len(found) > limit {
		found = found[:limit]
		out.NextPageToken = found[limit-1].GetSession()
	}
	full := make([]string, len(found))
	for i, x := range found {
		out.Sessions = append(out.Sessions, m.info(x))
		full[i] = x.GetSession()
	}
	if r.GetUsage() {
		ctx, cancel := context.WithTimeout(ctx, askWithin)
		defer cancel()
		usage, err := m.SessionUsage(ctx, full)
		if err != nil {
			return nil, err
		}
		for i := range found {
			if u := usage[full[i]]; u.GetKnown() {
				out.Sessions[i].AtOwner, out.Sessions[i].AbsentBlocks, out.Sessions[i].Move = u.GetTiers(), u.GetAbsentBlocks(), u.GetMove()
			}
		}
	}
	return out, nil
}

func firstSessions(found []*directory.Session, limit int) []*directory.Session {
	slices.SortFunc(found, func(a, b *directory.Session) int { return strings.Compare(a.GetSession(), b.GetSession()) })
	return found[:min(limit, len(found))]
}

// FindNode finds a node by its name, or by at least 4 hex digits of its id.
// Errors: paging.ErrNotFound, paging.ErrInvalid if several are meant.
func (m *Manager) FindNode(name string) (placement.NodeID, error) {
	if err := m.ready(); err != nil {
		return placement.NodeID{}, err
	}
	var found []directory.Node
	var known []string
	m.directory().Read(func(s *directory.State) {
		for _, n := range s.Nodes() {
			known = append(known, n.Name)
			if n.Name == name || len(name) >= 4 && strings.HasPrefix(hex.EncodeToString(n.ID[:]), strings.ToLower(name)) {
				found = append(found, n)
			}
		}
	})
	switch len(found) {
	case 0:
		return placement.NodeID{}, fmt.Errorf("node %q is not in the cluster, which has %s: %w", name, strings.Join(known, ", "), paging.ErrNotFound)
	case 1:
		return found[0].ID, nil
	}
	return placement.NodeID{}, fmt.Errorf("%d nodes are meant by %q: give more digits of the id (kvtier nodes): %w", len(found), name, paging.ErrInvalid)
}

// SessionUsage asks the owners, all at once, in which tiers the blocks of sessions are,
// until ctx ends. Of a session whose owner does not tell in time it has what that holds if
// nothing is missing, in RAM, and says by Known that this is a guess. One that is not known
// is left out.
func (m *Manager) SessionUsage(ctx context.Context, sessions []string) (map[string]*kvtierv1.SessionUsage, error) {
	if err := m.ready(); err != nil {
		return nil, err
	}
	by := map[placement.NodeID][]string{}
	for _, full := range sessions {
		if x := m.record(full); x != nil {
			by[ownerOf(x)] = append(by[ownerOf(x)], full)
		}
	}
	out := make(map[string]*kvtierv1.SessionUsage, len(sessions))
	var mu sync.Mutex
	var asked sync.WaitGroup
	for owner, all := range by {
		asked.Go(func() { // owner: this call; exits with ctx; bound: the nodes of a cluster
			for step := range slices.Chunk(all, maxList) {
				told := m.usageAt(ctx, owner, step)
				mu.Lock()
				for i, full := range step {
					if i < len(told) && told[i].GetKnown() {
						out[full] = told[i]
					} else if u := m.guessUsage(full); u != nil {
						out[full] = u
					}
				}
				mu.Unlock()
			}
		})
	}
	asked.Wait()
	return out, nil
}

// usageAt is what the owner of at most maxList sessions tells of them; nil: nothing.
func (m *Manager) usageAt(ctx context.Context, owner placement.NodeID, sessions []string) []*kvtierv1.SessionUsage {
	switch {
	case ctx.Err() != nil:
		return nil
	case owner == m.cfg.Self:
		return m.usagesHere(ctx, sessions)
	}
	a, err := m.cluster.Peer(owner).GetSessionUsage(ctx, &kvtierv1.GetSessionUsageRequest{Sessions: sessions})
	if err != nil || len(a.GetSessions()) != len(sessions) {
		return nil
	}
	return a.GetSessions()
}

// guessBlocks is how many blocks a guess looks at: pages may be of several blocks.
const guessBlocks = 64

// guessUsage is what a session holds if all of it is at its owner; nil: it is not known.
func (m *Manager) guessUsage(full string) *kvtierv1.SessionUsage {
	x := m.record(full)
	blocks := x.GetChain().GetBlocks()
	ns, err := m.layout(namespaceOf(x))
	if x == nil || err != nil {
		return nil
	}
	some, bytes := min(blocks, guessBlocks), uint64(0)
	for i := range some {
		bytes += ns.Layout.BytesOf(ns.Layout.PagesAt(int(i), ns.Layout.AllParts()))
	}
	if some > 0 {
		bytes = uint64(float64(bytes) / float64(some) * float64(blocks))
	}
	return &kvtierv1.SessionUsage{Tiers: []*kvtierv1.TierAmount{{Tier: kvtierv1.Tier_TIER_RAM, Blocks: blocks, Bytes: bytes}}}
}

// Chains are those of sessions that this node owns, with what it has of their blocks. One
// whose names cannot be had before ctx ends counts as having all of it in RAM, and alone.
func (m *Manager) Chains(ctx context.Context, sessions []string) (*placement.Chains, error) {
	if err := m.ready(); err != nil {
		return nil, err
	}
	out := &placement.Chains{}
	for _, full := range sessions {
		x := m.record(full)
		if x == nil || ownerOf(x) != m.cfg.Self {
			continue // it was closed, or has moved
		}
		ns := namespaceOf(x)
		layout, err := m.layout(ns)
		var names []paging.BlockHash
		if err == nil && ctx.Err() == nil {
			names, err = m.namesOf(ctx, x)
		}
		if err != nil || ctx.Err() != nil {
			out.Add(full, ns, nil, func(int, int) (b placement.TierBytes) {
				for _, a := range m.guessUsage(full).GetTiers() {
					b[placement.RAM] += int64(a.GetBytes())
				}
				return b
			})
			continue
		}
		out.Add(full, ns, names, func(from, to int) (b placement.TierBytes) {
			m.held(ns, names[from:to], func(_ int, parts paging.PartSet, kind paging.Tier) {
				if kind != paging.TierNone {
					b[kind-paging.TierHBM] += int64(layout.Layout.BytesOf(parts))
				}
			})
			return b
		})
	}
	return out, nil
}

func (m *Manager) usageHere(ctx context.Context, full string) *kvtierv1.SessionUsage {
	x := m.record(full)
	if x == nil || !bytes.Equal(x.GetOwner(), m.cfg.Self[:]) {
		return nil
	}
	names, err := m.namesOf(ctx, x)
	if err != nil {
		return nil
	}
	u := m.usage(namespaceOf(x), names)
	u.Known, u.Move = true, m.underWay(full)
	return u
}

// usagesHere is usageHere of several sessions, in their order.
func (m *Manager) usagesHere(ctx context.Context, sessions []string) []*kvtierv1.SessionUsage {
	out := make([]*kvtierv1.SessionUsage, len(sessions))
	for i, full := range sessions {
		if out[i] = m.usageHere(ctx, full); out[i] == nil {
			out[i] = &kvtierv1.SessionUsage{}
		}
	}
	return out
}
