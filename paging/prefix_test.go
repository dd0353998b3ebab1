package paging

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
)

// TestUsablePrefix runs the scripts in testdata/prefix. Each command takes one part per line:
//
//	layout              name, then every | last=N, per-page=N, ranks=N+N
//	usable [ranks=N+N]  name, then one character per block: x present, . missing
//
// A part is needed at every block, or only at the last N blocks of the prefix. per-page is the
// number of blocks that one page covers, and ranks lists the ranks that read the part.
//
// "layout" prints the granularity: every usable prefix is a multiple of that many blocks. "usable"
// prints the length of the prefix, and marks each of its pages as needed (x), not needed (.) or
// nonexistent (space).
func TestUsablePrefix(t *testing.T) {
	datadriven.Walk(t, "testdata/prefix", func(t *testing.T, path string) {
		var l *Layout
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			switch d.Cmd {
			case "layout":
				l = parseLayout(d)
				return fmt.Sprintf("parts=%d granularity=%d\n", len(l.Parts), l.prefixGranularity(l.AllParts()))
			case "usable":
				return runUsableCommand(t, d, l)
			}
			d.Fatalf(t, "unknown command")
			return ""
		})
	})
}

// parseLayout builds a layout from the input of a "layout" command.
func parseLayout(d *datadriven.TestData) *Layout {
	layout := &Layout{}
	for _, line := range strings.Split(d.Input, "\n") {
		fields := strings.Fields(line)
		part := Part{Name: fields[0], PageBytes: 4096, BlocksPerPage: 1}
		for _, attribute := range fields[1:] {
			name, value, _ := strings.Cut(attribute, "=")
			switch name {
			case "every": // the part is needed for every block, which is the default
			case "last":
				part.LastBlocks = parseUint32(value)
			case "per-page":
				part.BlocksPerPage = parseUint32(value)
			case "ranks":
				part.Ranks = parseUint32List(value)
			default:
				panic("unknown part attribute " + attribute)
			}
		}
		layout.Parts = append(layout.Parts, part)
	}
	return layout
}

// parseUint32 parses a decimal number and panics on error.
func parseUint32(s string) uint32 {
	n, err := strconv.ParseUint(s, 10, 32)
	if err != nil {
		panic(err)
	}
	return uint32(n)
}

// parseUint32List parses numbers separated by "+".
func parseUint32List(s string) (all []uint32) {
	for _, f := range strings.Split(s, "+") {
		all = append(all, parseUint32(f))
	}
	return all
}

// runUsableCommand computes the usable prefix for the input of a "usable" command, and draws the
// pages that it needs.
func runUsableCommand(t *testing.T, d *datadriven.TestData, layout *Layout) string {
	parts := layout.AllParts()
	if d.HasArg("ranks") {
		var ranks string
		d.ScanArgs(t, "ranks", &ranks)
		parts = layout.PartsOfRanks(parseUint32List(ranks))
	}

	rows := map[string]string{}
	blocks := 0
	for _, line := range strings.Split(d.Input, "\n") {
		fields := strings.Fields(line)
		if len(fields) > 1 {
			rows[fields[0]] = fields[1]
			blocks = max(blocks, len(fields[1]))
		}
	}

	blocksExamined := 0
	got := layout.UsablePrefix(0, blocks, parts, func(block int) PartSet {
		blocksExamined = block + 1
		var set PartSet
		for i := range layout.Parts {
			if row := rows[layout.Parts[i].Name]; block < len(row) && row[block] == 'x' {
				set = set.With(i)
			}
		}
		return set
	})

	var out strings.Builder
	fmt.Fprintf(&out, "%d of %d blocks usable, examined %d\n", got, blocks, blocksExamined)
	for i := range layout.Parts {
		if !parts.Has(i) {
			continue
		}

		var row strings.Builder
		for block := range got {
			switch {
			case !layout.PagesAt(block, parts).Has(i):
				row.WriteByte(' ')
			case layout.NeededParts(got, block, parts).Has(i):
				row.WriteByte('x')
			default:
				row.WriteByte('.')
			}
		}
		out.WriteString(strings.TrimRight(fmt.Sprintf("%-8s %s", layout.Parts[i].Name, row.String()), " ") + "\n")
	}
	return out.String()
}

// naiveNeeded is the reference implementation: a page is needed if it covers a block in the part's
// window.
func naiveNeeded(p *Part, usable, block int) bool {
	blocksPerPage := int(p.BlocksPerPage)
	if block >= usable || (block+1)%blocksPerPage != 0 {
		return false
	}
	for b := block - blocksPerPage + 1; b <= block; b++ {
		if p.LastBlocks == 0 || b >= usable-int(p.LastBlocks) {
			return true
		}
	}
	return false
}

