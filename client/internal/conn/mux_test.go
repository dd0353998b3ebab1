package conn

import (
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// One-way messages are split into bounded batches, and none is lost.
func TestOutboxIsSentInBatches(t *testing.T) {
	stream := &recordingStream{}
	c := &Conn{}
	c.Attach(stream, nil)
	c.Mux.Post(func(o *Outbox) {
		for id := range uint64(maxBatchLeases + 10) {
			o.Releases = append(o.Releases, id+1)
			o.Revoked = append(o.Revoked, id+1)
		}
		o.Renewals = []Renewal{{time.Second, []uint64{4}}}
	})

	if err := c.Mux.flush(); err != nil {
		t.Fatal(err)
	}

	released := 0
	revoked := 0
	renewals := 0
	for _, m := range stream.sent {
		if n := len(m.GetRelease().GetLeaseIds()); n > maxBatchLeases {
			t.Errorf("a message has %d leases, want at most maxBatchLeases", n)
		}
		released += len(m.GetRelease().GetLeaseIds())
		revoked += len(m.GetRevoked().GetLeaseIds())
		if m.GetRenew() != nil {
			renewals++
		}
	}

	if released != maxBatchLeases+10 || revoked != maxBatchLeases+10 || renewals != 1 {
		t.Errorf("sent %d releases, %d revocations and %d renewals; want %d, %[4]d and 1",
			released, revoked, renewals, maxBatchLeases+10)
	}
	if !c.Mux.outbox.Empty() {
		t.Error("outbox is not empty after flush")
	}
}

// recordingStream is an AttachStream that records the requests sent on it.
type recordingStream struct {
	AttachStream
	sent []*kvtierv1.AttachRequest
}

func (s *recordingStream) Send(m *kvtierv1.AttachRequest) error {
	s.sent = append(s.sent, m)
	return nil
}
