//go:build e2e

package runcmd

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

const fakeEngineArg = "fake-engine"

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == fakeEngineArg {
		fakeEngine()
	}

	// Under nohup or in a script's background, children would inherit an ignored signal. They do not inherit a handler.
	for _, sig := range []os.Signal{syscall.SIGHUP, syscall.SIGINT} {
		if signal.Ignored(sig) {
			signal.Notify(make(chan os.Signal, 1), sig)
		}
	}
	os.Exit(m.Run())
}

// fakeEngine reports the signals that it survives, and executes the lines of its input. It exits with 7 at the end.
func fakeEngine() {
	signals := make(chan os.Signal, 8)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGHUP, syscall.SIGUSR1)
	go func() {
		for sig := range signals {
			fmt.Printf("got signal %d\n", sig)
		}
	}()

	fmt.Printf("engine pid=%d\n", os.Getpid())
	blockTokens := uint32(16)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		switch lines.Text() {
		case "prompt":
			fmt.Println("prompt error:", prompt(blockTokens))
		case "resize":
			blockTokens *= 2
		case "hang":
			signal.Notify(signals, syscall.SIGTERM)
			fmt.Println("hanging")
		default:
			fmt.Println("read", lines.Text())
		}
	}
	os.Exit(7)
}

// prompt fetches and then stores the same three blocks each time.
func prompt(blockTokens uint32) error {
	ctx := context.Background()
	// With the default StallTimeout, a busy machine would open the circuit breaker.
	cfg := client.Config{Socket: os.Getenv("KVTIER_SOCKET"), Engine: "fake", StallTimeout: time.Minute}
	c, err := client.Open(ctx, cfg)
	if err != nil {
		return err
	}
	defer c.Close()
	ns, err := c.RegisterNamespace(ctx, paging.Namespace{Layout: paging.Layout{
		Model: "m", DType: "bf16", KVDType: "bf16", Attention: "gqa", Layers: 1, KVHeads: 1, HeadDim: 64,
		EngineLayout: "fake", TP: 1, PP: 1, CP: 1, HashAlgorithm: "vllm/sha256_cbor", BlockTokens: blockTokens,
		Parts: []paging.Part{{Name: "kv", PageBytes: 16 << 10, BlocksPerPage: 1}},
	}})
	if err != nil {
		return err
	}

	hashes := []paging.BlockHash{{1}, {2}, {3}}
	fetch := client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: time.Minute}
	if _, err := c.Fetch(ctx, fetch); err != nil {
		return err
	}
	_, err = c.WriteBlocks(ctx, client.ReserveRequest{Namespace: ns, Hashes: hashes}, client.CommitOptions{},
		func(int, int, []byte) error { return nil })
	return err
}

// process is a program in its own session, with its output in a file.
type process struct {
	t     *testing.T
	cmd   *exec.Cmd
	input io.WriteCloser
	log   string
}

