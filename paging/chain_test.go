package paging

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"strconv"
	"strings"
	"testing"

	"github.com/zeebo/xxh3"
)

// hashVector is an entry of testdata/hash_vectors.json.
type hashVector struct {
	Name     string
	Function string
	Algo     string
	Seed     json.RawMessage

	BlockSize int      `json:"block_size"`
	PageSize  int      `json:"page_size"`
	Tokens    []uint32 `json:"tokens"`
	ExtraKeys [][]any  `json:"extra_keys_per_block"`
	Input     string   `json:"input_hex"`
	Expected  []string `json:"expected_hex"`
	FirstCBOR string   `json:"first_block_cbor_hex"`
	EventU64  []string `json:"expected_event_u64"`
	EventI64  []string `json:"expected_event_i64"`
}

// seedText returns the vector's seed, which must be a JSON string.
func (v *hashVector) seedText(t *testing.T) string {
	var s string
	if err := json.Unmarshal(v.Seed, &s); err != nil {
		t.Fatal(err)
	}
	return s
}

// blocks splits the tokens into blocks of n, including a short last one if partial is set.
func (v *hashVector) blocks(n int, partial bool) [][]uint32 {
	var all [][]uint32
	for rest := v.Tokens; len(rest) > 0; {
		m := min(n, len(rest))
		if m == n || partial {
			all = append(all, rest[:m])
		}
		rest = rest[m:]
	}
	return all
}

// extraKeys returns the extra keys of the block with the given index.
func (v *hashVector) extraKeys(t *testing.T, block int) []ExtraKey {
	if block >= len(v.ExtraKeys) {
		return nil
	}

	var keys []ExtraKey
	for _, k := range v.ExtraKeys[block] {
		switch k := k.(type) {
		case string:
			keys = append(keys, ExtraText(k))
		case []any:
			keys = append(keys, ExtraItem(k[0].(string), int64(k[1].(float64))))
		default:
			t.Fatalf("extra key %v has an unsupported type", k)
		}
	}
	return keys
}

// checkEqual fails the test unless got equals want. what names the values.
func (v *hashVector) checkEqual(t *testing.T, what string, want []string, got []string) {
	t.Helper()
	if strings.Join(got, " ") != strings.Join(want, " ") {
		t.Errorf("%s of %s:\n got %v\nwant %v", what, v.Name, got, want)
	}
}

// Each hash function must reproduce the vectors recorded for it.
func TestHashVectors(t *testing.T) {
	var file struct{ Vectors []hashVector }
	readGolden(t, "testdata/hash_vectors.json", &file)
	functions := map[string]func(*testing.T, *hashVector){
		"vllm_none_hash": testVLLMNone, "vllm_block_chain": testVLLMChain,
		"sglang_page_chain": testSGLang, "xxh3_128": testXXH3,
		"sglang_file_backend_suffix": nil,                              // a file name rather than a hash
		"vllm_group_key":             nil, "rfc1403_rolling_hash": nil, // the node computes neither
	}

	seen := map[string]int{}
	for i := range file.Vectors {
		v := &file.Vectors[i]
		f, known := functions[v.Function]
		if !known {
			t.Errorf("%s: function %s is not tested", v.Name, v.Function)
		}
		seen[v.Function]++
		if f != nil {
			f(t, v)
		}
	}

	for name := range functions {
		if seen[name] == 0 {
			t.Errorf("no vector of %s", name)
		}
	}
}

func testVLLMNone(t *testing.T, v *hashVector) {
	c, err := NewVLLMChain("vllm/"+v.Algo, v.seedText(t))
	if err != nil {
		t.Fatal(err)
	}
	v.checkEqual(t, "hash", v.Expected, []string{hex.EncodeToString(c.Digest())})
}

func testVLLMChain(t *testing.T, v *hashVector) {
	c, err := NewVLLMChain("vllm/"+v.Algo, v.seedText(t))
	if err != nil {
		t.Fatal(err)
	}

	var hashes, events []string
	for i, tokens := range v.blocks(v.BlockSize, false /* partial */) {
		digest := c.Next(tokens, v.extraKeys(t, i)...)
		if i == 0 {
			v.checkEqual(t, "CBOR", []string{v.FirstCBOR}, []string{hex.EncodeToString(c.cbor)})
		}
		hashes = append(hashes, hex.EncodeToString(digest))
		events = append(events, strconv.FormatUint(VLLMEventHash(digest), 10))

		// Only a 32-byte digest is used as the block hash unchanged.
		hash, err := FromEngineHash(digest)
		unchanged := hash == BlockHash(padTo32(digest))
		if err != nil || unchanged != (len(digest) == 32) {
			t.Errorf("%s: FromEngineHash = %s, %v; want no error, and the digest unchanged only if it has 32 bytes",
				v.Name, hash, err)
		}
	}
	v.checkEqual(t, "hashes", v.Expected, hashes)
	v.checkEqual(t, "events", v.EventU64, events)
}

// padTo32 returns a copy of b, zero-padded or truncated to 32 bytes.
func padTo32(b []byte) []byte { return append(append([]byte(nil), b...), make([]byte, 32)...)[:32] }

func testSGLang(t *testing.T, v *hashVector) {
	var c SGLangChain
	var hashes, events []string
	for _, tokens := range v.blocks(v.PageSize, true /* partial */) {
		h := c.Next(tokens)
		hashes = append(hashes, hex.EncodeToString(h[:]))
		events = append(events, strconv.FormatInt(SGLangEventHash(h), 10))
	}
	v.checkEqual(t, "hashes", v.Expected, hashes)
	v.checkEqual(t, "events", v.EventI64, events)
}

