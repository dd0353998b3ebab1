package paging

import (
	"bytes"
	"sync"
	"testing"

	"github.com/kvtier/kvtier/internal/check"
)

func TestBuf(t *testing.T) {
	freed := 0
	b := NewBuf([]byte("page"), func(p []byte) {
		freed++
		if len(p) != 4 {
			t.Errorf("freed %d bytes, want 4", len(p))
		}
	})

	b.Ref().Release()
	if freed != 0 || string(b.Bytes()) != "page" {
		t.Fatalf("with one reference left: freed %d times with bytes %q, want the buffer intact", freed, b.Bytes())
	}

	b.Release()
	if freed != 1 {
		t.Fatalf("freed %d times, want once", freed)
	}

	for i, misuse := range []func(){func() { b.Ref() }, b.Release, func() { b.Ref() }, b.Release} {
		if !panics(misuse) || freed != 1 {
			t.Errorf("misuse %d of a freed buffer did not panic, or freed it again (%d frees)", i, freed)
		}
	}

	// The free function is optional.
	NewBuf(nil, nil).Release()
}

func TestBufUseAfterFree(t *testing.T) {
	var released []byte
	b := NewBuf(bytes.Repeat([]byte{1}, 64), func(p []byte) { released = p })
	b.Release()
	if got := panics(func() { b.Bytes() }); got != check.Enabled {
		t.Errorf("Bytes after the last Release panics: %v, want %v", got, check.Enabled)
	}
	if poisoned := released[0] != 1; poisoned != check.Enabled {
		t.Errorf("the memory is overwritten: %v, want %v", poisoned, check.Enabled)
	}
}

func TestBufConcurrently(t *testing.T) {
	var wg sync.WaitGroup
	freed := make(chan struct{}, 2)
	b := NewBuf(make([]byte, 1), func([]byte) { freed <- struct{}{} })
	for range 8 {
		b.Ref()
		wg.Go(func() {
			for range 1000 {
				b.Ref().Release()
			}
			b.Release()
		})
	}

	b.Release()
	wg.Wait()
	if len(freed) != 1 {
		t.Errorf("freed %d times, want once", len(freed))
	}
}

// panics reports whether f panics.
func panics(f func()) (panicked bool) {
	defer func() { panicked = recover() != nil }()
	f()
	return false
}
