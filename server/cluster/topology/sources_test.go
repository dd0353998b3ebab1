package topology

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
)

// TestSources runs the scripts in testdata/sources. A source is a peer from which a page could be
// fetched. The "choose" command covers ChooseSource, and "health" covers a source's circuit breaker.
func TestSources(t *testing.T) {
	datadriven.RunTest(t, "testdata/sources", func(t *testing.T, d *datadriven.TestData) string {
		switch d.Cmd {
		case "choose":
			return runChooseScript(t, d)
		case "health":
			return runHealthScript(t, d)
		}
		return "unknown command\n"
	})
}

// runChooseScript prints the order in which sources would be tried for a page of the given size,
// followed by "none" once all are excluded. Each input line is one source:
//
//	NODE [rtt=DURATION] [queued-bytes=N] [bytes-per-sec=N] [excluded]
func runChooseScript(t *testing.T, d *datadriven.TestData) string {
	var pageBytes int64
	d.ScanArgs(t, "page-bytes", &pageBytes)
	var sources []Source
	for line := range strings.Lines(d.Input) {
		var source Source
		for i, word := range strings.Fields(line) {
			var err error
			name, value, _ := strings.Cut(word, "=")
			switch {
			case i == 0:
				_, err = fmt.Sscan(word, &source.Node[0])
			case name == "rtt":
				source.RoundTrip, err = time.ParseDuration(value)
			case name == "queued-bytes":
				_, err = fmt.Sscan(value, &source.QueuedBytes)
			case name == "bytes-per-sec":
				_, err = fmt.Sscan(value, &source.BytesPerSecond)
			case name == "excluded":
				source.Excluded = true
			default:
				d.Fatalf(t, "unknown attribute %q", word)
			}
			if err != nil {
				d.Fatalf(t, "%q: %v", line, err)
			}
		}
		sources = append(sources, source)
	}

	var out strings.Builder
	for {
		i, ok := ChooseSource(sources, pageBytes)
		if !ok {
			return out.String() + "none\n"
		}
		fmt.Fprintf(&out, "%d\n", sources[i].Node[0])
		sources[i].Excluded = true
	}
}

// runHealthScript applies events to one source's Health, and prints the state after each. An input
// line is an event and its time. The events are "failure", "probe-ok", "request-ok", and "status",
// which changes nothing.
func runHealthScript(t *testing.T, d *datadriven.TestData) string {
	start := time.Unix(1000, 0)
	var h Health
	var out strings.Builder
	for line := range strings.Lines(d.Input) {
		fields := strings.Fields(line)
		offset, err := time.ParseDuration(fields[1])
		if err != nil {
			d.Fatalf(t, "%q: %v", line, err)
		}

		now := start.Add(offset)
		switch fields[0] {
		case "failure":
			h = h.AfterFailure(now)
		case "probe-ok":
			h = h.AfterProbe()
		case "request-ok":
			h = h.AfterSuccess()
		case "status": // only prints the state
		default:
			d.Fatalf(t, "unknown event %q", fields[0])
		}

		fmt.Fprintf(&out, "%s %s: unhealthy=%v probe-due=%v", fields[0], fields[1], h.Unhealthy(), h.ProbeDue(now))
		if !h.ProbeAt.IsZero() {
			fmt.Fprintf(&out, " next-probe=%v", h.ProbeAt.Sub(start))
		}
		out.WriteString("\n")
	}
	return out.String()
}
