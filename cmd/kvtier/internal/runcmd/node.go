package runcmd

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
)

const (
	maxTempDirBytes = 64               // leaves room for the sockets' names
	exitGrace       = 10 * time.Second // for a node to exit after its shutdown timeout
	claimWait       = time.Second      // for a run that was just told to stop to give up its claim
	pollInterval    = 50 * time.Millisecond
)

// BesideEngineFlag is the hidden flag of "serve" that sets config.Config.BesideEngine.
const BesideEngineFlag = "beside-engine"

// privateNode is a "kvtier serve" process that lives as long as the command.
type privateNode struct {
	config    *config.Config
	args      []string // of the process, starting with this program's path
	socketDir string
	claim     *os.File  // see claimDir; nil without a data directory
	pid       int       // 0 while no process runs
	started   time.Time // of the latest process
}

// privateDefaults returns the settings whose defaults differ from those of "serve".
func privateDefaults() map[string]string {
	return map[string]string{"dir": config.DefaultDir() + "-run", "http-listen": config.Off, "log-level": "warn"}
}

// nodeFlags returns the flags that were given and configure a node.
func nodeFlags(flags *pflag.FlagSet) (given []*pflag.Flag) {
	flags.Visit(func(f *pflag.Flag) {
		if f.Name != "dry-run" && f.Name != "output" {
			given = append(given, f)
		}
	})
	return given
}

// newPrivateNode completes flags for a private node, and creates the directory for its sockets. Call close.
func newPrivateNode(flags *pflag.FlagSet, load func() (*config.Config, error)) (*privateNode, error) {
	file := cmp.Or(flags.Lookup("config").Value.String(), os.Getenv("KVTIER_CONFIG"))
	if info, err := os.Stat(file); err == nil && !info.Mode().IsRegular() {
		return nil, cli.Usagef("--config %s must be a regular file, because each start of the node reads it", file)
	}
	program, err := os.Executable()
	if err != nil {
		return nil, err
	}

	tempDir := os.TempDir()
	if len(tempDir) > maxTempDirBytes || !filepath.IsAbs(tempDir) || unix.Access(tempDir, unix.W_OK) != nil {
		tempDir = "/tmp"
	}
	n := &privateNode{args: []string{program, "serve", "--" + BesideEngineFlag}}
	if n.socketDir, err = os.MkdirTemp(tempDir, "kvtier-run-"); err != nil {
		return nil, fmt.Errorf("create a directory for the node's socket: %w; set TMPDIR", err)
	}
	if err := n.configure(flags, load); err != nil {
		n.close()
		return nil, err
	}
	return n, nil
}

// configure sets the flags that keep the node apart from that of "serve", and loads the result.
func (n *privateNode) configure(flags *pflag.FlagSet, load func() (*config.Config, error)) error {
	// The flags accept any text, which load validates. Sockets from the environment or a file are meant for "serve".
	_ = flags.Set("socket", filepath.Join(n.socketDir, "kvtier.sock"))
	if !flags.Changed("fd-socket") {
		_ = flags.Set("fd-socket", filepath.Join(n.socketDir, config.FDSocketName))
	}
	given, err := load()
	if err != nil {
		return err
	}
	for _, name := range []string{"dir", "nvme-dir"} {
		if given.Origins[name] != "" && !flags.Changed(name) && !flags.Changed("config") {
			return cli.Usagef("the environment or KVTIER_CONFIG sets %s, which may be that of kvtier serve; "+
				"give this run its own --%[1]s, or use that node with --socket", name)
		}
	}
	if given.AdminSocket != "" && !flags.Changed("admin-socket") {
		_ = flags.Set("admin-socket", filepath.Join(n.socketDir, "admin.sock"))
	}
	for name, value := range privateDefaults() {
		if given.Origins[name] == "" {
			_ = flags.Set(name, value)
		}
	}

	if n.config, err = load(); err != nil {
		return err
	}
	if dir, _ := filepath.Abs(n.config.Dir); n.config.Dir != "" && dir == config.DefaultDir() {
		return cli.Usagef("%s is the directory of kvtier serve; choose another with --dir, or use that node "+
			"with --socket", dir)
	}
	for _, f := range nodeFlags(flags) {
		n.args = append(n.args, "--"+f.Name+"="+f.Value.String())
	}
	return nil
}

