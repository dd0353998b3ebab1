package atomicfile

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

func TestFailedWriteLeavesFileUnchanged(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "node.json")
	if err := errors.Join(WriteBytes(path, []byte("old"), false), WriteBytes(path, []byte("new"), true)); err != nil {
		t.Fatal(err)
	}
	if err := WriteBytes(path, []byte("other"), false); !errors.Is(err, fs.ErrExist) {
		t.Errorf("write without replace = %v, want fs.ErrExist", err)
	}

	err := Write(path, true, func(f *os.File) error {
		if !IsTemp(filepath.Base(f.Name()), "node.json") {
			t.Errorf("IsTemp does not recognize %s", f.Name())
		}
		return io.ErrShortWrite
	})

	if !errors.Is(err, io.ErrShortWrite) {
		t.Errorf("Write = %v, want the callback's error", err)
	}

	got, _ := os.ReadFile(path)
	if entries, _ := os.ReadDir(dir); string(got) != "new" || len(entries) != 1 {
		t.Errorf("file holds %q and directory holds %v, want \"new\" and no temporary file", got, entries)
	}
}
