package harness

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// SlowLink is a pair of isolated network namespaces joined by rate-limited veth links.
type SlowLink struct {
	Namespaces [2]string
	scriptDir  string // directory for wrapper scripts
}

// SlowLinkSubnet contains the addresses of every link.
const SlowLinkSubnet = "10.77.0.0/16"

// commandTimeout limits each ip or tc command.
const commandTimeout = 10 * time.Second

// Token bucket burst size and queueing limit, chosen to resemble a switch port.
const linkBurst, linkLatency = "1mb", "20ms"

// NewSlowLink creates count links, each with a tc rate such as "5gbit". It needs iproute2 and
// permission to create network namespaces.
func NewSlowLink(ctx context.Context, dir, rate string, count int) (*SlowLink, error) {
	l := &SlowLink{scriptDir: dir}

	// The process ID keeps the names of concurrent runs apart.
	for i := range l.Namespaces {
		l.Namespaces[i] = fmt.Sprintf("kvtier%d-%d", os.Getpid(), i)
	}

	var err error
	for _, netns := range l.Namespaces {
		err = errors.Join(err, runCommand(ctx, "ip netns add "+netns))
	}

	var steps []string
	for n := range count {
		steps = append(steps, fmt.Sprintf("ip -n %s link add eth%d type veth peer name eth%[2]d netns %s",
			l.Namespaces[0], n, l.Namespaces[1]))

		// A token bucket filter limits only outgoing traffic, so each end of the link gets its own.
		for i, netns := range l.Namespaces {
			steps = append(
				steps,
				fmt.Sprintf("ip -n %s address add %s/24 dev eth%d", netns, linkAddress(n, i), n),
				fmt.Sprintf("ip -n %s link set lo up", netns),
				fmt.Sprintf("ip -n %s link set eth%d up", netns, n),
				fmt.Sprintf("tc -n %s qdisc add dev eth%d root tbf rate %s burst %s latency %s",
					netns, n, rate, linkBurst, linkLatency),
			)
		}
	}

	for _, step := range steps {
		if err == nil {
			err = runCommand(ctx, step)
		}
	}
	if err != nil {
		_ = l.Close(ctx) // best effort, since setup was incomplete
		return nil, err
	}
	return l, nil
}

func linkAddress(link, endpoint int) string { return fmt.Sprintf("10.77.%d.%d", link+1, endpoint+1) }

// Address returns the IP address of endpoint i on the first link.
func (l *SlowLink) Address(i int) string { return linkAddress(0, i) }

// Cut takes link n down.
func (l *SlowLink) Cut(ctx context.Context, n int) error {
	return runCommand(ctx, fmt.Sprintf("ip -n %s link set eth%d down", l.Namespaces[0], n))
}

// Close removes the namespaces. Processes inside them must have exited.
func (l *SlowLink) Close(ctx context.Context) error {
	var err error
	for _, netns := range l.Namespaces {
		err = errors.Join(err, runCommand(context.WithoutCancel(ctx), "ip netns del "+netns))
	}
	return err
}

// WrapProgram writes a script that execs program in endpoint i's namespace, and returns its path.
// An empty program means the current executable.
func (l *SlowLink) WrapProgram(i int, program string) (string, error) {
	if program == "" {
		var err error
		if program, err = os.Executable(); err != nil {
			return "", fmt.Errorf("locate the kvtier binary: %w", err)
		}
	}

	path := filepath.Join(l.scriptDir, "at-"+l.Namespaces[i])
	text := fmt.Sprintf(
		"#!/bin/sh\nexec ip netns exec %s '%s' \"$@\"\n",
		l.Namespaces[i],
		strings.ReplaceAll(program, "'", `'\''`),
	)
	return path, os.WriteFile(path, []byte(text), 0o700)
}

// Dial connects from endpoint i. A socket stays in the namespace where it was created, so only the
// dialing thread needs to enter it.
func (l *SlowLink) Dial(ctx context.Context, i int, network, address string) (net.Conn, error) {
	netns, err := os.Open("/run/netns/" + l.Namespaces[i])
	if err != nil {
		return nil, err
	}
	defer netns.Close()

	var conn net.Conn
	done := make(chan struct{})
	go func() {
		defer close(done)

		// Never unlock, so that the runtime discards this thread instead of reusing it in the wrong
		// namespace.
		runtime.LockOSThread()
		if err = unix.Setns(int(netns.Fd()), unix.CLONE_NEWNET); err == nil {
			conn, err = (&net.Dialer{}).DialContext(ctx, network, address)
		}
	}()
	<-done
	return conn, err
}

// runCommand runs a space-separated command line.
func runCommand(ctx context.Context, line string) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	args := strings.Fields(line)
	if text, err := exec.CommandContext(ctx, args[0], args[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", line, err, strings.TrimSpace(string(text)))
	}
	return nil
}
