package paging

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// fullNamespace returns a valid namespace with every field set.
func fullNamespace() *Namespace {
	return &Namespace{
		Layout: Layout{
			Model: "meta/Llama-3", Revision: "r1", DType: "bfloat16", KVDType: "fp8_e4m3", Attention: "gqa",
			Layers: 32, KVHeads: 8, HeadDim: 128, EngineLayout: "vllm/LBNHC", EngineEpoch: 3, TP: 2, PP: 1, CP: 1,
			ISA: "amx", HashAlgorithm: HashVLLMSHA256, HashSeed: "0", BlockTokens: 16,
			HashLookahead: 1, ReshardFormat: "heads", ReshardObstacle: "none",
			Parts: []Part{
				{Name: "kv.0", PageBytes: 65536, BlocksPerPage: 1, Ranks: []uint32{0}},
				{Name: "kv.1", PageBytes: 65536, BlocksPerPage: 1, Ranks: []uint32{1}},
				{Name: "state", PageBytes: 1 << 20, BlocksPerPage: 4, LastBlocks: 4},
			},
		},
		Tenant: "acme",
		Salt:   []byte("salt"),
	}
}

// minimalNamespace returns a valid namespace whose optional fields are empty.
func minimalNamespace() *Namespace {
	return &Namespace{
		Layout: Layout{
			Model: "m", KVDType: "float16", Attention: "mla", Layers: 1, EngineLayout: "x", TP: 1, PP: 1, CP: 1,
			HashAlgorithm: HashSGLang, BlockTokens: 64, Parts: []Part{{Name: "kv", PageBytes: 1, BlocksPerPage: 1}},
		},
		Tenant: "default",
	}
}

// Every field must affect the namespace ID, the encoding and DiffLayouts. Fields are found by
// reflection, so that a new field that the encoder omits fails here.
func TestEveryFieldIsHashed(t *testing.T) {
	want := fullNamespace().ID()
	seen := map[NamespaceID]string{want: "nothing"}
	paths := fieldPaths(reflect.ValueOf(fullNamespace()).Elem(), "")
	for _, path := range paths {
		changed := fullNamespace()
		root := reflect.ValueOf(changed).Elem()
		mutateField(t, fieldByPath(root, path), path)
		id := changed.ID()
		if other, dup := seen[id]; dup {
			t.Errorf("changing %s and changing %s give the same id", path, other)
		}

		seen[id] = path
		decoded, err := DecodeNamespace(EncodeNamespace(changed))
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(changed, decoded); diff != "" {
			t.Errorf("a change of %s is not decoded (-want +got):\n%s", path, diff)
		}

		inLayout := strings.HasPrefix(path, "Layout.")
		if diff := DiffLayouts(&fullNamespace().Layout, &changed.Layout); (diff != "") != inLayout {
			t.Errorf("DiffLayouts reports a change of %s as %q", path, diff)
		}
	}

	const layoutFields, partFields, namespaceFields = 17, 5, 2
	if len(paths) < layoutFields+partFields+namespaceFields {
		t.Errorf("only %d fields found: %q", len(paths), paths)
	}
}

// fieldPaths lists the fields below a struct: leaves, lists, and the fields of
// the first element of a list.
func fieldPaths(v reflect.Value, prefix string) []string {
	var paths []string
	for i := range v.NumField() {
		f := v.Field(i)
		path := prefix + v.Type().Field(i).Name
		switch {
		case f.Kind() == reflect.Struct:
			paths = append(paths, fieldPaths(f, path+".")...)
		case f.Kind() == reflect.Slice && f.Type().Elem().Kind() == reflect.Struct:
			paths = append(paths, path)
			paths = append(paths, fieldPaths(f.Index(0), path+".0.")...)
		default:
			paths = append(paths, path)
		}
	}
	return paths
}

// fieldByPath returns the field of v at a dotted path from fieldPaths.
func fieldByPath(v reflect.Value, path string) reflect.Value {
	for _, name := range strings.Split(path, ".") {
		if v.Kind() == reflect.Slice {
			v = v.Index(0)
			continue
		}
		v = v.FieldByName(name)
	}
	return v
}

// mutateField gives v a different value. path names it in the failure message.
func mutateField(t *testing.T, v reflect.Value, path string) {
	t.Helper()
	switch v.Kind() {
	case reflect.String:
		v.SetString(v.String() + "x")
	case reflect.Uint32, reflect.Uint64:
		v.SetUint(v.Uint() + 1)
	case reflect.Slice:
		v.Set(reflect.AppendSlice(v.Slice(0, v.Len()), v.Slice(0, 1)))
	default:
		t.Fatalf("%s has kind %s, which this test cannot change yet", path, v.Kind())
	}
}

