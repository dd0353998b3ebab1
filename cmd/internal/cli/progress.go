package cli

import (
	"io"
	"os"

	"github.com/vbauerster/mpb/v8"
	"github.com/vbauerster/mpb/v8/decor"
)

// ProgressBar is a progress bar that is shown only on a terminal.
type ProgressBar struct {
	name      string
	container *mpb.Progress // nil without a terminal
	bar       *mpb.Bar
}

// NewProgressBar draws on w if it is a terminal.
func NewProgressBar(w io.Writer, name string) *ProgressBar {
	p := &ProgressBar{name: name}
	if f, ok := w.(*os.File); ok && IsTerminal(f) {
		p.container = mpb.New(mpb.WithOutput(w), mpb.WithWidth(48))
	}
	return p
}

// Update sets the bar's position. It is not safe for concurrent use.
func (p *ProgressBar) Update(done, total int64) {
	if p.container == nil {
		return
	}
	if p.bar == nil {
		p.bar = p.container.New(total, mpb.BarStyle(),
			mpb.PrependDecorators(decor.Name(p.name+" "), decor.CountersNoUnit("%d / %d")),
			mpb.AppendDecorators(decor.Percentage(), decor.Name(" "), decor.AverageETA(decor.ET_STYLE_MMSS)),
			mpb.BarRemoveOnComplete())
	}
	p.bar.SetCurrent(done)
}

// Close removes the bar.
func (p *ProgressBar) Close() {
	if p.container == nil {
		return
	}
	if p.bar != nil {
		p.bar.Abort(true)
	}
	p.container.Wait()
}
