"""Launch recipes of public models for SGLang.

They come from InferenceX's agent benchmarks and SGLang's cookbook, and keep the flags that concern the
cache, except HiCache's. The dimensions of Qwen3.5-397B, MiniMax-M3 and Gemma 4 are approximate.
So are those of Qwen3.8-Flash-Next, GLM-5.3-Flash and DeepSeek-V4.1, whose flags are only the usual ones.
"""

from __future__ import annotations

import copy
import math
import re
from dataclasses import dataclass
from typing import Any

import model_shapes as shapes
from sglang_engine import qwen3_5


@dataclass(frozen=True)
class Recipe:
    """A row of SGLang's table in docs/reference/models.md."""

    name: str
    model: str
    config: dict[str, Any]
    flags: str
    draft: dict[str, Any] | None = None  # the config.json of a separate draft

    @property
    def ranks(self) -> int:
        return math.prod(map(int, re.findall(r"--(?:tp|pp-size) (\d+)", self.flags)))


def with_layers(config: dict[str, Any], layers: int) -> dict[str, Any]:
    """Return a model's config.json with only its first layers."""
    config = copy.deepcopy(config)
    text = config.get("text_config", config)
    for settings in (text, text.get("sparse_attention_config", {})):
        for name, value in settings.items():
            if isinstance(value, list) and len(value) == text["num_hidden_layers"]:
                settings[name] = value[:layers]
    if linear := text.get("linear_attn_config"):  # it numbers the layers from 1
        for name in ("full_attn_layers", "kda_layers"):
            linear[name] = [layer for layer in linear[name] if layer <= layers]
    text["num_hidden_layers"] = layers
    return config


QWEN_27B = qwen3_5("qwen3_5", "Qwen3_5ForConditionalGeneration", shapes.QWEN3_5)
QWEN_397B = qwen3_5(
    "qwen3_5_moe",
    "Qwen3_5MoeForConditionalGeneration",
    shapes.QWEN3_5 | shapes.dimensions("", "", 60, 32, 2, 256, 4096, linear_num_value_heads=64),
)
_QWEN_NEXT_TEXT = shapes.QWEN3_5 | shapes.dimensions("", "", 48, 24, 2, 256, 2560, partial_rotary_factor=0.25)
_QWEN_NEXT_TEXT |= {"indexer_n_heads": 4, "indexer_kv_heads": 1, "indexer_head_dim": 128}
_QWEN_NEXT_TEXT |= {"indexer_budget": 2048, "indexer_compress_ratio": 4, "ple_layer_ids": [2], "eos_token_id": 1}
QWEN_NEXT = qwen3_5("qwen4_exp", "Qwen4ExpForConditionalGeneration", _QWEN_NEXT_TEXT)

KIMI = {"architectures": ["KimiK3ForConditionalGeneration"], "model_type": "kimi_k3", "dtype": "bfloat16"}
KIMI |= {"text_config": shapes.KIMI}

_SPARSE_MLA = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "index_head_dim": 128, "index_topk": 2048}
GLM = shapes.GLM | _SPARSE_MLA
DEEPSEEK_V3_2 = shapes.DEEPSEEK_V3_2 | _SPARSE_MLA
DEEPSEEK_V4 = shapes.DEEPSEEK_V4 | {"index_head_dim": 128, "index_topk": 512, "index_n_heads": 64, "hc_mult": 4}
DEEPSEEK_V4_1 = DEEPSEEK_V4 | shapes.dimensions("DeepseekV41ForCausalLM", "deepseek_v41", 40, 64, 1, 512, 5120)
DEEPSEEK_V4_1 |= {
    "compress_ratios": [0, 0] + [2] * 18 + [1] * 20 + [0],
    "kv_source_layer_ids": [2, 8, 14, 20],
    "index_source_layer_ids": [2, 8, 14, 20, 24, 28, 32, 36],
    "index_n_heads": 32,
    "num_hash_layers": 0,
    "candidate_source_layer_id": 20,
    "candidate_topk_blocks": 2048,
    "candidate_block_size": 8,
}

