package transport

import (
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// maxOutboxBytes limits queued frames. A healthy peer drains this much in milliseconds.
const maxOutboxBytes = 4 << 20

// outbox queues a connection's small frames for one writer goroutine, so that senders never block
// on the network.
type outbox struct {
	conn    net.Conn
	timeout time.Duration // per write
	wake    chan struct{} // signals the writer; capacity 1

	mu     sync.Mutex
	buf    []byte // encoded frames that wait for the writer
	closed bool
}

func newOutbox(c net.Conn, timeout time.Duration) *outbox {
	return &outbox{conn: c, timeout: timeout, wake: make(chan struct{}, 1)}
}

// send queues a frame. It returns paging.ErrUnavailable if the outbox is full or closed.
func (o *outbox) send(h header, payload []byte) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.closed || len(o.buf)+len(payload) > maxOutboxBytes {
		return fmt.Errorf("outbox is full or closed (%d bytes queued): %w", len(o.buf), paging.ErrUnavailable)
	}
	o.buf = appendFrame(o.buf, h, payload)
	wake(o.wake)
	return nil
}

// run writes until the outbox is closed or a write fails.
func (o *outbox) run() error {
	var spare []byte
	for range o.wake {
		// Swap the buffers, so that senders can queue frames during the write.
		o.mu.Lock()
		out, closed := o.buf, o.closed
		o.buf = spare[:0]
		o.mu.Unlock()

		if closed {
			return nil
		}
		if len(out) > 0 {
			if err := o.conn.SetWriteDeadline(time.Now().Add(o.timeout)); err != nil {
				return err
			}
			if _, err := o.conn.Write(out); err != nil {
				return err
			}
		}

		// Reuse the buffer, unless a burst made it large.
		spare = out
		if cap(spare) > maxOutboxBytes/4 {
			spare = nil
		}
	}
	return nil
}

// close stops run and discards queued frames.
func (o *outbox) close() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.closed = true
	wake(o.wake)
}
