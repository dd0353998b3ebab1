package runcmd

import (
	"fmt"
	"syscall"
	"testing"
	"time"
)

func TestRestartsBackOffAfterSIGKILL(t *testing.T) {
	for sig, want := range map[syscall.Signal]string{
		syscall.SIGKILL: "[1s 2s 4s 8s 16s]",
		syscall.SIGSEGV: "[1s 1s 1s 1s 1s]",
	} {
		var restarts restartCount
		var delays []time.Duration
		for range 2 * maxRestarts {
			if delay, ok := restarts.next(syscall.WaitStatus(sig), time.Minute); ok {
				delays = append(delays, delay)
			}
		}
		if fmt.Sprint(delays) != want {
			t.Errorf("%v: delays %v, want %s", sig, delays, want)
		}
		if delay, ok := restarts.next(syscall.WaitStatus(sig), stableUptime); !ok || delay != restartDelay {
			t.Errorf("%v after a long uptime: delay %v, restarted %t", sig, delay, ok)
		}
	}
}
