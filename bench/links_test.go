//go:build e2e

package bench

import (
	"errors"
	"os"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tools/harness"
)

// Real nodes find each other's links, and a fetch misses nothing when one is cut.
func TestFetchSurvivesACutLink(t *testing.T) {
	const (
		links = 4
		rate  = "1gbit" // makes a fetch outlast cutDelay

		cutDelay = 100 * time.Millisecond
	)
	program := os.Getenv("KVTIER_BIN")
	if testutil.Short() || os.Geteuid() != 0 || program == "" {
		t.Skip("needs root, KVTIER_BIN and LONG_TESTS=1")
	}

	ctx, dir := t.Context(), t.TempDir()
	link, err := harness.NewSlowLink(ctx, dir, rate, links)
	if err != nil {
		t.Fatal(err)
	}
	b := &transferBench{
		cfg: &TransferConfig{
			PageBytes: 256 << 10, Bytes: 128 << 20, Connections: 8, Node: harness.NodeConfig{Program: program},
		},
		link:     link,
		pairArgs: []string{"--peer-links", harness.SlowLinkSubnet},
	}
	defer func() {
		if err := errors.Join(b.close(ctx), link.Close(ctx)); err != nil {
			t.Error(err)
		}
	}()

	if err := b.openPair(ctx, dir); err != nil {
		t.Fatal(err)
	}
	if err := b.prepare(ctx); err != nil {
		t.Fatal(err)
	}
	for range 2 { // connects every link
		if err := b.fetch(ctx); err != nil {
			t.Fatal(err)
		}
	}

	cut := make(chan error, 1)
	time.AfterFunc(cutDelay, func() { cut <- link.Cut(ctx, links-1) })
	if err := errors.Join(b.fetch(ctx), <-cut); err != nil || b.WrongPages > 0 {
		t.Errorf("%d wrong pages, error: %v", b.WrongPages, err)
	}
}
