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
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/sessions"
)

// maxSlowFetches limits the fetches per stream that wait for I/O. Further ones fail with
// paging.ErrUnavailable and a retry delay.
const maxSlowFetches = 64

// maxInlineBlocks limits the fetches that run on a stream's reader, where they delay later messages
// and their buffers are kept.
const maxInlineBlocks = 8192

// helloTimeout limits the wait for the first message of an Attach stream.
const helloTimeout = 10 * time.Second

type attachServer = grpc.BidiStreamingServer[kvtierv1.AttachRequest, kvtierv1.AttachResponse]

// Attach registers an engine and serves its stream. The attachment lasts as long as the call.
func (p *pagesService) Attach(stream attachServer) error {
	caller := auth.CallerFrom(stream.Context())
	if !caller.Local {
		return fmt.Errorf("attach is only available on the Unix socket; use ReadPages and WritePages over TCP: %w",
			paging.ErrIncompatible)
	}

	s := &attachStream{
		stream:   stream,
		sessions: p.Sessions,
		tenant:   caller.Tenant,
		metrics:  p.metrics,
		slow:     make(chan struct{}, maxSlowFetches),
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
	welcome.Incarnation = p.Identity.Incarnation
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

// attachStream is the state of one Attach call.
type attachStream struct {
	stream   attachServer
	sessions *sessions.Service // nil on a standalone node
	tenant   string
	att      *attach.Attachment
	metrics  *callMetrics
	slow     chan struct{} // semaphore for fetches that wait for I/O

	// sendMu serializes SendMsg, as gRPC requires.
	sendMu sync.Mutex

	workers sync.WaitGroup
	reader  readerState
}

// readerState is owned by the reader goroutine. Its messages are reused to keep the hit path free
// of allocations.
type readerState struct {
	decoder decoder
	request *kvtierv1.AttachRequest
	fetch   attach.FetchRequest
	lost    []uint64

	fetchReply   fetchReply
	releaseReply struct {
		response kvtierv1.AttachResponse
		message  kvtierv1.AttachResponse_Release
		release  kvtierv1.ReleaseResponse
	}
	renewReply struct {
		response kvtierv1.AttachResponse
		message  kvtierv1.AttachResponse_Renew
		renew    kvtierv1.RenewResponse
	}
}

// fetchReply is a FetchResponse allocated together with its envelope.
type fetchReply struct {
	response kvtierv1.AttachResponse
	message  kvtierv1.AttachResponse_Fetch
	fetch    kvtierv1.FetchResponse
}

func (a *fetchReply) envelope(request uint64) *kvtierv1.AttachResponse {
	a.message.Fetch = &a.fetch
	a.response.RequestId = request
	a.response.Message = &a.message
	return &a.response
}

func (s *attachStream) send(m *kvtierv1.AttachResponse) error {
	s.sendMu.Lock()
	defer s.sendMu.Unlock()
	return s.stream.SendMsg(m)
}

// sendLease sends the response to a Fetch or an Adopt. If it does not fit in the tenant's budget for
// unread responses, the lease is released and only that request fails.
func (s *attachStream) sendLease(m *kvtierv1.AttachResponse) error {
	err := s.send(m)
	if !errors.Is(err, paging.ErrUnavailable) {
		return err
	}

	var tokens []attach.ID
	if token := m.GetFetch().GetAdoptToken(); len(token) > 0 {
		tokens = append(tokens, attach.ID(token))
	}
	s.att.Release([]uint64{cmp.Or(m.GetFetch().GetLeaseId(), m.GetAdopt().GetLeaseId())}, tokens, nil)
	return s.sendError(m.GetRequestId(), err)
}

// readLoop receives and serves messages. It reports the first receive on result, waits for the
// handler to close attached, and finally reports the error that ended the stream.
func (s *attachStream) readLoop(result chan<- error, attached <-chan struct{}) {
	defer s.workers.Wait()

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
	case *kvtierv1.AttachRequest_Adopt:
		return s.serveAdopt(m.GetRequestId(), msg.Adopt)
	case *kvtierv1.AttachRequest_Release:
		return s.serveRelease(m.GetRequestId(), msg.Release)
	case *kvtierv1.AttachRequest_Renew:
		return s.serveRenew(m.GetRequestId(), msg.Renew)
	case *kvtierv1.AttachRequest_Revoked:
		s.att.ConfirmRevoked(msg.Revoked.GetLeaseIds())
		return nil
	case *kvtierv1.AttachRequest_Abort:
		return s.serveAbort(m.GetRequestId(), msg.Abort)
	case *kvtierv1.AttachRequest_Hello:
		return invalid("duplicate hello on the attach stream")
	}
	return invalid("empty attach message")
}

// sendError reports a failed request. Request ID 0 means that the client wants no response.
func (s *attachStream) sendError(request uint64, err error) error {
	if request == 0 {
		return nil
	}
	return s.send(&kvtierv1.AttachResponse{
		RequestId: request, Message: &kvtierv1.AttachResponse_Error{Error: kvstatus.Detail(err)},
	})
}

func (s *attachStream) serveFetch(request uint64, m *kvtierv1.FetchRequest) error {
	timer := s.metrics.fetch.start()
	r := &s.reader
	if request == 0 {
		timer.end(paging.ErrInvalid)
		return invalid("fetch requires a request_id")
	}

	// Fast path. A session range is excluded because resolving it may need another node.
	if m.GetSessionRange() == nil && len(m.GetBlockHashes()) <= maxInlineBlocks*paging.HashBytes {
		if err := r.decoder.decodeFetch(m, &r.fetch); err != nil {
			timer.end(err)
			return s.sendError(request, err)
		}

		done, err := s.att.TryFetch(&r.fetch, &r.fetchReply.fetch)
		switch {
		case err != nil:
			timer.end(err)
			return s.sendError(request, err)
		case done:
			err := s.sendLease(r.fetchReply.envelope(request))
			timer.end(err)
			return err
		}
	}

	// Slow path: continue on another goroutine, so that later messages are not delayed.
	select {
	case s.slow <- struct{}{}:
	default:
		err := kvstatus.WithRetry(
			fmt.Errorf("%d fetches of this attachment are already waiting for I/O: %w",
				maxSlowFetches, paging.ErrUnavailable),
			10*time.Millisecond,
		)
		timer.end(err)
		return s.sendError(request, err)
	}

	r.request = new(kvtierv1.AttachRequest) // the worker now owns m
	s.workers.Go(func() {
		defer func() { <-s.slow }()
		timer.end(s.fetchSlow(request, m))
	})
	return nil
}

// resolveRange replaces a session range in m with its block hashes.
func (s *attachStream) resolveRange(m *kvtierv1.FetchRequest) error {
	ctx, cancel := context.WithTimeout(s.stream.Context(), streamRangeTimeout)
	defer cancel()
	return resolveSessionRange(ctx, s.sessions, s.tenant, m.GetSessionRange(),
		chainFields{&m.NamespaceId, &m.BlockHashes, &m.FirstBlock, m.GetTimeout()})
}

// streamRangeTimeout limits the time to resolve a session range on the Attach stream.
const streamRangeTimeout = 5 * time.Second

// fetchSlow serves a fetch that may wait for I/O.
func (s *attachStream) fetchSlow(request uint64, m *kvtierv1.FetchRequest) error {
	var dec decoder
	var r attach.FetchRequest
	var reply fetchReply
	if err := s.resolveRange(m); err != nil {
		return s.sendError(request, err)
	}
	if err := dec.decodeFetch(m, &r); err != nil {
		return s.sendError(request, err)
	}

	ctx, cancel := context.WithTimeout(s.stream.Context(), r.Timeout)
	defer cancel()

	if err := s.att.Fetch(ctx, &r, &reply.fetch); err != nil {
		if sendErr := s.sendError(request, err); sendErr != nil {
			return sendErr
		}
		return err
	}
	return s.sendLease(reply.envelope(request))
}

func (s *attachStream) serveAdopt(request uint64, m *kvtierv1.AdoptRequest) error {
	timer := s.metrics.adopt.start()
	if request == 0 {
		timer.end(paging.ErrInvalid)
		return invalid("adopt requires a request_id")
	}

	token, err := decodeID("adopt_token", m.GetAdoptToken())
	var parts paging.PartSet
	if err == nil {
		parts, err = paging.PartSetFromWords(m.GetParts())
	}
	var out *kvtierv1.AdoptResponse
	if err == nil {
		out, err = s.att.Adopt(token, parts)
	}
	if err != nil {
		timer.end(err)
		return s.sendError(request, err)
	}

	err = s.sendLease(&kvtierv1.AttachResponse{RequestId: request, Message: &kvtierv1.AttachResponse_Adopt{Adopt: out}})
	timer.end(err)
	return err
}

func (s *attachStream) serveRelease(request uint64, m *kvtierv1.ReleaseRequest) error {
	timer := s.metrics.release.start()
	tokens, err := s.reader.decoder.decodeRelease(m)
	if err != nil {
		timer.end(err)
		return s.sendError(request, err)
	}

	s.reader.lost = s.reader.lost[:0]
	if m.GetWait() != nil {
		if err := releaseAfter(s.att, m, tokens); err != nil {
			timer.end(err)
			return s.sendError(request, err)
		}
	} else {
		s.reader.lost = s.att.Release(m.GetLeaseIds(), tokens, s.reader.lost)
	}

	if request == 0 {
		timer.end(nil)
		return nil
	}

	a := &s.reader.releaseReply
	a.release.Lost = s.reader.lost
	a.message.Release = &a.release
	a.response.RequestId = request
	a.response.Message = &a.message
	err = s.send(&a.response)
	timer.end(err)
	return err
}

func (s *attachStream) serveAbort(request uint64, m *kvtierv1.AbortRequest) error {
	reservation, err := decodeID("reservation", m.GetReservation())
	if err != nil {
		return s.sendError(request, err)
	}
	s.att.Abort(reservation)
	if request == 0 {
		return nil
	}
	return s.send(&kvtierv1.AttachResponse{
		RequestId: request, Message: &kvtierv1.AttachResponse_Abort{Abort: &kvtierv1.AbortResponse{}},
	})
}

func (s *attachStream) serveRenew(request uint64, m *kvtierv1.RenewRequest) error {
	timer := s.metrics.renew.start()
	ttl, err := decodeDuration("lease_ttl", m.GetLeaseTtl(), 0, maxLeaseTTL)
	if err != nil {
		timer.end(err)
		return s.sendError(request, err)
	}

	s.reader.lost = s.att.Renew(m.GetLeaseIds(), ttl, s.reader.lost[:0])
	if request == 0 {
		timer.end(nil)
		return nil
	}

	a := &s.reader.renewReply
	a.renew.Unknown = s.reader.lost
	a.message.Renew = &a.renew
	a.response.RequestId = request
	a.response.Message = &a.message
	err = s.send(&a.response)
	timer.end(err)
	return err
}
