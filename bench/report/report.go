package report

import (
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
)

// Report is what a workload found. Its JSON form is one object whose keys are
// stable: bytes are integers, rates bytes/s, ratios and hit rates fractions,
// fields ending in _us quantiles in microseconds.
type Report interface {
	// Rows is the report as a table for people.
	Rows() []Row
	// Err is nil if everything that must be zero is, and every identity holds.
	Err() error
}

// Row is one line of a table: a name, a value, and what to hold it against.
type Row struct {
	Name, Value, Note string
}

// NewRow returns a table row. The note may be empty.
func NewRow(name, value, note string) Row { return Row{name, value, note} }

// WriteTable prints a report for people.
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

// Quantiles of a set of measured times, in microseconds.
type Quantiles struct {
	P50 float64 `json:"p50"`
	P95 float64 `json:"p95"`
	P99 float64 `json:"p99"`
	Max float64 `json:"max"`
}

// String is the quantiles for people.
func (q Quantiles) String() string {
	return fmt.Sprintf("p50 %s  p95 %s  p99 %s  max %s", FormatMicros(q.P50), FormatMicros(q.P95), FormatMicros(q.P99), FormatMicros(q.Max))
}

func FormatRate(bytesPerS float64) string {
	return fmt.Sprintf("%.2f GB/s", bytesPerS/1e9)
}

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

func FormatFraction(f float64) string { return strings.TrimPrefix(fmt.Sprintf("%.4f", f), "0") }
func FormatRatio(f float64) string    { return fmt.Sprintf("%.2f", f) }

// FormatTarget says what a figure is to reach, and where it does not. A missed one is no error: it
// depends on what else the machine does.
func FormatTarget(reached bool, what string) string {
	if !reached {
		what += ", missed"
	}
	return "goal " + what
}

func FormatPercent(n, of int64) string {
	if of == 0 {
		return ""
	}
	return fmt.Sprintf("%.0f %%", 100*float64(n)/float64(of))
}
