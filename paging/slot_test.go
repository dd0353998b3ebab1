package paging

import (
	"errors"
	"fmt"
	"math"
	"testing"
)

func TestSlotEncoding(t *testing.T) {
	for _, want := range []Slot{
		{},
		{Extent: 1, Bytes: 65536, Offset: 2 << 20, Generation: 9, Checksum: 0x0102030405060708},
		{Extent: math.MaxUint32, Bytes: MaxPageBytes, Offset: math.MaxUint64, Generation: math.MaxUint64, Checksum: math.MaxUint64},
	} {
		b := AppendSlot([]byte{7}, want)
		if len(b) != 1+SlotBytes {
			t.Fatalf("encoded %d bytes, want the prefix and one slot", len(b))
		}
		if got, err := DecodeSlot(append(b[1:], 0xff)); err != nil || got != want {
			t.Errorf("got %+v, %v; want %+v", got, err, want)
		}
		if _, err := DecodeSlot(b[1:SlotBytes]); !errors.Is(err, ErrInvalid) {
			t.Errorf("truncated slot: got %v, want ErrInvalid", err)
		}
	}

	const golden = "0100000000000100000020000000000009000000000000000807060504030201"
	b := AppendSlot(nil, Slot{Extent: 1, Bytes: 65536, Offset: 2 << 20, Generation: 9, Checksum: 0x0102030405060708})
	if got := fmt.Sprintf("%x", b); got != golden {
		t.Errorf("encoded as %s, want %s", got, golden)
	}
}

func TestIdentityMismatchIsCorruption(t *testing.T) {
	err := fmt.Errorf("load page: %w", ErrWrongPage)
	if !errors.Is(err, ErrWrongPage) || !errors.Is(err, ErrCorrupt) || errors.Is(ErrCorrupt, ErrWrongPage) {
		t.Error("ErrWrongPage must match ErrCorrupt, but not the reverse")
	}
}

func TestPartSet(t *testing.T) {
	s := PartsOf(0).With(63).With(5).Without(5)
	if !s.Has(0) || !s.Has(63) || s.Has(5) || s.Len() != 2 || !s.Contains(PartsOf(0)) || s.Contains(PartMask(2)) ||
		!s.Contains(PartSet{}) {
		t.Errorf("got set %v, want {0,63} with consistent Has, Len and Contains", s)
	}
}
