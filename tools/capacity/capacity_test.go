package capacity

import (
	"math"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/tier/policy/sim"
)

func TestBytesPerToken(t *testing.T) {
	const llama70B = `"num_hidden_layers": 80, "num_attention_heads": 64, "num_key_value_heads": 8, "hidden_size": 8192`
	for _, tc := range []struct {
		config, kvDType string
		want            int64 // 0 for an error
	}{
		{`{` + llama70B + `, "torch_dtype": "bfloat16"}`, "", 320 << 10},
		{`{` + llama70B + `}`, "fp8_e4m3", 160 << 10},
		{`{"dtype": "float32", "text_config": {` + llama70B + `}}`, "", 640 << 10},
		{`{"num_hidden_layers": 61, "kv_lora_rank": 512, "qk_rope_head_dim": 64}`, "", 61 * 576 * 2},
		{`{"n_layer": 12, "n_head": 12, "n_embd": 768}`, "", 36 << 10},
		{`{"num_hidden_layers": 2, "num_attention_heads": 4, "head_dim": 8, "sliding_window": 128,
			"layer_types": ["full_attention", "full_attention"]}`, "", 2 * 2 * 4 * 8 * 2},
		{`{"llm_config": {` + llama70B + `, "head_dim": null}}`, "auto", 320 << 10},
		// Windows that are not in use.
		{`{` + llama70B + `, "model_type": "qwen2", "sliding_window": 4096, "use_sliding_window": false,
			"max_window_layers": 70}`, "", 320 << 10},
		{`{` + llama70B + `, "model_type": "phi3", "sliding_window": 262144, "max_position_embeddings": 131072}`,
			"", 320 << 10},
		// Falcon-40B and ChatGLM3.
		{`{"num_hidden_layers": 60, "num_attention_heads": 128, "num_kv_heads": 8, "hidden_size": 8192,
			"multi_query": true, "new_decoder_architecture": true}`, "", 120 << 10},
		{`{"num_layers": 28, "num_attention_heads": 32, "multi_query_group_num": 2, "kv_channels": 128}`, "", 28 << 10},
		// Nemotron-NAS.
		{`{` + llama70B + `, "block_configs": [{"attention": {"n_heads_in_group": 16}}, {"attention": {"no_op": true}}]}`,
			"", 2 << 10},
		{`{` + llama70B + `, "v_head_dim": 64}`, "", 240 << 10},
		{`{` + llama70B + `, "model_type": "gemma", "head_dim": 256}`, "", 640 << 10},
		{`{` + llama70B + `, "model_type": "mistral", "num_kv_shared_layers": 0}`, "", 320 << 10},
		{`{"model_type": "gpt_bigcode", "n_layer": 40, "n_head": 48, "n_embd": 6144, "multi_query": true}`, "", 20 << 10},
		// These model types have defaults for what is left out.
		{`{"model_type": "gpt_bigcode", "n_layer": 40, "n_head": 48, "n_embd": 6144}`, "", 0},
		{`{"model_type": "mistral", "num_hidden_layers": 32, "num_attention_heads": 32, "hidden_size": 4096}`, "", 0},
		{`{` + llama70B + `, "model_type": "qwen3_next", "head_dim": 256}`, "", 0},
		{`{"num_hidden_layers": 61, "kv_lora_rank": 512}`, "", 0},
		{`{` + llama70B + `, "qk_rope_head_dim": 64}`, "", 0},
		// A size that cannot be read is not an absent one.
		{`{` + llama70B + `, "num_key_value_heads": [8, 8, 4]}`, "", 0},
		{`{` + llama70B + `, "num_key_value_heads": "8"}`, "", 0},
		{`{` + llama70B + `, "num_key_value_heads": 0}`, "", 0},
		{`{` + llama70B + `, "head_dim": 64.5}`, "", 0},
		{`{` + llama70B + `, "layer_types": "mamba"}`, "", 0},
		// What is not understood is refused.
		{`{"model_type": "longcat_flash", "num_layers": 28, "kv_lora_rank": 512, "qk_rope_head_dim": 64}`, "", 0},
		{`{` + llama70B + `, "model_type": "mimo_v2_flash", "head_dim": 192}`, "", 0},
		{`{` + llama70B + `, "block_configs": [{"mixer": "ssm"}]}`, "", 0},
		{`{` + llama70B + `, "ratios": [4, 128]}`, "", 0},
		{`{` + llama70B + `, "index_head_dim": 128}`, "", 0},
		{`{` + llama70B + `, "mamba_d_state": 128}`, "", 0},
		{`{` + llama70B + `, "model_type": "gemma3_text"}`, "", 0},
		{`{` + llama70B + `, "layer_types": ["full_attention"]}`, "", 0},
		{`{"num_key_value_heads": 2, "head_dim": 128, "layer_types": ["attention", "compressed_attention"]}`, "", 0},
		{`{` + llama70B + `, "quantization_config": {"kv_cache_scheme": {"num_bits": 8}}}`, "", 0},
		{`{}`, "", 0},
		{`{` + llama70B + `}`, "int3", 0},
	} {
		if got, err := BytesPerToken([]byte(tc.config), tc.kvDType); got != tc.want || (err != nil) != (tc.want == 0) {
			t.Errorf("%s: got %d, %v; want %d", tc.config, got, err, tc.want)
		}
	}
}

