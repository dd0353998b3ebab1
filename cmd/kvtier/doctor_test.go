package main

import (
	"encoding/json"
	"net"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
)

// doctorFindings runs doctor, which must succeed, and returns the verdict and the text of each check.
func doctorFindings(t *testing.T, args ...string) map[string]string {
	t.Helper()
	code, stdout, stderr := kvtier(t, append([]string{"doctor", "-o", "json"}, args...)...)
	var report struct {
		Checks []struct{ Check, Verdict, Found string }
	}
	if err := json.Unmarshal([]byte(stdout), &report); err != nil || code != exitOK {
		t.Fatalf("doctor %v: exit %d\n%s%s", args, code, stdout, stderr)
	}

	findings := map[string]string{}
	for _, c := range report.Checks {
		findings[c.Check] = c.Verdict + " " + c.Found
	}
	return findings
}

func TestDoctorSaysWhoseSettingsItChecks(t *testing.T) {
	// As in the cluster guide, the member's settings are flags, which doctor cannot find in a file.
	member := startServe(t, "--bootstrap", "--peer-listen", "127.0.0.2:0", "--gossip-listen", "127.0.0.2:0")
	testutil.Eventually(t, "a healthy cluster", func() bool {
		code, _, _ := kvtier(t, "health", "--socket", member)
		return code == exitOK
	})
	withStore := startServe(t, "--nvme-dir", t.TempDir(), "--object-store", "file://"+t.TempDir(),
		"--object-store-size", "1GiB", "--bootstrap", "--peer-listen", "127.0.0.1:0", "--gossip-listen", "127.0.0.1:0")

	// This stands for a node that does not answer this user.
	mute := filepath.Join(t.TempDir(), "mute.sock")
	listener, err := net.Listen("unix", mute)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			conn.Close()
		}
	}()

	absent := filepath.Join(t.TempDir(), "absent.sock")
	file := writeConfig(t, "ram: 32MiB\nnvme: 0\nhttp-listen: off\n")
	for _, test := range []struct {
		args []string
		want map[string]string // a part of each finding; empty if the check must not run
	}{
		{[]string{"--socket", member}, map[string]string{
			"settings":             "ok those of the node that is running at " + member,
			"disk space":           "nvme is 32 MiB",
			"advertised addresses": "ok peer 127.0.0.2:",
		}},
		{[]string{"--socket", member, "--nvme", "48MiB"}, map[string]string{
			"settings":   "but with other values for nvme",
			"disk space": "nvme is 48 MiB",
		}},
		{[]string{"--socket", member, "--config", file}, map[string]string{
			"settings": "warn those in " + file + ", but the running node has other values for ram, nvme",
		}},
		{[]string{"--socket", withStore}, map[string]string{"object store": "ok not checked"}},
		{[]string{"--socket", absent, "--ram", "32MiB", "--nvme", "0"}, map[string]string{
			"settings": "ok those that serve would use; no node is running",
			"memory":   "the node needs",
		}},
		{[]string{"--socket", mute}, map[string]string{
			"settings": "warn none, because the running node's settings cannot be read",
			"kernel":   "ok Linux",
			"memory":   "",
		}},
	} {
		findings := doctorFindings(t, test.args...)
		for check, want := range test.want {
			if got := findings[check]; !strings.Contains(got, want) || (want == "" && got != "") {
				t.Errorf("doctor %v: %s is %q, want %q", test.args, check, got, want)
			}
		}
	}
}