// runCommand returns the command line of a run on dir. The default command is the fake engine.
func runCommand(dir string, args ...string) []string {
	if len(args) == 0 {
		args = []string{os.Args[0], fakeEngineArg}
	}
	return append([]string{os.Getenv("KVTIER_BIN"), "run", "--ram=64MiB", "--nvme=256MiB", "--dir=" + dir}, args...)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newProcess(t *testing.T, args []string) (*process, *os.File) {
	t.Helper()
	p := &process{t: t, cmd: exec.CommandContext(t.Context(), args[0], args[1:]...)}
	p.log = filepath.Join(t.TempDir(), "log")
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	log := must(os.Create(p.log))
	t.Cleanup(func() {
		log.Close()
		if t.Failed() {
			t.Log(p.output())
		}
	})
	return p, log
}

func start(t *testing.T, args []string) *process {
	t.Helper()
	p, log := newProcess(t, args)
	p.cmd.Stdout, p.cmd.Stderr, p.input = log, log, must(p.cmd.StdinPipe())
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return p
}

// startAtTerminal is start with a new controlling terminal.
func startAtTerminal(t *testing.T, args []string) *process {
	t.Helper()
	p, log := newProcess(t, args)
	master := must(os.OpenFile("/dev/ptmx", os.O_RDWR|syscall.O_NOCTTY, 0))
	t.Cleanup(func() { master.Close() })
	if err := unix.IoctlSetPointerInt(int(master.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	name := fmt.Sprint("/dev/pts/", must(unix.IoctlGetUint32(int(master.Fd()), unix.TIOCGPTN)))
	terminal := must(os.OpenFile(name, os.O_RDWR|syscall.O_NOCTTY, 0))
	defer terminal.Close()

	p.cmd.Stdin, p.cmd.Stdout, p.cmd.Stderr, p.input = terminal, terminal, terminal, master
	p.cmd.SysProcAttr.Setctty = true
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() { _, _ = io.Copy(log, master) }()
	return p
}

func (p *process) output() string { return string(must(os.ReadFile(p.log))) }

func (p *process) send(text string) { must(io.WriteString(p.input, text)) }

// expect waits for output that matches pattern, and returns its last group.
func (p *process) expect(pattern string) string {
	p.t.Helper()
	var match []string
	testutil.Eventually(p.t, pattern, func() bool {
		match = regexp.MustCompile(pattern).FindStringSubmatch(p.output())
		return match != nil
	})
	return match[len(match)-1]
}

func (p *process) enginePID() int { return must(strconv.Atoi(p.expect(`engine pid=(\d+)\s`))) }

func (p *process) socket() string { return p.expect(`status --socket (\S+)\s`) }

// nodePID waits for a node other than previous to listen, and returns its process ID.
func (p *process) nodePID(previous int) (pid int) {
	p.t.Helper()
	address := &unix.SockaddrUnix{Name: p.socket()}
	testutil.Eventually(p.t, "a node", func() bool {
		fd := must(unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0))
		defer unix.Close(fd)
		if unix.Connect(fd, address) == nil {
			pid = int(must(unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)).Pid)
		}
		return pid != 0 && pid != previous
	})
	return pid
}

func (p *process) expectExit(code int) {
	p.t.Helper()
	if err := p.cmd.Wait(); p.cmd.ProcessState.ExitCode() != code {
		p.t.Fatalf("ended with %v, want exit code %d", err, code)
	}
}

// finish lets the fake engine process one prompt and exit.
func (p *process) finish() {
	p.t.Helper()
	p.send("prompt\n")
	p.input.Close()
	p.expectExit(7)
	p.expect("prompt error: <nil>")
}

// killRun kills the run once it forwards signals, by when it has started its guard.
func (p *process) killRun() {
	p.t.Helper()
	kill(p.t, p.cmd.Process.Pid, syscall.SIGUSR1)
	p.expect("got signal 10")
	kill(p.t, p.cmd.Process.Pid, syscall.SIGKILL)
}

func kill(t *testing.T, pid int, sig syscall.Signal) {
	t.Helper()
	if err := syscall.Kill(pid, sig); err != nil {
		t.Fatal(err)
	}
}

// expectState waits until a process has one of the given states of /proc. One that is gone counts as a zombie.
func expectState(t *testing.T, pid int, states string) {
	t.Helper()
	testutil.Eventually(t, fmt.Sprintf("state %s of process %d", states, pid), func() bool {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil {
			return states == "Z"
		}
		_, rest, _ := strings.Cut(string(stat), ") ")
		return strings.Contains(states, rest[:1])
	})
}

const allHit = "kvtier: 48 tokens were served from the cache, of 48 looked up"

func TestNextRunHits(t *testing.T) {
	dir := t.TempDir()
	first := start(t, runCommand(dir))
	first.enginePID()
	status := must(exec.CommandContext(t.Context(), os.Getenv("KVTIER_BIN"), "status", "-o", "json",
		"--socket", first.socket()).Output())
	if strings.Contains(string(status), "127.0.0.1:7445") {
		t.Errorf("the node has a TCP port: %s", status)
	}

	second := start(t, runCommand(dir))
	second.expectExit(1)
	second.expect("^kvtier: .* is in use .* kvtier serve")

	first.finish()
	first.expect("no tokens were served from the cache: the prompts were new .*\n$")
	if _, err := os.Stat(filepath.Dir(first.socket())); err == nil {
		t.Error("the socket's directory remains")
	}

	third := start(t, runCommand(dir))
	third.finish()
	third.expect(allHit + "\n$")

	resized := start(t, runCommand(dir))
	resized.send("resize\n")
	resized.finish()
	resized.expect("no tokens were served .* such as --block-size.*#engines-do-not-share\n$")
}

func TestKilledRunStopsNodeAndNextRunWaits(t *testing.T) {
	dir := t.TempDir()
	first := start(t, runCommand(dir))
	first.send("prompt\n")
	first.expect("prompt error: <nil>")
	node := first.nodePID(0)

	// A stopped node stands for a long flush.
	kill(t, node, syscall.SIGSTOP)
	expectState(t, node, "T")
	first.killRun()
	expectState(t, first.enginePID(), "Z")
	interrupted := start(t, runCommand(dir))
	interrupted.expect("waiting up to 40s")
	kill(t, interrupted.cmd.Process.Pid, syscall.SIGINT)
	interrupted.expectExit(1)
	interrupted.expect("interrupt")

	second := start(t, runCommand(dir))
	second.expect("waiting up to 40s")
	kill(t, node, syscall.SIGCONT)

	second.finish()
	second.expect(allHit)
}

func TestKilledRunEndsHungCommand(t *testing.T) {
	p := start(t, runCommand(t.TempDir()))
	p.send("hang\n")
	p.expect("hanging")
	p.killRun()

	expectState(t, p.enginePID(), "Z")
	if n := strings.Count(p.output(), "got signal 15"); n != 1 {
		t.Errorf("the command got SIGTERM %d times", n)
	}
	if _, err := os.Stat(filepath.Dir(p.socket())); err == nil {
		t.Error("the socket's directory remains")
	}
}

func TestRepeatedSIGTERMDoesNotInterruptFlush(t *testing.T) {
	p := start(t, runCommand(t.TempDir()))
	p.enginePID()
	node := must(os.FindProcess(p.nodePID(0)))
	for node.Signal(syscall.SIGTERM) == nil {
		time.Sleep(100 * time.Microsecond)
	}
	if how := p.expect(`the node ended \((.*)\)`); how != "exit code 0" {
		t.Errorf("the node ended with %s", how)
	}
	p.input.Close()
	p.expectExit(7)
}

func TestNodeRestartsAreBounded(t *testing.T) {
	t.Parallel()
	p := start(t, runCommand(t.TempDir()))
	p.enginePID()
	node := p.nodePID(0)
	for range maxRestarts {
		kill(t, node, syscall.SIGKILL)
		node = p.nodePID(node)
	}
	p.send("prompt\n")
	p.expect("prompt error: <nil>")

	kill(t, node, syscall.SIGKILL)
	p.expect("goes on without a cache")
	p.input.Close()
	p.expectExit(7)
	p.expect("no count of the tokens .* connection refused.*\n$")
}

func TestSharedNode(t *testing.T) {
	owner := start(t, runCommand(t.TempDir()))
	owner.send("prompt\nprompt\ndone\n")
	owner.expect("read done")

	dir := filepath.Join(t.TempDir(), "unused")
	p := start(t, append([]string{"env", "KVTIER_SOCKET=" + owner.socket()}, runCommand(dir)...))
	p.input.Close()
	p.expectExit(2)
	p.expect("--dir, --nvme, --ram would have no effect, because KVTIER_SOCKET")

	program := os.Getenv("KVTIER_BIN")
	p = start(t, []string{"env", "KVTIER_SOCKET=" + owner.socket(), program, "run", os.Args[0], fakeEngineArg})
	p.finish()
	p.expect(allHit)
	owner.finish()

	start(t, runCommand(dir, "--socket", owner.socket(), "true")).expectExit(2)
	p = start(t, []string{program, "run", "--socket", owner.socket(), "true"})
	p.expectExit(0)
	p.expect("starting the command, but .*: connect: no such file or directory; check that kvtier serve runs")
	if _, err := os.Stat(dir); err == nil {
		t.Error("a node was started")
	}
}

func TestCommandThatDoesNotRun(t *testing.T) {
	dir := t.TempDir()
	start(t, runCommand(dir, "no-such-command")).expectExit(127)
	start(t, runCommand(dir, "--policy=none", "true")).expectExit(2)
	start(t, runCommand(dir, "--dry-run", "--policy=none", "true")).expectExit(2)

	start(t, []string{"env", "KVTIER_DIR=" + dir, os.Getenv("KVTIER_BIN"), "run", "true"}).expectExit(2)

	p := start(t, runCommand(dir, "--dry-run", "--", "vllm", "serve", "it's"))
	p.expectExit(0)
	p.expect(`^vllm serve 'it'\\''s' --prefix.*}'\n$`)

	p = start(t, runCommand(dir, "--dry-run", "--", "vllm", "serve", "m",
		"--kv-transfer-config.kv_connector_extra_config.endpoint=/other.sock"))
	p.expectExit(0)
	p.expect("endpoint /other.sock takes precedence")

	p = start(t, runCommand(t.TempDir(), "false"))
	p.expectExit(1)
	p.expect(`the command failed \(exit code 1\)`)

	must(os.Create(filepath.Join(dir, "foreign"))).Close()
	p = start(t, runCommand(dir, "true"))
	p.expectExit(1)
	p.expect("(?s)foreign file.*the command was not run")
}

func TestSignalsReachCommandOnce(t *testing.T) {
	p := start(t, runCommand(t.TempDir()))
	engine, run := p.enginePID(), p.cmd.Process.Pid
	kill(t, -run, syscall.SIGINT)
	p.expect("got signal 2\n")
	kill(t, run, syscall.SIGHUP)
	p.expect("got signal 2\ngot signal 1\n")

	kill(t, run, syscall.SIGTSTP)
	expectState(t, engine, "T")
	expectState(t, run, "T")
	kill(t, run, syscall.SIGCONT)
	p.send("prompt\n")
	p.expect("got signal 1\nprompt error: <nil>")

	kill(t, run, syscall.SIGTERM)
	p.expectExit(128 + 15)
}

func TestNoProcessSurvivesStop(t *testing.T) {
	t.Parallel()
	const background = `exec 3<&0; "$@" <&3 & wait`
	for name, c := range map[string]struct {
		script string
		sig    syscall.Signal
		hangs  bool
		code   int
	}{
		"script dies":            {`"$@"; exit`, syscall.SIGTERM, false, 128 + 15},
		"script has a trap":      {"trap 'exit 0' TERM; " + background, syscall.SIGTERM, false, 0},
		"engine loses SIGTERM":   {`"$@"; exit`, syscall.SIGTERM, true, 128 + 15},
		"engine survives SIGINT": {"trap 'exit 3' INT; " + background, syscall.SIGINT, true, 3},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := start(t, runCommand(t.TempDir(), "sh", "-c", c.script, "launch", os.Args[0], fakeEngineArg))
			engine := p.enginePID()
			if c.hangs {
				p.send("hang\n")
				p.expect("hanging")
			}

			kill(t, p.cmd.Process.Pid, c.sig)
			expectState(t, engine, "Z") // before expectExit, which closes its input
			p.expectExit(c.code)
			if killed := strings.Contains(p.output(), "killing the command's"); killed != c.hangs {
				t.Errorf("the engine was killed: %t", killed)
			}
		})
	}
}

