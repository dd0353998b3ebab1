package runcmd

import (
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"slices"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

// notifyForwarded subscribes to the signals that are passed on to the command, until the process exits.
func notifyForwarded() <-chan os.Signal {
	forwarded := []os.Signal{
		syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGUSR1, syscall.SIGUSR2,
		syscall.SIGALRM, syscall.SIGABRT, syscall.SIGWINCH, syscall.SIGTSTP, syscall.SIGCONT,
	}
	signals := make(chan os.Signal, 2*len(forwarded))
	signal.Notify(signals, slices.DeleteFunc(forwarded, signal.Ignored)...) // the command inherits what nohup ignores
	return signals
}

// job is the user's command. It has its own process group, so that a signal to this process's group reaches it
// once and not twice: engines skip their cleanup after a second SIGINT. This process therefore does a shell's job
// control, and passes the terminal back and forth.
type job struct {
	path     string
	args     []string
	pid      int // 0 while it does not run
	group    int // the ID of its process group; 0 once that has been killed
	guardPID int
	terminal *os.File // the controlling terminal, or nil

	status     syscall.WaitStatus // once it has ended
	unshared   []syscall.Signal   // forwarded to the command, but not to the rest of its group
	stopSignal syscall.Signal     // the latest that has told the command to stop, or 0
}

// start starts the command with the given node's socket in its environment.
func (j *job) start(socket string) (err error) {
	if err := os.Setenv("KVTIER_SOCKET", socket); err != nil {
		return err
	}
	j.terminal, _ = os.Open("/dev/tty")

	attr := &syscall.SysProcAttr{Setpgid: true}
	if j.leadsForeground() {
		attr.Foreground, attr.Ctty = true, int(j.terminal.Fd())
	}
	j.pid, err = syscall.ForkExec(j.path, j.args, &syscall.ProcAttr{
		Env:   os.Environ(),
		Files: []uintptr{uintptr(syscall.Stdin), uintptr(syscall.Stdout), uintptr(syscall.Stderr)},
		Sys:   attr,
	})

	// This process must be able to print and to take the terminal back from the background. The command would
	// have inherited an earlier call.
	signal.Ignore(syscall.SIGTTOU)
	if err != nil {
		if attr.Foreground {
			j.setForeground(syscall.Getpgrp())
		}
		return startError(&os.PathError{Op: "execute", Path: j.path, Err: err})
	}
	j.group = j.pid
	return nil
}

// guardScript waits for the end of its input, which means that this process has died. SIGTERM lets an engine stop its
// workers, which would otherwise keep their GPUs. SIGKILL follows, because vLLM can lose a SIGTERM while it starts.
const guardScript = `trap '' HUP INT QUIT TERM USR1 USR2 ALRM ABRT TSTP TTIN TTOU
read -r line; kill -TERM "$1"; rm -rf -- "$2"; sleep 10; kill -KILL 0`

// guard starts a shell that ends the command and removes tempDir if this process is killed. It joins the command's
// process group, whose ID therefore cannot be reused.
//
// Pdeathsig would not do: it may arrive once for each thread of this process, which interrupts an engine's cleanup.
func (j *job) guard(tempDir string) (dismiss func(), err error) {
	shell := exec.Command("/bin/sh", "-c", guardScript, "kvtier-guard", strconv.Itoa(j.pid), tempDir)
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pgid: j.pid}
	if _, err := shell.StdinPipe(); err != nil {
		return nil, err
	}
	if err := shell.Start(); err != nil {
		return nil, err
	}
	j.guardPID = shell.Process.Pid
	return func() {
		_ = shell.Process.Kill()
		_ = shell.Wait()
	}, nil
}

// isForeground reports whether a process group has the terminal.
func (j *job) isForeground(group int) bool {
	if j.terminal == nil {
		return false
	}
	foreground, err := unix.IoctlGetUint32(int(j.terminal.Fd()), unix.TIOCGPGRP)
	return err == nil && int(foreground) == group
}

