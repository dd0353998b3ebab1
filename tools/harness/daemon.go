package harness

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
)

// NodeConfig configures a daemon process.
type NodeConfig struct {
	// Program is the path of the kvtier binary. It defaults to the current executable.
	Program string
	// Dir holds the socket, data and log. It is preserved across restarts.
	Dir string
	// RAM and NVMe are tier sizes in bytes. Zero NVMe disables the disk tier.
	RAM, NVMe int64
	// Disks is the number of disks. Each is a subdirectory of Dir and has the size given by NVMe.
	// Zero means a single disk in the data directory.
	Disks int
	// HBM is the size of the emulated device tier in bytes. Zero disables it.
	HBM int64
	// LoadingIsOK makes StartDaemon return without waiting for the disks.
	LoadingIsOK bool
	// Args holds extra arguments for "kvtier serve".
	Args []string
	// Env holds extra environment variables. The user's KVTIER_ settings are not inherited.
	Env []string
}

// SetFlags takes pairs of a flag and its value, and replaces those flags in Args or adds them.
func (c *NodeConfig) SetFlags(pairs ...string) {
	c.Args = slices.Clone(c.Args)
	for pair := range slices.Chunk(pairs, 2) {
		if i := slices.Index(c.Args, pair[0]); i >= 0 {
			c.Args[i+1] = pair[1]
		} else {
			c.Args = append(c.Args, pair...)
		}
	}
}

// readyPrefix starts the line that the daemon prints once it accepts requests.
const readyPrefix = "ready "

// startTimeout is generous because faulting in memory can take seconds per GiB, and loading a large
// directory minutes.
const startTimeout = 5 * time.Minute

// Daemon is a "kvtier serve" child process. It is safe for concurrent use.
type Daemon struct {
	cfg     NodeConfig
	cmd     *exec.Cmd
	out     *readyWriter
	log     *os.File
	exited  chan struct{} // closed after exitErr is set
	exitErr error
}

