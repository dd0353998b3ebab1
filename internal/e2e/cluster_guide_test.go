//go:build e2e

package e2e

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

// serveAsVLLM stands in for "vllm serve". It fetches and then stores one block for each prompt.
func serveAsVLLM() error {
	if !strings.Contains(strings.Join(os.Args, " "), "KvtierConnector") {
		return errors.New("the engine has no connector")
	}
	cfg := client.Config{Socket: os.Getenv("KVTIER_SOCKET"), Engine: "guide", StallTimeout: time.Minute}
	c, err := client.Open(context.Background(), cfg)
	if err != nil {
		return err
	}
	ns, err := c.RegisterNamespace(context.Background(), runbookNamespace())
	if err != nil {
		return err
	}

	mux := http.NewServeMux()
	mux.HandleFunc("GET /health", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("POST /v1/completions", func(w http.ResponseWriter, r *http.Request) {
		var request struct{ Prompt string }
		if err := json.NewDecoder(r.Body).Decode(&request); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}

		// As in an engine, a failure of the cache is a miss.
		hashes := []paging.BlockHash{sha256.Sum256([]byte(request.Prompt))}
		fetch := client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: 10 * time.Second}
		if lease, err := c.Fetch(r.Context(), fetch); err == nil {
			lease.ReleaseAsync()
		}
		_, _ = c.WriteBlocks(r.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes}, client.CommitOptions{},
			func(int, int, []byte) error { return nil })
	})
	return (&http.Server{Addr: ":8000", Handler: mux, ReadHeaderTimeout: time.Minute}).ListenAndServe()
}

// startOn runs a script on a server until the test ends.
func (s *runbookSite) startOn(server, script string) {
	var log strings.Builder
	cmd := exec.Command(filepath.Join(s.dir, "bin/ssh"), server, script)
	cmd.Env = append(os.Environ(), "SERVERS="+s.dir)
	cmd.Stderr, cmd.SysProcAttr = &log, &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM)
		_ = cmd.Wait()
		if s.t.Failed() {
			s.t.Logf("%s:\n%s", server, log.String())
		}
	})
}

// The cluster guide's commands lead to a hit from a peer. Only the addresses, the sizes and the engine are replaced.
func TestClusterGuide(t *testing.T) {
	s := newRunbookSite(t)
	guide, err := os.ReadFile("../../docs/guides/cluster.md")
	if err != nil {
		t.Fatal(err)
	}
	text, _, _ := strings.Cut(string(guide), "\n## Other setups")
	if !strings.Contains(text, "--ram 16GiB --nvme 200GiB") {
		t.Fatal("the guide does not set the README's sizes")
	}
	text = strings.NewReplacer("10.0.0.", "10.77.0.", "16GiB", "64MiB", "200GiB", "64MiB").Replace(text)
	blocks := shellBlock.FindAllStringSubmatch(text, -1)
	if len(blocks) != 5 {
		t.Fatalf("the guide has %d steps, want 5", len(blocks))
	}
	credentials, node, create, engine, check := blocks[0][2], blocks[1][2], blocks[2][2], blocks[3][2], blocks[4][2]
	onServer := func(server, script string) string {
		return s.run(script, fmt.Sprintf("ssh %s sh -e <<'END'\n%sEND", server, script))
	}

	s.run("create credentials", credentials)
	servers := []string{"gpu-1", "gpu-2", "gpu-3"}
	for i, server := range servers {
		name := string(rune('a' + i))
		s.run("install", fmt.Sprintf(`ln -s $PWD/bin/kvtier %[1]s/usr/local/bin
			ln -s /proc/%[3]d/exe %[1]s/usr/local/bin/vllm
			mkdir %[1]s/certs && cp certs/{ca.pem,gossip.key,node-%[2]s*} %[1]s/certs`, server, name, os.Getpid()))
		own := strings.Replace(node, "NAME=a IP="+s.net.address(0), "NAME="+name+" IP="+s.net.address(i), 1)
		s.startOn(server, "set -e; cd "+filepath.Join(s.dir, server)+"\n"+own)
		testutil.Eventually(t, "the node starts", func() bool {
			_, err := os.Stat(filepath.Join(s.dir, server, "run/kvtier/kvtier.sock"))
			return err == nil
		})
	}
	onServer("gpu-1", create)

	// The README's command points out the cluster's node.
	out := onServer("gpu-1", "kvtier run --ram 64MiB --nvme 0 -- true\n")
	if !strings.Contains(out, "pass --socket /run/kvtier/kvtier.sock") {
		t.Errorf("a private run beside the cluster's node printed:\n%s", out)
	}

	for _, server := range servers {
		s.startOn(server, engine)
		onServer(server, "curl -sf --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1:8000/health\n")
	}
	hasPeerHit := regexp.MustCompile(`served .* [1-9][0-9]* from peers`).MatchString
	testutil.Eventually(t, "a hit from a peer", func() bool { return hasPeerHit(onServer("gpu-2", check)) })
}
