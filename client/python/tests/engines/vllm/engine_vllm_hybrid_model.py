"""A real forward pass over partial blocks: a tiny Qwen3-Next in the model runner of the official vLLM wheel.

vLLM's CPU backend gets no partial blocks, so attention is vLLM's Triton kernel, in Triton's interpreter. The wheel has
no CPU operators, so the gated delta rule (Yang et al., arXiv:2412.06464) and its convolution are plain PyTorch here.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import engine_vllm_child as child
import pytest
import torch
import transformers as hf
from engine_vllm_stepped import text
from launcher import Nodes
from torch.nn import functional
from vllm.model_executor.layers.mamba.gdn import qwen_gdn_linear_attn
from vllm.model_executor.layers.mamba.ops.cpu import gdn_attention
from vllm.model_executor.models import qwen3_next
from vllm.platforms.cpu import CpuPlatform
from vllm.v1.attention.backends.registry import AttentionBackendEnum

from kvtier._integration import blocks
from kvtier.vllm import connector

UNIT = 8  # tokens per hash; a page has 32
MAX_ERROR = 1e-3  # of any log probability


def gates(A_log: Any, a: Any, b: Any, dt_bias: Any) -> tuple[Any, Any]:
    return -A_log.exp() * functional.softplus(a + dt_bias), b.sigmoid()


def delta_rule(query: Any, key: Any, value: Any, g: Any, beta: Any, initial_state: Any, **batch: Any) -> Any:
    """Update each request's state in place, token by token, and export it at the request's checkpoint."""
    query, key = (functional.normalize(tensor[0], dim=-1) for tensor in (query, key))
    output = torch.empty_like(value)
    starts, checkpoints = batch["cu_seqlens"], batch.get("checkpoint_offsets")
    for row, slot in enumerate(batch["initial_state_indices"].tolist()):
        state = initial_state[slot]  # by head, key dimension and value dimension
        for done, token in enumerate(range(starts[row], starts[row + 1]), 1):
            state *= g[token].exp()[:, None, None]
            error = value[0, token] - torch.einsum("hk,hkv->hv", key[token], state)
            state += torch.einsum("h,hk,hv->hkv", beta[token], key[token], error)
            output[0, token] = torch.einsum("hk,hkv->hv", query[token], state)
            if checkpoints is not None and done == checkpoints[row]:
                initial_state[batch["checkpoint_slots"][row]] = state
    return output, None


def decode(A_log: Any, dt_bias: Any, q: Any, k: Any, v: Any, a: Any, b: Any, **batch: Any) -> Any:
    output, _ = delta_rule(q, k, v, *gates(A_log, a, b, dt_bias), batch["initial_state_source"], **batch)
    return output.transpose(0, 1)


def convolve(x: Any, conv_state: Any, weight: Any, bias: Any, activation: Any, conv_state_indices: Any) -> Any:
    window = torch.cat([conv_state[conv_state_indices], x[:, :, None]], -1)
    conv_state[conv_state_indices] = window[:, :, 1:]
    return functional.silu((window * weight).sum(-1))


def run_layer(qkv: Any, b: Any, a: Any, output: Any, name: Any) -> None:
    context = gdn_attention.get_forward_context()
    layer = context.no_compile_layers[gdn_attention._resolve_layer_name(name)]
    if context.attn_metadata is not None:
        gdn_attention._cpu_gdn_attention_nonspec(layer, context.attn_metadata[layer.prefix], qkv, b, a, output)


def supply_operators(patch: pytest.MonkeyPatch) -> None:
    """Make the CPU platform choose what a GPU would, and give it the operators that the wheel lacks."""
    replacements = [
        (CpuPlatform, "get_attn_backend_cls", lambda *_, **__: AttentionBackendEnum.TRITON_ATTN.get_path()),
        (torch.cuda, "get_device_capability", lambda *_: (9, 0)),
        (torch.ops._C, "init_cpu_memory_env", lambda _: None),
        (torch.ops.vllm, "cpu_gdn_attention_core", run_layer),
        (gdn_attention, "_CPU_GDN_ATTENTION_OPS_REGISTERED", True),
        # On a CPU with bf16 instructions, vLLM would choose a native convolution, which the wheel also lacks.
        (torch.cpu, "_is_avx512_bf16_supported", lambda: False),
        (gdn_attention, "is_arm_bf16", lambda: False),
        (gdn_attention, "causal_conv1d_update_cpu", convolve),
        (gdn_attention.ops, "fused_gdn_gating_cpu", gates),
        (gdn_attention.ops, "chunk_gated_delta_rule_cpu", delta_rule),
        (gdn_attention.ops, "fused_sigmoid_gating_delta_rule_update_cpu", decode),
        (qwen3_next.Qwen3NextForCausalLM, "set_moe_parameters", lambda _: None),  # this model has no experts
    ]
    for owner, name, value in replacements:
        patch.setattr(owner, name, value, raising=False)
    patch.setattr(qwen_gdn_linear_attn.QwenGatedDeltaNetAttention, "get_cache_checkpoint_alignment", lambda _: UNIT)


def save_model(directory: Path) -> None:
    config = hf.Qwen3NextConfig(
        vocab_size=512,
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=3,
        layer_types=["linear_attention", "full_attention", "linear_attention"],
        mlp_only_layers=[0, 1, 2],
        num_experts=2,
        num_experts_per_tok=1,
        head_dim=32,
        num_attention_heads=1,
        num_key_value_heads=1,
        linear_key_head_dim=32,
        linear_value_head_dim=32,
        linear_num_key_heads=1,
        linear_num_value_heads=1,
        initializer_range=0.2,
    )
    torch.manual_seed(0)
    model = hf.Qwen3NextForCausalLM(config)
    for name, parameter in model.named_parameters():
        if name.endswith("A_log"):
            parameter.data.fill_(-5)  # by default, the model would forget a wrong state within a few tokens
    model.save_pretrained(directory)


@dataclass
class Reply:
    hit: int
    tokens: list[int]
    log_probabilities: torch.Tensor

    def error(self, other: Reply) -> float:
        return float((self.log_probabilities - other.log_probabilities).abs().max())


class Engine:
    def __init__(self, llm: Any) -> None:
        self._llm = llm
        self._logits: list[torch.Tensor] = []
        model = llm.llm_engine.model_executor.driver_worker.model_runner.model
        model.logits_processor.register_forward_hook(lambda _, __, logits: self._logits.append(logits.clone()))

    def run(self, prompt: list[int], new: int, salt: str = "shared") -> Reply:
        """Generate from an empty and overwritten KV cache. A new salt gives a miss."""
        assert self._llm.reset_prefix_cache()
        for worker in connector._workers_in_process:
            for view in (view for shard in worker._shards.values() for view in shard.views):
                view.numpy()[1:] = 0x3E

        request = {"prompt_token_ids": prompt, "cache_salt": salt}
        (output,) = self._llm.generate(request, child.sampling(new, None), use_tqdm=False)
        child.step_until_idle(self._llm)
        log_probabilities = torch.cat(self._logits[-new:]).log_softmax(-1)
        return Reply(output.num_cached_tokens, list(output.outputs[0].token_ids), log_probabilities)


@pytest.fixture
def engine(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Engine]:
    supply_operators(monkeypatch)
    save_model(tmp_path)
    socket = nodes().socket
    llm = child.start_engine(
        str(tmp_path),
        socket,
        max_model_len=256,
        prefix_match_unit=UNIT,
        num_gpu_blocks_override=40,
        compilation_config={"custom_ops": ["none"]},
        kv_transfer_config=child.transfer_config(socket, load_mode="copy"),
    )
    yield Engine(llm)
    llm.llm_engine.engine_core.shutdown()


def test_hits_on_partial_blocks_give_the_same_probabilities(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(case: str, prompt: list[int], new: int, hit: int) -> Reply:
        cold = engine.run(prompt, new, salt=case)
        warm = engine.run(prompt, new)
        assert (cold.hit, warm.hit) == (0, hit), case
        assert warm.error(cold) < MAX_ERROR, case
        return cold

    first = text(51)
    engine.run(first, 2)
    right = check("retry", first, 2, hit=48)
    second = first + right.tokens + text(9, 1)
    reply = check("next turn", second, 4, hit=48)
    check("after a reply that completes a page", second + reply.tokens + text(3, 2), 1, hit=64)
    check("fork at the partial block", first[:48] + text(27, 3), 1, hit=48)
    check("fork before the partial block", first[:45] + text(2, 4), 1, hit=32)

    # Negative controls: the comparison notices a load that loses the states, or the partial attention page.
    real_load = blocks.HostCopier.load
    for loses_states in (True, False):

        def load(self: Any, group: Any, ids: Any, *args: Any, loses_states: bool = loses_states, **kwargs: Any) -> None:
            real_load(self, group, ids, *args, **kwargs)
            is_state = not group.token_order.shapes
            if is_state == loses_states:
                group.views[0].numpy()[ids[-1]] = 0

        monkeypatch.setattr(blocks.HostCopier, "load", load)
        assert engine.run(first, 2).error(right) > 10 * MAX_ERROR