// StartDaemon starts a daemon and waits until it is ready and has loaded its disks. The caller must
// call Stop or Kill. The kernel kills the daemon if the calling process dies.
func StartDaemon(ctx context.Context, cfg NodeConfig) (*Daemon, error) {
	if cfg.Program == "" {
		self, err := os.Executable()
		if err != nil {
			return nil, fmt.Errorf("locate the kvtier binary: %w", err)
		}
		cfg.Program = self
	}

	for _, disk := range cfg.diskDirs() {
		if err := os.MkdirAll(disk, 0o700); err != nil {
			return nil, fmt.Errorf("create disk directory: %w", err)
		}
	}

	log, err := os.OpenFile(filepath.Join(cfg.Dir, "serve.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, fmt.Errorf("open node log: %w", err)
	}

	d := &Daemon{cfg: cfg, log: log, out: &readyWriter{ready: make(chan struct{})}, exited: make(chan struct{})}
	d.cmd = exec.Command(cfg.Program, d.args()...)
	d.cmd.Env = append(CleanEnv(os.Environ()), cfg.Env...)
	d.cmd.Stdout = d.out
	d.cmd.Stderr = log

	// Use a separate process group so that Ctrl-C reaches only the parent, which then cleans up.
	d.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := d.launch(); err != nil {
		log.Close()
		return nil, fmt.Errorf("start %s serve: %w", cfg.Program, err)
	}
	if err := d.awaitReady(ctx); err != nil {
		return nil, errors.Join(err, d.Kill())
	}

	// The ready line does not wait for the disk indexes. Until they are loaded, stored blocks could
	// miss.
	if d.ReadyField("disks") == "loading" && !cfg.LoadingIsOK {
		if err := awaitDisksLoaded(ctx, d.Socket()); err != nil {
			return nil, errors.Join(err, d.Kill())
		}
	}
	return d, nil
}

// args returns the daemon's command line.
func (d *Daemon) args() []string {
	dir := d.cfg.Dir
	args := []string{
		"serve", "--dir", filepath.Join(dir, "data"), "--socket", SocketIn(dir),
		"--ram", strconv.FormatInt(d.cfg.RAM, 10), "--nvme", strconv.FormatInt(d.cfg.NVMe, 10),
	}
	if d.cfg.HBM > 0 {
		args = append(args, "--hbm", strconv.FormatInt(d.cfg.HBM, 10), "--device", "host")
	}
	for _, disk := range d.cfg.diskDirs() {
		args = append(args, "--nvme-dir", disk)
	}
	return append(args, d.cfg.Args...)
}

// diskDirs returns the directory of each disk, or nil if the node uses its data directory.
func (c *NodeConfig) diskDirs() (dirs []string) {
	for i := range c.Disks {
		dirs = append(dirs, filepath.Join(c.Dir, fmt.Sprint("nvme", i)))
	}
	return dirs
}

// SocketIn returns the socket path of a daemon started in dir.
func SocketIn(dir string) string { return filepath.Join(dir, "kvtier.sock") }

// CleanEnv returns env without KVTIER_ variables, except KVTIER_FAILPOINTS.
func CleanEnv(env []string) []string {
	return slices.DeleteFunc(slices.Clone(env), func(e string) bool {
		return strings.HasPrefix(e, "KVTIER_") && !strings.HasPrefix(e, "KVTIER_FAILPOINTS=")
	})
}

func (d *Daemon) launch() error {
	return Launch(d.cmd, func(err error) {
		d.exitErr = err
		d.log.Close()
		close(d.exited)
	})
}

// Launch starts cmd and calls onExit with the result of cmd.Wait.
func Launch(cmd *exec.Cmd, onExit func(error)) error {
	started := make(chan error)
	go func() {
		// Pdeathsig fires when the forking thread exits, so keep that thread alive for the lifetime
		// of the child (golang/go#27505).
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		started <- err
		if err == nil {
			onExit(cmd.Wait())
		}
	}()
	return <-started
}

// awaitReady waits for the daemon's ready line.
func (d *Daemon) awaitReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	select {
	case <-d.out.ready:
		return nil
	case <-d.exited:
		return fmt.Errorf("node exited during startup: %w\n%s", d.exitErr, d.LogTail())
	case <-ctx.Done():
		return fmt.Errorf("wait for node startup: %w\n%s", ctx.Err(), d.LogTail())
	}
}

// Socket returns the path of the daemon's gRPC socket.
func (d *Daemon) Socket() string { return SocketIn(d.cfg.Dir) }

// ReadyField returns a field of the daemon's ready line, such as "listen", or "" if it is absent.
func (d *Daemon) ReadyField(name string) string {
	for _, field := range strings.Fields(d.out.line()) {
		if value, ok := strings.CutPrefix(field, name+"="); ok {
			return value
		}
	}
	return ""
}

// RunCommand runs the daemon's program as an operator's command against it, and returns the standard
// output. The command runs in the daemon's directory, and is killed if ctx ends.
func (d *Daemon) RunCommand(ctx context.Context, args ...string) ([]byte, error) {
	program, err := filepath.Abs(d.cmd.Path)
	if err != nil {
		return nil, err
	}

	// Naming the socket keeps the command away from the user's saved context, which may be a real cluster.
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir = d.cfg.Dir
	cmd.Env = append(CleanEnv(os.Environ()), "KVTIER_SOCKET="+SocketIn("."))
	cmd.Stderr = &stderr
	stdout, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%w\n%s", err, bytes.TrimSpace(stderr.Bytes()))
	}
	return stdout, nil
}

// PID returns the process ID.
func (d *Daemon) PID() int { return d.cmd.Process.Pid }

// PrivateBytes returns the daemon's resident anonymous memory, which excludes the shared arenas.
func (d *Daemon) PrivateBytes() (int64, error) {
	proc, err := procfs.NewProc(d.PID())
	if err != nil {
		return 0, err
	}
	status, err := proc.NewStatus()
	return int64(status.RssAnon), err
}

// WrittenBytes returns how much the daemon has sent to storage devices, as counted by the kernel.
func (d *Daemon) WrittenBytes() (int64, error) {
	proc, err := procfs.NewProc(d.PID())
	if err != nil {
		return 0, err
	}
	counters, err := proc.IO()
	return int64(counters.WriteBytes), err
}

