package server_test

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
)

// exposedFiles returns the files below root that hold data, and that the node's group or any user can reach and read.
func exposedFiles(root string) (exposed []string) {
	for _, entry := range must(os.ReadDir(root)) {
		path := filepath.Join(root, entry.Name())
		switch info, err := entry.Info(); {
		case err != nil || info.Mode()&0o055 == 0: // deleted meanwhile, or private
		case info.IsDir():
			exposed = append(exposed, exposedFiles(path)...)
		case info.Size() > 0:
			exposed = append(exposed, path)
		}
	}
	return exposed
}

// The umask belongs to the process, so this test must not be parallel.
func TestStateIsPrivateUnderPublicDirectories(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0o022))
	root := t.TempDir()
	cfg := clusterConfig(t, "")
	cfg.ElectionTimeout = 200 * time.Millisecond
	cfg.Dir, cfg.NVMeDirs = root+"/data", []string{root + "/disk"}
	cfg.ObjectStore, cfg.ObjectStoreBytes = "file://"+root+"/bucket", 64<<20
	for _, dir := range []string{"/data", "/disk", "/bucket"} {
		if err := os.Mkdir(root+dir, 0o755); err != nil {
			t.Fatal(err)
		}
	}

	n := startNode(t, cfg)
	testutil.Eventually(t, "the node has written to the bucket", func() bool {
		return len(must(filepath.Glob(root+"/bucket/epochs/*"))) > 0
	})
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}
	if exposed := exposedFiles(root); len(exposed) > 0 {
		t.Fatalf("other users can read %q", exposed)
	}

	// A restore from a backup may leave such modes.
	for _, dir := range []string{"/data", "/disk/index"} {
		err := filepath.WalkDir(root+dir, func(path string, _ fs.DirEntry, err error) error {
			return errors.Join(err, os.Chmod(path, 0o755))
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	startNode(t, cfg)
	testutil.Eventually(t, "the existing files are private", func() bool { return len(exposedFiles(root)) == 0 })
}
