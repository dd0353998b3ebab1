package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
	"github.com/kvtier/kvtier/paging"
)

const snapshotFixture = "../../server/cluster/directory/state/testdata/v1/snapshot"

// kvtier runs a command line and returns its exit code and what it printed.
func kvtier(t *testing.T, args ...string) (code int, stdout, stderr string) {
	t.Helper()
	var out, err bytes.Buffer
	code = run(args, &out, &err)
	return code, out.String(), err.String()
}

// Runs command lines that need no node, and checks their exit codes and messages.
func TestExitCodes(t *testing.T) {
	t.Setenv("KVTIER_SOCKET", t.TempDir()+"/absent.sock")
	for _, c := range []struct {
		args string
		code int
		want string // substring of stdout or stderr
	}{
		{"", exitOK, "kvtier demo"},
		{"--version", exitOK, "version"},
		{"bench policy --policy lru --capacity 100", exitOK, "block hit rate"},
		{"bench policy --policy lru --capacity 100 -o json", exitOK, `"token_hit"`},
		{"status", exitFailed, "is a node running there"},
		{"tiers -o json", exitFailed, "absent.sock"},
		{"blocks list", exitFailed, "absent.sock"},
		{"stauts", exitUsage, `did you mean "status"?`},
		{"bench polcy", exitUsage, `did you mean "policy"?`},
		{"zzzzzzzz", exitUsage, "see kvtier --help"},
		{"status now", exitUsage, "takes no argument"},
		{"status --sockt x", exitUsage, "unknown flag"},
		{"status -o xml", exitUsage, "not table, json or yaml"},
		{"status --socket a --address b", exitUsage, "mutually exclusive"},
		{"status --token @/absent", exitUsage, "--token"},
		{"status --address h:1 --tls-ca /absent", exitUsage, "--tls-ca"},
		{"status --address example.com:1 --token abc", exitUsage, "in the clear"},
		{"blocks inspect", exitUsage, "requires one argument"},
		{"blocks list --tier tape", exitUsage, "not one of hbm, ram, nvme"},
		{"blocks list --namespace 12", exitUsage, "4 to 64 hex digits"},
		{"blocks list --limit -1", exitUsage, "negative"},
		{"bench policy --policy lfru", exitUsage, "want one of"},
		{"bench policy --capacity 0", exitUsage, "at least 1"},
		{"bench policy --trace /absent", exitUsage, "/absent"},
		{"demo --trace /absent", exitUsage, "/absent"},
		{"demo --trace root.go", exitUsage, "line 1"},
		{"demo --ui --trace chat", exitUsage, "cannot be used with --ui"},
		{"bench replay --ram lots", exitUsage, "lots"},
		{"bench replay --kill-at 2", exitUsage, "--kill-at"},
		{"bench replay --simulate --trace agent --requests 500 --nodes 3 -o json", exitOK, `"remote_hit_blocks"`},
		{"bench replay --simulate --ram 1GiB", exitUsage, "--ram cannot be used"},
		{"bench replay --nodes 3", exitUsage, "requires --simulate"},
		{"bench replay --simulate --nodes 0", exitUsage, "--nodes"},
		{"bench replay --simulate --route nearest", exitUsage, "want one of random"},
		{"bench replay --simulate --policy lfru", exitUsage, "want one of"},
		{"snapshot inspect " + snapshotFixture, exitOK, "left"},
		{"snapshot inspect " + snapshotFixture + " -o json", exitOK, `"complete": true`},
		{"drain", exitUsage, "requires one argument, a node"},
		{"drain a --deadline -1s", exitUsage, "not be negative"},
		{"drain a --max-bandwidth fast", exitUsage, "fast"},
		{"undrain a -o json", exitFailed, "absent.sock"},
		{"audit --limit 0", exitUsage, "at least 1"},
		{"rebalance aply", exitUsage, `did you mean "apply"?`},
		{"rebalance apply /absent", exitUsage, "/absent"},
		{"rebalance plan --bytes -1", exitUsage, "not be negative"},
		{"rebalance status", exitFailed, "absent.sock"},
		{"bench remote --page-bytes 1", exitUsage, "--page-bytes"},
		{"snapshot inspect " + snapshotFixture, exitOK, "sessions"},
		{"snapshot inspect root_test.go", exitUsage, "not a directory snapshot"},
		{"snapshot inspect /absent", exitUsage, "/absent"},
		{"snapshot inspect", exitUsage, "requires one argument"},
		{"bench replay --damage 3", exitUsage, "--kill-at"},
		{"bench crash --rounds 0", exitUsage, "at least 1"},
		{"bench commit --page-bytes 1GiB", exitUsage, "--page-bytes"},
		{"serve --config /absent", exitUsage, "/absent"},
		{"serve --print-config --dir /a --dir=/b", exitUsage, "--dir is given more than once"},
		{"-o json status --output table", exitUsage, "--output is given more than once"},
		{"serve --print-config --numa-node 0 --numa-node 1", exitOK, "0,1"},
		{"serve --ram 1", exitUsage, "ram"},
		{"doctor --ram 1", exitUsage, "ram"},
	} {
		code, stdout, stderr := kvtier(t, strings.Fields(c.args)...)
		if code != c.code || !strings.Contains(stdout+stderr, c.want) {
			t.Errorf("kvtier %s: exit %d, want %d with %q\n%s%s", c.args, code, c.code, c.want, stdout, stderr)
		}
		if code != exitOK && stdout != "" {
			t.Errorf("kvtier %s: a failure printed to stdout: %s", c.args, stdout)
		}
	}
}

