"""Copies batches of vLLM's KV blocks to and from pages in host memory.

vLLM allocates all layers in one buffer, so one strided view usually covers a whole group, and one
call copies every layer of many blocks.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import torch

from kvtier._integration.logs import log_failure
from kvtier._memory.extents import ByteArray
from kvtier.errors import IncompatibleError, InvalidError
from kvtier.types import UNIT_BYTES

Int64Array = npt.NDArray[np.int64]

BATCH_BYTES = 16 << 20  # per transfer to or from a device


class Blocks:
    """The blocks of one group in vLLM's KV cache.

    Attributes:
        count: Number of blocks.
        page_bytes: Size of a block in all layers.
        slot_bytes: Distance between adjacent pages in the node's memory.
        views: Byte tensors of shape (blocks, layers, bytes) that cover the layers in order.
    """

    def __init__(self, layers: Mapping[str, int], caches: Mapping[str, torch.Tensor], count: int) -> None:
        """Build the views.

        Args:
            layers: Bytes per block of each layer in the group.
            caches: vLLM's KV cache tensors, by layer name.
            count: Number of blocks.

        Raises:
            IncompatibleError: A layer's blocks are not contiguous.
        """
        self.count = count
        self.page_bytes = sum(layers.values())
        self.slot_bytes = -(-self.page_bytes // UNIT_BYTES) * UNIT_BYTES
        self.views: list[torch.Tensor] = []
        for name, size in layers.items():
            rows = block_rows(name, caches, size, count)
            if self.views and (extended := _append_layer(self.views[-1], rows)) is not None:
                self.views[-1] = extended
            else:
                self.views.append(rows[:, None])

    def check(self, ids: Int64Array) -> None:
        """Raise InvalidError unless all IDs are blocks of vLLM's own tensors."""
        if ((ids <= 0) | (ids >= self.count)).any():
            raise InvalidError(f"block IDs {ids.min()} to {ids.max()} are out of range for {self.count} blocks")

    def split(self, pages: Any) -> Iterator[tuple[torch.Tensor, Any]]:
        """Pair each view with its share of pages, which is a byte array or tensor with one page per row."""
        start = 0
        for view in self.views:
            _, layers, size = view.shape
            yield view, pages[:, start : start + layers * size].reshape(len(pages), layers, size)
            start += layers * size