// naiveUsable is the reference implementation of UsablePrefix: it tries every length from n down.
// have[b] holds the stored parts of block b.
func naiveUsable(l *Layout, n int, parts PartSet, have []PartSet) int {
	for usable := n; usable > 0; usable-- {
		ok := !parts.IsEmpty()
		for i := range l.Parts {
			if !parts.Has(i) {
				continue
			}
			if usable%int(l.Parts[i].BlocksPerPage) != 0 {
				ok = false
			}
			for b := 0; b < usable && ok; b++ {
				ok = !naiveNeeded(&l.Parts[i], usable, b) || have[b].Has(i)
			}
		}

		if ok {
			return usable
		}
	}
	return 0
}

func TestUsablePrefixAgainstDefinition(t *testing.T) {
	for _, seed := range seeds(t, 3000) {
		rng := rand.New(rand.NewPCG(seed, 7))
		layout := &Layout{}
		for range 1 + rng.IntN(4) {
			layout.Parts = append(layout.Parts, Part{
				BlocksPerPage: []uint32{1, 1, 1, 2, 3, 4}[rng.IntN(6)],
				LastBlocks:    []uint32{0, 0, 1, 2, 5, 100}[rng.IntN(6)],
			})
		}

		// Each page is present with probability 15/16, and the blocks before first are complete.
		parts := PartMask(rng.Uint64()).Intersect(layout.AllParts())
		blocks := rng.IntN(40)
		first := max(0, rng.IntN(2*blocks+1)-blocks) // 0 in about half of the cases
		have := make([]PartSet, blocks)
		for block := range have {
			have[block] = PartMask(rng.Uint64() | rng.Uint64() | rng.Uint64() | rng.Uint64())
			if block < first {
				have[block] = layout.AllParts()
			}
		}

		presentParts := func(block int) PartSet { return have[first+block] }
		got := first + layout.UsablePrefix(first, blocks-first, parts, presentParts)
		if want := max(first, naiveUsable(layout, blocks, parts, have)); got != want {
			t.Fatalf("seed %d: %d usable, want %d: parts %v of %+v, first %d, have %v",
				seed, got, want, parts, layout.Parts, first, have)
		}

		// NeededParts must agree with the reference implementation for every page.
		for block := range blocks {
			for i := range layout.Parts {
				want := parts.Has(i) && naiveNeeded(&layout.Parts[i], got, block)
				if layout.NeededParts(got, block, parts).Has(i) != want {
					t.Fatalf("seed %d: part %+v at block %d of %d: needed %v, want %v",
						seed, layout.Parts[i], block, got, !want, want)
				}
			}
		}

		if !layout.NeededParts(got, -1, parts).IsEmpty() || !layout.NeededParts(got, got, parts).IsEmpty() {
			t.Fatalf("seed %d: pages outside of the prefix are needed", seed)
		}
	}
}

func TestUsablePrefixAllocatesNothing(t *testing.T) {
	for name, l := range prefixLayouts() {
		have := make([]PartSet, 4096)
		for i := range have {
			have[i] = AllParts(MaxParts)
		}
		got := 0
		allocs := testing.AllocsPerRun(10, func() {
			got = l.UsablePrefix(0, len(have), l.AllParts(), func(b int) PartSet { return have[b] })
		})
		if allocs != 0 || got != len(have) {
			t.Errorf("%s: got %v allocations and %d usable blocks, want 0 and all", name, allocs, got)
		}
	}
}

// prefixLayouts returns representative layouts by name.
func prefixLayouts() map[string]*Layout {
	shards := make([]Part, 8)
	for i := range shards {
		shards[i] = Part{BlocksPerPage: 1, Ranks: []uint32{uint32(i)}}
	}
	return map[string]*Layout{
		"full": {Parts: []Part{{BlocksPerPage: 1}}},
		"hybrid": {
			Parts: []Part{{BlocksPerPage: 1}, {BlocksPerPage: 1, LastBlocks: 128}, {BlocksPerPage: 4, LastBlocks: 1}},
		},
		"tp8": {Parts: shards},
	}
}

func BenchmarkUsablePrefix(b *testing.B) {
	for name, l := range prefixLayouts() {
		for _, n := range []int{64, 4096, 65536} {
			b.Run(fmt.Sprintf("%s/%d", name, n), func(b *testing.B) {
				have := make([]PartSet, n)
				for i := range have {
					have[i] = AllParts(MaxParts)
				}
				b.ReportAllocs()
				for b.Loop() {
					if got := l.UsablePrefix(0, n, l.AllParts(), func(i int) PartSet { return have[i] }); got != n {
						b.Fatal(got)
					}
				}
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(n), "ns/block")
			})
		}
	}
}