func TestWindowedAndRecurrentConfigsAreRefused(t *testing.T) {
	const dense = `"num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 64`
	for want, variants := range map[string][]string{
		"sliding windows": {
			`"layer_types": ["sliding_attention", "full_attention"]`,
			`"model_type": "mistral", "sliding_window": 4096, "max_position_embeddings": 32768`,
			`"model_type": "qwen2", "sliding_window": 4096, "use_sliding_window": true`,
			`"model_type": "gemma2"`,
			`"sliding_window_pattern": 6`,
			`"attention_chunk_size": 8192`,
			`"block_configs": [{"attention": {"n_heads_in_group": 2, "window_length": 512}}]`,
		},
		"recurrent layers": {
			`"layer_types": ["linear_attention", "full_attention"]`,
			`"layers_block_type": ["mamba", "attention"], "time_step_limit": [0.0, Infinity]`,
			`"hybrid_override_pattern": "M*"`,
			`"attn_type_list": [0, 1]`,
			`"full_attention_interval": 2`,
			`"attn_layer_period": 2`,
			`"kv_lora_rank": 448, "qk_rope_head_dim": 64, "linear_attn_config": {"full_attn_layers": [2]}`,
			`"model_type": "qwen3_next"`,
			`"model_type": "falcon_h1", "layer_types": ["attention", "attention"]`,
		},
	} {
		for _, variant := range variants {
			_, err := BytesPerToken([]byte(`{"text_config": {`+dense+`, `+variant+`}}`), "")
			if err == nil || !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), "trace record") {
				t.Errorf("%s: got %v, want a refusal for %s that advises a recording", variant, err, want)
			}
		}
	}
}

// twoPassConfig returns a sweep over a trace that requests 100 one-block prompts twice, one per
// second. A block is 1 MiB, and target is the target hit rate.
func twoPassConfig(target float64) Config {
	cfg := Config{
		TraceName: "<cycle>", RAM: []int64{200 << 20, 20 << 20}, NVMe: []int64{0, 100 << 20}, TargetHitRate: target,
		Assumptions: Assumptions{
			BytesPerToken: 1 << 10, BlockTokens: 1 << 10, Nodes: 1, Route: sim.RoutePrefix, Policy: "lru",
			PrefillTokensPerSecond: 10 << 10, GPULoadBytes: 100 << 20, DiskReadBytes: 50 << 20, DiskWriteBytes: 1 << 20,
			NetworkBytes: 1,
		},
	}
	for i := range int64(200) {
		cfg.Requests = append(cfg.Requests,
			sim.Request{Timestamp: float64(1000 * i), InputTokens: 1 << 10, Blocks: []uint64{uint64(i % 100)}})
	}
	return cfg
}

func TestSweep(t *testing.T) {
	report, err := Sweep(t.Context(), twoPassConfig(0.5), func(int64, int64) {})
	if err != nil {
		t.Fatal(err)
	}

	// 100 hits avoid 10 s of prefill. Loading them takes 1 s, and 2 s more from the disk.
	for i, want := range []struct {
		hitRate, saved, writesPerDay float64
		limit                        string
	}{
		{0, 0, 0, "prefill"},
		{0.5, 7, 100 << 20 * 86400.0 / 199, "nvme write"},
		{0.5, 9, 0, "prefill"},
		{0.5, 9, 100 << 20 * 86400.0 / 199, "nvme write"},
	} {
		p := report.Points[i]
		if p.HitRate != want.hitRate || math.Abs(*p.SavedSeconds-want.saved) > 1e-9 ||
			math.Abs(p.DiskWriteBytesPerDay-want.writesPerDay) > 1 || p.Limit.Name != want.limit {
			t.Errorf("point %d is %+v, want %+v", i, p, want)
		}
	}
	if report.Smallest != &report.Points[1] {
		t.Errorf("the smallest configuration is %+v, want point 1", report.Smallest)
	}

	// The HTML report has three plots and escapes the trace's name.
	var page strings.Builder
	if err := report.WriteHTML(&page); err != nil || strings.Count(page.String(), "<svg") != 3 ||
		strings.Contains(page.String(), "<cycle>") {
		t.Errorf("WriteHTML: error %v, want 3 plots and an escaped trace name in:\n%s", err, &page)
	}
}

func TestUnreachableTarget(t *testing.T) {
	report, err := Sweep(t.Context(), twoPassConfig(0.9), func(int64, int64) {})
	if err != nil || report.Smallest != nil ||
		!strings.Contains(report.Conclusion(), "best possible hit rate for this trace is 50.0%") {
		t.Errorf("Sweep = %+v, %v; want no configuration and the best hit rate in the conclusion", report, err)
	}
}
