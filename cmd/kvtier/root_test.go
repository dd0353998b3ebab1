package main

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

const snapshotFixture = "../../server/cluster/directory/state/testdata/v6/snapshot"

const (
	exitOK     = cli.ExitOK
	exitFailed = cli.ExitFailed
	exitUsage  = cli.ExitUsage
)

func run(args []string, stdout, stderr io.Writer) int { return cli.Run(newRoot(stdout, stderr), args) }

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
		{"status", exitFailed, "is a node running there"},
		{"tiers -o json", exitFailed, "absent.sock"},
		{"blocks list", exitFailed, "absent.sock"},
		{"stauts", exitUsage, `did you mean "status"?`},
		{"zzzzzzzz", exitUsage, "see kvtier --help"},
		{"status now", exitUsage, "takes no argument"},
		{"status --sockt x", exitUsage, "unknown flag"},
		{"serve --salt-grant-share 0.5", exitUsage, "unknown flag: --salt-grant-share"},
		{"capacity --trace chat --lifetime 5m", exitUsage, "unknown flag: --lifetime"},
		{"status -o xml", exitUsage, "not table, json or yaml"},
		{"status --socket a --address b", exitUsage, "mutually exclusive"},
		{"status --token @/absent", exitUsage, "--token"},
		{"status --address h:1 --tls-ca /absent", exitUsage, "--tls-ca"},
		{"status --address example.com:1 --token abc", exitUsage, "in the clear"},
		{"blocks inspect", exitUsage, "requires one argument"},
		{"blocks list --tier tape", exitUsage, "not one of hbm, ram, nvme"},
		{"blocks list --namespace 12", exitUsage, "4 to 64 hex digits"},
		{"blocks list --limit -1", exitUsage, "negative"},
		{"demo --trace /absent", exitUsage, "/absent"},
		{"demo --trace root.go", exitUsage, "line 1"},
		{"demo --ui --trace chat", exitUsage, "cannot be used with --ui"},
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
		{"snapshot inspect " + snapshotFixture, exitOK, "sessions"},
		{"snapshot inspect root_test.go", exitUsage, "not a directory snapshot"},
		{"snapshot inspect /absent", exitUsage, "/absent"},
		{"snapshot inspect", exitUsage, "requires one argument"},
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

func TestCommandsHaveHelp(t *testing.T) {
	for _, args := range []string{
		"serve", "status", "tiers", "blocks", "blocks list", "blocks inspect", "doctor", "demo",
		"cert", "cert ca", "cert issue", "cert gossip-key",
		"snapshot", "snapshot inspect", "cluster", "cluster recover",
	} {
		code, stdout, _ := kvtier(t, append(strings.Fields(args), "--help")...)
		if code != exitOK || !strings.Contains(stdout, "Usage:") || !strings.Contains(stdout, "--output") {
			t.Errorf("kvtier %s --help: exit %d\n%s", args, code, stdout)
		}
	}
}

// Every command has examples, and they parse.
func TestExamplesParse(t *testing.T) {
	root := newRoot(io.Discard, io.Discard)
	var walk func(cmd *cobra.Command)
	walk = func(cmd *cobra.Command) {
		isLeaf := cmd.Runnable() && !cmd.HasSubCommands()
		needsExample := isLeaf && !cmd.Hidden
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