func testXXH3(t *testing.T, v *hashVector) {
	b, err := hex.DecodeString(v.Input)
	if err != nil {
		t.Fatal(err)
	}
	sum := xxh3.Hash128(b).Bytes()
	v.checkEqual(t, "hash", v.Expected, []string{hex.EncodeToString(sum[:])})
}

// TestExtraKeys checks the encoding of extra keys that the vectors lack: integers at CBOR length
// boundaries, and embedding digests.
func TestExtraKeys(t *testing.T) {
	for _, c := range []struct {
		key  ExtraKey
		want string
	}{
		{ExtraItem("a", 23), "82616117"},
		{ExtraItem("a", 24), "8261611818"},
		{ExtraItem("a", 255), "82616118ff"},
		{ExtraItem("a", 256), "826161190100"},
		{ExtraItem("a", 65536), "8261611a00010000"},
		{ExtraItem("a", 1<<32), "8261611b0000000100000000"},
		{ExtraItem("a", -1), "82616120"},
		{ExtraItem("a", -1<<63), "8261613b7fffffffffffffff"},
		{ExtraText(""), "60"},
		{ExtraText("ü"), "62c3bc"},
		{ExtraDigest([]byte{1, 2}), "420102"},
	} {
		if got := hex.EncodeToString(c.key.cbor); got != c.want {
			t.Errorf("got %s, want %s", got, c.want)
		}
	}

	if _, err := NewVLLMChain("vllm/sha256", ""); err == nil {
		t.Error("vLLM's pickle-based hash was accepted")
	}
}

func TestChainsAllocateNothing(t *testing.T) {
	tokens := make([]uint32, 16)
	vllm, _ := NewVLLMChain(HashVLLMSHA256, VLLMDefaultSeed)
	var sglang SGLangChain
	next := func() { vllm.Next(tokens); sglang.Next(tokens) }
	next()
	if got := testing.AllocsPerRun(100, next); got != 0 {
		t.Errorf("%v allocations per block, want 0", got)
	}
}

// The expected values were recorded from vLLM 0.32 and, with lookahead, 0.35.
func TestSaltAndLookahead(t *testing.T) {
	l := Layout{HashAlgorithm: HashVLLMSHA256, BlockTokens: 16}
	tokens := make([]uint32, 40)
	for i := range tokens {
		tokens[i] = uint32(i + 1)
	}

	for _, test := range []struct {
		salt      string
		lookahead uint32
		want      []string
	}{
		{"salt", 0, []string{
			"737c70bd98dc63b69b3951bbb0dbbdb2b431d1d966906e25761c0dc3bb3bf8a6",
			"7d9cb4755f4733a51102d8436c64e89a58e49d659ca6f9b029f161b7c5cb5a99",
		}},
		{"salt", 1, []string{
			"8b6716babad20f340fea51f8e507107efe4f5b9ffcced4b43895ec3660ef0b20",
			"db96e16ad1f1340dc60f6b125d1fecfb9cda6b6b6bcc33f7d7b019a19b5d1ece",
		}},
		{"", 1, []string{
			"8f8e3f5bc9428ae1af2b4970dc2105f8bbda21e14f20940633bcaa27f3bba02f",
			"b9f6a5c9a203f788705774b063b279f651ba426221e07f454080af692239b9e8",
		}},
		{"", 3, []string{
			"07d1f6a3a6315ee95806e19b827538eb4b0c50729ba552af8ffaa17a92ad64df",
			"e26d23e2e3b559590386d7d7e4589d1bba4e012b4b1d96b42892675679d0fcd2",
		}},
		{"", 9, []string{
			"f263a2d4dc57d241eff931b4e844171fdc23b9b54594ca6292cd353dba0766d8",
		}},
	} {
		l.HashLookahead = test.lookahead
		hashes, err := HashTokens(&l, tokens, test.salt)
		if err != nil || len(hashes) != len(test.want) {
			t.Fatalf("HashTokens = %v, %v; want %d hashes", hashes, err, len(test.want))
		}
		for i, want := range test.want {
			if got := hex.EncodeToString(hashes[i][:]); got != want {
				t.Errorf("block %d: %s, want %s", i, got, want)
			}
		}
	}

}

// The expected values were recorded from SGLang 1.0.1.
func TestSGLangSaltAndBigrams(t *testing.T) {
	tokens := make([]uint32, 33)
	for i := range tokens {
		tokens[i] = uint32(i)
	}

	for _, c := range []struct {
		salt      string
		lookahead uint32
		want      string // hash of the second block; empty if the tokens cannot be hashed
	}{
		{"tenant ü", 0, "12136026aded1978e7494d6c0b58a7424c1182c835c0991d5e565c4fa6dba540"},
		{"", 1, "798bb94bbc502478977eb8617fb5656098dbc41b5b87a400de66d1052bb3dd6b"},
		{"a", 1, "0b95688dba56a96f5110f8ba7563e52d598c940ee8a861f9d491b198e589ba3f"},
		{"sglang-mm-v1:x", 0, ""},
		{"", 2, ""},
	} {
		l := Layout{HashAlgorithm: HashSGLang, BlockTokens: 16, HashLookahead: c.lookahead}
		hashes, err := HashTokens(&l, tokens, c.salt)
		if c.want == "" {
			if !errors.Is(err, ErrInvalid) {
				t.Errorf("%+v: got %v, want ErrInvalid", c, err)
			}
		} else if len(hashes) != 2 || hex.EncodeToString(hashes[1][:]) != c.want {
			t.Errorf("%+v: got %x, %v", c, hashes, err)
		}
	}
}
