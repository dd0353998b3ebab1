// Command gpucheck tests and benchmarks one CUDA device. "make gpu-check" packages it as two
// parts of run.sh. It prints a JSON report and exits with 1 on any failure.
package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	"github.com/kvtier/kvtier/paging"
)

// result is the JSON report. A failed step adds to Errors without stopping later steps.
type result struct {
	Probe        cuda.Report         `json:"probe"`
	Device       gpu.Info            `json:"device"`
	OpenMS       float64             `json:"open_ms"` // context creation
	Copies       *bench.DeviceReport `json:"copies,omitempty"`
	Attention    []attentionResult   `json:"attention,omitempty"`
	CrossProcess string              `json:"foreign_reader,omitempty"` // "ok" if another process can read a pool
	Torch        json.RawMessage     `json:"torch,omitempty"`
	Conformance  string              `json:"conformance"` // "ok", or what went wrong
	Errors       []string            `json:"errors"`
	Seconds      float64             `json:"seconds"`
}

// recordFailure adds err to the report, unless it is nil.
func (r *result) recordFailure(what string, err error) {
	if err != nil {
		r.Errors = append(r.Errors, what+": "+err.Error())
	}
}

// attentionResult is the result of one decode benchmark.
type attentionResult struct {
	Type           string  `json:"type"`
	Batch          int     `json:"batch"`
	Tokens         int     `json:"tokens"`
	KVBytes        int64   `json:"kv_bytes"`
	FirstMS        float64 `json:"first_ms"` // includes JIT compilation
	MS             float64 `json:"ms"`       // the best of several
	BytesPerSecond float64 `json:"bytes_per_s"`
	RelErr         float64 `json:"relerr"` // error against float64 on a small input of the same shape
}

// maxRelErr allows for the GPU's approximate exponentials.
const maxRelErr = 1e-4

// runTimeout bounds all checks together.
const runTimeout = 270 * time.Second

// options holds the command-line settings.
type options struct {
	library   string
	ordinal   int
	attention bool   // check the attention kernels, and nothing else
	scale     int64  // divisor for all workload sizes
	dir       string // directory of this program and its helper files
}

// copyBytes returns the bytes per copy round, a multiple of the largest page size.
func (o options) copyBytes() int64 { return (512 << 20) / o.scale &^ (2<<20 - 1) }

func main() {
	var o options
	flag.StringVar(&o.library, "library", "", "path of the CUDA driver library (default: libcuda.so.1)")
	flag.IntVar(&o.ordinal, "device", 0, "CUDA device ordinal")
	flag.Int64Var(&o.scale, "scale", 1, "divide all workload sizes by this factor")
	flag.BoolVar(&o.attention, "attention", false, "check the attention kernels instead of what a node uses")
	isReader := flag.Bool("reader", false, "run as the child process that imports a pool (internal)")
	flag.Parse()

	// checkCrossProcess runs this program again as its child.
	if *isReader {
		if err := runReader(o); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}

	if self, err := os.Executable(); err == nil {
		o.dir = filepath.Dir(self)
	}

	ctx, cancel := context.WithTimeout(context.Background(), runTimeout)
	r := run(ctx, o)
	cancel()

	// Print the report even if checks failed, because it lists the errors.
	out, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}

	fmt.Println(string(out))
	if len(r.Errors) > 0 {
		os.Exit(1)
	}
}

// run runs the selected checks and collects the results.
func run(ctx context.Context, opts options) *result {
	start := time.Now()
	report := &result{Errors: []string{}}
	defer func() { report.Seconds = time.Since(start).Seconds() }()

	var err error
	report.Probe, err = cuda.Probe(opts.library)
	report.recordFailure("probe", err)

	// Every later check needs a device, so this is the only failure that ends the run.
	openStart := time.Now()
	device, err := cuda.Open(cuda.Config{Library: opts.library, Ordinal: opts.ordinal})
	if err != nil {
		report.recordFailure("open", err)
		return report
	}

	report.OpenMS = toMillis(time.Since(openStart))
	report.Device = device.Info()

	// The kernels get a process of their own, because a fault in one fails every later call.
	if opts.attention {
		checkAttention(ctx, device, opts, report)
	} else {
		checkMemory(ctx, device, opts, report)
	}
	report.recordFailure("close", device.Close())

	// The conformance suite runs in its own process, which opens the device itself.
	err = runConformance(ctx, opts)
	report.Conformance = okOrError(err)
	report.recordFailure("conformance", err)
	return report
}

// checkMemory checks what a node does with a device: copies, and pools that other processes read.
func checkMemory(ctx context.Context, device gpu.Device, opts options, report *result) {
	var err error
	report.Copies, err = bench.Device(ctx, bench.DeviceConfig{Device: device, Bytes: opts.copyBytes(), Rounds: 5})
	if err == nil {
		err = report.Copies.Err()
	}
	report.recordFailure("copies", err)

	err = checkCrossProcess(ctx, device, opts)
	report.CrossProcess = okOrError(err)
	report.recordFailure("cross-process read", err)
}

