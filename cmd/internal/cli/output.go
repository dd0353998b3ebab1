package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"text/tabwriter"
	"unicode"

	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/proto"
	"sigs.k8s.io/yaml"

	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/tools/harness/report"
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
	case "table", "json", "yaml":
		*f = Format(s)
		return nil
	}
	return fmt.Errorf("%q is not table, json or yaml", s)
}

// Type implements pflag.Value.
func (f *Format) Type() string { return "string" }

// Output prints a command's result as a table, or in a structured format.
type Output struct {
	W      io.Writer
	Format Format
}

// IsJSON reports whether JSON or YAML was requested.
func (o *Output) IsJSON() bool { return o.Format == "json" || o.Format == "yaml" }

// Message makes a protobuf message part of a larger JSON value. A nil message encodes as null.
type Message struct{ proto.Message }

// MarshalJSON implements json.Marshaler.
func (m Message) MarshalJSON() ([]byte, error) {
	if !m.ProtoReflect().IsValid() {
		return []byte("null"), nil
	}
	return wire.MarshalJSON(m.Message)
}

// Messages wraps each element of a list in a Message.
func Messages[M proto.Message](list []M) []Message {
	out := make([]Message, len(list))
	for i, m := range list {
		out[i] = Message{m}
	}
	return out
}

// JSON prints v as YAML if that was requested, and otherwise as indented JSON. Both use the JSON
// field names. A protobuf message is printed as the console receives it.
func (o *Output) JSON(v any) error {
	if m, ok := v.(proto.Message); ok {
		v = Message{m}
	}
	if o.Format == "yaml" {
		text, err := yaml.Marshal(v)
		if err == nil {
			_, err = o.W.Write(text)
		}
		return err
	}

	enc := json.NewEncoder(o.W)
	enc.SetIndent("", "  ")
	return enc.Encode(v)
}

// Table prints aligned rows under an optional header.
func (o *Output) Table(header []string, rows [][]string) error {
	var table strings.Builder
	tw := tabwriter.NewWriter(&table, 0, 8, 2, ' ', 0)
	if len(header) > 0 {
		fmt.Fprintln(tw, strings.ToUpper(strings.Join(header, "\t")))
	}
	for _, row := range rows {
		// Tenants choose some of these strings, and must not control the operator's terminal.
		cells := make([]string, len(row))
		for i, cell := range row {
			cells[i] = EscapeUnprintable(cell)
		}
		fmt.Fprintln(tw, strings.Join(cells, "\t"))
	}
	if err := tw.Flush(); err != nil {
		return err
	}

	// tabwriter pads the cells before an empty last column, so trim the trailing spaces.
	for line := range strings.Lines(table.String()) {
		if _, err := fmt.Fprintln(o.W, strings.TrimRight(line, " \n")); err != nil {
			return err
		}
	}
	return nil
}

// EscapeUnprintable replaces control and formatting characters, such as those that reverse the
// direction of text, with Go escape sequences.
func EscapeUnprintable(s string) string {
	var escaped strings.Builder
	for _, r := range s {
		if unicode.IsGraphic(r) {
			escaped.WriteRune(r)
		} else {
			escaped.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		}
	}
	return escaped.String()
}

// IsTerminal reports whether f is a terminal.
func IsTerminal(f *os.File) bool {
	_, err := unix.IoctlGetTermios(int(f.Fd()), unix.TCGETS)
	return err == nil
}

// Report prints the results of a benchmark or a demo, and returns its correctness error, if any.
func (o *Output) Report(r report.Report) error {
	write := func() error { return report.WriteTable(o.W, r) }
	if o.IsJSON() {
		write = func() error { return o.JSON(r) }
	}
	if err := write(); err != nil {
		return err
	}
	return r.Err()
}
