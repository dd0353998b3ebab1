package benchcmd

import (
	"io"
	"os"

	"github.com/vbauerster/mpb/v8"
	"github.com/vbauerster/mpb/v8/decor"

	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
)

// progress is a progress bar that is shown only on a terminal.
type progress struct {
	name  string
	pool  *mpb.Progress
	bar   *mpb.Bar
	total int64
}

// newProgress draws on w if it is a terminal.
func newProgress(w io.Writer, name string) *progress {
	p := &progress{name: name}
	if f, ok := w.(*os.File); ok && cli.IsTerminal(f) {
		p.pool = mpb.New(mpb.WithOutput(w), mpb.WithWidth(48))
	}
	return p
}

// update sets the bar's position. It is not safe for concurrent use.
func (p *progress) update(done, total int64) {
	if p.pool == nil {
		return
	}
	if p.bar == nil {
		p.total = total
		p.bar = p.pool.New(total, mpb.BarStyle(),
			mpb.PrependDecorators(decor.Name(p.name+" "), decor.CountersNoUnit("%d / %d")),
			mpb.AppendDecorators(decor.Percentage(), decor.Name(" "), decor.AverageETA(decor.ET_STYLE_MMSS)),
			mpb.BarRemoveOnComplete())
	}
	p.bar.SetCurrent(done)
}

// close removes the bar.
func (p *progress) close() {
	if p.pool == nil {
		return
	}
	if p.bar != nil {
		p.bar.Abort(true)
	}
	p.pool.Wait()
}
