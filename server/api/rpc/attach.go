package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
)

// maxSlowFetches limits the fetches per stream that wait for I/O. Further ones fail with
// paging.ErrUnavailable and a retry delay.
const maxSlowFetches = 64

// maxInlineBlocks is the size of the largest fetch that runs on the stream's reader. A larger one
// would delay later messages, and the reader would keep its large buffers.
const maxInlineBlocks = 8192

// helloTimeout limits the wait for the first message of an Attach stream.
const helloTimeout = 10 * time.Second

// attachServer is the server side of the Attach stream.
type attachServer = grpc.BidiStreamingServer[kvtierv1.AttachRequest, kvtierv1.AttachResponse]

// Attach registers an engine and serves its stream. The attachment lasts as long as the call.
func (p *pagesService) Attach(stream attachServer) error {
	// An attachment shares memory with the node, which is possible only on the same machine.
	caller := auth.CallerFrom(stream.Context())
	if !caller.Local {
		return fmt.Errorf("attach is only available on the Unix socket; use ReadPages and WritePages over TCP: %w",
			paging.ErrIncompatible)
	}

	s := &attachStream{
		stream:      stream,
		pages:       p,
		metrics:     p.metrics,
		slowFetches: make(chan struct{}, maxSlowFetches),
	}

	s.reader.request = new(kvtierv1.AttachRequest)

	// RecvMsg has no timeout, so the hello is read on the reader goroutine too.
	readResult := make(chan error, 1)
	attached := make(chan struct{})
	p.streams.Go(func() { s.readLoop(readResult, attached) })
	timer := time.NewTimer(helloTimeout)
	defer timer.Stop()

	select {
	case err := <-readResult:
		if err != nil {
			return ignoreEOF(err)
		}
	case <-timer.C:
		return fmt.Errorf("no hello within %v: %w", helloTimeout, paging.ErrExpired)
	}

	// Register the engine, and send the welcome before the reader serves any request.
	hello := s.reader.request.GetHello()
	if err := validateHello(hello); err != nil {
		return err
	}

	att, welcome, err := p.Attachments.Attach(stream.Context(), caller, hello)
	if err != nil {
		return err
	}
	defer att.Detach()

	s.att = att
	welcome.Node = p.Identity.Node[:]
	welcome.Standalone = p.Locator.Cluster == nil
	if p.CapacityOf != nil {
		welcome.CapacityBytes = p.CapacityOf(caller.Tenant)
	}
	if node := p.Locator.Cluster.Node(); node != nil {
		welcome.Cluster = node.ID()
	}
	welcome.LatestPurge = p.Hierarchy.LatestPurge() // the attachment is notified of later ones
	reply := &kvtierv1.AttachResponse{
		RequestId: s.reader.request.GetRequestId(),
		Message:   &kvtierv1.AttachResponse_Welcome{Welcome: welcome},
	}

	if err := s.send(reply); err != nil {
		return err
	}
	close(attached)
	return s.eventLoop(readResult)
}

// ignoreEOF treats a client's half-close as a clean end of the call.
func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// attachStream is the state of one Attach call, the long-lived stream between a local engine
// process and this node. The client sends a hello and then requests, each with an ID that its
// response repeats. The node also sends notifications, such as lease revocations.
//
// Three kinds of goroutine share the stream:
//
//   - The reader (readLoop) serves requests inline, as long as they need no I/O.
//   - A worker (fetchSlow) serves each fetch that has to wait, so responses may be out of order.
//   - The gRPC handler (eventLoop) sends the notifications.
type attachStream struct {
	stream      attachServer
	pages       *pagesService
	att         *attach.Attachment
	metrics     *callMetrics
	slowFetches chan struct{} // semaphore for fetches that wait for I/O

	// sendMu serializes SendMsg, as gRPC requires.
	sendMu sync.Mutex

	workers sync.WaitGroup // running fetchSlow calls
	reader  readerState
}

// readerState is owned by the reader goroutine, which reuses it for each request. Responses are not
// reused, because gRPC may use a message after it was sent.
type readerState struct {
	decoder decoder
	request *kvtierv1.AttachRequest
	fetch   attach.FetchRequest
}

// fetchReply is a FetchResponse allocated together with its envelope.
type fetchReply struct {
	response kvtierv1.AttachResponse
	message  kvtierv1.AttachResponse_Fetch
	fetch    kvtierv1.FetchResponse
}

// envelope returns the stream message that carries the fetch response for a request ID.
func (r *fetchReply) envelope(requestID uint64) *kvtierv1.AttachResponse {
	r.message.Fetch = &r.fetch
	r.response.RequestId = requestID
	r.response.Message = &r.message
	return &r.response
}

// send writes one message. It is safe for concurrent use.
func (s *attachStream) send(m *kvtierv1.AttachResponse) error {
	s.sendMu.Lock()
	defer s.sendMu.Unlock()
	return s.stream.SendMsg(m)
}

