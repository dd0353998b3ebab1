package server_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A session is a named chain of blocks. A request can name a range of a session's blocks instead of
// listing their hashes.

// Every call that takes block hashes gives the same result for the equivalent session range.
func TestSessionRangeOfAMillionTokens(t *testing.T) {
	t.Parallel()
	const sessionBlocks, storedBlocks = 62_500, 3000 // 16 tokens per block
	node := startNode(t, clusterConfig(t, ""))
	engine := node.client(t, client.Config{Engine: "test"})
	ns, err := engine.RegisterNamespace(t.Context(), testNamespace(64, onePart))
	if err != nil {
		t.Fatal(err)
	}

	// The session has all the blocks, but only the first 3,000 are stored.
	hashes := blockHashes(0, sessionBlocks)
	write(t, engine, ns, hashes[:storedBlocks])
	session, err := engine.OpenSession(t.Context(), client.SessionOptions{Name: "long", Namespace: ns})
	if err != nil {
		t.Fatal(err)
	}
	defer session.Close()

	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
	defer cancel()

	if err := errors.Join(session.Append(0, hashes), session.Wait(ctx)); err != nil {
		t.Fatal(err)
	}

	wholeSession := client.SessionRange{Session: "long"}
	detail, err := engine.Session(ctx, "", "long")
	if err != nil || detail.Blocks != sessionBlocks || detail.Tokens != 1_000_000 ||
		detail.AbsentBlocks != sessionBlocks-storedBlocks || len(detail.Ranges) != 2 {
		t.Errorf("Session = %+v, %v; want %d blocks, %d of them stored", detail, err, sessionBlocks, storedBlocks)
	}

	lookup, err := engine.LookupSession(ctx, wholeSession, paging.PartSet{})
	if err != nil || lookup.UsableBlocks != storedBlocks || len(lookup.Tiers) != sessionBlocks {
		t.Errorf("lookup: %d usable of %d, %v", lookup.UsableBlocks, len(lookup.Tiers), err)
	}

	// Fetch the whole session, for which To may be 0, and then a range in the middle.
	for _, to := range []uint64{0, sessionBlocks} {
		lease, err := engine.Fetch(ctx, client.FetchRequest{Namespace: ns, Session: "long", To: to})
		if err != nil || lease.Rows != storedBlocks {
			t.Fatalf("fetch: %v, %v", lease, err)
		}
		checkLease(t, lease, hashes, onePart)
	}

	rangeLease, err := engine.Fetch(ctx, client.FetchRequest{Namespace: ns, Session: "long", From: 1000, To: 1010})
	if err != nil || rangeLease.Rows != 10 {
		t.Fatalf("fetch: %v, %v", rangeLease, err)
	}

	checkLease(t, rangeLease, hashes[1000:], onePart)

	// The boundary range has one stored block and one missing block.
	boundary := client.SessionRange{Session: "long", From: storedBlocks - 1, To: storedBlocks + 1}
	for verb, apply := range map[string]func(client.SessionRange) ([]client.ItemOutcome, error){
		"retain": func(span client.SessionRange) ([]client.ItemOutcome, error) {
			return engine.RetainRange(ctx, span, client.Retention{Priority: 70, TTL: time.Hour})
		},
		"pin": func(span client.SessionRange) ([]client.ItemOutcome, error) {
			return engine.PinRange(ctx, span, time.Minute)
		},
		"demote": func(span client.SessionRange) ([]client.ItemOutcome, error) {
			return engine.DemoteRange(ctx, span, client.TierRAM)
		},
	} {
		out, err := apply(boundary)
		if err != nil || len(out) != 2 || out[0] == client.ItemMissing || out[1] != client.ItemMissing {
			t.Errorf("%s of the boundary range: got %v, %v; want only the second block missing", verb, out, err)
		}
		if out, err := apply(wholeSession); err != nil || len(out) != sessionBlocks {
			t.Errorf("%s of the whole session: got %d outcomes, %v; want one per block", verb, len(out), err)
		}
	}

	// Prefetch the first 200 blocks.
	ticket, err := engine.Prefetch(ctx, client.PrefetchRequest{Session: "long", To: 200})
	if err != nil {
		t.Fatal(err)
	}
	if reason, err := ticket.Wait(ctx); err != nil || reason != client.ReasonNone {
		t.Errorf("prefetch: %v, %v", reason, err)
	}

	ready := 0
	for range ticket.Ready() {
		ready++
	}

	if ready != 200 && ticket.ID != 0 {
		t.Errorf("%d of 200 blocks became ready", ready)
	}

	// Dropping a range ends the cached prefix there.
	if out, err := engine.DropRange(ctx, client.SessionRange{Session: "long", From: 2000, To: 2500}); err != nil ||
		slices.Contains(out, client.ItemMissing) {
		t.Errorf("drop: %v, %v", out, err)
	}

	rangeLease, err = engine.Fetch(ctx, client.FetchRequest{Namespace: ns, Session: "long", Timeout: 10 * time.Second})
	if err != nil || rangeLease.Rows != 2000 {
		t.Errorf("fetch after the drop = %v, %v; want 2000 blocks", rangeLease, err)
	} else {
		checkLease(t, rangeLease, hashes, onePart)
	}
}

