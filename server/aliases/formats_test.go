package aliases

import (
	"log/slog"
	"path/filepath"
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/paging"
)

func TestFrozenFormats(t *testing.T) {
	dir, ns := t.TempDir(), &paging.Namespace{Tenant: "t", Layout: paging.Layout{Model: "m"}}
	Open(dir, slog.Default()).Add(ns, []string{"a"})
	frozen.File(t, "aliases.json", filepath.Join(dir, "aliases.json"))
	frozen.Decoded(t, []string{"a"}, Open(dir, slog.Default()).Of(ns), nil)
}
