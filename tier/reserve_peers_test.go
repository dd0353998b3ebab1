package tier_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// scriptedHolder is a peer that claims and keeps every block, except as a test says. Reads from it fail.
type scriptedHolder struct {
	claimed  map[paging.BlockHash]paging.PartSet
	declines paging.BlockHash
	offers   []tier.Offer
}

func (p *scriptedHolder) Locate(_ paging.NamespaceID, hashes []paging.BlockHash, parts []paging.PartSet) {
	for i, hash := range hashes {
		parts[i] = paging.PartsOf(0, 1)
		if claimed, ok := p.claimed[hash]; ok {
			parts[i] = claimed
		}
	}
}

func (*scriptedHolder) HasUnreachableHolder(paging.NamespaceID, paging.BlockHash) bool { return false }

// Forecast implements tier.Peers.
func (*scriptedHolder) Forecast(context.Context, paging.NamespaceID, []paging.BlockHash, time.Time) tier.PeerForecast {
	return tier.PeerForecast{}
}

func (p *scriptedHolder) AskToKeep(_ context.Context, o tier.Offer) []paging.BlockHash {
	p.offers = append(p.offers, o)
	return slices.DeleteFunc(o.Hashes(), func(hash paging.BlockHash) bool { return hash == p.declines })
}

func (*scriptedHolder) FetchRemote(
	_ context.Context,
	_ paging.NamespaceID,
	pages []tier.RemotePage,
	done func(int, uint64, error),
) {
	for i := range pages {
		done(i, 0, paging.ErrNotFound)
	}
}

// pendingSave is a save of four blocks with two parts each, which a peer claims.
type pendingSave struct {
	*testCache
	holder *scriptedHolder
	req    tier.ReserveRequest
}

func newPendingSave(t *testing.T) *pendingSave {
	ns := singlePartNamespace(4096)
	ns.Layout.Parts = append(ns.Layout.Parts, paging.Part{Name: "second", PageBytes: 4096, BlocksPerPage: 1})
	holder := &scriptedHolder{claimed: map[paging.BlockHash]paging.PartSet{}}
	cache := openCache(t, ns, mib, tier.Config{Peers: holder})
	req := tier.ReserveRequest{Namespace: cache.nsID, Hashes: promptHashes(1, 4), Deadline: time.Now().Add(time.Hour)}
	return &pendingSave{cache, holder, req}
}

// changeParts moves the save to a namespace with other parts.
func (s *pendingSave) changeParts(change func([]paging.Part)) {
	ns := *s.ns
	ns.Layout.Parts = slices.Clone(ns.Layout.Parts)
	change(ns.Layout.Parts)
	id, err := s.RegisterNamespace(&ns)
	s.noError(err)
	s.req.Namespace = id
}

// run returns the rows that the save has offered, and those that the engine must write.
func (s *pendingSave) run() (offered, written []int) {
	s.holder.offers = nil
	reservation, outcomes, _, err := s.Reserve(s.t.Context(), s.req)
	s.noError(err)
	if reservation != nil {
		reservation.Abort()
	}

	for i, hash := range s.req.Hashes {
		if slices.ContainsFunc(s.holder.offers, func(o tier.Offer) bool { return slices.Contains(o.Hashes(), hash) }) {
			offered = append(offered, i)
		}
		if outcomes[i] == paging.OutcomeReserved {
			written = append(written, i)
		}
	}
	return offered, written
}

