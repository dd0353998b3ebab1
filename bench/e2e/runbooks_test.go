//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
)

// runbookSite is three simulated servers and an operator's workstation. See testdata/runbook.
type runbookSite struct {
	t   *testing.T
	net *testNet
	dir string
}

// newRunbookSite creates the servers gpu-1 to gpu-3. Each has a network namespace and its own
// system directories, and is reached through fake ssh and systemctl commands.
func newRunbookSite(t *testing.T) *runbookSite {
	network, err := newTestNet(t, faultClusterNodes)
	if err != nil {
		t.Skipf("the runbooks need network namespaces: %v", err)
	}

	s := &runbookSite{t: t, net: network, dir: t.TempDir()}
	repository, _ := filepath.Abs("../..")
	setup := fmt.Sprintf(
		"mkdir bin; ln -s %s bin/kvtier; ln -s %s/deploy deploy; cp %[2]s/bench/e2e/testdata/runbook/* bin\n",
		daemonBinary(t),
		repository,
	)
	setup += "echo 127.0.0.1 localhost > hosts\n"
	for i := range faultClusterNodes {
		setup += fmt.Sprintf("echo %s gpu-%d >> hosts\n", network.address(i), i+1)
	}
	for i := range faultClusterNodes {
		setup += fmt.Sprintf(`mkdir -p gpu-%d && cd gpu-%[1]d
			mkdir -p etc run var/lib usr/local/bin
			cp -r ../hosts /etc/passwd /etc/group /etc/login.defs /etc/pam.d /etc/security etc
			cp ../bin/systemctl usr/local/bin
			echo %s > namespace && cd ..
			`, i+1, network.namespace(i))
	}
	if out, err := exec.Command("sh", "-ec", "cd "+s.dir+"\n"+setup).CombinedOutput(); err != nil {
		t.Fatalf("set up the servers: %v\n%s", err, out)
	}

	t.Cleanup(func() {
		s.run("stop", "for node in gpu-1 gpu-2 gpu-3; do ssh $node systemctl stop kvtier; done")
		for i := 0; t.Failed() && i < faultClusterNodes; i++ {
			log, _ := os.ReadFile(fmt.Sprintf("%s/gpu-%d/run/kvtier.log", s.dir, i+1))
			t.Logf("gpu-%d:\n%s", i+1, log[max(0, len(log)-3000):])
		}
	})
	return s
}

// run executes a script on the workstation. Every command must succeed.
func (s *runbookSite) run(what, script string) string {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()

	cmd := exec.CommandContext(ctx, "ip", "netns", "exec", s.net.hub(), "unshare", "--mount",
		"bash", "-euxc", "mount --bind hosts /etc/hosts\n"+script)
	cmd.Dir = s.dir
	cmd.Env = []string{"PATH=" + s.dir + "/bin:" + os.Getenv("PATH"), "HOME=" + s.dir, "SERVERS=" + s.dir}
	out, err := cmd.CombinedOutput()
	if err != nil {
		s.t.Fatalf("%s: %v\n%s", what, err, out[max(0, len(out)-3000):])
	}
	return string(out)
}

// shellBlock matches a fenced shell block in Markdown, capturing its indentation and its text.
var shellBlock = regexp.MustCompile("(?ms)^( *)```sh\n(.*?)^ *```")

// runRunbook runs all shell blocks of a runbook as one script.
func (s *runbookSite) runRunbook(runbook string) {
	s.t.Helper()
	text, err := os.ReadFile(filepath.Join("../../docs/runbooks", runbook))
	if err != nil {
		s.t.Fatal(err)
	}

	var script strings.Builder
	for _, block := range shellBlock.FindAllStringSubmatch(string(text), -1) {
		for line := range strings.Lines(block[2]) {
			script.WriteString(strings.TrimPrefix(line, block[1]))
		}
	}

	// Runbooks leave a loop with "|| break" when a step fails. Make that fail the test.
	s.run(runbook, strings.ReplaceAll(script.String(), "|| break", "|| exit 1"))
}

// The commands in docs/runbooks work when they are run as written.
func TestRunbooks(t *testing.T) {
	testutil.SkipIfShort(t)
	s := newRunbookSite(t)
	s.runRunbook("install.md")
	s.runRunbook("upgrade.md")
	s.runRunbook("rotate-certificates.md")

	s.run("lose two servers", `for node in gpu-2 gpu-3; do
			ssh $node systemctl stop kvtier
			ssh $node rm -rf /var/lib/kvtier
		done
		if kvtier health; then exit 1; fi`)
	s.runRunbook("lost-quorum.md")

	s.runRunbook("replace-node.md")
	if nodes := s.run("list the nodes", "kvtier nodes -o json"); strings.Count(nodes, `"peerAddress"`) != 2 {
		t.Errorf("want two nodes:\n%s", nodes)
	}
}
