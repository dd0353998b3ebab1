package server_test

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// testRounds returns how often a stress test repeats: normally n, fewer with -short, or more if the
// environment variable KVTIER_TORTURE holds a larger number.
func testRounds(t testing.TB, n int) int {
	t.Helper()
	if s := os.Getenv("KVTIER_TORTURE"); s != "" {
		override, err := strconv.Atoi(s)
		if err != nil {
			t.Fatalf("KVTIER_TORTURE: %v", err)
		}
		return max(n, override)
	}
	return testutil.Rounds(max(2, n/4), n)
}

// Clients concurrently write, read and drop the same blocks. Every read is either correct or a
// miss.
func TestSameBlocksFromManyClients(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	const writers, readers = 6, 6
	hashes := blockHashes(0, 3)
	var wg sync.WaitGroup
	errs := make(chan error, writers+readers)
	pagesPerReader := make(chan int, readers)

	// startClient calls run on its own client and goroutine.
	startClient := func(run func(engine *client.Client, ns paging.NamespaceID) error) {
		conn := node.client(t, client.Config{StagingBytes: 256 << 10})
		wg.Go(func() {
			ns, err := conn.RegisterNamespace(t.Context(), testNamespace(16<<10, twoParts))
			if err == nil {
				err = run(conn, ns)
			}
			errs <- err
		})
	}

	// All writers store the same three blocks. The first also drops them in every third iteration,
	// except its last, so the blocks are cached once all writers have finished.
	iterations := testRounds(t, 60)
	var finishedWriters atomic.Int32
	for writer := range writers {
		startClient(func(engine *client.Client, ns paging.NamespaceID) error {
			defer finishedWriters.Add(1)
			for i := range iterations {
				_, err := engine.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes},
					client.CommitOptions{},
					func(row, part int, dst []byte) error { fillPage(dst, hashes[row], part); return nil })
				if err == nil && writer == 0 && i%3 == 0 && i < iterations-1 {
					_, err = engine.Drop(t.Context(), ns, hashes)
				}
				if err != nil {
					return err
				}
			}
			return nil
		})
	}

	// The readers verify every page that they get. They continue until they have made one fetch
	// after the last write, which must hit.
	for range readers {
		startClient(func(engine *client.Client, ns paging.NamespaceID) error {
			pagesRead := 0
			defer func() { pagesPerReader <- pagesRead }()

			for i, writesDone := 0, false; i < iterations || !writesDone; i++ {
				writesDone = finishedWriters.Load() == writers
				lease, err := engine.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
				if err != nil {
					return err
				}

				for row := range lease.Rows {
					for part := range 2 {
						page, ok := lease.Page(row, part)
						if !ok || !bytes.Equal(page.Bytes(), expectedPage(16<<10, hashes[row], part)) {
							return fmt.Errorf("row %d part %d: wrong page (%w)", row, part, lease.Err())
						}
						if err := page.Close(); err != nil {
							return err
						}
						pagesRead++
					}
				}

				if err := lease.Release(t.Context()); err != nil {
					return err
				}
			}
			return nil
		})
	}

	wg.Wait()
	totalPagesRead := 0
	for range writers + readers {
		if err := <-errs; err != nil {
			t.Error(err)
		}
	}

	for range readers {
		totalPagesRead += <-pagesPerReader
	}

	// Some reads must have hit, and nothing may stay leased or reserved.
	if totalPagesRead == 0 {
		t.Error("test is ineffective: no read was a hit")
	}
	if stats := node.Metrics(); stats.Leases != 0 || stats.Reservations != 0 || stats.Hierarchy.PinnedSets != 0 ||
		stats.Hierarchy.Reservations != 0 ||
		stats.Hierarchy.LeasedBytes != 0 {
		t.Errorf("leaked %d leases, %d reservations and %d sets of pinned pages",
			stats.Leases, stats.Reservations, stats.Hierarchy.PinnedSets)
	}
}

// With many concurrent ReadPages streams, every page arrives with the checksum that was announced.
func TestParallelPageStreams(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.Listen = "127.0.0.1:0"
	n := startNode(t, cfg)
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{StagingBytes: 2 << 20})
	const pageBytes = 300 << 10
	ns := e.register(pageBytes, onePart)
	hashes := blockHashes(0, 8)
	for i := range hashes {
		e.put(ns, hashes[i:i+1])
	}

	pages := kvtierv1.NewPagesServiceClient(dialTCP(t, n, insecure.NewCredentials(), noToken))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	var wg sync.WaitGroup
	errs := make(chan error, 32)
	for range cap(errs) {
		wg.Go(func() {
			s, err := pages.ReadPages(ctx, &kvtierv1.ReadPagesRequest{NamespaceId: ns, BlockHashes: packHashes(hashes)})
			if err != nil {
				errs <- err
				return
			}
			errs <- verifyPageStream(s.Recv, len(hashes), pageBytes)
		})
	}

	wg.Wait()
	for range cap(errs) {
		if err := <-errs; err != nil {
			t.Error(err)
		}
	}

	// Pins are released shortly after the last page is sent.
	testutil.Eventually(t, "nothing is pinned", func() bool { return n.Metrics().Hierarchy.PinnedSets == 0 })
}

// verifyPageStream receives the given number of pages from a ReadPages stream, and compares each
// with its checksum.
func verifyPageStream(recv func() (*kvtierv1.ReadPagesResponse, error), pages, pageBytes int) error {
	if m, err := recv(); err != nil || int(m.GetHeader().GetUsableBlocks()) != pages {
		return fmt.Errorf("header %v: %w", m.GetHeader(), err)
	}

	for page := range pages {
		var data []byte
		var sum uint64
		for len(data) < pageBytes {
			m, err := recv()
			if err != nil {
				return err
			}
			if c := m.GetChunk(); int(c.GetBlock()) != page || int(c.GetOffset()) != len(data) {
				return fmt.Errorf("chunk of block %d at %d, want block %d at %d",
					c.GetBlock(), c.GetOffset(), page, len(data))
			}
			data = append(data, m.GetChunk().GetData()...)
			sum = m.GetChunk().GetChecksum()
		}

		if paging.Checksum(data) != sum {
			return fmt.Errorf("page %d does not match its checksum", page)
		}
	}
	return nil
}
