package attn

import (
	"encoding/binary"
	"math"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

// Decoder runs attention with one ISA on up to Workers goroutines.
type Decoder struct {
	ISA     ISA
	Workers int // at least 1
}

// Decode computes a and returns when out is complete. q, pool and out are the memory at a.Q, a.Pool
// and a.Out. a must be valid, and pool must cover a.Spans.
func (d Decoder) Decode(a *gpu.Attention, q, pool, out []byte) {
	// Workers take units from a shared counter. A sequence with a single unit is finished at once.
	// The results of a split sequence are cloned, because the worker reuses its state.
	units, first := d.splitIntoUnits(a)
	partials := make([]*partialResult, len(units))
	var next atomic.Int64
	var wg sync.WaitGroup
	for range min(d.Workers, len(units)) {
		wg.Go(func() {
			w := newWorker(d.ISA, a, q, pool)
			defer w.release()

			for {
				i := int(next.Add(1)) - 1
				if i >= len(units) {
					return
				}
				u := units[i]
				p := w.attend(u.seq, u.from, u.to)
				if first[u.seq+1]-first[u.seq] == 1 {
					w.writeOutput(u.seq, []*partialResult{p}, out)
				} else {
					partials[i] = p.clone()
				}
			}
		})
	}

	wg.Wait()

	// Combine the sequences that were split.
	var w *worker
	for seq := range a.Batch() {
		if n := first[seq+1] - first[seq]; n > 1 {
			if w == nil {
				w = newWorker(d.ISA, a, q, pool)
				defer w.release()
			}
			w.writeOutput(seq, partials[first[seq]:first[seq+1]], out)
		}
	}
}

const (
	minSplitTokens = 256  // shorter splits cost more to combine than they save
	maxSplitTokens = 4096 // limits float32 error (1.2e-6, against 3.2e-6 at 32,768)
)

// workUnit is one split (token range) of a sequence.
type workUnit struct{ seq, from, to int }

// splitIntoUnits divides each sequence into a.Splits units or, by default, enough to occupy all
// workers and stay within maxSplitTokens. Sequence i has units[first[i]:first[i+1]].
func (d Decoder) splitIntoUnits(a *gpu.Attention) (units []workUnit, first []int) {
	first = make([]int, a.Batch()+1)
	for seq := range a.Batch() {
		start := a.Start(seq)
		end := int(a.SeqLens[seq])
		n := a.Splits
		if n == 0 {
			splitsToFillWorkers := (2*d.Workers + a.Batch() - 1) / a.Batch()
			if a.Batch() >= 2*d.Workers {
				splitsToFillWorkers = 1
			}
			minSplits := (end - start + maxSplitTokens - 1) / maxSplitTokens
			maxSplits := max(1, (end-start)/minSplitTokens)
			n = min(max(splitsToFillWorkers, minSplits), maxSplits, gpu.MaxSplits)
		}

		for i := range n {
			from, to := splitRange(start, end, i, n)
			units = append(units, workUnit{seq, from, to})
		}
		first[seq+1] = len(units)
	}
	return units, first
}

// splitRange returns split i of n of the token range, aligned to block boundaries.
func splitRange(start, end, i, n int) (from, to int) {
	size := (end - start + n - 1) / n
	size = (size + blockTokens - 1) / blockTokens * blockTokens
	from = min(end, (start+i*size+blockTokens-1)/blockTokens*blockTokens)
	to = min(end, (start+(i+1)*size+blockTokens-1)/blockTokens*blockTokens)
	if i == 0 {
		from = start
	}
	if i == n-1 {
		to = end
	}
	return from, to
}

// partialResult is the softmax state of all heads for one split (token range) of a sequence.
type partialResult struct {
	states []float32
}

func (p *partialResult) clone() *partialResult {
	return &partialResult{append([]float32(nil), p.states...)}
}

// worker computes work units on one goroutine, and holds the buffers for that.
type worker struct {
	a              *gpu.Attention
	q, pool        []byte
	kernel         func([]block)
	laneOrder      laneOrder
	lanes          int // lanes of softmax state per head
	bias           *[blockTokens + 1][64]float32
	groups         int        // kernel calls needed for the query heads of one KV head
	blocks         []block    // one for each call of a token block
	floats         *[]float32 // backs query and sum
	query          []float32
	sum            partialResult
	padded         []byte // zero-padded copy of a partial block
	prefetch       prefetchPlan
	capIn, capLog2 float32
}

// bufferPool recycles worker memory (*[]float32). Clearing fresh, uncached memory would be a
// noticeable part of a short launch.
var bufferPool sync.Pool

// newWorker returns a worker for launch a. The caller must release it.
func newWorker(isa ISA, a *gpu.Attention, q, pool []byte) *worker {
	w := &worker{
		a:         a,
		q:         q,
		pool:      pool,
		kernel:    blocksFunc(isa, a.Type),
		laneOrder: laneOrderOf(isa, a.Type),
		lanes:     4,
		bias:      &bias4,
	}

	// Each token block takes one kernel call per KV head and group of query heads. The queries and
	// softmax states of all those calls share one recycled buffer.
	w.groups = (a.QHeads/a.KVHeads + groupHeads - 1) / groupHeads
	calls := a.KVHeads * w.groups
	w.blocks = make([]block, calls)
	query := calls * groupHeads * a.HeadDim
	states := calls * stateFloats(a.ValueDim) // both whole cache lines
	w.floats, _ = bufferPool.Get().(*[]float32)
	if w.floats == nil || len(*w.floats) < query+states {
		b := alignedFloats(query + states)
		w.floats = &b
	}

	w.query, w.sum.states = (*w.floats)[:query], (*w.floats)[query:][:states]
	w.prefetch = newPrefetchPlan(&a.Layout, 1)

	// The AVX2 kernel keeps two lanes of softmax state per head and prefetches in two streams.
	if isa == AVX2 {
		w.lanes = 2
		w.bias = &bias2
		w.prefetch = newPrefetchPlan(&a.Layout, 2)
	}
	if a.SoftCap != 0 {
		w.capLog2 = a.SoftCap * math.Log2E
		w.capIn = 1 / w.capLog2
	}
	return w
}

// release recycles w's memory, which invalidates w and its partial.
func (w *worker) release() { bufferPool.Put(w.floats) }

// alignedFloats returns n zeros that start on a cache line.
func alignedFloats(n int) []float32 {
	b := make([]float32, n+16)
	skip := -uintptr(unsafe.Pointer(&b[0])) % 64 / 4
	return b[skip:][:n]
}

// attend attends to tokens from..to of sequence seq. The result is valid until the next run.
func (w *worker) attend(seq, from, to int) *partialResult {
	w.startSequence(seq)
	for p := w.locateBlock(seq, from, to); p.n > 0; {
		next := w.locateBlock(seq, p.token+p.n, to)
		w.processBlock(p, next)
		p = next
	}
	return &w.sum
}

// blockPos is a block of n tokens and the pool offsets of its K and V rows for head 0.
type blockPos struct {
	token, n int
	k, v     int64
}

// locateBlock returns the block at token t of sequence seq, truncated at to. n is 0 past the end.
func (w *worker) locateBlock(seq, t, to int) blockPos {
	p := blockPos{token: t, n: min(blockTokens-t%blockTokens, to-t)}
	if p.n > 0 {
		p.k, p.v = w.a.Row(w.a.Table[seq*w.a.MaxPages+t/w.a.Tokens], t%w.a.Tokens, 0)
	}
	return p
}

// startSequence converts the query to lane order and resets the softmax state.
func (w *worker) startSequence(seq int) {
	a := w.a
	clear(w.sum.states)
	clear(w.query)
	qHeadsPerKVHead := a.QHeads / a.KVHeads

	// The kernels use base-2 exponentials, so log2(e) is folded into the query's scale.
	scale := a.ScaleOrDefault() * math.Log2E
	row := make([]float32, a.HeadDim)
	queryLen := groupHeads * a.HeadDim
	stateLen := stateFloats(a.ValueDim)
	for i := range w.blocks {
		query := w.query[i*queryLen:][:queryLen]
		state := w.sum.states[i*stateLen:][:stateLen]
		for m := range 16 {
			state[stateM+m] = noScoreYet
		}

		// Call i handles one group of a KV head's query heads. If the group is not full, its
		// remaining queries stay zero.
		kvHead := i / w.groups
		first := i % w.groups * groupHeads
		for h := first; h < min(first+groupHeads, qHeadsPerKVHead); h++ {
			a.QType.LoadAll(row, w.q[(seq*a.QHeads+kvHead*qHeadsPerKVHead+h)*a.HeadDim*a.QType.Size():])
			for c := 0; c < len(row); c += chunkElems {
				w.laneOrder.toLanes(
					(*[chunkElems]float32)(query[c*groupHeads+(h-first)*chunkElems:]),
					(*[chunkElems]float32)(row[c:]),
					scale,
				)
			}
		}

		w.blocks[i] = block{q: unsafe.Pointer(&query[0]), stride: a.TokenStride, kChunks: int64(a.HeadDim / chunkElems),
			vChunks: int64(a.ValueDim / chunkElems), state: &state[0], capIn: w.capIn, cap: w.capLog2,
			secondStream: w.prefetch.secondStream, prefetchStep: 64 - 64*64/int64(a.HeadDim*a.Type.Size())}
	}
}

// prefetchPlan determines what to prefetch for each KV head. While the heads process a block's K
// rows they prefetch its V rows, and during V they prefetch the next block's K. Together they do so
// in address order, because the hardware prefetcher cannot follow one head's widely spaced rows.
type prefetchPlan struct {
	step        int64 // from one KV head to the next
	planar      bool  // K and V are separate planes; otherwise both are prefetched one block ahead
	valueOffset int64 // interleaved layouts: offset from K to V, or 0 for MLA

	secondStream int64 // offset from the first prefetch stream to the second
}

// newPrefetchPlan returns the plan for a kernel that prefetches in the given number of sequential
// streams.
func newPrefetchPlan(l *gpu.Layout, streams int64) prefetchPlan {
	rows := int64(blockTokens*l.HeadDim*l.Type.Size()) / streams
	value := l.VOffset - l.KOffset
	plan := prefetchPlan{step: rows, planar: value < 0 || value >= l.TokenStride}
	if !plan.planar && value > 0 { // K and V of a token side by side
		plan.step = 2 * rows
		plan.valueOffset = rows
	}

	plan.secondStream = plan.step * int64(l.KVHeads)

	// In head-major layouts, each head's rows are contiguous, and its streams divide those rows.
	if l.HeadStride >= l.TokenStride {
		plan.step, plan.secondStream = l.HeadStride, plan.step
	}
	return plan
}

// targets returns the offsets that a head prefetches during the K and V passes of block p. If
// nothing follows, they point at the current rows.
func (plan *prefetchPlan) targets(head int, p, next blockPos) (k, v int64) {
	k = p.k
	v = p.v
	at := int64(head) * plan.step
	if plan.planar {
		k = p.v + at
	}

	switch {
	case next.n == 0:
	case plan.planar:
		v = next.k + at
	default:
		k = next.k + at
		if plan.valueOffset > 0 {
			v = k + plan.valueOffset
		}
	}
	return k, v
}

// processBlock accumulates block p into all heads and prefetches next.
func (w *worker) processBlock(p, next blockPos) {
	// Set up one block for each KV head and group of query heads. One kernel call then runs them
	// all.
	base := unsafe.Pointer(unsafe.SliceData(w.pool))
	blocks := w.blocks
	for head := range w.a.KVHeads {
		offset := int64(head) * w.a.HeadStride
		rowsK := unsafe.Add(base, p.k+offset)
		rowsV := unsafe.Add(base, p.v+offset)
		k, v := w.prefetch.targets(head, p, next)
		nextK := uintptr(base) + uintptr(k)
		nextV := uintptr(base) + uintptr(v)
		for i := range w.groups {
			c := &blocks[i]
			c.k = rowsK
			c.v = rowsV
			c.nextK = nextK
			c.nextV = nextV
			c.bias = &w.bias[p.n]
			c.stride = w.a.TokenStride
			if p.n < blockTokens {
				w.padBlock(c, head, p.n)
			}

			// The first group prefetches for the whole head, so later groups point at the current
			// rows.
			nextK = uintptr(rowsK)
			nextV = uintptr(rowsV)
		}
		blocks = blocks[w.groups:]
	}
	w.kernel(w.blocks)
}

// padBlock points c at a zero-padded copy of its n rows, because the kernels always read 16.
func (w *worker) padBlock(c *block, head, n int) {
	a := w.a
	k := a.HeadDim * a.Type.Size()
	v := a.ValueDim * a.Type.Size()
	if w.padded == nil {
		w.padded = make([]byte, 2*blockTokens*k*a.KVHeads)
	}

	rows := w.padded[2*blockTokens*k*head:][:2*blockTokens*k]
	clear(rows)
	for i := range n {
		at := int64(i) * a.TokenStride
		copy(rows[i*k:], unsafe.Slice((*byte)(unsafe.Add(c.k, at)), k))
		copy(rows[(blockTokens+i)*k:], unsafe.Slice((*byte)(unsafe.Add(c.v, at)), v))
	}
	c.k, c.v, c.stride = unsafe.Pointer(&rows[0]), unsafe.Pointer(&rows[blockTokens*k]), int64(k)
	c.nextK, c.nextV = uintptr(c.k), uintptr(c.v)
}

// writeOutput combines the partial results of sequence seq and writes its output rows.
func (w *worker) writeOutput(seq int, partials []*partialResult, out []byte) {
	a := w.a
	qHeadsPerKVHead := a.QHeads / a.KVHeads
	stateLen := stateFloats(a.ValueDim)
	for head := range a.QHeads {
		i := head/qHeadsPerKVHead*w.groups + head%qHeadsPerKVHead/groupHeads
		h := head % qHeadsPerKVHead % groupHeads
		row := out[(seq*a.QHeads+head)*a.ValueDim*4:][:a.ValueDim*4]
		w.writeRow(row, partials, i*stateLen, h, a.SeqLens[seq] == 0)
	}
}

// writeRow merges and normalizes one query head, whose state starts at offset in each of partials.
func (w *worker) writeRow(row []byte, partials []*partialResult, offset, h int, empty bool) {
	if empty {
		clear(row)
		return
	}

	// Each split's weights are relative to its own maximum score. Rescale them to the overall
	// maximum, and divide by the total to complete the softmax.
	m := float32(math.Inf(-1))
	lanes := w.lanes
	for _, p := range partials {
		m = max(m, p.states[offset+stateM+lanes*h])
	}

	var weights [gpu.MaxSplits]float32
	var sum float32
	for i, p := range partials {
		s := p.states[offset:]
		weights[i] = exp2(s[stateM+lanes*h] - m)
		for _, l := range s[stateL+lanes*h:][:lanes] {
			sum += weights[i] * l
		}
	}

	for i := range partials {
		weights[i] /= sum
	}

	// The output is the weighted sum of the splits' accumulators, converted back from lane order.
	for c := 0; c < len(row)/4; c += chunkElems {
		var v [chunkElems]float32
		for i, p := range partials {
			acc := (*[chunkElems]float32)(p.states[offset+stateAcc+c*groupHeads+h*chunkElems:])
			w.laneOrder.addFromLanes(&v, acc, weights[i])
		}
		to := (*[4 * chunkElems]byte)(row[4*c:])
		for d := range chunkElems / 2 { // two elements per store
			pair := uint64(math.Float32bits(v[2*d])) | uint64(math.Float32bits(v[2*d+1]))<<32
			binary.LittleEndian.PutUint64(to[8*d:], pair)
		}
	}
}
