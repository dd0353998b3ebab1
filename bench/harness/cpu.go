package harness

import (
	"fmt"
	"time"

	"golang.org/x/sys/unix"
)

// SelfCPU is the processor time of this process.
func SelfCPU() time.Duration {
	var r unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &r) // cannot fail for oneself
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// ProcessCPU is the processor time of another process.
func ProcessCPU(pid int) (time.Duration, error) {
	var t unix.Timespec
	clock := ^pid<<3 | 2                                        // as clock_getcpuclockid(3) makes it: by the scheduler's own count, not by ticks
	if err := unix.ClockGettime(int32(clock), &t); err != nil { //nolint:gosec // a process number has 22 bits
		return 0, fmt.Errorf("processor time of process %d: %w", pid, err)
	}
	return time.Duration(t.Nano()), nil
}
