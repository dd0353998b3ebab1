package tiertest

import (
	"iter"

	"github.com/kvtier/kvtier/paging"
)

// WindowModel is a model that has full attention beside sliding windows or a recurrent state. All of its pages have
// 4 KiB. As in vLLM's layouts, the full-attention part is not the first.
type WindowModel struct {
	Name        string
	parts       []paging.Part
	savedBlocks int // how far back from a resume point its connector saves the window or state
}

// WindowModels has one model of each kind. Prefixes whose length is a multiple of four are usable in all.
var WindowModels = []WindowModel{
	{"windowed", []paging.Part{
		{Name: "window", BlocksPerPage: 1, LastBlocks: 4},
		{Name: "full", BlocksPerPage: 1},
	}, 5},
	{"recurrent", []paging.Part{
		{Name: "state", BlocksPerPage: 2, LastBlocks: 2},
		{Name: "full", BlocksPerPage: 2},
	}, 2},
	{"two page sizes", []paging.Part{
		{Name: "window", BlocksPerPage: 1, LastBlocks: 4},
		{Name: "full", BlocksPerPage: 2},
	}, 6},
}

// Namespace returns the model's namespace, for tenant "t".
func (m WindowModel) Namespace() *paging.Namespace {
	ns := Namespace(1)
	ns.Tenant = "t"
	ns.Layout.BlockTokens = 64
	ns.Layout.Parts = nil
	for _, p := range m.parts {
		p.PageBytes = paging.UnitBytes
		ns.Layout.Parts = append(ns.Layout.Parts, p)
	}
	return ns
}

// Write is a range of blocks that a connector writes with one call.
type Write struct {
	First, End int
	Parts      paging.PartSet
}

// Writes yields the writes of the blocks in [first, end), with windows or states only before the resume points.
func (m WindowModel) Writes(first, end int, resumePoints ...int) iter.Seq[Write] {
	partsAt := func(position int) paging.PartSet {
		for _, point := range resumePoints {
			if position < point && position >= point-m.savedBlocks {
				return paging.PartsOf(0, 1)
			}
		}
		return paging.PartsOf(1)
	}

	return func(yield func(Write) bool) {
		for start := first; start < end; {
			run := Write{First: start, End: start + 1, Parts: partsAt(start)}
			for run.End < end && partsAt(run.End) == run.Parts {
				run.End++
			}
			if !yield(run) {
				return
			}
			start = run.End
		}
	}
}
