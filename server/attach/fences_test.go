package attach

import (
	"log/slog"
	"testing"

	"golang.org/x/sys/unix"
)

func TestKeptDescriptorHoldsNoFenceMemory(t *testing.T) {
	var fences fenceTable
	if err := fences.open(1); err != nil {
		t.Fatal(err)
	}
	kept, err := unix.Dup(fences.mem.FD())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unix.Close(kept) })
	clear(fences.mem.Bytes()) // any access by the node allocates the page

	pool := memoryPool{log: slog.New(slog.DiscardHandler)}
	pool.freeFences(fences.close())

	var stat unix.Stat_t
	if err := unix.Fstat(kept, &stat); err != nil || stat.Blocks != 0 {
		t.Errorf("the descriptor holds %d blocks: %v", stat.Blocks, err)
	}
}
