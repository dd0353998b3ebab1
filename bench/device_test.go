package bench

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
)

func TestDeviceMeasuresEveryPageSize(t *testing.T) {
	d, err := host.Open(host.Config{MemoryBytes: 64 << 20})
	if err != nil {
		t.Fatal(err)
	}

	rep, err := Device(t.Context(), DeviceConfig{Device: d, Bytes: 8 << 20, Rounds: 1})
	if err := errors.Join(err, d.Close()); err != nil {
		t.Fatal(err)
	}
	if rep.Driver != "host" || len(rep.Copies) != len(devicePageSizes) || rep.Err() != nil {
		t.Errorf("got report %+v and error %v, want a host report for every page size", rep, rep.Err())
	}

	for _, c := range rep.Copies {
		measured := c.H2DRatio > 0 && c.D2HRatio > 0
		if !measured || c.WrongPages != 0 || c.ContiguousH2DBytesPerSecond != 0 {
			t.Errorf("got %+v, want positive rates, no wrong data and no contiguous baseline", c)
		}
	}
}

// lossyDevice is a non-host device that skips the last copy of each batch.
type lossyDevice struct{ gpu.Device }

type lossyStream struct{ gpu.Stream }

func (d lossyDevice) Info() gpu.Info {
	i := d.Device.Info()
	i.Driver = "lossy"
	return i
}

func (d lossyDevice) NewStream() (gpu.Stream, error) {
	s, err := d.Device.NewStream()
	return lossyStream{s}, err
}

func (s lossyStream) Copy(batch []gpu.Copy) error {
	if len(batch) > 1 {
		batch = batch[:len(batch)-1]
	}
	return s.Stream.Copy(batch)
}

func TestDeviceDetectsSkippedCopies(t *testing.T) {
	d, err := host.Open(host.Config{MemoryBytes: 64 << 20})
	if err != nil {
		t.Fatal(err)
	}

	rep, err := Device(t.Context(), DeviceConfig{Device: lossyDevice{d}, Bytes: 4 << 20, Rounds: 1})
	if err := errors.Join(err, d.Close()); err != nil {
		t.Fatal(err)
	}

	for _, c := range rep.Copies {
		if c.WrongPages == 0 || !(c.ContiguousH2DBytesPerSecond > 0) || !(c.ContiguousD2HBytesPerSecond > 0) {
			t.Errorf("got %+v, want wrong pages and a contiguous baseline", c)
		}
	}

	if rep.Err() == nil {
		t.Error("skipped copies were not reported")
	}
}
