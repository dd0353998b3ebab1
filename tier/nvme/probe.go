package nvme

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/kvtier/kvtier/tier/storage"
)

// A speed probe reads a file of its own, because a disk that has been out of use may hold no pages. Its
// reads start small and stop early, so that it adds little to the load of a slow disk.
const (
	speedProbeBytes      = 8 << 20
	firstSpeedProbeBytes = 64 << 10
	speedProbeTime       = 200 * time.Millisecond
)

// Probe implements storage.Durable.
func (t *Tier) Probe(ctx context.Context) (bytes int64, took time.Duration) {
	type result struct {
		bytes int64
		took  time.Duration
	}

	// The I/O runs on a worker, so that it can be abandoned if the disk hangs.
	done := make(chan result, 1)
	t.mu.Lock()
	if t.state == storage.Closed {
		t.mu.Unlock()
		return 0, 0
	}
	t.workers.Go(func() {
		var r result
		r.bytes, r.took = t.timeReads()
		done <- r
	})
	t.mu.Unlock()

	select {
	case r := <-done:
		return r.bytes, r.took
	case <-ctx.Done():
	case <-t.closing:
	}
	return 0, 0
}

// timeReads reads the probe file repeatedly, and returns the bytes read and the time that took.
func (t *Tier) timeReads() (bytes int64, took time.Duration) {
	buffer := t.bounceBuffers.get()
	defer t.bounceBuffers.put(buffer)

	f, err := t.openSpeedProbe(buffer)
	if err != nil {
		t.log.Debug("cannot measure the speed of the disk", "error", err)
		return 0, 0
	}
	defer f.Close() //nolint:errcheck // nothing to flush

	start := time.Now()
	for n := firstSpeedProbeBytes; bytes < speedProbeBytes && time.Since(start) < speedProbeTime; {
		if f.ReadAt([][]byte{buffer[:n]}, 0) != nil {
			break
		}
		bytes += int64(n)
		n = min(2*n, len(buffer))
	}
	return bytes, time.Since(start)
}

// openSpeedProbe opens the probe file. The first call writes it, using buffer.
func (t *Tier) openSpeedProbe(buffer []byte) (file, error) {
	if t.hasSpeedProbe.Load() {
		return t.vol.Open(speedProbeName)
	}

	f, err := t.vol.Create(speedProbeName, int64(len(buffer)))
	if err != nil {
		return nil, err
	}

	// The buffer may hold a page, which must not be copied. Zeros might be compressed away.
	_, _ = rand.NewChaCha8([32]byte{}).Read(buffer) // never fails
	if err := f.WriteAt([][]byte{buffer}, 0); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	t.hasSpeedProbe.Store(true)
	return f, nil
}
