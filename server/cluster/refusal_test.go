package cluster_test

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/tier"
)

func TestRefusalIsNotABadLayout(t *testing.T) {
	t.Parallel()
	withOfferPair(t, func(t *testing.T, p offerPair) {
		setLimits(tier.Quota{RAMOnly: true}, p.from)
		writePrompts(0, 1, p.from)
		results := map[string]error{
			"copy to a laxer peer":     p.from.copyPrompt(0, p.to),
			"drain of oversized pages": p.drain(p.oversizedNamespace(), chain(0, 0, 1)),
		}

		for name, ns := range map[string]*paging.Namespace{
			"oversized pages": p.oversizedNamespace(), "too many namespaces": p.useUpNamespaces(),
		} {
			blocks := []cluster.Block{{Namespace: ns, Hash: chain(0, 0, 1)[0], Parts: paging.PartsOf(0)}}
			options := cluster.CopyOptions{To: p.to.ID}
			missing := make([]paging.PartSet, 1)
			results["query with "+name] = p.from.Cluster.MissingParts(t.Context(), p.to.ID, ns, blocks, missing)
			results["copy with "+name] = p.from.Cluster.Copy(t.Context(), blocks, options)
		}

		for name, err := range results {
			if !errors.Is(err, paging.ErrRefused) || errors.Is(err, paging.ErrBadLayout) {
				t.Errorf("%s: got %v, want only ErrRefused", name, err)
			}
		}
	})
}
