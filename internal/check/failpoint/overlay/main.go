// Command overlay writes copies of the sources with failpoints injected, and an overlay.json for
// the go command's -overlay flag. Run it from the repository root:
//
//	go run ./internal/check/failpoint/overlay OUTPUT_DIR
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"
)

const failpointImport = `"github.com/kvtier/kvtier/internal/check/failpoint"`

func main() {
	log.SetFlags(0)
	if len(os.Args) != 2 {
		log.Fatal("usage: overlay OUTPUT_DIR")
	}
	if err := writeOverlay(os.Args[1]); err != nil {
		log.Fatal(err)
	}
}

// writeOverlay writes the patched sources and overlay.json to dir.
func writeOverlay(dir string) error {
	sources, err := applyPatches(".")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}

	replace := map[string]string{}
	for file, source := range sources {
		// The suffix keeps the go command from treating dir as a package.
		replace[file] = filepath.Join(dir, strings.ReplaceAll(file, "/", "_")+".patched")
		if err := os.WriteFile(replace[file], []byte(source), 0o644); err != nil {
			return err
		}
	}

	manifest, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "overlay.json"), manifest, 0o644)
}

// applyPatches returns the patched source of each affected file, keyed by its path under root.
func applyPatches(root string) (map[string]string, error) {
	sources := map[string]string{}
	for _, p := range patches {
		source, ok := sources[p.file]
		if !ok {
			// On the first patch of a file, read it and add the import that the patches need.
			original, err := os.ReadFile(filepath.Join(root, p.file))
			if err != nil {
				return nil, err
			}
			source = strings.Replace(string(original), "\nimport (", "\nimport ("+failpointImport, 1)
		}

		if n := strings.Count(source, p.anchor); n != 1 {
			return nil, fmt.Errorf("%s contains %q %d times, want once; update patches.go", p.file, p.anchor, n)
		}
		sources[p.file] = strings.Replace(source, p.anchor, strings.ReplaceAll(p.replacement, "$0", p.anchor), 1)
	}
	return sources, nil
}
