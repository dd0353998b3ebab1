package rpc

import (
	"bytes"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// pageCodec is gRPC's protobuf codec, except that it sends page data without copying it first. The
// wire format is the same.
type pageCodec struct{ encoding.CodecV2 }

// chunkMessage is a ReadPagesResponse whose data points into a pinned page.
type chunkMessage struct {
	wire.Chunk
	data    []byte
	tracker *chunkTracker
}

// Marshal implements encoding.CodecV2.
func (c pageCodec) Marshal(v any) (mem.BufferSlice, error) {
	m, ok := v.(*chunkMessage)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	return mem.BufferSlice{mem.SliceBuffer(m.Head()), m.tracker.newBuffer(m.data)}, nil
}

// request wraps a message that is being received, so that Unmarshal can record its size and any
// decoding error. If Unmarshal returned the error, gRPC would report it as an internal error.
type request struct {
	message   any
	wireBytes int
	err       error
}

// maxMetadataRequestBytes limits requests that carry no block hashes or data. Their repeated fields
// can take thirty times as much memory once decoded.
const maxMetadataRequestBytes = 2 << 20

// Unmarshal implements encoding.CodecV2.
func (c pageCodec) Unmarshal(data mem.BufferSlice, v any) error {
	r, ok := v.(*request)
	if !ok {
		return c.CodecV2.Unmarshal(data, v)
	}

	r.wireBytes = data.Len()
	if r.wireBytes > maxMetadataRequestBytes && !mayBeLarge(r.message) {
		r.err = invalid("the request has %d bytes, at most %d", r.wireBytes, maxMetadataRequestBytes)
	} else if err := c.CodecV2.Unmarshal(data, r.message); err != nil {
		r.err = invalid("malformed request: %v", err)
	}
	return nil
}

// mayBeLarge reports whether a request type carries block hashes or data, and so is exempt from
// maxMetadataRequestBytes.
func mayBeLarge(m any) bool {
	switch m.(type) {
	case chainRequest, *kvtierv1.AppendSessionRequest, *kvtierv1.CommitRequest,
		*kvtierv1.AttachRequest, *kvtierv1.WritePagesRequest, *kvtierv1.RestoreSnapshotRequest:
		return true
	}
	return false
}

// stuckWriteTimeout is how long gRPC may keep writing a cancelled stream's chunk before the
// connection is closed.
const stuckWriteTimeout = 2 * time.Second

// chunkTracker determines when the pages of one stream can be unpinned. Unpinning too early could
// send another tenant's data; never unpinning would leak the pages.
//
// Normally gRPC frees each buffer after writing it. But it drops a buffer without freeing it if the
// stream is cancelled just as the buffer is queued, or if the connection fails. So after a
// cancellation the tracker distinguishes two cases:
//
//   - gRPC has not asked for the buffer's bytes yet. The buffer is switched to a private copy, and
//     it no longer matters what gRPC does with it. gRPC's write quota limits the copies.
//   - gRPC has the bytes. It will either free the buffer or stop writing to the connection, and the
//     tracker waits for one of the two.
type chunkTracker struct {
	mu       sync.Mutex
	live     map[*chunkBuffer]struct{} // buffers that point into pinned pages
	allFreed chan struct{}             // created by wait; closed when live becomes empty
}

func newChunkTracker() *chunkTracker {
	return &chunkTracker{live: map[*chunkBuffer]struct{}{}}
}

// newBuffer returns a tracked buffer over data, with one reference.
func (t *chunkTracker) newBuffer(data []byte) *chunkBuffer {
	b := &chunkBuffer{tracker: t, size: len(data), data: data}
	b.refs.Store(1)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.live[b] = struct{}{}
	return b
}

// removeLocked stops tracking b, and wakes wait if b was the last buffer.
func (t *chunkTracker) removeLocked(b *chunkBuffer) {
	delete(t.live, b)
	if len(t.live) == 0 && t.allFreed != nil {
		close(t.allFreed)
		t.allFreed = nil
	}
}

// wait blocks until gRPC can no longer read the stream's pages. It must be called after the last
// send. ctx is the stream's context and conn its connection.
func (t *chunkTracker) wait(ctx context.Context, conn *trackedConn) {
	t.mu.Lock()
	if len(t.live) == 0 {
		t.mu.Unlock()
		return
	}

	allFreed := make(chan struct{})
	t.allFreed = allFreed
	t.mu.Unlock()

	select {
	case <-allFreed:
		return
	case <-ctx.Done():
	}

	t.copyUnreadBuffers()

	// The writer may be blocked mid-frame on a client that has stopped reading. Closing the
	// connection is the only way to interrupt it.
	stuck := time.AfterFunc(stuckWriteTimeout, conn.abort)
	defer stuck.Stop()

	select {
	case <-allFreed:
	case <-conn.writerDone:
	}
}

// copyUnreadBuffers switches the buffers that gRPC has not read to private copies.
func (t *chunkTracker) copyUnreadBuffers() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for b := range t.live {
		if !b.readByGRPC {
			b.data = bytes.Clone(b.data)
			t.removeLocked(b)
		}
	}
}

// chunkBuffer is a mem.Buffer over pinned memory that records whether gRPC has seen its bytes.
type chunkBuffer struct {
	// Always nil. Embedding supplies the interface's unexported methods, which gRPC calls only on
	// buffers that it has received.
	mem.Buffer

	tracker *chunkTracker
	size    int
	refs    atomic.Int32

	// Guarded by tracker.mu.
	data       []byte
	readByGRPC bool // data has been returned to gRPC
}

// ReadOnlyData implements mem.Buffer.
func (b *chunkBuffer) ReadOnlyData() []byte {
	b.tracker.mu.Lock()
	defer b.tracker.mu.Unlock()
	b.readByGRPC = true
	return b.data
}

// Len implements mem.Buffer.
func (b *chunkBuffer) Len() int { return b.size }

// Slice implements mem.Buffer. It copies, because the result is not tracked.
func (b *chunkBuffer) Slice(start, end int) mem.Buffer {
	return mem.SliceBuffer(bytes.Clone(b.ReadOnlyData()[start:end]))
}

// Ref implements mem.Buffer.
func (b *chunkBuffer) Ref() { b.refs.Add(1) }

// Free implements mem.Buffer.
func (b *chunkBuffer) Free() {
	if b.refs.Add(-1) > 0 {
		return
	}
	b.tracker.mu.Lock()
	defer b.tracker.mu.Unlock()
	b.data = nil
	b.tracker.removeLocked(b)
}
