package bench

import (
	"testing"
)

// Keys must be unique across nodes and indexes.
func TestDirectoryKeys(t *testing.T) {
	seen := map[[16]byte]bool{}
	for node := 1; node <= DirectoryNodes; node++ {
		for i := range int64(10_000) {
			seen[claimKey(node, i)] = true
		}
	}
	if len(seen) != DirectoryNodes*10_000 {
		t.Errorf("got %d distinct keys, want %d", len(seen), DirectoryNodes*10_000)
	}
}
