package objectstore

import (
	"errors"
	"fmt"
	"testing"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

func TestNewerFormatIsRefusedWithAndWithoutEncryption(t *testing.T) {
	for kind, secrets := range map[string][][]byte{"plain": nil, "encrypted": {make([]byte, 32)}} {
		b, err := bucket.Open("file://" + t.TempDir())
		noError(t, err)
		keys, err := newKeyring(secrets)
		noError(t, err)
		noError(t, keys.putRecord(t.Context(), b, markerName, fmt.Appendf(nil, `{"format":%d}`, release.Current+1)))

		if _, err := unlock(t.Context(), b, secrets); !errors.Is(err, errNewerFormat) || !errors.Is(err, errNotWriter) {
			t.Errorf("%s: got %v, want the store to be refused as newer", kind, err)
		}
	}
}