// sendLease sends the response to a Fetch. If the response does not fit in the tenant's budget for
// unread responses, the lease is released and only that request fails.
func (s *attachStream) sendLease(m *kvtierv1.AttachResponse) error {
	// Any error other than an exhausted budget ends the stream.
	err := s.send(m)
	if !errors.Is(err, paging.ErrUnavailable) {
		return err
	}

	s.att.Release([]uint64{m.GetFetch().GetLeaseId()})
	return s.sendError(m.GetRequestId(), err)
}

// readLoop receives and serves messages. It reports the first receive on result, waits for the
// handler to close attached, and finally reports the error that ended the stream.
func (s *attachStream) readLoop(result chan<- error, attached <-chan struct{}) {
	defer s.workers.Wait()

	// The first message is the hello, which the handler processes. Until it has attached the
	// engine, s.att is unset and no request can be served.
	err := s.stream.RecvMsg(s.reader.request)
	result <- err
	if err != nil {
		return
	}

	select {
	case <-attached:
	case <-s.stream.Context().Done():
		return
	}

	for {
		if err := s.stream.RecvMsg(s.reader.request); err != nil {
			result <- err
			return
		}
		if err := s.dispatch(s.reader.request); err != nil {
			result <- err
			return
		}
	}
}

// eventLoop sends notifications until the stream ends.
func (s *attachStream) eventLoop(readEnd <-chan error) error {
	for {
		select {
		case err := <-readEnd:
			return ignoreEOF(err)
		case <-s.att.Ended():
			if err := s.sendEvents(); err != nil { // deliver the shutdown notice, if any
				return err
			}
			return s.att.Err()
		case <-s.stream.Context().Done():
			return s.stream.Context().Err()
		case <-s.att.Events():
			if err := s.sendEvents(); err != nil {
				return err
			}
		}
	}
}

// sendEvents sends the attachment's pending notifications.
func (s *attachStream) sendEvents() error {
	for _, event := range s.att.TakeEvents() {
		if err := s.send(event); err != nil {
			return err
		}
	}
	return nil
}

// dispatch serves one message. A returned error ends the stream.
func (s *attachStream) dispatch(m *kvtierv1.AttachRequest) error {
	switch msg := m.GetMessage().(type) {
	case *kvtierv1.AttachRequest_Fetch:
		return s.serveFetch(m.GetRequestId(), msg.Fetch)
	case *kvtierv1.AttachRequest_Release:
		return s.serveRelease(m.GetRequestId(), msg.Release)
	case *kvtierv1.AttachRequest_Renew:
		return s.serveRenew(m.GetRequestId(), msg.Renew)
	case *kvtierv1.AttachRequest_Revoked:
		s.att.ConfirmRevoked(msg.Revoked.GetLeaseIds())
		return nil
	case *kvtierv1.AttachRequest_Abort:
		return s.serveAbort(m.GetRequestId(), msg.Abort)
	case *kvtierv1.AttachRequest_Lookups:
		s.serveLookups(msg.Lookups)
		return nil
	case *kvtierv1.AttachRequest_PrivateHashes:
		s.att.SetPrivateHashes(msg.PrivateHashes.GetReason())
		return nil
	case *kvtierv1.AttachRequest_SpotCheckFailure:
		s.att.SetSpotCheckFailure(msg.SpotCheckFailure)
		return nil
	case *kvtierv1.AttachRequest_CpuCopies:
		s.att.SetCPUCopies(msg.CpuCopies.GetCause())
		return nil
	case *kvtierv1.AttachRequest_Hello:
		return invalid("duplicate hello on the attach stream")
	}
	return invalid("empty attach message")
}

// sendError reports a failed request. Request ID 0 means that the client wants no response.
func (s *attachStream) sendError(requestID uint64, err error) error {
	if requestID == 0 {
		return nil
	}
	return s.send(&kvtierv1.AttachResponse{
		RequestId: requestID, Message: &kvtierv1.AttachResponse_Error{Error: kvstatus.Detail(err)},
	})
}

// serveFetch answers a fetch at once if it needs no I/O, and otherwise hands it to a worker.
func (s *attachStream) serveFetch(requestID uint64, m *kvtierv1.FetchRequest) error {
	timer := s.metrics.fetch.start()
	reader := &s.reader
	if requestID == 0 {
		timer.end(paging.ErrInvalid)
		return invalid("fetch requires a request_id")
	}

	// Fast path: serve the fetch on the reader.
	if len(m.GetBlockHashes()) <= maxInlineBlocks*paging.HashBytes {
		if err := reader.decoder.decodeFetch(m, &reader.fetch); err != nil {
			timer.end(err)
			return s.sendError(requestID, err)
		}

		// TryFetch reports false if the fetch needs I/O. It then takes the slow path below.
		reply := new(fetchReply)
		done, err := s.att.TryFetch(&reader.fetch, &reply.fetch)
		switch {
		case err != nil:
			timer.end(err)
			return s.sendError(requestID, err)
		case done:
			s.observeFetch(&reader.fetch, &reply.fetch)
			err := s.sendLease(reply.envelope(requestID))
			timer.end(err)
			return err
		}
	}

	// Slow path: continue on another goroutine, so that later messages are not delayed.
	select {
	case s.slowFetches <- struct{}{}:
	default:
		err := kvstatus.WithRetry(
			fmt.Errorf("%d fetches of this attachment are already waiting for I/O: %w",
				maxSlowFetches, paging.ErrUnavailable),
			10*time.Millisecond,
		)
		timer.end(err)
		return s.sendError(requestID, err)
	}

	reader.request = new(kvtierv1.AttachRequest) // the worker now owns m
	s.workers.Go(func() {
		defer func() { <-s.slowFetches }()
		timer.end(s.fetchSlow(requestID, m))
	})
	return nil
}

