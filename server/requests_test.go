package server_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// Each invalid request gets a typed error that names the problem, and leaks nothing.
func TestInvalidRequests(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := engine.register(4096, twoParts)
	hashes := packHashes(blockHashes(0, 3))
	tooManyHashes := make([]byte, (paging.MaxCallBlocks+1)*32)
	withDuplicate := append(append([]byte(nil), hashes...), hashes[:32]...)
	unknownNS := append([]byte(nil), ns...)
	unknownNS[0] ^= 1

	fetch := func(req *kvtierv1.FetchRequest) func(context.Context) error {
		return func(context.Context) error { _, err := engine.callFetch(req); return err }
	}

	reserve := func(req *kvtierv1.ReserveRequest) func(context.Context) error {
		req.Attachment = engine.id
		return func(ctx context.Context) error { _, err := engine.pages.Reserve(ctx, req); return err }
	}

	for _, tc := range []struct {
		name     string
		send     func(context.Context) error
		want     error
		wantText string // expected in the error message
	}{
		{
			"unknown namespace",
			fetch(&kvtierv1.FetchRequest{NamespaceId: unknownNS, BlockHashes: hashes}),
			paging.ErrUnknownNamespace,
			"register",
		},
		{
			"short namespace",
			fetch(&kvtierv1.FetchRequest{NamespaceId: ns[:31], BlockHashes: hashes}),
			paging.ErrInvalid,
			"namespace_id",
		},
		{
			"too many parts",
			fetch(&kvtierv1.FetchRequest{NamespaceId: ns, BlockHashes: hashes, Parts: make([]uint64, 5)}),
			paging.ErrInvalid,
			"5 words",
		},
		{"part out of range", fetch(&kvtierv1.FetchRequest{NamespaceId: ns, BlockHashes: hashes, Parts: []uint64{4}}),
			paging.ErrInvalid, "2 parts"},
		{"no block", fetch(&kvtierv1.FetchRequest{NamespaceId: ns}), paging.ErrInvalid, "at least one"},
		{
			"too many blocks",
			fetch(&kvtierv1.FetchRequest{NamespaceId: ns, BlockHashes: tooManyHashes}),
			paging.ErrInvalid,
			"1048576",
		},
		{"duplicate block", fetch(&kvtierv1.FetchRequest{NamespaceId: ns, BlockHashes: withDuplicate}),
			paging.ErrInvalid,
			"block 3 repeats block 0"},
		{"wanted tier is NVMe",
			fetch(&kvtierv1.FetchRequest{NamespaceId: ns, BlockHashes: hashes, WantedTier: kvtierv1.Tier_TIER_NVME}),
			paging.ErrInvalid, "wanted_tier"},
		{"negative timeout",
			fetch(&kvtierv1.FetchRequest{NamespaceId: ns, BlockHashes: hashes, Timeout: durationpb.New(-time.Second)}),
			paging.ErrInvalid, "timeout"},
		{
			"reserve, wrong part",
			reserve(&kvtierv1.ReserveRequest{NamespaceId: ns, BlockHashes: hashes, Parts: []uint64{8}}),
			paging.ErrInvalid,
			"2 parts",
		},
		{
			"reserve, long ttl",
			reserve(&kvtierv1.ReserveRequest{NamespaceId: ns, BlockHashes: hashes, Ttl: durationpb.New(time.Hour)}),
			paging.ErrInvalid,
			"10m",
		},
		{"unknown attachment", func(ctx context.Context) error {
			_, err := engine.pages.Reserve(
				ctx, &kvtierv1.ReserveRequest{Attachment: make([]byte, 16), NamespaceId: ns, BlockHashes: hashes},
			)
			return err
		}, paging.ErrUnknownAttachment, "attachment"},
		{"unknown reservation", func(ctx context.Context) error {
			req := &kvtierv1.CommitRequest{Attachment: engine.id, Reservation: make([]byte, 16)}
			_, err := engine.pages.Commit(ctx, req)
			return err
		}, paging.ErrNotFound, "reservation"},
		{"long salt", func(ctx context.Context) error {
			_, err := engine.pages.RegisterNamespace(
				ctx, &kvtierv1.RegisterNamespaceRequest{Layout: wireLayout(4096, onePart), Salt: make([]byte, 257)},
			)
			return err
		}, paging.ErrInvalid, "256"},
		{"oversized page", func(ctx context.Context) error {
			_, err := engine.pages.RegisterNamespace(
				ctx, &kvtierv1.RegisterNamespaceRequest{Layout: wireLayout(paging.MaxPageBytes+1, onePart)},
			)
			return err
		}, paging.ErrBadLayout, ""},
		{"page too large for this node", func(ctx context.Context) error {
			_, err := engine.pages.RegisterNamespace(
				ctx, &kvtierv1.RegisterNamespaceRequest{Layout: wireLayout(20<<20, onePart)},
			)
			return err
		}, paging.ErrBadLayout, ""},
		{"no layout", func(ctx context.Context) error {
			_, err := engine.pages.RegisterNamespace(ctx, &kvtierv1.RegisterNamespaceRequest{})
			return err
		}, paging.ErrInvalid, "layout"},
		{"stream without deadline", func(ctx context.Context) error {
			stream, err := engine.pages.ReadPages(ctx, &kvtierv1.ReadPagesRequest{NamespaceId: ns, BlockHashes: hashes})
			if err == nil {
				_, err = stream.Recv()
			}
			return err
		}, paging.ErrInvalid, "deadline"},
	} {
		err := kvstatus.Err(tc.send(t.Context()))
		if !errors.Is(err, tc.want) || (err != nil && !strings.Contains(err.Error(), tc.wantText)) {
			t.Errorf("%s: got %v, want %v naming %q", tc.name, err, tc.want, tc.wantText)
		}
	}

	stats := node.Metrics()
	if stats.Leases+stats.Reservations != 0 || stats.Hierarchy.PinnedSets+stats.Hierarchy.Reservations != 0 {
		t.Errorf("invalid requests leaked %d leases, %d reservations, %d sets of pinned pages",
			stats.Leases, stats.Reservations, stats.Hierarchy.PinnedSets)
	}
}

// A call with an expired deadline has no effect.
func TestExpiredDeadline(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := e.register(4096, onePart)
	ctx, cancel := context.WithTimeout(t.Context(), time.Nanosecond)
	defer cancel()

	_, err := e.pages.Reserve(ctx,
		&kvtierv1.ReserveRequest{Attachment: e.id, NamespaceId: ns, BlockHashes: packHashes(blockHashes(0, 1))})
	if err := kvstatus.Err(err); !errors.Is(err, paging.ErrExpired) {
		t.Errorf("got %v, want expired", err)
	}
	if m := n.Metrics(); m.Reservations != 0 {
		t.Errorf("%d reservations held after a call that expired", m.Reservations)
	}
}
