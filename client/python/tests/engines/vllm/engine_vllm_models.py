"""Tests model families and parallel layouts in real vLLM engines, with small random-weight models.

The reference is the same engine's cold run: for some of these models, vLLM and transformers differ.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import engine_models as models
import pytest
import safetensors.torch
import torch
import transformers as hf
from engine_vllm import prompt, save_checkpoint
from engine_vllm_child import parse_report, run_child, transfer_config
from launcher import Nodes

SIZES = {**models.COMMON, **models.ATTENTION, "num_key_value_heads": 2}


def alternating_window_model() -> Any:
    config = {**SIZES, "tie_word_embeddings": True, "sliding_window": 40}
    model = hf.Gemma2ForCausalLM(hf.Gemma2Config(**config, num_hidden_layers=4))
    with torch.no_grad():
        # Otherwise the embedding dominates and the KV cache has no effect.
        model.model.embed_tokens.weight.mul_(0.1)
    return model


def mla_model() -> Any:
    """Build a model with DeepSeek's real latent sizes, the only ones that the CPU kernel supports."""
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_attention_heads": 4, "num_key_value_heads": 4}
    config = hf.DeepseekV3Config(**models.COMMON, **sizes, num_hidden_layers=2, q_lora_rank=64)
    return hf.DeepseekV3ForCausalLM(config)


def chunked_attention_model() -> Any:
    layers = {"num_hidden_layers": 2, "no_rope_layers": [1, 0], "moe_layers": [], "interleave_moe_layer_step": 0}
    return hf.Llama4ForCausalLM(
        hf.Llama4TextConfig(**SIZES, **layers, intermediate_size_mlp=256, attention_chunk_size=128)
    )


def mamba_hybrid() -> Any:
    mamba = {"mamba_n_heads": 8, "mamba_d_head": 32, "mamba_d_ssm": 256, "mamba_d_state": 16, "mamba_chunk_size": 32}
    return hf.FalconH1ForCausalLM(hf.FalconH1Config(**SIZES, **mamba, num_hidden_layers=2))


def linear_hybrid() -> Any:
    linear = {f"linear_{name}": 128 for name in ("key_head_dim", "value_head_dim")}
    linear |= {f"linear_num_{name}_heads": 2 for name in ("key", "value")}
    layers = {"num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"]}
    experts = {"num_experts": 2, "num_experts_per_tok": 1, "moe_intermediate_size": 64}
    return hf.Qwen3NextForCausalLM(
        hf.Qwen3NextConfig(**SIZES | {"head_dim": 128, "num_key_value_heads": 4}, **linear, **layers, **experts)
    )


# The model, vLLM's options, and the metric that must count the loaded bytes.
CASES = {
    "window": (models.mistral, {}, "in_place_bytes"),
    "full+window": (alternating_window_model, {}, "in_place_bytes"),
    "bfloat16": (models.llama, {"dtype": "bfloat16"}, ""),
    "pipeline": (
        lambda: models.llama(layers=3),
        {"pipeline_parallel_size": 2},
        "in_place_bytes",
    ),
    "mla": (mla_model, {"force_chunks": True}, "copied_bytes"),
    "chunked": (chunked_attention_model, {}, "copied_bytes"),
    "mamba": (mamba_hybrid, {"block_size": 128}, "copied_bytes"),
    "linear": (linear_hybrid, {"dtype": "bfloat16"}, "copied_bytes"),
}


def check_warm_equals_cold(child: Any, counter: str) -> None:
    """Assert that the second round hit and produced the first round's tokens.

    counter, if set, names the only metric that may count the loaded bytes.
    """
    cold, warm = parse_report(child, "RESULT")
    assert [tokens for tokens, _ in warm] == [tokens for tokens, _ in cold]
    assert all(len(set(tokens)) > 4 for tokens, _ in cold), "a degenerate answer would prove nothing"
    assert [(cold_hit, warm_hit > 0) for (_, cold_hit), (_, warm_hit) in zip(cold, warm, strict=True)] == [
        (0, True)
    ] * len(cold)

    metrics = parse_report(child, "METRICS")
    assert not counter or {"in_place_bytes", "copied_bytes"} & set(metrics) == {counter}
    assert "failed_loads" not in metrics
    assert "nan_blocks" not in metrics


