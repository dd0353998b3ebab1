package bench

import (
	"testing"
)

// Keys are the same in every process, and differ by node and number.
func TestDirectoryKeys(t *testing.T) {
	seen := map[[16]byte]bool{}
	for node := 1; node <= DirectoryNodes; node++ {
		for i := range int64(10_000) {
			seen[benchKey(node, i)] = true
		}
	}
	if len(seen) != DirectoryNodes*10_000 {
		t.Errorf("%d keys of %d differ", len(seen), DirectoryNodes*10_000)
	}
}
