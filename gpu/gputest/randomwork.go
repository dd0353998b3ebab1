package gputest

import (
	"bytes"
	"encoding/binary"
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
	w := &randomWork{env: e, r: newRand(seed, 1), h: e.registerHost(regionBytes)}
	for range 3 {
		w.streams = append(w.streams, e.newStream())
	}

	for range n {
		w.step()
	}

	for len(w.regions) > 0 {
		w.drop(0)
	}

	for _, s := range w.streams {
		e.sync(s)
	}
	e.closeAll(w.streams...)
	e.free(w.h)
}

const regionBytes = 8192

// region is an allocation with its expected contents and its last use.
type region struct {
	gpu.Mem
	model  []byte
	stream int
	fence  gpu.Fence
}

type randomWork struct {
	*env
	r       *rand.Rand
	h       host
	streams []gpu.Stream
	regions []*region
}

func (w *randomWork) step() {
	w.Helper()
	if len(w.regions) == 0 || (w.r.IntN(20) == 0 && len(w.regions) < 12) {
		w.add()
		return
	}

	i := w.r.IntN(len(w.regions))
	s := w.r.IntN(len(w.streams))
	a := w.regions[i]
	switch w.r.IntN(12) {
	case 0:
		w.drop(i)
	case 1:
		w.read(a, s)
	case 2, 3, 4:
		w.order(s, a)
		off := w.r.IntN(regionBytes)
		n := 1 + w.r.IntN(regionBytes-off)
		v := byte(w.r.Uint32())
		w.must(w.streams[s].Fill(a.Addr()+gpu.Addr(off), int64(n), v))
		copy(a.model[off:], bytes.Repeat([]byte{v}, n))
		w.used(s, a)
	case 5:
		w.order(s, a)
		v := w.r.Uint64() & gpu.MaxSlotValue
		w.must(w.streams[s].Signal(a.Addr()+64, v))
		binary.LittleEndian.PutUint64(a.model[64:], v)
		w.must(w.streams[s].Await(a.Addr()+64, v))
		w.used(s, a)
	default:
		b := w.regions[w.r.IntN(len(w.regions))]
		if a != b {
			w.order(s, a)
			w.order(s, b)
			w.copy(s, a, b)
			w.used(s, a)
			w.used(s, b)
		}
	}
}

func (w *randomWork) add() {
	w.Helper()
	m := w.alloc(regionBytes, gpu.Use(w.r.IntN(3)))
	a := &region{Mem: m, model: make([]byte, regionBytes), stream: w.r.IntN(len(w.streams))}
	w.must(w.streams[a.stream].Fill(m.Addr(), regionBytes, 0))
	w.used(a.stream, a)
	w.regions = append(w.regions, a)
}

// order makes stream s wait for the last use of a.
func (w *randomWork) order(s int, a *region) {
	w.Helper()
	if a.stream != s {
		w.must(w.streams[s].Wait(a.fence))
	}
}

func (w *randomWork) used(s int, a *region) {
	w.Helper()
	f, err := w.streams[s].Record()
	w.must(err)
	a.stream = s
	a.fence = f
}

// copy copies random pieces of a to b. They are often equal-sized and aligned, like pages.
func (w *randomWork) copy(s int, a, b *region) {
	w.Helper()
	var batch []gpu.Copy
	at := w.r.IntN(64) * 16
	for range 1 + w.r.IntN(8) {
		n := 16 * (1 + w.r.IntN(16))
		if w.r.IntN(4) == 0 {
			n = 1 + w.r.IntN(500)
		}

		from := w.r.IntN(regionBytes - n)
		if from%2 == 0 {
			from &^= 15
		}
		if at+n > regionBytes {
			break
		}

		batch = append(batch, gpu.Copy{Dst: b.Addr() + gpu.Addr(at), Src: a.Addr() + gpu.Addr(from), Bytes: int64(n)})
		copy(b.model[at:at+n], a.model[from:])
		at += n + w.r.IntN(3)*16
	}
	w.must(w.streams[s].Copy(batch))
}

func (w *randomWork) read(a *region, s int) {
	w.Helper()
	w.order(s, a)
	w.must(w.streams[s].Copy([]gpu.Copy{{Dst: w.h.Addr(), Src: a.Addr(), Bytes: regionBytes}}))
	w.sync(w.streams[s])
	if !bytes.Equal(w.h.b, a.model) {
		w.Fatal("device and model differ")
	}
	w.used(s, a)
}

func (w *randomWork) drop(i int) {
	w.Helper()
	a := w.regions[i]
	w.read(a, a.stream)
	w.free(a.Mem)
	w.regions = append(w.regions[:i], w.regions[i+1:]...)
}
