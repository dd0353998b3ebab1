package report

import (
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
)

// Report is a benchmark result. It marshals to a JSON object with stable keys. Sizes are in bytes,
// rates in bytes per second, ratios and hit rates are fractions, and *_us fields are in
// microseconds.
type Report interface {
	// Rows returns the human-readable table.
	Rows() []Row
	// Err returns an error if the run violated a correctness check.
	Err() error
}

// Row is one line of a table. Note gives context, such as the baseline or target.
type Row struct {
	Name, Value, Note string
}

// NewRow returns a table row. The note may be empty.
func NewRow(name, value, note string) Row { return Row{name, value, note} }

// WriteTable writes r as an aligned table.
func WriteTable(w io.Writer, r Report) error {
	tw := tabwriter.NewWriter(w, 0, 8, 2, ' ', 0)
	for _, row := range r.Rows() {
		line := row.Name + "\t" + row.Value
		if row.Note != "" {
			line += "\t" + row.Note
		}
		fmt.Fprintln(tw, line)
	}
	return tw.Flush()
}

// Quantiles summarizes a latency distribution in microseconds.
type Quantiles struct {
	P50 float64 `json:"p50"`
	P95 float64 `json:"p95"`
	P99 float64 `json:"p99"`
	Max float64 `json:"max"`
}

// String formats the quantiles with units.
func (q Quantiles) String() string {
	return fmt.Sprintf("p50 %s  p95 %s  p99 %s  max %s",
		FormatMicros(q.P50), FormatMicros(q.P95), FormatMicros(q.P99), FormatMicros(q.Max))
}

// FormatRate formats a throughput in GB/s.
func FormatRate(bytesPerS float64) string {
	return fmt.Sprintf("%.2f GB/s", bytesPerS/1e9)
}

// FormatMicros formats a duration given in microseconds with a suitable unit.
func FormatMicros(us float64) string {
	switch {
	case us >= 1e6:
		return fmt.Sprintf("%.2f s", us/1e6)
	case us >= 1e4:
		return fmt.Sprintf("%.1f ms", us/1e3)
	case us >= 1e3:
		return fmt.Sprintf("%.2f ms", us/1e3)
	}

	if us < 10 {
		return fmt.Sprintf("%.1f us", us)
	}
	return fmt.Sprintf("%.0f us", us)
}

// FormatFraction formats f with four decimals and no leading zero.
func FormatFraction(f float64) string { return strings.TrimPrefix(fmt.Sprintf("%.4f", f), "0") }

// FormatRatio formats f with two decimals.
func FormatRatio(f float64) string { return fmt.Sprintf("%.2f", f) }

// FormatTarget describes a performance target and marks it if it was missed. A miss is not an
// error, because results depend on machine load.
func FormatTarget(reached bool, target string) string {
	if !reached {
		target += ", missed"
	}
	return "target " + target
}

// FormatPercent formats n/total as a percentage, or returns "" if total is zero.
func FormatPercent(n, total int64) string {
	if total == 0 {
		return ""
	}
	return fmt.Sprintf("%.0f %%", 100*float64(n)/float64(total))
}
