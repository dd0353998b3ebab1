//go:build e2e

package harness

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
)

func TestSlowLinkCleansUpOnError(t *testing.T) {
	l, err := NewSlowLink(t.Context(), t.TempDir(), "no rate", 1)
	if err == nil {
		t.Fatalf("created a link with an invalid rate: %+v", l)
	}

	namespaces, err := os.ReadDir("/run/netns")
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Fatal(err)
	}

	for _, s := range namespaces {
		if strings.HasPrefix(s.Name(), fmt.Sprintf("kvtier%d-", os.Getpid())) {
			t.Errorf("leaked namespace %s", s.Name())
		}
	}
}
