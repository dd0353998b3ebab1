package workload

import (
	"math/rand/v2"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

// testPageID returns the ID of a page in a fixed namespace.
func testPageID(block, part int) paging.PageID {
	var id paging.PageID
	id.Namespace[0] = 7
	id.Hash = TraceBlock(uint64(block))
	id.Part = part
	return id
}

func TestContentRoundTrip(t *testing.T) {
	c := Content{Seed: 3}
	for _, n := range []int{0, 1, 7, 8, 31, 32, 33, 4096, 65537} {
		page := make([]byte, n)
		c.Fill(page, testPageID(1, 0))
		if offset := c.Check(page, testPageID(1, 0)); offset != -1 {
			t.Errorf("%d-byte page: unexpected mismatch at offset %d", n, offset)
		}
	}
}

func TestContentDetectsWrongPage(t *testing.T) {
	c := Content{Seed: 3}
	page := make([]byte, 4096)
	id := testPageID(1, 0)
	c.Fill(page, id)
	other := id
	other.Namespace[31]++
	for name, wrong := range map[string]paging.PageID{
		"neighbour block": testPageID(2, 0), "other part": testPageID(1, 1), "other namespace": other,
	} {
		if c.Check(page, wrong) == -1 {
			t.Errorf("%s: mismatch not detected", name)
		}
	}

	if (Content{Seed: 4}).Check(page, id) == -1 {
		t.Error("bytes of another seed were accepted")
	}
	if c.Check(page[:4064], id) == -1 {
		t.Error("a truncated page was accepted")
	}
	if c.Check(append(page[32:4096:4096], page[:32]...), id) == -1 {
		t.Error("a shifted page was accepted")
	}
}

func TestContentDetectsBitFlips(t *testing.T) {
	c := Content{Seed: 3}
	rng := rand.New(rand.NewPCG(1, 2))
	page := make([]byte, 4099)
	c.Fill(page, testPageID(1, 0))
	for range 2000 {
		bit := rng.IntN(len(page) * 8)
		page[bit/8] ^= 1 << (bit % 8)
		offset := c.Check(page, testPageID(1, 0))
		if offset < 0 || offset > bit/8 || bit/8 >= offset+32 {
			t.Fatalf("flipped bit %d (byte %d): found at %d", bit, bit/8, offset)
		}
		page[bit/8] ^= 1 << (bit % 8)
	}
}

func BenchmarkContentCheck(b *testing.B) {
	page := make([]byte, 64<<10)
	Content{}.Fill(page, testPageID(1, 0))
	b.SetBytes(int64(len(page)))
	for b.Loop() {
		if (Content{}).Check(page, testPageID(1, 0)) != -1 {
			b.Fatal("content mismatch")
		}
	}
}

func BenchmarkContentFill(b *testing.B) {
	page := make([]byte, 64<<10)
	b.SetBytes(int64(len(page)))
	for b.Loop() {
		Content{}.Fill(page, testPageID(1, 0))
	}
}

func TestContentOfKeysAndValues(t *testing.T) {
	c := Content{Seed: 7, KV: true}
	page := make([]byte, 4096)
	id := paging.PageID{Part: 1}
	c.Fill(page, id)
	if offset := c.Check(page, id); offset != -1 {
		t.Errorf("unexpected mismatch at offset %d", offset)
	}

	id.Part = 2
	if c.Check(page, id) < 0 {
		t.Error("a different page was accepted")
	}

	for i := 0; i < len(page); i += 2 {
		if element := uint16(page[i]) | uint16(page[i+1])<<8; element&0x7f80 != 0x3f00 {
			t.Fatalf("element %d is %#x, want a bf16 magnitude in [0.5, 1)", i/2, element)
		}
	}

	page[100] ^= 1
	id.Part = 1
	if offset := c.Check(page, id); offset != 96 {
		t.Errorf("a flipped bit was found at %d, want 96", offset)
	}
}
