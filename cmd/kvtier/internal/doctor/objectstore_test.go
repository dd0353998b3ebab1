package doctor

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/server/node/config"
)

func TestEmptyObjectStoreFailsOnceItWasUsed(t *testing.T) {
	c := &config.Config{Dir: t.TempDir(), ObjectStore: "file://" + t.TempDir(), ObjectStoreEpoch: 1}
	expect := func(want string) {
		t.Helper()
		if got := fmt.Sprint(checkObjectStore(t.Context(), nil, c)); !strings.Contains(got, want) {
			t.Errorf("got %s, want %q", got, want)
		}
	}

	expect("is empty")
	if err := atomicfile.WriteJSON(c.StoreEpochFile(), map[string]int{"epoch": 1}); err != nil {
		t.Fatal(err)
	}
	expect("set object-store-epoch to 2")
}