func TestCtrlCEndsBackgroundEngine(t *testing.T) {
	t.Parallel()
	p := startAtTerminal(t, runCommand(t.TempDir(), "sh", "-c",
		`sh -c 'trap "" HUP; echo engine pid=$$; exec sleep 600' & wait`))
	engine := p.enginePID()
	p.send("\x03")
	expectState(t, engine, "Z")
	p.expectExit(128 + 2)
}

func TestScriptThatExitsCleanlyAtTerminal(t *testing.T) {
	t.Parallel()
	const script = `trap 'exit 0' INT QUIT; trap 'echo forwarding' WINCH
		sh -c 'trap "" HUP; echo engine pid=$$; exec sleep 600' & until read -r line; do :; done`
	for name, c := range map[string]struct{ key, engineStates string }{
		"interrupt": {"\x03", "Z"},
		"quit":      {"\x1c", "Z"},
		"no stop":   {"\n", "RS"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := startAtTerminal(t, runCommand(t.TempDir(), "sh", "-c", script))
			engine := must(os.FindProcess(p.enginePID()))
			t.Cleanup(func() { _ = engine.Kill() })

			// The run watches the terminal by the time it forwards signals. A shell can miss a signal that
			// arrives just before it reads, so the test repeats the signal and sends a line after the key.
			testutil.Eventually(t, "a forwarded signal", func() bool {
				kill(t, p.cmd.Process.Pid, syscall.SIGWINCH)
				return strings.Contains(p.output(), "forwarding")
			})
			p.send(c.key + "\n")
			p.expectExit(0)
			expectState(t, engine.Pid, c.engineStates)
		})
	}
}