func TestExitCodeDependsOnErrorType(t *testing.T) {
	for _, c := range []struct {
		err  error
		code int
	}{
		{nil, exitOK},
		{errors.New("x"), exitFailed},
		{paging.ErrInvalid, exitFailed},
		{cli.Usagef("x"), exitUsage},
		{fmt.Errorf("wrapped: %w", cli.Usagef("x")), exitUsage},
	} {
		var b bytes.Buffer
		if got := exitCode(c.err, &b); got != c.code {
			t.Errorf("%v: exit %d, want %d", c.err, got, c.code)
		}
		if c.err != nil && !strings.HasPrefix(b.String(), "kvtier: ") {
			t.Errorf("%v: printed %q, want the program name as a prefix", c.err, b.String())
		}
	}
}

func TestSentinelIsPrintedOnlyIfItIsTheCause(t *testing.T) {
	for line, want := range map[string]string{
		"remove: node c is still running: invalid argument":    "remove: node c is still running",
		"save: no quorum; start the other voters: unavailable": "save: no quorum; start the other voters",
		"open /dev/x: invalid argument":                        "open /dev/x: invalid argument",
		"the plan of node c: not found":                        "the plan of node c: not found",
	} {
		if got := trimSentinel(line); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestPolicyMatchesKnownHitRates(t *testing.T) {
	// With unlimited capacity, these are the maximum hit rates of the chat workload.
	code, stdout, stderr := kvtier(t, "bench", "policy", "--policy", "lru", "--capacity", "1000000", "-o", "json")
	var r struct {
		Hit      float64 `json:"hit"`
		TokenHit float64 `json:"token_hit"`
	}
	if err := json.Unmarshal([]byte(stdout), &r); err != nil || code != exitOK {
		t.Fatalf("exit %d, %v: %s", code, err, stderr)
	}
	if r.Hit != .3700 || r.TokenHit != .3625 {
		t.Errorf("hit %v, token_hit %v, want .3700 and .3625", r.Hit, r.TokenHit)
	}
}

func TestCommandsHaveHelp(t *testing.T) {
	for _, args := range []string{
		"serve", "status", "tiers", "blocks", "blocks list", "blocks inspect", "doctor", "demo",
		"bench", "bench policy", "bench replay", "bench local", "bench nvme", "bench commit", "bench index",
		"bench crash", "bench directory", "bench remote", "bench stream",
		"cert", "cert ca", "cert issue", "cert gossip-key",
		"snapshot", "snapshot inspect", "cluster", "cluster recover",
	} {
		code, stdout, _ := kvtier(t, append(strings.Fields(args), "--help")...)
		if code != exitOK || !strings.Contains(stdout, "Usage:") || !strings.Contains(stdout, "--output") {
			t.Errorf("kvtier %s --help: exit %d\n%s", args, code, stdout)
		}
	}
}

// Every command has examples, and they parse. The bench subcommands share those of their parent.
func TestExamplesParse(t *testing.T) {
	root := newRoot(io.Discard, io.Discard)
	var walk func(cmd *cobra.Command)
	walk = func(cmd *cobra.Command) {
		isLeaf := cmd.Runnable() && !cmd.HasSubCommands()
		needsExample := isLeaf && !cmd.Hidden && cmd.Parent().Name() != "bench"
		if needsExample && cmd.Example == "" {
			t.Errorf("%s has no example", cmd.CommandPath())
		}

		for line := range strings.Lines(cmd.Example) {
			line, _, _ = strings.Cut(line, " #")
			args := strings.Fields(line)
			if len(args) == 0 {
				continue
			}

			found, rest, err := root.Find(args[1:])
			if args[0] != "kvtier" || err != nil || (found != cmd && found.Parent() != cmd) {
				t.Errorf("%q is not an example of %s: %v", line, cmd.CommandPath(), err)
				continue
			}
			if err := found.ParseFlags(rest); err != nil {
				t.Errorf("example %q has invalid flags: %v", line, err)
				continue
			}

			if err := found.ValidateArgs(found.Flags().Args()); err != nil {
				t.Errorf("example %q has invalid arguments: %v", line, err)
			}
		}

		for _, sub := range cmd.Commands() {
			walk(sub)
		}
	}
	walk(root)
}

// Inspecting a truncated snapshot prints the readable part and fails.
func TestDamagedSnapshot(t *testing.T) {
	file := filepath.Join(t.TempDir(), "snapshot")
	b, err := os.ReadFile(snapshotFixture)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file, b[:len(b)-4], 0o600); err != nil {
		t.Fatal(err)
	}

	code, stdout, stderr := kvtier(t, "snapshot", "inspect", file)
	if code != exitFailed || !strings.Contains(stdout, "DAMAGED") || !strings.Contains(stderr, "corrupt") {
		t.Errorf("exit %d, want a failure that reports the damage\n%s%s", code, stdout, stderr)
	}
}
