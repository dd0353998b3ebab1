"""Describes a worker's pages: what they contain, and which other ranks hold the same bytes.

vLLM's own description of how ranks divide a block is in its offloading connector
(canonical_mapping.py). The tests compare this module with it.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Any

import blake3
import torch
from vllm import envs

from kvtier._integration import reshard
from kvtier.vllm import identity, release
from kvtier.vllm.layout import Group, WorkerShard

# These GPU backends store a token's keys and then its values, head by head, in the layout's order.
_PACKED_BACKENDS = ("FLASH_ATTN", "FLASHINFER", "TRITON_ATTN")
_PLAIN_SPECS = ("AttentionSpec", "FullAttentionSpec", "SlidingWindowSpec", "ChunkedLocalAttentionSpec")
_KV_HEADS_KEY = re.compile(r"(key_value|kv)_heads?(_num)?$|heads_in_group$|query_groups$|query_group_num$")


def describe_shard(vllm_config: Any, group: Group, rank: int, caches: Mapping[str, torch.Tensor]) -> WorkerShard:
    """Describe a worker's layers of a group. rank is pp_rank * tp_size + tp_rank."""
    modules = vllm_config.compilation_config.static_forward_context
    backends = {name: _backend(modules.get(name)) for name in group.specs}
    plain = {name: backend if _is_plain(group.specs[name], backend) else "" for name, backend in backends.items()}
    kv_heads = _total_kv_heads(vllm_config, group, plain)

    # A backend may divide a block into smaller ones, which matters if heads come before tokens.
    formats, runs = [], set()
    for name, size in group.layer_bytes.items():
        spec = group.specs[name]
        sub_blocks = size // caches[name][0].nbytes if name in caches else 1
        layer_runs = spec.block_size if group.order == "NHC" else max(sub_blocks, 1)
        runs.add(layer_runs)
        scales = _scales(spec, modules.get(name))
        formats.append((name, _spec_format(spec, backends[name], bool(plain[name]), kv_heads), layer_runs, scales))
    formats_text = repr([formats, envs.VLLM_SSM_CONV_STATE_LAYOUT if group.recurrent else None])

    return WorkerShard(
        group=group.index,
        ranks=_replicas(vllm_config.parallel_config, rank, kv_heads),
        page_bytes=sum(group.layer_bytes.values()),
        layers=len(group.specs),
        digest=blake3.blake3(formats_text.encode()).hexdigest(8),
        head_runs=1 if kv_heads == 1 else runs.pop() if len(runs) == 1 else 0,
        kv_heads=kv_heads,
        backends=frozenset(plain.values()),
    )


def _backend(module: Any) -> str:
    """Return the name of a layer's attention backend, or "" if it has none."""
    try:
        return str(module.get_attn_backend().get_name())
    except (AttributeError, NotImplementedError):
        return ""


def _is_plain(spec: Any, backend: str) -> bool:
    """Return whether each head of a layer has its own bytes, which do not depend on the other heads."""
    if type(spec).__name__ not in _PLAIN_SPECS or not release.is_tested():
        return False
    is_repacked = spec.num_head_slots is not None or spec.state_content_bytes is not None or spec.tokens_per_state != 1
    modes = ("NONE", "FP8_PER_TENSOR") if backend in _PACKED_BACKENDS else ("NONE",) if backend == "CPU_ATTN" else ()
    return not is_repacked and spec.kv_quant_mode.name in modes


def _spec_format(spec: Any, backend: str, is_plain: bool, kv_heads: int) -> str:
    """Describe a layer's bytes. Where possible, this depends on neither the release nor the parallel size."""
    if is_plain:
        heads = f"{kv_heads} in total" if kv_heads else spec.num_kv_heads
        return f"{spec.block_size} {heads} {spec.head_size} {spec.head_size_v} {spec.dtype} {spec.kv_quant_mode.name}"

    # Backends can arrange blocks of the same size differently. Those for MLA share the code that writes.
    return f"{spec!r} {'' if getattr(spec, 'max_tp_shards', None) == 1 else backend}"


def _scales(spec: Any, module: Any) -> list[Any]:
    """Return the scales of a quantized layer. Ranks or engines with other scales cannot share its pages."""
    if not getattr(spec, "kv_quant_mode", 0):
        return []
    return [scale.tolist() for name in ("_k_scale", "_v_scale") if (scale := getattr(module, name, None)) is not None]


def _total_kv_heads(vllm_config: Any, group: Group, plain: Mapping[str, str]) -> int:
    """Return the KV heads that the ranks divide in every layer of a group, or 0 if that is not certain."""
    specs = group.specs.values()
    if all(getattr(spec, "max_tp_shards", None) == 1 for spec in specs):
        return 1
    if not all(plain.values()):
        return 0

    # A rank with one head cannot see whether other ranks have the same one. So every count in the
    # configuration must agree: some models have more heads in certain layers, or in the draft model.
    size = vllm_config.parallel_config.tensor_parallel_size
    models = [vllm_config.model_config]
    if (draft := identity.draft_model(vllm_config)) is not None:
        models.append(draft)
        if vllm_config.speculative_config.draft_tensor_parallel_size not in (None, size):
            return 0

    total: int = vllm_config.model_config.get_total_num_kv_heads()
    counts = [model.get_total_num_kv_heads() for model in models]
    for model in models:
        for section in identity.nested_dicts(
            [model.hf_text_config.to_dict(), dataclasses.asdict(model.model_arch_config)]
        ):
            counts += [value for key, value in section.items() if _KV_HEADS_KEY.search(str(key)) and value is not None]

    is_uniform = all(count == total for count in counts)
    is_divided = total > 0 and reshard.can_split(total, size)
    return (
        total if is_uniform and is_divided and {spec.num_kv_heads for spec in specs} == {max(total // size, 1)} else 0
    )


def _replicas(parallel: Any, rank: int, kv_heads: int) -> tuple[int, ...]:
    """Return the ranks that hold the same bytes as rank, including itself."""
    count = max(parallel.tensor_parallel_size // kv_heads, 1) if kv_heads else 1
    context = parallel.decode_context_parallel_size
    if count % context:
        return (rank,)

    # Under context parallelism, consecutive ranks with the same heads hold different tokens.
    first = rank - rank % count
    return tuple(range(first + rank % context, first + count, context))
