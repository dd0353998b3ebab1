"""Public models, their usual settings, and what the vLLM connector may save for them.

The dimensions that shape a KV cache are those of each model's config.json, or else the defaults of its
class in transformers. Other dimensions, and those of separate drafts, are approximate.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Model:
    """A row of docs/reference/models.md."""

    name: str
    gpu: str
    config: dict[str, Any]
    flags: dict[str, Any]  # of `vllm serve`
    other_block_size: int
    budget: float  # KiB that all ranks together save per token of the test's prompt
    draft: dict[str, Any] = field(default_factory=dict)  # its method, and its config if it has its own
    tokens: int = 512  # that the test's prompt must hit
    long_prompt: int = 10_000  # tokens of the prompt whose bytes and RPCs are counted


def dimensions(architecture: str, kind: str, *sizes: int, **more: Any) -> dict[str, Any]:
    """Return a config.json. sizes are the layers, heads, KV heads, head size and hidden size."""
    keys = ("num_hidden_layers", "num_attention_heads", "num_key_value_heads", "head_dim", "hidden_size")
    common = {"architectures": [architecture], "model_type": kind, "max_position_embeddings": 131072}
    return common | {"dtype": "bfloat16"} | dict(zip(keys, sizes, strict=False)) | more


def tp(size: int, **flags: Any) -> dict[str, Any]:
    return {"tensor_parallel_size": size, **flags}


YARN = {"type": "yarn", "factor": 2, "original_max_position_embeddings": 65536, "beta_fast": 32, "beta_slow": 1}
FP8_WEIGHTS = {"quant_method": "fp8", "activation_scheme": "dynamic", "fmt": "e4m3", "scale_fmt": "ue8m0"}
KIMI_MLA = {"hidden_size": 7168, "q_lora_rank": 1536, "kv_lora_rank": 512, "vocab_size": 163840}
KIMI_MLA |= {"qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128}
KIMI_FULL_LAYERS = [*range(4, 93, 4), 93]
MINIMAX_SPARSE_LAYERS = [0] * 3 + [1] * 57

QWEN3 = dimensions("Qwen3ForCausalLM", "qwen3", 36, 32, 8, 128, 4096)
LLAMA = dimensions("LlamaForCausalLM", "llama", 80, 64, 8, 128, 8192)
GPT_OSS = dimensions("GptOssForCausalLM", "gpt_oss", 36, 64, 8, 64, 2880, sliding_window=128)
GEMMA = dimensions("Gemma3ForCausalLM", "gemma3_text", 62, 32, 16, 128, 5376, sliding_window=1024)
QWEN3_5 = dimensions("Qwen3_5ForCausalLM", "qwen3_5_text", 64, 24, 4, 256, 5120) | {
    "linear_num_value_heads": 48,
    "mamba_ssm_dtype": "float32",
    "mtp_num_hidden_layers": 1,
}
DEEPSEEK_V3_2 = dimensions("DeepseekV32ForCausalLM", "deepseek_v32", 61, 128, 128, 64, 7168) | {
    "index_topk": 2048,
    "rope_scaling": YARN,
    "num_nextn_predict_layers": 1,
}
DEEPSEEK_V4 = dimensions("DeepseekV4ForCausalLM", "deepseek_v4", 43, 64, 1, 512, 4096) | {
    "compress_ratios": [0, 0] + [4, 128] * 20 + [4, 0],
    "sliding_window": 128,
    "qk_rope_head_dim": 64,
    "num_hash_layers": 3,
    "num_nextn_predict_layers": 1,
    "topk_method": "noaux_tc",
    "rope_scaling": YARN,
    "quantization_config": FP8_WEIGHTS | {"weight_block_size": [128, 128]},
}
GLM = dimensions("GlmMoeDsaForCausalLM", "glm_moe_dsa", 78) | {
    "index_topk_freq": 4,
    "index_skip_topk_offset": 3,
    "num_nextn_predict_layers": 1,
    "topk_method": "noaux_tc",
    "scoring_func": "sigmoid",
}
MINIMAX = dimensions("MiniMaxM3SparseForCausalLM", "minimax_m3_vl_text", 60) | {
    "moe_layer_freq": MINIMAX_SPARSE_LAYERS,
    "sparse_attention_config": {"sparse_attention_freq": MINIMAX_SPARSE_LAYERS},
    "partial_rotary_factor": 0.5,
    "scoring_func": "sigmoid",
    "n_shared_experts": 1,
    "use_routing_bias": True,
}
KIMI = dimensions("KimiLinearForCausalLM", "kimi_linear", 93, 96, **KIMI_MLA) | {
    "mla_use_nope": True,
    "mla_use_output_gate": True,
    "linear_attn_config": {
        "full_attn_layers": KIMI_FULL_LAYERS,
        "kda_layers": [layer for layer in range(1, 94) if layer not in KIMI_FULL_LAYERS],
        "num_heads": 96,
        "head_dim": 128,
        "short_conv_kernel_size": 4,
        "use_full_rank_gate": True,
        "gate_lower_bound": -5.0,
    },
}

MTP = {"method": "mtp"}
QWEN3_DFLASH = dimensions("DFlashDraftModel", "qwen3", 5, 32, 8, 128, 4096, method="dflash") | {
    "dflash_config": {"use_swa": True, "swa_window_size": 256, "mask_token_id": 1, "target_layer_ids": [1, 2]},
}
MINIMAX_EAGLE = dimensions("LlamaForCausalLMEagle3", "llama", 1, 64, 4, 128, 6144, method="eagle3") | {
    "vocab_size": 200064,
    "draft_vocab_size": 32000,
}
KIMI_DSPARK = dimensions("K3DSparkModel", "k3_dspark", 5, 64, 64, method="dspark", **KIMI_MLA) | {
    "target_layer_ids": [1, 2],
    "num_target_layers": 2,
    "target_hidden_size": 7168,
    "mask_token_id": 1,
    "markov_rank": 256,
    "block_size": 3,
}

FP8 = {"kv_cache_dtype": "fp8"}
MINIMAX_ATTENTION = {"backend": "FLASHINFER", "use_trtllm_attention": True, "indexer_kv_dtype": "fp8"}
MINIMAX_FLAGS = tp(8, **FP8, block_size=128, attention_config=MINIMAX_ATTENTION)
KIMI_FLAGS = tp(8, **FP8, decode_context_parallel_size=8, prefix_match_unit=128, attention_backend="TOKENSPEED_MLA")

MODELS = [
    Model("Qwen3-8B", "H100", QWEN3, {}, 16, 157, QWEN3_DFLASH),
    Model("Llama-70B", "H100", LLAMA, tp(8, **FP8), 16, 160),
    Model("Gemma-3-27B", "H100", GEMMA, tp(2), 128, 496, tokens=1152),
    Model("gpt-oss-120b", "B200", GPT_OSS, tp(2), 16, 72),
    Model("DeepSeek-V3.2", "B200", DEEPSEEK_V3_2, tp(8, **FP8), 128, 43, MTP),
    Model("DeepSeek-V4-Flash", "B200", DEEPSEEK_V4, FP8, 512, 65, MTP, long_prompt=112_000),
    Model("GLM-5.2", "B200", GLM, tp(8, **FP8), 128, 48, MTP),
    Model("MiniMax-M3", "B200", MINIMAX, MINIMAX_FLAGS, 256, 69, MINIMAX_EAGLE),
    Model("Qwen3.5-27B", "B200", QWEN3_5, {"prefix_match_unit": 64}, 1024, 365, MTP, tokens=1152),
    Model("Kimi-K3", "B200", KIMI, KIMI_FLAGS, 2048, 103, KIMI_DSPARK, tokens=12800, long_prompt=40_000),
]
