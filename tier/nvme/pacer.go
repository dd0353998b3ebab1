package nvme

import (
	"sync"
	"time"

	"github.com/cockroachdb/tokenbucket"
)

const (
	// The bytes in flight are limited to bytesPerWrite times the depth (the allowed number of
	// concurrent writes). A higher limit would only add read latency.
	bytesPerWrite = 1 << 20

	// While reads are pending, the write depth is divided by contendedDepthDivisor.
	contendedDepthDivisor = 4
	// writeChunkBytes is the largest single write. Splitting large pages lets reads interleave.
	writeChunkBytes = 2 << 20
)

// pacer gives reads priority over writes. Reads start immediately, and while any is pending, writes
// run at a reduced depth. An optional rate limit protects other users of the disk.
type pacer struct {
	depth          int   // maximum number of concurrent writes
	bytesPerSecond int64 // 0 means unlimited

	mu        sync.Mutex
	cond      sync.Cond               // L is mu
	reads     int                     // pending reads
	hungReads int                     // hung reads, which do not throttle writes
	writes    int                     // running writes
	bytes     int64                   // total size of the running writes
	bucket    tokenbucket.TokenBucket // in bytes, without burst
	closed    bool
	done      chan struct{} // closed by close to interrupt sleeps
}

func newPacer(depth int, bytesPerSecond int64) *pacer {
	p := &pacer{depth: depth, bytesPerSecond: bytesPerSecond, done: make(chan struct{})}
	p.cond.L = &p.mu
	p.bucket.Init(tokenbucket.TokensPerSecond(bytesPerSecond), 0)
	return p
}

func (p *pacer) beginRead() {
	p.mu.Lock()
	p.reads++
	p.mu.Unlock()
}

func (p *pacer) endRead() {
	p.mu.Lock()
	p.reads--
	if p.reads <= p.hungReads {
		p.cond.Broadcast()
	}
	p.mu.Unlock()
}

// setHung updates the number of hung reads.
func (p *pacer) setHung(reads int) {
	p.mu.Lock()
	if p.hungReads != reads {
		p.hungReads = reads
		p.cond.Broadcast()
	}
	p.mu.Unlock()
}

// beginWrite waits until a write of n bytes may start. It returns false after close.
func (p *pacer) beginWrite(n int64) bool {
	p.mu.Lock()
	for !p.closed && !p.canWriteLocked(n) {
		p.cond.Wait()
	}

	if p.closed {
		p.mu.Unlock()
		return false
	}

	// Take the permit, and then wait for the rate limit without the lock. If close interrupts that
	// wait, the permit is returned.
	p.writes++
	p.bytes += n
	wait := p.chargeLocked(n)
	p.mu.Unlock()

	if p.sleep(wait) {
		return true
	}

	p.endWrite(n)
	return false
}

// sleep waits for d. It returns false if the pacer is closed first.
func (p *pacer) sleep(d time.Duration) bool {
	if d <= 0 {
		return true
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-p.done:
		return false
	}
}

// canWriteLocked reports whether a write of n bytes fits within the limits. One write is always
// allowed, so that writes cannot starve.
func (p *pacer) canWriteLocked(n int64) bool {
	if p.writes == 0 {
		return true
	}

	depth := p.depth
	if p.reads > p.hungReads {
		depth /= contendedDepthDivisor
	}
	return p.writes < depth && p.bytes+n <= int64(depth)*bytesPerWrite
}

// chargeLocked charges n bytes to the rate limit. It returns how long the write must wait until the
// token bucket has refilled from earlier writes.
func (p *pacer) chargeLocked(n int64) time.Duration {
	if p.bytesPerSecond <= 0 {
		return 0
	}
	_, wait := p.bucket.TryToFulfill(0)
	p.bucket.Adjust(-tokenbucket.Tokens(n))
	return wait
}

// endWrite releases a write's permit.
func (p *pacer) endWrite(n int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.writes--
	p.bytes -= n
	p.cond.Broadcast()
}

// close fails all waiting writes. It must be called only once.
func (p *pacer) close() {
	p.mu.Lock()
	p.closed = true
	close(p.done)
	p.cond.Broadcast()
	p.mu.Unlock()
}
