package doctor

import (
	"cmp"
	"context"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/server/config"
)

// This file decides whose settings the checks use. The defaults would be wrong for a node that was
// started with flags: they describe other sizes, and contradict the addresses in its data directory.

// statusTimeout limits the wait for a running node's settings.
const statusTimeout = 10 * time.Second

// subject is what doctor checks.
type subject struct {
	config      config.Config // with defaults applied
	source      finding       // says whose settings these are
	nodeRunning bool
	isUnknown   bool // config is not the running node's, and the user has given no settings either
}

// chooseSubject returns the settings to check. given is what serve would load from the same flags,
// environment and file.
//
// A file is a complete configuration, so it is checked as it is. Without one, a running node's
// settings take the file's place, and flags and variables override them.
func chooseSubject(ctx context.Context, given *config.Config, file string, flags *pflag.FlagSet) (subject, error) {
	s := subject{config: given.WithDefaults()}
	givenText := "those that serve would use"
	if file != "" {
		givenText = "those in " + file
	}

	socket := s.config.Socket
	if s.nodeRunning = isListening(socket); !s.nodeRunning {
		s.source = ok("%s; no node is running at %s", givenText, socket)
		return s, nil
	}

	running, err := readSettings(ctx, cmp.Or(given.AdminSocket, socket))
	if err != nil {
		const fix = "run doctor as root or as the node's user, and give it the node's admin-socket if there is one"
		if s.isUnknown = file == "" && !hasSettings(given); s.isUnknown {
			s.source = warn(fix, "none, because the running node's settings cannot be read: %v", err)
		} else {
			s.source = warn(fix, "%s, which may not be the running node's; its own cannot be read: %v", givenText, err)
		}
		return s, nil
	}

	if file != "" {
		s.source = ok("%s, which the running node has too", givenText)
		if names := differences(s.config, running); names != "" {
			s.source = warn("restart the node to apply the file", "%s, but the running node has other values for %s",
				givenText, names)
		}
		return s, nil
	}

	merged, err := config.Loader{Running: running, Env: os.Environ(), Flags: flags}.Load()
	if err != nil {
		return s, cli.Usagef("with the settings of the running node: %w", err)
	}
	s.config = merged.WithDefaults()
	s.source = ok("those of the node that is running at %s", socket)

	// Only a file can define tenants, so they are missing from the merged settings.
	running = slices.DeleteFunc(running, func(f config.Field) bool { return f.Name == "tenants" })
	if names := differences(s.config, running); names != "" {
		s.source.Found += ", but with other values for " + names
	}
	return s, nil
}

// isListening reports whether a Unix socket accepts connections.
func isListening(socket string) bool {
	conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: socket, Net: "unix"})
	if err == nil {
		_ = conn.Close()
	}
	return err == nil
}

// readSettings returns the effective settings of the node at a socket.
func readSettings(ctx context.Context, socket string) ([]config.Field, error) {
	node, err := admin.Open(client.Config{Socket: socket, CallTimeout: statusTimeout})
	if err != nil {
		return nil, err
	}
	defer node.Close() //nolint:errcheck // nothing to flush

	status, err := node.Status(ctx)
	var fields []config.Field
	for _, c := range status.GetConfig() {
		fields = append(fields, config.Field{Name: c.GetName(), Value: c.GetValue(), Origin: c.GetOrigin()})
	}
	return fields, err
}

// isSocket reports whether a setting only says how to reach a node.
func isSocket(name string) bool {
	return name == "socket" || name == "admin-socket" || name == "fd-socket"
}

// hasSettings reports whether the user has set anything besides the paths that lead to a node.
func hasSettings(c *config.Config) bool {
	for name := range c.Origins {
		if !isSocket(name) && name != "dir" {
			return true
		}
	}
	return false
}

// differences lists the settings in which c differs from a running node.
func differences(c config.Config, running []config.Field) string {
	values := map[string]string{}
	for _, f := range c.WithAbsoluteDirs().Fields() {
		values[f.Name] = f.Value
	}

	var names []string
	for _, f := range running {
		if value, isKnown := values[f.Name]; isKnown && value != f.Value && !isSocket(f.Name) {
			names = append(names, f.Name)
		}
	}
	return strings.Join(names, ", ")
}
