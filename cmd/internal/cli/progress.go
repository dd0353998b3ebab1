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
	terminal  io.Writer     // nil without a terminal
	container *mpb.Progress // nil, like bar, unless the bar is shown
	bar       *mpb.Bar
}

// NewProgressBar draws on w if it is a terminal.
func NewProgressBar(w io.Writer, name string) *ProgressBar {
	p := &ProgressBar{name: name}
	if f, ok := w.(*os.File); ok && IsTerminal(f) {
		p.terminal = w
	}
	return p
}

// Update sets the bar's position. It is not safe for concurrent use.
func (p *ProgressBar) Update(done, total int64) {
	if p.terminal == nil {
		return
	}
	if p.bar == nil {
		p.container = mpb.New(mpb.WithOutput(p.terminal), mpb.WithWidth(48))
		p.bar = p.container.New(total, mpb.BarStyle(),
			mpb.PrependDecorators(decor.Name(p.name+" "), decor.CountersNoUnit("%d / %d")),
			mpb.AppendDecorators(decor.Percentage(), decor.Name(" "), decor.AverageETA(decor.ET_STYLE_MMSS)),
			mpb.BarRemoveOnComplete())
	}
	p.bar.SetCurrent(done)
}

// Close removes the bar, if it is shown. A later Update shows it again.
func (p *ProgressBar) Close() {
	if p.bar == nil {
		return
	}
	p.bar.Abort(true)
	p.container.Wait()
	p.bar = nil
	p.container = nil
}
