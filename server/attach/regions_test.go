package attach

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// A region is engine memory that the node copies pages to or from. Its offsets must not overflow 64
// bits, or they could reach memory outside the region.
func TestRegionRejectsOverflow(t *testing.T) {
	r := region{layout: &paging.Layout{Parts: []paging.Part{{PageBytes: 4096}}}, blocks: 1<<20 + 1}
	part := &kvtierv1.RegionPart{Offset: 1 << 40, BlockStride: 1<<44 - 1<<20} // the last block begins at 2^64
	if err := r.setLayout([]*kvtierv1.RegionPart{part}, 1<<30); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("blocks %d bytes apart in a region of 1 GiB: %v, want %v", part.BlockStride, err, paging.ErrInvalid)
	}
}

// Overlapping parts are rejected, even if they overlap only across different blocks.
func TestRegionRejectsOverlappingParts(t *testing.T) {
	// The first part has one page every two page sizes, starting at offset 0. Each case places the
	// second part.
	const page, blocks = 4096, 10
	for name, c := range map[string]struct {
		second *kvtierv1.RegionPart
		want   error
	}{
		"interleaved": {&kvtierv1.RegionPart{Part: 1, Offset: page, BlockStride: 2 * page}, nil},
		"consecutive": {&kvtierv1.RegionPart{Part: 1, Offset: 2 * blocks * page, BlockStride: page},
			nil},
		"same offset": {&kvtierv1.RegionPart{Part: 1, BlockStride: 2 * page}, paging.ErrInvalid},
		"overlaps the next block": {&kvtierv1.RegionPart{Part: 1, Offset: 2 * page, BlockStride: 2 * page},
			paging.ErrInvalid},
		"overlaps from the middle": {&kvtierv1.RegionPart{Part: 1, Offset: blocks * page, BlockStride: 2 * page},
			paging.ErrInvalid},
		"interleaved from the middle": {&kvtierv1.RegionPart{Part: 1, Offset: (blocks + 1) * page,
			BlockStride: 2 * page}, nil},
		"pieces fit between blocks": {&kvtierv1.RegionPart{Part: 1, Offset: page, BlockStride: 2 * page, Pieces: 2,
			PieceStride: page / 2}, nil},
		"pieces overlap a block": {&kvtierv1.RegionPart{Part: 1, Offset: page, BlockStride: 4 * page, Pieces: 2,
			PieceStride: page}, paging.ErrInvalid},
	} {
		r := region{
			layout: &paging.Layout{Parts: []paging.Part{{PageBytes: page}, {PageBytes: page}}},
			blocks: blocks,
		}
		err := r.setLayout([]*kvtierv1.RegionPart{{BlockStride: 2 * page}, c.second}, 100*page)
		if !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
	}
}

// A process in another PID namespace cannot export device memory, because its exit cannot be
// detected. A memory file is safe, since it lives as long as its descriptor.
func TestRegionFromInvisibleProcess(t *testing.T) {
	memory, err := shm.CreateStaging("kvtier-test-region", paging.UnitBytes)
	if err != nil {
		t.Fatal(err)
	}
	defer memory.Close()

	for kind, want := range map[shm.Kind]error{shm.KindRegion: paging.ErrDenied, shm.KindFile: nil} {
		f, err := os.OpenFile(fmt.Sprintf("/proc/self/fd/%d", memory.FD()), os.O_RDWR, 0)
		if err != nil {
			t.Fatal(err)
		}

		r := region{}
		table := regionTable{serving: t.Context()}
		if err := table.importMemory(&r, regionFD{1, f, memory.Size(), kind}); !errors.Is(err, want) {
			t.Errorf("kind %d: %v, want %v", kind, err, want)
		}
		if r.mem != nil {
			err = r.mem.Close()
		}

		if err := errors.Join(err, f.Close()); !errors.Is(err, os.ErrClosed) {
			t.Errorf("kind %d: the descriptor stayed open: %v", kind, err)
		}
	}
}

// processAlive is true only for a running process. A zombie, a reaped process and one in another
// PID namespace (pid 0) all count as dead.
func TestProcessAlive(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), "sleep", "60")
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	pid := int32(cmd.Process.Pid)
	if !processAlive(pid) {
		t.Error("running process reported dead")
	}
	if processAlive(0) {
		t.Error("invisible process reported alive")
	}
	if err := cmd.Process.Kill(); err != nil {
		t.Fatal(err)
	}

	if err := unix.Waitid(unix.P_PID, cmd.Process.Pid, nil, unix.WEXITED|unix.WNOWAIT, nil); err != nil {
		t.Fatal(err)
	}
	if processAlive(pid) {
		t.Error("zombie reported alive")
	}
	if err := cmd.Wait(); err == nil {
		t.Error("process exited normally, want it killed")
	}

	if processAlive(pid) {
		t.Error("reaped process reported alive")
	}
}

// closeCounter is region memory that counts how often it is closed.
type closeCounter struct {
	tier.SharedMemory
	closed int
}

func (c *closeCounter) Close() error {
	c.closed++
	return nil
}

// A running commit has no reference to its region once the engine has detached. A DropRegion call
// that arrives late must therefore not free the memory that the commit is reading.
func TestRegionIsNotDroppedAfterDetach(t *testing.T) {
	memory := &closeCounter{}
	table := regionTable{memory: &memoryPool{}}
	id, err := table.add(&region{mem: memory})
	if err != nil {
		t.Fatal(err)
	}

	table.detach()
	if err := table.drop(id); !errors.Is(err, paging.ErrUnknownAttachment) || memory.closed != 0 {
		t.Errorf("drop = %v with %d closes, want ErrUnknownAttachment and 0", err, memory.closed)
	}
	if idle := table.takeIdle(); len(idle) != 1 {
		t.Errorf("%d regions are left to free after the last commit, want 1", len(idle))
	}
}
