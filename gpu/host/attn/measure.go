package attn

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvtier/kvtier/gpu"
)

// MeasureConfig configures Measure. The shape is fixed: 4096 tokens, 32 query heads, 8 KV heads of
// dimension 128, and 64-token NHD pages in random order.
type MeasureConfig struct {
	Type    gpu.DType
	Threads int
	// MemoryBytes is the pool size. It should be several times the last-level cache.
	MemoryBytes int64
	// Rounds is how often the pool is read and decoded. Each round is timed in pieces of one
	// sequence per thread, and each piece keeps its best time, which filters out interference from
	// other processes.
	Rounds int
}

// MeasureResult is the result of Measure.
type MeasureResult struct {
	Type               gpu.DType
	ISA                ISA
	Threads            int
	Sequences          int
	MemoryBytes        int64         // actual size of the pool
	BytesPerSecond     float64       // K and V bytes read by attention
	ReadBytesPerSecond float64       // baseline: a sequential read with the same threads
	Ratio              float64       // BytesPerSecond / ReadBytesPerSecond
	RelErr             float64       // error of one sequence against float64
	PerSequence        time.Duration // decodeTimes time of one sequence by one thread
}

const (
	measureTokens     = 4096
	measureQHeads     = 32
	measureKVHeads    = 8
	measureDim        = 128
	measurePageTokens = 64
)

// Measure compares decode attention with the bandwidth of the memory it reads. It allocates
// cfg.MemoryBytes and ends early with ctx.
func Measure(ctx context.Context, cfg MeasureConfig) (MeasureResult, error) {
	layout := gpu.NHD(cfg.Type, measurePageTokens, measureKVHeads, measureDim)
	if err := layout.Validate(); err != nil {
		return MeasureResult{}, fmt.Errorf("measure attention: %w", err)
	}

	pagesPerSequence := measureTokens / measurePageTokens

	// Round up to a multiple of the thread count, so that every timed piece has one sequence per
	// thread.
	sequences := int(max(1, cfg.MemoryBytes/(int64(pagesPerSequence)*layout.PageStride)))
	sequences = (sequences + cfg.Threads - 1) / cfg.Threads * cfg.Threads
	rng := rand.New(rand.NewPCG(1, uint64(cfg.Type)))
	launch := &gpu.Attention{
		Layout:   layout,
		QHeads:   measureQHeads,
		QType:    cfg.Type,
		Pages:    sequences * pagesPerSequence,
		MaxPages: pagesPerSequence,
		Splits:   1,
		SeqLens:  make([]int32, sequences),
		Table:    make([]int32, 0, sequences*pagesPerSequence),
	}

	for _, page := range rng.Perm(launch.Pages) {
		launch.Table = append(launch.Table, int32(page))
	}

	for seq := range launch.SeqLens {
		launch.SeqLens[seq] = measureTokens
	}

	pool := make([]byte, layout.PoolBytes(launch.Pages))
	q := make([]byte, launch.QBytes())
	out := make([]byte, launch.OutBytes())
	fillRandom(rng, cfg.Type, q)
	fillRandom(rng, cfg.Type, pool)

	// Alternate between the baseline and the kernel, so that both see the same machine load.
	res := MeasureResult{
		Type:        cfg.Type,
		ISA:         Supported()[0],
		Threads:     cfg.Threads,
		Sequences:   sequences,
		MemoryBytes: int64(len(pool)),
	}
	readTimes := make(bestTimes, sequences/cfg.Threads)
	decodeTimes := make(bestTimes, sequences/cfg.Threads)
	for range cfg.Rounds {
		if err := ctx.Err(); err != nil {
			return MeasureResult{}, fmt.Errorf("measure attention: %w", err)
		}

		readTimes.measure(func(i int) {
			bytes := len(pool) / len(readTimes)
			readInParallel(res.ISA, pool[i*bytes:][:bytes], cfg.Threads)
		})

		decodeTimes.measure(func(i int) {
			batch, seq := *launch, i*cfg.Threads
			batch.SeqLens = launch.SeqLens[seq:][:cfg.Threads]
			batch.Table = launch.Table[seq*pagesPerSequence:][:cfg.Threads*pagesPerSequence]
			Decoder{res.ISA, cfg.Threads}.Decode(&batch, q[seq*len(q)/sequences:], pool, out[seq*len(out)/sequences:])
		})
	}

	res.BytesPerSecond = float64(launch.KVBytes()) / decodeTimes.total().Seconds()
	res.ReadBytesPerSecond = float64(len(pool)) / readTimes.total().Seconds()
	res.Ratio = res.BytesPerSecond / res.ReadBytesPerSecond
	res.PerSequence = decodeTimes.total() / time.Duration(len(decodeTimes))

	// The float64 reference is slow, so only the first sequence is checked.
	firstSequence := *launch
	firstSequence.SeqLens = launch.SeqLens[:1]
	firstSequence.Table = launch.Table[:launch.MaxPages]
	res.RelErr = gpu.RelativeError(out[:firstSequence.OutBytes()], firstSequence.Reference(q, pool))
	return res, nil
}

// bestTimes holds the best time of each piece of a workload.
type bestTimes []time.Duration

// measure runs work for each piece and keeps the piece's best time so far.
func (p bestTimes) measure(work func(i int)) {
	for i := range p {
		start := time.Now()
		work(i)
		if took := time.Since(start); p[i] == 0 || took < p[i] {
			p[i] = took
		}
	}
}

// total returns the sum of the best times.
func (p bestTimes) total() (sum time.Duration) {
	for _, d := range p {
		sum += d
	}
	return sum
}

// sink keeps the compiler from dropping reads.
var sink struct {
	sync.Mutex
	or uint64
}

// readInParallel reads b sequentially, divided among the given number of goroutines.
func readInParallel(isa ISA, b []byte, threads int) {
	var wg sync.WaitGroup
	bytesPerThread := len(b) / threads &^ 511
	for i := range threads {
		wg.Go(func() {
			or := readAll(isa, b[i*bytesPerThread:][:bytesPerThread])
			sink.Lock()
			sink.or |= or
			sink.Unlock()
		})
	}
	wg.Wait()
}

// fillRandom repeats a table of 2^16+1 normally distributed values. The odd length keeps pages
// distinct.
func fillRandom(r *rand.Rand, t gpu.DType, b []byte) {
	table := make([]byte, (1<<16+1)*t.Size())
	for i := 0; i < len(table); i += t.Size() {
		t.Store(table[i:], float32(r.NormFloat64()))
	}
	for len(b) > 0 {
		b = b[copy(b, table):]
	}
}
