package bucket

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"
)

// Deleting the last object of a directory removes that, perhaps while another call has it open.
func TestListToleratesRemovedDirectories(t *testing.T) {
	b, err := Open("file://" + t.TempDir())
	if err != nil {
		t.Fatal(err)
	}

	done := make(chan struct{})
	var lister sync.WaitGroup
	defer lister.Wait()
	defer close(done)
	lister.Go(func() {
		for {
			select {
			case <-done:
				return
			default:
			}
			if err := b.List(t.Context(), "", func(Object) bool { return true }); err != nil {
				t.Error(err)
				return
			}
		}
	})

	for range 300 {
		if err := b.Put(t.Context(), "a/b", nil); err != nil {
			t.Fatal(err)
		}
		if err := b.Delete(t.Context(), "a/b"); err != nil {
			t.Fatal(err)
		}
	}
}

func TestDeleteLeavesNoEmptyDirectories(t *testing.T) {
	root := t.TempDir()
	b, err := Open("file://" + root)
	if err != nil {
		t.Fatal(err)
	}

	// The writers share a directory, which each delete may remove.
	var writers sync.WaitGroup
	for _, name := range []string{"generation/a/pack", "generation/b/pack"} {
		writers.Go(func() {
			for range 20 {
				if err := errors.Join(b.Put(t.Context(), name, nil), b.Delete(t.Context(), name)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	writers.Wait()
	if entries, err := os.ReadDir(root); len(entries) > 0 || err != nil {
		t.Errorf("got %v, %v; want an empty directory", entries, err)
	}
}

func TestListRemovesAbandonedDirectories(t *testing.T) {
	for name, c := range map[string]struct {
		listed  string
		age     time.Duration
		remains bool
	}{
		"left by a crash":         {"packs/", 2 * abandonedAfter, false},
		"awaiting an upload":      {"packs/", 0, true},
		"in an unverified prefix": {"", 2 * abandonedAfter, true},
	} {
		root := t.TempDir()
		empty := filepath.Join(root, "packs/generation/pack")
		modified := time.Now().Add(-c.age)
		b, err := Open("file://" + root)
		if err := errors.Join(err, os.MkdirAll(empty, 0o700), os.Chtimes(empty, modified, modified)); err != nil {
			t.Fatal(err)
		}

		if err := b.List(t.Context(), c.listed, func(Object) bool { return true }); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(empty); (err == nil) != c.remains {
			t.Errorf("%s: got %v, want remains=%v", name, err, c.remains)
		}
	}
}

func TestListSkipsAnUnreadableDirectory(t *testing.T) {
	if os.Geteuid() == 0 {
		t.Skip("root can read any directory")
	}
	root := t.TempDir()
	b := mustOpen(t, "file://"+root)
	if err := errors.Join(b.Put(t.Context(), "a/b/c", nil), os.Mkdir(filepath.Join(root, "closed"), 0)); err != nil {
		t.Fatal(err)
	}

	listed := 0
	err := b.List(t.Context(), "", func(Object) bool { listed++; return true })
	if listed != 1 || !errors.Is(err, ErrPartialListing) {
		t.Errorf("listed %d objects: %v", listed, err)
	}
}

// The umask belongs to the process, so this test must not be parallel.
func TestSetgidRootIsSharedWithItsGroup(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0o077))
	for rootMode, want := range map[fs.FileMode]struct{ dir, file fs.FileMode }{
		fs.ModeSetgid | 0o770: {fs.ModeSetgid | 0o770, 0o660},
		fs.ModeSetgid | 0o750: {fs.ModeSetgid | 0o700, 0o600},
		0o770:                 {0o700, 0o600},
	} {
		// A crash has left the directory "a" as the umask made it.
		root := t.TempDir()
		b, err := Open("file://" + root)
		err = errors.Join(err, os.Chmod(root, rootMode), os.Mkdir(filepath.Join(root, "a"), 0o770))
		if err = errors.Join(err, b.Put(t.Context(), "a/b/pack", nil)); err != nil {
			t.Fatal(err)
		}

		for name, mode := range map[string]fs.FileMode{"a": want.dir, "a/b": want.dir, "a/b/pack": want.file} {
			info, err := os.Stat(filepath.Join(root, name))
			if err != nil {
				t.Fatal(err)
			}
			if got := info.Mode() &^ fs.ModeDir; got != mode {
				t.Errorf("under a root with mode %v, %s has %v, want %v", rootMode, name, got, mode)
			}
		}
	}
}