// leadsForeground reports whether the terminal was given to this process alone. A script or a pipeline keeps the
// terminal until the command needs it, so that the script also sees Ctrl-C, and a pager can read its keys.
func (j *job) leadsForeground() bool {
	return j.isForeground(os.Getpid()) && cli.IsTerminal(os.Stdout)
}

func (j *job) setForeground(group int) {
	_ = unix.IoctlSetPointerInt(int(j.terminal.Fd()), unix.TIOCSPGRP, group) // fails only after a hangup
}

// takeTerminal takes the terminal back from the command, and reports whether the command had it.
func (j *job) takeTerminal() bool {
	hadTerminal := j.isForeground(j.pid)
	if hadTerminal {
		j.setForeground(syscall.Getpgrp())
	}
	return hadTerminal
}

// forward sends the command a signal that this process has received. Those of job control and of the keyboard go
// to its whole group, as they would without this process.
func (j *job) forward(sig syscall.Signal) {
	if sig == syscall.SIGCONT && j.leadsForeground() {
		j.setForeground(j.pid)
	}
	if isStopSignal(sig) {
		j.stopSignal = sig
	}

	target := j.pid
	mayBeTyped := (sig == syscall.SIGINT || sig == syscall.SIGQUIT) && j.isForeground(syscall.Getpgrp())
	if mayBeTyped || sig == syscall.SIGTSTP || sig == syscall.SIGCONT {
		target = -j.pid
	} else if !slices.Contains(j.unshared, sig) {
		j.unshared = append(j.unshared, sig)
	}
	_ = syscall.Kill(target, sig) // the command may have just ended
}

// ended handles the end of the command.
func (j *job) ended(status syscall.WaitStatus) {
	j.takeTerminal()

	// Any forwarded signal that kills the command counts as a stop. The status also shows a Ctrl-C or a hangup
	// that came too early for watchTerminal.
	sig := status.Signal()
	if status.Exited() {
		sig = syscall.Signal(status.ExitStatus() - exitSignalBase)
	}
	mayBeFromTerminal := j.terminal != nil && isStopSignal(sig) && sig != syscall.SIGTERM
	if j.stopSignal == 0 && (mayBeFromTerminal || slices.Contains(j.unshared, sig)) {
		j.stopSignal = sig
	}
	j.pid, j.status = 0, status
}

// raiseInterrupt ends this process by SIGINT if Ctrl-C has ended the command so. A shell takes an exit code to mean
// that the interrupt was handled, and goes on with its script or loop.
func (j *job) raiseInterrupt() {
	session, _ := unix.Getsid(0)
	hasShell := j.terminal != nil && session != os.Getpid() && os.Getpid() != 1
	if hasShell && j.status.Signaled() && j.status.Signal() == syscall.SIGINT {
		signal.Reset(syscall.SIGINT)

		// A signal to the calling thread is handled before the call returns.
		runtime.LockOSThread()
		_ = unix.Tgkill(os.Getpid(), unix.Gettid(), syscall.SIGINT)
	}
}

// stopped handles a stop of the command by sig.
func (j *job) stopped(sig syscall.Signal) {
	group := syscall.Getpgrp()
	session, _ := unix.Getsid(0)
	switch {
	case sig == syscall.SIGSTOP:
		// Whoever has sent it will continue the command, but not this process.
	case sig != syscall.SIGTSTP && j.isForeground(group):
		// The command is waiting for the terminal.
		j.setForeground(j.pid)
		j.forward(syscall.SIGCONT)
	case j.terminal != nil && session == group:
		// There is no shell that could continue it, as in a container.
		j.forward(syscall.SIGCONT)
	case j.takeTerminal() || sig != syscall.SIGTSTP:
		// The terminal would have stopped the whole pipeline, and the shell waits for that.
		_ = syscall.Kill(0, syscall.SIGSTOP)
	default:
		_ = syscall.Kill(os.Getpid(), syscall.SIGSTOP)
	}
}