// Namespaces whose fields concatenate to the same bytes must still differ.
func TestFieldBoundariesAreHashed(t *testing.T) {
	a, b := fullNamespace(), fullNamespace()
	a.Layout.Model = "ab"
	a.Layout.Revision = "c"
	b.Layout.Model = "a"
	b.Layout.Revision = "bc"
	if a.ID() == b.ID() {
		t.Error("the boundary between model and revision is not hashed")
	}

	a = fullNamespace()
	b = fullNamespace()
	a.Layout.Parts[0].Ranks, a.Layout.Parts[1].Ranks = []uint32{0, 1}, nil
	b.Layout.Parts[0].Ranks, b.Layout.Parts[1].Ranks = []uint32{0}, []uint32{1}
	if a.ID() == b.ID() {
		t.Error("the boundary between rank lists is not hashed")
	}
}

// namespaceVectors is the contents of testdata/namespace_vectors.json.
type namespaceVectors struct {
	About   string            `json:"about"`
	Vectors []namespaceVector `json:"vectors"`
	Names   []nameVector      `json:"names"`
}

// nameVector pairs an engine's hash with the block hash derived from it.
type nameVector struct {
	EngineHash string `json:"engine_hash"`
	Block      string `json:"block_name"`
}

// namespaceVector holds a namespace's expected encoding and ID, and the storage key of one of its
// pages.
type namespaceVector struct {
	Name      string    `json:"name"`
	Namespace Namespace `json:"namespace"`
	Encoded   string    `json:"encoded_hex"`
	ID        string    `json:"id"`
	Block     string    `json:"block_name"`
	Part      int       `json:"part"`
	Key       string    `json:"storage_key"`
}

func TestNamespaceGolden(t *testing.T) {
	const path = "testdata/namespace_vectors.json"
	got := namespaceVectors{
		About: "Namespace ids and storage keys. encoded_hex is the canonical encoding; id is BLAKE3-256(\"kvtier namespace\" then encoding), with its last 4 bytes replaced by the first 4 of BLAKE3-256(\"kvtier tenant id\" then tenant); storage_key is BLAKE3-256(\"kvtier page key.\" then id, block name, part as 32 bits little-endian). A block name is the engine's hash if that has 32 bytes, else BLAKE3-256(length as 32 bits little-endian, then hash).",
	}

	for _, n := range []int{16, 31, 32, 33, 64} {
		blockHash, err := FromEngineHash(patternBytes(n))
		if err != nil {
			t.Fatal(err)
		}
		got.Names = append(got.Names, nameVector{hex.EncodeToString(patternBytes(n)), blockHash.String()})
	}

	window := minimalNamespace()
	window.Layout.Attention = "window"
	window.Layout.Parts[0].LastBlocks = 128
	for i, n := range []*Namespace{fullNamespace(), minimalNamespace(), window} {
		hash := BlockHash{0: byte(i), 31: 0xff}
		id := n.ID()
		got.Vectors = append(got.Vectors, namespaceVector{
			Name: []string{"every field", "only what is needed", "sliding window"}[i], Namespace: *n,
			Encoded: hex.EncodeToString(EncodeNamespace(n)), ID: id.String(),
			Block: hash.String(), Part: i, Key: StorageKey(id, hash, i).String(),
		})
	}

	if *update {
		writeGolden(t, path, got)
	}

	var want namespaceVectors
	readGolden(t, path, &want)
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("ids changed: stored pages would be lost (-want +got):\n%s", diff)
	}
}

func TestStorageKeysDiffer(t *testing.T) {
	ns := fullNamespace().ID()
	hash := BlockHash{1}
	seen := map[Key]bool{}
	for part := range MaxParts {
		seen[StorageKey(ns, hash, part)] = true
	}

	seen[StorageKey(minimalNamespace().ID(), hash, 0)] = true
	seen[StorageKey(ns, BlockHash{2}, 0)] = true
	if len(seen) != MaxParts+2 {
		t.Errorf("got %d distinct keys, want %d", len(seen), MaxParts+2)
	}
	if got := testing.AllocsPerRun(100, func() { StorageKey(ns, hash, 3) }); got != 0 {
		t.Errorf("%v allocations, want 0", got)
	}
}

