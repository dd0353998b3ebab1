"""Maps SGLang's device pools and ranks to the parts of a namespace.

A group is a set of buffers that share SGLang's slot indices: those of full attention, of a sliding
window or of recurrent states. A page is one SGLang page, or one state, in each buffer of a group.
Within a group, the buffers that several ranks hold alike are a separate part, which is stored once.
A part whose pages would exceed the node's limit is divided into several.

SGLang's modules are imported late, so that the linker can report an incompatible release.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import blake3
import numpy as np
import numpy.typing as npt

from kvtier._integration.blocks import Blocks
from kvtier._integration.jobs import Shard
from kvtier._integration.nans import Field, PageCheck
from kvtier.errors import IncompatibleError, InvalidError
from kvtier.sglang import nans
from kvtier.types import MAX_PAGE_BYTES, Part

GROUPS = ("kv", "swa", "mamba")  # SGLang's pool names, by group number

# Pages of this size fit a copier's device buffer. Changing it changes the namespaces of divided states.
_DIVIDED_PAGE_BYTES = 32 << 20

# These shard their KV heads with QKVParallelLinear, which gives consecutive ranks the same head if
# there are fewer heads than ranks. Other models may arrange them differently.
_REPLICATING_MODELS = {
    f"{family}ForCausalLM" for family in ("Llama", "Mixtral", "Qwen2", "Qwen2Moe", "Qwen3", "Qwen3Moe", "Glm4Moe")
}


@dataclass(frozen=True)
class _Buffers:
    """One of SGLang's pools, as a DevicePoolEntry."""

    entry: Any
    replicas: int  # consecutive ranks that hold the same bytes


