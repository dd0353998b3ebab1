package server_test

import (
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
)

// BenchmarkClaimVisibility measures the time from a commit until a peer finds the whole prompt. A
// peer finds blocks through claims, the directory's records of which node holds them. The "full"
// case starts with more blocks than the directory has room to claim.
func BenchmarkClaimVisibility(b *testing.B) {
	b.Run("empty", func(b *testing.B) { benchmarkClaimVisibility(b, 0) })
	b.Run("full", func(b *testing.B) { benchmarkClaimVisibility(b, 75_000) })
}

// benchmarkClaimVisibility runs the benchmark on a node that already holds storedBlocks blocks.
func benchmarkClaimVisibility(b *testing.B, storedBlocks int) {
	const promptBlocks = 64

	cfg := clusterConfig(b, "")
	cfg.MaxClaims = 1500
	cfg.RAMBytes = 512 << 20
	first := startNode(b, cfg)
	writer := first.client(b, client.Config{})
	reader := startNode(b, clusterConfig(b, first.PeerAddr())).client(b, client.Config{})

	var ns paging.NamespaceID
	for _, c := range []*client.Client{writer, reader} {
		var err error
		if ns, err = c.RegisterNamespace(b.Context(), testNamespace(64, onePart)); err != nil {
			b.Fatal(err)
		}
	}

	// writeAndAwaitPeer writes a new prompt and returns how long the peer took to find it.
	writeAndAwaitPeer := func() time.Duration {
		hashes := blockHashes(storedBlocks, promptBlocks)
		storedBlocks += promptBlocks
		write(b, writer, ns, hashes)
		for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(time.Millisecond) {
			if p, _ := reader.Lookup(b.Context(), ns, hashes, paging.PartSet{}); p.UsableBlocks == promptBlocks {
				return time.Since(start)
			}
		}
		b.Fatal("the peer did not find a new prompt within a minute")
		return 0
	}

	write(b, writer, ns, blockHashes(0, storedBlocks))
	writeAndAwaitPeer() // waits for the cluster to form

	var delays []time.Duration
	for b.Loop() {
		delays = append(delays, writeAndAwaitPeer())
	}
	slices.Sort(delays)
	b.ReportMetric(delays[len(delays)/2].Seconds()*1e3, "p50-ms")
	b.ReportMetric(delays[len(delays)*99/100].Seconds()*1e3, "p99-ms")
}