def block_rows(name: str, caches: Mapping[str, torch.Tensor], block_bytes: int, count: int) -> torch.Tensor:
    """View a layer as count rows of block_bytes, without copying."""
    cache = caches.get(name)
    if cache is None:
        raise IncompatibleError(f"vLLM registered no KV cache for layer {name}")

    # A backend may divide each block into several smaller ones.
    sub_blocks = max(block_bytes // cache[0].nbytes, 1)
    block = cache[:sub_blocks]
    if not _is_dense(block) or block.nbytes != block_bytes or len(cache) < count * sub_blocks:
        raise IncompatibleError(
            f"unknown KV cache layout: layer {name} has shape {tuple(cache.shape)} and strides {cache.stride()}, "
            f"but its group specifies {count} blocks of {block_bytes} contiguous bytes"
        )
    return cache.as_strided((count, block.numel()), (cache.stride(0) * sub_blocks, 1)).view(torch.uint8)


def _is_dense(block: torch.Tensor) -> bool:
    """Return whether a block has no gaps. Any dimension order is fine, as the namespace records it."""
    dense_stride = 1
    for stride, size in sorted(zip(block.stride(), block.shape, strict=True)):
        if size > 1 and stride != dense_stride:
            return False
        dense_stride *= size
    return True


def _append_layer(view: torch.Tensor, rows: torch.Tensor) -> torch.Tensor | None:
    """Extend a view by one layer. Returns None if a single strided view cannot cover both."""
    count, layers, size = view.shape
    distance = rows.data_ptr() - view[:, -1].data_ptr()
    same_buffer = rows.untyped_storage().data_ptr() == view.untyped_storage().data_ptr()
    same_shape = (rows.shape[1], rows.stride(0)) == (size, view.stride(0))
    if same_buffer and same_shape and distance > 0 and (layers == 1 or distance == view.stride(1)):
        return view.as_strided((count, layers + 1, size), (view.stride(0), distance, 1))
    return None


def _contiguous_runs(continues: npt.NDArray[np.bool_]) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each run. continues[i] is whether item i + 1 extends the run of item i."""
    return itertools.pairwise([0, *(np.flatnonzero(~continues) + 1).tolist(), len(continues) + 1])


def _view_slots(blocks: Blocks, address: int, count: int) -> ByteArray:
    """View adjacent slots of the node's memory, which the caller keeps mapped."""
    interface = {"shape": (count, blocks.slot_bytes), "typestr": "|u1", "data": (int(address), False), "version": 3}
    return np.asarray(SimpleNamespace(__array_interface__=interface))


class Copier(Protocol):
    """Copies blocks on one background thread. A copy has ended when its call returns or raises."""

    def save(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, staging: ByteArray) -> None:
        """Copy each block to the page at its address, which lies in staging."""

    def load(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, on_device: bool = False) -> None:
        """Copy the page at each address to its block. on_device means that the pages are in the device pool."""

    def close(self) -> None:
        """Release the memory that copies used."""


class HostCopier:
    """Copies for a KV cache in host memory. Uses numpy, since torch's threads would slow the model."""

    def save(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, staging: ByteArray) -> None:
        for cache, pages in self._paired_views(blocks, ids, addresses):
            pages[:] = cache

    def load(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, on_device: bool = False) -> None:
        for cache, pages in self._paired_views(blocks, ids, addresses):
            cache[:] = pages

    def _paired_views(
        self, blocks: Blocks, ids: Int64Array, addresses: Int64Array
    ) -> Iterator[tuple[ByteArray, ByteArray]]:
        """Yield matching views of vLLM's cache and the node's pages, for each run that is contiguous in both."""
        blocks.check(ids)
        for start, end in _contiguous_runs((np.diff(ids) == 1) & (np.diff(addresses) == blocks.slot_bytes)):
            for view, pages in blocks.split(_view_slots(blocks, addresses[start], end - start)):
                yield view.numpy()[ids[start] : ids[end - 1] + 1], pages

    def close(self) -> None:
        pass


class DeviceCopier:
    """Copies for a KV cache in device memory, on a stream of its own.

    A kernel gathers or scatters a batch of blocks through a device buffer, which crosses the bus in
    one transfer. Saves go straight to the node's staging memory, which is registered with the
    driver. Loads pass through two pinned buffers in turn, because registering the node's whole RAM
    tier in every worker would take minutes.
    """

    def __init__(self, device: torch.device, slot_bytes: int) -> None:
        """Allocate the buffers, for pages of up to slot_bytes."""
        size = max(BATCH_BYTES, slot_bytes)
        self._device = device
        self._module = torch.get_device_module(device)
        self._stream = self._module.Stream(device)
        self._buffer = torch.zeros(size, dtype=torch.uint8, device=device)
        self._pinned: list[torch.Tensor] = []  # allocated by the first load
        self._staging: ByteArray | None = None  # kept mapped while it is registered
        self._registered = False

    def save(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, staging: ByteArray) -> None:
        with self._on_stream():
            self._register(staging)
            for index, targets, batch in self._batches(blocks, ids, addresses):
                for view, pages in blocks.split(batch):
                    source, target = _as_words(view, pages)
                    torch.index_select(source, 0, index, out=target)
                for start, end in _contiguous_runs(np.diff(targets) == blocks.slot_bytes):
                    slots = torch.from_numpy(_view_slots(blocks, targets[start], end - start))
                    slots.copy_(batch[start:end], non_blocking=True)

    def load(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, on_device: bool = False) -> None:
        with self._on_stream():
            if not self._pinned:
                pin_memory = self._device.type != "cpu"
                self._pinned = [torch.empty_like(self._buffer, device="cpu", pin_memory=pin_memory) for _ in range(2)]
            buffers = itertools.cycle([(pinned, self._module.Event()) for pinned in self._pinned])

            for index, sources, batch in self._batches(blocks, ids, addresses):
                # Fill one pinned buffer while the other is being transferred.
                pinned, transferred = next(buffers)
                transferred.synchronize()
                slot_bytes = blocks.slot_bytes
                for start, end in _contiguous_runs(np.diff(sources) == slot_bytes):
                    ctypes.memmove(
                        pinned.data_ptr() + start * slot_bytes, int(sources[start]), (end - start) * slot_bytes
                    )
                batch.copy_(pinned[: batch.numel()].view_as(batch), non_blocking=True)
                transferred.record(self._stream)

                for view, pages in blocks.split(batch):
                    target, source = _as_words(view, pages)
                    target.index_copy_(0, index, source)

    def _batches(
        self, blocks: Blocks, ids: Int64Array, addresses: Int64Array
    ) -> Iterator[tuple[torch.Tensor, Int64Array, torch.Tensor]]:
        """Yield each batch's block IDs on the device, its addresses and its rows of the device buffer."""
        blocks.check(ids)
        index = torch.from_numpy(ids).to(self._device)
        rows = len(self._buffer) // blocks.slot_bytes
        buffer = self._buffer[: rows * blocks.slot_bytes].view(rows, -1)
        for start in range(0, len(ids), rows):
            yield index[start : start + rows], addresses[start : start + rows], buffer[: len(ids) - start]

    @contextlib.contextmanager
    def _on_stream(self) -> Iterator[None]:
        """Run the block on the copier's stream, and wait for its work to finish on exit."""
        self._module.set_device(self._device)  # a new thread starts on device 0
        with torch.inference_mode(), self._module.stream(self._stream):
            try:
                yield
            finally:
                record_event(self._device).synchronize()

    def _register(self, staging: ByteArray) -> None:
        """Page-lock the staging memory, which is replaced when the client reconnects."""
        if staging is self._staging or not hasattr(self._module, "cudart"):
            return
        self.close()
        self._staging = staging
        code = int(self._module.cudart().cudaHostRegister(staging.ctypes.data, staging.nbytes, 0))
        self._registered = code == 0
        if code:
            log_failure("registering staging memory", f"CUDA error {code}; saves use slower, pageable memory")

    def close(self) -> None:
        if self._registered and self._staging is not None:
            self._module.cudart().cudaHostUnregister(self._staging.ctypes.data)
        self._staging = None
        self._registered = False


def _as_words(one: torch.Tensor, other: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """View byte tensors as 64-bit words if both are aligned, because kernels move one element per thread."""
    try:
        return one.view(torch.int64), other.view(torch.int64)
    except RuntimeError:
        return one, other


def new_copier(device: torch.device, slot_bytes: int) -> Copier:
    """Return a copier for a KV cache on the given device, for pages of up to slot_bytes."""
    if device.type == "cpu":
        return HostCopier()
    if not hasattr(torch.get_device_module(device), "Stream"):
        raise IncompatibleError(f"the KV cache is on {device}, which has no streams")
    return DeviceCopier(device, slot_bytes)


def record_event(device: torch.device) -> Any:
    """Return an event whose `synchronize` waits for the device work that this thread has queued."""
    module = torch.get_device_module(device)
    event = module.Event(blocking=True) if device.type == "cuda" else module.Event()  # sleep instead of spinning
    event.record(module.current_stream(device))
    return event