// An invalid range gives the same error in a unary call and on the Attach stream.
func TestInvalidSessionRanges(t *testing.T) {
	t.Parallel()
	n := startNode(t, clusterConfig(t, ""))
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := e.register(4096, onePart)
	c := kvtierv1.NewSessionsServiceClient(e.conn)
	hashes := packHashes(blockHashes(0, 10))
	if _, err := c.OpenSession(e.ctx, &kvtierv1.OpenSessionRequest{Session: "s", NamespaceId: ns}); err != nil {
		t.Fatal(err)
	}

	if _, err := c.AppendSession(e.ctx, &kvtierv1.AppendSessionRequest{Session: "s", BlockHashes: hashes}); err != nil {
		t.Fatal(err)
	}

	other := e.register(8192, onePart)
	for _, tc := range []struct {
		name      string
		namespace []byte
		hashes    []byte
		session   string
		from, to  uint64
		want      error
	}{
		{name: "both hashes and a range", namespace: ns, hashes: hashes, session: "s", want: paging.ErrInvalid},
		{name: "another namespace", namespace: other, session: "s", want: paging.ErrInvalid},
		{name: "range past the end", namespace: ns, session: "s", to: 11, want: paging.ErrInvalid},
		{name: "reversed range", namespace: ns, session: "s", from: 5, to: 4, want: paging.ErrInvalid},
		{name: "empty range", namespace: ns, session: "s", from: 10, want: paging.ErrNotFound},
		{name: "no such session", namespace: ns, session: "t", want: paging.ErrNotFound},
		{name: "invalid session name", namespace: ns, session: "a/b", want: paging.ErrInvalid},
	} {
		request := &kvtierv1.FetchRequest{
			Attachment:   e.id,
			NamespaceId:  tc.namespace,
			BlockHashes:  tc.hashes,
			SessionRange: &kvtierv1.SessionRange{Session: tc.session, FromBlock: tc.from, ToBlock: tc.to},
		}
		if _, err := e.pages.Fetch(e.ctx, request); !errors.Is(kvstatus.Err(err), tc.want) {
			t.Errorf("%s: %v, want %v", tc.name, err, tc.want)
		}

		// On the stream, the attachment is implied.
		request.Attachment = nil
		err := e.stream.Send(
			&kvtierv1.AttachRequest{
				RequestId: 7,
				Message:   &kvtierv1.AttachRequest_Fetch{Fetch: request},
			},
		)
		if err != nil {
			t.Fatal(err)
		}

		m, err := e.stream.Recv()
		for err == nil && m.GetRequestId() == 0 { // skip events
			m, err = e.stream.Recv()
		}
		if err != nil || !errors.Is(kvstatus.FromDetail(m.GetError()), tc.want) {
			t.Errorf("%s, on the stream: %v, %v, want %v", tc.name, m, err, tc.want)
		}
	}

	fromSecondBlock := &kvtierv1.SessionRange{Session: "s", FromBlock: 1}
	_, err := e.pages.Lookup(e.ctx, &kvtierv1.LookupRequest{SessionRange: fromSecondBlock})
	if !errors.Is(kvstatus.Err(err), paging.ErrInvalid) {
		t.Errorf("lookup not starting at block 0: got %v, want ErrInvalid", err)
	}
}
