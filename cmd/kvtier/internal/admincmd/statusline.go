package admincmd

import (
	"fmt"
	"io"
	"os"
	"time"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// statusLine is a progress line that updates in place on a terminal. Without a terminal, it writes
// occasional log lines instead.
type statusLine struct {
	terminal   io.Writer // nil unless the output is a terminal
	log        io.Writer // used if terminal is nil
	shown      bool      // the terminal has a line to erase
	paused     bool      // the plan was paused at the last update
	lastLogged time.Time
}

func newStatusLine(w io.Writer) *statusLine {
	if f, ok := w.(*os.File); ok && cli.IsTerminal(f) {
		return &statusLine{terminal: w}
	}
	return &statusLine{log: w}
}

// showPlan displays a plan's progress. Without a terminal, it logs when the plan pauses or resumes.
func (l *statusLine) showPlan(p *kvtierv1.PlanStatus) {
	l.show(formatPlanProgress(p))
	if paused := p.GetRecord().GetState() == kvtierv1.PlanState_PLAN_STATE_PAUSED; paused != l.paused &&
		!admin.PlanEnded(p) {
		l.paused = paused
		if l.terminal == nil {
			fmt.Fprintln(l.log, formatPlanProgress(p))
		}
	}
}

// showPeriodically displays line. Without a terminal, it logs at most one line per interval.
func (l *statusLine) showPeriodically(line string, interval time.Duration) {
	l.show(line)
	if l.terminal == nil && time.Since(l.lastLogged) >= interval {
		l.lastLogged = time.Now()
		fmt.Fprintln(l.log, line)
	}
}

// show replaces the line on a terminal. Without a terminal, it does nothing.
func (l *statusLine) show(line string) {
	if l.terminal != nil {
		l.shown = true
		fmt.Fprintf(l.terminal, "\r\x1b[K%s", line)
	}
}

// close erases the line.
func (l *statusLine) close() {
	if l.shown {
		fmt.Fprint(l.terminal, "\r\x1b[K")
	}
}
