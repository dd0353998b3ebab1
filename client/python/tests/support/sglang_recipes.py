"""Launch recipes of public models for SGLang.

They come from InferenceX's agent benchmarks and SGLang's cookbook, and keep the flags that concern the
cache, except HiCache's. The dimensions of Qwen3.5-397B, MiniMax-M3 and Gemma 4 are approximate.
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
KIMI = {"architectures": ["KimiK3ForConditionalGeneration"], "model_type": "kimi_k3", "dtype": "bfloat16"}
KIMI |= {"text_config": shapes.KIMI}

_SPARSE_MLA = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "index_head_dim": 128, "index_topk": 2048}
GLM = shapes.GLM | _SPARSE_MLA
DEEPSEEK_V3_2 = shapes.DEEPSEEK_V3_2 | _SPARSE_MLA
DEEPSEEK_V4 = shapes.DEEPSEEK_V4 | {"index_head_dim": 128, "index_topk": 512, "index_n_heads": 64, "hc_mult": 4}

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
    Recipe("kimi-tp8", "Kimi-K3", KIMI, "--tp 8"),
    Recipe("kimi-dp2-lazy", "Kimi-K3", KIMI, f"--tp 16 --attn-dp-size 2 {FP8} {_LAZY_STATES}"),
    Recipe("kimi-dcp8", "Kimi-K3", KIMI, "--tp 8 --dcp-size 8"),
    Recipe("kimi-pp2", "Kimi-K3", KIMI, "--tp 8 --pp-size 2"),
    Recipe("glm-tp8-mtp", "GLM-5.2", GLM, f"--tp 8 {FP8} {MTP}"),
    Recipe("glm-dp8-prefill", "GLM-5.2", GLM, f"{_DP8} {FP8} {PREFILL} {MTP}"),
    Recipe("glm-cp8-prefill", "GLM-5.2", GLM, f"{_CP8} {FP8} {PREFILL} {MTP}"),
    Recipe("minimax-tp4", "MiniMax-M3", MINIMAX, "--tp 4 --attention-backend fa4"),
    Recipe("v32-dp8-mtp", "DeepSeek-V3.2", DEEPSEEK_V3_2, f"{_DP8} {MTP}"),
    Recipe("v4-tp8-mtp", "DeepSeek-V4-Flash", DEEPSEEK_V4, f"--tp 8 --enable-deepseek-v4-fp4-indexer {MTP}"),
    Recipe("v4-dp8-prefill", "DeepSeek-V4-Flash", DEEPSEEK_V4, f"{_DP8} {PREFILL} {MTP}"),
    Recipe("gptoss-tp2", "gpt-oss-120b", shapes.GPT_OSS, "--tp 2"),
    Recipe("gemma4-tp2", "Gemma-4-31B", GEMMA4, "--tp 2"),
]