func TestNoticesPrecedeCommand(t *testing.T) {
	other := start(t, runCommand(t.TempDir()))
	other.enginePID()
	p := start(t, runCommand(t.TempDir(), os.Args[0], fakeEngineArg, "--nnodes=2"))
	p.expect("(?s)another node is already running.*added no arguments.*do not share one cache.*engine pid")
	p.finish()
	other.finish()
	if strings.Contains(other.output(), "do not share") {
		t.Error("an engine on one server got the warning about several")
	}
}

func TestNodeIsFirstOOMVictim(t *testing.T) {
	adjustment := func(pid int) string { return string(must(os.ReadFile(fmt.Sprintf("/proc/%d/oom_score_adj", pid)))) }
	p := start(t, runCommand(t.TempDir()))
	engine, node := adjustment(p.enginePID()), adjustment(p.nodePID(0))
	if engine != adjustment(os.Getpid()) || node != "1000\n" {
		t.Errorf("oom_score_adj is %q for the engine and %q for the node", engine, node)
	}
	p.finish()
}

func TestDiskTierLeavesFreeSpace(t *testing.T) {
	// The tier fits, but a model has left 4.9% of the file system, and the first segment would be preallocated.
	const script = `mount -t tmpfs -o size=1g none "$0" && fallocate -l 974M "$0/model" && exec "$@"`
	dir := t.TempDir()
	p := start(t, []string{
		"unshare", "--map-root-user", "--mount", "sh", "-c", script, dir,
		os.Getenv("KVTIER_BIN"), "run", "--ram=64MiB", "--nvme=32MiB", "--dir=" + dir + "/d", os.Args[0], fakeEngineArg,
	})
	p.expect("cannot grow.* allocated_bytes=0 .*less than 5% of the file system free")
	p.finish()
}

