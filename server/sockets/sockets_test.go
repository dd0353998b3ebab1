package sockets

import (
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/server/datadir"
)

// The socket's path leads through a symbolic link, as it does under /var/run.
const (
	linkPath   = "link"
	linkTarget = "run"
	dirPath    = linkPath + "/node"
	socketPath = dirPath + "/sock"
	lockPath   = socketPath + datadir.SocketLockSuffix
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// listen changes to a new directory, and publishes and records a socket there.
func listen(t *testing.T) *Socket {
	t.Helper()
	t.Chdir(t.TempDir())
	must(t, os.Mkdir(linkTarget, 0o755))
	must(t, os.Symlink(linkTarget, linkPath))

	s, err := Listen(socketPath, -1, true /* withLock */)
	must(t, err)
	t.Cleanup(func() { _ = s.Close() })
	must(t, s.Listener.Publish())
	must(t, s.Record())
	return s
}

// changeOwner makes the owner of a path differ from the recorded one. Only root could change the file, so it
// changes the record.
func changeOwner(s *Socket, path string) {
	entries := []*entry{&s.socketFile, &s.lockFile}
	for i := range s.parents {
		entries = append(entries, &s.parents[i])
	}
	for _, e := range entries {
		if filepath.Base(e.path) == filepath.Base(path) {
			e.uid++
		}
	}
}

func checkRefused(t *testing.T, s *Socket, reason string) {
	t.Helper()
	if err := s.Restore(); err == nil || !strings.Contains(err.Error(), reason) {
		t.Errorf("Restore() = %v, want an error with %q", err, reason)
	}
	if s.Check() {
		t.Error("the socket is in place after a refusal")
	}
}

func TestRestoreRecreatesFilesWithTheirLatestModes(t *testing.T) {
	modes := map[string]fs.FileMode{linkTarget: 0o711, dirPath: 0o777, socketPath: 0o666, lockPath: 0o640}
	for removed := range modes {
		t.Run(filepath.Base(removed), func(t *testing.T) {
			s := listen(t)
			for path, mode := range modes {
				must(t, os.Chmod(path, mode))
			}
			if !s.Check() {
				t.Fatal("Check fails although only modes have changed")
			}

			must(t, os.RemoveAll(removed))
			must(t, s.Restore())

			for path, mode := range modes {
				file, err := os.Lstat(path)
				must(t, err)
				if file.Mode().Perm() != mode {
					t.Errorf("%s has mode %v, want %v", path, file.Mode().Perm(), mode)
				}
			}
			conn, err := net.Dial("unix", socketPath)
			must(t, err)
			must(t, conn.Close())
			if _, err := datadir.Lock(lockPath); err == nil {
				t.Error("the restored socket is not locked")
			}
		})
	}
}

func TestRestoreRefusesANewOwnerOfAParent(t *testing.T) {
	for _, path := range []string{linkTarget, linkPath, dirPath} {
		t.Run(filepath.Base(path), func(t *testing.T) {
			s := listen(t)
			changeOwner(s, path)

			// This records new modes, and must not record the new owner with them.
			if !s.Check() {
				t.Fatal("Check fails although the socket is in place")
			}
			must(t, os.Remove(socketPath))
			checkRefused(t, s, "the owner of")
		})
	}
}

func TestRestoreRefusesAReplacedFile(t *testing.T) {
	symlink := func(_ *Socket, path string) error { return os.Symlink(".", path) }
	file := func(_ *Socket, path string) error { return os.WriteFile(path, nil, 0o600) }
	otherUsersFile := func(s *Socket, path string) error {
		changeOwner(s, path)
		return file(s, path)
	}
	for _, tc := range []struct {
		name, path string
		create     func(s *Socket, path string) error
		reason     string
	}{
		{"link by another", linkPath, symlink, "new symlink"},
		{"link's target by a link", linkTarget, symlink, "new symlink"},
		{"directory by a link", dirPath, symlink, "new symlink"},
		{"socket by a link", socketPath, symlink, "new symlink"},
		{"lock by a link", lockPath, symlink, "new symlink"},
		{"directory by a file", dirPath, file, "another kind of file"},
		{"socket by a file", socketPath, file, "another kind of file"},
		{"lock by another user's", lockPath, otherUsersFile, "the owner of"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := listen(t)
			must(t, os.RemoveAll(tc.path))
			must(t, tc.create(s, tc.path))
			checkRefused(t, s, tc.reason)
		})
	}
}

func TestRestoreRefusesADirectoryThatHasBecomeWritableByAll(t *testing.T) {
	s := listen(t)
	must(t, os.Remove(socketPath))
	must(t, os.Chmod(dirPath, 0o777))
	checkRefused(t, s, "writable by all users")
}

func TestRestoreLeavesThePathToAnotherNodeUntilItCloses(t *testing.T) {
	s := listen(t)
	must(t, os.RemoveAll(dirPath))
	other, err := Listen(socketPath, -1, true /* withLock */)
	must(t, err)
	must(t, other.Listener.Publish())
	checkRefused(t, s, "cannot restore socket")

	must(t, other.Close())
	must(t, s.Restore())
}

func TestModeIsNotAppliedThroughALink(t *testing.T) {
	s := listen(t)
	must(t, os.WriteFile("victim", nil, 0o400))
	must(t, os.Symlink("victim", "trap"))
	if err := s.lockFile.applyTo("trap"); err == nil || !strings.Contains(err.Error(), "was replaced") {
		t.Errorf("applyTo(a link) = %v, want a refusal", err)
	}
}
