package capacity

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// modelConfig is a Hugging Face config.json. Model families use different keys for the same thing.
type modelConfig map[string]any

// firstNumber returns the first of the keys that holds a plausible positive number, or 0.
func (c modelConfig) firstNumber(keys ...string) int64 {
	for _, key := range keys {
		if n, _ := c[key].(float64); n >= 1 && n <= 1<<18 {
			return int64(n)
		}
	}
	return 0
}

// stringValue returns the string stored under key, or "" if there is none.
func (c modelConfig) stringValue(key string) string {
	s, _ := c[key].(string)
	return s
}

// languageModel returns the part of a multimodal model's configuration that has the KV cache.
func (c modelConfig) languageModel() modelConfig {
	for _, key := range []string{"text_config", "llm_config", "language_config", "thinker_config"} {
		if nested, ok := c[key].(map[string]any); ok {
			return modelConfig(nested).languageModel()
		}
	}
	return c
}

// attentionLayers returns the number of layers that store keys and values for every token.
func (c modelConfig) attentionLayers() int64 {
	layers := c.firstNumber("num_hidden_layers", "num_layers", "n_layer", "n_layers")

	// Hybrid models list their layers, or give the interval between attention layers.
	if types, _ := c["layer_types"].([]any); len(types) > 0 {
		layers = int64(len(slices.DeleteFunc(types, func(kind any) bool {
			name, _ := kind.(string)
			return !strings.HasSuffix(name, "attention") || name == "linear_attention"
		})))
	} else if pattern := c.stringValue("hybrid_override_pattern"); pattern != "" {
		layers = int64(strings.Count(pattern, "*"))
	} else if interval := c.firstNumber("full_attention_interval", "attn_layer_period"); interval > 0 {
		layers /= interval
	}
	return layers - c.firstNumber("num_kv_shared_layers")
}

// valuesPerLayer returns how many values one layer stores for one token.
func (c modelConfig) valuesPerLayer() int64 {
	// Multi-head latent attention caches one vector instead of keys and values.
	if rank := c.firstNumber("kv_lora_rank"); rank > 0 {
		return rank + c.firstNumber("qk_rope_head_dim")
	}

	heads := c.firstNumber("num_attention_heads", "n_head", "n_heads")
	kvHeads := cmp.Or(c.firstNumber("num_key_value_heads", "num_kv_heads", "multi_query_group_num"), heads)
	if c["multi_query"] == true && c["new_decoder_architecture"] != true {
		kvHeads = 1
	}

	headDim := c.firstNumber("head_dim", "attention_head_dim", "kv_channels")
	if headDim == 0 && heads > 0 {
		headDim = c.firstNumber("hidden_size", "n_embd", "d_model") / heads
	}
	return 2 * kvHeads * headDim
}

// BytesPerToken returns the KV cache size of one token, over all layers and ranks, for the model
// that a Hugging Face config.json describes. kvDType overrides the model's data type unless it is ""
// or "auto".
//
// Sliding-window layers count, because engines save their pages for every block. The state of
// recurrent layers does not count.
func BytesPerToken(configJSON []byte, kvDType string) (int64, error) {
	var outer modelConfig
	if err := json.Unmarshal(configJSON, &outer); err != nil {
		return 0, err
	}
	c := outer.languageModel()

	if kvDType == "" || kvDType == "auto" {
		kvDType = cmp.Or(
			c.stringValue("dtype"),
			c.stringValue("torch_dtype"),
			outer.stringValue("dtype"),
			outer.stringValue("torch_dtype"),
		)
	}
	valueBytes, err := dtypeBytes(cmp.Or(kvDType, "bfloat16"))
	if err != nil {
		return 0, err
	}

	layers, values := c.attentionLayers(), c.valuesPerLayer()
	if layers <= 0 || values <= 0 {
		return 0, errors.New("found no attention layers, heads or head size; use --bytes-per-token")
	}
	return layers * values * valueBytes, nil
}

// dtypeBytes returns the size of one value of the named data type.
func dtypeBytes(name string) (int64, error) {
	switch {
	case name == "float32", name == "fp32":
		return 4, nil
	case name == "float16", name == "bfloat16", name == "fp16", name == "bf16":
		return 2, nil
	case name == "int8", strings.HasPrefix(name, "fp8"), strings.HasPrefix(name, "float8"):
		return 1, nil
	}
	return 0, fmt.Errorf("data type %q is not float32, float16, bfloat16, fp8 or int8", name)
}
