package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"text/tabwriter"

	"golang.org/x/sys/unix"
)

// Format is the value of the --output flag.
type Format string

// String implements pflag.Value.
func (f *Format) String() string {
	if *f == "" {
		return "table"
	}
	return string(*f)
}

// Set implements pflag.Value.
func (f *Format) Set(s string) error {
	switch s {
	case "table", "json":
		*f = Format(s)
		return nil
	}
	return fmt.Errorf("%q is neither table nor json", s)
}

// Type implements pflag.Value.
func (f *Format) Type() string { return "string" }

// Output prints a command's result as a table or as JSON.
type Output struct {
	W      io.Writer
	Format Format
}

// IsJSON reports whether JSON output was requested.
func (o *Output) IsJSON() bool { return o.Format == "json" }

// JSON prints v as indented JSON.
func (o *Output) JSON(v any) error {
	enc := json.NewEncoder(o.W)
	enc.SetIndent("", "  ")
	return enc.Encode(v)
}

// Table prints aligned rows under an optional header.
func (o *Output) Table(header []string, rows [][]string) error {
	tw := tabwriter.NewWriter(o.W, 0, 8, 2, ' ', 0)
	if len(header) > 0 {
		fmt.Fprintln(tw, strings.ToUpper(strings.Join(header, "\t")))
	}
	for _, row := range rows {
		fmt.Fprintln(tw, strings.TrimRight(strings.Join(row, "\t"), "\t"))
	}
	return tw.Flush()
}

// IsTerminal reports whether f is a terminal.
func IsTerminal(f *os.File) bool {
	_, err := unix.IoctlGetTermios(int(f.Fd()), unix.TCGETS)
	return err == nil
}
