"""Maps SGLang's device pools and ranks to the parts of a namespace.

A group is a set of buffers that share SGLang's slot indices: those of full attention, of a sliding
window or of recurrent states. A page is one SGLang page, or one state, in each buffer of a group.
Within a group, the buffers that several ranks hold alike are a separate part, which is stored once.
A part whose pages would exceed the node's limit is divided into several.

SGLang's modules are imported late, so that the linker can report an incompatible release.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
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
from kvtier.sglang.heads import HeadReplicas
from kvtier.types import MAX_PAGE_BYTES, Part

GROUPS = ("kv", "swa", "mamba")  # SGLang's pool names, by group number

# Pages of this size fit a copier's device buffer. Changing it changes the namespaces of divided states.
_DIVIDED_PAGE_BYTES = 32 << 20

# `kvtier run` adds these flags for the models that it knows.
_USE_STORAGE_BACKEND = (
    "use the storage backend, with these flags instead of the linker's: --enable-hierarchical-cache "
    "--hicache-storage-backend dynamic --hicache-storage-backend-extra-config "
    """'{"backend_name":"kvtier","module_path":"kvtier.sglang","class_name":"KvtierHiCache","interface_v1":1,"""
    """"hicache_storage_pass_prefix_keys":true}'"""
)


@dataclass(frozen=True)
class _Buffers:
    """One of SGLang's pools, as a DevicePoolEntry."""

    entry: Any
    replicas: int  # the number of ranks that hold the same bytes
    stride: int = 1  # the distance between those ranks