// checkAttention checks and times the attention kernels, which a node never launches.
func checkAttention(ctx context.Context, device gpu.Device, opts options, report *result) {
	for _, dtype := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		attention, err := measureAttention(ctx, device, dtype, opts.scale)
		if err == nil {
			report.Attention = append(report.Attention, *attention)

			// The comparison is negated so that NaN also fails.
			if !(attention.RelErr <= maxRelErr) {
				err = fmt.Errorf("relative error %g exceeds %g", attention.RelErr, maxRelErr)
			}
		}
		report.recordFailure("attention "+dtype.String(), err)
	}

	var err error
	report.Torch, err = compareWithTorch(ctx, device, opts)
	report.recordFailure("torch", err)
}

// okOrError returns "ok", or the text of err.
func okOrError(err error) string {
	if err != nil {
		return err.Error()
	}
	return "ok"
}

func toMillis(d time.Duration) float64 { return float64(d.Microseconds()) / 1e3 }

// decodeCase is an attention launch with its device resources.
type decodeCase struct {
	gpu.Attention
	mem    gpu.Mem
	stream gpu.Stream
	q      []byte // host copy of the query
}

const pageTokens = 64

// Size of the input whose output is compared with a float64 reference.
const accuracyBatch, accuracyTokens = 2, 300

// newDecodeCase uploads random inputs for batch sequences of the given length. It also returns a
// host copy of the page pool.
func newDecodeCase(
	ctx context.Context,
	d gpu.Device,
	t gpu.DType,
	batch, tokens int,
) (_ *decodeCase, pool []byte, err error) {
	const kvHeads, headDim = 8, 128
	layout := gpu.NHD(t, pageTokens, kvHeads, headDim)
	pagesPerSequence := (tokens + pageTokens - 1) / pageTokens
	c := &decodeCase{Attention: gpu.Attention{
		Layout: layout, QHeads: 32, QType: t, Pages: batch * pagesPerSequence, MaxPages: pagesPerSequence,
	}}
	rng := rand.New(rand.NewPCG(1, uint64(t)))
	for range batch {
		c.SeqLens = append(c.SeqLens, int32(tokens))
	}

	for _, p := range rng.Perm(c.Pages) {
		c.Table = append(c.Table, int32(p))
	}

	// Fill the pool with shifted copies of one random table, which is fast and keeps pages
	// distinct.
	pool = make([]byte, layout.PoolBytes(c.Pages))
	table := make([]byte, 1<<16*t.Size())
	for i := 0; i < len(table); i += t.Size() {
		t.Store(table[i:], float32(rng.NormFloat64()))
	}

	for i := 0; i < len(pool); i += len(table) - 254*t.Size() {
		copy(pool[i:], table)
	}

	c.q = append([]byte(nil), table[:c.QBytes()]...)

	// Q, the output and the pool share one allocation, each aligned to 256 bytes.
	qOffset := int64(0)
	outOffset := (c.QBytes() + 255) &^ 255
	poolOffset := outOffset + (c.OutBytes()+255)&^255
	if c.mem, err = d.Alloc(poolOffset+int64(len(pool)), gpu.Pool); err != nil {
		return nil, nil, err
	}
	if c.stream, err = d.NewStream(); err != nil {
		return nil, nil, err
	}

	c.Q = c.mem.Addr() + gpu.Addr(qOffset)
	c.Out = c.mem.Addr() + gpu.Addr(outOffset)
	c.Pool = c.mem.Addr() + gpu.Addr(poolOffset)
	err = errors.Join(upload(ctx, d, c.stream, c.Q, c.q), upload(ctx, d, c.stream, c.Pool, pool))
	return c, pool, err
}

func (c *decodeCase) free() error { return errors.Join(c.mem.Free(), c.stream.Close()) }

