package harness

import (
	"fmt"
	"time"

	"golang.org/x/sys/unix"
)

// SelfCPU returns the CPU time used by this process.
func SelfCPU() time.Duration {
	var r unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &r) // cannot fail with RUSAGE_SELF
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// ProcessCPU returns the CPU time used by a process.
func ProcessCPU(pid int) (time.Duration, error) {
	var t unix.Timespec

	// Build the clock ID as clock_getcpuclockid(3) does. It is more precise than the ticks in
	// /proc.
	clock := ^pid<<3 | 2
	if err := unix.ClockGettime(int32(clock), &t); err != nil {
		return 0, fmt.Errorf("read CPU time of process %d: %w", pid, err)
	}
	return time.Duration(t.Nano()), nil
}
