package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// Covers saved connections (contexts), failover between addresses, and shell completion.
func TestContextsAndEndpoints(t *testing.T) {
	home := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", home)
	cfg := servertest.Config(t)
	cfg.Name, cfg.Listen = "n1", "127.0.0.1:0"
	const token = "an-operator-token"
	cfg.Tenants = []config.Tenant{{Name: "ops", Tokens: []config.Token{{Secret: token, Role: "operator"}}}}
	node := servertest.Start(t, cfg, servertest.Drivers())
	socket, address := cfg.Socket, node.Addr().String()

	const unreachable = "127.0.0.1:1"
	for _, test := range []commandCase{
		{"context set local --socket " + socket, exitOK, ""},
		{"context set remote --token " + token + " --address " + unreachable + "," + address, exitOK, ""},
		{"context set broken --address " + unreachable + " --address 127.0.0.1:2", exitOK, ""},
		{"context set empty --tls", exitUsage, "needs --address or --socket"},
		{"context use missing", exitUsage, "saved contexts: broken, local, remote"},
		{"context use local", exitOK, ""},
		{"context list -o yaml", exitOK, "- current: true\n  endpoints:\n  - " + socket},
		{"nodes", exitOK, "n1"},
		{"nodes --context remote", exitOK, "n1"},
		{"nodes --context broken", exitFailed, "no endpoint responded"},
		{"nodes --address " + unreachable, exitFailed, "cannot connect to " + unreachable},
		{"__complete drain ", exitOK, "n1\n"},
		{"__complete nodes --context ", exitOK, "remote\n"},
		{"context delete local", exitOK, ""},
		{"nodes --context local", exitUsage, "does not exist"},
		{"version", exitOK, "kvtier version"},
		{"--help", exitOK, "Operate:"},
	} {
		code, stdout, stderr := kvtier(t, strings.Split(test.args, " ")...)
		if code != test.code || !strings.Contains(stdout+stderr, test.want) {
			t.Errorf("kvtier %s: exit %d, want %d with %q\n%s%s", test.args, code, test.code, test.want, stdout, stderr)
		}
	}

	if info, err := os.Stat(filepath.Join(home, "kvtier", "contexts.yaml")); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("contexts.yaml: got %v, %v; want mode 0600, because it may hold tokens", info, err)
	}
}