@pytest.mark.parametrize("case", CASES)
def test_warm_tokens_equal_cold(nodes: Nodes, tmp_path: Path, case: str) -> None:
    build, options, counter = CASES[case]
    torch.manual_seed(3)

    # In some cases, a hit must end at a prefill chunk boundary. Results in bfloat16 and from vLLM's
    # CPU kernels for MLA depend on batch shapes, and the Mamba kernel keeps no state inside a chunk.
    lengths = (260, 270) if case in ("bfloat16", "mla", "mamba", "linear") else (193, 333)
    prompts = [prompt(tokens, seed=tokens) for tokens in lengths]
    child = run_child(save_checkpoint(tmp_path, build()), nodes().socket, prompts, max_model_len=512, **options)
    check_warm_equals_cold(child, counter)
    assert all(re.search(r"\((\d+) of \1 buffers", coverage) for coverage in parse_report(child, "NAN_COVERAGE"))


def test_nan_does_not_outlive_the_engines_cache(nodes: Nodes, tmp_path: Path) -> None:
    weights = save_checkpoint(tmp_path, models.make("gqa"))
    child = run_child(weights, nodes().socket, [prompt(200, seed=1)], nan_once=True)
    [(faulty_tokens, _)], [(tokens, cached)] = parse_report(child, "RESULT")
    assert (cached, tokens != faulty_tokens) == (0, True)
    assert parse_report(child, "METRICS")["nan_blocks"] > 0


def test_two_ranks_read_from_their_own_devices(nodes: Nodes, tmp_path: Path) -> None:
    node = nodes(hbm="64MiB", device="host:0,host:1")
    transfer = transfer_config(node.socket, in_place_tier="hbm")
    weights = save_checkpoint(tmp_path, models.make("gqa"))
    child = run_child(weights, node.socket, [prompt(200, seed=1)], tensor_parallel_size=2, kv_transfer_config=transfer)
    check_warm_equals_cold(child, "in_place_bytes")


def test_pages_serve_another_tensor_parallel_size(nodes: Nodes, tmp_path: Path) -> None:
    """Each size reads what the other wrote. Rounding differs, so log probabilities are only close."""
    node, weights = nodes(), save_checkpoint(tmp_path, models.make("gqa"))
    first, second = prompt(200, seed=1), prompt(200, seed=2)

    def score(size: int, *prompts: list[int]) -> list[Any]:
        child = run_child(weights, node.socket, list(prompts), tensor_parallel_size=size, score=True)
        return parse_report(child, "SCORES")

    (first_cold,) = score(2, first)
    first_warm, second_cold = score(1, first, second)
    (second_warm,) = score(2, second)
    for cold, warm in ((first_cold, first_warm), (second_cold, second_warm)):
        assert cold[1] == 0
        assert warm == [cold[0], 192, pytest.approx(cold[2], abs=0.01)]


def test_replicated_head_is_stored_once(nodes: Nodes, tmp_path: Path) -> None:
    torch.manual_seed(3)
    weights = save_checkpoint(tmp_path, models.llama(kv_heads=1))
    child = run_child(weights, nodes().socket, [prompt(200, seed=1)], tensor_parallel_size=2)
    check_warm_equals_cold(child, "in_place_bytes")
    assert parse_report(child, "METRICS")["saved_bytes"] == 192 * 4 * 2 * 32 * 4  # tokens, layers, K and V, floats


def test_eagle_speculation(nodes: Nodes, tmp_path: Path) -> None:
    weights = save_checkpoint(tmp_path / "target", models.make("gqa"))
    head = models.llama(layers=1)
    head.config.architectures = ["LlamaForCausalLM"]
    head.config.save_pretrained(tmp_path / "head")
    tensors = {
        name: t
        for name, t in head.model.state_dict().items()
        if "input_layernorm" not in name and name != "norm.weight"
    }
    safetensors.torch.save_file(
        tensors | {"fc.weight": torch.randn(256, 512) / 20}, tmp_path / "head" / "model.safetensors"
    )

    speculation = {"method": "eagle", "model": str(tmp_path / "head"), "num_speculative_tokens": 2}
    child = run_child(weights, nodes().socket, [prompt(200, seed=1)], speculative_config=speculation)
    check_warm_equals_cold(child, "copied_bytes")
