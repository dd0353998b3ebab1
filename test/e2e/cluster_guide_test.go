//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
)

// guideServers run the guides' nodes a, b and c.
var guideServers = []string{"gpu-1", "gpu-2", "gpu-3"}

// forGuideSite replaces what the simulated servers do not have: the guides' network, their sizes, their drives and
// a log directory.
var forGuideSite = strings.NewReplacer(
	"10.0.0.", "10.77.0.",
	"--ram 512GiB --nvme 7TB", "--ram 128MiB --nvme 64MiB",
	"/mnt/nvme", "/var/lib/nvme",
	"/var/log/nginx", "/run",
)

// readRepositoryFile returns a file's text, given its path in the repository.
func readRepositoryFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../..", path))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// guideSteps returns the shell blocks that precede a guide's heading. There must be exactly count of them.
func guideSteps(t *testing.T, guide, heading string, count int) []string {
	t.Helper()
	text, _, _ := strings.Cut(readRepositoryFile(t, "docs/guides/"+guide), "\n## "+heading)

	var steps []string
	for _, block := range shellBlock.FindAllStringSubmatch(forGuideSite.Replace(text), -1) {
		steps = append(steps, block[2])
	}
	if len(steps) != count {
		t.Fatalf("%s has %d steps, want %d", guide, len(steps), count)
	}
	return steps
}

// write creates an executable file below the site's directory.
func (s *runbookSite) write(path, text string) {
	s.t.Helper()
	if err := os.WriteFile(filepath.Join(s.dir, path), []byte(text), 0o700); err != nil {
		s.t.Fatal(err)
	}
}

// runOn runs a script in a server's own directory, and returns its output. Every command must succeed.
func (s *runbookSite) runOn(server, script string) string {
	s.t.Helper()
	dir := filepath.Join(s.dir, server)
	return s.run(script, fmt.Sprintf("ssh %s sh -e <<'END'\ncd %s\n%s\nEND", server, dir, script))
}

// startOn runs a script in a server's own directory, until the test ends or calls stop.
func (s *runbookSite) startOn(server, script string) (stop func()) {
	var log strings.Builder
	script = "set -e; cd " + filepath.Join(s.dir, server) + "\n" + script
	cmd := exec.Command(filepath.Join(s.dir, "bin/ssh"), server, script)
	cmd.Env = append(os.Environ(), "SERVERS="+s.dir)
	cmd.Stderr, cmd.SysProcAttr = &log, &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		s.t.Fatal(err)
	}

	stop = sync.OnceFunc(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM)
		_ = cmd.Wait()
	})
	s.t.Cleanup(func() {
		stop()
		if s.t.Failed() {
			s.t.Logf("%s:\n%s", server, log.String())
		}
	})
	return stop
}

// startEverywhere starts a guide's step for node a on each server, with that server's own NAME and IP. It returns
// once the command isReady succeeds on all of them.
func (s *runbookSite) startEverywhere(step, isReady string) (stop func()) {
	var stops []func()
	for i, server := range guideServers {
		own := strings.Replace(step, "NAME=a", "NAME="+string(rune('a'+i)), 1)
		own = strings.Replace(own, "IP="+s.net.address(0), "IP="+s.net.address(i), 1)
		stops = append(stops, s.startOn(server, own))
	}
	for _, server := range guideServers {
		s.awaitOn(server, isReady)
	}

	return func() {
		for _, stopOne := range stops {
			stopOne()
		}
	}
}

// awaitOn repeats a command on a server until it succeeds.
func (s *runbookSite) awaitOn(server, command string) {
	s.t.Helper()
	s.runOn(server, fmt.Sprintf("for attempt in $(seq 600); do %s && exit; sleep 0.2; done; exit 1", command))
}

// installPrograms gives each server kvtier, and deploy/testdata/engine.py as its vllm. That stand-in reads its
// settings and keeps its sessions with the adapters' own code.
func (s *runbookSite) installPrograms() {
	repository, _ := filepath.Abs("../..")
	python := filepath.Join(repository, "bin/python/bin/python")
	if _, err := os.Stat(python); err != nil {
		s.t.Skipf("the engines need make bin/python/ready: %v", err)
	}

	for _, server := range guideServers {
		s.run("install kvtier", fmt.Sprintf("ln -s $PWD/bin/kvtier %s/usr/local/bin", server))
		s.write(server+"/usr/local/bin/vllm", fmt.Sprintf(`#!/bin/sh
			case "$*" in *KvtierConnector*) ;; *) echo "the engine has no connector" >&2 && exit 1 ;; esac
			exec %q %q "$@"`, python, filepath.Join(repository, "deploy/testdata/engine.py")))
	}
}

const engineIsReady = "curl -sf http://127.0.0.1:8000/health"

