"""Translates a worker's block IDs to offsets: of blocks in vLLM's KV cache, or of mapped kvtier pages."""

from __future__ import annotations

import mmap
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch

from kvtier._integration.blocks import Blocks, Int64Array
from kvtier.errors import InvalidError
from kvtier.lease import Lease
from kvtier.types import UNIT_BYTES

_MAX_VIRTUAL_BLOCKS = 1 << 20


class AlignedAllocation(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Makes vLLM allocate its KV cache at a 4096-byte boundary, the alignment of kvtier's pages."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is not torch.zeros or kwargs.get("dtype") is not torch.int8:
            return func(*args, **kwargs)

        (size,) = args
        if torch.device(kwargs["device"]).type == "cpu":
            # Use mmap: the heap can be tens of TiB away from mapped files, too far for a table entry.
            memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
            return torch.frombuffer(memory, dtype=torch.int8).zero_()
        padded = func(size + UNIT_BYTES, **kwargs)
        return padded[-padded.data_ptr() % UNIT_BYTES :][:size]


class PageTable:
    """Maps each block ID to its signed offset from the base of the KV cache tensor, in units of 4096 bytes.

    Kernels multiply a table entry by the block stride in 64 bits and check no bounds, so an entry
    reaches 8 TiB in either direction. Block 0 and the table never move, which keeps CUDA graphs
    valid when the node restarts. Used only on the model thread and its stream.

    Attributes:
        capacity: The number of virtual block IDs (IDs >= num_gpu_blocks, for mapped pages).
    """

    def __init__(self, groups: Sequence[Blocks], max_borrowed_bytes: int) -> None:
        (kv_cache,) = groups[0].views
        self.capacity: int = min(max_borrowed_bytes // kv_cache.stride(0), _MAX_VIRTUAL_BLOCKS)
        self._base = kv_cache.data_ptr()
        self._num_gpu_blocks = len(kv_cache)
        self._mappings: dict[int, tuple[Lease, Int64Array]] = {}

        # Unmapped IDs point to vLLM's null block, because block tables keep stale entries.
        self._entries = torch.zeros(len(kv_cache) + self.capacity, dtype=torch.int32, device=kv_cache.device)
        ids = np.arange(len(kv_cache))
        self._write(ids, ids * (kv_cache.stride(0) // UNIT_BYTES))

    def translate(self, block_table: torch.Tensor, out: torch.Tensor) -> None:
        """Write the entry for each block ID to out, a contiguous int32 tensor of the same shape."""
        torch.index_select(self._entries, 0, block_table.reshape(-1), out=out.view(-1))

    def map(self, mapping_id: int, lease: Lease, pages: Iterable[tuple[Int64Array, Int64Array]]) -> None:
        """Point block IDs at addresses, and keep their lease until `unmap`.

        Raises:
            InvalidError: A page's offset overflows int32, or an ID is not virtual. Nothing was mapped.
        """
        ids, addresses = np.concatenate([np.empty((2, 0), np.int64), *map(np.stack, pages)], axis=1)
        units = (addresses - self._base) // UNIT_BYTES
        if (units != units.astype(np.int32)).any():
            raise InvalidError("the node's memory is mapped more than 8 TiB away from vLLM's KV cache")
        if ((ids < self._num_gpu_blocks) | (ids >= len(self._entries))).any():
            raise InvalidError(f"block IDs {ids.min()} to {ids.max()} are not all virtual block IDs")

        self._write(ids, units)
        self._mappings[mapping_id] = lease, ids

    def unmap(self, mapping_id: int) -> None:
        """Remove a mapping, if it exists. Its lease is released once queued kernels have finished."""
        if mapping_id in self._mappings:
            _, ids = self._mappings.pop(mapping_id)
            self._write(ids, np.zeros_like(ids))

    def _write(self, ids: Int64Array, units: Int64Array) -> None:
        update = torch.from_numpy(np.stack([ids, units]))
        if self._entries.device.type != "cpu":  # a copy from pageable memory would wait for the step
            update = update.pin_memory().to(self._entries.device, non_blocking=True)
        with torch.inference_mode():
            self._entries.index_copy_(0, update[0], update[1].int())

    def check_leases(self) -> list[int]:
        """Return the mappings whose leases have ended, by revocation or disconnection. They stay readable.

        Raises:
            LostError: The node has reused such a page, which it must never do. This stops the
                engine, because vLLM can neither recompute a virtual block nor withhold the tokens.
        """
        ended = [mapping_id for mapping_id, (lease, _) in self._mappings.items() if lease.ended is not None]
        for mapping_id in ended:
            self._mappings[mapping_id][0].check()
        return ended

    def close(self) -> None:
        for mapping_id in list(self._mappings):
            self.unmap(mapping_id)
