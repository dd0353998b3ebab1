package cluster_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

// These tests pin the offers and their answers. To change an expectation is to change a format; see CONTRIBUTING.md.

// offerRecorder records the offers that a node receives.
type offerRecorder struct {
	kvtierv1.PeerServiceServer
	mu       sync.Mutex
	requests []*kvtierv1.OfferBlocksRequest
}

func (r *offerRecorder) OfferBlocks(
	ctx context.Context,
	req *kvtierv1.OfferBlocksRequest,
) (*kvtierv1.OfferBlocksResponse, error) {
	r.mu.Lock()
	r.requests = append(r.requests, proto.CloneOf(req))
	r.mu.Unlock()
	return r.PeerServiceServer.OfferBlocks(ctx, req)
}

// offerPair is two nodes without disks, of which one makes offers to the other.
type offerPair struct {
	*testCluster
	from, to *testNode
}

func withOfferPair(t *testing.T, test func(t *testing.T, p offerPair)) {
	t.Helper()
	configure := func(tc *testCluster) {
		tc.DiskMiB = 0
		tc.SpillBandwidth = 1 << 30
	}
	withCluster(t, 2, configure, func(t *testing.T, tc *testCluster) {
		test(t, offerPair{tc, tc.Nodes[0], tc.Nodes[1]})
	})
}

func (p offerPair) noError(err error) {
	p.T.Helper()
	if err != nil {
		p.T.Fatal(err)
	}
}

// drain offers the first blocks of a chain as a draining node does.
func (p offerPair) drain(ns *paging.Namespace, hashes []paging.BlockHash) error {
	o := p.from.Tiers.Cluster().DrainOffer(ns, paging.PartsOf(0), hashes, make([]tier.Worth, len(hashes)))
	_, err := p.from.Cluster.OfferDrained(p.T.Context(), p.to.ID, o)
	return err
}

// useUpNamespaces returns a namespace for which the receiver has no room.
func (p offerPair) useUpNamespaces() *paging.Namespace {
	for i := 0; ; i++ {
		ns := *p.Namespace
		ns.Salt = fmt.Append(nil, i)
		if _, err := p.to.Tiers.RegisterNamespace(&ns); err != nil {
			return &ns
		}
	}
}

// oversizedNamespace returns a namespace whose pages are too large for the receiver.
func (p offerPair) oversizedNamespace() *paging.Namespace {
	ns := *p.Namespace
	ns.Layout.Parts = slices.Clone(ns.Layout.Parts)
	ns.Layout.Parts[0].PageBytes = 8 << 20
	return &ns
}

