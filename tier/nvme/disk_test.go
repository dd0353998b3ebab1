package nvme

import (
	"bytes"
	"errors"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

// After Zero has marked a range as unwritten, it reads as zeros whatever the device holds. So this test checks
// the step before the mark.
func TestErasureOverwritesOnlyItsRange(t *testing.T) {
	t.Parallel()
	const unit = paging.UnitBytes
	for _, direct := range []bool{false, true} {
		vol := &diskVolume{dir: t.TempDir(), direct: direct, bounceBuffers: &bouncePool{}}
		want := bytes.Repeat([]byte{0xa5}, 4*unit)
		if err := vol.PutFile("segment", want); err != nil {
			t.Fatal(err)
		}
		f, err := vol.open("segment", 0)
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(f.overwriteData(unit, 3*unit), f.Close()); err != nil {
			t.Fatal(err)
		}

		clear(want[unit : 3*unit])
		if got, err := vol.ReadFile("segment"); err != nil || !bytes.Equal(got, want) {
			t.Errorf("direct %t: read %d zeros, %v; want the middle %d bytes",
				direct, bytes.Count(got, []byte{0}), err, 2*unit)
		}
	}
}