# Two layers of each kind. SGLang requires all of these fields.
SMALL_ERNIE = DEEPSEEK_V4 | shapes.dimensions("Ernie5_5_MoeForCausalLM", "ernie5_5_moe", 4, 64, 1, 512, 4096)
SMALL_ERNIE |= {"vocab_size": 131072}
SMALL_ERNIE |= {"compress_ratios": [128, -2, 128, -2], "o_lora_rank": 1024, "hc_eps": 1e-6, "hc_sinkhorn_iters": 20}
SMALL_ERNIE |= {"hybrid_mla_kv_lora_rank": 512, "hybrid_mla_q_lora_rank": 1024, "hybrid_mla_num_attention_heads": 64}
SMALL_ERNIE |= {"hybrid_mla_qk_nope_head_dim": 128, "hybrid_mla_qk_rope_head_dim": 64, "hybrid_mla_v_head_dim": 128}
SMALL_ERNIE |= {"hidden_act": "situ", "activation_situ_beta": 4.0, "activation_situ_linear_beta": 25.0}
SMALL_ERNIE |= {"latent_moe_use_norm": True, "moe_latent_size": 1024, "moe_split_feature_routing": True}
SMALL_ERNIE |= {"multimax": "lm_head", "n_group": 1, "topk_group": 1, "routed_scaling_factor_learnable": True}

_GLM_FLASH_SPARSE_LAYERS = range(3, 45, 4)
GLM_FLASH = {"architectures": ["Glm5NextForConditionalGeneration"], "model_type": "glm5_next", "dtype": "bfloat16"}
GLM_FLASH["text_config"] = {
    "model_type": "glm5_next_text",
    "num_hidden_layers": 45,
    "layer_types": [
        "deepseek_sparse_attention" if layer in _GLM_FLASH_SPARSE_LAYERS else "linear_attention" for layer in range(45)
    ],
    "linear_attn_config": {
        "num_heads": 64,
        "head_dim": 128,
        "short_conv_kernel_size": 4,
        "kda_layers": [layer for layer in range(45) if layer not in _GLM_FLASH_SPARSE_LAYERS],
        "full_attn_layers": list(_GLM_FLASH_SPARSE_LAYERS),
    },
    "index_head_dim": 128,
    "index_topk": 2048,
    "index_n_heads": 32,
    "index_kpool": 4,
    "index_kpool_compress": True,
    "index_kpool_always_select_tail": True,
    "mla_use_nope": True,
    "mhc": True,
}

_MINIMAX_TEXT = shapes.MINIMAX | shapes.dimensions("MiniMaxM3SparseForCausalLM", "", 60, 64, 4, 128, 6144)
del _MINIMAX_TEXT["model_type"]
_MINIMAX_TEXT["vocab_size"] = 200064
_MINIMAX_TEXT["sparse_attention_config"] = shapes.MINIMAX["sparse_attention_config"] | {
    "use_sparse_attention": True,
    "sparse_index_dim": 128,
    "sparse_num_index_heads": 4,
    "sparse_block_size": 128,
    "sparse_topk_blocks": 16,
    "sparse_disable_index_value": shapes.MINIMAX_SPARSE_LAYERS,
}
MINIMAX = {"architectures": ["MiniMaxM3SparseForConditionalGeneration"], "model_type": "minimax_m3_vl"}
MINIMAX |= {"text_config": _MINIMAX_TEXT, "dtype": "bfloat16"}

GEMMA4 = shapes.dimensions("Gemma4ForCausalLM", "gemma4_text", 60, 32, 16, 256, 5376, sliding_window=1024)
GEMMA4 |= {"global_head_dim": 512, "num_global_key_value_heads": 4, "attention_k_eq_v": True}

