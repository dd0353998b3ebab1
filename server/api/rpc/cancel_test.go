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

// conditionalContext is a context whose Err reports cancellation while isCancelled returns true.
type conditionalContext struct {
	context.Context
	isCancelled func() bool
}

func (c conditionalContext) Err() error {
	if c.isCancelled() {
		return context.Canceled
	}
	return nil
}

// A reservation made for a client that has just cancelled must be released.
func TestCancelledCallReleasesReservation(t *testing.T) {
	node := newTestNode(t)
	_, attachmentID := node.attach(t)
	service := node.server.pages
	hasReservation := func() bool {
		s := node.Attachments.Stats()
		return s.Leases+s.Reservations > 0
	}

	// Call the handler directly, with a context that is cancelled as soon as something is reserved.
	c := &call{rule: rule{permission: auth.UsePages}}
	c.caller, _ = node.Accounts.Authenticate(auth.Credentials{Local: true, UID: uint32(os.Geteuid())})
	must(t, node.server.guard.scopeToTenant(c, &kvtierv1.ReserveRequest{Attachment: attachmentID}))
	ctx := conditionalContext{context.WithValue(t.Context(), callKey{}, c), hasReservation}
	_, err := service.Reserve(
		ctx,
		&kvtierv1.ReserveRequest{
			Attachment:  attachmentID,
			NamespaceId: testNamespaceID(),
			BlockHashes: unstoredHash(),
		},
	)
	if !errors.Is(err, context.Canceled) || hasReservation() {
		t.Errorf("Reserve: got %v with %+v, want context.Canceled and nothing reserved", err, node.Attachments.Stats())
	}

	// The guard does not start a call whose deadline has passed.
	expired, cancel := context.WithDeadline(t.Context(), time.Unix(1, 0))
	defer cancel()
	c.conn, c.firstMessageTimer = &connection{}, time.NewTimer(time.Hour)
	recvNothing := func(any) error { return nil }
	err = node.server.guard.receive(expired, c, recvNothing, &kvtierv1.ReserveRequest{Attachment: attachmentID})
	if !errors.Is(err, paging.ErrExpired) {
		t.Errorf("a call whose deadline passed before it began: got %v, want ErrExpired", err)
	}
}

// TestDeadlineMargin checks that calls of the PagesService get the client's whole deadline, while
// other calls time out slightly earlier.
func TestDeadlineMargin(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	clientDeadline, _ := ctx.Deadline()
	for method, want := range map[string]time.Duration{
		"/kvtier.v1.SessionsService/CloseSession": maxDeadlineMargin,
		"/kvtier.v1.PagesService/Lookup":          0,
	} {
		callCtx, cancel := withDeadlineMargin(ctx, method)
		if callDeadline, _ := callCtx.Deadline(); clientDeadline.Sub(callDeadline) != want {
			t.Errorf("%s ends %v before its caller, want %v", method, clientDeadline.Sub(callDeadline), want)
		}
		cancel()
	}
}
