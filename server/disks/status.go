package disks

import (
	"fmt"

	"github.com/kvtier/kvtier/tier/storage"
)

// Status is the state of one disk, or of all together. Counters start when the node does.
type Status struct {
	Path           string
	storage.Usage  // a failed disk has no budget
	IO             storage.IO
	LoadedFraction float64 // fraction of the index; below 1 only while Loading
	Resets         int64   // times the disk was emptied because its index was damaged or another node wrote it
	Failures       int64   // times the disk went out of service

	FileSystemBytes  int64 // approximates the drive's size; 0 if it is unknown or in memory
	WriteBudgetBytes int64 // per day; 0 if unlimited
	WriteBudgetSpent int64 // in the last 24 hours; 0 if unlimited
}

// Problem returns a line for the operator if the disk is not fully in service, or "".
func (s *Status) Problem() string {
	switch {
	case s.State == storage.Loading:
		return fmt.Sprintf("disk %s is loading its index (%.0f%%); pages that are not loaded yet are misses",
			s.Path, 100*s.LoadedFraction)
	case s.State == storage.Failed:
		return fmt.Sprintf("disk %s has failed and is being retried: %s", s.Path, s.Reason)
	case s.State == storage.Bypass:
		return fmt.Sprintf("disk %s is bypassed: %s", s.Path, s.Reason)
	case s.Degraded:
		return fmt.Sprintf("disk %s: %s", s.Path, s.Reason)
	}
	return ""
}

// Total combines the usage and resets of all disks. The combined state is Loading if any disk is
// loading, otherwise Ready if any disk is ready, and otherwise Bypass.
func Total(disks []Status) (total Status) {
	inState := map[storage.State]int{}
	for _, d := range disks {
		inState[d.State]++
		total.LoadedFraction += d.LoadedFraction
		total.Resets += d.Resets

		total.BudgetBytes += d.BudgetBytes
		total.AllocatedBytes += d.AllocatedBytes
		total.UsedBytes += d.UsedBytes
		total.PageBytes += d.PageBytes
		total.InFlightBytes += d.InFlightBytes
		total.DeadBytes += d.DeadBytes
		total.Pages += d.Pages
	}
	total.LoadedFraction /= float64(max(len(disks), 1))

	switch {
	case inState[storage.Loading] > 0:
		total.State = storage.Loading
	case inState[storage.Ready] > 0:
		total.State = storage.Ready
	default:
		total.State = storage.Bypass
		total.Reason = "no disk accepts writes; new pages are kept in RAM only"
	}
	return total
}

// addCounters adds the fields of io that are not gauges.
func addCounters(sum *storage.IO, io storage.IO) {
	sum.Reads += io.Reads
	sum.Writes += io.Writes
	sum.ReadBytes += io.ReadBytes
	sum.WrittenBytes += io.WrittenBytes
	sum.ReadTime += io.ReadTime
	sum.WriteTime += io.WriteTime
	sum.ReadErrors += io.ReadErrors
	sum.WriteErrors += io.WriteErrors
}
