package runcmd

import (
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/prometheus/procfs"

	"github.com/kvtier/kvtier/internal/unixsock"
	"github.com/kvtier/kvtier/server/config"
)

// explainCommand prints what the command line already shows about missing hits. The summary would come too late,
// because a server runs for weeks.
func (s *supervisor) explainCommand(node sample) {
	if engine, _ := findEngine(s.job.args); engine == noEngine {
		s.log.Printf("added no arguments, because the command is not a vLLM or SGLang server; if it wraps one, give " +
			"it the arguments that kvtier run --dry-run prints for that engine, or put the wrapper before kvtier run")
	} else if s.asGiven {
		s.log.Printf("added no arguments, because the command already has those that kvtier needs")
	}

	isStandalone := node.status != nil && node.status.GetCluster() == nil && node.status.GetState() != "joining"
	if isStandalone && spansServers(s.job.args) {
		s.log.Printf("the engine spans several servers, but this node is in no cluster, so its workers do not " +
			"share one cache, and a model that is split across them gets no hits; see docs/guides/cluster.md")
	}
}

// spansServers reports whether an engine's arguments place it on several servers.
func spansServers(command []string) bool {
	given, _, _ := parseOptions(command) // an unknown command may have any --config
	return given.isOn("headless") || (given.has("nnodes") && given["nnodes"] != "1")
}

// findOtherNode returns the socket of a node that runs on this machine, or "".
func findOtherNode() string {
	// A container may have the host's socket mounted. A user outside its group cannot connect to it.
	for _, socket := range []string{config.FindSocket(), config.SystemSocket} {
		conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: socket, Net: "unix"})
		if err == nil {
			_ = conn.Close()
		}
		if err == nil || (errors.Is(err, fs.ErrPermission) && exists(socket)) {
			return socket
		}
	}

	// The kernel lists the sockets of this network namespace under the temporary names that they were bound to.
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return ""
	}
	listed, err := proc.NetUNIX()
	if err != nil {
		return ""
	}
	var found []string
	for _, row := range listed.Rows {
		socket, wasRenamed := strings.CutSuffix(row.Path, unixsock.TempSuffix)
		fdSocket := filepath.Join(filepath.Dir(socket), config.FDSocketName)
		if wasRenamed && row.Type == syscall.SOCK_STREAM && exists(socket) && exists(fdSocket) {
			found = append(found, socket)
		}
	}
	if len(found) == 0 {
		return ""
	}

	// Prefer the default name, because a socket with another name may be an admin socket.
	hasDefaultName := func(socket string) bool { return filepath.Base(socket) == filepath.Base(config.SystemSocket) }
	return found[max(slices.IndexFunc(found, hasDefaultName), 0)]
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}
