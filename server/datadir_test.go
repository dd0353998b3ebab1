package server_test

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/servertest"
)

// A data directory may contain socket lock files, which are empty regular files. Any other entry
// named *.lock belongs to another program, and the node refuses to start.
func TestForeignLockFileIsRefused(t *testing.T) {
	t.Parallel()
	for what, create := range map[string]func(path string) error{
		"non-empty file": func(path string) error { return os.WriteFile(path, []byte("17\n"), 0o600) },
		"directory": func(path string) error {
			return errors.Join(os.Mkdir(path, 0o700), os.WriteFile(filepath.Join(path, "pid"), nil, 0o600))
		},
		"symlink": func(path string) error { return os.Symlink("/dev/null", path) },
	} {
		cfg := ramAndDiskConfig(t)
		if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
			t.Fatal(err)
		}
		if err := create(filepath.Join(cfg.Dir, "other.lock")); err != nil {
			t.Fatal(err)
		}
		_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
		if !errors.Is(err, paging.ErrIncompatible) || !strings.Contains(err.Error(), "other.lock") {
			t.Errorf("%s: got %v, want ErrIncompatible naming other.lock", what, err)
		}
	}
}

// The node's sockets may be inside its data directory. Sockets that a crash left there do not
// prevent a restart, even if the socket path has changed.
func TestSocketsInTheDataDirectory(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	outsideSocket := cfg.Socket

	// Restart the node with each socket path in turn. All but the last are in the data directory.
	for _, socket := range []string{"k.sock", "run/k.sock", "run/k.sock", "k.sock", outsideSocket} {
		cfg.Socket = socket
		if socket != outsideSocket {
			cfg.Socket = filepath.Join(cfg.Dir, socket)
		}

		n := startNode(t, cfg)
		if _, err := os.Stat(cfg.Socket); err != nil {
			t.Error(err)
		}
		if err := n.Stop(); err != nil {
			t.Fatal(err)
		}

		// Leave sockets behind, as a crash would.
		for _, staleSocket := range []string{"k.sock", "kvtier-fd.sock", "kvtier-fd.sock~"} {
			l, err := net.ListenUnix("unixpacket",
				&net.UnixAddr{Name: filepath.Join(filepath.Dir(cfg.Socket), staleSocket), Net: "unixpacket"})
			if err != nil {
				t.Fatal(err)
			}
			l.SetUnlinkOnClose(false)
			if err := l.Close(); err != nil {
				t.Error(err)
			}
		}
	}

	// A file that does not belong to kvtier prevents startup. This directory already holds a cache,
	// so the error must advise moving the file away, and not switching to an empty directory.
	if err := os.WriteFile(filepath.Join(cfg.Dir, "notes"), []byte("text"), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
	if !errors.Is(err, paging.ErrIncompatible) ||
		!strings.Contains(err.Error(), "contains foreign file notes; move it elsewhere") {
		t.Errorf("Open with a foreign file: got %v, want ErrIncompatible with advice to move it", err)
	}
}
