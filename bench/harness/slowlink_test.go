//go:build e2e

package harness

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
)

// A link that cannot be made leaves nothing behind and says why.
func TestSlowLinkCleansUpOnError(t *testing.T) {
	l, err := NewSlowLink(t.Context(), t.TempDir(), "no rate")
	if err == nil {
		t.Fatalf("%+v", l)
	}
	spaces, err := os.ReadDir("/run/netns")
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Fatal(err)
	}
	for _, s := range spaces {
		if strings.HasPrefix(s.Name(), fmt.Sprintf("kvtier%d-", os.Getpid())) {
			t.Errorf("namespace %s is left", s.Name())
		}
	}
}
