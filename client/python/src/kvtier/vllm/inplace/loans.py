"""Assigns vLLM block IDs to pages that attention reads in place.

Such a page is "borrowed": it stays in the node's memory under a lease instead of being copied into
vLLM's KV cache. A "loan" is the set of pages borrowed by one load.
"""

from __future__ import annotations

import itertools
import time
from dataclasses import dataclass
from typing import Any

from vllm.v1.core.kv_cache_utils import KVCacheBlock

from kvtier.vllm.logs import log_failure

_BORROW_PAUSE = 10.0  # seconds without borrowing after a failure


@dataclass
class _Loan:
    """The borrowed blocks of one load. They share a lease, so they are returned together."""

    blocks: list[Any]
    size: int  # pages that the lease pins
    last_used: Any  # the block last seen in use, which saves a scan in most steps

    def in_use(self) -> bool:
        """Return whether a request refers to any block. `Loans` itself holds one reference to each."""
        if self.last_used.ref_cnt == 1:
            self.last_used = next((block for block in self.blocks if block.ref_cnt > 1), self.last_used)
        return bool(self.last_used.ref_cnt > 1)


class Loans:
    """Owns the block IDs beyond vLLM's own. Used only on the scheduler thread.

    It keeps one reference to each borrowed block, so that none enters vLLM's free queue. Requests
    share borrowed blocks through vLLM's prefix cache, so a loan ends with its last reference, not
    with the request that loaded it.

    Attributes:
        capacity: The number of pages that every worker can borrow.
        size: The number of pages that are borrowed.
    """

    def __init__(self, manager: Any) -> None:
        self.capacity = 0
        self.size = 0
        self._pool = manager.block_pool
        self._managers = manager.coordinator.single_type_managers
        self._ids = itertools.count(1)
        self._loans: dict[int, _Loan] = {}
        self._free_blocks: list[Any] = []
        self._paused_until = 0.0

    def borrow(self, request_id: str, first: int, end: int, unused: int) -> int:
        """Replace the blocks that vLLM allocated for a load with borrowed ones, and free them.

        Args:
            request_id: The loading request.
            first: Position of the first loaded block.
            end: Position after the last loaded block.
            unused: Further positions that the lease pins, although vLLM already has their blocks.

        Returns:
            The loan's ID, or 0 if the load must be copied.
        """
        if not self.capacity or time.monotonic() < self._paused_until:
            return 0

        tables = [manager.req_to_blocks[request_id] for manager in self._managers]
        places = [(table, i) for table in tables for i in range(first, end) if not table[i].is_null]
        size = len(places) + unused * len(tables)
        if not places:
            return 0
        if self.size + size > self.capacity:
            log_failure("borrowing pages", "kvtier.max_borrowed_bytes is reached, so further loads are copied")
            return 0

        self._pool.free_blocks([table[i] for table, i in places])
        for table, i in places:
            table[i] = self._take_block()
        blocks = [table[i] for table, i in places]

        loan = next(self._ids)
        self._loans[loan] = _Loan(blocks, size, blocks[0])
        self.size += size
        return loan

    def _take_block(self) -> Any:
        """Return a block with an ID beyond vLLM's own, reusing a returned one if possible."""
        if self._free_blocks:
            block = self._free_blocks.pop()
        else:
            block = KVCacheBlock(len(self._pool.blocks))
            self._pool.blocks.append(block)
        block.ref_cnt = 2  # the request's and ours
        return block

    def pause(self) -> None:
        """Stop borrowing for a while. A copy can succeed where borrowing has failed, as when HBM is full."""
        self._paused_until = time.monotonic() + _BORROW_PAUSE

    def stop_sharing(self, loan: int) -> None:
        """Remove a loan from vLLM's prefix cache, so that it ends with its current readers."""
        if loan in self._loans:
            self._pool.evict_blocks({block.block_id for block in self._loans[loan].blocks})

    def has_unused(self) -> bool:
        return not all(loan.in_use() for loan in self._loans.values())

    def return_unused(self) -> list[int]:
        """End the loans that no request reads, and return their IDs.

        Call this after scheduling, so that workers unmap a block ID one step before it can be reused.
        """
        unused = [loan_id for loan_id, loan in self._loans.items() if not loan.in_use()]
        for loan_id in unused:
            self.stop_sharing(loan_id)
            loan = self._loans.pop(loan_id)
            self._free_blocks += loan.blocks
            self.size -= loan.size
        return unused