// measureAttention times a large batch and checks the accuracy of a small one.
func measureAttention(ctx context.Context, d gpu.Device, t gpu.DType, scale int64) (_ *attentionResult, err error) {
	batch := 64
	tokens := int(max(256, 8192/scale))

	// FP32 elements are twice as large, so half the batch uses the same amount of memory.
	if t == gpu.FP32 {
		batch = 32
	}

	batch = int(max(2, int64(batch)/scale))
	c, _, err := newDecodeCase(ctx, d, t, batch, tokens)
	if err != nil {
		return nil, err
	}

	// The first launch also loads the kernel, so its time is reported separately.
	result := &attentionResult{Type: t.String(), Batch: batch, Tokens: tokens, KVBytes: c.KVBytes()}
	const launches = 12
	for i := range launches {
		start := time.Now()
		if err := errors.Join(c.stream.Launch(&c.Attention), gpu.Sync(ctx, c.stream)); err != nil {
			return nil, errors.Join(err, c.free())
		}
		elapsedMS := toMillis(time.Since(start))
		if i == 0 {
			result.FirstMS = elapsedMS
			result.MS = elapsedMS
		}
		result.MS = min(result.MS, elapsedMS)
	}

	result.BytesPerSecond = float64(result.KVBytes) / result.MS * 1e3
	if err := c.free(); err != nil {
		return nil, err
	}

	// The float64 reference is too slow for the large batch, so accuracy is checked on a small one.
	small, pool, err := newDecodeCase(ctx, d, t, accuracyBatch, accuracyTokens)
	if err != nil {
		return nil, err
	}

	got := make([]byte, small.OutBytes())
	err = errors.Join(small.stream.Launch(&small.Attention), download(ctx, d, small.stream, small.Out, got))
	result.RelErr = gpu.RelativeError(got, small.Reference(small.q, pool))
	return result, errors.Join(err, small.free())
}

// checkCrossProcess has a child process import a pool and checksum it.
func checkCrossProcess(ctx context.Context, d gpu.Device, o options) error {
	bytes := max(int64(2<<20), d.Info().GranuleBytes)
	pool, err := d.Alloc(bytes, gpu.Pool)
	if err != nil {
		return err
	}

	s, err := d.NewStream()
	if err != nil {
		return errors.Join(err, pool.Free())
	}

	content := make([]byte, pool.Size())
	rng := rand.New(rand.NewPCG(9, 9))
	for i := 0; i < len(content); i += 8 {
		binary.LittleEndian.PutUint64(content[i:], rng.Uint64())
	}

	// The child inherits the exported descriptor, and prints the checksum of the bytes that it
	// sees.
	err = upload(ctx, d, s, pool.Addr(), content)
	if err == nil {
		err = withExport(pool, func(f *os.File) error {
			cmd := exec.CommandContext(ctx, os.Args[0], "-reader", "-library", o.library, "-device",
				fmt.Sprint(o.ordinal))
			cmd.Env = append(os.Environ(), fmt.Sprintf("CHECK_BYTES=%d", pool.Size()))
			cmd.ExtraFiles = []*os.File{f}
			out, err := cmd.CombinedOutput()
			if err != nil {
				return fmt.Errorf("%w: %s", err, out)
			}

			if want := fmt.Sprintf("%016x", paging.Checksum(content)); strings.TrimSpace(string(out)) != want {
				return fmt.Errorf("the child read checksum %s, want %s", strings.TrimSpace(string(out)), want)
			}
			return nil
		})
	}
	return errors.Join(err, pool.Free(), s.Close())
}

// withExport calls fn with a descriptor that exports m, and then closes it.
func withExport(m gpu.Mem, fn func(f *os.File) error) error {
	f, err := m.Export()
	if err != nil {
		return err
	}
	return errors.Join(fn(f), f.Close())
}

// runReader is the child of checkCrossProcess. Descriptor 3 is the pool.
func runReader(o options) error {
	var bytes int64
	if _, err := fmt.Sscan(os.Getenv("CHECK_BYTES"), &bytes); err != nil {
		return err
	}

	d, err := cuda.Open(cuda.Config{Library: o.library, Ordinal: o.ordinal})
	if err != nil {
		return err
	}

	pool, err := d.Import(os.NewFile(3, "pool"), bytes)
	if err != nil {
		return err
	}

	s, err := d.NewStream()
	if err != nil {
		return err
	}

	b := make([]byte, bytes)
	if err := download(context.Background(), d, s, pool.Addr(), b); err != nil {
		return err
	}
	fmt.Printf("%016x\n", paging.Checksum(b))
	return errors.Join(pool.Free(), s.Close(), d.Close())
}

// attentionTests matches the tests of the conformance suite that launch our kernels.
const attentionTests = "^TestRealDevice$/^Attention"

// runConformance runs the device conformance suite against this driver.
func runConformance(ctx context.Context, o options) error {
	suite := filepath.Join(o.dir, "conformance.test")
	if _, err := os.Stat(suite); err != nil {
		return fmt.Errorf("not run: %w", err)
	}

	selection := []string{"-test.run", "^TestRealDevice$", "-test.skip", attentionTests}
	if o.attention {
		selection = []string{"-test.run", attentionTests}
	}

	cmd := exec.CommandContext(ctx, suite, append(selection, "-test.timeout", "4m")...)
	cmd.Env = append(os.Environ(), "KVTIER_TEST_STUB=none", "KVTIER_GPU="+fmt.Sprint(o.ordinal),
		"KVTIER_CUDA_LIBRARY="+o.library)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %.4000s", err, out)
	}
	return nil
}
