package pebbledb

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
)

// After a scrub and a reopen, no file has a deleted key or value, even if the database has recycled
// its logs and is being written to.
func TestScrubRemovesDeletedEntries(t *testing.T) {
	t.Parallel()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cfg := Config{Dir: t.TempDir()}
	d, err := Open(nil, cfg)
	check(err)
	expectGone := func(secret string) {
		t.Helper()
		paths, _ := filepath.Glob(filepath.Join(cfg.Dir, "*"))
		for _, path := range paths {
			if data, _ := os.ReadFile(path); bytes.Contains(data, []byte(secret)) {
				t.Errorf("%s contains %q", filepath.Base(path), secret)
			}
		}
	}

	// Fill several memtables.
	const entries = 5 * memtableBytes >> 13
	secret, plain := bytes.Repeat([]byte("~secret~"), 512), make([]byte, 4096)
	for i := range entries {
		check(d.Pebble().Set(fmt.Append(nil, "private", i), secret, pebble.NoSync))
		check(d.Pebble().Set(fmt.Append(nil, "kept", i), plain, pebble.NoSync))
	}
	check(d.Pebble().DeleteRange([]byte("private"), []byte("privatez"), pebble.Sync))

	var writer sync.WaitGroup
	writer.Go(func() {
		for i := range entries {
			_ = d.Pebble().Set(fmt.Append(nil, "later", i), plain, pebble.NoSync) // checked below
		}
	})
	check(d.Scrub(t.Context()))
	expectGone("~secret~")
	writer.Wait()

	check(d.Close(time.Minute))
	d, err = Open(nil, cfg)
	check(err)
	check(d.RemoveOldManifests())
	expectGone("private")

	for _, prefix := range []string{"kept", "later"} {
		_, closer, err := d.Pebble().Get(fmt.Append(nil, prefix, entries-1))
		check(err)
		check(closer.Close())
	}
	check(d.Close(time.Minute))
}
