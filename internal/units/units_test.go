package units

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

func TestParseSize(t *testing.T) {
	for text, want := range map[string]Size{
		" 1.5 GiB": 3 << 29, //nolint:gocritic // the whitespace is under test

		"0": 0, "4097": 4097, "16GiB": 16 << 30, "16Gi": 16 << 30, "500MB": 500e6,
	} {
		if got, err := ParseSize(text); got != want || err != nil {
			t.Errorf("ParseSize(%q) = %d, %v; want %d", text, got, err, want)
		}
		if got, err := ParseSize(want.String()); got != want || err != nil {
			t.Errorf("%d does not round-trip through %q: %d, %v", want, want.String(), got, err)
		}
	}

	for _, text := range []string{"", "GiB", "-1", "NaN", "1,5GiB", "1.2.3", "8EiB", "12 pages"} {
		if got, err := ParseSize(text); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("ParseSize(%q) = %d, %v; want ErrInvalid", text, got, err)
		}
	}
}

func TestFormatBytes(t *testing.T) {
	for n, want := range map[int64]string{0: "0 B", 1023: "1023 B", 1536: "1.5 KiB", -3 << 20: "-3 MiB"} {
		if got := FormatBytes(n); got != want {
			t.Errorf("FormatBytes(%d) = %q, want %q", n, got, want)
		}
	}
}
