package config

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"os"
	"os/user"
	"path/filepath"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// DefaultSpillBandwidth is the default of the kvtier command, in bytes per second. WithDefaults does not
// apply it, because 0 turns spilling off.
const DefaultSpillBandwidth = 1 << 30

// The default names of the sockets in their directory.
const (
	socketName   = "kvtier.sock"
	FDSocketName = "kvtier-fd.sock"
)

// ProcessDefaults returns the defaults of the kvtier command, whose paths depend on the user.
func ProcessDefaults() Config {
	c := Config{Dir: DefaultDir(), Socket: DefaultSocket(), SpillBandwidth: DefaultSpillBandwidth}.WithDefaults()

	// Clear the defaults that are derived from other settings, which the user may still override.
	c.FDSocket = ""
	c.StagingBytes = 0
	c.IndexBytes = 0
	c.RequestBytes = 0
	c.MaxConnections = 0
	c.Origins = map[string]string{}
	return c
}

// DefaultSocket returns the current user's default socket path. It skips a directory from the environment in which no
// node could listen: a Slurm job inherits the login node's XDG_RUNTIME_DIR, and may have a very long TMPDIR. The
// Python client has the same rules.
func DefaultSocket() string {
	if os.Geteuid() == 0 {
		return SystemSocket
	}
	if runtime := os.Getenv("XDG_RUNTIME_DIR"); runtime != "" && canHoldSockets(filepath.Join(runtime, "kvtier")) {
		return filepath.Join(runtime, "kvtier", socketName)
	}
	return tempSocket()
}

// FindSocket is DefaultSocket for clients. It also finds a node that started before a login created XDG_RUNTIME_DIR.
func FindSocket() string {
	socket, fallback := DefaultSocket(), tempSocket()
	if _, err := os.Stat(socket); err == nil || os.Geteuid() == 0 || CheckSocketDir(fallback) != nil {
		return socket
	}
	conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: fallback, Net: "unix"})
	if err != nil {
		return socket
	}
	_ = conn.Close()
	return fallback
}

// tempSocket returns the default socket without XDG_RUNTIME_DIR.
func tempSocket() string {
	dir := userDirIn(os.TempDir())
	if !canHoldSockets(dir) {
		dir = userDirIn("/tmp")
	}
	return filepath.Join(dir, socketName)
}

// userDirIn returns the socket directory in a temporary directory. Another user could have created it first, see
// CheckSocketDir.
func userDirIn(tempDir string) string {
	return filepath.Join(tempDir, fmt.Sprintf("kvtier-%d", os.Geteuid()))
}

// canHoldSockets reports whether dir has a node's socket, or this user could create the directory and the sockets.
func canHoldSockets(dir string) bool {
	if _, err := os.Stat(filepath.Join(dir, socketName)); err == nil {
		return true
	}
	if len(filepath.Join(dir, FDSocketName)) > maxSocketPath {
		return false
	}

	for ; ; dir = filepath.Dir(dir) {
		err := unix.Faccessat(unix.AT_FDCWD, dir, unix.W_OK|unix.X_OK, unix.AT_EACCESS)
		if !errors.Is(err, unix.ENOENT) || dir == filepath.Dir(dir) {
			return err == nil
		}
	}
}

// CheckSocketDir rejects a fallback socket directory in which another user could impersonate the
// node and so collect tokens and KV data.
func CheckSocketDir(socket string) error {
	dir := filepath.Dir(socket)
	if dir != userDirIn(os.TempDir()) && dir != userDirIn("/tmp") {
		return nil // chosen explicitly by the user
	}

	var st unix.Stat_t
	err := unix.Lstat(dir, &st)
	switch {
	case errors.Is(err, unix.ENOENT):
		return nil
	case err != nil:
		return fmt.Errorf("%w; point --socket to a directory you own", &os.PathError{Op: "stat", Path: dir, Err: err})
	}

	isOwnDir := st.Mode&unix.S_IFMT == unix.S_IFDIR && int(st.Uid) == os.Geteuid()
	othersCanWrite := st.Mode&0o022 != 0
	if !isOwnDir || othersCanWrite {
		return fmt.Errorf("socket directory %s is unsafe (owner %d, mode %#o); "+
			"set XDG_RUNTIME_DIR, or point --socket to a directory you own", dir, st.Uid, st.Mode&0o7777)
	}
	return nil
}

// defaultGroup is the group that may use the sockets if socket-group is not set and the group
// exists.
const defaultGroup = "kvtier"

// SocketGID returns the group ID for the sockets, or -1 to keep that of the process. A numeric
// SocketGroup need not exist in the group database, which containers often lack.
func (c *Config) SocketGID() (int, error) {
	if gid, err := strconv.ParseUint(c.SocketGroup, 10, 31); err == nil {
		return int(gid), nil
	}

	g, err := user.LookupGroup(cmp.Or(c.SocketGroup, defaultGroup))
	switch {
	case err == nil:
		return strconv.Atoi(g.Gid)
	case c.SocketGroup == "":
		return -1, nil
	}
	return -1, fmt.Errorf("socket-group %q: %w; create the group or give its numeric ID: %w",
		c.SocketGroup, err, paging.ErrInvalid)
}

// DefaultDir returns the current user's default data directory.
func DefaultDir() string {
	if os.Geteuid() == 0 {
		return "/var/lib/kvtier"
	}
	if dir := os.Getenv("XDG_STATE_HOME"); dir != "" {
		return filepath.Join(dir, "kvtier")
	}
	home, err := os.UserHomeDir()
	if err != nil {
		return filepath.Join(os.TempDir(), fmt.Sprintf("kvtier-%d-data", os.Geteuid()))
	}
	return filepath.Join(home, ".local", "state", "kvtier")
}
