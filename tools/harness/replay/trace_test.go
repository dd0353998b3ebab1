package replay

import (
	"bytes"
	"compress/gzip"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// The content of a file decides whether it is decompressed, and errors name the file and the cause.
func TestOpenTraceFile(t *testing.T) {
	const line = `{"timestamp": 1, "input_length": 600, "output_length": 1, "hash_ids": [1, 2]}` + "\n"
	var buffer bytes.Buffer
	w := gzip.NewWriter(&buffer)
	_, err := w.Write([]byte(line + line))
	if err := errors.Join(err, w.Close()); err != nil {
		t.Fatal(err)
	}
	compressed := buffer.String()

	dir := t.TempDir()
	for _, c := range []struct{ name, content, wantErr string }{
		{"plain.jsonl", line + line, ""},
		{"compressed.jsonl.gz", compressed, ""},
		{"compressed.jsonl", compressed, ""},
		{"plain.gz", line + line, ""},
		{"truncated.gz", compressed[:len(compressed)-10], "unexpected EOF"},
		{"text", line + "hello\n", "line 2"},
		{"empty", "", "is empty"},
	} {
		path := filepath.Join(dir, c.name)
		if err := os.WriteFile(path, []byte(c.content), 0o600); err != nil {
			t.Fatal(err)
		}

		trace, err := OpenTrace(path, 0, 0)
		if c.wantErr == "" {
			if err != nil || len(trace.Requests) != 2 || trace.Name != c.name {
				t.Errorf("%s: got %+v and error %v, want 2 requests", c.name, trace, err)
			}
		} else if err == nil || !strings.Contains(err.Error(), c.wantErr) || !strings.Contains(err.Error(), path) {
			t.Errorf("%s: error %v, want the path and %q", c.name, err, c.wantErr)
		}
	}

	for path, want := range map[string]string{dir: "is a directory", "agents": "agent or chat"} {
		if _, err := OpenTrace(path, 0, 0); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: error %v, want %q", path, err, want)
		}
	}
}
