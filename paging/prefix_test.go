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
	l := &Layout{}
	for _, line := range strings.Split(d.Input, "\n") {
		fields := strings.Fields(line)
		p := Part{Name: fields[0], PageBytes: 4096, BlocksPerPage: 1}
		for _, f := range fields[1:] {
			name, value, _ := strings.Cut(f, "=")
			switch name {
			case "every": // the part is needed for every block, which is the default
			case "last":
				p.LastBlocks = parseUint32(value)
			case "per-page":
				p.BlocksPerPage = parseUint32(value)
			case "ranks":
				p.Ranks = parseUint32List(value)
			default:
				panic("unknown part attribute " + f)
			}
		}
		l.Parts = append(l.Parts, p)
	}
	return l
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
func runUsableCommand(t *testing.T, d *datadriven.TestData, l *Layout) string {
	parts := l.AllParts()
	if d.HasArg("ranks") {
		var s string
		d.ScanArgs(t, "ranks", &s)
		parts = l.PartsOfRanks(parseUint32List(s))
	}

	rows := map[string]string{}
	n := 0
	for _, line := range strings.Split(d.Input, "\n") {
		fields := strings.Fields(line)
		if len(fields) > 1 {
			rows[fields[0]] = fields[1]
			n = max(n, len(fields[1]))
		}
	}

	blocksExamined := 0
	got := l.UsablePrefix(0, n, parts, func(block int) PartSet {
		blocksExamined = block + 1
		var set PartSet
		for i := range l.Parts {
			if row := rows[l.Parts[i].Name]; block < len(row) && row[block] == 'x' {
				set = set.With(i)
			}
		}
		return set
	})

	var b strings.Builder
	fmt.Fprintf(&b, "%d of %d blocks usable, examined %d\n", got, n, blocksExamined)
	for i := range l.Parts {
		if !parts.Has(i) {
			continue
		}

		var row strings.Builder
		for block := range got {
			switch {
			case !l.PagesAt(block, parts).Has(i):
				row.WriteByte(' ')
			case l.NeededParts(got, block, parts).Has(i):
				row.WriteByte('x')
			default:
				row.WriteByte('.')
			}
		}
		b.WriteString(strings.TrimRight(fmt.Sprintf("%-8s %s", l.Parts[i].Name, row.String()), " ") + "\n")
	}
	return b.String()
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
		r := rand.New(rand.NewPCG(seed, 7))
		l := &Layout{}
		for range 1 + r.IntN(4) {
			l.Parts = append(l.Parts, Part{
				BlocksPerPage: []uint32{1, 1, 1, 2, 3, 4}[r.IntN(6)],
				LastBlocks:    []uint32{0, 0, 1, 2, 5, 100}[r.IntN(6)],
			})
		}

		// Each page is present with probability 15/16, and the blocks before first are complete.
		parts := PartMask(r.Uint64()).Intersect(l.AllParts())
		n := r.IntN(40)
		first := max(0, r.IntN(2*n+1)-n)
		have := make([]PartSet, n)
		for b := range have {
			have[b] = PartMask(r.Uint64() | r.Uint64() | r.Uint64() | r.Uint64())
			if b < first {
				have[b] = l.AllParts()
			}
		}

		got := first + l.UsablePrefix(first, n-first, parts, func(b int) PartSet { return have[first+b] })
		if want := max(first, naiveUsable(l, n, parts, have)); got != want {
			t.Fatalf("seed %d: %d usable, want %d: parts %v of %+v, first %d, have %v",
				seed, got, want, parts, l.Parts, first, have)
		}

		// NeededParts must agree with the reference implementation for every page.
		for b := range n {
			for i := range l.Parts {
				want := parts.Has(i) && naiveNeeded(&l.Parts[i], got, b)
				if l.NeededParts(got, b, parts).Has(i) != want {
					t.Fatalf("seed %d: part %+v at block %d of %d: needed %v, want %v",
						seed, l.Parts[i], b, got, !want, want)
				}
			}
		}

		if !l.NeededParts(got, -1, parts).IsEmpty() || !l.NeededParts(got, got, parts).IsEmpty() {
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
