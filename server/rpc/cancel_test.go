package rpc

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
)

// cancelledWhen is a context whose Err reports cancellation while cond holds.
type cancelledWhen struct {
	context.Context
	cond func() bool
}

func (c cancelledWhen) Err() error {
	if c.cond() {
		return context.Canceled
	}
	return nil
}

// A lease or reservation granted to a client that has just cancelled must be released.
func TestCancelledCallReleasesGrant(t *testing.T) {
	node := newTestNode(t)
	_, id := node.attach(t)
	p := node.server.pages
	accounts := node.Accounts
	granted := func() bool {
		s := node.Attachments.Stats()
		return s.Leases+s.AdoptTokens+s.Reservations > 0
	}

	ctx := cancelledWhen{callContext(accounts.Local(uint32(os.Geteuid()), 1), ""), granted}
	_, err := p.Fetch(
		ctx,
		&kvtierv1.FetchRequest{
			Attachment:  id,
			NamespaceId: testNamespaceID(),
			BlockHashes: packedHashes(2),
			ForGroup:    true,
		},
	)
	if !errors.Is(err, context.Canceled) || granted() {
		t.Errorf("fetch: %v, %+v", err, node.Attachments.Stats())
	}

	_, err = p.Reserve(ctx,
		&kvtierv1.ReserveRequest{Attachment: id, NamespaceId: testNamespaceID(), BlockHashes: packedHashes(65)[64*32:]})
	if !errors.Is(err, context.Canceled) || granted() {
		t.Errorf("reserve: %v, %+v", err, node.Attachments.Stats())
	}

	ctx.cond = func() bool { return true }
	if _, err := p.Fetch(ctx, &kvtierv1.FetchRequest{Attachment: id}); !errors.Is(err, context.Canceled) {
		t.Errorf("already cancelled call: %v", err)
	}

	expiredCtx, cancel := context.WithDeadline(callContext(accounts.Local(1, 1), ""), time.Unix(1, 0))
	defer cancel()

	if _, err := p.Fetch(expiredCtx, &kvtierv1.FetchRequest{Attachment: id}); !errors.Is(err, paging.ErrExpired) {
		t.Errorf("a call whose deadline passed before it began: %v", err)
	}
}

// Control calls time out slightly before the client's deadline. Page calls get all of it.
func TestDeadlineMargin(t *testing.T) {
	accounts := auth.NewAccounts(nil, 0)
	c := newInterceptor(1, accounts)
	ctx, cancel := context.WithTimeout(callContext(accounts.Local(1, 1), ""), time.Minute)
	defer cancel()

	end, _ := ctx.Deadline()
	for method, want := range map[string]time.Duration{"/kvtier.v1.SessionsService/CloseSession": maxDeadlineMargin, "/kvtier.v1.PagesService/Fetch": 0} {
		var left time.Duration
		_, err := c.unary(
			ctx,
			nil,
			&grpc.UnaryServerInfo{FullMethod: method},
			func(ctx context.Context, _ any) (any, error) {
				own, _ := ctx.Deadline()
				left = end.Sub(own)
				return nil, nil
			},
		)
		if err != nil || left != want {
			t.Errorf("%s ends %v before its caller, want %v (%v)", method, left, want, err)
		}
	}
}