func TestFromEngineHash(t *testing.T) {
	h := patternBytes(65)
	seen := map[BlockHash]int{}
	for n := range 66 {
		hash, err := FromEngineHash(h[:n])
		validLength := n >= 16 && n <= 64
		if validLength != (err == nil) || (!validLength && !errors.Is(err, ErrInvalid)) {
			t.Errorf("FromEngineHash of %d bytes: got error %v, want ErrInvalid only outside 16 to 64", n, err)
		}
		if n == 32 && hash != BlockHash(h[:32]) {
			t.Error("a 32-byte hash was modified")
		}
		if err == nil {
			seen[hash]++
		}
	}

	if len(seen) != 49 {
		t.Errorf("got %d distinct block hashes, want 49", len(seen))
	}

	// Zero padding must change the result.
	a, _ := FromEngineHash(make([]byte, 16))
	b, _ := FromEngineHash(make([]byte, 17))
	if a == b {
		t.Error("the length is not hashed")
	}
}

func TestValidate(t *testing.T) {
	long := strings.Repeat("x", MaxNameBytes+1)
	for _, c := range []struct {
		mutate func(*Layout)
		field  string // expected in the error; empty if valid
	}{
		{func(*Layout) {}, ""},
		{func(l *Layout) {
			l.Revision = ""
			l.DType = ""
			l.ISA = ""
			l.HashSeed = ""
		}, ""},
		{func(l *Layout) { l.Model = "" }, "model"},
		{func(l *Layout) { l.Model = long }, "model"},
		{func(l *Layout) { l.Model = "\xff" }, "model"},
		{func(l *Layout) { l.Revision = long }, "revision"},
		{func(l *Layout) { l.KVDType = "" }, "kv_dtype"},
		{func(l *Layout) { l.Attention = "" }, "attention"},
		{func(l *Layout) { l.Attention = "GQA" }, "attention"},
		{func(l *Layout) { l.Layers = 0 }, "layers"},
		{func(l *Layout) {
			l.KVHeads = 0
			l.HeadDim = 0
		}, ""},
		{func(l *Layout) { l.EngineLayout = "" }, "engine_layout"},
		{func(l *Layout) { l.TP = 0 }, "tensor_parallel"},
		{func(l *Layout) { l.PP = 0 }, "pipeline_parallel"},
		{func(l *Layout) { l.CP = 0 }, "context_parallel"},
		{func(l *Layout) {
			l.TP = 1 << 31
			l.PP = 1 << 31
			l.CP = 1 << 31
		}, "tensor_parallel"},
		{func(l *Layout) { l.HashAlgorithm = "" }, "hash_algorithm"},
		{func(l *Layout) { l.BlockTokens = 0 }, "block_tokens"},
		{func(l *Layout) { l.BlockTokens = MaxBlockTokens }, ""},
		{func(l *Layout) { l.BlockTokens = MaxBlockTokens + 1 }, "block_tokens"},
		{func(l *Layout) { l.Parts = nil }, "parts"},
		{func(l *Layout) { l.Parts = manyParts(MaxParts) }, ""},
		{func(l *Layout) { l.Parts = manyParts(MaxParts + 1) }, "257 parts"},
		{func(l *Layout) { l.Parts[1].Name = "" }, "parts[1].name"},
		{func(l *Layout) { l.Parts[2].Name = "kv.0" }, "parts[2].name"},
		{func(l *Layout) { l.Parts[0].PageBytes = 0 }, "parts[0].page_bytes"},
		{func(l *Layout) { l.Parts[0].PageBytes = MaxPageBytes }, ""},
		{func(l *Layout) { l.Parts[0].PageBytes = MaxPageBytes + 1 }, "parts[0].page_bytes"},
		{func(l *Layout) { l.Parts[0].PageBytes = 1 << 40 }, "parts[0].page_bytes"},
		{func(l *Layout) { l.Parts[2].BlocksPerPage = 0 }, "parts[2].blocks_per_page"},
		{func(l *Layout) { l.Parts[2].BlocksPerPage = 1 << 17 }, "blocks_per_page"},
		{func(l *Layout) { l.Parts[0].BlocksPerPage, l.Parts[1].BlocksPerPage = 257, 256 }, "blocks_per_page"},
		{func(l *Layout) { l.Parts[0].Ranks = []uint32{2} }, "parts[0].ranks"},
		{func(l *Layout) { l.Parts[0].Ranks = []uint32{1, 0} }, "parts[0].ranks"},
		{func(l *Layout) { l.Parts[0].Ranks = []uint32{1, 1} }, "parts[0].ranks"},
	} {
		l := &fullNamespace().Layout
		c.mutate(l)
		err := l.Validate()
		if c.field == "" && err != nil {
			t.Errorf("valid layout %+v was rejected: %v", l, err)
		}
		if c.field != "" && (!errors.Is(err, ErrBadLayout) || !strings.Contains(err.Error(), c.field)) {
			t.Errorf("error %v, want ErrBadLayout naming %s", err, c.field)
		}
	}

	// An invalid tenant or salt is ErrInvalid, whereas an invalid layout is ErrBadLayout.
	for _, mutate := range []func(*Namespace){
		func(n *Namespace) { n.Tenant = "" },
		func(n *Namespace) { n.Tenant = strings.Repeat("x", MaxTenantBytes+1) },
		func(n *Namespace) { n.Tenant = "\xff" },
		func(n *Namespace) { n.Salt = make([]byte, MaxSaltBytes+1) },
	} {
		n := fullNamespace()
		mutate(n)
		if err := n.Validate(); !errors.Is(err, ErrInvalid) {
			t.Errorf("error %v, want ErrInvalid", err)
		}
	}

	n := minimalNamespace()
	n.Layout.Model = ""
	if err := n.Validate(); !errors.Is(err, ErrBadLayout) {
		t.Errorf("error %v, want ErrBadLayout", err)
	}
}

