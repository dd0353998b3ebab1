"""Simulates an SGLang engine without a model: real pools, allocators, radix trees and linker wrappers.

Each rank has a thread, and the ranks' collectives run over gloo. "Computing" a token writes bytes
that depend on the tokens up to it and on the share of the model that the rank holds.
"""

from __future__ import annotations

import dataclasses
import itertools
import re
import zlib
from array import array
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import numpy as np
import sglang_cpu  # noqa: F401  # isort: split
import torch
from conftest import eventually
from launcher import Node
from sglang.srt import runtime_context
from sglang.srt.configs.mamba_utils import Mamba2CacheParams, Mamba2StateShape
from sglang.srt.managers.req import Req
from sglang.srt.mem_cache import memory_pool
from sglang.srt.mem_cache.allocator.paged import PagedTokenToKVPoolAllocator
from sglang.srt.mem_cache.allocator.swa import SWATokenToKVPoolAllocator
from sglang.srt.mem_cache.base_prefix_cache import InsertParams
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.static_kv_storage import StaticPoolShape, kv_storage_of
from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool
from sglang.srt.mem_cache.unified_cache.linker_factory import create_unified_cache_linker
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
from sglang.srt.sampling.sampling_params import SamplingParams

PAGE = 64
TOKENS = 32 * PAGE  # per pool
WINDOW = 100
COMMON = {"page_size": PAGE, "dtype": torch.bfloat16, "device": "cpu", "enable_memory_saver": False}


def attention_pool(heads: int = 2, layers: int = 2, **changes: Any) -> Any:
    settings = COMMON | {"size": TOKENS, "head_num": heads, "head_dim": 16, "layer_num": layers}
    return memory_pool.MHATokenToKVPool(**settings | changes)


def latent_pool(**changes: Any) -> Any:
    settings = COMMON | {"size": TOKENS, "kv_lora_rank": 32, "qk_rope_head_dim": 8, "layer_num": 2}
    return memory_pool.MLATokenToKVPool(**settings | changes)


def cache_params(kind: str, pool: Any = None) -> CacheInitParams:
    """Build one rank's pools as SGLang's configurator does. `pool` replaces that of a plain model."""
    rows = {"size": 4, "row_width": TOKENS, "device": "cpu", "enable_memory_saver": False}
    requests = memory_pool.ReqToTokenPool(**rows)
    if kind.startswith("states"):
        sizes = {"intermediate_size": 16, "n_groups": 1, "num_heads": 2, "head_dim": 8, "state_size": 4}
        state_layers, slots = [0, 2], 16
        if match := re.fullmatch(r"states of (\d+) Qwen3.5-27B layers", kind):
            sizes = {"intermediate_size": 6144, "n_groups": 16, "num_heads": 48, "head_dim": 128, "state_size": 128}
            state_layers, slots = list(range(4, 4 + int(match[1]))), 2
        shape = Mamba2StateShape.create(tp_world_size=1, conv_kernel=4, **sizes)
        requests = memory_pool.HybridReqToTokenPool(
            **rows,
            mamba_size=slots,
            mamba_spec_state_size=4,
            cache_params=Mamba2CacheParams(shape=shape, layers=state_layers),
            mamba_layer_ids=state_layers,
            enable_mamba_extra_buffer=True,
        )
        latent = {"use_mla": True, "kv_lora_rank": 32, "qk_rope_head_dim": 8} if "mla" in kind else {}
        layers = {"head_num": 2, "head_dim": 16, "full_attention_layer_ids": [1, 3]}
        pool = memory_pool.HybridLinearKVPool(TOKENS, mamba_pool=requests.state.pool, **COMMON | layers | latent)
    elif kind == "window":
        layers = {"swa_attention_layer_ids": [0, 2], "full_attention_layer_ids": [1]}
        pool = SWAKVPool(TOKENS, TOKENS, head_num=2, head_dim=16, **COMMON | layers)
    elif kind == "indexer":
        sizes = {"kv_lora_rank": 32, "qk_rope_head_dim": 8, "kv_cache_dim": 40, "index_head_dim": 128}
        pool = memory_pool.DSATokenToKVPool(TOKENS, layer_num=2, **COMMON | sizes)
    elif pool is None:
        pool = latent_pool() if kind.startswith("mla") else attention_pool(1 if kind == "one head" else 2)

    if kind == "window":
        allocator = SWATokenToKVPoolAllocator(TOKENS, TOKENS, PAGE, pool.dtype, "cpu", pool, need_sort=False)
    else:
        allocator = PagedTokenToKVPoolAllocator(pool.size, PAGE, pool.dtype, "cpu", pool, need_sort=False)
    if kind.startswith("states"):
        allocator.state = requests.state
    tree_shape = StaticPoolShape(
        has_window=kind == "window",
        has_state=kind.startswith("states"),
        token_capacity=pool.size,
        window=WINDOW if kind == "window" else None,
        checkpoint_interval=PAGE,
    )
    return CacheInitParams(
        disable=False,
        req_to_token_pool=requests,
        token_to_kv_pool_allocator=allocator,
        page_size=PAGE,
        is_eagle=kind.endswith("draft"),
        sidecar_draft_device_pools=(attention_pool(layers=1),) if kind.endswith("draft") else (),
        sliding_window_size=tree_shape.window,
        enable_mamba_extra_buffer=tree_shape.has_state,
        tree_slots=kv_storage_of(requests, allocator, shape=tree_shape).tree_slots(),
    )


