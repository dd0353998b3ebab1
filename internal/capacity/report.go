package capacity

import (
	_ "embed"
	"fmt"
	"html/template"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/go-analyze/charts"

	"github.com/kvtier/kvtier/internal/units"
)

func formatPercent(fraction float64) string { return fmt.Sprintf("%.1f%%", 100*fraction) }

// roundedDuration converts seconds to a Duration that is rounded for display.
func roundedDuration(seconds float64) time.Duration {
	d := time.Duration(seconds * float64(time.Second))
	if d < 10*time.Second {
		return d.Round(time.Millisecond)
	}
	return d.Round(time.Second)
}

// Inputs describes the trace and the assumptions, one line each.
func (r *Report) Inputs() []string {
	a := &r.Assumptions
	cluster := fmt.Sprintf("cluster: %s, %s routing, %s policy", units.Count(a.Nodes, "node"), a.Route, a.Policy)
	if a.engineNodes() < a.Nodes {
		cluster += fmt.Sprintf(", engines on %d", a.engineNodes())
	}
	if a.Nodes > 1 && a.SpillBytes > 0 {
		cluster += fmt.Sprintf(", spilling up to %s/s per node", units.FormatBytes(a.SpillBytes))
	}

	return []string{
		fmt.Sprintf(
			"trace: %s, %d requests in %v, blocks of %d tokens",
			r.Trace,
			r.Requests,
			roundedDuration(r.Seconds),
			a.BlockTokens,
		),
		fmt.Sprintf("model: %s per token, prefill at %.0f tokens/s per node", units.FormatBytes(a.BytesPerToken),
			a.PrefillTokensPerSecond),
		cluster,
		fmt.Sprintf("per node: GPU load %s/s, NVMe read %s/s and write %s/s, network %s/s",
			units.FormatBytes(a.GPULoadBytes), units.FormatBytes(a.DiskReadBytes),
			units.FormatBytes(a.DiskWriteBytes), units.FormatBytes(a.NetworkBytes)),
	}
}

// Header names the columns of Rows.
func (*Report) Header() []string {
	return []string{"RAM/node", "NVMe/node", "Hit rate", "GPU time saved", "NVMe writes/day", "Limiting stage"}
}

// Rows returns one table row per point.
func (r *Report) Rows() (rows [][]string) {
	for i := range r.Points {
		p := &r.Points[i]
		writes, limit := "-", p.Limit.Name
		if r.Seconds > 0 {
			writes = units.FormatBytes(int64(p.DiskWriteBytesPerDay))
			limit += fmt.Sprintf(" (%.0f%% busy)", 100*p.Limit.Utilization)
		}

		rows = append(rows, []string{
			units.FormatBytes(p.RAMBytes), units.FormatBytes(p.NVMeBytes), formatPercent(p.HitRate),
			fmt.Sprintf("%v (%s)", roundedDuration(p.SavedSeconds), formatPercent(p.SavedFraction)), writes, limit,
		})
	}
	return rows
}

// Conclusion says which size reaches the target, or why none does.
func (r *Report) Conclusion() string {
	best := "the best possible hit rate for this trace is " + formatPercent(r.BestHitRate)
	target := formatPercent(r.TargetHitRate)
	switch {
	case r.TargetHitRate == 0:
		return best
	case r.Smallest != nil:
		return fmt.Sprintf("smallest configuration that reaches %s: %s of RAM and %s of NVMe per node, with %s",
			target, units.FormatBytes(r.Smallest.RAMBytes), units.FormatBytes(r.Smallest.NVMeBytes),
			formatPercent(r.Smallest.HitRate))
	case r.TargetHitRate > r.BestHitRate:
		return fmt.Sprintf("no cache can reach %s: %s", target, best)
	}
	return fmt.Sprintf("none of these sizes reaches %s; try larger ones: %s", target, best)
}

//go:embed report.html
var reportHTML string

// WriteHTML writes the report as a self-contained page with plots.
func (r *Report) WriteHTML(w io.Writer) error {
	var plots []template.HTML
	for _, plot := range []struct {
		title string
		value func(*Point) float64
	}{
		{"Token hit rate (%)", func(p *Point) float64 { return 100 * p.HitRate }},
		{"GPU time saved (% of prefill)", func(p *Point) float64 { return 100 * p.SavedFraction }},
		{"NVMe writes per node (TiB/day)", func(p *Point) float64 { return p.DiskWriteBytesPerDay / (1 << 40) }},
	} {
		svg, err := r.plot(plot.title, plot.value)
		if err != nil {
			return fmt.Errorf("plot %q: %w", plot.title, err)
		}
		plots = append(plots, template.HTML(svg)) // contains only our own labels
	}

	page, err := template.New("report").Parse(reportHTML)
	if err != nil {
		return err
	}
	return page.Execute(w, struct {
		*Report
		Plots []template.HTML
	}{r, plots})
}

// plot draws a value over the RAM sizes as SVG, with one line per NVMe size.
func (r *Report) plot(title string, value func(*Point) float64) (string, error) {
	var ramSizes, nvmeSizes []string
	var lines [][]float64

	// The points are sorted by RAM, so each line receives its values in the order of the x axis.
	for i := range r.Points {
		p := &r.Points[i]
		if i == 0 || p.RAMBytes != r.Points[i-1].RAMBytes {
			ramSizes = append(ramSizes, units.FormatBytes(p.RAMBytes))
		}

		name := "NVMe " + units.FormatBytes(p.NVMeBytes)
		if !slices.Contains(nvmeSizes, name) {
			nvmeSizes, lines = append(nvmeSizes, name), append(lines, nil)
		}
		line := slices.Index(nvmeSizes, name)
		lines[line] = append(lines[line], value(p))
	}

	options := charts.NewLineChartOptionWithData(lines)
	options.Title.Text = title
	options.Legend.SeriesNames = nvmeSizes
	options.Legend.Offset = charts.OffsetStr{Top: charts.PositionBottom}
	options.XAxis.Labels = ramSizes
	options.XAxis.Title = "RAM per node"
	options.YAxis[0].Min = new(0.0)

	painter := charts.NewPainter(charts.PainterOptions{OutputFormat: charts.ChartOutputSVG, Width: 720, Height: 360})
	if err := painter.LineChart(options); err != nil {
		return "", err
	}
	svg, err := painter.Bytes()
	return strings.TrimSpace(string(svg)), err
}
