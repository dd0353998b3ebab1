package server_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// attachEngine attaches one process, which registers a variant of the test namespace for each change.
func (n testNode) attachEngine(t *testing.T, changes ...func(*paging.Namespace)) *client.Client {
	t.Helper()
	c := n.client(t, client.Config{})
	for _, change := range changes {
		ns := testNamespace(4096, onePart)
		change(&ns)
		must(c.RegisterNamespace(t.Context(), ns))
	}
	return c
}

// splits returns the warnings about engines that share no pages.
func (n testNode) splits(t *testing.T) []string {
	t.Helper()
	status := must(n.adminClient(t).Status(t.Context()))
	return slices.DeleteFunc(status.Warnings, func(w string) bool { return !strings.Contains(w, "share no pages") })
}

func TestStatusReportsSplits(t *testing.T) {
	t.Parallel()
	type process = []func(*paging.Namespace)
	plain := func(*paging.Namespace) {}
	fp8 := func(ns *paging.Namespace) { ns.Layout.KVDType, ns.Layout.Revision = "fp8", "r" }
	named := func(name string) func(*paging.Namespace) {
		return func(ns *paging.Namespace) { ns.Layout.EngineLayout = name }
	}
	sharded := func(tp uint32, format string) func(*paging.Namespace) {
		return func(ns *paging.Namespace) { ns.Layout.TP, ns.Layout.ReshardFormat = tp, format }
	}
	rank0, rank1 := named("sglang-1.0/page_first/tp0of2/pp0of1"), named("sglang-1.0/page_first/tp1of2/pp0of1")

	for name, c := range map[string]struct {
		processes []process
		want      string
	}{
		"equal":            {[]process{{plain}, {plain}}, ""},
		"settings":         {[]process{{plain}, {fp8}}, "; kv_dtype: "},
		"byte order":       {[]process{{plain}, {named("test/v2")}}, "(engine_layout: "},
		"sizes":            {[]process{{sharded(1, "")}, {sharded(2, "")}}, "(tensor_parallel: "},
		"resharding":       {[]process{{sharded(1, "f")}, {sharded(2, "f")}}, ""},
		"salt":             {[]process{{plain}, {func(ns *paging.Namespace) { ns.Salt = []byte("s") }}}, ""},
		"other model":      {[]process{{plain}, {func(ns *paging.Namespace) { ns.Layout.Model = "n" }}}, ""},
		"one process":      {[]process{{plain, fp8}, {plain}}, ""},
		"ranks":            {[]process{{rank0, named("sglang-1.0/swa/tp0of2/pp0of1")}, {rank1}}, ""},
		"ranks in LMCache": {[]process{{named("lmcache/rank0x0/group0/a")}, {named("lmcache/rank0x1/group0/a")}}, ""},
		"ranks of two":     {[]process{{rank0}, {rank1}, {named("sglang-1.0/other/tp0of2/pp0of1")}}, "/other/"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			node := startNode(t, servertest.Config(t))
			for _, changes := range c.processes {
				node.attachEngine(t, changes...)
			}
			got := node.splits(t)
			if len(got) != min(len(c.want), 1) || !strings.Contains(strings.Join(got, ""), c.want) {
				t.Errorf("got %q, want %q", got, c.want)
			}
			if state, problems := node.Monitor().Health(); state != "ready" {
				t.Errorf("the node is %s: %q", state, problems)
			}
		})
	}
}

// Two checkpoints have one served name. Every node reports that, for as long as both are in use.
func TestSplitAcrossNodes(t *testing.T) {
	t.Parallel()
	first := startNode(t, clusterConfig(t, ""))
	nodes := []testNode{
		first, startNode(t, clusterConfig(t, first.PeerAddr())), startNode(t, clusterConfig(t, first.PeerAddr())),
	}

	var last *client.Client
	for i, path := range []string{"/models/llama", "/mnt/llama"} {
		layout := wireLayout(4096, onePart)
		layout.Model = path
		must(kvtierv1.NewPagesServiceClient(dialRaw(t, nodes[i].Config.Socket, "")).RegisterNamespace(t.Context(),
			&kvtierv1.RegisterNamespaceRequest{Layout: layout, Aliases: []string{"chat", "llama"}}))
		last = nodes[i].attachEngine(t, func(ns *paging.Namespace) { ns.Layout.Model = path })
	}
	for _, node := range nodes {
		testutil.Eventually(t, "one notice that names both paths", func() bool {
			got := node.splits(t)
			return len(got) == 1 && strings.Contains(got[0], "/models/llama") && strings.Contains(got[0], "/mnt/llama")
		})
	}

	if err := last.Close(); err != nil {
		t.Fatal(err)
	}
	for _, node := range nodes {
		testutil.Eventually(t, "the notice ends", func() bool { return len(node.splits(t)) == 0 })
	}
}
