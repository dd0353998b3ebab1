"""Small offline models with random weights, whose output is sensitive to their KV cache."""

from __future__ import annotations

from typing import Any

import torch
import transformers as hf

COMMON = {"vocab_size": 512, "max_position_embeddings": 8192, "initializer_range": 0.2, "tie_word_embeddings": False}
ATTENTION = {"hidden_size": 256, "intermediate_size": 512, "num_attention_heads": 8, "head_dim": 32}


def llama(kv_heads: int = 2, layers: int = 4, **overrides: Any) -> Any:
    config = hf.LlamaConfig(
        **{**COMMON, **ATTENTION, "num_key_value_heads": kv_heads, "num_hidden_layers": layers, **overrides}
    )
    return hf.LlamaForCausalLM(config)


def length_dependent_rope(kind: str) -> Any:
    """Build a model whose RoPE frequencies change once the prompt exceeds 96 tokens."""
    factors = {"short_factor": [1.0] * 16, "long_factor": [4.0] * 16, "original_max_position_embeddings": 96}
    if kind == "longrope":
        return llama(layers=2, rope_parameters={"rope_type": kind, "rope_theta": 1e4, "factor": 4.0, **factors})

    dynamic = {"rope_type": "dynamic", "rope_theta": 1e4, "factor": 4.0}
    if kind == "dynamic":
        return llama(layers=2, rope_parameters=dynamic, max_position_embeddings=96)

    rope_by_layer_type = {"sliding_attention": {"rope_type": "default", "rope_theta": 1e4}, "full_attention": dynamic}
    config = hf.Gemma3TextConfig(
        **{**COMMON, "max_position_embeddings": 96},
        **ATTENTION,
        num_key_value_heads=2,
        num_hidden_layers=2,
        sliding_window=24,
        layer_types=["sliding_attention", "full_attention"],
        rope_parameters=rope_by_layer_type,
    )
    return hf.Gemma3ForCausalLM(config)


def mistral() -> Any:
    """Build a model with a sliding window in every layer."""
    config = hf.MistralConfig(**COMMON, **ATTENTION, num_key_value_heads=2, num_hidden_layers=3, sliding_window=24)
    return hf.MistralForCausalLM(config)


def gemma2() -> Any:
    """Build a model with a sliding window in every other layer, and with logit soft-capping."""
    config = hf.Gemma2Config(**COMMON, **ATTENTION, num_key_value_heads=2, num_hidden_layers=4, sliding_window=40)
    return hf.Gemma2ForCausalLM(config)


def deepseek(**overrides: Any) -> Any:
    """Build a model with multi-head latent attention, whose keys and values have different widths."""
    config = hf.DeepseekV3Config(
        **COMMON,
        hidden_size=128,
        intermediate_size=256,
        moe_intermediate_size=64,
        num_hidden_layers=3,
        num_attention_heads=4,
        num_key_value_heads=4,
        n_routed_experts=4,
        n_group=1,
        topk_group=1,
        num_experts_per_tok=2,
        kv_lora_rank=32,
        q_lora_rank=48,
        qk_rope_head_dim=16,
        qk_nope_head_dim=32,
        v_head_dim=32,
        **{"first_k_dense_replace": 1} | overrides,
    )
    return hf.DeepseekV3ForCausalLM(config)


MODELS = {
    "gqa": llama,
    "mha": lambda: llama(kv_heads=8),
    "window": mistral,
    "hybrid": gemma2,
    "mla": deepseek,
}


def make(kind: str, seed: int = 0) -> Any:
    """Build one of MODELS in eval mode, with weights determined by seed."""
    torch.manual_seed(seed)
    return MODELS[kind]().eval()


def prompt(tokens: int, seed: int = 0, rows: int = 1) -> torch.Tensor:
    """Return random token IDs of shape [rows, tokens], determined by seed."""
    return torch.randint(1, 512, (rows, tokens), generator=torch.Generator().manual_seed(seed))


def greedy(model: Any, ids: torch.Tensor, new: int = 24) -> torch.Tensor:
    """Generate the reference output without kvtier."""
    out: torch.Tensor = model.generate(ids, attention_mask=torch.ones_like(ids), **options(new))
    return out


def options(new: int = 24) -> dict[str, Any]:
    """Return the arguments that make `generate` produce exactly `new` greedy tokens."""
    return {"max_new_tokens": new, "min_new_tokens": new, "do_sample": False, "pad_token_id": 0, "eos_token_id": None}
