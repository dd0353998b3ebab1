package admincmd

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestSaveKeepsFileCreatedMeanwhile(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "directory.snap")
	_, err := createFile(path, func(*os.File) (int64, error) { return 0, os.WriteFile(path, []byte("theirs"), 0o600) })
	if err == nil || !strings.Contains(err.Error(), "already exists") {
		t.Errorf("got %v, want an error that the file already exists", err)
	}

	content, _ := os.ReadFile(path)
	if entries, _ := os.ReadDir(dir); string(content) != "theirs" || len(entries) != 1 {
		t.Errorf("got content %q and files %v, want only the other writer's file", content, entries)
	}
}
