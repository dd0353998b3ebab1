"""Copies vLLM's KV blocks to and from pages.

Host memory is copied by address, because creating a tensor per layer and block would cost more than
the copy. Device memory is copied by torch.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterator
from typing import Any

import torch

from kvtier._memory.extents import ByteArray
from kvtier.errors import IncompatibleError, InvalidError
from kvtier.vllm.config import SUPPORTED_VERSIONS, Group


def wrap_kv_caches(groups: list[Group], caches: dict[str, torch.Tensor]) -> Blocks:
    """Choose the copy implementation for the device that holds the caches."""
    return (Blocks if all(cache.device.type == "cpu" for cache in caches.values()) else TorchBlocks)(groups, caches)


class Blocks:
    """KV blocks in host memory. A page is the concatenation of a block's bytes in each layer of a
    group.
    """

    in_host_memory = True

    def __init__(self, groups: list[Group], caches: dict[str, torch.Tensor]) -> None:
        """Raise IncompatibleError if a layer's blocks are not contiguous."""
        self._rows = [[block_rows(name, caches, group.block_bytes) for name in group.layers] for group in groups]
        self._sizes = [group.block_bytes for group in groups]
        self._addresses = [[(layer.data_ptr(), layer.stride(0)) for layer in layers] for layers in self._rows]
        self._counts = [min(layer.shape[0] for layer in layers) for layers in self._rows]
        self.layers = {name: (g, i) for g, group in enumerate(groups) for i, name in enumerate(group.layers)}

    def check(self, group: int, block: int) -> None:
        if not 0 < block < self._counts[group]:
            raise InvalidError(f"block {block} is out of range for group {group} with {self._counts[group]} blocks")

    def check_page(self, group: int, page: ByteArray) -> None:
        want = self._sizes[group] * len(self._addresses[group])
        if page.size != want:
            raise InvalidError(f"page has {page.size} bytes, want {want} for group {group}")

    def record_event(self) -> Any:
        """Return an event for the device work queued by this thread so far, to pass to `copying`."""
        return None

    @contextlib.contextmanager
    def copying(self, ready_event: Any) -> Iterator[None]:
        """Order the enclosed copies after ready_event and wait for them on exit, even after an error."""
        yield

    def save_layer(self, group: int, layer: int, block: int, address: int) -> None:
        """Copy one layer of a block into the page at address."""
        size, (base, stride) = self._sizes[group], self._addresses[group][layer]
        ctypes.memmove(address + layer * size, base + block * stride, size)

    def load(self, group: int, block: int, address: int) -> None:
        """Copy the page at address into all layers of a block."""
        size = self._sizes[group]
        source = address
        for base, stride in self._addresses[group]:
            ctypes.memmove(base + block * stride, source, size)
            source += size


class TorchBlocks(Blocks):
    """KV blocks in device memory. Each `copying` uses its own stream, so it never stalls the engine."""

    in_host_memory = False

    def __init__(self, groups: list[Group], caches: dict[str, torch.Tensor]) -> None:
        super().__init__(groups, caches)
        self._device = self._rows[0][0].device
        self._streams = torch.get_device_module(self._device)
        if not hasattr(self._streams, "Stream"):  # torch.cpu has no-op streams
            raise IncompatibleError(f"the KV cache is on {self._device}, which has no streams")

    def record_event(self) -> Any:
        return self._record_on(self._streams.current_stream(self._device))

    def _record_on(self, stream: Any) -> Any:
        event = self._streams.Event()
        event.record(stream)
        return event

    @contextlib.contextmanager
    def copying(self, ready_event: Any) -> Iterator[None]:
        stream = self._streams.Stream(self._device)
        stream.wait_event(ready_event)
        with self._streams.stream(stream):
            try:
                yield
            finally:
                self._record_on(stream).synchronize()

    def save_layer(self, group: int, layer: int, block: int, address: int) -> None:
        size = self._sizes[group]
        _host_tensor(address + layer * size, size).copy_(self._rows[group][layer][block], non_blocking=True)

    def load(self, group: int, block: int, address: int) -> None:
        size = self._sizes[group]
        page = _host_tensor(address, size * len(self._rows[group])).view(-1, size)
        for rows, part in zip(self._rows[group], page, strict=True):
            rows[block].copy_(part, non_blocking=True)


def _host_tensor(address: int, size: int) -> torch.Tensor:
    """View host memory as a tensor that does not own it."""
    return torch.frombuffer((ctypes.c_uint8 * size).from_address(address), dtype=torch.uint8)


def _is_dense(block: torch.Tensor) -> bool:
    """Return whether a block has no gaps. Any dimension order is fine, as the namespace records it."""
    end = 1
    for stride, size in sorted(zip(block.stride(), block.shape, strict=True)):
        if size > 1 and stride != end:
            return False
        end *= size
    return True


def block_rows(name: str, caches: dict[str, torch.Tensor], block_bytes: int) -> torch.Tensor:
    """View a layer's blocks as rows of bytes, without copying."""
    cache = caches.get(name)
    if cache is None:
        raise IncompatibleError(
            f"vLLM registered no KV cache for layer {name}; this connector works with {SUPPORTED_VERSIONS}"
        )

    block = cache[0]
    size = block.numel() * block.element_size()
    if not _is_dense(block) or size != block_bytes:
        raise IncompatibleError(
            f"unknown KV cache layout: layer {name} has blocks of shape {tuple(block.shape)}, strides "
            f"{block.stride()} and {size} bytes, but its group specifies {block_bytes} contiguous "
            f"bytes; this connector works with {SUPPORTED_VERSIONS}"
        )
    flat = torch.as_strided(cache, (cache.shape[0], block.numel()), (cache.stride(0), 1), cache.storage_offset())
    return flat.view(torch.uint8)
