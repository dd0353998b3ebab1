package runcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"runtime"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

const (
	maxRestarts  = 5
	restartDelay = time.Second
)

// supervisor runs the command and its private node, if any. One goroutine starts, signals and reaps both, so a
// process ID is never used after it has been freed.
type supervisor struct {
	log                 *log.Logger
	job                 job
	node                *privateNode // nil with a shared node
	socket, adminSocket string
	asGiven             bool // see usage

	signals, childEvents  chan os.Signal
	jobStatus, nodeStatus syscall.WaitStatus // of the latest exits
}

// run returns once the command and the private node have ended. Its error has the command's exit code.
func (s *supervisor) run(ctx context.Context) error {
	// The kernel sends Pdeathsig when the thread that started a child ends.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	s.handleSignals()

	if s.node != nil {
		defer s.node.close()
		if err := s.startNode(ctx); err != nil {
			s.stopNode()
			return err
		}
	}

	// From here on, the command decides what a signal means.
	ctx = context.WithoutCancel(ctx)
	usage := &usage{socket: s.adminSocket, isShared: s.node == nil, asGiven: s.asGiven}
	if err := usage.begin(ctx); err != nil {
		s.log.Printf("cannot read the node's status, but starting the command: %v", err)
	}
	if err := s.job.start(s.socket); err != nil {
		s.stopNode()
		return err
	}

	stopWatching := usage.watch(ctx)
	s.waitForJob()
	s.node.releaseDir()
	stopWatching()
	s.stopNode()
	s.log.Print(usage.summary())

	if s.jobStatus.Signaled() {
		return &cli.ExitError{Code: exitSignalBase + int(s.jobStatus.Signal())}
	}
	return &cli.ExitError{Code: s.jobStatus.ExitStatus()}
}

// handleSignals subscribes to signals until the process exits, so that none can interrupt the flush.
func (s *supervisor) handleSignals() {
	s.signals, s.childEvents = make(chan os.Signal, 2*len(forwardedSignals)), make(chan os.Signal, 1)
	signal.Notify(s.childEvents, syscall.SIGCHLD)
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE) // the reader of stderr may end first
	for _, sig := range forwardedSignals {
		if !signal.Ignored(sig) { // the command inherits what nohup has ignored
			signal.Notify(s.signals, sig)
		}
	}
}

// startNode starts the private node and waits until it is ready, it fails, or a signal ends the run.
func (s *supervisor) startNode(ctx context.Context) error {
	var ready <-chan struct{}
	err := s.node.claimDir(ctx, s.log)
	if err == nil {
		ready, err = s.node.start()
	}
	if err != nil && ctx.Err() == nil {
		return err
	}

	// If ctx has ended, its signal is about to arrive, unless it preceded handleSignals.
	var cancelled <-chan time.Time
	if ctx.Err() != nil {
		ready, cancelled = nil, time.After(claimWait)
	}
	for {
		select {
		case <-ready:
			c := s.node.config
			s.socket, s.adminSocket = c.Socket, cmp.Or(c.AdminSocket, c.Socket)
			s.log.Printf("started a node in %s; inspect it with: kvtier status --socket %s",
				cmp.Or(c.Dir, "RAM only"), shellJoin(s.adminSocket))
			return nil
		case <-s.childEvents:
			if s.reap() {
				return fmt.Errorf("the node did not start (%s), so the command was not run", describe(s.nodeStatus))
			}
		case sig := <-s.signals:
			if sig == syscall.SIGINT || sig == syscall.SIGTERM || sig == syscall.SIGHUP || sig == syscall.SIGQUIT {
				return &cli.ExitError{Code: exitSignalBase + int(number(sig))}
			}
		case <-cancelled:
			return errors.New("interrupted before the command started")
		}
	}
}

// waitForJob forwards signals and restarts the node until the command ends.
func (s *supervisor) waitForJob() {
	var restart <-chan time.Time
	for restarts := 0; s.job.pid != 0; {
		select {
		case sig := <-s.signals:
			if sig == syscall.SIGTERM {
				s.node.releaseDir()
			}
			s.job.forward(number(sig))
		case <-s.childEvents:
			if !s.reap() || s.job.pid == 0 {
				continue
			}
			if restarts == maxRestarts {
				s.log.Printf("the node ended (%s) after %d restarts; the command goes on without a cache",
					describe(s.nodeStatus), restarts)
				continue
			}
			restarts++
			s.log.Printf("the node ended (%s); restart %d of %d", describe(s.nodeStatus), restarts, maxRestarts)
			restart = time.After(restartDelay)
		case <-restart:
			if _, err := s.node.start(); err != nil {
				s.log.Printf("%v; the command goes on without a cache", err)
			}
		}
	}
}

// stopNode lets the private node flush, and kills it if it exceeds its shutdown timeout.
func (s *supervisor) stopNode() {
	if s.node == nil || s.node.pid == 0 {
		return
	}
	_ = syscall.Kill(s.node.pid, syscall.SIGTERM)
	for timeout := time.After(s.node.stopTimeout()); s.node.pid != 0; {
		select {
		case <-s.childEvents:
			s.reap()
		case <-timeout:
			_ = syscall.Kill(s.node.pid, syscall.SIGKILL)
			s.log.Printf("killed the node, which did not stop in %v; unflushed pages are lost", s.node.stopTimeout())
			return
		}
	}
	if s.nodeStatus.ExitStatus() > 0 {
		s.log.Printf("the node failed while it stopped (%s); unflushed pages are lost", describe(s.nodeStatus))
	}
}

// reap collects all children that have ended or stopped, including the orphans that process 1 inherits. It
// reports whether the node has ended.
func (s *supervisor) reap() (nodeEnded bool) {
	for {
		var status syscall.WaitStatus
		pid, _ := syscall.Wait4(-1, &status, syscall.WNOHANG|syscall.WUNTRACED, nil)
		switch {
		case pid <= 0:
			return nodeEnded
		case status.Stopped():
			if pid == s.job.pid {
				s.job.stopped(status.StopSignal())
			}
		case pid == s.job.pid:
			s.job.takeTerminal()
			s.job.pid, s.jobStatus = 0, status
		case s.node != nil && pid == s.node.pid:
			s.node.pid, s.nodeStatus, nodeEnded = 0, status, true
		}
	}
}

// describe says how a process has ended.
func describe(status syscall.WaitStatus) string {
	if status.Signaled() {
		return status.Signal().String()
	}
	return fmt.Sprintf("exit code %d", status.ExitStatus())
}

func number(sig os.Signal) syscall.Signal {
	n, _ := sig.(syscall.Signal) // the only implementation
	return n
}
