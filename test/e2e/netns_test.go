//go:build e2e

package e2e

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// testNet is an isolated network with one namespace per node, joined by a bridge in a hub
// namespace.
type testNet struct {
	prefix string
	t      testing.TB
}

// newTestNet creates the network. It returns an error if namespaces are unavailable.
func newTestNet(t testing.TB, nodes int) (*testNet, error) {
	n := &testNet{prefix: fmt.Sprintf("kvt%d", os.Getpid()), t: t}
	if text, err := exec.Command("ip", "netns", "add", n.hub()).CombinedOutput(); err != nil {
		return nil, fmt.Errorf("%w %s", err, text)
	}

	t.Cleanup(func() { _ = exec.Command("ip", "netns", "del", n.hub()).Run() })
	n.ip(n.hub(), "link add br0 type bridge")
	n.ip(n.hub(), "link set br0 up")
	n.ip(n.hub(), "address add 10.77.0.254/24 dev br0")
	for i := range nodes {
		if text, err := exec.Command("ip", "netns", "add", n.namespace(i)).CombinedOutput(); err != nil {
			t.Fatalf("add a network namespace: %v %s", err, text)
		}
		t.Cleanup(func() { _ = exec.Command("ip", "netns", "del", n.namespace(i)).Run() })
		n.ip(n.hub(), "link add %s type veth peer name eth0 netns %s", n.port(i), n.namespace(i))
		n.ip(n.hub(), "link set %s master br0 up", n.port(i))
		n.ip(n.namespace(i), "link set lo up")
		n.ip(n.namespace(i), "link set eth0 up")
		n.ip(n.namespace(i), "address add %s/24 dev eth0", n.address(i))
	}
	return n, nil
}

// Names and addresses. port is node i's interface on the bridge, and altAddress is a second address
// that the node can move to.

func (n *testNet) hub() string             { return n.prefix + "hub" }
func (n *testNet) namespace(i int) string  { return fmt.Sprintf("%sn%d", n.prefix, i) }
func (n *testNet) port(i int) string       { return fmt.Sprintf("port%d", i) }
func (n *testNet) address(i int) string    { return fmt.Sprintf("10.77.0.%d", i+1) }
func (n *testNet) altAddress(i int) string { return fmt.Sprintf("10.77.0.%d", i+101) }

// listenInHub returns a TCP listener that all nodes can reach.
func (n *testNet) listenInHub() (listener net.Listener) {
	netns, err := os.Open("/run/netns/" + n.hub())
	if err != nil {
		n.t.Fatal(err)
	}
	defer netns.Close()

	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // never unlocked, so that the runtime discards the thread
		if err = unix.Setns(int(netns.Fd()), unix.CLONE_NEWNET); err == nil {
			listener, err = net.Listen("tcp", "10.77.0.254:0")
		}
	}()
	<-done
	if err != nil {
		n.t.Fatal(err)
	}
	return listener
}

// ip runs "ip" in a namespace.
func (n *testNet) ip(netns, format string, args ...any) {
	n.t.Helper()
	n.run(netns, "ip "+fmt.Sprintf(format, args...))
}

// tc runs "tc" in the hub, where a port's egress is its node's ingress.
func (n *testNet) tc(format string, args ...any) {
	n.t.Helper()
	n.run(n.hub(), "tc "+fmt.Sprintf(format, args...))
}

// drop discards the packets from one node to another that satisfy an nftables expression, until heal.
func (n *testNet) drop(from, to int, match string) {
	n.t.Helper()
	n.run(n.namespace(to), "nft add table inet faults")
	n.run(n.namespace(to), "nft add chain inet faults input { type filter hook input priority 0 ; }")
	n.run(n.namespace(to), fmt.Sprintf("nft add rule inet faults input ip saddr %s %s drop", n.address(from), match))
}

// heal removes the rules that drop has added for a node.
func (n *testNet) heal(node int) {
	n.t.Helper()
	n.run(n.namespace(node), "nft flush ruleset")
}

// canDrop reports whether drop works here. It needs namespaces and nftables.
func (n *testNet) canDrop() bool {
	return n != nil && exec.Command("ip", "netns", "exec", n.hub(), "nft", "list", "ruleset").Run() == nil
}

// run runs a space-separated command line in a namespace, and fails the test on error.
func (n *testNet) run(netns, command string) {
	n.t.Helper()
	args := append([]string{"netns", "exec", netns}, strings.Fields(command)...)
	if text, err := exec.Command("ip", args...).CombinedOutput(); err != nil {
		n.t.Fatalf("%s: %v %s", command, err, text)
	}
}

// writeLauncher is writeLauncherIn for node i's namespace.
func (n *testNet) writeLauncher(i int, program, dir string) string {
	return n.writeLauncherIn(n.namespace(i), program, dir)
}

// writeLauncherIn writes a script to dir that execs program in the given namespace, and returns its
// path.
func (n *testNet) writeLauncherIn(netns, program, dir string) string {
	n.t.Helper()
	path := filepath.Join(dir, "in-"+netns)
	text := fmt.Sprintf("#!/bin/sh\nexec ip netns exec %s %s \"$@\"\n", netns, program)
	if err := os.WriteFile(path, []byte(text), 0o700); err != nil {
		n.t.Fatal(err)
	}
	return path
}
