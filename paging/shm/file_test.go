//go:build linux

package shm

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

const fileBytes = 8 * paging.UnitBytes

// createShmFile creates a file in /dev/shm with the given open flags.
func createShmFile(t *testing.T, flags int) *os.File {
	t.Helper()
	f, err := os.CreateTemp("/dev/shm", "kvtier-test")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	defer os.Remove(f.Name())

	if err := f.Truncate(fileBytes); err != nil {
		t.Fatal(err)
	}

	reopened, err := os.OpenFile(f.Name(), flags, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = reopened.Close() }) // usually closed by its new owner
	return reopened
}

// sharedFile returns the engine's and the daemon's handle to one file.
func sharedFile(t *testing.T) (engineFile *os.File, daemonFile *File) {
	t.Helper()
	engineFile = createShmFile(t, os.O_RDWR)
	sent, err := Duplicate(engineFile)
	if err == nil {
		daemonFile, err = OpenFile(sent, fileBytes)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = daemonFile.Close() })
	return engineFile, daemonFile
}

// Reading a truncated file returns an error.
func TestTruncatedFile(t *testing.T) {
	engineFile, f := sharedFile(t)
	got := make([]byte, 3)
	if _, err := engineFile.WriteAt([]byte("abc"), 5000); err != nil {
		t.Error(err)
	}
	if _, err := f.ReadAt(got, 5000); err != nil || string(got) != "abc" {
		t.Errorf("ReadAt = %q, %v; want abc", got, err)
	}

	if err := engineFile.Truncate(4096); err != nil {
		t.Fatal(err)
	}
	if _, err := f.ReadAt(got, 5000); !errors.Is(err, paging.ErrIO) {
		t.Errorf("read past the new end: got %v, want ErrIO", err)
	}
}

func TestOpenFileRejectsUnsafeFiles(t *testing.T) {
	onDisk, err := os.Create(filepath.Join(t.TempDir(), "x"))
	if err != nil {
		t.Fatal(err)
	}
	defer onDisk.Close()

	if err := onDisk.Truncate(fileBytes); err != nil {
		t.Fatal(err)
	}

	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()

	directory, err := os.Open("/dev/shm")
	if err != nil {
		t.Fatal(err)
	}

	refused := map[string]*os.File{
		"write only":    createShmFile(t, os.O_WRONLY),
		"a pipe":        w,
		"a directory":   directory,
		"not in memory": onDisk,
	}

	var fs unix.Statfs_t
	if err := unix.Fstatfs(int(onDisk.Fd()), &fs); err != nil || fs.Type == unix.TMPFS_MAGIC {
		delete(refused, "not in memory") // the temporary directory is a tmpfs
	}

	for name, file := range refused {
		if _, err := OpenFile(file, fileBytes); !errors.Is(err, paging.ErrIncompatible) {
			t.Errorf("%s: got %v, want ErrIncompatible", name, err)
		}
		if err := file.Close(); err != nil {
			t.Errorf("%s: the rejected file was closed: %v", name, err)
		}
	}

	if _, err := OpenFile(createShmFile(t, os.O_RDWR), fileBytes+4096); !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("wrong length: got %v, want ErrIncompatible", err)
	}
}

// Reading a hole through a mapping would allocate memory that the file's owner can keep.
func TestOnlyAFileThatCannotHaveHolesIsMapped(t *testing.T) {
	for _, c := range []struct {
		writtenBytes, seals int
		want                bool
	}{
		{fileBytes, mapSeals, true},
		{fileBytes, unix.F_SEAL_SHRINK, false},
		{fileBytes, unix.F_SEAL_FUTURE_WRITE, false},
		{0, mapSeals, false},
	} {
		fd, err := unix.MemfdCreate("rows", unix.MFD_ALLOW_SEALING|unix.MFD_CLOEXEC)
		if err != nil {
			t.Fatal(err)
		}
		file := os.NewFile(uintptr(fd), "rows")
		_, writeErr := file.Write(make([]byte, c.writtenBytes))
		sizeErr := file.Truncate(fileBytes)
		_, sealErr := unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, c.seals)
		f, err := OpenFile(file, fileBytes)
		if err := errors.Join(writeErr, sizeErr, sealErr, err); err != nil {
			t.Fatal(err)
		}

		if got := f.TryMap(); got != c.want {
			t.Errorf("%+v: mapped: %v", c, got)
		}
		if err := f.Close(); err != nil {
			t.Error(err)
		}
	}
}
