package admincmd

import (
	"context"
	"errors"
	"strings"
	"time"

	tea "charm.land/bubbletea/v2"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

// topScreen is the interactive form of top. It implements tea.Model.
type topScreen struct {
	next func() tea.Msg // waits for the next topFrame

	lines   []string
	failure error // why the latest sample failed; the screen then keeps showing the previous one
	height  int
	scroll  int // index of the first visible line
}

// topFrame is a rendered sample.
type topFrame struct {
	text string
	err  error
}

// runTopScreen shows samples until the user quits or ctx ends.
func runTopScreen(ctx context.Context, out *cli.Output, sampler *topSampler, interval time.Duration) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	next := func() tea.Msg {
		sample, err := sampler.next(ctx, interval)
		if err != nil {
			return topFrame{err: err}
		}
		var text strings.Builder
		err = printTop(&cli.Output{W: &text}, sample)
		return topFrame{text: text.String(), err: err}
	}

	screen := &topScreen{next: next, lines: []string{"collecting the first sample"}}
	_, err := tea.NewProgram(screen, tea.WithContext(ctx), tea.WithOutput(out.W), tea.WithoutSignalHandler()).Run()
	if errors.Is(err, tea.ErrProgramKilled) && ctx.Err() != nil {
		return nil
	}
	return err
}

func (s *topScreen) Init() tea.Cmd { return s.next }

func (s *topScreen) Update(msg tea.Msg) (tea.Model, tea.Cmd) {
	var cmd tea.Cmd
	switch msg := msg.(type) {
	case topFrame:
		// A failed sample keeps the previous lines on screen. Sampling continues in either case.
		if s.failure = msg.err; msg.err == nil {
			s.lines = strings.Split(strings.TrimRight(msg.text, "\n"), "\n")
		}
		cmd = s.next
	case tea.WindowSizeMsg:
		s.height = msg.Height
	case tea.KeyPressMsg:
		switch msg.String() {
		case "q", "esc", "ctrl+c":
			cmd = tea.Quit
		case "down", "j":
			s.scroll++
		case "up", "k":
			s.scroll--
		}
	}

	// Any message can change the scroll position, the content or the height, so clamp once here.
	s.scroll = max(0, min(s.scroll, len(s.lines)-s.visibleLines()))
	return s, cmd
}

// visibleLines returns how many lines of the sample fit on the screen above the footer.
func (s *topScreen) visibleLines() int {
	if s.height < 2 {
		return len(s.lines)
	}
	return min(len(s.lines), s.height-1)
}

func (s *topScreen) View() tea.View {
	footer := "q: quit   up, down: scroll"
	if s.failure != nil {
		footer = "q: quit   not updating: " + s.failure.Error()
	}

	view := tea.NewView(strings.Join(s.lines[s.scroll:][:s.visibleLines()], "\n") + "\n" + footer)
	view.AltScreen = true
	return view
}