class Rank:
    """One scheduler's radix tree and linker.

    Attributes:
        head: The share of grouped-query attention that it computes. Ranks with the same one hold the same bytes.
    """

    def __init__(self, node: Node, params: CacheInitParams, group: Any, head: int, settings: dict[str, Any]) -> None:
        self.head = head
        self._params = params
        self._allocator = params.token_to_kv_pool_allocator
        self.cache = UnifiedRadixCache(params)
        self.cache._all_reduce_attn_groups = lambda tensor, op: group.allreduce(tensor, op).wait()
        extra = {"endpoint": f"unix://{node.socket}", "stall_timeout": 60, "staging_bytes": 4 << 20} | settings
        self.linker = create_unified_cache_linker(
            runtime_context.get_context().server_args,
            dataclasses.replace(params, attn_tp_cache_group=group),
            backend="dynamic",
            config={"linker": "KvtierLinker", "linker_module_path": "kvtier.sglang", "linker_extra_config": extra},
            components=set(self.cache.components),
        )
        self.cache.init_cache_linker(self.linker)

    def _rows(self, slots: torch.Tensor, state: Any) -> list[tuple[torch.Tensor, torch.Tensor, int]]:
        """Return each buffer with its last rows that a prefix needs, and the rank's share of it."""
        cache = self._allocator.get_kvcache()
        pools = [(pool, slots) for pool in (getattr(cache, "full_kv_pool", cache), *self._drafts)]
        if isinstance(cache, SWAKVPool):
            pools.append((cache.swa_kv_pool, self._allocator.translate_loc_from_full_to_swa(slots[-WINDOW:])))

        rows = []
        for pool, indices in pools:
            if isinstance(pool, memory_pool.MLATokenToKVPool):
                rows += [(buffer, indices, 0) for buffer in pool.kv_buffer]
                pages = indices[::PAGE] // PAGE
                rows += [(buffer, pages, 0) for buffer in getattr(pool, "index_k_with_scale_buffer", ())]
            else:
                rows += [(buffer, indices, self.head) for buffer in (*pool.k_buffer, *pool.v_buffer)]
        if state is not None:
            states = self._allocator.state.pool.mamba_cache
            rows += [(layer, state, self.head) for kind in (states.temporal, *states.conv) for layer in kind]
        return rows

    @property
    def _drafts(self) -> tuple[Any, ...]:
        return tuple(self._params.sidecar_draft_device_pools)

    def _contents(self, tokens: list[int], slots: torch.Tensor, state: Any) -> list[tuple[Any, Any, torch.Tensor]]:
        """Return each buffer's bytes, the rows that a prefix needs, and what the model computes for those."""
        digests = np.array(list(itertools.accumulate(tokens[: len(slots)], lambda h, t: zlib.crc32(b"%d" % t, h))))
        contents = []
        for number, (buffer, rows, head) in enumerate(self._rows(slots, state)):
            raw = buffer.view(torch.uint8).flatten(1)
            per_page = len(rows) == len(slots) // PAGE and len(buffer) == TOKENS // PAGE + 1
            seeds = digests[PAGE - 1 :: PAGE] if per_page else digests[-len(rows) :]
            mixed = (seeds[:, None] + 7919 * number + 104729 * head) * (np.arange(raw.shape[1]) + 1) % 251
            contents.append((raw, rows, torch.from_numpy(mixed.astype(np.uint8) & 0xFB)))  # finite in any type
        return contents

    def request(self, tokens: list[int], session: str | None = None, salt: str | None = None, **fields: Any) -> Req:
        name = f"request-{zlib.crc32(repr(tokens).encode())}"
        sampling = SamplingParams(custom_params=fields.pop("custom_params", None))
        return Req(name, "", array("q", tokens), sampling, session_id=session, cache_salt=salt, **fields)

    def forward(self, tokens: list[int], slots: torch.Tensor, state: Any) -> None:
        for raw, rows, want in self._contents(tokens, slots, state):
            raw[rows] = want

    def insert(self, req: Req, fill: bool = True) -> None:
        """Compute a request's full pages and insert them into the tree, which offloads the new ones."""
        key = RadixKey.from_req(req, req.origin_input_ids, is_bigram=self._params.is_eagle).page_aligned(PAGE)
        if isinstance(self._allocator, SWATokenToKVPoolAllocator):
            slots = self._allocator.full_attn_allocator.alloc(len(key))
            self._allocator.set_full_to_swa_mapping(slots, self._allocator.swa_attn_allocator.alloc(len(key)))
        else:
            slots = self._allocator.alloc(len(key))
        state = self._allocator.state_slots.alloc(1) if self._allocator.state is not None else None
        if fill:
            self.forward(list(req.origin_input_ids), slots, state)
        self.cache.insert(InsertParams(key=key, value=slots, mamba_value=state, session_id=req.session_id))

    def cached_tokens(self, req: Req, verify: bool = True) -> int:
        """Return the length of the request's prefix in the tree, after checking its bytes."""
        req.init_next_round_input(self.cache, cow_mamba=False)
        if req.prefix_len and verify:
            slots, state = self.cache.path_device_indices(req.last_node), None
            for component in self.cache.components:
                if component.is_mamba:
                    state = self.cache.tree_core.get_component_device_value(req.last_node, component)
            for raw, rows, want in self._contents(list(req.origin_input_ids), slots, state):
                assert torch.equal(raw[rows], want), "wrong bytes"
        return int(req.prefix_len)

    def is_idle(self) -> bool:
        """Poll the linker as one scheduler step does, and return whether it has nothing left to do."""
        self.cache.check_hicache_events()
        return not self.cache.linker.prefetches and not self.cache.linker.pending_offloads


