"""Assigns virtual block IDs to pages that attention reads in place.

A mapped page stays in the node's shared memory, pinned by a lease, instead of being copied into
vLLM's KV cache. In block tables it appears as a virtual block: a KVCacheBlock whose ID is
>= num_gpu_blocks. A mapping is the set of virtual blocks that one load created.
"""

from __future__ import annotations

import itertools
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from vllm.v1.core.kv_cache_utils import KVCacheBlock

from kvtier._integration.jobs import BlockIDs
from kvtier._integration.logs import log_failure

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager

_PAUSE_AFTER_FAILURE = 10.0  # seconds for which loads are copied after a mapping has failed


@dataclass
class _Mapping:
    """The virtual blocks of one load. They share a lease, so they are freed together."""

    blocks: list[KVCacheBlock]
    entries: list[
        tuple[list[KVCacheBlock], int]
    ]  # until it is settled, the block table and index that each block is for
    last_used: KVCacheBlock  # the block last seen in use, which saves a scan in most steps

    def in_use(self) -> bool:
        """Return whether a request refers to any block. The pool itself holds one reference to each."""
        if self.last_used.ref_cnt == 1:
            self.last_used = next((block for block in self.blocks if block.ref_cnt > 1), self.last_used)
        return bool(self.last_used.ref_cnt > 1)


class VirtualBlockPool:
    """Allocates and frees virtual blocks. Used only on the scheduler thread.

    The pool keeps one reference to each virtual block, so that none enters vLLM's free queue.
    Requests share virtual blocks through vLLM's prefix cache, so a mapping can outlive the request
    that loaded it. It is freed when no request refers to any of its blocks.

    Attributes:
        capacity: The number of pages that every worker can map.
        size: The number of pages that the current mappings pin.
    """

    def __init__(self, manager: KVCacheManager) -> None:
        self.capacity = 0
        self.size = 0
        self._pool = manager.block_pool
        self._managers = manager.coordinator.single_type_managers
        self._ids = itertools.count(1)
        self._mappings: dict[int, _Mapping] = {}
        self._free_blocks: list[KVCacheBlock] = []
        self._paused_until = 0.0

    def reserve(self, request_id: str, first: int, end: int) -> tuple[int, BlockIDs]:
        """Choose a virtual block for each block that vLLM allocated for a load. `settle` must follow.

        Args:
            request_id: The loading request.
            first: Index of the first loaded block.
            end: Index after the last loaded block.

        Returns:
            The mapping's ID and its block IDs, or 0 if the load must be copied.
        """
        if not self.capacity or time.monotonic() < self._paused_until:
            return 0, {}

        tables = [manager.req_to_blocks[request_id] for manager in self._managers]
        entries = [(group, i) for group, table in enumerate(tables) for i in range(first, end) if not table[i].is_null]
        if not entries:
            return 0, {}
        if self.size + len(entries) > self.capacity:
            log_failure("mapping pages", "kvtier.max_borrowed_bytes is reached, so further loads are copied")
            return 0, {}

        blocks = [self._take_block() for _ in entries]
        ids = {group: [0] * (end - first) for group in range(len(tables))}
        for (group, i), block in zip(entries, blocks, strict=True):
            ids[group][i - first] = block.block_id

        mapping_id = next(self._ids)
        self._mappings[mapping_id] = _Mapping(blocks, [(tables[group], i) for group, i in entries], blocks[0])
        self.size += len(blocks)
        return mapping_id, ids

    def settle(self, mapping_id: int, mapped: bool) -> None:
        """Give the request its virtual blocks and free vLLM's, if every worker has mapped the pages.

        Otherwise the request keeps vLLM's blocks, and mapping is disabled for a while, because it
        would probably fail again.
        """
        mapping = self._mappings[mapping_id]
        replaced = []
        for (table, i), block in zip(mapping.entries, mapping.blocks, strict=True):
            if mapped and not table[i].is_null:  # vLLM frees the old window of an aborted request
                replaced.append(table[i])
                table[i] = block
            else:
                block.ref_cnt -= 1
        self._pool.free_blocks(replaced)
        mapping.entries = []
        if not mapped:
            self._paused_until = time.monotonic() + _PAUSE_AFTER_FAILURE

    def _take_block(self) -> KVCacheBlock:
        """Return a virtual block, reusing a freed one if possible."""
        if self._free_blocks:
            block = self._free_blocks.pop()
        else:
            block = KVCacheBlock(len(self._pool.blocks))
            self._pool.blocks.append(block)
        block.ref_cnt = 2  # one reference for the request and one for this pool
        return block

    def evict_from_prefix_cache(self, mapping_id: int) -> None:
        """Evict a mapping's blocks from vLLM's prefix cache, so that no new request uses them."""
        if mapping_id in self._mappings:
            self._pool.evict_blocks({block.block_id for block in self._mappings[mapping_id].blocks})

    def in_use(self) -> bool:
        """Return whether a request holds a virtual block."""
        return any(mapping.in_use() for mapping in self._mappings.values())

    def has_unused(self) -> bool:
        """Return whether `free_unused` would free a mapping."""
        return not all(mapping.in_use() for mapping in self._mappings.values())

    def free_unused(self) -> list[int]:
        """Free the mappings that no request reads, and return their IDs.

        Call this after scheduling, so that workers unmap a block ID one step before it can be reused.
        """
        unused = [mapping_id for mapping_id, mapping in self._mappings.items() if not mapping.in_use()]
        for mapping_id in unused:
            self.evict_from_prefix_cache(mapping_id)
            mapping = self._mappings.pop(mapping_id)
            self._free_blocks += mapping.blocks
            self.size -= len(mapping.blocks)
        return unused