// stopTimeout is how long a node may take to exit.
func (n *privateNode) stopTimeout() time.Duration {
	return cmp.Or(n.config.ShutdownTimeout, config.ProcessDefaults().ShutdownTimeout) + exitGrace
}

// claimDir marks the data directory as in use until releaseDir, and waits for an earlier node to leave it.
//
// The node's own flock does not tell a running node from one that flushes. So a run also holds a record lock on
// the directory while its command runs, and a second run that finds one fails without waiting for a flush.
func (n *privateNode) claimDir(ctx context.Context, log *log.Logger) (err error) {
	dir := n.config.Dir
	if dir == "" {
		return nil
	}
	if err = os.MkdirAll(dir, 0o700); err == nil {
		n.claim, err = os.Open(dir)
	}
	if err != nil {
		return fmt.Errorf("data directory: %w; choose another with --dir", err)
	}
	inUse := fmt.Errorf("%s is in use by another node; to share one node between engines, start it with "+
		"kvtier serve and give each run its --socket, or else choose another --dir", dir)

	// A directory takes only shared record locks. If the file system has none, the flock still protects it.
	isUnclaimed := func() bool {
		lock := unix.Flock_t{Type: unix.F_WRLCK}
		return unix.FcntlFlock(n.claim.Fd(), unix.F_OFD_GETLK, &lock) != nil || lock.Type == unix.F_UNLCK
	}
	if !waitUntil(ctx, claimWait, isUnclaimed) {
		return inUse
	}
	_ = unix.FcntlFlock(n.claim.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_RDLCK})

	// The node reports any other problem with the directory.
	isUnlocked := func() bool {
		d, err := datadir.Open(dir)
		if err == nil {
			d.Close()
		}
		return !errors.Is(err, paging.ErrUnavailable)
	}
	if !isUnlocked() {
		log.Printf("waiting up to %v for the node in %s to flush and exit", n.stopTimeout(), dir)
		if !waitUntil(ctx, n.stopTimeout(), isUnlocked) {
			return inUse
		}
	}
	return nil
}

// waitUntil reports whether condition became true before the timeout and before ctx ended.
func waitUntil(ctx context.Context, timeout time.Duration, condition func() bool) bool {
	for deadline := time.Now().Add(timeout); !condition(); time.Sleep(pollInterval) {
		if ctx.Err() != nil || time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// releaseDir tells the next run that this node is about to flush. It may be called repeatedly.
func (n *privateNode) releaseDir() {
	if n != nil && n.claim != nil {
		_ = n.claim.Close()
	}
}

// start starts the process. The channel is closed once the node is ready, and never if it fails first.
func (n *privateNode) start() (<-chan struct{}, error) {
	// A cleaner may have removed the directory while no node ran, and another user may have taken its name.
	_ = os.Mkdir(n.socketDir, 0o700)
	var dir unix.Stat_t
	if unix.Lstat(n.socketDir, &dir) != nil || dir.Mode&unix.S_IFMT != unix.S_IFDIR || int(dir.Uid) != os.Geteuid() {
		return nil, fmt.Errorf("start a node: %s is no longer a directory of this user", n.socketDir)
	}

	n.started = time.Now()
	output, stdout, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer stdout.Close()

	// In its own session, the node gets no signal that is meant for the engine.
	n.pid, err = syscall.ForkExec(n.args[0], n.args, &syscall.ProcAttr{
		Env:   os.Environ(),
		Files: []uintptr{uintptr(syscall.Stdin), stdout.Fd(), uintptr(syscall.Stderr)},
		Sys:   &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGTERM},
	})
	if err != nil {
		output.Close()
		return nil, fmt.Errorf("start %s: %w", n.args[0], err)
	}

	ready := make(chan struct{})
	go func() {
		defer output.Close()
		if bufio.NewScanner(output).Scan() { // the ready line is the node's only output
			close(ready)
		}
	}()
	return ready, nil
}

// close removes what the node needed. Its process must have ended.
func (n *privateNode) close() {
	n.releaseDir()
	_ = os.RemoveAll(n.socketDir)
}
