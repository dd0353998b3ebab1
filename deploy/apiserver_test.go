//go:build deploy

package deploy

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/internal/testutil"
)

const waitTimeout = 5 * time.Minute

// mustRun executes a command that must succeed, and returns its standard output.
func mustRun(t *testing.T, name string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.Command(name, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s%s", cmd, err, out, &stderr)
	}
	return string(out)
}

// writeFile creates a file and its parent directories.
func writeFile(t *testing.T, path string, data []byte, mode os.FileMode) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, data, mode); err != nil {
		t.Fatal(err)
	}
}

// process is a background command whose output is shown if the test fails.
type process struct {
	*exec.Cmd
	exited chan struct{}
	err    error // set once exited is closed
}

// startProcess starts a background command, and kills it when the test ends.
func startProcess(t *testing.T, name string, args ...string) *process {
	t.Helper()
	log, err := os.CreateTemp(t.TempDir(), "log")
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()

	p := &process{Cmd: exec.Command(name, args...), exited: make(chan struct{})}
	p.Stdout, p.Stderr = log, log
	if err := harness.Launch(p.Cmd, func(err error) { p.err = err; close(p.exited) }); err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		p.Process.Kill()
		<-p.exited
		if text, _ := os.ReadFile(log.Name()); t.Failed() {
			t.Logf("%s:\n%s", p.Cmd, text[max(0, len(text)-3000):])
		}
	})
	return p
}

// reservePort returns a free loopback port.
func reservePort(t *testing.T) int {
	t.Helper()
	return int(netip.MustParseAddrPort(testutil.ReserveAddress(t)).Port())
}

// startAPIServer runs etcd and kube-apiserver on loopback, and points kubectl and helm at them.
func startAPIServer(t *testing.T) {
	dir := t.TempDir()
	etcd := fmt.Sprintf("http://127.0.0.1:%d", reservePort(t))
	startProcess(t, "etcd", "--data-dir", dir+"/etcd", "--listen-client-urls", etcd, "--advertise-client-urls", etcd,
		"--listen-peer-urls", fmt.Sprintf("http://127.0.0.1:%d", reservePort(t)))

	token, port := rand.Text(), fmt.Sprint(reservePort(t))
	writeFile(t, dir+"/tokens.csv", []byte(token+",admin,1,system:masters\n"), 0o600)
	mustRun(t, "openssl", "genrsa", "-out", dir+"/sa.key", "2048")
	startProcess(t, "kube-apiserver", "--etcd-servers", etcd, "--cert-dir", dir, "--token-auth-file", dir+"/tokens.csv",
		"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--secure-port", port,
		"--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/24",
		"--service-account-issuer=https://test", "--service-account-key-file", dir+"/sa.key",
		"--service-account-signing-key-file", dir+"/sa.key")

	t.Setenv("KUBECONFIG", dir+"/kubeconfig")
	mustRun(t, "kubectl", "config", "set-cluster", "test", "--server=https://127.0.0.1:"+port,
		"--certificate-authority", dir+"/apiserver.crt")
	mustRun(t, "kubectl", "config", "set-credentials", "test", "--token", token)
	mustRun(t, "kubectl", "config", "set-context", "test", "--cluster=test", "--user=test", "--namespace=default")
	mustRun(t, "kubectl", "config", "use-context", "test")
	testutil.EventuallyWithin(t, waitTimeout, "the API server is ready", func() bool {
		return exec.Command("kubectl", "get", "namespace", "default").Run() == nil
	})
}

// kubectlGet decodes an object, such as "job/kvtier-init", from the API server.
func kubectlGet[T any](t *testing.T, name string) (object T) {
	t.Helper()
	if err := json.Unmarshal([]byte(mustRun(t, "kubectl", "get", name, "-o", "json")), &object); err != nil {
		t.Fatal(err)
	}
	return object
}
