package release

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"
)

func TestNegotiation(t *testing.T) {
	for _, c := range []struct {
		a, b Range
		want Version // 0 means incompatible
	}{
		{Range{1, 1}, Range{1, 1}, 1},
		{Range{1, 2}, Range{2, 3}, 2},
		{Range{1, 2}, Range{1, 2}, 2},
		{Range{1, 2}, Range{3, 4}, 0},
		{Range{8, 9}, Range{9, 0x0100}, 9},
		{Range{0, 0}, Range{0, 1}, 0},
		{Range{2, 1}, Range{1, 2}, 0},
	} {
		for _, pair := range [][2]Range{{c.a, c.b}, {c.b, c.a}} {
			if got, ok := pair[0].Negotiate(pair[1]); ok != (c.want > 0) || (ok && got != c.want) {
				t.Errorf("%v.Negotiate(%v) = %v, %v; want %v", pair[0], pair[1], got, ok, c.want)
			}
		}
	}
}

func TestErrorsNameBothVersions(t *testing.T) {
	older, newer := Range{1, 2}, Range{9, 0x0100}
	const mismatch = "a runs kvtier 0.2, but b runs 1.0 and needs 0.9 or later; upgrade a"
	for _, c := range [][2]string{
		{Mismatch("a", older, "b", newer), mismatch},
		{Mismatch("b", newer, "a", older), mismatch},
		{older.Check("it", 3).Error(), "it is at version 0.3, which kvtier 0.2 cannot use"},
		{newer.Check("it", 3).Error(), "it is at version 0.3, but kvtier 1.0 needs 0.9"},
	} {
		if !strings.HasPrefix(c[0], c[1]) || strings.Contains(c[0], "%!") {
			t.Errorf("got %q, want %q", c[0], c[1])
		}
	}
}

func TestUserAgent(t *testing.T) {
	const text = "kvtier/0.12-1.0"
	got, ok := ParseUserAgent(text + " grpc-go/1.85.0")
	if !ok || got != (Range{12, 0x0100}) || got.UserAgent() != text {
		t.Errorf("got %v, %v", got, ok)
	}
	for _, foreign := range []string{"", "grpc-go/1.85.0", "kvtier/0.1", "kvtier/0.1-0.256"} {
		if got, ok := ParseUserAgent(foreign); ok {
			t.Errorf("%q: got %v", foreign, got)
		}
	}
}

func TestGateOpensOnlyOnceSaved(t *testing.T) {
	diskErr := fs.ErrPermission
	g := NewGate(Current, func(Version) error { return diskErr })
	if err := g.Raise(Current + 1); !errors.Is(err, diskErr) || g.Active() != Current {
		t.Errorf("with a failing disk: version %v, %v", g.Active(), err)
	}

	diskErr = nil
	if err := errors.Join(g.Raise(Current+1), g.Raise(Current)); err != nil || g.Active() != Current+1 {
		t.Errorf("version %v, %v; want %v", g.Active(), err, Current+1)
	}
}

func TestPythonClientHasTheSameVersions(t *testing.T) {
	source, err := os.ReadFile("../../client/python/src/kvtier/types.py")
	want := fmt.Sprintf("\nPROTOCOL_VERSION = %d\nPREVIOUS_PROTOCOL_VERSION = %d\n", Current, Previous)
	if err != nil || !strings.Contains(string(source), want) {
		t.Errorf("types.py lacks %q: %v", want, err)
	}
}

func TestPackagesHaveOneVersion(t *testing.T) {
	versionLine := regexp.MustCompile(`(?m)^_*version_*(?::| =) "?([^"\s]+)`)
	var first string
	for _, file := range []string{
		"client/python/pyproject.toml", "client/python/src/kvtier/__init__.py", "deploy/helm/kvtier/Chart.yaml",
	} {
		source, err := os.ReadFile("../../" + file)
		match := versionLine.FindSubmatch(source)
		if match == nil {
			t.Fatalf("%s has no version: %v", file, err)
		}

		version := string(match[1])
		if first = cmp.Or(first, version); version != first || !strings.HasPrefix(version, Current.String()+".") {
			t.Errorf("%s has version %s; want %s, and a release of %v", file, version, first, Current)
		}
	}
}
