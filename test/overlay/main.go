// Command overlay writes copies of the sources with failpoints injected, and an overlay.json for
// the go command's -overlay flag. Run it from the repository root:
//
//	go run ./test/overlay [-hollow | -throttled | -next | -simulation] OUTPUT_DIR
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

func main() {
	log.SetFlags(0)
	hollow := flag.Bool("hollow", false, "inject no failpoints, but remove the handling of page bytes")
	throttled := flag.Bool("throttled", false, "like -hollow, but with a throttled link and limits for large pages")
	next := flag.Bool("next", false, "imitate the next release, with new commands and formats")
	simulation := flag.Bool("simulation", false, "also make Go's runtime deterministic, and let file I/O fail")
	flag.Parse()
	if flag.NArg() != 1 {
		log.Fatal("usage: overlay [-hollow | -throttled | -next | -simulation] OUTPUT_DIR")
	}

	selected := patches
	if *hollow {
		selected = slices.Concat(hollowPatches, scalePatches)
	}
	if *throttled {
		selected = slices.Concat(hollowPatches, loadPatches)
	}
	if *next {
		selected = nextPatches
	}
	if *simulation {
		selected = slices.Concat(patches, simulationPatches, plantedBugs)
	}

	sources, err := applyPatches(".", selected)
	if err == nil && *next {
		sources["proto/kvtier/v1/directory.pb.go"], err = generateNextCommands()
	}
	if err == nil && *simulation {
		err = addGoSources(sources)
	}
	if err != nil {
		log.Fatal(err)
	}
	if err := writeOverlay(flag.Arg(0), sources); err != nil {
		log.Fatal(err)
	}
}

// writeOverlay writes the patched sources and overlay.json to dir.
func writeOverlay(dir string, sources map[string]string) error {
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
func applyPatches(root string, patches []patch) (map[string]string, error) {
	sources := map[string]string{}
	for _, p := range patches {
		source, ok := sources[p.file]
		if !ok {
			original, err := os.ReadFile(filepath.Join(root, p.file))
			if err != nil {
				return nil, err
			}
			source = string(original)
		}

		// Add the import that the patch needs.
		for _, name := range []string{"failpoint", "hollow"} {
			path := `"github.com/kvtier/kvtier/internal/check/` + name + `";`
			if strings.Contains(p.replacement, name+".") && !strings.Contains(source, path) {
				source = strings.Replace(source, "\nimport (", "\nimport ("+path, 1)
			}
		}

		if n := strings.Count(source, p.anchor); n != 1 {
			return nil, fmt.Errorf("%s contains %q %d times, want once; update the patch", p.file, p.anchor, n)
		}
		sources[p.file] = strings.Replace(source, p.anchor, strings.ReplaceAll(p.replacement, "$0", p.anchor), 1)
	}
	return sources, nil
}
