package attach

import (
	"cmp"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// ID is a random attachment ID or reservation token.
type ID [16]byte

func randomID() ID {
	var id ID
	_, _ = rand.Read(id[:]) // never fails
	return id
}

// Short returns a prefix of the ID for logs and errors. The full ID is a secret.
func (id ID) Short() string { return hex.EncodeToString(id[:4]) }

// ResolveParts validates a requested part set against the layout. An empty set means all parts.
func ResolveParts(l *paging.Layout, parts paging.PartSet) (paging.PartSet, error) {
	return resolvePartsOr(l, parts, l.AllParts())
}

// resolvePartsOr validates a requested part set against the layout, and returns fallback if it is
// empty.
func resolvePartsOr(l *paging.Layout, parts, fallback paging.PartSet) (paging.PartSet, error) {
	if !l.AllParts().Contains(parts) {
		return paging.PartSet{}, fmt.Errorf("part set %v: the layout has %d parts: %w",
			parts, len(l.Parts), paging.ErrInvalid)
	}
	return cmp.Or(parts, fallback), nil
}

// CheckPageCount returns paging.ErrInvalid if a call would cover more than paging.MaxCallPages.
func CheckPageCount(blocks int, parts paging.PartSet) error {
	if pages := blocks * parts.Len(); pages > paging.MaxCallPages {
		return fmt.Errorf("%d blocks of %d parts make %d pages; the limit per call is %d: %w",
			blocks, parts.Len(), pages, paging.MaxCallPages, paging.ErrInvalid)
	}
	return nil
}

// AppendEnums appends tiers or outcomes to dst in their wire format, one byte each.
func AppendEnums[E ~uint8](dst []byte, values []E) []byte {
	dst = slices.Grow(dst, len(values))
	for _, v := range values {
		dst = append(dst, byte(v))
	}
	return dst
}

// EncodeMisses converts miss ranges to messages, adding offset to their block indexes.
func EncodeMisses(misses []paging.MissRange, offset int) []*kvtierv1.MissRange {
	var out []*kvtierv1.MissRange
	for _, m := range misses {
		out = append(out, &kvtierv1.MissRange{
			Block:  uint32(offset + m.Block),
			Count:  uint32(m.Count),
			Reason: kvtierv1.Reason(m.Reason),
		})
	}
	return out
}
