package gputest

import (
	"bytes"
	"math/rand/v2"

	"github.com/kvtier/kvtier/gpu"
)

// testRandomWork runs random, correctly fenced operations on three streams and compares the result
// with a sequential model.
func testRandomWork(e *env) {
	defer e.closeDevice()

	n := e.Operations
	if n == 0 {
		n = 2000
	}

	seed := rand.Uint64()
	e.Logf("seed %d", seed)
	w := &randomWork{env: e, rng: newRand(seed, 1), readback: e.registerHost(regionBytes)}
	for range 3 {
		w.streams = append(w.streams, e.newStream())
	}

	for range n {
		w.step()
	}

	// Freeing a region verifies it, so every region is compared with the model at least once.
	for len(w.regions) > 0 {
		w.freeRegion(0)
	}

	for _, stream := range w.streams {
		e.sync(stream)
	}
	e.closeStreams(w.streams...)
	e.free(w.readback)
}

const regionBytes = 8192

// region is an allocation with its expected contents and its last use.
type region struct {
	gpu.Mem
	model  []byte
	stream int       // index of the stream that used it last
	fence  gpu.Fence // completes after that use
}

// randomWork applies random operations to device memory and to a model of it. Its methods identify
// a stream by its index in streams.
type randomWork struct {
	*env
	rng      *rand.Rand
	readback hostMemory // receives a region for comparison with its model
	streams  []gpu.Stream
	regions  []*region
}

// step runs one random operation: it adds, frees, verifies, fills or copies a region.
func (w *randomWork) step() {
	w.Helper()
	if len(w.regions) == 0 || (w.rng.IntN(20) == 0 && len(w.regions) < 12) {
		w.addRegion()
		return
	}

	// Apply each operation to the device and to the model. The test first waits for the region's
	// last use, so the device must produce the same result as the sequential model.
	i := w.rng.IntN(len(w.regions))
	stream := w.rng.IntN(len(w.streams))
	reg := w.regions[i]
	switch w.rng.IntN(12) {
	case 0:
		w.freeRegion(i)
	case 1:
		w.verifyRegion(reg, stream)
	case 2, 3, 4:
		w.waitForLastUse(stream, reg)
		off := w.rng.IntN(regionBytes)
		n := 1 + w.rng.IntN(regionBytes-off)
		v := byte(w.rng.Uint32())
		w.must(w.streams[stream].Fill(reg.Addr()+gpu.Addr(off), int64(n), v))
		copy(reg.model[off:], bytes.Repeat([]byte{v}, n))
		w.recordUse(stream, reg)
	default:
		dst := w.regions[w.rng.IntN(len(w.regions))]
		if reg != dst {
			w.waitForLastUse(stream, reg)
			w.waitForLastUse(stream, dst)
			w.copyPieces(stream, reg, dst)
			w.recordUse(stream, reg)
			w.recordUse(stream, dst)
		}
	}
}

// addRegion allocates a zeroed region.
func (w *randomWork) addRegion() {
	w.Helper()
	m := w.alloc(regionBytes, gpu.AllocKind(w.rng.IntN(2)))
	reg := &region{Mem: m, model: make([]byte, regionBytes), stream: w.rng.IntN(len(w.streams))}
	w.must(w.streams[reg.stream].Fill(m.Addr(), regionBytes, 0))
	w.recordUse(reg.stream, reg)
	w.regions = append(w.regions, reg)
}

// waitForLastUse waits for the last use of reg, unless that is on the given stream.
func (w *randomWork) waitForLastUse(stream int, reg *region) {
	w.Helper()
	if reg.stream != stream {
		w.must(reg.fence.Wait(w.Context()))
	}
}

// recordUse records that the work queued so far on a stream is the last use of reg.
func (w *randomWork) recordUse(stream int, reg *region) {
	w.Helper()
	f, err := w.streams[stream].Record()
	w.must(err)
	reg.stream = stream
	reg.fence = f
}

// copyPieces copies random pieces of src to dst. They are often equal-sized and aligned, like pages.
func (w *randomWork) copyPieces(stream int, src, dst *region) {
	w.Helper()
	var batch []gpu.Copy

	// The destination offset only advances, because the copies of one batch must not overlap.
	to := w.rng.IntN(64) * 16
	for range 1 + w.rng.IntN(8) {
		n := 16 * (1 + w.rng.IntN(16))
		if w.rng.IntN(4) == 0 {
			n = 1 + w.rng.IntN(500)
		}

		from := w.rng.IntN(regionBytes - n)
		if from%2 == 0 {
			from &^= 15
		}
		if to+n > regionBytes {
			break
		}

		batch = append(
			batch,
			gpu.Copy{Dst: dst.Addr() + gpu.Addr(to), Src: src.Addr() + gpu.Addr(from), Bytes: int64(n)},
		)
		copy(dst.model[to:to+n], src.model[from:])
		to += n + w.rng.IntN(2)*16
	}
	w.must(w.streams[stream].Copy(batch))
}

// verifyRegion downloads reg and compares it with its model.
func (w *randomWork) verifyRegion(reg *region, stream int) {
	w.Helper()
	w.waitForLastUse(stream, reg)
	w.must(w.streams[stream].Copy([]gpu.Copy{{Dst: w.readback.Addr(), Src: reg.Addr(), Bytes: regionBytes}}))
	w.sync(w.streams[stream])
	if !bytes.Equal(w.readback.b, reg.model) {
		w.Fatal("a region's contents differ from the model")
	}
	w.recordUse(stream, reg)
}

// freeRegion verifies and frees region i.
func (w *randomWork) freeRegion(i int) {
	w.Helper()
	reg := w.regions[i]
	w.verifyRegion(reg, reg.stream)
	w.free(reg.Mem)
	w.regions = append(w.regions[:i], w.regions[i+1:]...)
}
