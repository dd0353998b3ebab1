//go:build deploy

package deploy

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/tiertest"
)

const chart = "helm/kvtier"

// createTLSSecrets runs the shell commands in docs/guides/kubernetes.md that create the TLS
// secrets, which also tests that guide.
func createTLSSecrets(t *testing.T) {
	guide, err := os.ReadFile("../docs/guides/kubernetes.md")
	if err != nil {
		t.Fatal(err)
	}
	_, script, _ := strings.Cut(string(guide), "```sh\nkvtier cert ca")
	script, _, _ = strings.Cut(script, "```")

	t.Setenv("PATH", filepath.Dir(os.Getenv("KVTIER_BIN"))+":"+os.Getenv("PATH"))
	mustRun(t, "sh", "-ec", "cd "+t.TempDir()+"\nkvtier cert ca"+script)
}

// Installs the Helm chart on a real API server, and checks its rollout, upgrade and optional
// resources.
func TestChart(t *testing.T) {
	startAPIServer(t)
	createTLSSecrets(t)
	mustRun(t, "kubectl", "create", "secret", "generic", "tokens", "--from-literal=chat=a-token-of-the-chat-tenant")
	mustRun(t, "helm", "lint", "--strict", chart, "-f", "testdata/values.yaml")
	mustRun(t, "helm", "install", "kvtier", chart, "-f", "testdata/values.yaml")

	t.Run("rollout", testRollout)

	t.Run("upgrade keeps the gossip key and does not run init", func(t *testing.T) {
		readGossipKey := func() string {
			return mustRun(t, "kubectl", "get", "secret/kvtier-gossip", "-o", "jsonpath={.data}")
		}
		before := readGossipKey()
		mustRun(
			t,
			"helm",
			"upgrade",
			"kvtier",
			chart,
			"-f",
			"testdata/values.yaml",
			"--set",
			"gpus.enabled=true,gpus.hbm=2Gi",
			"--set",
			"vllmExample.enabled=true,vllmExample.image=vllm,statePath=,ipv6=true",
		)
		if readGossipKey() != before || strings.Contains(mustRun(t, "helm", "get", "manifest", "kvtier"), "kind: Job") {
			t.Error("the upgrade replaced the key or created a Job")
		}
		mustRun(t, "kubectl", "get", "deployment/kvtier-vllm")
	})

	t.Run("the PodMonitor and the certificates are rendered", func(t *testing.T) {
		text := mustRun(
			t,
			"helm",
			"template",
			"kvtier",
			chart,
			"--set",
			"podMonitor.enabled=true,tls.issuerRef.name=ca",
		)
		for _, want := range []string{"kind: PodMonitor", "kvtier://kvtier/node/kvtier", "client/init?role=operator"} {
			if !strings.Contains(text, want) {
				t.Errorf("%q is not rendered", want)
			}
		}
	})

	t.Run("the dashboard and the alerts are those in deploy/monitoring", func(t *testing.T) {
		collapseSpaces := func(text string) string { return strings.Join(strings.Fields(text), " ") }
		text := mustRun(t, "helm", "template", "kvtier", chart, "-f", "testdata/values.yaml",
			"--set", "prometheusRule.enabled=true,grafanaDashboard.enabled=true")
		for _, file := range []string{"monitoring/alerts.yaml", "monitoring/dashboard.json"} {
			want, err := os.ReadFile(file)
			if err != nil || !strings.Contains(collapseSpaces(text), collapseSpaces(string(want))) {
				t.Errorf("%s is not rendered: %v", file, err)
			}
		}
	})

	t.Run("the schema refuses bad values", func(t *testing.T) {
		for _, value := range []string{"rma=1Gi", "ram=lots", "init.expect=0", "disks.paths={nvme}", "config.bootstrap=true"} {
			if exec.Command("helm", "template", chart, "--set", value).Run() == nil {
				t.Errorf("helm accepted the invalid value %s", value)
			}
		}
	})
}

