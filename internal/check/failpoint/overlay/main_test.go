package main

import (
	"go/parser"
	"go/token"
	"slices"
	"testing"
)

// A refactoring that removes an anchor should fail "make test", not only the slower e2e suite.
func TestPatchesApply(t *testing.T) {
	sources, err := applyPatches("../../../..", slices.Concat(patches, hollowPatches, nextPatches))
	if err != nil {
		t.Fatal(err)
	}
	for file, source := range sources {
		if _, err := parser.ParseFile(token.NewFileSet(), file, source, 0); err != nil {
			t.Error(err)
		}
	}
}
