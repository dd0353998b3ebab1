package capacity

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strings"
)

// sizeAdvice ends the error for a model whose size does not follow from its configuration.
const sizeAdvice = "record the model's traffic with kvtier trace record, which has its sizes, and omit --model-config"

// modelConfig is a Hugging Face config.json. Model families use different keys for the same thing.
type modelConfig map[string]any

// firstNumber returns the first of the keys that holds a plausible positive integer, or 0.
func (c modelConfig) firstNumber(keys ...string) int64 {
	for _, key := range keys {
		if n, _ := c[key].(float64); n >= 1 && n <= 1<<18 && n == math.Trunc(n) {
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

// Model families keep inventing keys that change the KV cache. Any key that sounds as if it could, and any list
// or object, must therefore be one that this file reads or that is known not to matter.
var (
	suspectKey = regexp.MustCompile(`kv|key_value|head|attn|attention|layer|hybrid|cache|index|compress|latent|` +
		`cross|share|sparse|loop|recurr|steps|encoder_decoder|(^|_)(swa|cla|mla|mqa|gqa)(_|$)`)

	// The keys that this file reads, by the type of their value. A size is positive, and a count may be 0.
	sizeKeys = strings.Fields(`
		num_hidden_layers num_layers n_layer n_layers
		num_attention_heads n_head n_heads num_key_value_heads num_kv_heads multi_query_group_num
		head_dim attention_head_dim kv_channels qk_head_dim v_head_dim kv_lora_rank`)
	countKeys = strings.Fields(`num_kv_shared_layers qk_rope_head_dim qk_nope_head_dim`)
	listKeys  = strings.Fields(`layer_types layers_block_type attn_type_list block_configs`)
	otherKeys = strings.Fields(`hybrid_override_pattern multi_query_attention quantization_config`)

	harmlessKey = regexp.MustCompile(`rope|norm|drop|bias|gate|scal(e|ing)|softcap|softmax|multiplier|temperature|` +
		`_id$|label|expert|moe|mlp|intermediate|mtp|nextn|` +
		`_implementation|flash_attn|^(architectures|auto_map|use_cache|task_specific_params|max_window_layers|` +
		`decoder_sparse_step|mla_use_nope|attn_res_block_size|parallel_attn|clip_qkv|` +
		`query_pre_attn_scalar|vision_config|audio_config)$`)

	// conventionalModel matches the model types for which an absent head size or number of KV heads follows from
	// the other keys, apart from requiredKeys. Others, such as Gemma, have their own defaults.
	conventionalModel = regexp.MustCompile(`^(|llama|mistral|mixtral|qwen2.*|gpt2|gptj|gpt_neox|gpt_bigcode|` +
		`opt|bloom|falcon|phi3?|phimoe|olmo.*|granite.*|cohere2?|` +
		`internlm2|starcoder2|stablelm|smollm3|nemotron-nas)$`)

	// irregularModels have a larger cache than their keys say, because each layer has two attention blocks.
	irregularModels = []string{"longcat_flash"}

	// Any of these keys, if it is set, shows windowed or recurrent layers. So do these model types, unless the
	// configuration lists the kinds of its layers.
	windowKey    = regexp.MustCompile(`sliding|window|chunk|local_attention|(^|_)swa(_|$)`)
	recurrentKey = regexp.MustCompile(`mamba|ssm|^linear_|^time_step|^conv_|full_attention_interval|attn_layer_period`)
	windowModel  = regexp.MustCompile(`^(gemma[2-9]|cohere2|gpt_oss|llama4|olmo3|exaone4|ministral$|granite_swa|` +
		`mimo_v2|deepseek_v4)`)
	recurrentModel = regexp.MustCompile(`hybrid|mamba|rwkv|^(jamba|zamba|bamba|falcon_h1|nemotron_h|qwen3_next|` +
		`qwen3_5|qwen4|kimi_linear|recurrent_gemma|zaya|lfm2)`)

	// nonFinite matches the numbers that Python writes, but JSON lacks.
	nonFinite = regexp.MustCompile(`([:,\[]\s*)(-?Infinity|NaN)\b`)
)

// requiredKeys lists the model types whose default for an omitted key is not the usual one. The configuration of such
// a model must have one of the keys. The defaults are those of transformers 5.27.
var requiredKeys = []struct {
	model *regexp.Regexp
	anyOf []string
}{
	{
		regexp.MustCompile(`^(mistral|mixtral|qwen2.*|phimoe|starcoder2|stablelm|smollm3)$`),
		[]string{"num_key_value_heads"},
	},
	{regexp.MustCompile(`^(falcon|gpt_bigcode)$`), []string{"multi_query"}},
}

// layerKind says what a layer keeps of a prefix.
type layerKind int

const (
	unknownLayer layerKind = iota
	fullAttention
	windowed
	recurrent
	stateless
)

// kindsByName has the names by which configurations list their layers.
var kindsByName = map[string]layerKind{
	"attention": fullAttention, "full_attention": fullAttention,
	"sliding_attention": windowed, "chunked_attention": windowed,
	"linear_attention": recurrent, "mamba": recurrent, "conv": recurrent,
	"moe": stateless, "mlp": stateless,
	"*": fullAttention, "M": recurrent, "E": stateless, "-": stateless, // in hybrid_override_pattern
	"1": fullAttention, "0": recurrent, // in attn_type_list
}

// checkDense fails if the model has windowed or recurrent layers. Their space depends on the engine's page sizes,
// and on where it saves them.
func (c modelConfig) checkDense() error {
	name, listed := c.stringValue("model_type"), c.layerNames()
	hasLayer := func(kind layerKind) bool {
		return slices.ContainsFunc(listed, func(name string) bool { return kindsByName[name] == kind })
	}

	hasWindows, hasStates := hasLayer(windowed), hasLayer(recurrent)
	if len(listed) == 0 {
		hasWindows = windowModel.MatchString(name) || c.hasWindowKey()
		hasStates = recurrentModel.MatchString(name) || c.hasKey(recurrentKey.MatchString)
	}

	// Falcon-H1 has a recurrent state beside the attention of each layer, whatever it calls them.
	switch {
	case hasStates || name == "falcon_h1":
		return errors.New("the model has recurrent layers, whose states take no fixed size per token")
	case hasWindows:
		return errors.New("the model has sliding windows, whose pages take no fixed size per token")
	}
	return nil
}

// hasKey reports whether a key that matches has a value other than null, false or 0.
func (c modelConfig) hasKey(matches func(key string) bool) bool {
	for key, value := range c {
		if value != nil && value != false && value != 0.0 && matches(key) {
			return true
		}
	}
	return false
}

// hasWindowKey reports whether a key gives some layers a window that is shorter than the longest prompt.
func (c modelConfig) hasWindowKey() bool {
	// Qwen's configurations name a window that they do not use.
	isUsed, hasSwitch := c["use_sliding_window"].(bool)
	isOff := !isUsed && (hasSwitch || strings.HasPrefix(c.stringValue("model_type"), "qwen"))
	window, _ := c["sliding_window"].(float64)
	longest, _ := c["max_position_embeddings"].(float64)
	coversAll := longest > 0 && window >= longest

	blocks, _ := c["block_configs"].([]any)
	hasWindow := func(block any) bool { return attentionOf(block).hasKey(windowKey.MatchString) }
	return slices.ContainsFunc(blocks, hasWindow) || c.hasKey(func(key string) bool {
		isUnused := key == "max_window_layers" || (key == "sliding_window" && (isOff || coversAll))
		return windowKey.MatchString(key) && !isUnused
	})
}

// understands reports whether a key is either read here, with a value of the right type, or does not matter.
func (c modelConfig) understands(key string) bool {
	value := c[key]
	list, isList := value.([]any)
	object, isObject := value.(map[string]any)

	switch {
	case value == nil:
		return true
	case slices.Contains(sizeKeys, key):
		return c.firstNumber(key) > 0
	case slices.Contains(countKeys, key):
		return c.firstNumber(key) > 0 || value == 0.0
	case slices.Contains(listKeys, key):
		return isList
	case slices.Contains(otherKeys, key) || harmlessKey.MatchString(key):
		return true
	case isList || isObject:
		return len(list)+len(object) == 0
	}
	return value == false || !suspectKey.MatchString(key)
}

// checkKeys fails if a key may change the size of the KV cache in a way that is not modelled here.
func (c modelConfig) checkKeys() error {
	name := c.stringValue("model_type")
	if slices.Contains(irregularModels, name) {
		return fmt.Errorf("the KV cache of a %s model does not follow from its configuration", name)
	}

	isSet := func(key string) bool { return c[key] != nil }
	for _, required := range requiredKeys {
		if required.model.MatchString(name) && !slices.ContainsFunc(required.anyOf, isSet) {
			return fmt.Errorf("the configuration of a %s model lacks %s", name, required.anyOf[0])
		}
	}
	if isSet("kv_lora_rank") != isSet("qk_rope_head_dim") {
		return errors.New("latent attention needs both kv_lora_rank and qk_rope_head_dim")
	}

	var unknown []string
	for key := range c {
		if !c.understands(key) {
			unknown = append(unknown, key)
		}
	}

	if len(unknown) > 0 {
		slices.Sort(unknown)
		return fmt.Errorf("cannot tell how the KV cache depends on %s", strings.Join(unknown, ", "))
	}
	return nil
}

// layerNames returns the name of each layer's kind, if the model lists them.
func (c modelConfig) layerNames() (kinds []string) {
	for _, key := range []string{"layer_types", "layers_block_type", "attn_type_list"} {
		if list, _ := c[key].([]any); len(list) > 0 {
			for _, kind := range list {
				kinds = append(kinds, fmt.Sprint(kind))
			}
			return kinds
		}
	}
	return strings.Split(c.stringValue("hybrid_override_pattern"), "")
}

// attentionLayers returns the number of layers that compute keys and values for every token.
func (c modelConfig) attentionLayers() (count int64, _ error) {
	layers := c.firstNumber("num_hidden_layers", "num_layers", "n_layer", "n_layers")
	listed := c.layerNames()
	if len(listed) == 0 {
		return layers, nil
	}

	if layers > 0 && layers != int64(len(listed)) {
		return 0, fmt.Errorf("the model has %d layers, but lists the kinds of %d", layers, len(listed))
	}
	for _, name := range listed {
		if kindsByName[name] == unknownLayer {
			return 0, fmt.Errorf("unknown kind of layer %q", name)
		}
		if kindsByName[name] == fullAttention {
			count++
		}
	}
	return count, nil
}

// valuesPerToken returns how many values all layers together store for one token, or 0 if keys are missing.
func (c modelConfig) valuesPerToken() (int64, error) {
	if err := cmp.Or(c.checkDense(), c.checkKeys()); err != nil {
		return 0, err
	}
	layers, err := c.attentionLayers()
	if err != nil {
		return 0, err
	}
	layers -= c.firstNumber("num_kv_shared_layers")

	// Multi-head latent attention caches one vector instead of keys and values.
	if rank := c.firstNumber("kv_lora_rank"); rank > 0 {
		return layers * (rank + c.firstNumber("qk_rope_head_dim")), nil
	}

	heads := c.firstNumber("num_attention_heads", "n_head", "n_heads")
	kvHeads := c.firstNumber("num_key_value_heads", "num_kv_heads", "multi_query_group_num")
	if c["multi_query"] == true && c["new_decoder_architecture"] != true {
		kvHeads = 1
	}
	headDim := c.firstNumber("qk_head_dim", "head_dim", "attention_head_dim", "kv_channels")
	if heads > 0 && conventionalModel.MatchString(c.stringValue("model_type")) {
		kvHeads = cmp.Or(kvHeads, heads)
		headDim = cmp.Or(headDim, c.firstNumber("hidden_size", "n_embd", "d_model")/heads)
	}
	if headDim == 0 {
		return 0, nil
	}

	allKVHeads := layers * kvHeads
	if blocks, ok := c["block_configs"].([]any); ok {
		allKVHeads = sumKVHeads(blocks, heads)
	}
	return allKVHeads * (headDim + cmp.Or(c.firstNumber("v_head_dim"), headDim)), nil
}

// attentionOf returns the attention's settings from an entry of block_configs, or nil.
func attentionOf(block any) modelConfig {
	fields, _ := block.(map[string]any)
	attention, _ := fields["attention"].(map[string]any)
	return attention
}

// sumKVHeads adds up the KV heads in the block_configs of a Nemotron-NAS model. It returns 0 for another format.
func sumKVHeads(blocks []any, heads int64) (sum int64) {
	for _, block := range blocks {
		attention := attentionOf(block)
		if attention["no_op"] == true || attention["replace_with_linear"] == true {
			continue
		}
		group := attention.firstNumber("n_heads_in_group")
		if group == 0 {
			return 0
		}
		sum += heads / group
	}
	return sum
}

// quantizesKV reports whether the checkpoint asks for a quantized KV cache, which only some engines heed.
func (c modelConfig) quantizesKV() bool {
	quantization, _ := c["quantization_config"].(map[string]any)
	for key, value := range quantization {
		if strings.HasPrefix(key, "kv_cache") && value != nil {
			return true
		}
	}
	return false
}

// BytesPerToken returns the KV cache size of one token, over all layers and ranks, for the model
// that a Hugging Face config.json describes. kvDType overrides the model's data type unless it is ""
// or "auto".
//
// The layers of a draft model do not count. A model with windowed or recurrent layers is an error, and so is a
// configuration that may have any other effect on the size.
func BytesPerToken(configJSON []byte, kvDType string) (int64, error) {
	var outer modelConfig
	if err := json.Unmarshal(nonFinite.ReplaceAll(configJSON, []byte("${1}null")), &outer); err != nil {
		return 0, err
	}
	c := outer.languageModel()

	values, err := c.valuesPerToken()
	if err != nil {
		return 0, fmt.Errorf("%w; %s", err, sizeAdvice)
	}
	if values <= 0 {
		return 0, errors.New("found no attention layers, KV heads or head size; " + sizeAdvice)
	}

	if kvDType == "" || kvDType == "auto" {
		if c.quantizesKV() || outer.quantizesKV() {
			return 0, errors.New("the checkpoint can use a quantized KV cache; set --kv-dtype to what your engine uses")
		}
		kvDType = cmp.Or(
			c.stringValue("dtype"),
			c.stringValue("torch_dtype"),
			outer.stringValue("dtype"),
			outer.stringValue("torch_dtype"),
		)
	}
	valueBytes, err := dtypeBytes(cmp.Or(kvDType, "bfloat16"))
	return values * valueBytes, err
}

// dtypeBytes returns the size of one value of the named data type.
func dtypeBytes(name string) (int64, error) {
	switch {
	case name == "float32", name == "fp32":
		return 4, nil
	case name == "float16", name == "bfloat16", name == "fp16", name == "bf16":
		return 2, nil
	case name == "int8", name == "fp8", strings.HasPrefix(name, "fp8_e"), strings.HasPrefix(name, "float8"):
		return 1, nil
	}
	return 0, fmt.Errorf("data type %q is not float32, float16, bfloat16, fp8 or int8", name)
}
