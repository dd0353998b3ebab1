package benchcmd

import (
	"io"
	"os"

	"github.com/vbauerster/mpb/v8"
	"github.com/vbauerster/mpb/v8/decor"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

// progressBar is a progress bar that is shown only on a terminal.
type progressBar struct {
	name      string
	container *mpb.Progress // nil without a terminal
	bar       *mpb.Bar
	total     int64
}

// newProgressBar draws on w if it is a terminal.
func newProgressBar(w io.Writer, name string) *progressBar {
	p := &progressBar{name: name}
	if f, ok := w.(*os.File); ok && cli.IsTerminal(f) {
		p.container = mpb.New(mpb.WithOutput(w), mpb.WithWidth(48))
	}
	return p
}

// update sets the bar's position. It is not safe for concurrent use.
func (p *progressBar) update(done, total int64) {
	if p.container == nil {
		return
	}
	if p.bar == nil {
		p.total = total
		p.bar = p.container.New(total, mpb.BarStyle(),
			mpb.PrependDecorators(decor.Name(p.name+" "), decor.CountersNoUnit("%d / %d")),
			mpb.AppendDecorators(decor.Percentage(), decor.Name(" "), decor.AverageETA(decor.ET_STYLE_MMSS)),
			mpb.BarRemoveOnComplete())
	}
	p.bar.SetCurrent(done)
}

// close removes the bar.
func (p *progressBar) close() {
	if p.container == nil {
		return
	}
	if p.bar != nil {
		p.bar.Abort(true)
	}
	p.container.Wait()
}
