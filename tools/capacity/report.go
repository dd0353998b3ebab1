package capacity

import (
	_ "embed"
	"fmt"
	"html/template"
	"io"
	"slices"
	"strconv"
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

	lines := []string{fmt.Sprintf("trace: %s, %d requests in %v, blocks of %d tokens",
		r.Trace, r.Requests, roundedDuration(r.Seconds), a.BlockTokens)}
	if r.Observed != nil {
		lines = append(lines, fmt.Sprintf("observed: a hit rate of %s; the engines' own caches give %s at every size",
			formatPercent(r.Observed.HitRate), formatPercent(r.Observed.EngineHitRate)))
	}
	for _, m := range r.Models[:min(len(r.Models), maxListedModels)] {
		lines = append(lines, fmt.Sprintf("model: %s (%s)", m, r.SizeOrigin))
	}
	if omitted := len(r.Models) - maxListedModels; omitted > 0 {
		lines = append(lines, "and "+units.Count(omitted, "more model"))
	}

	prefill := "prefill: shown in tokens; for times, set --prefill-rate to what you have measured"
	if r.hasRate() {
		prefill = fmt.Sprintf("prefill: %.0f tokens/s per node (--prefill-rate)", a.PrefillTokensPerSecond)
	}
	return append(lines, cluster, prefill,
		fmt.Sprintf("assumed per node: GPU load %s/s, NVMe read %s/s and write %s/s, network %s/s",
			units.FormatBytes(a.GPULoadBytes), units.FormatBytes(a.DiskReadBytes),
			units.FormatBytes(a.DiskWriteBytes), units.FormatBytes(a.NetworkBytes)))
}

const maxListedModels = 8

// hasRate reports whether tokens can be converted to times.
func (r *Report) hasRate() bool { return r.Assumptions.PrefillTokensPerSecond > 0 }

// Header names the columns of Rows.
func (r *Report) Header() []string {
	saved, limit := "Tokens saved", "Busiest transfer"
	if r.hasRate() {
		saved = fmt.Sprintf("GPU time saved at %.0f tokens/s", r.Assumptions.PrefillTokensPerSecond)
		limit = "Limiting stage"
	}
	return []string{"RAM/node", "NVMe/node", "Hit rate", "Prefill tokens", saved, "NVMe writes/day", limit}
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
		saved := strconv.FormatInt(p.SavedTokens, 10)
		if r.hasRate() {
			saved = fmt.Sprintf("%v (%s)", roundedDuration(*p.SavedSeconds), formatPercent(*p.SavedFraction))
		}

		rows = append(rows, []string{
			units.FormatBytes(p.RAMBytes), units.FormatBytes(p.NVMeBytes), formatPercent(p.HitRate),
			strconv.FormatInt(p.PrefillTokens, 10), saved, writes, limit,
		})
	}
	return rows
}

// Conclusion says which size reaches the target, or why none does.
func (r *Report) Conclusion() string {
	best := "with unlimited space, the best possible hit rate for this trace is " + formatPercent(r.UnlimitedHitRate)
	target := formatPercent(r.TargetHitRate)
	switch {
	case r.TargetHitRate == 0:
		return best
	case r.Smallest != nil:
		return fmt.Sprintf("smallest configuration that reaches %s: %s of RAM and %s of NVMe per node, with %s",
			target, units.FormatBytes(r.Smallest.RAMBytes), units.FormatBytes(r.Smallest.NVMeBytes),
			formatPercent(r.Smallest.HitRate))
	case r.TargetHitRate > r.UnlimitedHitRate:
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
		{"Prefill (millions of tokens)", func(p *Point) float64 { return float64(p.PrefillTokens) / 1e6 }},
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
