package harness

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
)

func TestFlipBits(t *testing.T) {
	dir := t.TempDir()
	segment := filepath.Join(dir, "1.seg")
	manifest := filepath.Join(dir, "manifest")
	zeros := make([]byte, 2*minSegmentBytes)
	for file, data := range map[string][]byte{segment: zeros, manifest: zeros[:4096]} {
		if err := os.WriteFile(file, data, 0o600); err != nil {
			t.Fatal(err)
		}
	}

	n, err := FlipBits(dir, 100, rand.New(rand.NewPCG(1, 2)))
	if err != nil || n != 100 {
		t.Fatalf("FlipBits = %d, %v; want 100", n, err)
	}

	got, err := os.ReadFile(segment)
	if err != nil {
		t.Fatal(err)
	}

	setBits := 0
	for _, b := range got {
		for ; b != 0; b &= b - 1 {
			setBits++
		}
	}

	if setBits < 95 || setBits > 100 { // two flips of one bit undo each other
		t.Errorf("%d bits differ, want about 100", setBits)
	}
	if got, _ := os.ReadFile(manifest); !bytes.Equal(got, zeros[:4096]) {
		t.Error("the manifest was modified")
	}
	if n, err := FlipBits(t.TempDir(), 5, rand.New(rand.NewPCG(1, 2))); n != 0 || err != nil {
		t.Errorf("empty directory: flipped %d bits, error: %v", n, err)
	}
}
