package cluster

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func TestOfferKeepsItsKind(t *testing.T) {
	idleFor := func(first, second time.Duration) []tier.OfferedBlock {
		return []tier.OfferedBlock{{Idle: first}, {Idle: second}}
	}
	fresh, monthOld := idleFor(0, 0), idleFor(otherRankIdle, otherRankIdle)

	for name, sent := range map[string]tier.Offer{
		"duplicate":                   {Kind: tier.OfferDuplicate, Horizon: time.Second, Blocks: fresh},
		"duplicate without a horizon": {Kind: tier.OfferDuplicate, Blocks: idleFor(0, time.Second)},
		"month-old duplicate":         {Kind: tier.OfferDuplicate, Horizon: time.Second, Blocks: monthOld},
		"spill":                       {Kind: tier.OfferSpill, Blocks: fresh},
		"month-old drain":             {Kind: tier.OfferDrain, Blocks: monthOld},
		"save":                        {Kind: tier.OfferSave, Blocks: fresh},
		"save by another TP rank":     {Kind: tier.OfferSave, Blocks: fresh, IsOtherRank: true},
	} {
		sent.Namespace = tiertest.Namespace(1)
		sent.Parts = sent.Namespace.Layout.AllParts()
		req := encodeOffer(&sent)
		got, err := decodeOffer(decodeOfferKind(req), sent.Namespace, req)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if got.Kind != sent.Kind || got.IsOtherRank != sent.IsOtherRank || got.Blocks[1].Idle != sent.Blocks[1].Idle {
			t.Errorf("%s: got %+v, want %+v", name, got, sent)
		}
	}
}
