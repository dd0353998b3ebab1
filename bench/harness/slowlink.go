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

// SlowLink is two networks of one machine, each a namespace with one interface, which
// are the ends of one cable that carries so many bits a second each way. Nothing
// else on the machine sees them.
type SlowLink struct {
	Spaces  [2]string
	scripts string // directory
}

// linkCommand bounds one command that makes or removes a part of a link.
const linkCommand = 10 * time.Second

// linkBuffer is what the limiter lets pass at once, and linkWait how long a packet
// waits in it before it is dropped: those of a switch's port.
const linkBuffer, linkWait = "1mb", "20ms"

// NewSlowLink makes one. The error says why it cannot be had here: network namespaces
// need rights and programs that not every machine has.
func NewSlowLink(ctx context.Context, dir, rate string) (*SlowLink, error) {
	l := &SlowLink{scripts: dir}
	for i := range l.Spaces {
		l.Spaces[i] = fmt.Sprintf("kvtier%d-%d", os.Getpid(), i)
	}
	var err error
	for _, space := range l.Spaces {
		err = errors.Join(err, command(ctx, "ip netns add "+space))
	}
	steps := []string{fmt.Sprintf("ip -n %s link add eth0 type veth peer name eth0 netns %s", l.Spaces[0], l.Spaces[1])}
	for i, space := range l.Spaces {
		steps = append(steps,
			fmt.Sprintf("ip -n %s address add %s/24 dev eth0", space, l.Address(i)),
			fmt.Sprintf("ip -n %s link set lo up", space),
			fmt.Sprintf("ip -n %s link set eth0 up", space),
			fmt.Sprintf("tc -n %s qdisc add dev eth0 root tbf rate %s burst %s latency %s", space, rate, linkBuffer, linkWait))
	}
	for _, step := range steps {
		if err == nil {
			err = command(ctx, step)
		}
	}
	if err != nil {
		_ = l.Close(ctx) // what was not made cannot be removed
		return nil, err
	}
	return l, nil
}

func (l *SlowLink) Address(i int) string { return fmt.Sprintf("10.77.1.%d", i+1) }

// Close removes the link. What runs there has ended.
func (l *SlowLink) Close(ctx context.Context) error {
	var err error
	for _, space := range l.Spaces {
		err = errors.Join(err, command(context.WithoutCancel(ctx), "ip netns del "+space))
	}
	return err
}

// Program is a program that runs another at an end of the link, as the same process.
func (l *SlowLink) Program(i int, program string) (string, error) {
	if program == "" {
		var err error
		if program, err = os.Executable(); err != nil {
			return "", fmt.Errorf("find the kvtier program: %w", err)
		}
	}
	path := filepath.Join(l.scripts, "at-"+l.Spaces[i])
	text := fmt.Sprintf("#!/bin/sh\nexec ip netns exec %s '%s' \"$@\"\n", l.Spaces[i], strings.ReplaceAll(program, "'", `'\''`))
	return path, os.WriteFile(path, []byte(text), 0o700)
}

// Dial connects from an end of the link. A socket belongs to the namespace in which it
// was made, so only the thread that makes it has to be there.
func (l *SlowLink) Dial(ctx context.Context, i int, network, address string) (net.Conn, error) {
	space, err := os.Open("/run/netns/" + l.Spaces[i])
	if err != nil {
		return nil, err
	}
	defer space.Close()
	var conn net.Conn
	made := make(chan struct{})
	go func() { // owner: this call; exits with ctx or the connection
		defer close(made)
		runtime.LockOSThread() // and never unlocked: the thread ends with this goroutine, and with it its place
		if err = unix.Setns(int(space.Fd()), unix.CLONE_NEWNET); err == nil {
			conn, err = (&net.Dialer{}).DialContext(ctx, network, address)
		}
	}()
	<-made
	return conn, err
}

// command runs one, within linkCommand.
func command(ctx context.Context, line string) error {
	ctx, cancel := context.WithTimeout(ctx, linkCommand)
	defer cancel()
	args := strings.Fields(line)
	if text, err := exec.CommandContext(ctx, args[0], args[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", line, err, strings.TrimSpace(string(text)))
	}
	return nil
}