// fetchSlow serves a fetch that may wait for I/O. It returns the outcome for the metrics, so a
// failure is returned even if it was reported to the client.
func (s *attachStream) fetchSlow(requestID uint64, m *kvtierv1.FetchRequest) error {
	var dec decoder
	var r attach.FetchRequest
	var reply fetchReply
	fail := func(err error) error { return cmp.Or(s.sendError(requestID, err), err) }

	call := callFrom(s.stream.Context())
	if m.GetLoad() != nil {
		if err := call.checkRoomToWait(m); err != nil {
			return fail(err)
		}
	}
	refund, err := call.chargeKept(m)
	if err != nil {
		return fail(err)
	}
	defer refund()

	if err := dec.decodeFetch(m, &r); err != nil {
		return fail(err)
	}

	ctx, cancel := context.WithTimeout(s.stream.Context(), r.Timeout)
	defer cancel()

	if err := s.att.Fetch(ctx, &r, &reply.fetch); err != nil {
		return fail(err)
	}
	s.observeFetch(&r, &reply.fetch)
	return s.sendLease(reply.envelope(requestID))
}

// observeFetch passes a fetch that has succeeded to a running trace.
func (s *attachStream) observeFetch(r *attach.FetchRequest, resp *kvtierv1.FetchResponse) {
	if !s.att.ReadsSameBlocksAsRankZero() {
		s.pages.Tap.ObserveFetch(&r.FetchRequest, int(resp.GetUsableBlocks()))
	}
}

// serveRelease ends leases.
func (s *attachStream) serveRelease(requestID uint64, m *kvtierv1.ReleaseRequest) error {
	timer := s.metrics.release.start()
	if n := len(m.GetLeaseIds()); n > wire.MaxReleases {
		err := invalid("cannot release %d leases; the limit per call is %d", n, wire.MaxReleases)
		timer.end(err)
		return s.sendError(requestID, err)
	}

	lost := s.att.Release(m.GetLeaseIds())
	if requestID == 0 {
		timer.end(nil)
		return nil
	}

	err := s.send(&kvtierv1.AttachResponse{
		RequestId: requestID, Message: &kvtierv1.AttachResponse_Release{Release: &kvtierv1.ReleaseResponse{Lost: lost}},
	})
	timer.end(err)
	return err
}

// serveLookups counts a batch of lookups. A report that is rejected only shows in the error metrics.
func (s *attachStream) serveLookups(m *kvtierv1.LookupReports) {
	timer := s.metrics.lookups.start()
	caller := auth.CallerFrom(s.stream.Context())
	var err error
	for _, report := range m.GetReports() {
		err = cmp.Or(err, s.pages.recordLookup(caller, s.att, report))
	}
	timer.end(err)
}

// serveAbort discards the uncommitted pages of a write reservation.
func (s *attachStream) serveAbort(requestID uint64, m *kvtierv1.AbortRequest) error {
	reservation, err := decodeID("reservation", m.GetReservation())
	if err != nil {
		return s.sendError(requestID, err)
	}
	s.att.Abort(reservation)
	if requestID == 0 {
		return nil
	}
	return s.send(&kvtierv1.AttachResponse{
		RequestId: requestID, Message: &kvtierv1.AttachResponse_Abort{Abort: &kvtierv1.AbortResponse{}},
	})
}

// serveRenew extends leases and reports the IDs that are unknown.
func (s *attachStream) serveRenew(requestID uint64, m *kvtierv1.RenewRequest) error {
	timer := s.metrics.renew.start()
	ttl, err := decodeDuration("lease_ttl", m.GetLeaseTtl(), 0, maxLeaseTTL)
	if err != nil {
		timer.end(err)
		return s.sendError(requestID, err)
	}

	unknown := s.att.Renew(m.GetLeaseIds(), ttl)
	if requestID == 0 {
		timer.end(nil)
		return nil
	}

	err = s.send(&kvtierv1.AttachResponse{
		RequestId: requestID, Message: &kvtierv1.AttachResponse_Renew{Renew: &kvtierv1.RenewResponse{Unknown: unknown}},
	})
	timer.end(err)
	return err
}
