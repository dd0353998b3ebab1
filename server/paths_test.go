package server_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// These paths have defaults, so the user may never have seen their flags.
func TestPathErrorsNameTheirFlags(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "f")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}

	for flag, setPath := range map[string]func(*config.Config){
		"--socket":    func(c *config.Config) { c.Socket = file },
		"--fd-socket": func(c *config.Config) { c.FDSocket = filepath.Join(file, "s") },
		"--dir":       func(c *config.Config) { c.Dir, c.NVMeBytes = filepath.Join(file, "d"), 64<<20 },
	} {
		cfg := servertest.Config(t)
		setPath(&cfg)
		_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
		if err == nil || !strings.Contains(err.Error(), flag) {
			t.Errorf("got %v, want an error that names %s", err, flag)
		}
	}
}
