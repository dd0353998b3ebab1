package server_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/servertest"
)

// describeFiles returns the mode and owners of a directory and its files.
func describeFiles(dir string) (lines []string) {
	for _, path := range append(must(filepath.Glob(dir+"/*")), dir) {
		if info, err := os.Lstat(path); err == nil {
			stat := info.Sys().(*syscall.Stat_t)
			lines = append(lines, fmt.Sprintln(path, info.Mode(), stat.Uid, stat.Gid))
		}
	}
	return lines
}

func TestVanishedSocketsAreRestored(t *testing.T) {
	t.Parallel()
	for _, lost := range []string{"s", "kvtier-fd.sock", "admin", "admin.lock", "."} {
		t.Run(lost, func(t *testing.T) {
			t.Parallel()
			cfg := servertest.Config(t)
			dir := filepath.Dir(cfg.Socket)
			cfg.AdminSocket = filepath.Join(dir, "admin")
			if os.Geteuid() == 0 {
				cfg.SocketGroup = "21000"
				must(0, os.Chown(dir, 21001, 21002))
			}
			n := startNode(t, cfg)

			// An operator's later changes are kept too.
			must(0, errors.Join(os.Chmod(dir, 0o750|os.ModeSetgid), os.Chmod(cfg.Socket, 0o666)))
			n.RestoreSockets()
			before := describeFiles(dir)
			must(0, os.Rename(filepath.Join(dir, lost), filepath.Join(t.TempDir(), "lost")))
			testutil.Eventually(t, "the same files", func() bool { return slices.Equal(describeFiles(dir), before) })
			n.RestoreSockets() // waits for the running check

			c := must(client.Open(t.Context(), withLongTimeouts(client.Config{Socket: cfg.Socket})))
			defer c.Close()
			write(t, c, must(c.RegisterNamespace(t.Context(), testNamespace(4096, onePart))), blockHashes(0, 4))
			a := must(admin.Open(withLongTimeouts(client.Config{Socket: cfg.AdminSocket})))
			defer a.Close()
			if health := must(a.Health(t.Context())); !health.Healthy {
				t.Errorf("problems: %q", health.Problems)
			}
			if _, err := datadir.Lock(cfg.AdminSocket + ".lock"); !errors.Is(err, paging.ErrUnavailable) {
				t.Errorf("taking the node's lock: got %v, want ErrUnavailable", err)
			}
		})
	}
}

func TestUnsafeSocketPathIsNotRestored(t *testing.T) {
	t.Parallel()
	linkAt := func(name string) func(*testing.T, string) error {
		return func(t *testing.T, dir string) error {
			_ = os.Remove(filepath.Join(dir, name))
			return os.Symlink(t.TempDir(), filepath.Join(dir, name))
		}
	}
	otherNode := func(withLock bool) func(*testing.T, string) error {
		return func(t *testing.T, dir string) error {
			cfg := servertest.Config(t)
			if !withLock {
				cfg.AdminSocket = cfg.Socket
			}
			cfg.Socket = filepath.Join(dir, "s")
			startNode(t, cfg)
			return nil
		}
	}
	for _, c := range []struct {
		want   string
		change func(t *testing.T, dir string) error
	}{
		{"is a new symlink", linkAt(".")},
		{"s is a new symlink", linkAt("s")},
		{"s.lock is a new symlink", linkAt("s.lock")},
		{"locked by another node", otherNode(true)},
		{"another node listens", otherNode(false)},
		{"writable by all", func(_ *testing.T, dir string) error { return os.Chmod(dir, 0o777) }},
		{"has changed from user", func(t *testing.T, dir string) error {
			if os.Geteuid() != 0 {
				t.Skip("changing an owner needs root")
			}
			return os.Chown(dir, 21001, -1)
		}},
	} {
		t.Run(c.want, func(t *testing.T) {
			t.Parallel()
			cfg := servertest.Config(t)
			dir := filepath.Dir(cfg.Socket)
			n := startNode(t, cfg)
			must(n.adminClient(t).Health(t.Context())) // Serve fails if Close precedes it
			n.WithoutSocketChecks(func() {
				must(0, errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o700), c.change(t, dir)))
			})

			before, _ := os.Lstat(cfg.Socket)
			n.RestoreSockets()
			_, problems := n.Monitor().Health()
			if reason := n.Monitor().NotReady(); !strings.Contains(reason, c.want) ||
				!slices.Contains(problems, reason) {
				t.Errorf("not ready because %q, with problems %q", reason, problems)
			}

			must(0, n.Close())
			if after, _ := os.Lstat(cfg.Socket); after != before && !os.SameFile(after, before) {
				t.Error("the node has changed what is at the socket's path")
			}
		})
	}
}

func TestNodeIsReadyOnceSocketPathIsRepaired(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	n := startNode(t, cfg)
	a := n.adminClient(t)
	must(a.Health(t.Context())) // connects

	must(0, errors.Join(os.WriteFile(cfg.Socket+"f", nil, 0o600), os.Rename(cfg.Socket+"f", cfg.Socket)))
	n.RestoreSockets()
	if must(a.Health(t.Context())).Healthy {
		t.Error("the node is healthy without its socket")
	}

	must(0, os.Remove(cfg.Socket))
	n.RestoreSockets()
	if health := must(a.Health(t.Context())); !health.Healthy {
		t.Errorf("problems after the repair: %q", health.Problems)
	}
}
