package server_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// shardedNamespace returns a namespace with a part for each of tp ranks. Without an obstacle, it is a
// sibling of those of the other sizes.
func shardedNamespace(tp int, obstacle string) paging.Namespace {
	ns := testNamespace(uint64(16384/tp), tp)
	ns.Layout.TP, ns.Layout.HashAlgorithm, ns.Layout.ReshardObstacle = uint32(tp), paging.HashVLLMSHA256, obstacle
	if obstacle == "" {
		ns.Layout.ReshardFormat = "heads"
	}
	return ns
}

// Engines of two sizes take turns in one session. Queries, explanations and migrations cover the
// blocks of both.
func TestChainSpreadOverSiblings(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.Name, cfg.HTTPListen = "first", "127.0.0.1:0"
	first := startNode(t, cfg)
	second := startNamedNode(t, "second", first.PeerAddr())
	adminClient := first.adminClient(t)
	awaitHealthy(t, adminClient, 2)

	engine := first.client(t, client.Config{Engine: "test"})
	layout := shardedNamespace(1, "").Layout
	tokens := slices.Repeat([]uint32{7}, 9*16)
	hashes := must(paging.HashTokens(&layout, tokens, ""))

	var namespaces []paging.NamespaceID
	for turn, tp := range []int{2, 1, 2} {
		ns := must(engine.RegisterNamespace(t.Context(), shardedNamespace(tp, "")))
		namespaces = append(namespaces, ns)
		write(t, engine, ns, hashes[3*turn:3*turn+3])

		session := must(engine.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns}))
		appendAll(t, session, hashes[:3*turn+3])
		session.Close()
	}

	_, reply := first.post(t, "/query", map[string]any{"model": "m", "token_ids": tokens}, noToken)
	if got := longestMatch(t, reply, "default", "first"); got != uint64(len(tokens)) {
		t.Errorf("query matched %d of %d tokens", got, len(tokens))
	}

	explanation := must(
		adminClient.Explain(t.Context(), admin.ExplainRequest{Namespace: namespaces[1], Tokens: tokens}),
	)
	if explanation.UsableBlocks != 9 || !strings.Contains(explanation.Blocks[0].Text, "tensor-parallel size 2") ||
		strings.Contains(explanation.Blocks[3].Text, "resharded") {
		t.Errorf("got %v, want 9 usable blocks, of which the first is resharded", explanation)
	}

	// A layout that cannot be resharded stays separate, and explain gives its reason.
	separate := must(engine.RegisterNamespace(t.Context(), shardedNamespace(4, "the model is a hybrid")))
	explanation = must(adminClient.Explain(t.Context(), admin.ExplainRequest{Namespace: separate, Tokens: tokens}))
	if explanation.UsableBlocks != 0 || !strings.Contains(explanation.Blocks[0].Text, "the model is a hybrid") {
		t.Errorf("got %v, want no usable block and the obstacle", explanation)
	}

	testutil.Eventually(t, "the directory has both siblings", func() bool {
		list, err := second.adminClient(
			t,
		).Explain(
			t.Context(),
			admin.ExplainRequest{Namespace: namespaces[0], Tokens: tokens},
		)
		return err == nil && list.UsableBlocks == 9
	})
	migration, err := adminClient.MigrateSession(
		t.Context(),
		client.MigrateRequest{Session: "s", To: "second"},
		func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {},
	)
	if err != nil || migration.GetState() != "done" {
		t.Fatalf("MigrateSession = %v, %v", migration, err)
	}
	for turn, ns := range namespaces {
		held, _, err := second.Hierarchy().StoredParts(ns, hashes[3*turn:3*turn+3], paging.PartSet{})
		if err != nil || slices.ContainsFunc(held, paging.PartSet.IsEmpty) {
			t.Errorf("turn %d: the target has %v, %v; want all blocks", turn, held, err)
		}
	}
}

// Of two engines on one node, only the one that can load a prefix is credited with it.
func TestQueryCreditsOnlyEnginesThatCanLoad(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen = "127.0.0.1:0"
	node := startNode(t, cfg)

	writer, stored := node.client(t, client.Config{Engine: "test"}), shardedNamespace(2, "")
	tokens := slices.Repeat([]uint32{7}, 32)
	hashes := must(paging.HashTokens(&stored.Layout, tokens, ""))
	write(t, writer, must(writer.RegisterNamespace(t.Context(), stored)), hashes)

	pages := kvtierv1.NewPagesServiceClient(dialRaw(t, node.Config.Socket, noToken))
	for name, format := range map[string]string{"sibling": "heads", "separate": ""} {
		instance := &kvtierv1.EngineInstance{Id: name, Model: "m", Url: "http://" + name}
		engine := node.attachRaw(t, noToken, &kvtierv1.Hello{Instance: instance})
		layout := wireLayout(16384, onePart)
		layout.HashAlgorithm, layout.ReshardFormat = paging.HashVLLMSHA256, format
		request := &kvtierv1.RegisterNamespaceRequest{Layout: layout, Attachment: engine.id}
		must(pages.RegisterNamespace(t.Context(), request))
	}

	_, reply := node.post(t, "/query", map[string]any{"model": "m", "token_ids": tokens}, noToken)
	if longestMatch(t, reply, "default", "sibling") != 32 || longestMatch(t, reply, "default", "separate") != 0 {
		t.Errorf("got %s, want 32 tokens for the sibling and none for the separate engine", reply)
	}
}
