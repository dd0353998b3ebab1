package placement

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
)

// TestCopies runs the scripts in testdata/copies, which cover ChooseCopy and Health.
func TestCopies(t *testing.T) {
	datadriven.RunTest(t, "testdata/copies", func(t *testing.T, d *datadriven.TestData) string {
		switch d.Cmd {
		case "choose":
			return runChooseScript(t, d)
		case "health":
			return runHealthScript(t, d)
		}
		return "no such command\n"
	})
}

// runChooseScript reads one source per line, such as "7 distance=1ms queued=1000000
// speed=1000000000", where "out" excludes the source. It prints the order in which the sources
// would be tried.
func runChooseScript(t *testing.T, d *datadriven.TestData) string {
	var bytes int64
	d.ScanArgs(t, "bytes", &bytes)
	var copies []Copy
	for line := range strings.Lines(d.Input) {
		var c Copy
		for i, word := range strings.Fields(line) {
			var err error
			name, value, _ := strings.Cut(word, "=")
			switch {
			case i == 0:
				_, err = fmt.Sscan(word, &c.Node[0])
			case name == "distance":
				c.RoundTrip, err = time.ParseDuration(value)
			case name == "queued":
				_, err = fmt.Sscan(value, &c.QueuedBytes)
			case name == "speed":
				_, err = fmt.Sscan(value, &c.BytesPerSecond)
			case name == "out":
				c.Excluded = true
			}
			if err != nil {
				d.Fatalf(t, "%q: %v", line, err)
			}
		}
		copies = append(copies, c)
	}

	var out strings.Builder
	for {
		i, ok := ChooseCopy(copies, bytes)
		if !ok {
			return out.String() + "none\n"
		}
		fmt.Fprintf(&out, "%d\n", copies[i].Node[0])
		copies[i].Excluded = true
	}
}

// runHealthScript reads one event per line: "fail", "reach" (a successful probe) or "serve" (a
// successful request), followed by its time. After each, it prints whether the peer is skipped
// ("out") and whether a probe is due.
func runHealthScript(t *testing.T, d *datadriven.TestData) string {
	start := time.Unix(1000, 0)
	var h Health
	var out strings.Builder
	for line := range strings.Lines(d.Input) {
		f := strings.Fields(line)
		offset, err := time.ParseDuration(f[1])
		if err != nil {
			d.Fatalf(t, "%q: %v", line, err)
		}

		now := start.Add(offset)
		switch f[0] {
		case "fail":
			h = h.AfterFailure(now)
		case "reach":
			h = h.AfterProbe()
		case "serve":
			h = h.AfterSuccess()
		}

		fmt.Fprintf(&out, "out %v, due %v", h.Unhealthy(), h.ProbeDue(now))
		if !h.ProbeAt.IsZero() {
			fmt.Fprintf(&out, ", probe at %v", h.ProbeAt.Sub(start))
		}
		out.WriteString("\n")
	}
	return out.String()
}
