//go:build scale

package scale

import (
	"flag"
	"testing"
)

var divisor = flag.Int("divisor", 1, "run at this fraction of the reference size")

// The reference server runs a 70B model at TP=8.
const (
	ramBytes     = 1 << 40
	disks        = 4
	diskBytes    = 7_500_000_000_000
	ranks        = 8
	pageBytes    = 640 << 10
	blockTokens  = 16
	promptBlocks = 8192
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
