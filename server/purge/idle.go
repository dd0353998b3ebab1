package purge

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/tier/nvme"
)

// A standalone node with nvme 0 does not open its data directory, so that any number of such nodes can run beside
// each other and beside one with disks. The disks of an earlier run would still return with their pages, so the
// node opens this idle directory for the duration of each purge.

// idleLockWait is how long another node's purge may keep the idle directory locked.
const idleLockWait = 2 * time.Second

// errNoIdleData means that the idle directory is unused, unmounted or another user's. The node cannot tell which.
var errNoIdleData = errors.New("no data directory")

// IdleDir returns Config.IdleDir if a node has used it, so that its disks may hold pages, and otherwise "".
func (m *Manager) IdleDir() string {
	if m.cfg.IdleDir == "" {
		return ""
	}
	for _, name := range []string{datadir.IdentityFile, datadir.NVMeDir} {
		// A directory that this user may not enter is another user's. After an I/O error, it may still hold pages.
		_, err := os.Lstat(filepath.Join(m.cfg.IdleDir, name))
		if err == nil || errors.Is(err, syscall.EIO) {
			return m.cfg.IdleDir
		}
	}
	return ""
}

// purgeIdleDir applies p to the idle directory, if there is one. It returns paging.ErrUnavailable if another
// node is running there, and errNoIdleData if it finds no trace of an earlier run.
func (m *Manager) purgeIdleDir(p paging.Purge) error {
	if m.cfg.IdleDir == "" {
		return nil
	}
	path := m.IdleDir()
	if path == "" {
		return errNoIdleData
	}

	dir, err := datadir.Open(path)
	for start := time.Now(); errors.Is(err, paging.ErrUnavailable) && time.Since(start) < idleLockWait; {
		time.Sleep(pollInterval)
		dir, err = datadir.Open(path)
	}
	if err != nil {
		return err
	}
	defer dir.Close()

	// Every disk applies the saved list when it returns.
	list, err := dir.LoadPurges(m.cfg.Logger)
	if err != nil {
		return err
	}
	if list, err = list.With(p.Selector, int64(p.Generation)); err != nil {
		return err
	}
	list[len(list)-1].Standalone = true
	if err := dir.WritePurges(list); err != nil {
		return err
	}

	// Only a loaded disk can erase single pages, so the one inside the directory is deleted as a whole.
	hadPages, err := nvme.Remove(dir.Path(datadir.NVMeDir))
	if hadPages {
		m.cfg.Logger.Info("the purge removed all pages of an earlier run", "disk", dir.Path(datadir.NVMeDir))
	}
	return err
}
