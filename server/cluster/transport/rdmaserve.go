package transport

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/rdma"
)

// rdmaServer is the queue pair of an upload, through which the peer reads exposed pages. It is safe for
// concurrent use.
type rdmaServer struct {
	port rdma.Port // nil if the connection's address has no RDMA; immutable

	mu          sync.Mutex
	offered     bool
	closed      bool
	pair        rdma.QueuePair // nil unless the peer can read
	answerDue   bool
	answerFlags uint8
	answer      []byte
}

// accept handles the peer's offer, and prepares the answer for addAnswer.
func (s *rdmaServer) accept(endpoint []byte, timeout time.Duration) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.offered {
		return fmt.Errorf("second offer of a queue pair: %w", paging.ErrInvalid)
	}

	s.offered, s.answerDue = true, true
	if s.port == nil || s.closed {
		return nil
	}

	pair, err := s.port.NewQueuePair(rdma.Source)
	if err == nil {
		if err = pair.Connect(endpoint, timeout); err == nil {
			s.pair, s.answer = pair, pair.Endpoint()
			return nil
		}
		pair.Close()
	}

	text := err.Error()
	s.answerFlags, s.answer = answerFailed, []byte(text[:min(len(text), maxAnswerBytes)])
	return nil
}

// addAnswer adds the answer to an offer, if one is due.
func (s *rdmaServer) addAnswer(b *writeBatch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.answerDue {
		s.answerDue = false
		b.addFrame(header{kind: frameAnswer, flags: s.answerFlags}, s.answer)
	}
}

// locate returns the region from which the peer can read a page, if it can.
func (s *rdmaServer) locate(page []byte) (rdma.Region, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pair == nil {
		return rdma.Region{}, false
	}
	return s.port.Locate(page)
}

// close destroys the queue pair. When it returns, the peer can read nothing any more.
func (s *rdmaServer) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pair != nil {
		s.pair.Close()
	}
	s.pair, s.closed = nil, true
}

// lentBuffers tracks when the buffers of a request's loaded pages may be reused. Each field counts pages in
// the order in which they were loaded. The upload's writer owns all but confirmed.
type lentBuffers struct {
	sent      uint32        // added to a batch, or exposed
	exposed   uint32        // the value of sent after the latest descriptor
	confirmed atomic.Uint32 // by the peer's latest receipt
	released  uint32

	waitingSince time.Time // for the next receipt; zero if none is due
}

// release frees the buffers that the peer cannot be reading, and returns how long it has waited for a
// receipt. No unwritten batch may refer to them.
func (l *lentBuffers) release(pages Pages) (waited time.Duration) {
	unused := l.sent
	if confirmed := l.confirmed.Load(); confirmed < l.exposed {
		unused = confirmed
	}
	if unused > l.released {
		pages.Release(int(unused - l.released))
		l.released, l.waitingSince = unused, time.Time{}
	}

	if l.released == l.sent {
		return 0
	}
	if l.waitingSince.IsZero() {
		l.waitingSince = time.Now()
	}
	return time.Since(l.waitingSince)
}

// descriptor allows the peer to read one page until it sends a receipt or releases the request.
type descriptor struct {
	index  uint32
	region rdma.Region
	sum    uint64
}

// appendDescriptor appends one entry of a frameDescriptor payload: the page index, key, address and checksum.
func appendDescriptor(b []byte, g descriptor) []byte {
	b = binary.LittleEndian.AppendUint32(b, g.index)
	b = binary.LittleEndian.AppendUint32(b, g.region.Key)
	b = binary.LittleEndian.AppendUint64(b, g.region.Address)
	return binary.LittleEndian.AppendUint64(b, g.sum)
}

// decodeDescriptors is the inverse of appendDescriptor.
func decodeDescriptors(b []byte) ([]descriptor, error) {
	if len(b) == 0 || len(b)%descriptorBytes != 0 {
		return nil, fmt.Errorf("list of descriptors of %d bytes: %w", len(b), paging.ErrInvalid)
	}

	descriptors := make([]descriptor, 0, len(b)/descriptorBytes)
	for entry := range slices.Chunk(b, descriptorBytes) {
		descriptors = append(descriptors, descriptor{
			index: binary.LittleEndian.Uint32(entry),
			region: rdma.Region{
				Key:     binary.LittleEndian.Uint32(entry[4:]),
				Address: binary.LittleEndian.Uint64(entry[8:]),
			},
			sum: binary.LittleEndian.Uint64(entry[16:]),
		})
	}
	return descriptors, nil
}
