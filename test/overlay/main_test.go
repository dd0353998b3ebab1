package main

import (
	"go/parser"
	"go/token"
	"slices"
	"testing"
)

// A refactoring that removes an anchor should fail "make test", not only the slower e2e suite.
func TestPatchesApply(t *testing.T) {
	sources, err := applyPatches(
		"../..",
		slices.Concat(patches, hollowPatches, scalePatches, loadPatches, nextPatches, simulationPatches, plantedBugs),
	)
	if err != nil {
		t.Fatal(err)
	}
	for file, source := range sources {
		if _, err := parser.ParseFile(token.NewFileSet(), file, source, 0); err != nil {
			t.Error(err)
		}
	}
}

func TestUnknownGoIsRefused(t *testing.T) {
	for release, isKnown := range map[string]bool{
		knownGo + ".3": true, knownGo + ".3 X:nodwarf5": true, "go1.25.9": false, "go1.99.0": false, "devel": false,
	} {
		if err := checkGoRelease(release); (err == nil) != isKnown {
			t.Errorf("%s: %v", release, err)
		}
	}
}