func TestOffersOnTheWire(t *testing.T) {
	t.Parallel()
	prompt := chain(0, 0, 2)
	saveAs := func(rank int) func(offerPair) {
		return func(p offerPair) {
			p.to.put(p.twoRankNamespaceID, prompt, 0, paging.PartsOf(0, 1))
			p.waitForClaims()
			_, _, _, err := p.from.Tiers.Reserve(p.T.Context(), tier.ReserveRequest{
				Namespace: p.twoRankNamespaceID, Hashes: prompt, Parts: paging.PartsOf(rank),
				Deadline: time.Now().Add(time.Minute),
			})
			p.noError(err)
		}
	}

	// The sender holds a long chain for 6 s, and is then filled up with hotter blocks.
	fillUp := func(p offerPair) {
		p.from.Write(chain(0, 0, 220), 0, clustertest.Page)
		time.Sleep(6 * time.Second)
		p.from.Write(chain(1, 0, 34), 0, clustertest.Page)
		time.Sleep(time.Second)
	}

	// want is the first request with only its last block, and without the namespace and the hashes.
	for name, test := range map[string]struct {
		send      func(offerPair)
		want      string
		lastBlock int
		hasParent bool
	}{
		"save": {send: saveAs(0), want: `kind: OFFER_KIND_SAVE parts: 3 blocks {}`, lastBlock: 1},
		"save by another TP rank": {
			send: saveAs(1), want: `kind: OFFER_KIND_SAVE other_rank: true parts: 3 blocks {}`, lastBlock: 1,
		},
		"duplicate": {
			send: func(p offerPair) {
				p.to.Write(chain(0, 0, 220), 0, clustertest.Page)
				fillUp(p)
			},
			want:      `kind: OFFER_KIND_DUPLICATE parts: 1 horizon_ms: 6000 blocks {position: 219 idle_ms: 6000}`,
			lastBlock: 219, hasParent: true,
		},
		"spill": {
			send:      fillUp,
			want:      `kind: OFFER_KIND_SPILL parts: 1 horizon_ms: 6000 blocks {position: 219 idle_ms: 6000}`,
			lastBlock: 219, hasParent: true,
		},
		"drain": {
			send: func(p offerPair) {
				setLimits(tier.Quota{MaxAge: time.Hour, RAMOnly: true}, p.from, p.to)
				p.from.Write(prompt, 0, clustertest.Page)
				p.from.Read(prompt)
				_, err := p.from.Tiers.Retain(p.NamespaceID, prompt, paging.Retention{Priority: 7}, tier.RetainRaise)
				p.noError(err)
				time.Sleep(3 * time.Second)
				p.noError(p.drain(p.Namespace, prompt))
			},
			want: `kind: OFFER_KIND_DRAIN parts: 1 horizon_ms: 1000 max_age_seconds: 3600 ram_only: true
				blocks {position: 1 idle_ms: 3000 hits: 1 settings {priority: 7}}`,
			lastBlock: 1, hasParent: true,
		},
	} {
		withOfferPair(t, func(t *testing.T, p offerPair) {
			recorder := &offerRecorder{}
			p.to.Cluster.WrapPeerService(func(next kvtierv1.PeerServiceServer) kvtierv1.PeerServiceServer {
				recorder.PeerServiceServer = next
				return recorder
			})
			test.send(p)

			recorder.mu.Lock()
			defer recorder.mu.Unlock()
			if len(recorder.requests) == 0 {
				t.Fatalf("%s: no offer was made", name)
			}
			got := recorder.requests[0]
			got.Namespace = nil
			got.Blocks = got.Blocks[len(got.Blocks)-1:]

			want := &kvtierv1.OfferBlocksRequest{}
			p.noError(prototext.Unmarshal([]byte(test.want), want))
			block := want.Blocks[0]
			block.BlockHash = chain(0, test.lastBlock, 1)[0][:]
			block.ParentHash = make([]byte, paging.HashBytes)
			if test.hasParent {
				block.ParentHash = chain(0, test.lastBlock-1, 1)[0][:]
			}
			if block.Settings != nil {
				block.Settings.BlockHash = block.BlockHash
			}
			if !proto.Equal(got, want) {
				t.Errorf("%s:\n got %v\nwant %v", name, got, want)
			}
		})
	}
}

// wireCodes returns the two codes with which an error travels.
func wireCodes(err error) string {
	return fmt.Sprint(status.Code(kvstatus.Status(err)), " ", kvstatus.Detail(err).GetCode())
}

