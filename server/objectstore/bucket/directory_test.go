package bucket

import (
	"sync"
	"testing"
)

// Deleting the last object of a directory removes that, perhaps while another call has it open.
func TestListToleratesRemovedDirectories(t *testing.T) {
	b, err := Open("file://" + t.TempDir())
	if err != nil {
		t.Fatal(err)
	}

	done := make(chan struct{})
	var lister sync.WaitGroup
	defer lister.Wait()
	defer close(done)
	lister.Go(func() {
		for {
			select {
			case <-done:
				return
			default:
			}
			if err := b.List(t.Context(), "", func(Object) bool { return true }); err != nil {
				t.Error(err)
				return
			}
		}
	})

	for range 300 {
		if err := b.Put(t.Context(), "a/b", nil); err != nil {
			t.Fatal(err)
		}
		if err := b.Delete(t.Context(), "a/b"); err != nil {
			t.Fatal(err)
		}
	}
}
