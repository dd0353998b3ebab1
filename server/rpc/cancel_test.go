package rpc

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"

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
	granted := func() bool {
		s := node.Attachments.Stats()
		return s.Leases+s.AdoptTokens+s.Reservations > 0
	}

	c := &call{rule: rule{need: auth.UsePages}}
	c.caller, _ = node.Accounts.Authenticate(auth.Credentials{Local: true, UID: uint32(os.Geteuid())})
	must(t, node.server.guard.resolve(c, &kvtierv1.FetchRequest{Attachment: id}))
	ctx := cancelledWhen{context.WithValue(t.Context(), callKey{}, c), granted}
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

	// The guard does not start a call whose deadline has passed.
	expired, cancel := context.WithDeadline(t.Context(), time.Unix(1, 0))
	defer cancel()
	c.conn, c.firstMessage = &connection{}, time.NewTimer(time.Hour)
	err = node.server.guard.receive(expired, c, func(any) error { return nil }, &kvtierv1.FetchRequest{Attachment: id})
	if !errors.Is(err, paging.ErrExpired) {
		t.Errorf("a call whose deadline passed before it began: %v", err)
	}
}

// Control calls time out slightly before the client's deadline. Page calls get all of it.
func TestDeadlineMargin(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	end, _ := ctx.Deadline()
	for method, want := range map[string]time.Duration{"/kvtier.v1.SessionsService/CloseSession": maxDeadlineMargin, "/kvtier.v1.PagesService/Fetch": 0} {
		callCtx, cancel := withDeadlineMargin(ctx, method)
		if callDeadline, _ := callCtx.Deadline(); end.Sub(callDeadline) != want {
			t.Errorf("%s ends %v before its caller, want %v", method, end.Sub(callDeadline), want)
		}
		cancel()
	}
}
