package runcmd

import (
	"cmp"
	"context"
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
	stableUptime = time.Hour // after which a node's earlier restarts no longer count
)

// restartCount is the number of a node's restarts in a row.
type restartCount int

// next counts the end of a node, and returns whether and when to restart it. SIGKILL usually comes from the OOM
// killer, so the delay then doubles: a new node would compete with the engine for the same memory.
func (n *restartCount) next(status syscall.WaitStatus, uptime time.Duration) (delay time.Duration, ok bool) {
	if uptime >= stableUptime {
		*n = 0
	}
	if *n == maxRestarts {
		return 0, false
	}

	delay = restartDelay
	if status.Signal() == syscall.SIGKILL {
		delay <<= *n
	}
	*n++
	return delay, true
}

// supervisor runs the command and its private node, if any. One goroutine starts, signals and reaps both, so a
// process ID is never used after it has been freed.
type supervisor struct {
	log                 *log.Logger
	job                 job
	node                *privateNode // nil with a shared node
	socket, adminSocket string
	asGiven             bool // no arguments were added to the command

	childEvents chan os.Signal
	nodeStatus  syscall.WaitStatus // of its latest exit
}

// run returns once the command and the private node have ended. Its error has the command's exit code.
func (s *supervisor) run(ctx context.Context) error {
	// The kernel sends Pdeathsig when the thread that started the node ends.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	s.childEvents = make(chan os.Signal, 1)
	signal.Notify(s.childEvents, syscall.SIGCHLD)
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE) // the reader of stderr may end first

	var tempDir string
	if s.node != nil {
		tempDir = s.node.socketDir
		defer s.stopNode()
		if err := s.startNode(ctx); err != nil {
			return err
		}
	}
	before, err := takeSample(ctx, s.adminSocket)

	// From here on, the command decides what a signal means, and none can interrupt the flush.
	signals := notifyForwarded()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	ctx = context.WithoutCancel(ctx)

	if err != nil {
		s.log.Printf("starting the command, but %s", s.unreachable(err))
	}
	s.explainCommand(before)
	if err := s.job.start(s.socket); err != nil {
		return err
	}
	dismiss, err := s.job.guard(tempDir)
	if err != nil {
		s.log.Printf("if this run is killed, the command will outlive it: %v", err)
	} else {
		defer dismiss()
	}
	s.waitForJob(signals)

	s.node.releaseDir()
	s.endGroup(ctx, signals)
	after, err := takeSample(ctx, s.adminSocket)
	s.stopNode()
	s.endGroup(ctx, signals) // a signal may have arrived during the flush
	switch {
	case err != nil:
		s.log.Printf("no count of the tokens served from the cache: %s", s.unreachable(err))
	case s.job.status.ExitStatus() > 0 && !hasTraffic(before, after):
		s.log.Printf("no tokens were served from the cache: the command failed (%s) before any engine used it",
			describe(s.job.status))
	case s.node == nil:
		s.log.Printf("%s (counting all engines of this node)", summary(before, after, s.asGiven))
	default:
		s.log.Print(summary(before, after, s.asGiven))
	}

	if s.job.status.Signaled() {
		return &cli.ExitError{Code: exitSignalBase + int(s.job.status.Signal())}
	}
	return &cli.ExitError{Code: s.job.status.ExitStatus()}
}

// unreachable explains an error of takeSample.
func (s *supervisor) unreachable(err error) string {
	fix := "see its log above"
	if s.node == nil {
		fix = "check that kvtier serve runs there, or drop --socket and KVTIER_SOCKET for a private node"
	}
	return fmt.Sprintf("cannot read the node's status: %v; %s", err, fix)
}

// startNode starts the private node and waits until it is ready, it fails, or ctx ends.
func (s *supervisor) startNode(ctx context.Context) error {
	if err := s.node.claimDir(ctx, s.log); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	if other := findOtherNode(); other != "" {
		s.log.Printf("another node is already running here, but this run starts its own, with separate RAM and "+
			"pages; to use the other one and its cluster, pass --socket %s", shellJoin(other))
	}
	ready, err := s.node.start()
	if err != nil {
		return err
	}

	for !s.reap() {
		select {
		case <-ready:
			s.log.Printf("started a node in %s; inspect it with: kvtier status --socket %s",
				cmp.Or(s.node.config.Dir, "RAM only"), shellJoin(s.adminSocket))
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-s.childEvents:
		}
	}
	return fmt.Errorf("the node did not start (%s), so the command was not run", describe(s.nodeStatus))
}

// waitForJob forwards signals and restarts the node until the command ends.
func (s *supervisor) waitForJob(signals <-chan os.Signal) {
	if s.job.terminal != nil {
		if finish, err := s.job.watchTerminal(); err != nil {
			s.log.Printf("the command's children may survive a Ctrl-C: %v", err)
		} else {
			defer finish()
		}
	}

	var restart <-chan time.Time
	var isStopping bool
	var restarts restartCount
	for s.job.pid != 0 {
		select {
		case sig := <-signals:
			if sig == syscall.SIGTERM {
				isStopping, restart = true, nil
				s.node.releaseDir()
			}
			number, _ := sig.(syscall.Signal) // the only implementation
			s.job.forward(number)
		case <-s.childEvents:
			// systemd and Slurm send SIGTERM to the node too.
			if !s.reap() || s.job.pid == 0 || isStopping {
				continue
			}
			delay, ok := restarts.next(s.nodeStatus, time.Since(s.node.started))
			if !ok {
				s.log.Printf("the node ended (%s) after %d restarts; the command goes on without a cache",
					describe(s.nodeStatus), restarts)
				continue
			}
			s.log.Printf("the node ended (%s); restart %d of %d in %v",
				describe(s.nodeStatus), restarts, maxRestarts, delay)
			restart = time.After(delay)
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
			s.job.ended(status)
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
