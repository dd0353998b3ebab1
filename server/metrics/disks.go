package metrics

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvtier/kvtier/server/disks"
	"github.com/kvtier/kvtier/tier"
)

// diskSeries is one exported value per disk.
type diskSeries struct {
	desc *prometheus.Desc
	kind prometheus.ValueType
	read func(d *disks.Status) float64
}

func perDisk(name, help string, read func(d *disks.Status) float64) diskSeries {
	return diskSeries{prometheus.NewDesc("kvtier_disk_"+name, help, []string{"disk"}, nil), kindOf(name), read}
}

var allDiskSeries = []diskSeries{
	perDisk("ready", "1 if the disk stores pages, 0 if it is loading, bypassed or failed.",
		func(d *disks.Status) float64 { return boolValue(d.State == tier.Ready) }),
	perDisk("loading", "1 while the disk's index is loaded at startup.",
		func(d *disks.Status) float64 { return boolValue(d.State == tier.Loading) }),
	perDisk("failures_total", "Times the disk went out of service.",
		func(d *disks.Status) float64 { return float64(d.Failures) }),
	perDisk("resets_total", "Times the disk was emptied because of a damaged index or an earlier node identity.",
		func(d *disks.Status) float64 { return float64(d.Resets) }),
	perDisk("page_bytes", "Page bytes on the disk.",
		func(d *disks.Status) float64 { return float64(d.PageBytes) }),
	perDisk("reads_total", "Reads from the disk; each may cover several pages.",
		func(d *disks.Status) float64 { return float64(d.IO.Reads) }),
	perDisk("read_bytes_total", "Page bytes read from the disk.",
		func(d *disks.Status) float64 { return float64(d.IO.ReadBytes) }),
	perDisk("read_seconds_total", "Time spent on reads from the disk, including queueing.",
		func(d *disks.Status) float64 { return d.IO.ReadTime.Seconds() }),
	perDisk("written_bytes_total", "Bytes written to the disk, including its index.",
		func(d *disks.Status) float64 { return float64(d.IO.WrittenBytes) }),
	perDisk("io_errors_total", "Reads, writes and syncs of the disk that failed.",
		func(d *disks.Status) float64 { return float64(d.IO.ReadErrors + d.IO.WriteErrors) }),
	perDisk("write_budget_bytes", "Bytes that may be written to the disk per day; 0 if unlimited.",
		func(d *disks.Status) float64 { return float64(d.WriteBudgetBytes) }),
	perDisk("write_budget_spent_bytes", "Bytes charged to the disk's write budget in the last 24 hours.",
		func(d *disks.Status) float64 { return float64(d.WriteBudgetSpent) }),
}

func collectDisks(ch chan<- prometheus.Metric, statuses []disks.Status) {
	for _, d := range statuses {
		for _, s := range allDiskSeries {
			ch <- prometheus.MustNewConstMetric(s.desc, s.kind, s.read(&d), d.Path)
		}
	}
}
