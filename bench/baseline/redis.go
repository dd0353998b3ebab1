package baseline

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
)

// Redis is a private redis-server and a Unix socket connection to it, the baseline for zero-copy
// fetches. Its minimal client reads values into the caller's buffer, so that allocation does not
// slow the baseline. It is not safe for concurrent use.
type Redis struct {
	cmd    *exec.Cmd
	exited chan struct{}
	conn   net.Conn
	in     *bufio.Reader
	out    *bufio.Writer
}

// redisStartTimeout limits the wait for the server's socket.
const redisStartTimeout = 10 * time.Second

// StartRedis starts an in-memory server limited to maxBytes. It returns exec.ErrNotFound if
// redis-server is not installed.
func StartRedis(ctx context.Context, dir string, maxBytes int64) (*Redis, error) {
	program, err := exec.LookPath("redis-server")
	if err != nil {
		return nil, err
	}

	socket := filepath.Join(dir, "redis.sock")
	r := &Redis{exited: make(chan struct{})}
	r.cmd = exec.Command(program, "--port", "0", "--unixsocket", socket, "--save", "", "--appendonly", "no",
		"--dir", dir, "--maxmemory", strconv.FormatInt(maxBytes, 10), "--daemonize", "no")
	r.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := harness.Launch(r.cmd, func(error) { close(r.exited) }); err != nil {
		return nil, fmt.Errorf("start redis-server: %w", err)
	}

	if err := r.connect(ctx, socket); err != nil {
		r.Close()
		return nil, err
	}
	return r, nil
}

// connect dials the server's socket, retrying until the server listens or exits.
func (r *Redis) connect(ctx context.Context, socket string) error {
	ctx, cancel := context.WithTimeout(ctx, redisStartTimeout)
	defer cancel()

	for {
		conn, err := new(net.Dialer).DialContext(ctx, "unix", socket)
		if err == nil {
			r.conn = conn
			r.in = bufio.NewReaderSize(conn, 1<<20)
			r.out = bufio.NewWriterSize(conn, 64<<10)
			return nil
		}

		select {
		case <-r.exited:
			return fmt.Errorf("redis-server exited: %w", err)
		case <-ctx.Done():
			return fmt.Errorf("connect to redis-server: %w", err)
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// Close kills the server and waits for it to exit.
func (r *Redis) Close() {
	if r.conn != nil {
		r.conn.Close() //nolint:errcheck // the server is killed
	}
	_ = r.cmd.Process.Signal(os.Kill)
	<-r.exited
}

// writeCommand buffers a command in the Redis protocol (RESP). The caller flushes it.
func (r *Redis) writeCommand(args ...[]byte) {
	fmt.Fprintf(r.out, "*%d\r\n", len(args))
	for _, a := range args {
		fmt.Fprintf(r.out, "$%d\r\n", len(a))
		r.out.Write(a)            //nolint:errcheck // bufio keeps the error for Flush
		r.out.WriteString("\r\n") //nolint:errcheck // as above
	}
}

// Set stores one value.
func (r *Redis) Set(key, value []byte) error {
	r.writeCommand([]byte("SET"), key, value)
	if err := r.out.Flush(); err != nil {
		return err
	}
	line, err := r.in.ReadSlice('\n')
	if err == nil && !bytes.Equal(line, []byte("+OK\r\n")) {
		err = fmt.Errorf("redis SET: %q", line)
	}
	return err
}

// Get reads the keys' values consecutively into dst, pipelining up to depth requests.
func (r *Redis) Get(keys [][]byte, dst []byte, depth int) error {
	for sent, got := 0, 0; got < len(keys); got++ {
		for ; sent < len(keys) && sent < got+depth; sent++ {
			r.writeCommand([]byte("GET"), keys[sent])
		}
		if err := r.out.Flush(); err != nil {
			return err
		}
		n, err := r.readValue(dst)
		if err != nil {
			return err
		}
		dst = dst[n:]
	}
	return nil
}

// readValue reads one bulk reply into the beginning of dst.
func (r *Redis) readValue(dst []byte) (int, error) {
	line, err := r.in.ReadSlice('\n')
	if err != nil {
		return 0, err
	}

	n, err := strconv.Atoi(string(bytes.TrimSpace(bytes.TrimPrefix(line, []byte("$")))))
	if err != nil || line[0] != '$' || n < 0 || n > len(dst) {
		return 0, fmt.Errorf("redis GET: reply %q for a buffer of %d bytes", line, len(dst))
	}
	if _, err := io.ReadFull(r.in, dst[:n]); err != nil {
		return 0, err
	}
	_, err = r.in.Discard(len("\r\n"))
	return n, err
}
