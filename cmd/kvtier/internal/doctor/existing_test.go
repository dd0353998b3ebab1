package doctor

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/atomicfile"
)

func TestDataFromBeforeTheFirstReleaseFails(t *testing.T) {
	cfg := goodConfig()
	cfg.Dir, cfg.NVMeDirs = t.TempDir(), []string{t.TempDir()}
	run := func() finding {
		findings := runChecks(t.Context(), goodHost(t), cfg, false)
		return findings[slices.IndexFunc(findings, func(f finding) bool { return f.Check == "existing data" })]
	}
	if got := run(); got.Verdict != verdictOK {
		t.Errorf("with empty directories: got %+v", got)
	}

	err := errors.Join(
		atomicfile.WriteJSON(filepath.Join(cfg.Dir, "node.json"), map[string]int{"format": 1}),
		os.WriteFile(filepath.Join(cfg.NVMeDirs[0], "FORMAT"), []byte("kvtier-nvme 1\n"), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	if got := run(); got.Verdict != verdictFail || strings.Count(got.Found, "a release before 0.6") != 2 {
		t.Errorf("got %+v, want a failure for both directories", got)
	}
}