class DevicePools:
    """One rank's KV cache.

    Attributes:
        shards: This rank's share of each group.
        checks: The check for NaN of each of those.
        parts: The shards of all ranks, as the namespace lists them.
        stored_bytes: What the node needs to store the whole pools of all ranks.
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
            raise IncompatibleError(f"the linker cannot copy this KV cache: {e}; {_alternative()}") from e

        by_kind: dict[tuple[int, int, int], list[Any]] = defaultdict(list)
        for pool in pools:
            by_kind[GROUPS.index(str(pool.entry.indices_from_pool)), pool.replicas, pool.stride].append(pool.entry)
        self.names = {pool.entry.indices_from_pool for pool in pools}
        self.device = pools[0].entry.kv_buffer[0].device
        self.first_pool = pools[0].entry.device_pool

        window = next((slot.window for slot in params.tree_slots if slot.window), 0)
        last_blocks = (0, -(-window // self._page_tokens), 1)  # by group
        self.shards: dict[Shard, Blocks] = {}
        self.checks: dict[Shard, PageCheck] = {}
        self.parts: list[Part] = []
        self.stored_bytes = 0
        fields = nans.fields_by_address(params)
        digests: set[tuple[int, str]] = set()
        for (number, replicas, stride), entries in sorted(by_kind.items()):
            for blocks, check, digest in _views(entries, fields):
                # A draft may have the model's shapes but other replicas, and the node refuses parts of equal names.
                if (number, digest) in digests:
                    digest += f"x{replicas}"
                digests.add((number, digest))

                for ranks in _replica_sets(self.ranks, replicas, stride):
                    shard = Shard(number, ranks, blocks.page_bytes, check.layers, digest)
                    self.parts.append(Part(shard.name, shard.page_bytes, 1, last_blocks[number], shard.ranks))
                    self.stored_bytes += blocks.count * blocks.page_bytes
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


def _replica_sets(ranks: int, replicas: int, stride: int) -> Iterator[tuple[int, ...]]:
    """Yield each set of ranks that hold the same bytes."""
    span = replicas * stride
    for start in range(0, ranks, span):
        for first in range(start, start + stride):
            yield tuple(range(first, start + span, stride))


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
    from sglang.srt.runtime_context import get_parallel

    if params.attn_cp_size > 1:
        raise ValueError("context parallelism divides its tokens among the ranks")

    cache = params.token_to_kv_pool_allocator.get_kvcache()
    pools = None if get_parallel().dcp_enabled else _plain_pools(server_args, params, cache, ranks)
    if pools is None:
        pools = _described_pools(params, cache, components, ranks)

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


def _described_pools(params: Any, cache: Any, components: set[Any], ranks: int) -> list[_Buffers]:
    """List the pools as SGLang describes them to a linker."""
    from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import resolve_hybrid_device_pool_group
    from sglang.srt.runtime_context import get_parallel

    group = resolve_hybrid_device_pool_group(
        kvcache=cache, page_size=params.page_size, params=params, components=components
    )
    if get_parallel().dcp_enabled and not group.entries[0].dcp_sharded:
        raise ValueError("SGLang does not say how the ranks divide its pages")

    pools = []
    for entry in group.entries:
        # Under decode context parallelism, consecutive ranks take turns at holding a token. Each keeps its
        # share of one of the tree's pages in a smaller page, which has the same number.
        shares = get_parallel().attn_dcp_size if entry.dcp_sharded else 1
        is_replicated = group.rank_replicated or entry.tp_replicated
        pools.append(_Buffers(entry, ranks // shares, stride=shares) if is_replicated else _Buffers(entry, 1))
    return pools


def _plain_pools(server_args: Any, params: Any, cache: Any, ranks: int) -> list[_Buffers] | None:
    """List the pools of the common models, which SGLang does not describe to a linker. None for others.

    Types are compared exactly, because a subclass may keep further state.
    """
    from sglang.srt.mem_cache import memory_pool
    from sglang.srt.mem_cache.hicache_storage import PoolName
    from sglang.srt.mem_cache.hybrid_cache import linker_pool_assembler as assembler
    from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool

    # Each pool, with the name of its slots and a function that counts the ranks which hold one of its heads.
    heads = HeadReplicas(server_args, ranks)
    found: list[tuple[Any, Any, Callable[[], int]]]
    if type(cache) is SWAKVPool:
        found = [(cache.full_kv_pool, PoolName.KV, heads.of_full_layers)]
        found += [(cache.swa_kv_pool, PoolName.SWA, heads.of_window_layers)]
    elif type(cache) is memory_pool.MiniMaxSparseKVPool:
        indexers = (pool for pool in (cache.index_kv_pool, cache.index_k_pool) if pool is not None)
        found = [(cache.main_pool, PoolName.KV, heads.of_full_layers)]
        found += [(pool, PoolName.KV, heads.of_indexer) for pool in indexers]
    else:
        pool = cache.full_kv_pool if type(cache) is memory_pool.HybridLinearKVPool else cache
        found = [(pool, PoolName.KV, heads.of_all_layers)]
    for draft in (*params.mtp_draft_device_pools, *params.sidecar_draft_device_pools):
        pool = draft.full_kv_pool if type(draft) is memory_pool.HybridLinearKVPool else draft
        name = PoolName.SWA if draft.follows_target_swa_ids else PoolName.KV
        found.append((pool, name, functools.partial(heads.of_draft, draft)))

    plain_types = (memory_pool.MHATokenToKVPool, memory_pool.MHATokenToKOnlyPool, memory_pool.MLATokenToKVPool)
    if any(type(pool) not in plain_types for pool, _, _ in found):
        return None

    pools = []
    for pool, name, count_replicas in found:
        if pool.page_size != params.page_size:
            raise ValueError(f"a pool has pages of {pool.page_size} tokens, and the radix tree of {params.page_size}")
        if type(pool) is memory_pool.MLATokenToKVPool:
            replicas = ranks  # latent attention has no heads to divide
        else:
            replicas = count_replicas() if pool.head_num == 1 else 1
        pools.append(_Buffers(_plain_entry(name, pool), replicas))

    if any(slot.component == "MAMBA" for slot in params.tree_slots):
        state = params.token_to_kv_pool_allocator.state
        entry = assembler._mamba_device_pool_entry(state, cache.start_layer, params.mtp_draft_mamba_pools)
        pools.append(_Buffers(entry, 1))
    return pools


def _plain_entry(name: Any, pool: Any) -> Any:
    """Return the DevicePoolEntry of a pool of keys and values, of keys alone, or of latent vectors."""
    from sglang.srt.mem_cache import memory_pool
    from sglang.srt.mem_cache.hybrid_cache import linker_pool_assembler as assembler

    if type(pool) is memory_pool.MHATokenToKVPool:
        return assembler._mha_device_pool_entry(name, pool, {}, pool.page_size)
    return assembler.DevicePoolEntry(
        name=name,
        indices_from_pool=name,
        device_pool=pool,
        components=[pool.k_buffer if type(pool) is memory_pool.MHATokenToKOnlyPool else pool.kv_buffer],
        layer_mapping={},
        page_size=pool.page_size,
        rows_are_pages=False,
    )


def _alternative() -> str:
    """Say what the user can do about a KV cache that the linker cannot copy."""
    from sglang.srt.runtime_context import get_context, get_parallel

    # With these settings, SGLang refuses HiCache, or any storage backend but its own.
    args = get_context().resolved_server_args_dict()
    changes = []
    if "fp4" in args["kv_cache_dtype"]:
        changes.append("use --kv-cache-dtype fp8_e4m3")
    if args["enable_int8_mamba_checkpoint"]:
        changes.append("remove --enable-int8-mamba-checkpoint")
    if get_parallel().dcp_enabled and not changes:
        changes.append("remove --dcp-size")
    return f"{' and '.join(changes)}, or run without kvtier" if changes else _USE_STORAGE_BACKEND
