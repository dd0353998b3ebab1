package doctor

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/server/config"
)

func TestObjectStoreKeyMustFitThePrefix(t *testing.T) {
	key, other := strings.Repeat("A", 43)+"=\n", strings.Repeat("E", 43)+"=\n"

	// Another implementation of docs/reference/formats.md has sealed this marker with key.
	const sealed = `{"format":6,"key":3507811156,"salt":"AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=",
		"sealed":"jnwAr9afDZg1rILnuks887SdmQxvwhAwTpt7iw=="}`
	for _, test := range []struct {
		marker, keys string
		mode         os.FileMode
		want         string
	}{
		{sealed, key + other, 0o440, "the first key fits"},
		{sealed, other + key, 0o600, "a rotation is unfinished"},
		{sealed, other, 0o600, "a key that object-store-key lacks"},
		{sealed, "", 0o600, "a key that object-store-key lacks"},
		{sealed, key, 0o644, "accessible to other users"},
		{sealed, key + "AAAA", 0o600, "line 2"},
		{sealed, "# none\n", 0o600, "has no key"},
		{`{"format":6}`, key, 0o600, "is not encrypted"},
		{`{"format":6}`, "", 0o600, "stored as plaintext"},
	} {
		dir, file := t.TempDir(), filepath.Join(t.TempDir(), "keys")
		err := errors.Join(os.WriteFile(filepath.Join(dir, "kvtier.json"), []byte(test.marker), 0o600),
			os.WriteFile(file, []byte(test.keys), 0o600), os.Chmod(file, test.mode))
		if err != nil {
			t.Fatal(err)
		}

		c := &config.Config{ObjectStore: "file://" + dir}
		if test.keys != "" {
			c.ObjectStoreKey = file
		}
		if got := fmt.Sprint(checkObjectStoreKey(t.Context(), nil, c)); !strings.Contains(got, test.want) {
			t.Errorf("got %s, want %q", got, test.want)
		}
	}
}
