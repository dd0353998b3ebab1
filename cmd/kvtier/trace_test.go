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

// The capacity command takes what it can from a recording, says what that lacks, and refuses what it cannot predict.
func TestCapacityOnRecordings(t *testing.T) {
	t.Chdir(t.TempDir())
	const plain = `"input_length": 32, "hash_ids": [0, 1], "block_tokens": 16, "tenant": 0`
	const dense = plain + `, "nodes": 3, "span": 1, "span_bytes": 16384`
	const recurrent = dense + `, "state_bytes": 1048576`
	const otherModel = `"input_length": 64, "hash_ids": [2], "block_tokens": 64, "span": 1, "span_bytes": 8192`

	for _, test := range []struct {
		lines      []string
		flags      string
		code       int
		want, deny string
	}{
		{[]string{dense}, "", exitOK, "3 nodes, recorded routing", ""},
		{[]string{dense, dense + `, "node": 1`}, "", exitOK, "engines on 2", ""},
		{[]string{dense}, "--nodes 6", exitOK, "6 nodes, prefix routing", "engines on"},
		{[]string{dense}, "", exitOK, "1 KiB per token (recorded)", "GPU TIME"},
		{[]string{dense}, "-o json", exitOK, "saved_tokens", "gpu_seconds_saved"},
		{[]string{dense}, "--prefill-rate 123", exitOK, "GPU TIME SAVED AT 123 TOKENS/S", ""},
		{[]string{dense}, "--bytes-per-token 2KiB", exitOK, "2 KiB per token (--bytes-per-token", ""},
		{[]string{dense, otherModel}, "", exitOK, "128 B per token", "ignoring"},
		{[]string{dense + `, "missed_nodes": 1`}, "", exitOK, "warning: the recording has missed 1 node", ""},
		{[]string{dense + `, "obstacle": 1`}, "", exitOK, "warning: the recording lacks the start of 1 request", ""},
		{[]string{dense + `, "found_tokens": 16`}, "", exitOK, "warning: many conversations began before", ""},
		{[]string{plain, dense}, "", exitUsage, "only some of its lines have sizes", ""},
		{[]string{recurrent}, "", exitOK, "and 1 MiB per state", ""},
		{[]string{recurrent}, "--bytes-per-token 1KiB", exitUsage, "omit --bytes-per-token", ""},
		{[]string{recurrent + `, "obstacle": 2`}, "", exitUsage, "cannot predict where an engine saves", ""},
		{[]string{dense + `, "obstacle": 99`}, "", exitUsage, "a later release", ""},
		{[]string{dense + `, "found_tokens": 33`}, "", exitUsage, "line 1: engine_tokens or found_tokens", ""},
	} {
		if err := os.WriteFile("trace", []byte("{"+strings.Join(test.lines, "}\n{")+"}"), 0o600); err != nil {
			t.Fatal(err)
		}
		code, stdout, stderr := kvtier(t, strings.Fields("capacity --ram 1GiB --nvme 0 --trace trace "+test.flags)...)
		output := stdout + stderr
		hasDenied := test.deny != "" && strings.Contains(output, test.deny)
		if code != test.code || !strings.Contains(output, test.want) || hasDenied {
			t.Errorf("%+v: exit %d with\n%s", test, code, output)
		}
	}
}
