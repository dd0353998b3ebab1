package runcmd

import (
	"bytes"
	"context"
	"os"
	"os/exec"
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

// witnessScript prints a line at the end of its input, unless one of a terminal's stop signals has ended it before.
const witnessScript = `trap exit HUP INT QUIT; trap '' TERM USR1 USR2 ALRM ABRT TSTP TTIN TTOU; read -r line; echo`

// watchTerminal starts a shell in the command's process group, to notice a Ctrl-C or a hangup. A terminal sends
// those to that group only, and a script that traps them can exit with any code. Call finish once the command has
// ended; it ends the shell and records such a signal as a stop.
func (j *job) watchTerminal() (finish func(), err error) {
	shell := exec.Command("/bin/sh", "-c", witnessScript, "kvtier-witness")
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pgid: j.pid}
	var output bytes.Buffer
	shell.Stdout = &output
	input, err := shell.StdinPipe()
	if err != nil {
		return nil, err
	}
	if err := shell.Start(); err != nil {
		return nil, err
	}

	return func() {
		_ = input.Close()
		timeout := time.AfterFunc(groupGrace, func() { _ = shell.Process.Kill() }) // it may have got SIGSTOP
		defer timeout.Stop()
		_ = shell.Wait() // fails if the supervisor has reaped it
		if output.Len() == 0 && j.stopSignal == 0 {
			j.stopSignal = syscall.SIGINT
		}
	}, nil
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
