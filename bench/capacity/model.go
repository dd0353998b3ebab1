package capacity

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// modelConfig holds the fields of a Hugging Face config.json that determine the size of the KV cache.
type modelConfig struct {
	Text *modelConfig `json:"text_config"` // multimodal models nest the language model

	Layers     int64    `json:"num_hidden_layers"`
	LayerTypes []string `json:"layer_types"`
	Heads      int64    `json:"num_attention_heads"`
	KVHeads    int64    `json:"num_key_value_heads"`
	HeadDim    int64    `json:"head_dim"`
	Hidden     int64    `json:"hidden_size"`
	MultiQuery bool     `json:"multi_query"`
	DType      string   `json:"dtype"`
	TorchDType string   `json:"torch_dtype"`

	// Multi-head latent attention.
	LatentRank int64 `json:"kv_lora_rank"`
	RopeDim    int64 `json:"qk_rope_head_dim"`

	// The names that GPT-2 uses.
	NLayer int64 `json:"n_layer"`
	NHead  int64 `json:"n_head"`
	NEmbd  int64 `json:"n_embd"`
}

// BytesPerToken returns the KV cache size of one token, over all layers and ranks, for the model
// that a Hugging Face config.json describes. kvDType overrides the model's data type unless it is "".
//
// Layers whose cache does not grow with the prompt (sliding windows, recurrent state) are left out
// if the file lists them in layer_types.
func BytesPerToken(configJSON []byte, kvDType string) (int64, error) {
	var outer modelConfig
	if err := json.Unmarshal(configJSON, &outer); err != nil {
		return 0, err
	}
	c := cmp.Or(outer.Text, &outer)

	valueBytes, err := dtypeBytes(cmp.Or(kvDType, c.DType, c.TorchDType, outer.DType, outer.TorchDType, "bfloat16"))
	if err != nil {
		return 0, err
	}

	layers := cmp.Or(c.Layers, c.NLayer)
	if full := slices.DeleteFunc(c.LayerTypes, func(t string) bool { return t != "full_attention" }); len(full) > 0 {
		layers = int64(len(full))
	}

	// MLA caches one latent vector per layer instead of keys and values.
	values := c.LatentRank + c.RopeDim
	if c.LatentRank == 0 {
		heads := cmp.Or(c.Heads, c.NHead)
		kvHeads := cmp.Or(c.KVHeads, heads)
		if c.MultiQuery {
			kvHeads = 1
		}
		values = 2 * kvHeads * cmp.Or(c.HeadDim, cmp.Or(c.Hidden, c.NEmbd)/max(heads, 1))
	}

	if layers <= 0 || values <= 0 {
		return 0, errors.New("num_hidden_layers, num_attention_heads or hidden_size is missing")
	}
	return layers * values * valueBytes, nil
}

func dtypeBytes(name string) (int64, error) {
	switch {
	case name == "float32":
		return 4, nil
	case name == "float16", name == "bfloat16":
		return 2, nil
	case name == "int8", strings.HasPrefix(name, "fp8"), strings.HasPrefix(name, "float8"):
		return 1, nil
	}
	return 0, fmt.Errorf("data type %q is not float32, float16, bfloat16, fp8 or int8", name)
}
