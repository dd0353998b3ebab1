// Package units parses and formats byte sizes and counts for configuration and CLI output.
package units

import (
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/kvtier/kvtier/paging"
)

// Size is a byte count written like "16GiB". It can be used as a flag value and in YAML or JSON.
type Size int64

// ParseSize parses "16GiB", "1.5 GiB", "16Gi", "500MB" or a plain number of bytes. As in Kubernetes,
// units without an "i" are decimal. It returns paging.ErrInvalid for anything else.
func ParseSize(s string) (Size, error) {
	// humanize ignores commas, which would silently turn "1,5GiB" into 15 GiB.
	n, err := humanize.ParseBigBytes(strings.TrimSpace(s))
	if err != nil || !n.IsInt64() || strings.Contains(s, ",") {
		return 0, fmt.Errorf("size %q: write it like 16GiB, 500MB or a number of bytes: %w", s, paging.ErrInvalid)
	}
	return Size(n.Int64()), nil
}

var binaryUnits = []string{"B", "KiB", "MiB", "GiB", "TiB", "PiB"}

// String returns the shortest exact form with a binary unit, which ParseSize reads back unchanged.
func (s Size) String() string {
	unit := 0
	for s != 0 && s%1024 == 0 && unit < len(binaryUnits)-1 {
		s /= 1024
		unit++
	}
	return strconv.FormatInt(int64(s), 10) + binaryUnits[unit]
}

// UnmarshalText implements encoding.TextUnmarshaler.
func (s *Size) UnmarshalText(text []byte) (err error) {
	*s, err = ParseSize(string(text))
	return err
}

// MarshalText implements encoding.TextMarshaler.
func (s Size) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// Set implements pflag.Value.
func (s *Size) Set(text string) error { return s.UnmarshalText([]byte(text)) }

// Type implements pflag.Value.
func (*Size) Type() string { return "size" }

// FormatBytes formats n for display with at most one decimal, such as "742.9 MiB". Unlike
// humanize.IBytes it accepts negative values and keeps the decimal above 10.
func FormatBytes(n int64) string {
	value, unit := float64(n), 0
	for math.Abs(value) >= 1024 && unit < len(binaryUnits)-1 {
		value /= 1024
		unit++
	}
	return strings.TrimSuffix(fmt.Sprintf("%.1f", value), ".0") + " " + binaryUnits[unit]
}

// Count formats a count with its noun: "1 session", "2 sessions".
func Count(n int, singular string) string { return english.Plural(n, singular, "") }