func TestWhichBlocksASaveLeavesToAPeer(t *testing.T) {
	all := []int{0, 1, 2, 3}
	for name, test := range map[string]struct {
		prepare          func(*pendingSave)
		offered, written []int
	}{
		"plain":       {func(*pendingSave) {}, all, nil},
		"local":       {func(s *pendingSave) { s.req.Local = true }, nil, all},
		"durable":     {func(s *pendingSave) { s.req.Durable = true }, nil, all},
		"handover":    {func(s *pendingSave) { s.req.Handover = true }, nil, all},
		"maximum age": {func(s *pendingSave) { s.setOwnQuota(tier.Quota{MaxAge: time.Hour}) }, nil, all},
		"declined":    {func(s *pendingSave) { s.holder.declines = s.req.Hashes[2] }, all, []int{2}},
		"sliding window": {
			func(s *pendingSave) { s.changeParts(func(parts []paging.Part) { parts[1].LastBlocks = 2 }) },
			nil, all,
		},
		"not claimed": {
			func(s *pendingSave) { s.holder.claimed[s.req.Hashes[3]] = paging.PartSet{} },
			[]int{0, 1, 2}, []int{3},
		},
		"only the saver's part is claimed": {
			func(s *pendingSave) {
				s.req.Parts = paging.PartsOf(0)
				s.holder.claimed[s.req.Hashes[3]] = s.req.Parts
			},
			[]int{0, 1, 2}, []int{3},
		},
		"partial block": {
			func(s *pendingSave) { copy(s.req.Hashes[3][24:], "\x00partial") },
			[]int{0, 1, 2}, []int{3},
		},
		"another part is here": {
			func(s *pendingSave) {
				s.holder.declines = s.req.Hashes[0]
				s.put(s.req.Hashes[:1], 0, paging.PartsOf(1), tier.CommitOptions{})
			},
			[]int{1, 2, 3}, []int{0},
		},
		"a load has failed": {
			func(s *pendingSave) {
				s.fetchPrefixLen(s.req.Hashes[:2])
				synctest.Wait()
			},
			[]int{2, 3}, []int{0, 1},
		},
		"positions without a page": {
			func(s *pendingSave) {
				s.req.FirstBlock = 1
				s.changeParts(func(parts []paging.Part) {
					parts[0].BlocksPerPage = 2
					parts[1].BlocksPerPage = 2
				})
			},
			[]int{0, 2}, nil,
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			save := newPendingSave(t)
			test.prepare(save)
			offered, written := save.run()
			if !slices.Equal(offered, test.offered) || !slices.Equal(written, test.written) {
				t.Errorf("%s: offered %v and wrote %v, want %v and %v",
					name, offered, written, test.offered, test.written)
			}
		})
	}
}

func TestEachTPRankOffersWholeBlocksGroupedByParts(t *testing.T) {
	for rank := range 2 {
		synctest.Test(t, func(t *testing.T) {
			save := newPendingSave(t)
			save.changeParts(func(parts []paging.Part) { parts[1].BlocksPerPage = 2 })
			save.req.Parts = paging.PartsOf(rank)
			save.run()

			hashes := save.req.Hashes
			want := map[paging.PartSet][]paging.BlockHash{
				paging.PartsOf(0):    {hashes[0], hashes[2]},
				paging.PartsOf(0, 1): {hashes[1], hashes[3]},
			}
			if len(save.holder.offers) != len(want) {
				t.Fatalf("TP rank %d made %d offers, want %d", rank, len(save.holder.offers), len(want))
			}
			for _, o := range save.holder.offers {
				if !slices.Equal(o.Hashes(), want[o.Parts]) {
					t.Errorf("TP rank %d offered the wrong blocks for parts %v", rank, o.Parts)
				}
				if o.Kind != tier.OfferSave || o.IsOtherRank != (rank > 0) {
					t.Errorf("TP rank %d: the kind is %d, and IsOtherRank is %v", rank, o.Kind, o.IsOtherRank)
				}
			}
		})
	}
}

func TestInvalidSaveMakesNoOffer(t *testing.T) {
	for name, spoil := range map[string]func(*tier.ReserveRequest){
		"unknown namespace": func(req *tier.ReserveRequest) { req.Namespace[0]++ },
		"negative position": func(req *tier.ReserveRequest) { req.FirstBlock = -1 },
		"too many blocks":   func(req *tier.ReserveRequest) { req.Hashes = promptHashes(1, paging.MaxCallBlocks+1) },
	} {
		save := newPendingSave(t)
		spoil(&save.req)
		if _, _, _, err := save.Reserve(t.Context(), save.req); err == nil || len(save.holder.offers) > 0 {
			t.Errorf("%s: got %v after %d offers, want an error after none", name, err, len(save.holder.offers))
		}
	}
}
