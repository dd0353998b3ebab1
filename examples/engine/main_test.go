package main

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/servertest"
)

const guide = "../../docs/guides/write-a-client.md"

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// startNode starts a member with an emulated device. An empty join address creates the cluster.
func startNode(t *testing.T, name, join string) *servertest.Node {
	t.Helper()
	cfg := servertest.Config(t)
	cfg.Name, cfg.Dir = name, filepath.Join(filepath.Dir(cfg.Socket), "data")
	cfg.HBMBytes, cfg.Devices = 64<<20, []string{"host:0"}
	cfg.Listen, cfg.PeerListen, cfg.GossipListen = "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"
	cfg.Bootstrap, cfg.Join = join == "", join
	return servertest.Start(t, cfg, servertest.Drivers())
}

// The example ends only once the new owner has the blocks that were appended after the migration.
func TestEnginePrintsWhatTheGuideShows(t *testing.T) {
	a := startNode(t, "a", "")
	startNode(t, "b", a.PeerAddr())

	operator, err := admin.Open(client.Config{Socket: a.Config.Socket, CallTimeout: timeout})
	if err != nil {
		t.Fatal(err)
	}
	defer operator.Close()
	testutil.Eventually(t, "a healthy cluster of two nodes", func() bool {
		health, err := operator.Health(t.Context())
		return err == nil && health.GetHealthy() && health.GetReadyNodes() == 2
	})

	var out strings.Builder
	if err := run(t.Context(), &out, a.Config.Socket, "b"); err != nil {
		t.Fatalf("%v, after this output:\n%s", err, &out)
	}
	if !strings.Contains(readFile(t, guide), "```text\n"+out.String()+"```") {
		t.Errorf("the guide does not show this output:\n%s", &out)
	}
}

// The guide's excerpts leave out the handling of errors, so their lines are compared one by one.
func TestGuideQuotesTheExample(t *testing.T) {
	source := readFile(t, "main.go")
	excerpts := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(readFile(t, guide), -1)
	if len(excerpts) == 0 {
		t.Fatal("the guide has no Go code")
	}

	for _, excerpt := range excerpts {
		for line := range strings.Lines(excerpt[1]) {
			if !strings.Contains(source, strings.TrimSpace(line)) {
				t.Errorf("main.go does not have the guide's line %q", line)
			}
		}
	}
}
