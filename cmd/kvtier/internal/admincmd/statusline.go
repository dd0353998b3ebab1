package admincmd

import (
	"fmt"
	"io"
	"os"
	"time"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
)

// statusLine is a progress line that updates in place on a terminal. Without a terminal, it logs
// a line now and then.
type statusLine struct {
	w      io.Writer // nil unless the output is a terminal
	log    io.Writer
	shown  bool
	paused bool
	logged time.Time
}

func newStatusLine(w io.Writer) *statusLine {
	if f, ok := w.(*os.File); ok && cli.IsTerminal(f) {
		return &statusLine{w: w}
	}
	return &statusLine{log: w}
}

// showPlan displays a plan's progress. Without a terminal, it logs when the plan pauses or resumes.
func (l *statusLine) showPlan(p *admin.PlanStatus) {
	l.show(planLine(p))
	if paused := p.State == "paused"; paused != l.paused && !p.Ended() {
		l.paused = paused
		if l.w == nil {
			fmt.Fprintln(l.log, planLine(p))
		}
	}
}

// showPeriodically displays line. Without a terminal, it logs at most one line per interval.
func (l *statusLine) showPeriodically(line string, interval time.Duration) {
	l.show(line)
	if l.w == nil && time.Since(l.logged) >= interval {
		l.logged = time.Now()
		fmt.Fprintln(l.log, line)
	}
}

func (l *statusLine) show(line string) {
	if l.w != nil {
		l.shown = true
		fmt.Fprintf(l.w, "\r\x1b[K%s", line)
	}
}

func (l *statusLine) close() {
	if l.shown {
		fmt.Fprint(l.w, "\r\x1b[K")
	}
}