// testRollout starts three nodes from the installed objects, and then wipes each in turn. Like the
// DaemonSet controller, it waits only for the readiness probe.
func testRollout(t *testing.T) {
	img := buildImage(t)
	daemonSet := kubectlGet[workload](t, "daemonset/kvtier")

	// Unix socket paths must be short.
	dir, err := os.MkdirTemp("", "kvt")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })

	// Give each machine its own loopback address. A shared hosts file replaces the service's DNS
	// records.
	var machines []*machine
	var hosts []byte
	for i := range 3 {
		m := &machine{name: fmt.Sprint("gpu-", i), ip: fmt.Sprint("127.0.77.", i+1), hosts: dir + "/hosts", image: img}
		m.dir = filepath.Join(dir, m.name)
		machines = append(machines, m)
		hosts = fmt.Appendf(hosts, "%s kvtier.default.svc\n", m.ip)
	}
	writeFile(t, dir+"/hosts", hosts, 0o644)

	// The pods must be live but not ready until the init Job has created the cluster.
	var pods []*pod
	for _, m := range machines {
		p := m.startPod(t, daemonSet)
		isLive := func() bool { return p.probeSucceeds(t, p.container.LivenessProbe) }
		testutil.EventuallyWithin(t, waitTimeout, m.name+" is live", isLive)
		if p.probeSucceeds(t, p.container.ReadinessProbe) {
			t.Fatalf("%s is ready before the cluster exists", m.name)
		}
		pods = append(pods, p)
	}

	job := machines[0].startPod(t, kubectlGet[workload](t, "job/kvtier-init"))
	if <-job.exited; job.err != nil {
		t.Fatalf("the init Job failed: %v", job.err)
	}
	awaitReady := func(p *pod) {
		isReady := func() bool { return p.probeSucceeds(t, p.container.ReadinessProbe) }
		testutil.EventuallyWithin(t, waitTimeout, p.machine.name+" is ready", isReady)
	}
	for _, p := range pods {
		awaitReady(p)
	}

	// Open a session on each node. Then replace the nodes one at a time, each right after it has
	// acknowledged another session. No acknowledged block may be lost.
	acknowledged := map[string]uint64{}
	for _, m := range machines {
		appendBlock(t, m, m.name, acknowledged)
	}
	for i, m := range machines {
		appendBlock(t, m, "extra-"+m.name, acknowledged)
		pods[i].stop(t)
		if err := os.RemoveAll(m.dir); err != nil {
			t.Fatal(err)
		}
		pods[i] = m.startPod(t, daemonSet)
		awaitReady(pods[i])
	}
	for name := range acknowledged {
		appendBlock(t, machines[0], name, acknowledged)
	}

	if exec.Command("kvtier", "nodes", "--socket="+machines[1].socket()).Run() == nil {
		t.Error("root is an administrator on the engines' socket")
	}
	socket := "--socket=" + filepath.Join(pods[1].volumes["admin"], "admin.sock")
	mustRun(t, "kvtier", "health", "--wait", socket)
	if nodes := mustRun(t, "kvtier", "nodes", socket); strings.Count(nodes, "gpu-") != 3 {
		t.Errorf("want exactly three nodes, with the wiped ones replaced; got:\n%s", nodes)
	}
}

// socket returns the host path of the node's socket.
func (m *machine) socket() string { return filepath.Join(m.dir, "run/kvtier/kvtier.sock") }

// appendBlock checks that a session has all its acknowledged blocks, and appends one more. Like an
// engine pod, it sees the sockets at a different path from the node.
func appendBlock(t *testing.T, m *machine, name string, acknowledged map[string]uint64) {
	t.Helper()
	c, err := client.Open(t.Context(), client.Config{
		Socket: m.socket(), Engine: "test", Token: "a-token-of-the-chat-tenant",
		CallTimeout: time.Minute, DialTimeout: time.Minute, StallTimeout: time.Minute,
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	ns, err := c.RegisterNamespace(t.Context(), paging.Namespace{Layout: tiertest.Namespace(1).Layout})
	if err != nil {
		t.Fatal(err)
	}
	session, err := c.OpenSession(t.Context(), client.SessionOptions{Name: name, Namespace: ns, MigrateHere: true})
	if err != nil {
		t.Fatal(err)
	}
	defer session.Close()

	blockCount := acknowledged[name]
	if got := session.Info().Blocks; got != blockCount {
		t.Fatalf("session %s has %d blocks, but %d were acknowledged", name, got, blockCount)
	}
	if err := session.Append(blockCount, []paging.BlockHash{{byte(blockCount + 1)}}); err != nil {
		t.Fatal(err)
	}
	if err := session.Wait(t.Context()); err != nil {
		t.Fatalf("append to %s: %v", name, err)
	}
	acknowledged[name]++
}

// TestReleaseFiles checks the output of "make dist".
func TestReleaseFiles(t *testing.T) {
	findOneFile := func(pattern string) string {
		found, _ := filepath.Glob("../dist/" + pattern)
		if len(found) != 1 {
			t.Fatalf("%s matches %q, want exactly one file", pattern, found)
		}
		return found[0]
	}

	findOneFile("kvtier-*.whl")
	for arch, elfMachine := range map[string]string{"amd64": "X86-64", "arm64": "AArch64"} {
		findOneFile("*_linux_" + arch + ".rpm")
		dir := t.TempDir()
		mustRun(t, "tar", "-xf", findOneFile("*_linux_"+arch+".tar.gz"), "-C", dir, "kvtier")
		mustRun(t, "dpkg-deb", "-x", findOneFile("*_linux_"+arch+".deb"), dir)
		mustRun(t, "cmp", dir+"/kvtier", dir+"/usr/bin/kvtier")
		mustRun(t, "cmp", "kvtier.service", dir+"/usr/lib/systemd/system/kvtier.service")
		mustRun(t, os.Getenv("KVTIER_BIN"), "serve", "--print-config", "--config", dir+"/etc/kvtier/kvtier.yaml")
		if header := mustRun(t, "readelf", "-h", dir+"/kvtier"); !strings.Contains(header, elfMachine) {
			t.Errorf("the %s binary is for another machine:\n%s", arch, header)
		}
	}
}
