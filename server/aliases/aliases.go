// Package aliases remembers the other names that local engines have given their models. The names
// are saved, because an operator may purge a model long after its engines have stopped.
package aliases

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/datadir"
)

// maxModels limits the models with aliases per tenant. The one that changed longest ago is forgotten.
const maxModels = 128

// SharedPath is where KServe puts every model. The adapters call such a model "/mnt/models#NAME", after its
// first served name, and the path is an alias of them all.
const SharedPath = "/mnt/models"

// IsAtSharedPath reports whether a model's name consists of SharedPath and a served name.
func IsAtSharedPath(model string) bool { return strings.HasPrefix(model, SharedPath+"#") }

// format is the version of datadir.AliasFile.
const format = 1

// record is the JSON form of datadir.AliasFile.
type record struct {
	Format  int                `json:"format"`
	Tenants map[string][]model `json:"tenants"`
}

// model is the JSON form of one model's aliases.
type model struct {
	Model   string   `json:"model"`
	Aliases []string `json:"aliases"`
}

// Table holds the aliases of all tenants. It is safe for concurrent use. A nil Table has none.
type Table struct {
	path string
	log  *slog.Logger

	writeMu  sync.Mutex
	byTenant atomic.Pointer[map[string][]model] // immutable, so that readers never wait for the disk
}

// Open loads the table from a data directory. If dir is empty, nothing is saved.
func Open(dir string, log *slog.Logger) *Table {
	t := &Table{log: log}
	var byTenant map[string][]model
	if dir != "" {
		t.path = filepath.Join(dir, datadir.AliasFile)
		var err error
		if byTenant, err = read(t.path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			log.Warn("cannot read the aliases of models; use their checkpoints' names until their engines attach",
				"error", err)
		}
	}

	t.byTenant.Store(&byTenant)
	return t
}

// read returns the saved models of each tenant.
func read(path string) (map[string][]model, error) {
	var r record
	if err := atomicfile.ReadJSON(path, &r); err != nil {
		return nil, err
	}
	if r.Format != format {
		return nil, fmt.Errorf("%s has format %d, this version reads %d: %w",
			path, r.Format, format, paging.ErrIncompatible)
	}
	return r.Tenants, nil
}

// Of returns the aliases of a namespace's model. The caller must not modify them.
func (t *Table) Of(ns *paging.Namespace) []string {
	if t == nil {
		return nil
	}
	for _, m := range (*t.byTenant.Load())[ns.Tenant] {
		if m.Model == ns.Layout.Model {
			return m.Aliases
		}
	}
	return nil
}

// AtSharedPath returns a selector for each recorded model at SharedPath. An empty tenant means all.
func (t *Table) AtSharedPath(tenant string) (selection paging.Selection) {
	if t == nil {
		return nil
	}
	for owner, models := range *t.byTenant.Load() {
		inTenant := tenant == "" || tenant == owner
		for _, m := range models {
			if inTenant && IsAtSharedPath(m.Model) {
				selection = append(selection, paging.Selector{Tenant: owner, Model: m.Model})
			}
		}
	}
	return selection
}

// Add records further aliases of a namespace's model, and saves the table if any is new.
func (t *Table) Add(ns *paging.Namespace, aliases []string) {
	if len(aliases) == 0 {
		return
	}

	t.writeMu.Lock()
	defer t.writeMu.Unlock()

	known := t.Of(ns)
	merged := paging.MergeAliases(known, aliases)
	if slices.Equal(merged, known) {
		return
	}

	next := map[string][]model{}
	maps.Copy(next, *t.byTenant.Load())
	models := slices.DeleteFunc(slices.Clone(next[ns.Tenant]), func(m model) bool { return m.Model == ns.Layout.Model })
	models = append(models, model{Model: ns.Layout.Model, Aliases: merged})
	next[ns.Tenant] = models[max(len(models)-maxModels, 0):]
	t.byTenant.Store(&next)

	if t.path != "" {
		if err := atomicfile.WriteJSON(t.path, record{Format: format, Tenants: next}); err != nil {
			t.log.Warn("cannot save the aliases of models, so a restart forgets the new ones", "error", err)
		}
	}
}