class Engine:
    """The ranks of one engine. A plain model's `pool` can be given if there is one rank."""

    start_thread: Callable[[], None] | None = None  # prepares each rank's thread for its device

    def __init__(
        self, node: Node, kind: str = "gqa", heads: tuple[int, ...] = (0,), pool: Any = None, **settings: Any
    ) -> None:
        self._threads = ThreadPoolExecutor(len(heads), initializer=Engine.start_thread)
        store = torch.distributed.HashStore()
        join = lambda rank: torch.distributed.ProcessGroupGloo(store, rank, len(heads))  # noqa: E731
        groups = list(self._threads.map(join, range(len(heads))))
        self.ranks = [
            Rank(node, cache_params(kind, pool), group, head, settings)
            for group, head in zip(groups, heads, strict=True)
        ]

    def on_ranks(self, action: Callable[[Rank], Any]) -> Any:
        """Run an action on all ranks, and return its result, on which they must agree."""
        first, *others = self._threads.map(action, self.ranks)
        assert all(other == first for other in others)
        return first

    def settle(self) -> None:
        eventually("the linker to be idle", lambda: self.on_ranks(Rank.is_idle))

    def compute(self, tokens: list[int], fill: bool = True, **fields: Any) -> None:
        self.on_ranks(lambda rank: rank.insert(rank.request(tokens, **fields), fill))
        self.settle()

    def enqueue(self, tokens: list[int], **fields: Any) -> None:
        self.on_ranks(lambda rank: rank.cache.linker.prefetch(rank.request(tokens, **fields)))

    def restore(self, tokens: list[int], verify: bool = True, **fields: Any) -> int:
        """Queue a request, and return how many of its tokens are cached once it could be admitted."""
        self.enqueue(tokens, **fields)
        self.settle()
        return int(self.on_ranks(lambda rank: rank.cached_tokens(rank.request(tokens, **fields), verify)))

    def flush(self) -> None:
        for rank in self.ranks:
            rank.cache.reset()
            rank._allocator.clear()

    def close(self) -> None:
        for rank in self.ranks:
            rank.linker.close()
        self._threads.shutdown()


def model_config(architecture: str, kv_heads: int) -> Any:
    """Return what the linker reads of SGLang's ModelConfig."""
    hf_config = SimpleNamespace(architectures=[architecture])
    return SimpleNamespace(hf_config=hf_config, get_total_num_kv_heads=lambda: kv_heads)
