package server

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"path/filepath"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/server/node/config"
	"github.com/kvtier/kvtier/server/node/datadir"
	"github.com/kvtier/kvtier/tier"
)

// grantSaveInterval limits the grants that a crash can break without their being counted.
const grantSaveInterval = 2 * time.Second

// grantFile records how many tokens are granted, so that the next start can count those that it has lost. The
// grants themselves are stored with their pages. The file does not exist before the first grant.
type grantFile struct {
	path string
	log  *slog.Logger

	mu      sync.Mutex
	saved   savedGrants
	failing bool // further failures are not logged
}

// savedGrants is the content of datadir.GrantFile.
type savedGrants struct {
	Tenants map[string]tier.GrantEnds `json:"tenants"`
}

func readGrantFile(cfg *config.Config, log *slog.Logger) *grantFile {
	f := &grantFile{path: filepath.Join(cfg.Dir, datadir.GrantFile), log: log}
	if cfg.Dir == "" {
		f.path = cfg.Socket + "." + datadir.GrantFile
	}
	if err := atomicfile.ReadJSON(f.path, &f.saved); err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Warn("cannot tell whether the restart has broken grants", "error", err)
	}
	return f
}

func (f *grantFile) saveLoop(ctx context.Context, h *tier.Hierarchy) {
	for {
		select {
		case <-time.After(grantSaveInterval):
			f.save(h)
		case <-ctx.Done():
			return
		}
	}
}

// save writes the file if the grants have changed.
func (f *grantFile) save(h *tier.Hierarchy) {
	f.mu.Lock()
	defer f.mu.Unlock()

	current := savedGrants{h.GrantEnds()}
	if maps.EqualFunc(current.Tenants, f.saved.Tenants, maps.Equal) {
		return
	}

	err := atomicfile.WriteJSON(f.path, current)
	if err == nil {
		f.saved = current
	} else if !f.failing {
		f.log.Warn("cannot save the totals of the grants", "error", err)
	}
	f.failing = err != nil
}
