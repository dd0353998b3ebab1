package disks

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"path/filepath"
	"time"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/tier/writebudget"
)

// budgetSaveInterval limits the writes that a crash can leave uncounted.
const budgetSaveInterval = 10 * time.Second

// budgetFile persists the write budgets, so that a restart does not renew them. A write budget
// limits the bytes written to one disk per day, to limit its wear. The file is kept in the data
// directory, because wiping a disk does not undo its wear.
type budgetFile struct {
	path    string
	log     *slog.Logger
	byDisk  map[string]*writebudget.Budget // empty if writes are unlimited
	saved   []byte                         // JSON of the last saved state, to skip unchanged saves
	failing bool                           // the last save failed, so further failures are not logged
}

// budgetRecord is the JSON form of the file.
type budgetRecord struct {
	Disks map[string]writebudget.History `json:"disks"`
}

// loadBudgets creates each disk's budget and restores its recent writes from the file, if that is
// readable.
func loadBudgets(cfg config.Config, log *slog.Logger) *budgetFile {
	f := &budgetFile{path: filepath.Join(cfg.Dir, datadir.WriteBudgetFile), log: log}
	if cfg.NVMeWriteBudget == 0 || cfg.Dir == "" {
		return f
	}

	var record budgetRecord
	err := atomicfile.ReadJSON(f.path, &record)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Warn("cannot read the write budgets; they start unspent", "file", f.path, "error", err)
	}

	f.byDisk = map[string]*writebudget.Budget{}
	for _, disk := range cfg.DiskPaths() {
		f.byDisk[disk] = writebudget.New(int64(cfg.NVMeWriteBudget))
		f.byDisk[disk].Restore(record.Disks[disk])
	}
	return f
}

// SetWriteBudget changes the bytes per day of each disk. It does nothing if the disks were started
// without a budget.
func (m *Manager) SetWriteBudget(bytesPerDay int64) {
	for _, budget := range m.budgets.byDisk {
		budget.SetLimit(bytesPerDay)
	}
}

// saveLoop saves the budgets periodically, and once more when ctx ends.
func (f *budgetFile) saveLoop(ctx context.Context) {
	for stopped := len(f.byDisk) == 0; !stopped; {
		select {
		case <-time.After(budgetSaveInterval):
		case <-ctx.Done():
			stopped = true
		}

		err := f.save()
		if err != nil && !f.failing {
			f.log.Warn("cannot save the write budgets", "file", f.path, "error", err)
		}
		f.failing = err != nil
	}
}

// save writes the file if any budget has changed.
func (f *budgetFile) save() error {
	histories := map[string]writebudget.History{}
	for disk, budget := range f.byDisk {
		histories[disk] = budget.History()
	}

	text, err := json.Marshal(histories)
	if err != nil || bytes.Equal(text, f.saved) {
		return err
	}
	if err := atomicfile.WriteJSON(f.path, budgetRecord{Disks: histories}); err != nil {
		return err
	}
	f.saved = text
	return nil
}