// manyParts returns n valid parts with distinct names.
func manyParts(n int) []Part {
	parts := make([]Part, n)
	for i := range parts {
		parts[i] = Part{Name: fmt.Sprint(i), PageBytes: 4096, BlocksPerPage: 1}
	}
	return parts
}

func TestDiffLayouts(t *testing.T) {
	base := &fullNamespace().Layout
	changed := &fullNamespace().Layout
	changed.HeadDim = 64
	changed.BlockTokens = 32
	if got, want := DiffLayouts(base, changed), "head_dim: 128 and 64"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}

	changed = &fullNamespace().Layout
	changed.Parts = changed.Parts[:2]
	if got, want := DiffLayouts(base, changed), "number of parts: 3 and 2"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}

	changed = &fullNamespace().Layout
	changed.Parts[0].Ranks = []uint32{0, 1}
	if got, want := DiffLayouts(base, changed), "number of parts[0].ranks: 1 and 2"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestDecodeNamespaceRejectsBadInput(t *testing.T) {
	good := EncodeNamespace(fullNamespace())
	for n := range good {
		if _, err := DecodeNamespace(good[:n]); !errors.Is(err, ErrCorrupt) {
			t.Fatalf("truncated to %d bytes: got %v, want ErrCorrupt", n, err)
		}
	}

	if _, err := DecodeNamespace(append(good[:len(good):len(good)], 0)); !errors.Is(err, ErrCorrupt) {
		t.Errorf("trailing byte: got %v, want ErrCorrupt", err)
	}

	next := bytes.Clone(good)
	next[0]++
	if _, err := DecodeNamespace(next); !errors.Is(err, ErrIncompatible) {
		t.Errorf("newer version: got %v, want ErrIncompatible", err)
	}

	// A bogus length must not cause a large allocation.
	i := bytes.Index(good, []byte("kv.0")) - 8 // the part count precedes the first name's length
	huge := bytes.Clone(good)
	copy(huge[i:], "\xff\xff\xff\xff")
	if _, err := DecodeNamespace(huge); !errors.Is(err, ErrCorrupt) {
		t.Errorf("huge part count: got %v, want ErrCorrupt", err)
	}
}

func FuzzDecodeNamespace(f *testing.F) {
	f.Add(EncodeNamespace(fullNamespace()))
	f.Add(EncodeNamespace(minimalNamespace()))
	f.Add(EncodeNamespace(&Namespace{}))
	f.Fuzz(func(t *testing.T, b []byte) {
		n, err := DecodeNamespace(b)
		if err != nil {
			return
		}
		if again := EncodeNamespace(n); !bytes.Equal(again, b) {
			t.Fatalf("%x decodes and encodes to %x", b, again)
		}
		n.Layout.PartsOfRanks([]uint32{1})
		if err := n.Validate(); err == nil && n.Layout.prefixGranularity(n.Layout.AllParts()) > MaxBlocksPerPage {
			t.Fatal("a layout without usable prefixes is valid")
		}
	})
}

func TestPartsOfRanks(t *testing.T) {
	l := &fullNamespace().Layout
	for _, c := range []struct {
		ranks []uint32
		want  PartSet
	}{
		{nil, PartMask(0b111)},
		{[]uint32{0}, PartMask(0b101)},
		{[]uint32{1}, PartMask(0b110)},
		{[]uint32{0, 1}, PartMask(0b111)},
		{[]uint32{7}, PartMask(0b100)},
	} {
		if got := l.PartsOfRanks(c.ranks); got != c.want {
			t.Errorf("parts of ranks %v: %v, want %v", c.ranks, got, c.want)
		}
	}

	if AllParts(MaxParts).Len() != MaxParts || !AllParts(0).IsEmpty() {
		t.Error("AllParts is wrong for 0 or MaxParts")
	}
}
