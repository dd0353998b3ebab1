package server_test

import (
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func windowNamespace(model tiertest.WindowModel) paging.Namespace {
	spec := testNamespace(4096, onePart)
	spec.Layout.HashAlgorithm = paging.HashVLLMSHA256
	spec.Layout.Parts = model.Namespace().Layout.Parts
	return spec
}

// writeWindows stores a chain with windows or states only before the resume points.
func writeWindows(
	t *testing.T,
	c *client.Client,
	model tiertest.WindowModel,
	hashes []paging.BlockHash,
	resumePoints ...int,
) paging.NamespaceID {
	ns := must(c.RegisterNamespace(t.Context(), windowNamespace(model)))
	for run := range model.Writes(0, len(hashes), resumePoints...) {
		writeRequest(t, c, client.ReserveRequest{
			Namespace: ns, Hashes: hashes[run.First:run.End], FirstBlock: run.First, Parts: run.Parts,
			Parent: paging.ParentOf(paging.BlockHash{}, hashes, run.First),
		})
	}
	return ns
}

func TestQueryAndExplainNeedTheWindow(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.Dir, cfg.NVMeBytes = t.TempDir(), 64<<20
	cfg.HTTPListen = "127.0.0.1:0"
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})

	for i, model := range tiertest.WindowModels {
		spec := windowNamespace(model)
		tokens := make([]uint32, 40*16)
		tokens[0] = uint32(i)
		hashes := must(paging.HashTokens(&spec.Layout, tokens, ""))
		ns := writeWindows(t, c, model, hashes, 12, 32)

		// RAM keeps the first 20 blocks, but its last window ends after 12.
		must(c.Demote(t.Context(), ns, hashes[20:], client.TierRAM))
		testutil.Eventually(t, model.Name+" reports only usable prefixes", func() bool {
			_, reply := n.post(t, "/query", map[string]any{"model": "m", "token_ids": tokens}, noToken)
			return strings.Contains(reply, `"longest_matched":512,"GPU":0,"CPU":192,"DISK":512`)
		})

		explanation := must(n.adminClient(t).Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: hashes}))
		for position, b := range explanation.GetBlocks() {
			verdict := b.GetVerdict()
			isHit := verdict == kvtierv1.Verdict_VERDICT_HIT_HERE || verdict == kvtierv1.Verdict_VERDICT_HIT_DISK
			if isHit != (position < 32) {
				t.Errorf("%s: block %d: %s", model.Name, position, b.GetText())
			}
		}
	}
}

func testStoreRestoresWindows(t *testing.T, s *testStore) {
	hashes := blockHashes(0, 2*paging.RunBlocks)
	resumePoints := []int{40, len(hashes)}
	n := s.start(t, nil)
	maxPacks := 0
	for _, model := range tiertest.WindowModels {
		ns := writeWindows(t, n.c, model, hashes, resumePoints...)
		must(n.c.Retain(t.Context(), ns, hashes, client.Retention{Priority: 1}))

		layout := windowNamespace(model).Layout
		testutil.Eventually(t, "both prefixes are stored", func() bool {
			parts := make([]paging.PartSet, len(hashes))
			n.Monitor().ObjectStore.Locate(ns, hashes, parts)
			usable := func(blocks int) bool {
				return layout.UsablePrefix(
					0,
					blocks,
					layout.AllParts(),
					func(i int) paging.PartSet { return parts[i] },
				) == blocks
			}
			return usable(resumePoints[0]) && usable(resumePoints[1])
		})

		// A pack has consecutive blocks with equal parts. So each window adds two, but a page that spans
		// several blocks has a pack of its own. An upload that begins during Retain may cut one more.
		if step := layout.ChainStep(); step == 1 {
			maxPacks += len(hashes)/paging.RunBlocks + 2*len(resumePoints) + 1
		} else {
			maxPacks += len(hashes)/step + 3*len(resumePoints)
		}
		if packs := len(s.packs(t)); packs > maxPacks {
			t.Errorf("%d packs after the model %q, want at most %d", packs, model.Name, maxPacks)
		}
	}
	n.stop(t)

	n = s.start(t, inEpoch(2))
	for _, model := range tiertest.WindowModels {
		spec := windowNamespace(model)
		ns := must(n.c.RegisterNamespace(t.Context(), spec))
		for _, blocks := range resumePoints {
			l := must(
				n.c.Fetch(
					t.Context(),
					client.FetchRequest{Namespace: ns, Hashes: hashes[:blocks], Timeout: time.Minute},
				),
			)
			if l.Rows != blocks {
				t.Fatalf("%s: %d of %d blocks hit", model.Name, l.Rows, blocks)
			}
			checkNeededPages(t, l, &spec.Layout, hashes[:blocks])
		}
	}
}
