package main

import (
	"context"
	"errors"
	"math"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
)

// copyMethod holds the throughput of one copy method by page size. Use it to tune kernelPageBytes
// in gpu/cuda: the largest size at which "kernel" wins.
type copyMethod struct {
	Method string               `json:"by"` // "kernel", "batch" (one driver call) or "loop" (one call per page)
	Copies []bench.DeviceCopies `json:"copies"`
}

// measureCopyMethods benchmarks each method that the driver supports.
func measureCopyMethods(ctx context.Context, o options, hasBatchCopy bool) (all []copyMethod, err error) {
	for _, method := range []string{"kernel", "batch", "loop"} {
		if method == "batch" && !hasBatchCopy {
			continue
		}

		// Force the method with the size threshold: either no page uses the copy kernel, or all do.
		kernelPageBytes := int64(-1)
		if method == "kernel" {
			kernelPageBytes = math.MaxInt64
		}

		d, err := cuda.Open(cuda.Config{Library: o.library, Ordinal: o.ordinal, KernelPageBytes: kernelPageBytes})
		if err != nil {
			return all, err
		}

		// A batch of one copy always takes the driver's single-copy path.
		measured := d
		if method == "loop" {
			measured = unbatchedDevice{d}
		}

		r, err := bench.Device(ctx, bench.DeviceConfig{Device: measured, Bytes: o.copyBytes(), Rounds: 3})
		if err == nil {
			err = r.Err()
		}
		if err := errors.Join(err, d.Close()); err != nil {
			return all, err
		}
		all = append(all, copyMethod{method, r.Copies})
	}
	return all, nil
}

// unbatchedDevice wraps a device to submit one copy at a time.
type unbatchedDevice struct{ gpu.Device }

func (d unbatchedDevice) NewStream() (gpu.Stream, error) {
	s, err := d.Device.NewStream()
	return unbatchedStream{s}, err
}

type unbatchedStream struct{ gpu.Stream }

func (s unbatchedStream) Copy(batch []gpu.Copy) error {
	for i := range batch {
		if err := s.Stream.Copy(batch[i : i+1]); err != nil {
			return err
		}
	}
	return nil
}
