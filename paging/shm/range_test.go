//go:build linux

package shm

import (
	"bytes"
	"errors"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

// Memory mapped into a range appears at its offset, and the offset can be reused after Close.
func TestRange(t *testing.T) {
	r, err := Reserve(16 * paging.UnitBytes)
	if err != nil {
		t.Fatal(err)
	}

	extent, err := CreateExtent("kvtier-test", 4*paging.UnitBytes, Options{NUMANode: -1})
	if err != nil {
		t.Fatal(err)
	}

	staging, err := CreateStaging("kvtier-test", 2*paging.UnitBytes)
	if err != nil {
		t.Fatal(err)
	}

	readOnly, err := r.MapReadOnly(8*paging.UnitBytes, extent.FD(), extent.Size())
	if err != nil {
		t.Fatal(err)
	}

	copy(extent.Bytes(), "in the pool")
	if !bytes.HasPrefix(r.Bytes()[8*paging.UnitBytes:12*paging.UnitBytes], []byte("in the pool")) {
		t.Error("the range does not show what is mapped in it")
	}

	// Bad offsets, sizes and seals are rejected.
	for name, bad := range map[string]func() (*Memory, error){
		"beyond the end":       func() (*Memory, error) { return r.MapReadOnly(13*paging.UnitBytes, extent.FD(), extent.Size()) },
		"misaligned offset":    func() (*Memory, error) { return r.MapReadOnly(100, extent.FD(), extent.Size()) },
		"wrong size":           func() (*Memory, error) { return r.MapReadOnly(0, extent.FD(), 5*paging.UnitBytes) },
		"staging as an extent": func() (*Memory, error) { return r.MapReadOnly(0, staging.FD(), staging.Size()) },
	} {
		if _, err := bad(); !errors.Is(err, paging.ErrInvalid) && !errors.Is(err, paging.ErrIncompatible) {
			t.Errorf("%s: got %v, want ErrInvalid or ErrIncompatible", name, err)
		}
	}

	if err := readOnly.Close(); err != nil {
		t.Fatal(err)
	}

	again, err := r.MapReadOnly(8*paging.UnitBytes, extent.FD(), extent.Size())
	if err != nil || !bytes.HasPrefix(again.Bytes(), []byte("in the pool")) {
		t.Errorf("mapping the same offset again: got error %v, want the extent's contents", err)
	}

	// The range is closed twice, to check that Close is idempotent.
	err = errors.Join(again.Close(), r.Close(), r.Close(), extent.Close(), staging.Close())
	if err != nil {
		t.Error(err)
	}
}