// followClusterGuide runs cluster.md up to its hit from a peer, and returns a function that stops its engines.
func (s *runbookSite) followClusterGuide() (stopEngines func()) {
	steps := guideSteps(s.t, "cluster.md", "Other setups", 5)
	credentials, node, create, engine, check := steps[0], steps[1], steps[2], steps[3], steps[4]
	if !strings.Contains(node, "--ram 128MiB") {
		s.t.Fatal("the guide does not set the README's sizes")
	}

	s.run("create credentials", credentials)
	for i, server := range guideServers {
		s.run("copy the credentials",
			fmt.Sprintf("mkdir %s/certs && cp certs/{ca.pem,gossip.key,node-%c*} %[1]s/certs", server, 'a'+i))
	}
	s.startEverywhere(node, "test -e /run/kvtier/kvtier.sock")
	s.runOn("gpu-1", create)
	for _, server := range guideServers {
		if out := s.runOn(server, "kvtier doctor"); !strings.Contains(out, "nvme is 64 MiB") {
			s.t.Errorf("doctor on %s did not check the node's sizes:\n%s", server, out)
		}
	}

	// The README's command points out the cluster's node.
	out := s.runOn("gpu-1", "kvtier run --ram 64MiB --nvme 0 -- true")
	if !strings.Contains(out, "pass --socket /run/kvtier/kvtier.sock") {
		s.t.Errorf("a private run beside the cluster's node printed:\n%s", out)
	}

	stopEngines = s.startEverywhere(engine, engineIsReady)
	hasPeerHit := regexp.MustCompile(`served .* [1-9][0-9]* from peers`).MatchString
	testutil.Eventually(s.t, "a hit from a peer", func() bool { return hasPeerHit(s.runOn("gpu-2", check)) })
	return stopEngines
}

// startNginx starts nginx as its package does, without a site.
func (s *runbookSite) startNginx(server string) {
	s.runOn(server, `mkdir -p /etc/nginx/conf.d /var/lib/nginx
		echo 'events {} http { access_log off; include conf.d/*.conf; }' > /etc/nginx/nginx.conf`)
	s.startOn(server, "exec nginx -g 'daemon off;'")
	s.awaitOn(server, "test -s /run/nginx.pid")
}

// followRoutingGuide runs session-routing.md on the cluster of cluster.md, whose engines must have stopped.
func (s *runbookSite) followRoutingGuide() {
	const proxy = "gpu-1"
	steps := guideSteps(s.t, "session-routing.md", "When something fails", 6)
	credentials, engine, lookUp, install, request, migrate := steps[0], steps[1], steps[2], steps[3], steps[4], steps[5]

	s.run("create credentials", credentials)
	for _, server := range guideServers {
		s.run("copy the engine's credentials", "cp certs/client-engine* "+server+"/certs")
	}
	s.startEverywhere(engine, engineIsReady)

	s.run("copy the proxy's files", fmt.Sprintf("cp certs/client-proxy* %s/certs && mkdir %[1]s/deploy", proxy))
	s.write(proxy+"/deploy/nginx.conf", forGuideSite.Replace(readRepositoryFile(s.t, "deploy/nginx.conf")))
	s.runOn(proxy, lookUp)
	s.startNginx(proxy)
	s.runOn(proxy, install)
	s.awaitOn(proxy, "curl -sf http://127.0.0.1:8080/health")

	// The stand-in replies only once the session has moved and it has appended the reply at the new owner, for which
	// it needs its certificate.
	s.startOn(proxy, request)
	s.awaitOn("gpu-2", "kvtier sessions show chat-42 -o json | grep -E '\"blocks\": *\"?[1-9]'")
	if out := s.runOn("gpu-2", migrate); !regexp.MustCompile(`migrated: [1-9].* node c owns it`).MatchString(out) {
		s.t.Fatalf("the migration printed:\n%s", out)
	}
	const routed = `200 session="chat-42" lookup="200" engine=`
	first := s.awaitLoggedTurn(proxy, 1)
	if !strings.Contains(first, routed) || strings.Contains(first, s.net.address(2)) {
		s.t.Fatalf("want a routed request on a or b before the migration, but nginx logged:\n%s", first)
	}

	s.runOn(proxy, request)
	if second := s.awaitLoggedTurn(proxy, 2); !strings.Contains(second, routed+`"`+s.net.address(2)+`:8000"`) {
		s.t.Errorf("want a routed request on c after the migration, but nginx logged:\n%s", second)
	}
}

// awaitLoggedTurn returns the line that nginx logs for the conversation's nth request.
func (s *runbookSite) awaitLoggedTurn(proxy string, n int) string {
	s.t.Helper()
	show := fmt.Sprintf("grep chat-42 /run/kvtier.log | sed -n %dp | grep .", n)
	s.awaitOn(proxy, show)
	return s.runOn(proxy, show)
}

// The commands of cluster.md lead to a hit from a peer, and those of session-routing.md from there to a migrated
// conversation. Only the engine and what forGuideSite lists are replaced.
func TestClusterAndRoutingGuides(t *testing.T) {
	s := newRunbookSite(t)
	s.installPrograms()
	stopEngines := s.followClusterGuide()

	if _, err := exec.LookPath("nginx"); err != nil {
		t.Skipf("the routing guide needs nginx: %v", err)
	}
	stopEngines()
	s.followRoutingGuide()
}
