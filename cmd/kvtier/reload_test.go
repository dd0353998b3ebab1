package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
)

// A node reloads its configuration on SIGHUP, and when the configuration file or a secret file
// changes.
func TestServeReloads(t *testing.T) {
	const tenants = "tenants:\n- name: a\n  tokens:\n  - {secret-file: token, role: operator}\n"
	file := writeConfig(t, "")
	replaceFile := func(path, text string) {
		t.Helper()
		if err := errors.Join(os.WriteFile(path+"~", []byte(text), 0o600), os.Rename(path+"~", path)); err != nil {
			t.Fatal(err)
		}
	}
	secret := filepath.Join(filepath.Dir(file), "token")
	replaceFile(secret, "the-first-token-of-a\n")
	replaceFile(file, tenants)

	socket, log := startServeWithLog(t, "--config", file)
	status := func(token string) string {
		_, stdout, stderr := kvtier(t, "status", "--socket", socket, "--token", token)
		return stdout + stderr
	}
	awaitStatus := func(token, text string) {
		t.Helper()
		testutil.Eventually(t, "the status shows "+text, func() bool { return strings.Contains(status(token), text) })
	}

	awaitStatus("the-first-token-of-a", "ready")
	if err := syscall.Kill(os.Getpid(), syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "SIGHUP reloads",
		func() bool { return strings.Contains(log.String(), "reloaded the configuration") })

	// Changing the secret file revokes the old token.
	replaceFile(secret, "the-second-token-of-a\n")
	awaitStatus("the-first-token-of-a", "unknown token")

	// An invalid file is reported, and the previous configuration stays in effect.
	replaceFile(file, "tenants: [")
	awaitStatus("the-second-token-of-a", "reload failed, still using the previous configuration")

	// Deleting a secret file revokes its token even then.
	if err := os.Remove(secret); err != nil {
		t.Fatal(err)
	}
	awaitStatus("the-second-token-of-a", "unknown token")
	replaceFile(secret, "the-second-token-of-a\n")

	// A change that needs a restart is reported. Settings whose defaults derive from max-attachments
	// must not be listed as changed too.
	replaceFile(file, tenants+"max-attachments: 2000\nlog-level: error\n")
	awaitStatus("the-second-token-of-a", "restart the node to apply the new max-attachments setting\n")
	if reloads := strings.Count(log.String(), "reloaded the configuration"); reloads != 2 {
		t.Errorf("got %d logged reloads, want 2 (the last one raises the log level):\n%s", reloads, log)
	}
}