class DevicePools:
    """One rank's KV cache.

    Attributes:
        shards: This rank's share of each group.
        checks: The check for NaN of each of those.
        parts: The shards of all ranks, as the namespace lists them.
        names: SGLang's name of each group that is present.
    """

    def __init__(self, server_args: Any, params: Any, components: set[Any]) -> None:
        """Take SGLang's arguments to a linker. Raises IncompatibleError for a cache that it cannot copy."""
        group = params.attn_tp_cache_group or params.tp_cache_group
        self.rank: int = group.rank() if group is not None else 0
        self.ranks: int = group.size() if group is not None else 1
        self._page_tokens = int(params.page_size)
        try:
            pools = _find_pools(server_args, params, components, self.ranks)
        except (ValueError, AssertionError) as e:  # SGLang raises both for pools that it cannot link
            raise IncompatibleError(f"the linker cannot copy this KV cache: {e}; use the storage backend") from e

        by_kind: dict[tuple[int, int], list[Any]] = defaultdict(list)
        for pool in pools:
            by_kind[GROUPS.index(str(pool.entry.indices_from_pool)), pool.replicas].append(pool.entry)
        self.names = {pool.entry.indices_from_pool for pool in pools}
        self.device = pools[0].entry.kv_buffer[0].device
        self.first_pool = pools[0].entry.device_pool

        window = next((slot.window for slot in params.tree_slots if slot.window), 0)
        last_blocks = (0, -(-window // self._page_tokens), 1)  # by group
        self.shards: dict[Shard, Blocks] = {}
        self.checks: dict[Shard, PageCheck] = {}
        self.parts: list[Part] = []
        fields = nans.fields_by_address(params)
        for (number, replicas), entries in sorted(by_kind.items()):
            for blocks, check, digest in _views(entries, fields):
                for first in range(0, self.ranks, replicas):
                    ranks = tuple(range(first, first + replicas))
                    shard = Shard(number, ranks, blocks.page_bytes, check.layers, digest)
                    self.parts.append(Part(shard.name, shard.page_bytes, 1, last_blocks[number], shard.ranks))
                    if self.rank in shard.ranks:
                        self.shards[shard], self.checks[shard] = blocks, check

    def block_ids(self, group: int, indices: npt.NDArray[np.int64], pages: int) -> list[int]:
        """Convert SGLang's slot indices to block IDs. Raises InvalidError unless they are whole pages."""
        slots = 1 if GROUPS[group] == "mamba" else self._page_tokens
        ids = indices[::slots] // slots
        whole = np.array_equal(indices, (ids[:, None] * slots + np.arange(slots)).ravel())
        if not whole or len(ids) != pages or (ids <= 0).any():  # SGLang's page 0 is padding
            raise InvalidError(f"{len(indices)} slots of pool {GROUPS[group]} are not {pages} whole pages")
        return list(ids.tolist())


def _views(entries: Sequence[Any], fields: dict[int, Field]) -> Iterator[tuple[Blocks, PageCheck, str]]:
    """For each part of the entries' buffers, yield its blocks, its check for NaN and a digest of its shapes."""
    buffers: dict[str, Any] = {}
    sizes, shapes = {}, {}
    for entry in entries:
        page_sizes = [size for component in entry.buffer_meta for _, _, size in component]
        for buffer, size in zip(entry.kv_buffer, page_sizes, strict=True):
            name = f"{entry.name}.{len(buffers)}"
            buffers[name], sizes[name] = buffer, size
            shapes[name] = (name, type(entry.device_pool).__name__, buffer.dtype, buffer.shape[1:], buffer.stride()[1:])

    count = min(buffer.nbytes // sizes[name] for name, buffer in buffers.items())
    for part in _divide(sizes):
        digest = blake3.blake3(repr([shapes[name] for name in part]).encode()).hexdigest(8)
        check = PageCheck((size, fields.get(buffers[name].data_ptr())) for name, size in part.items())
        yield Blocks(part, buffers, count), check, digest


def _divide(sizes: dict[str, int]) -> list[dict[str, int]]:
    """Divide buffers, given with their bytes per page, into parts whose pages a node accepts."""
    if sum(sizes.values()) <= MAX_PAGE_BYTES:
        return [sizes]

    parts: list[dict[str, int]] = []
    for name, size in sizes.items():
        if not parts or sum(parts[-1].values()) + size > _DIVIDED_PAGE_BYTES:
            parts.append({})
        parts[-1][name] = size
    return parts


def _find_pools(server_args: Any, params: Any, components: set[Any], ranks: int) -> list[_Buffers]:
    """List the pools of the model and of its drafts. Raises ValueError if one is not supported."""
    from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import resolve_hybrid_device_pool_group
    from sglang.srt.runtime_context import get_parallel

    if params.attn_cp_size > 1 or get_parallel().dcp_enabled:
        raise ValueError("context parallelism divides its tokens among the ranks")

    cache = params.token_to_kv_pool_allocator.get_kvcache()
    pools = _plain_pools(server_args, params, cache, ranks)
    if pools is None:
        group = resolve_hybrid_device_pool_group(
            kvcache=cache, page_size=params.page_size, params=params, components=components
        )
        pools = [_Buffers(e, ranks if group.rank_replicated or e.tp_replicated else 1) for e in group.entries]

    for pool in pools:
        layout = getattr(pool.entry.device_pool, "kv_cache_layout", "nhd")
        if layout != "nhd" or pool.entry.placement is not None or not all(b.numel() for b in pool.entry.kv_buffer):
            raise ValueError(f"{type(pool.entry.device_pool).__name__} is sharded, or its layout ({layout}) is not nhd")

    # A pool that was left out would be read uninitialized after a hit.
    needed = {"kv" if component.name == "FULL" else component.name.lower() for component in components}
    found = {str(pool.entry.indices_from_pool) for pool in pools}
    if needed != found or not found <= set(GROUPS):
        raise ValueError(f"its radix tree has the pools {sorted(needed)}, but {sorted(found)} can be copied")
    return pools


def _plain_pools(server_args: Any, params: Any, cache: Any, ranks: int) -> list[_Buffers] | None:
    """List the pools of the common models, which SGLang does not describe to a linker. None for others.

    Types are compared exactly, because a subclass may keep further state.
    """
    from sglang.srt.mem_cache import memory_pool
    from sglang.srt.mem_cache.hicache_storage import PoolName
    from sglang.srt.mem_cache.hybrid_cache import linker_pool_assembler as assembler
    from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool

    if type(cache) is SWAKVPool:
        targets = [(PoolName.KV, cache.full_kv_pool), (PoolName.SWA, cache.swa_kv_pool)]
    else:
        targets = [(PoolName.KV, cache.full_kv_pool if type(cache) is memory_pool.HybridLinearKVPool else cache)]
    drafts = []
    for draft in (*params.mtp_draft_device_pools, *params.sidecar_draft_device_pools):
        pool = draft.full_kv_pool if type(draft) is memory_pool.HybridLinearKVPool else draft
        drafts.append((PoolName.SWA if draft.follows_target_swa_ids else PoolName.KV, pool))
    if any(type(p) not in (memory_pool.MHATokenToKVPool, memory_pool.MLATokenToKVPool) for _, p in targets + drafts):
        return None

    pools = []
    for number, (name, pool) in enumerate(targets + drafts):
        if pool.page_size != params.page_size:
            raise ValueError(f"a pool has pages of {pool.page_size} tokens, and the radix tree of {params.page_size}")
        if type(pool) is memory_pool.MHATokenToKVPool:
            entry = assembler._mha_device_pool_entry(name, pool, {}, params.page_size)
            replicas = _head_replicas(server_args, pool, ranks) if number == 0 else 1
        else:
            entry = assembler.DevicePoolEntry(
                name=name,
                indices_from_pool=name,
                device_pool=pool,
                components=[pool.kv_buffer],
                layer_mapping={},
                page_size=params.page_size,
                rows_are_pages=False,
            )
            replicas = ranks  # latent attention has no heads to divide
        pools.append(_Buffers(entry, replicas))

    if any(slot.component == "MAMBA" for slot in params.tree_slots):
        state = params.token_to_kv_pool_allocator.state
        entry = assembler._mamba_device_pool_entry(state, cache.start_layer, params.mtp_draft_mamba_pools)
        pools.append(_Buffers(entry, 1))
    return pools


def _head_replicas(server_args: Any, pool: Any, ranks: int) -> int:
    """Return how many consecutive ranks are known to hold the same KV head of the target model."""
    from sglang.srt.arg_groups.model_override_base import model_config_of
    from sglang.srt.runtime_context import get_context

    args = get_context().resolved_server_args_dict()
    pads_heads = args["device"] != "cuda"  # on a CPU, SGLang adds empty heads instead of replicating
    has_rank_scales = bool(args["quantization_param_path"])
    if ranks == 1 or ranks != args["tp_size"] or pool.head_num != 1 or pads_heads or has_rank_scales:
        return 1

    model = model_config_of(server_args)
    heads = int(model.get_total_num_kv_heads())
    is_listed = model.hf_config.architectures[0] in _REPLICATING_MODELS and args["model_impl"] != "transformers"
    return ranks // heads if is_listed and ranks % heads == 0 else 1
