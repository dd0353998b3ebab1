package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	"github.com/kvtier/kvtier/gpu"
)

// compareWithTorch has a Python process map a pool and compare our attention output with PyTorch's.
func compareWithTorch(ctx context.Context, d gpu.Device, o options) (json.RawMessage, error) {
	// Run the kernel first, so that the exported memory holds both its inputs and its output.
	c, _, err := newDecodeCase(ctx, d, gpu.BF16, accuracyBatch, accuracyTokens)
	if err != nil {
		return nil, err
	}
	defer c.free() //nolint:errcheck // best-effort cleanup

	if err := errors.Join(c.stream.Launch(&c.Attention), gpu.Sync(ctx, c.stream)); err != nil {
		return nil, err
	}

	// Device addresses are only valid in this process, so the script gets offsets into the
	// allocation.
	layout, err := json.Marshal(map[string]any{
		"library":     o.library,
		"ordinal":     o.ordinal,
		"bytes":       c.mem.Size(),
		"q":           c.Q - c.mem.Addr(),
		"out":         c.Out - c.mem.Addr(),
		"pool":        c.Pool - c.mem.Addr(),
		"pages":       c.Pages,
		"page_tokens": pageTokens,
		"kv_heads":    c.KVHeads,
		"q_heads":     c.QHeads,
		"dim":         c.HeadDim,
		"tables":      [][]int32{c.Table[:c.MaxPages], c.Table[c.MaxPages:]},
		"lengths":     c.SeqLens,
	})
	if err != nil {
		return nil, err
	}

	var report json.RawMessage
	err = withExport(c.mem, func(f *os.File) error {
		cmd := exec.CommandContext(ctx, "python3", filepath.Join(o.dir, "consumer.py"), string(layout))
		cmd.ExtraFiles = []*os.File{f}
		var stderr bytes.Buffer
		cmd.Stderr = &stderr
		out, err := cmd.Output()
		if err != nil {
			return fmt.Errorf("%w: %.2000s", err, stderr.Bytes())
		}
		report = json.RawMessage(bytes.TrimSpace(out))
		return nil
	})
	return report, err
}

// upload copies b to the device address dst and waits for the copy.
func upload(ctx context.Context, d gpu.Device, s gpu.Stream, dst gpu.Addr, b []byte) error {
	return withPinnedMemory(d, len(b), func(registered gpu.Mem, mem []byte) error {
		copy(mem, b)
		return errors.Join(
			s.Copy([]gpu.Copy{{Dst: dst, Src: registered.Addr(), Bytes: int64(len(b))}}),
			gpu.Sync(ctx, s),
		)
	})
}

// download fills b from the device address src, after the work queued on s.
func download(ctx context.Context, d gpu.Device, s gpu.Stream, src gpu.Addr, b []byte) error {
	return withPinnedMemory(d, len(b), func(registered gpu.Mem, mem []byte) error {
		err := errors.Join(
			s.Copy([]gpu.Copy{{Dst: registered.Addr(), Src: src, Bytes: int64(len(b))}}),
			gpu.Sync(ctx, s),
		)
		copy(b, mem)
		return err
	})
}

// withPinnedMemory calls fn with at least n bytes of host memory that is registered with d.
func withPinnedMemory(d gpu.Device, n int, fn func(registered gpu.Mem, mem []byte) error) error {
	mem, err := syscall.Mmap(-1, 0, (n+4095)/4096*4096, syscall.PROT_READ|syscall.PROT_WRITE,
		syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		return err
	}

	registered, err := d.Register(mem)
	if err != nil {
		return errors.Join(err, syscall.Munmap(mem))
	}
	return errors.Join(fn(registered, mem), registered.Free(), syscall.Munmap(mem))
}
