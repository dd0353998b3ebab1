package bench

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/paging"
)

func TestDeviceMeasuresWhatItCopies(t *testing.T) {
	d, err := host.Open(host.Config{MemoryBytes: 64 << 20, PageSum: paging.Checksum})
	if err != nil {
		t.Fatal(err)
	}
	rep, err := Device(t.Context(), DeviceConfig{Device: d, Bytes: 8 << 20, Rounds: 1})
	if err := errors.Join(err, d.Close()); err != nil {
		t.Fatal(err)
	}
	if rep.Driver != "host" || len(rep.Copies) != len(devicePages) || rep.Err() != nil {
		t.Errorf("%+v, %v", rep, rep.Err())
	}
	for _, c := range rep.Copies {
		if !(c.UpRatio > 0) || !(c.DownRatio > 0) || !(c.ChecksumsPerS > 0) || c.WrongChecksums != 0 || c.WrongPages != 0 || c.BusUpPerS != 0 {
			t.Errorf("%+v", c)
		}
	}
	// A device with other sums is found out.
	wrong, err := host.Open(host.Config{MemoryBytes: 64 << 20, PageSum: func(page []byte) uint64 { return paging.Checksum(page) + 1 }})
	if err != nil {
		t.Fatal(err)
	}
	rep, err = Device(t.Context(), DeviceConfig{Device: wrong, Bytes: 4 << 20, Rounds: 1})
	if err := errors.Join(err, wrong.Close()); err != nil {
		t.Fatal(err)
	}
	if rep.Err() == nil {
		t.Error("wrong sums were not counted")
	}
}

// forgetful is a device behind a bus that leaves out the last copy of each batch.
type forgetful struct{ gpu.Device }

type forgetfulStream struct{ gpu.Stream }

func (d forgetful) Info() gpu.Info {
	i := d.Device.Info()
	i.Driver = "forgetful"
	return i
}

func (d forgetful) NewStream() (gpu.Stream, error) {
	s, err := d.Device.NewStream()
	return forgetfulStream{s}, err
}

func (s forgetfulStream) Copy(batch []gpu.Copy) error {
	if len(batch) > 1 {
		batch = batch[:len(batch)-1]
	}
	return s.Stream.Copy(batch)
}

func TestDeviceThatLeavesPagesOut(t *testing.T) {
	d, err := host.Open(host.Config{MemoryBytes: 64 << 20, PageSum: paging.Checksum})
	if err != nil {
		t.Fatal(err)
	}
	rep, err := Device(t.Context(), DeviceConfig{Device: forgetful{d}, Bytes: 4 << 20, Rounds: 1})
	if err := errors.Join(err, d.Close()); err != nil {
		t.Fatal(err)
	}
	for _, c := range rep.Copies {
		if c.WrongPages == 0 || !(c.BusUpPerS > 0) || !(c.BusDownPerS > 0) {
			t.Errorf("%+v", c)
		}
	}
	if rep.Err() == nil {
		t.Error("pages that were left out were not counted")
	}
}