DRAFT_STEPS = "--speculative-num-steps 3 --speculative-eagle-topk 1 --speculative-num-draft-tokens 4"
MTP = f"--speculative-algorithm EAGLE {DRAFT_STEPS}"
FP8 = "--kv-cache-dtype fp8_e4m3"
PREFILL = "--disaggregation-mode prefill"
_DP8 = "--tp 8 --attn-dp-size 8"
_QWEN = f"{FP8} --mamba-ssm-dtype bfloat16"
_TRTLLM = "--attention-backend trtllm_mha"
_LAZY_STATES = "--mamba-ssm-dtype bfloat16 --mamba-radix-cache-strategy extra_buffer_lazy"
_CP8 = "--tp 8 --attn-cp-size 8 --enable-prefill-cp --cp-strategy interleave --enable-dsa-cache-layer-split"

RECIPES = [
    Recipe("qwen397-tp2-mtp", "Qwen3.5-397B", QWEN_397B, f"--tp 2 {_QWEN} {_TRTLLM} {MTP}"),
    Recipe(
        "qwen397-tp4-mtp", "Qwen3.5-397B", QWEN_397B, f"--tp 4 {_QWEN} {_TRTLLM} --mamba-max-states-per-path 1 {MTP}"
    ),
    Recipe("qwen397-tp8-mtp", "Qwen3.5-397B", QWEN_397B, f"--tp 8 {_QWEN} --attention-backend flashinfer {MTP}"),
    Recipe("qwen397-tp4-prefill", "Qwen3.5-397B", QWEN_397B, f"--tp 4 {_QWEN} {_TRTLLM} {PREFILL}"),
    Recipe("qwen27", "Qwen3.5-27B", QWEN_27B, ""),
    Recipe("qwen-next-tp2", "Qwen3.8-Flash-Next", QWEN_NEXT, "--tp 2"),
    Recipe("kimi-tp8", "Kimi-K3", KIMI, "--tp 8"),
    Recipe("kimi-dp2-lazy", "Kimi-K3", KIMI, f"--tp 16 --attn-dp-size 2 {FP8} {_LAZY_STATES}"),
    Recipe("kimi-dcp8", "Kimi-K3", KIMI, "--tp 8 --dcp-size 8"),
    Recipe("kimi-pp2", "Kimi-K3", KIMI, "--tp 8 --pp-size 2"),
    Recipe("glm-tp8-mtp", "GLM-5.2", GLM, f"--tp 8 {FP8} {MTP}"),
    Recipe("glm-dp8-prefill", "GLM-5.2", GLM, f"{_DP8} {FP8} {PREFILL} {MTP}"),
    Recipe("glm-cp8-prefill", "GLM-5.2", GLM, f"{_CP8} {FP8} {PREFILL} {MTP}"),
    Recipe("glm-flash-tp4", "GLM-5.3-Flash", GLM_FLASH, "--tp 4"),
    Recipe("minimax-tp4", "MiniMax-M3", MINIMAX, "--tp 4 --attention-backend fa4"),
    Recipe("v32-dp8-mtp", "DeepSeek-V3.2", DEEPSEEK_V3_2, f"{_DP8} {MTP}"),
    Recipe("v4-tp8-mtp", "DeepSeek-V4-Flash", DEEPSEEK_V4, f"--tp 8 --enable-deepseek-v4-fp4-indexer {MTP}"),
    Recipe("v4-dp8-prefill", "DeepSeek-V4-Flash", DEEPSEEK_V4, f"{_DP8} {PREFILL} {MTP}"),
    Recipe("v41-tp4", "DeepSeek-V4.1", DEEPSEEK_V4_1, "--tp 4"),
    Recipe("gptoss-tp2", "gpt-oss-120b", shapes.GPT_OSS, "--tp 2"),
    Recipe("gemma4-tp2", "Gemma-4-31B", GEMMA4, "--tp 2"),
]
