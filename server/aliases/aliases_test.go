package aliases

import (
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/datadir"
)

func TestAliasesSurviveARestartWithoutAWarning(t *testing.T) {
	var logged strings.Builder
	dir, log := t.TempDir(), slog.New(slog.NewTextHandler(&logged, nil))

	// A tenant may have the name of one of the file's own fields.
	for _, tenant := range []string{"default", "checksum", "format"} {
		ns := &paging.Namespace{Tenant: tenant, Layout: paging.Layout{Model: "checkpoint"}}
		want := []string{"served-by-" + tenant}
		Open(dir, log).Add(ns, want)
		if got := Open(dir, log).Of(ns); !slices.Equal(got, want) || logged.Len() > 0 {
			t.Errorf("got %v, want %v and no warning: %s", got, want, &logged)
		}
	}
}

func TestUnknownFormatIsReported(t *testing.T) {
	dir := t.TempDir()
	if err := atomicfile.WriteJSON(filepath.Join(dir, datadir.AliasFile), record{Format: 99}); err != nil {
		t.Fatal(err)
	}

	var logged strings.Builder
	Open(dir, slog.New(slog.NewTextHandler(&logged, nil)))
	if !strings.Contains(logged.String(), "has format 99") {
		t.Errorf("want a warning that names the format: %s", &logged)
	}
}
