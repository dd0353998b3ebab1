package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestRecordingNothingFails(t *testing.T) {
	socket := startServe(t)
	record := "trace record " + filepath.Join(t.TempDir(), "trace")
	runCommands(t, socket, []commandCase{
		{record + " --tenant zz --duration 1ms", exitFailed, `unknown tenant "zz"`},
		{record + " --model nosuch --duration 1ms", exitFailed, `has model "nosuch"`},
		{record + " --tenant default --duration 1ms", exitFailed, "no trace was written"},
	})
}

// The capacity command refuses to overwrite its input files, and checks --block-tokens against the
// trace.
func TestCapacityChecksItsInputs(t *testing.T) {
	t.Chdir(t.TempDir())
	const withoutBlockSize = `{"input_length": 1024, "hash_ids": [1, 2]}` + "\n"
	const withBlockSize = `{"input_length": 1024, "hash_ids": [1, 2], "block_tokens": 512}` + "\n"
	for name, text := range map[string]string{
		"mooncake":  withoutBlockSize + withoutBlockSize,
		"irregular": withoutBlockSize + `{"input_length": 9000, "hash_ids": [1]}`,
		"recorded":  withBlockSize,
		"mixed":     withBlockSize + `{"input_length": 16, "hash_ids": [3], "block_tokens": 16}`,
		"sized":     `{"input_length": 1200, "hash_ids": [1, 2], "block_size": 600}`,
		"lengths":   `{"input_length": 100}`,
		"chats": `{"chat_id": 1, "timestamp": 0, "input_length": 512, "hash_ids": [1]}
			{"chat_id": 2, "timestamp": 3000, "input_length": 512, "hash_ids": [1]}`,
		"config": `{"n_layer": 1, "n_head": 1, "head_dim": 64}`,
	} {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(os.Symlink("mooncake", "symlink"), os.Link("mooncake", "hardlink")); err != nil {
		t.Fatal(err)
	}

	for _, test := range []commandCase{
		{"mooncake --html ./mooncake", exitUsage, "would overwrite"},
		{"symlink --html mooncake", exitUsage, "would overwrite"},
		{"mooncake --html hardlink", exitUsage, "would overwrite"},
		{"mooncake --model-config config --html config", exitUsage, "would overwrite"},
		{"mooncake --block-tokens 512 --html report", exitOK, "50"},
		{"mooncake --block-tokens 7", exitUsage, "a size of 512 fits"},
		{"irregular", exitUsage, "in 1 of 2 requests"},
		{"irregular --block-tokens 512", exitOK, "in 1 of 2 requests"},
		{"recorded --block-tokens 512", exitOK, "512"},
		{"recorded --block-tokens 600", exitUsage, "recorded with block_tokens [512]"},
		{"sized", exitOK, "blocks of 600 tokens"},
		{"lengths", exitUsage, "has no hash_ids"},
		{"chats", exitOK, "requests in 50m"},
		{"chats --time-unit 1s", exitOK, "requests in 50m"},
		{"chats --time-unit 1ms", exitOK, "requests in 3s"},
		{"mixed", exitUsage, "mixes block sizes [16 512]"},
		{"mixed --block-tokens 16", exitOK, "ignoring 1 of 2 requests"},
	} {
		code, stdout, stderr := kvtier(t, strings.Fields("capacity --ram 1GiB --nvme 0 --trace "+test.args)...)
		if code != test.code || !strings.Contains(stdout+stderr, test.want) {
			t.Errorf("--trace %s: exit %d, want %d with %q\n%s%s",
				test.args, code, test.code, test.want, stdout, stderr)
		}
	}
}
