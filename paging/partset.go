package paging

import (
	"fmt"
	"iter"
	"math/bits"
	"strconv"
	"strings"
)

const (
	// MaxParts is the maximum number of parts in a layout. A part number fits in one byte.
	MaxParts = PartsPerWord * MaxPartWords

	// PartsPerWord is the number of parts that one word of a PartSet covers.
	PartsPerWord = 64

	// MaxPartWords is the number of words in a PartSet.
	MaxPartWords = 4
)

// PartSet is a set of part numbers of one layout. It is a comparable value, and the zero value is
// the empty set.
//
// Code that stores or sends many sets keeps only the words that it needs (see Word), so layouts of
// up to 64 parts cost one word per set.
type PartSet struct {
	// The compiler keeps a struct of up to four fields in registers, but never an array.
	w0, w1, w2, w3 uint64
}

// PartsOf returns the set of the given part numbers, each of which must be in [0, MaxParts).
func PartsOf(parts ...int) PartSet {
	var s PartSet
	for _, part := range parts {
		s = s.With(part)
	}
	return s
}

// PartMask returns the set that has part i if bit i of mask is set.
func PartMask(mask uint64) PartSet { return PartSet{w0: mask} }

// AllParts returns the set of parts 0 to n-1.
func AllParts(n int) PartSet {
	return PartSet{lowBits(n), lowBits(n - PartsPerWord), lowBits(n - 2*PartsPerWord), lowBits(n - 3*PartsPerWord)}
}

// lowBits returns a word with the n lowest bits set, with n clamped to [0, 64].
func lowBits(n int) uint64 { return 1<<uint(max(n, 0)) - 1 }

// IsEmpty reports whether the set has no parts.
func (s PartSet) IsEmpty() bool { return s.w0|s.w1|s.w2|s.w3 == 0 }

// Has reports whether part i is in the set. It is false for any i outside [0, MaxParts).
func (s PartSet) Has(i int) bool { return s.Word(i>>6)>>(i&63)&1 == 1 }

// With returns the set with part i added.
func (s PartSet) With(i int) PartSet { return s.WithWord(i>>6, s.Word(i>>6)|1<<(i&63)) }

// Without returns the set with part i removed.
func (s PartSet) Without(i int) PartSet { return s.WithWord(i>>6, s.Word(i>>6)&^(1<<(i&63))) }

// Union returns the parts that are in s or t.
func (s PartSet) Union(t PartSet) PartSet {
	return PartSet{s.w0 | t.w0, s.w1 | t.w1, s.w2 | t.w2, s.w3 | t.w3}
}

// Intersect returns the parts that are in both s and t.
func (s PartSet) Intersect(t PartSet) PartSet {
	return PartSet{s.w0 & t.w0, s.w1 & t.w1, s.w2 & t.w2, s.w3 & t.w3}
}

// Minus returns the parts of s that are not in t.
func (s PartSet) Minus(t PartSet) PartSet {
	return PartSet{s.w0 &^ t.w0, s.w1 &^ t.w1, s.w2 &^ t.w2, s.w3 &^ t.w3}
}

// Contains reports whether every part of t is in s.
func (s PartSet) Contains(t PartSet) bool { return t.Minus(s).IsEmpty() }

// Overlaps reports whether s and t have a part in common.
func (s PartSet) Overlaps(t PartSet) bool { return !s.Intersect(t).IsEmpty() }

// Len returns the number of parts in the set.
func (s PartSet) Len() int {
	return bits.OnesCount64(s.w0) + bits.OnesCount64(s.w1) + bits.OnesCount64(s.w2) + bits.OnesCount64(s.w3)
}

// Column returns the number of parts in the set that are lower than part. That is the part's column
// in a table with one column per member.
func (s PartSet) Column(part int) int { return s.Intersect(AllParts(part)).Len() }

// PartAt is the inverse of Column. It returns -1 if the set has no such column.
func (s PartSet) PartAt(column int) int {
	for i, part := range s.All() {
		if i == column {
			return part
		}
	}
	return -1
}

// All iterates over the set in ascending order, yielding each member's column and part number.
func (s PartSet) All() iter.Seq2[int, int] {
	return func(yield func(column, part int) bool) {
		column := 0
		for i := range s.NumWords() {
			for word := s.Word(i); word != 0; word &= word - 1 {
				if !yield(column, i*PartsPerWord+bits.TrailingZeros64(word)) {
					return
				}
				column++
			}
		}
	}
}

// String formats the set with consecutive parts as ranges, for example "{0-7,64}".
func (s PartSet) String() string {
	var ranges []string
	for _, part := range s.All() {
		switch {
		case !s.Has(part - 1):
			ranges = append(ranges, strconv.Itoa(part))
		case !s.Has(part + 1):
			ranges[len(ranges)-1] += "-" + strconv.Itoa(part)
		}
	}
	return "{" + strings.Join(ranges, ",") + "}"
}

// Word returns the bit mask of parts 64*i to 64*i+63. It is 0 for any i outside [0, MaxPartWords).
func (s PartSet) Word(i int) uint64 {
	switch i {
	case 0:
		return s.w0
	case 1:
		return s.w1
	case 2:
		return s.w2
	case 3:
		return s.w3
	default:
		return 0
	}
}

// WithWord returns the set with word i replaced. It panics if i is outside [0, MaxPartWords).
func (s PartSet) WithWord(i int, word uint64) PartSet {
	switch i {
	case 0:
		s.w0 = word
	case 1:
		s.w1 = word
	case 2:
		s.w2 = word
	case 3:
		s.w3 = word
	default:
		panic("paging: part number out of range")
	}
	return s
}

// NumWords returns the number of words up to and including the last one that is not zero.
func (s PartSet) NumWords() int {
	n := MaxPartWords
	for n > 0 && s.Word(n-1) == 0 {
		n--
	}
	return n
}

// Words returns the wire form of the set: its words without trailing zeros.
func (s PartSet) Words() (words []uint64) {
	for i := range s.NumWords() {
		words = append(words, s.Word(i))
	}
	return words
}

// PartSetFromWords is the inverse of Words. It returns ErrInvalid if there are too many words.
func PartSetFromWords(words []uint64) (PartSet, error) {
	var s PartSet
	if len(words) > MaxPartWords {
		return s, fmt.Errorf("parts has %d words, at most %d: %w", len(words), MaxPartWords, ErrInvalid)
	}

	for i, word := range words {
		s = s.WithWord(i, word)
	}
	return s, nil
}

// EncodePartSets returns the wire form of a list of sets. Each takes as many words as the widest
// needs, and at least one.
func EncodePartSets(sets []PartSet) []uint64 {
	width := 1
	for _, s := range sets {
		width = max(width, s.NumWords())
	}

	words := make([]uint64, 0, len(sets)*width)
	for _, s := range sets {
		for i := range width {
			words = append(words, s.Word(i))
		}
	}
	return words
}

// DecodePartSets is the inverse of EncodePartSets. It returns ErrInvalid unless words holds exactly
// count sets.
func DecodePartSets(words []uint64, count int) ([]PartSet, error) {
	width := max(len(words)/max(count, 1), 1)
	if width > MaxPartWords || len(words) != count*width {
		return nil, fmt.Errorf("parts has %d words for %d blocks: %w", len(words), count, ErrInvalid)
	}

	sets := make([]PartSet, count)
	for i, word := range words {
		sets[i/width] = sets[i/width].WithWord(i%width, word)
	}
	return sets, nil
}
