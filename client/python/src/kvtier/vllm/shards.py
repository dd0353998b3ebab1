"""Describes a worker's pages: what they contain, and which other ranks hold the same bytes.

vLLM's own description of how ranks divide a block is in its offloading connector
(canonical_mapping.py). The tests compare this module with it.
"""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import blake3
import torch
from vllm import envs
from vllm.platforms import current_platform

from kvtier._integration import reshard
from kvtier._integration.blocks import TokenOrder
from kvtier.vllm import compat, identity, release
from kvtier.vllm.layout import Group, WorkerShard

if TYPE_CHECKING:
    from vllm.config import ParallelConfig, VllmConfig
    from vllm.model_executor.layers.attention_layer_base import AttentionLayerBase
    from vllm.v1.kv_cache_interface import KVCacheSpec

# These GPU backends store a token's keys and then its values, head by head, in the layout's order.
_PACKED_BACKENDS = ("FLASH_ATTN", "FLASHINFER", "TRITON_ATTN")
# MiniMax-M3 divides the heads of its sparse attention as usual, but every rank computes the same index keys.
_MINIMAX_BACKENDS = ("MINIMAX_M3_SPARSE", "CUTLASS_MSA", "TRITON_MSA")
_MINIMAX_INDEXER = "MINIMAX_M3_SPARSE_INDEXER"
_PLAIN_SPECS = ("AttentionSpec", "FullAttentionSpec", "SlidingWindowSpec", "ChunkedLocalAttentionSpec")
_LATENT_SPECS = ("MLAAttentionSpec", "SelfAddressedMLASpec")
_KV_HEADS_KEY = re.compile(r"(key_value|kv)_heads?(_num)?$|heads_in_group$|query_groups$|query_group_num$")


def divide_group(vllm_config: VllmConfig, group: Group, caches: Mapping[str, torch.Tensor]) -> list[Group]:
    """Return the sets of a worker's layers in a group that each form a shard, with `Group.padded` filled in.

    Layers that every rank has in full are separated from divided ones, so that they are stored only once.
    """
    modules = vllm_config.compilation_config.static_forward_context
    padded = {}
    for name, size in group.layer_bytes.items():
        spec = group.specs[name]
        if not group.recurrent and size < spec.page_size_bytes and name in caches:
            kernel_blocks = size // caches[name][0].nbytes
            if kernel_blocks == 1:
                kernel_blocks = compat.spread_kernel_blocks(name, spec, modules[name].get_attn_backend())
            if kernel_blocks > 1:
                padded[name] = kernel_blocks

    replicated = {name: spec for name, spec in group.specs.items() if _is_replicated(spec, _backend(modules.get(name)))}
    divided = {name: spec for name, spec in group.specs.items() if name not in replicated}
    has_heads = all(type(spec).__name__ in _PLAIN_SPECS for spec in divided.values())
    is_separated = has_heads and vllm_config.parallel_config.tensor_parallel_size > 1
    return [
        dataclasses.replace(group, specs=specs, padded={name: padded[name] for name in specs if name in padded})
        for specs in filter(None, (divided, replicated) if is_separated else (group.specs,))
    ]


