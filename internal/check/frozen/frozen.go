// Package frozen pins stored and transmitted formats in each package's testdata/formats.golden, which has
// one line for each name. With KVTIER_FREEZE=1, tests add the names that the file lacks. Nothing rewrites a
// line, because a released format never changes.
package frozen

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/atomicfile"
)

const (
	goldenFile = "testdata/formats.golden"

	// maxLiteralBytes is the size above which only a hash is kept.
	maxLiteralBytes = 1 << 10
)

// Entries returns the recorded value of each name.
func Entries(t *testing.T) map[string]string {
	t.Helper()
	text, err := os.ReadFile(goldenFile)
	if !errors.Is(err, os.ErrNotExist) {
		NoError(t, err)
	}

	entries := map[string]string{}
	for line := range strings.Lines(string(text)) {
		name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ": ")
		entries[name] = value
	}
	return entries
}

// Sample returns the recorded value of a name, for a format whose bytes differ each time. fresh is the value
// to record for a new name.
func Sample(t *testing.T, name, fresh string) string {
	t.Helper()
	if value, ok := Entries(t)[name]; ok {
		return value
	}
	if os.Getenv("KVTIER_FREEZE") == "" {
		t.Errorf(`%s is new; follow "Changing a format" in CONTRIBUTING.md, and rerun with KVTIER_FREEZE=1`, name)
		return fresh
	}

	NoError(t, os.MkdirAll(filepath.Dir(goldenFile), 0o755))
	file, err := os.OpenFile(goldenFile, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	NoError(t, err)
	_, err = fmt.Fprintf(file, "%s: %s\n", name, fresh)
	NoError(t, errors.Join(err, file.Close()))
	return fresh
}

// MayRecord reports whether a test is to write the fixture at path: it is missing, and KVTIER_FREEZE is set.
func MayRecord(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, os.ErrNotExist) && os.Getenv("KVTIER_FREEZE") != ""
}

// Text fails the test unless got is the recorded value of a name.
func Text(t *testing.T, name, got string) {
	t.Helper()
	if len(got) > maxLiteralBytes {
		got = fmt.Sprintf("sha256 %x", sha256.Sum256([]byte(got)))
	}
	got = strings.ReplaceAll(got, "\n", `\n`)
	if want := Sample(t, name, got); got != want {
		t.Errorf("%s has changed; see \"Changing a format\" in CONTRIBUTING.md\n got %s\nwant %s", name, got, want)
	}
}

// Bytes is like Text for binary data.
func Bytes(t *testing.T, name string, got []byte) {
	t.Helper()
	Text(t, name, hex.EncodeToString(got))
}

// File is like Text for the content of a file.
func File(t *testing.T, name, path string) {
	t.Helper()
	content, err := os.ReadFile(path)
	NoError(t, err)
	Text(t, name, string(content))
}

// Codec checks that the encoding of a value is the recorded one, and that it decodes to the value.
func Codec[T any](t *testing.T, name string, value T, encoded []byte, decode func([]byte) (T, error)) {
	t.Helper()
	Bytes(t, name, encoded)
	decoded, err := decode(encoded)
	Decoded(t, value, decoded, err)
}

// JSON is like Codec for a record that atomicfile.WriteJSON stores.
func JSON[T any](t *testing.T, name string, value T) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "record")
	NoError(t, atomicfile.WriteJSON(path, value))
	File(t, name, path)

	var decoded T
	err := atomicfile.ReadJSON(path, &decoded)
	Decoded(t, value, decoded, err)
}

// Decoded fails the test unless a reader has returned want.
func Decoded[T any](t *testing.T, want, got T, err error) {
	t.Helper()
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("read %+v, %v; want %+v", got, err, want)
	}
}

// NoError ends the test if err is not nil.
func NoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// ID returns 32 bytes that count up from first, so that a shifted or truncated field shows.
func ID(first byte) (id [32]byte) {
	for i := range id {
		id[i] = first + byte(i)
	}
	return id
}
