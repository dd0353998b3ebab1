package nvme

import (
	"sync"
	"time"

	"github.com/cockroachdb/tokenbucket"
)

const (
	// bytesPerWrite times the depth limits the bytes in flight. More only add read latency.
	bytesPerWrite = 1 << 20
	// While reads are pending, writes get 1/contendedShare of their depth.
	contendedShare = 4
	// writeChunkBytes is the largest single write. Splitting large pages lets reads interleave.
	writeChunkBytes = 2 << 20
)

// pacer gives reads priority over writes. Reads start immediately, and while any is pending, writes
// run at a reduced depth. An optional rate limit protects other users of the disk.
type pacer struct {
	depth     int
	perSecond int64 // 0 means unlimited

	mu     sync.Mutex
	cond   sync.Cond // L is mu
	reads  int
	hung   int // hung reads, which do not throttle writes
	writes int
	bytes  int64
	budget tokenbucket.TokenBucket // in bytes, without burst
	held   int64                   // writes delayed by reads
	closed bool
	done   chan struct{} // closed by close to interrupt sleeps
}

func newPacer(depth int, perSecond int64) *pacer {
	p := &pacer{depth: depth, perSecond: perSecond, done: make(chan struct{})}
	p.cond.L = &p.mu
	p.budget.Init(tokenbucket.TokensPerSecond(perSecond), 0)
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
	if p.reads <= p.hung {
		p.cond.Broadcast()
	}
	p.mu.Unlock()
}

// setHung updates the number of hung reads.
func (p *pacer) setHung(reads int) {
	p.mu.Lock()
	if p.hung != reads {
		p.hung = reads
		p.cond.Broadcast()
	}
	p.mu.Unlock()
}

// beginWrite waits until a write of n bytes may start. It returns false after close.
func (p *pacer) beginWrite(n int64) bool {
	p.mu.Lock()
	counted := false
	for !p.closed && !p.canWriteLocked(n) {
		if p.reads > p.hung && !counted {
			counted = true
			p.held++
		}
		p.cond.Wait()
	}

	if p.closed {
		p.mu.Unlock()
		return false
	}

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

func (p *pacer) canWriteLocked(n int64) bool {
	if p.writes == 0 {
		return true
	}

	depth := p.depth
	if p.reads > p.hung {
		depth /= contendedShare
	}
	return p.writes < depth && p.bytes+n <= int64(depth)*bytesPerWrite
}

// chargeLocked charges n bytes to the rate limit and returns how long the write must wait for
// earlier writes' debt to clear.
func (p *pacer) chargeLocked(n int64) time.Duration {
	if p.perSecond <= 0 {
		return 0
	}
	_, wait := p.budget.TryToFulfill(0)
	p.budget.Adjust(-tokenbucket.Tokens(n))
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
