package admincmd

import (
	"strings"
	"testing"

	tea "charm.land/bubbletea/v2"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func TestTopFitsTheTerminalAndQuits(t *testing.T) {
	// Use very large numbers, a long node name and a long problem text.
	heavyTraffic := topTraffic{
		FetchesPerSecond:     1e7,
		HitBlocksPerSecond:   1e9,
		HitRate:              1,
		RemoteBytesPerSecond: 1e11,
		Leases:               1e7,
		Attachments:          9999,
	}
	node := topNode{Current: heavyTraffic, NodeStatus: &kvtierv1.NodeStatus{
		Name:   "ip-10-120-33-17.us-west-2.compute.internal",
		State:  "up",
		Leader: true,
		Tiers: []*kvtierv1.TierStatus{
			{Tier: kvtierv1.Tier_TIER_HBM, BudgetBytes: 1, PageBytes: 1},
			{Tier: kvtierv1.Tier_TIER_RAM, BudgetBytes: 1, PageBytes: 1},
		},
	}}
	longProblem := strings.Repeat("a problem ", 30)
	sample := &topOutput{Nodes: []topNode{node}, Traffic: heavyTraffic, Problems: []string{longProblem}}

	var text strings.Builder
	if err := printTop(&cli.Output{W: &text}, sample); err != nil {
		t.Fatal(err)
	}
	screen := &topScreen{}
	screen.Update(tea.WindowSizeMsg{Width: topColumns, Height: 7})
	screen.Update(topFrame{text: text.String()})

	lines := strings.Split(screen.View().Content, "\n")
	if len(lines) != 7 || !strings.Contains(lines[4], "compute.internal*") {
		t.Errorf("want 7 lines that show the end of the leader's name, got:\n%s", screen.View().Content)
	}
	for line := range strings.SplitSeq(text.String(), "\n") {
		if len(line) > topColumns {
			t.Errorf("line has %d columns, want at most %d: %s", len(line), topColumns, line)
		}
	}
	if _, cmd := screen.Update(tea.KeyPressMsg{Code: 'q', Text: "q"}); cmd == nil || cmd() != (tea.QuitMsg{}) {
		t.Error("q does not quit")
	}
}