func TestNodeIsNotRestartedAfterSIGTERMToAllProcesses(t *testing.T) {
	p := start(t, runCommand(t.TempDir()))
	p.send("hang\n")
	p.expect("hanging")
	node := p.nodePID(0)
	kill(t, p.cmd.Process.Pid, syscall.SIGTERM)
	p.expect("got signal 15")
	kill(t, node, syscall.SIGTERM)
	testutil.Eventually(t, "the node to be reaped", func() bool { return syscall.Kill(node, 0) != nil })
	p.input.Close()
	p.expectExit(7)
	if strings.Contains(p.output(), "restart") {
		t.Error("the node was restarted")
	}
}

func TestCtrlCEndsCallingScript(t *testing.T) {
	run := shellJoin(runCommand(t.TempDir(), "sh", "-c", "echo started; exec sleep 600")...)
	p := startAtTerminal(t, []string{"bash", "-c", run + "; exit 3"})
	p.expect(`started\r`)
	p.send("\x03")
	p.expectExit(-1) // by the signal
}

func TestPagerKeepsTerminal(t *testing.T) {
	p := startAtTerminal(t, []string{"env", "HISTFILE=", "bash", "--norc", "-i"})
	run := shellJoin(runCommand(t.TempDir(), "yes")...)
	p.send(run + ` | sh -c 'read x; echo ready$x; read key </dev/tty; echo got$key'; exit 3` + "\n")
	p.expect("readyy")
	p.send("q\n")
	p.expect("gotq")
	p.expectExit(3)
}

func TestTerminalBelongsToCommand(t *testing.T) {
	for name, format := range map[string]string{
		"alone":       "%s",
		"in pipeline": "%s | cat",
		"in script":   `bash -c "%s; exit"`,
	} {
		t.Run(name, func(t *testing.T) {
			p := startAtTerminal(t, []string{"env", "HISTFILE=", "bash", "--norc", "-i"})
			p.send("set -o pipefail; " + fmt.Sprintf(format, shellJoin(runCommand(t.TempDir())...)) + "\n")
			engine := p.enginePID()
			p.send("one\n")
			p.expect("read one")
			p.send("\x03")
			p.expect("got signal 2")

			p.send("\x1a")
			p.expect("Stopped")
			expectState(t, engine, "T")
			p.send("fg; exit\n")
			expectState(t, engine, "RS")
			p.send("prompt\n")
			p.expect("prompt error: <nil>")
			p.send("\x04")
			p.expectExit(7)
			if n := strings.Count(p.output(), "got signal"); n != 1 {
				t.Errorf("the command got %d signals", n)
			}
		})
	}
}

func TestProcessOneReapsOrphans(t *testing.T) {
	// The script ends once the orphan's entry has left /proc, which a zombie's would not.
	const script = `pid=$(sh -c 'sleep 0.1 >/dev/null & echo $!'); while [ -e /proc/$pid ]; do sleep 0.05; done
		echo reaped by $PPID; exec "$0" ` + fakeEngineArg
	container := []string{"unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"}
	p := start(t, append(container, runCommand(t.TempDir(), "sh", "-c", script, os.Args[0])...))
	p.expect("reaped by 1\n")
	p.enginePID()

	run := must(exec.CommandContext(t.Context(), "pgrep", "-P", strconv.Itoa(p.cmd.Process.Pid)).Output())
	kill(t, must(strconv.Atoi(strings.TrimSpace(string(run)))), syscall.SIGTERM)
	p.expectExit(128 + 15)
	p.expect("no engine looked up a whole block; if the command wraps one")
}