// The sender offers three blocks. Both nodes hold the first, only the sender holds the second, and the third is gone.
func TestAnswersOnTheWire(t *testing.T) {
	t.Parallel()
	type request = kvtierv1.OfferBlocksRequest
	type answers struct{ withoutPages, spill, drain string }
	const (
		refused   = "kept [], 0 bytes, reasons []"
		confirmed = "kept [true false false], 0 bytes, reasons []"
		spilled   = "kept [true true false], 4096 bytes, reasons []"
		drained   = "kept [true true false], 4096 bytes, reasons [0 0 1]"
	)
	always := func(answer string) answers { return answers{answer, answer, answer} }
	invalid := always("InvalidArgument ERROR_CODE_INVALID")

	withOfferPair(t, func(t *testing.T, p offerPair) {
		p.to.Crash()
		p.to.NewServices = func(cfg *cluster.Config) ([]clustertest.Service, func() error) {
			cfg.AdmitsTenant = func(tenant string) bool { return tenant == p.Namespace.Tenant }
			return nil, func() error { return nil }
		}
		p.to.Start()
		p.WaitReady()

		nextChain := 0
		ask := func(req *request, change func(*request)) string {
			nextChain++
			hashes := chain(nextChain, 0, 3)
			p.to.Write(hashes[:1], 0, clustertest.Page)
			p.from.Write(hashes[:2], 0, clustertest.Page)

			req.Namespace = paging.EncodeNamespace(p.Namespace)
			req.Parts = []uint64{1}
			parent := make([]byte, paging.HashBytes)
			for i, hash := range hashes {
				req.Blocks = append(req.Blocks,
					&kvtierv1.OfferedBlock{BlockHash: hash[:], ParentHash: parent, Position: uint32(i)})
				parent = hash[:]
			}
			change(req)

			resp, err := p.from.Cluster.Peer(p.to.ID).OfferBlocks(t.Context(), req)
			if err != nil {
				return wireCodes(err)
			}
			return fmt.Sprintf("kept %v, %d bytes, reasons %v", resp.GetKept(), resp.GetBytes(), resp.GetReasons())
		}

		// The last three cases change the receiver for good.
		for _, test := range []struct {
			name   string
			change func(*request)
			want   answers
		}{
			{"free room", func(*request) {}, answers{confirmed, spilled, drained}},
			{"stricter maximum age", func(r *request) { r.MaxAgeSeconds = 60 }, answers{confirmed, spilled, refused}},
			{"RAM-only sender", func(r *request) { r.RamOnly = true }, answers{confirmed, spilled, refused}},
			{"no kind", func(r *request) { r.Kind = 0 }, invalid},
			{"unknown kind", func(r *request) { r.Kind = 99 }, invalid},
			{"pass without a prefix", func(r *request) { r.Kind = kvtierv1.OfferKind_OFFER_KIND_PASS }, invalid},
			{"no blocks", func(r *request) { r.Blocks = nil }, invalid},
			{"no parts", func(r *request) { r.Parts = nil }, invalid},
			{"unknown part", func(r *request) { r.Parts = []uint64{2} }, invalid},
			{"short hash", func(r *request) { r.Blocks[1].ParentHash = nil }, invalid},
			{
				"another generation", func(r *request) { r.Generation++ },
				always("FailedPrecondition ERROR_CODE_UNKNOWN_NAMESPACE"),
			},
			{
				"oversized pages", func(r *request) { r.Namespace = paging.EncodeNamespace(p.oversizedNamespace()) },
				always("FailedPrecondition ERROR_CODE_REFUSED"),
			},
			{
				"the tenant is checked first, and only for a spill",
				func(r *request) {
					r.Namespace = paging.EncodeNamespace(&paging.Namespace{Layout: p.Namespace.Layout, Tenant: "other"})
					r.Blocks = nil
				},
				answers{invalid.withoutPages, "PermissionDenied ERROR_CODE_DENIED", invalid.drain},
			},
			{
				"too many namespaces", func(r *request) { r.Namespace = paging.EncodeNamespace(p.useUpNamespaces()) },
				always("ResourceExhausted ERROR_CODE_OVER_QUOTA"),
			},
			{"spills are off", func(*request) { p.to.Cluster.SetSpillBandwidth(0) }, answers{confirmed, refused, drained}},
			{
				"draining receiver",
				func(*request) {
					p.to.Cluster.SetSpillBandwidth(1 << 30)
					p.markDraining(p.to)
					time.Sleep(time.Second)
				},
				answers{refused, refused, "Unavailable ERROR_CODE_UNAVAILABLE"},
			},
		} {
			for kind, want := range map[kvtierv1.OfferKind]string{
				kvtierv1.OfferKind_OFFER_KIND_SAVE:      test.want.withoutPages,
				kvtierv1.OfferKind_OFFER_KIND_DUPLICATE: test.want.withoutPages,
				kvtierv1.OfferKind_OFFER_KIND_SPILL:     test.want.spill,
				kvtierv1.OfferKind_OFFER_KIND_DRAIN:     test.want.drain,
			} {
				if got := ask(&request{Kind: kind}, test.change); got != want {
					t.Errorf("%s, %v: got %q, want %q", test.name, kind, got, want)
				}
			}
		}
	})
}

// A draining node lets a session leave without its pages only after this code.
func TestRefusedNamespaceOnTheWire(t *testing.T) {
	t.Parallel()
	withOfferPair(t, func(t *testing.T, p offerPair) {
		ns := paging.EncodeNamespace(p.useUpNamespaces())
		peer := p.from.Cluster.Peer(p.to.ID)
		_, queryErr := peer.GetMissingParts(t.Context(), &kvtierv1.GetMissingPartsRequest{Namespace: ns})
		_, pullErr := peer.PullBlocks(t.Context(), &kvtierv1.PullBlocksRequest{
			Namespace: ns, BlockHashes: paging.PackHashes(chain(0, 0, 1)), Positions: []uint32{0},
		})
		for _, err := range []error{queryErr, pullErr} {
			if err == nil || wireCodes(err) != "FailedPrecondition ERROR_CODE_REFUSED" {
				t.Errorf("got %v, want the code of a refusal", err)
			}
		}
	})
}