def whole_pages(group: Group, caches: Mapping[str, torch.Tensor], count: int) -> dict[str, torch.Tensor]:
    """Return caches, with a view of shape (count, elements) for each layer whose kernels use its padding."""
    views = dict(caches)
    for name in group.padded:
        cache, spec = caches[name], group.specs[name]
        stride = cache.stride(0) * (spec.num_states // cache.shape[2])
        views[name] = cache.as_strided((count, spec.page_size_bytes // cache.element_size()), (stride, 1))
    return views


def describe_shard(vllm_config: VllmConfig, group: Group, rank: int, caches: Mapping[str, torch.Tensor]) -> WorkerShard:
    """Describe a worker's layers of a group. rank is pp_rank * tp_size + tp_rank."""
    modules = vllm_config.compilation_config.static_forward_context
    backends = {name: _backend(modules.get(name)) for name in group.specs}
    plain = {name: backend if _is_plain(group.specs[name], backend) else "" for name, backend in backends.items()}
    plain |= dict.fromkeys(group.padded, "")
    kv_heads = _total_kv_heads(vllm_config, group, backends)

    # A backend may divide a block into smaller ones, which matters if heads come before tokens.
    formats, runs = [], set()
    for name, size in group.layer_bytes.items():
        spec = group.specs[name]
        sub_blocks = size // caches[name][0].nbytes if name in caches else 1
        layer_runs = spec.block_size if group.order == "NHC" else max(sub_blocks, 1)
        runs.add(layer_runs if plain[name] or not kv_heads else 0)
        scales = _scales(spec, modules.get(name))
        formats.append((name, _spec_format(spec, backends[name], bool(plain[name]), kv_heads), layer_runs, scales))
    formats_text = repr([formats, envs.VLLM_SSM_CONV_STATE_LAYOUT if group.recurrent else group.padded or None])

    return WorkerShard(
        group=group.index,
        ranks=_replicas(vllm_config.parallel_config, rank, kv_heads),
        page_bytes=sum(group.layer_bytes.values()),
        layers=len(group.specs),
        digest=blake3.blake3(formats_text.encode()).hexdigest(8),
        head_runs=1 if kv_heads == 1 else runs.pop() if len(runs) == 1 else 0,
        kv_heads=kv_heads,
        backends=frozenset(plain.values()),
        first_layer=next(iter(group.specs)),
        token_shapes=_token_shapes(group, plain, caches),
    )


def token_order(parallel: ParallelConfig, group: Group, shard: WorkerShard, rank: int) -> TokenOrder:
    """Return where a worker's pages have the tokens of a block."""
    is_sharded = all(spec.dcp_sharded for spec in group.specs.values())
    ranks = parallel.decode_context_parallel_size if is_sharded else 1
    return TokenOrder(shard.token_shapes, ranks, rank % ranks, parallel.cp_kv_cache_interleave_size)


def _token_shapes(
    group: Group, plain: Mapping[str, str], caches: Mapping[str, torch.Tensor]
) -> tuple[tuple[int, ...], ...]:
    """Return `TokenOrder.shapes`, or () unless every layer's kernels keep each token's bytes where its view does."""
    shapes = []
    for name, size in group.layer_bytes.items():
        is_known = plain[name] in _PACKED_BACKENDS or _is_plain_latent(group.specs[name], size)
        if not is_known or name not in caches:
            return ()
        kernel_block = caches[name][0]
        heads, tokens = len(kernel_block) if group.order == "HNC" else 1, kernel_block.shape[1]
        shapes.append((size // kernel_block.nbytes, heads, tokens, kernel_block.nbytes // heads // tokens))
    return tuple((len(list(run)), *shape) for shape, run in itertools.groupby(shapes))


def _is_plain_latent(spec: KVCacheSpec, size: int) -> bool:
    """Return whether a layer of `size` bytes per block is one MLA vector per token, with no scales in the page."""
    if type(spec).__name__ not in _LATENT_SPECS or not (current_platform.is_cuda() or current_platform.is_cpu()):
        return False
    is_indexer = getattr(spec.cache_role, "name", "") == "INDEXER"
    has_numbers = spec.dtype.is_floating_point or spec.kv_quant_mode.name == "FP8_PER_TENSOR"
    return has_numbers and not is_indexer and size == spec.block_size * spec.head_size * spec.dtype.itemsize


def _is_replicated(spec: KVCacheSpec, backend: str) -> bool:
    """Return whether all tensor-parallel ranks have the same bytes of a layer."""
    is_minimax = backend == _MINIMAX_INDEXER and current_platform.is_cuda() and release.is_tested()
    return is_minimax or getattr(spec, "max_tp_shards", None) == 1


def _has_whole_heads(spec: KVCacheSpec, backend: str) -> bool:
    """Return whether ranks with the same heads of a layer have the same bytes."""
    is_minimax = backend in _MINIMAX_BACKENDS and current_platform.is_cuda() and release.is_tested()
    return is_minimax or _is_plain(spec, backend)


def _backend(module: AttentionLayerBase) -> str:
    """Return the name of a layer's attention backend, or "" if it has none."""
    try:
        return str(module.get_attn_backend().get_name())
    except (AttributeError, NotImplementedError):
        return ""


def _is_plain(spec: KVCacheSpec, backend: str) -> bool:
    """Return whether each head of a layer has its own bytes, which do not depend on the other heads."""
    if type(spec).__name__ not in _PLAIN_SPECS or not release.is_tested():
        return False
    is_repacked = spec.num_head_slots is not None or spec.state_content_bytes is not None or spec.tokens_per_state != 1
    modes = ("NONE", "FP8_PER_TENSOR") if backend in _PACKED_BACKENDS else ("NONE",) if backend == "CPU_ATTN" else ()
    return not is_repacked and spec.kv_quant_mode.name in modes


def _spec_format(spec: KVCacheSpec, backend: str, is_plain: bool, kv_heads: int) -> str:
    """Describe a layer's bytes. Where possible, this depends on neither the release nor the parallel size."""
    if is_plain:
        heads = f"{kv_heads} in total" if kv_heads else spec.num_kv_heads
        return f"{spec.block_size} {heads} {spec.head_size} {spec.head_size_v} {spec.dtype} {spec.kv_quant_mode.name}"

    # Backends can arrange blocks of the same size differently. Those for MLA share the code that writes.
    return f"{spec!r} {'' if getattr(spec, 'max_tp_shards', None) == 1 else backend}"


def _scales(spec: KVCacheSpec, module: AttentionLayerBase) -> list[Any]:
    """Return the scales of a quantized layer. Ranks or engines with other scales cannot share its pages."""
    if not getattr(spec, "kv_quant_mode", 0):
        return []
    return [scale.tolist() for name in ("_k_scale", "_v_scale") if (scale := getattr(module, name, None)) is not None]


def _total_kv_heads(vllm_config: VllmConfig, group: Group, backends: Mapping[str, str]) -> int:
    """Return the KV heads that the ranks divide in every layer of a group, or 0 if that is not certain."""
    specs = group.specs.values()
    if all(map(_is_replicated, specs, backends.values())):
        return 1
    if not all(map(_has_whole_heads, specs, backends.values())):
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


def _replicas(parallel: ParallelConfig, rank: int, kv_heads: int) -> tuple[int, ...]:
    """Return the ranks that hold the same bytes as rank, including itself."""
    count = max(parallel.tensor_parallel_size // kv_heads, 1) if kv_heads else 1
    context = parallel.decode_context_parallel_size
    if count % context:
        return (rank,)

    # Under context parallelism, consecutive ranks with the same heads hold different tokens.
    first = rank - rank % count
    return tuple(range(first + rank % context, first + count, context))
