package admincmd

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func TestRestoreOfLiveClusterRequiresForce(t *testing.T) {
	if err := errors.Join(checkRestorable(nil), checkRestorable(&kvtierv1.ClusterStatus{NodesSeen: 1})); err != nil {
		t.Error(err)
	}
	if err := checkRestorable(&kvtierv1.ClusterStatus{NodesSeen: 3}); err == nil ||
		!strings.Contains(err.Error(), "--force") {
		t.Errorf("restore with three live nodes: got %v, want an error that mentions --force", err)
	}
}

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