// Kill sends SIGKILL and waits for the process to exit. It returns nil if it has already exited.
func (d *Daemon) Kill() error {
	err := d.cmd.Process.Kill()
	<-d.exited
	if errors.Is(err, os.ErrProcessDone) {
		err = nil
	}
	return err
}

// Stop sends SIGTERM and waits, killing the process if ctx ends first. A nonzero exit is an error.
func (d *Daemon) Stop(ctx context.Context) error {
	if err := d.cmd.Process.Signal(syscall.SIGTERM); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return errors.Join(err, d.Kill())
	}

	select {
	case <-d.exited:
		if d.exitErr != nil {
			return fmt.Errorf("node exited uncleanly: %w\n%s", d.exitErr, d.LogTail())
		}
		return nil
	case <-ctx.Done():
		return errors.Join(fmt.Errorf("wait for node shutdown: %w", ctx.Err()), d.Kill())
	}
}

// logTailBytes is large enough for a panic and its stack trace.
const logTailBytes = 8 << 10

// LogTail returns the end of the daemon's log.
func (d *Daemon) LogTail() string {
	data, err := os.ReadFile(filepath.Join(d.cfg.Dir, "serve.log"))
	if err != nil {
		return ""
	}
	return strings.TrimSpace(string(data[max(0, len(data)-logTailBytes):]))
}

// readyWriter scans the daemon's output for the ready line and discards everything after it.
type readyWriter struct {
	ready chan struct{} // closed when the ready line arrives

	mu        sync.Mutex
	text      []byte // output so far
	readyLine string
}

// maxReadyLine limits the output buffered before the ready line.
const maxReadyLine = 64 << 10

func (w *readyWriter) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.readyLine != "" || len(w.text) > maxReadyLine {
		return len(p), nil
	}

	w.text = append(w.text, p...)
	for line := range bytes.Lines(w.text) {
		if bytes.HasSuffix(line, []byte("\n")) && bytes.HasPrefix(line, []byte(readyPrefix)) {
			w.readyLine = string(line)
			close(w.ready)
			break
		}
	}
	return len(p), nil
}

func (w *readyWriter) line() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.readyLine
}

// Workspace is the temporary directory of one run.
type Workspace struct{ Dir string }

// spareBytes is disk headroom for the index and logs.
const spareBytes = 64 << 20

// NewWorkspace creates a workspace in parent, or in os.TempDir if parent is empty. It returns
// paging.ErrNoSpace if the file system cannot hold the given number of bytes.
func NewWorkspace(parent string, bytes int64) (*Workspace, error) {
	if parent == "" {
		parent = os.TempDir()
	}

	// Check the free space up front, so that a run does not fail halfway on a full disk.
	var st unix.Statfs_t
	if err := unix.Statfs(parent, &st); err != nil {
		return nil, fmt.Errorf("working directory in %s: %w", parent, err)
	}
	if free := int64(st.Bavail) * st.Bsize; free < bytes+spareBytes {
		return nil, fmt.Errorf(
			"%s has %s free but the benchmark needs %s; choose another directory with --temp-dir: %w",
			parent,
			units.FormatBytes(free),
			units.FormatBytes(bytes+spareBytes),
			paging.ErrNoSpace,
		)
	}

	dir, err := os.MkdirTemp(parent, "kvtier-")
	if err != nil {
		return nil, fmt.Errorf("working directory: %w", err)
	}
	return &Workspace{Dir: dir}, nil
}

// Close removes the workspace and its contents.
func (w *Workspace) Close() error { return os.RemoveAll(w.Dir) }

// StopDaemon stops d gracefully, or kills it if ctx has ended.
func StopDaemon(ctx context.Context, d *Daemon) error {
	if ctx.Err() != nil {
		return errors.Join(ctx.Err(), d.Kill())
	}
	ctx, cancel := context.WithTimeout(ctx, StopTimeout)
	defer cancel()
	return d.Stop(ctx)
}
