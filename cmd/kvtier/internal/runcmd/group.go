package runcmd

import (
	"context"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
)

// groupGrace is how long the command's other processes get to exit, as in guardScript.
const groupGrace = 10 * time.Second

// isStopSignal reports whether supervisors or terminals use sig to stop a program.
func isStopSignal(sig syscall.Signal) bool {
	return sig == syscall.SIGTERM || sig == syscall.SIGINT || sig == syscall.SIGHUP || sig == syscall.SIGQUIT
}

// endGroup ends what the command has left in its process group, if this run was told to stop. A launch script often
// exits before its engine, which would keep its GPUs. The command must have ended.
func (s *supervisor) endGroup(ctx context.Context, signals <-chan os.Signal) {
	j := &s.job
	for len(signals) > 0 {
		if sig, _ := (<-signals).(syscall.Signal); isStopSignal(sig) && j.stopSignal == 0 {
			j.stopSignal, j.unshared = sig, append(j.unshared, sig)
		}
	}
	if j.stopSignal == 0 || j.group == 0 {
		return
	}

	if slices.Contains(j.unshared, j.stopSignal) {
		_ = syscall.Kill(-j.group, j.stopSignal)
	}
	_ = syscall.Kill(-j.group, syscall.SIGCONT) // a stopped process cannot handle the signal
	isEmpty := func() bool {
		s.reap()
		return !j.hasSurvivors()
	}
	if !waitUntil(ctx, groupGrace, isEmpty) {
		s.log.Printf("killing the command's remaining processes, which did not stop in %v", groupGrace)
	}

	// Kill even a group that looks empty, because a scan can miss a process that was forked meanwhile.
	_ = syscall.Kill(-j.group, syscall.SIGKILL)
	if !waitUntil(ctx, groupGrace, isEmpty) {
		s.log.Printf("process group %d has survived SIGKILL; it may be another user's, or hang in a driver", j.group)
	}
	j.group = 0
}

// hasSurvivors reports whether the command's group may have a live process besides the guard.
func (j *job) hasSurvivors() bool {
	// /proc may be missing, or belong to another PID namespace.
	self, _ := procfs.Self()
	processes, err := procfs.AllProcs()
	if err != nil || self.PID != os.Getpid() {
		return syscall.Kill(-j.group, 0) == nil
	}

	return slices.ContainsFunc(processes, func(p procfs.Proc) bool {
		if group, _ := syscall.Getpgid(p.PID); group != j.group || p.PID == j.guardPID {
			return false
		}
		stat, err := p.Stat()
		return err == nil && (stat.State != "Z" || stat.NumThreads > 1)
	})
}
