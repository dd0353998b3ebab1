"""Copies batches of an engine's KV blocks to and from the node's pages."""

from __future__ import annotations

import contextlib
import copy
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import torch

from kvtier._integration.cpu_copies import Cause, CopyReporter, NotRegisteredError
from kvtier._integration.logs import log_failure
from kvtier._integration.pinning import Pinner, PinSettings
from kvtier._integration.reshard import HeadSlice
from kvtier._memory.cuda import CudaError, Device, relax_capture_mode
from kvtier._memory.extents import ByteArray
from kvtier._util.threads import start_pool
from kvtier.client import Client
from kvtier.errors import IncompatibleError, InvalidError
from kvtier.types import UNIT_BYTES

Int64Array = npt.NDArray[np.int64]

BATCH_BYTES = 32 << 20  # per transfer to or from a device
_CPU_THREADS = 4  # per copier, for memory that is not registered
_MAX_QUEUED = 512  # operations on a copier's stream
_COPIES_PER_CALL = 250  # so that one call's copies can wait while another's run
_MAX_CALLS_PER_BATCH = 5  # where the driver takes many copies in one call


@dataclass(frozen=True)
class TokenOrder:
    """Where the tokens of a block are in one rank's page."""

    # For each run of equal layers: (layers, kernel blocks, heads, tokens, bytes). Heads count as 1 if they
    # follow the token.
    shapes: tuple[tuple[int, ...], ...] = ()

    # Under context parallelism, `ranks` ranks take turns at holding `interleave` tokens.
    ranks: int = 1
    rank: int = 0
    interleave: int = 1

    def later_tokens(self, pages: Iterable[Any], tokens: int) -> Iterator[Any]:
        """Yield views of all but a block's first tokens. Each page is a flat tensor or array of bytes."""
        turns, rest = divmod(tokens, self.ranks * self.interleave)
        held = turns * self.interleave + min(max(rest - self.rank * self.interleave, 0), self.interleave)
        for page in pages:
            start = 0
            for shape in self.shapes:
                layers = page[start : start + math.prod(shape)].reshape(shape)
                block, token = divmod(held, shape[3])
                yield layers[:, block : block + 1, :, token:]
                yield layers[:, block + 1 :]
                start += math.prod(shape)


class Blocks:
    """The blocks of one group in an engine's KV cache.

    Attributes:
        count: Number of blocks.
        page_bytes: Size of a block in all layers.
        slot_bytes: Distance between adjacent pages in the node's memory.
        views: Byte tensors of shape (blocks, layers, bytes) that cover the layers in order.
        pieces: The address range of all layers as rows of equal size, so that one kernel reaches
            them all, even if each layer has its own storage. Rows between layers must not be touched.
        first_pieces: The row of each piece of block 0, in the order of a page.
        piece_strides: For each of those, the distance in rows to the same piece of the next block.
        token_order: Set by an engine that saves partial blocks. It has no shapes for recurrent states.
    """

    token_order = TokenOrder()
    _valid_tokens = 0  # see `partial`

    def __init__(self, layers: Mapping[str, int], caches: Mapping[str, torch.Tensor], count: int) -> None:
        """Build the views.

        Args:
            layers: Bytes per block of each layer in the group.
            caches: The engine's KV cache tensors, by layer name.
            count: Number of blocks.

        Raises:
            IncompatibleError: A layer's blocks are not contiguous.
        """
        self.count = count
        self.page_bytes = sum(layers.values())
        self.slot_bytes = -(-self.page_bytes // UNIT_BYTES) * UNIT_BYTES
        self.views: list[torch.Tensor] = []
        layer_rows = [block_rows(name, caches, size, count) for name, size in layers.items()]
        self.pieces, self.first_pieces, self.piece_strides = _view_pieces(layer_rows)
        for rows in layer_rows:
            if self.views and (extended := _append_layer(self.views[-1], rows)) is not None:
                self.views[-1] = extended
            else:
                self.views.append(rows[:, None])

    def partial(self, tokens: int) -> Blocks:
        """Return the same blocks for a save that keeps only the first tokens of each, or all if tokens is 0."""
        blocks = copy.copy(self)
        blocks._valid_tokens = tokens
        return blocks

    def invalid_bytes(self, pages: Iterable[Any]) -> Iterable[Any]:
        """Return the views that a save must zero in the pages that it has copied.

        The engine appends to a partial block during the copy. Those tokens belong to another request than
        the reader's, and some kernels let a NaN spread even from the entries that they mask.
        """
        return self.token_order.later_tokens(pages, self._valid_tokens) if self._valid_tokens else ()

    def check(self, ids: Int64Array) -> None:
        """Raise InvalidError unless all IDs are blocks of the engine's own tensors."""
        if ((ids <= 0) | (ids >= self.count)).any():
            raise InvalidError(f"block IDs {ids.min()} to {ids.max()} are out of range for {self.count} blocks")

    def split(self, pages: ByteArray) -> Iterator[tuple[torch.Tensor, ByteArray]]:
        """Pair each view with its share of pages, which has one page per row."""
        start = 0
        for view in self.views:
            _, layers, size = view.shape
            yield view, pages[:, start : start + layers * size].reshape(len(pages), layers, size)
            start += layers * size


def device_of(groups: Iterable[Blocks]) -> torch.device:
    """Return where a worker's KV cache is, or the CPU for a pipeline stage that has none."""
    return next((blocks.pieces.device for blocks in groups), torch.device("cpu"))


def _paired_heads(blocks: Blocks, pages: Any, heads: HeadSlice) -> Iterator[tuple[torch.Tensor, Any]]:
    """Yield the heads in each view of blocks, and in pages: a tensor or array with one source page per row."""
    start = 0
    for view in blocks.views:
        _, layers, size = view.shape
        end = start + layers * size // heads.target_heads * heads.source_heads
        source = pages[:, start:end].reshape(len(pages), layers, heads.runs, heads.source_heads, -1)
        yield (
            view.unflatten(2, (heads.runs, heads.target_heads, -1))[:, :, :, heads.target],
            source[:, :, :, heads.source],
        )
        start = end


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


def _view_pieces(layers: list[torch.Tensor]) -> tuple[torch.Tensor, Int64Array, Int64Array]:
    """Return `Blocks.pieces`, `first_pieces` and `piece_strides` for layers made by `block_rows`."""
    lowest = min(layers, key=torch.Tensor.data_ptr)
    offsets = np.array([rows.data_ptr() - lowest.data_ptr() for rows in layers])
    sizes = np.array([rows.shape[1] for rows in layers])
    strides = np.array([rows.stride(0) for rows in layers])
    span = int((offsets + (len(lowest) - 1) * strides + sizes).max())
    piece_bytes = math.gcd(*offsets, *sizes, *strides)

    if lowest.storage_offset() + span <= lowest.untyped_storage().nbytes():
        memory = lowest.as_strided((span,), (1,))
    else:
        storage = torch._C._construct_storage_from_data_pointer(lowest.data_ptr(), lowest.device, span)
        memory = lowest.new_empty(0).set_(storage)
    pieces = memory.view(-1, piece_bytes)
    if piece_bytes % 8 == 0 and lowest.data_ptr() % 8 == 0:
        pieces = pieces.view(torch.int64)  # kernels move one element per thread

    first = [np.arange(offset, offset + size, piece_bytes) for offset, size in zip(offsets, sizes, strict=True)]
    return pieces, np.concatenate(first) // piece_bytes, np.repeat(strides, sizes // piece_bytes) // piece_bytes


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


def _view_memory(address: int, rows: int, row_bytes: int) -> ByteArray:
    """View the node's memory, which the caller keeps mapped."""
    interface = {"shape": (rows, row_bytes), "typestr": "|u1", "data": (int(address), False), "version": 3}
    return np.asarray(SimpleNamespace(__array_interface__=interface))


class Copier(Protocol):
    """Copies blocks on one thread of a `start_device_pool`. A copy has ended when its call returns or raises."""

    def save(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array) -> None:
        """Copy each block to the page at its address."""

    def load(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, on_device: bool = False) -> None:
        """Copy the page at each address to its block. on_device means that the pages are in the device pool."""

    def load_heads(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, heads: HeadSlice) -> None:
        """Copy some heads from the page at each address, which is in RAM, to its block."""

    def close(self) -> None:
        """Release the memory that copies used."""


class HostCopier:
    """Copies for a KV cache in host memory. Uses numpy, since torch's threads would slow the model."""

    def save(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array) -> None:
        for cache, pages in self._paired_views(blocks, ids, addresses):
            pages[:] = cache
        for view in blocks.invalid_bytes(_view_memory(address, 1, blocks.page_bytes)[0] for address in addresses):
            view[:] = 0

    def load(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, on_device: bool = False) -> None:
        for cache, pages in self._paired_views(blocks, ids, addresses):
            cache[:] = pages

    def load_heads(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, heads: HeadSlice) -> None:
        blocks.check(ids)
        for start, end in _contiguous_runs(np.diff(addresses) == heads.page_bytes):
            for cache, pages in _paired_heads(
                blocks, _view_memory(addresses[start], end - start, heads.page_bytes), heads
            ):
                cache.numpy()[ids[start:end]] = pages

    def _paired_views(
        self, blocks: Blocks, ids: Int64Array, addresses: Int64Array
    ) -> Iterator[tuple[ByteArray, ByteArray]]:
        """Yield matching views of the engine's cache and the node's pages, for each run that is contiguous in both."""
        blocks.check(ids)
        for start, end in _contiguous_runs((np.diff(ids) == 1) & (np.diff(addresses) == blocks.slot_bytes)):
            for view, pages in blocks.split(_view_memory(addresses[start], end - start, blocks.slot_bytes)):
                yield view.numpy()[ids[start] : ids[end - 1] + 1], pages

    def close(self) -> None:
        pass


class _QueueLimit:
    """Bounds the operations that are queued on the calling thread's stream, without letting it run empty.

    A stream takes about 1,000. A caller beyond that blocks inside the driver, where it can also block
    the model's thread. So events divide the queue into segments, and the caller waits for the oldest.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._segments: deque[tuple[Any, int]] = deque()  # each one's last event, and its operations
        self._unmarked = 0  # operations after the last event
        self._queued = 1  # including the event that will follow them

    def admit(self, operations: int) -> None:
        """Wait until the caller may queue that many operations, at most _COPIES_PER_CALL."""
        if self._unmarked >= _MAX_QUEUED // 4:
            self._segments.append((record_event(self._device), self._unmarked + 1))
            self._unmarked = 0
            self._queued += 1

        self._unmarked += operations
        self._queued += operations
        while self._queued > _MAX_QUEUED:
            end, count = self._segments.popleft()
            end.synchronize()
            self._queued -= count


class DeviceCopier:
    """Copies for a KV cache in device memory, on a stream of its own.

    A layer's share of a block is often 8 KiB, which is too small for DMA. So whole pages cross the
    bus in batches, and one kernel scatters or gathers each batch through a device buffer. Pages in
    memory that is not registered pass through two pinned buffers in turn.
    """

    def __init__(
        self,
        device: torch.device,
        slot_bytes: int,
        pinner: Pinner | None = None,
        on_buffered: Callable[[int], None] = lambda size: None,
    ) -> None:
        """Allocate the device buffer. `new_copier` describes the arguments."""
        self._device = device
        self._pinner = pinner
        self._on_buffered = on_buffered
        self._module = torch.get_device_module(device)
        self._module.set_device(device)
        self._stream = self._module.Stream(priority=-1)  # its kernels run ahead of the model's
        self._buffer = torch.empty(max(BATCH_BYTES, slot_bytes), dtype=torch.uint8, device=device)
        self._pinned: deque[torch.Tensor] = deque()  # allocated on first use
        self._pinned_reads: deque[Any] = deque()  # events after the last two transfers out of them
        self._limit = _QueueLimit(device)
        self._threads = start_pool(_CPU_THREADS, "kvtier-copy")

    def save(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array) -> None:
        with self._copying(addresses) as direct:
            for index, batch, targets in self._batches(blocks, ids[direct], addresses[direct]):
                self._gather(blocks, index, batch)
                starts, buffered, sizes = self._runs(blocks.page_bytes, targets)
                self._transfer(starts, buffered, sizes)

            # Empty one pinned buffer while the other is being filled.
            previous = None
            for index, batch, targets in self._batches(blocks, ids[~direct], addresses[~direct]):
                pinned = self._next_pinned_buffer(batch)
                self._gather(blocks, index, batch)
                self._limit.admit(2)
                pinned.copy_(batch, non_blocking=True)
                current = record_event(self._device), pinned, targets
                if previous is not None:
                    self._empty(*previous)
                previous = current
            if previous is not None:
                self._empty(*previous)

    def load(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, on_device: bool = False) -> None:
        with self._copying(addresses) as direct:
            direct |= on_device and self._pinner is not None  # without a driver, the pool is emulated
            for rows, by_dma in ((direct, True), (~direct, False)):
                for index, batch, sources in self._batches(blocks, ids[rows], addresses[rows]):
                    self._fill(batch, sources, by_dma)
                    self._limit.admit(1)
                    blocks.pieces.index_copy_(0, index, batch)

    def load_heads(self, blocks: Blocks, ids: Int64Array, addresses: Int64Array, heads: HeadSlice) -> None:
        """Whole pages cross the bus, because a head's share is too small for DMA."""
        blocks.check(ids)
        with self._copying(addresses) as direct:
            if len(self._buffer) < heads.page_bytes:
                self._buffer = self._buffer.new_empty(heads.page_bytes)
                self._pinned.clear()

            device_ids = self._upload(ids)
            count = len(self._buffer) // heads.page_bytes
            for rows in (slice(start, start + count) for start in range(0, len(ids), count)):
                sources = addresses[rows]
                batch = self._buffer[: len(sources) * heads.page_bytes].view(len(sources), -1)
                self._fill(batch, sources, by_dma=bool(direct[rows].all()))
                for cache, pages in _paired_heads(blocks, batch, heads):
                    self._limit.admit(1)
                    cache.index_copy_(0, device_ids[rows], pages)

    @contextlib.contextmanager
    def _copying(self, addresses: Int64Array) -> Iterator[npt.NDArray[np.bool_]]:
        """Yield which addresses are registered, run the block on the copier's stream, and wait for its work."""
        self._limit = _QueueLimit(self._device)
        self._pinned_reads.clear()
        hold = self._pinner.hold(addresses) if self._pinner else contextlib.nullcontext(np.zeros(len(addresses), bool))
        with hold as registered, torch.inference_mode(), self._module.stream(self._stream):
            try:
                yield registered
            finally:
                record_event(self._device).synchronize()

    def _batches(
        self, blocks: Blocks, ids: Int64Array, addresses: Int64Array
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor, Int64Array]]:
        """Yield each batch's rows in `blocks.pieces`, as many rows of the device buffer, and its addresses."""
        if not len(ids):
            return
        blocks.check(ids)

        # The layout is uploaded every time, because an engine that sleeps may discard device memory.
        table = self._upload(np.concatenate([blocks.first_pieces, blocks.piece_strides, ids]))
        first, strides, device_ids = table.split([len(blocks.first_pieces)] * 2 + [len(ids)])

        count = len(self._buffer) // blocks.page_bytes
        buffer = self._buffer[: count * blocks.page_bytes].view(blocks.pieces.dtype).view(-1, blocks.pieces.shape[1])
        for i, batch_ids in enumerate(device_ids[:, None].split(count)):
            self._limit.admit(1)
            index = torch.addcmul(first, batch_ids, strides).view(-1)
            yield index, buffer[: len(index)], addresses[i * count : (i + 1) * count]

    def _gather(self, blocks: Blocks, index: torch.Tensor, batch: torch.Tensor) -> None:
        """Queue the copy of a batch into the device buffer."""
        self._limit.admit(1)
        torch.index_select(blocks.pieces, 0, index, out=batch)
        for view in blocks.invalid_bytes(batch.view(torch.uint8).view(-1, blocks.page_bytes)):
            self._limit.admit(1)
            view.zero_()

    def _upload(self, values: Int64Array) -> torch.Tensor:
        """Queue a copy to the device. One from pageable memory would wait for the stream."""
        tensor = torch.from_numpy(values)
        self._limit.admit(1)
        return tensor if self._device.type == "cpu" else tensor.pin_memory().to(self._device, non_blocking=True)

    def _fill(self, batch: torch.Tensor, sources: Int64Array, by_dma: bool) -> None:
        """Queue the transfer of pages into batch, which is the start of the device buffer."""
        if by_dma:
            starts, buffered, sizes = self._runs(batch.nbytes // len(sources), sources)
            self._transfer(buffered, starts, sizes)
            return

        # Fill one pinned buffer while the other is being transferred.
        if len(self._pinned_reads) == 2:
            self._pinned_reads.popleft().synchronize()
        pinned = self._next_pinned_buffer(batch)
        self._copy_on_cpu(pinned, sources, to_pages=False)
        self._limit.admit(2)
        batch.copy_(pinned, non_blocking=True)
        self._pinned_reads.append(record_event(self._device))

    def _empty(self, filled: Any, pinned: torch.Tensor, targets: Int64Array) -> None:
        """Copy a pinned buffer to pages, after the event `filled`."""
        filled.synchronize()
        self._copy_on_cpu(pinned, targets, to_pages=True)

    def _runs(self, page_bytes: int, addresses: Int64Array) -> tuple[Int64Array, Int64Array, Int64Array]:
        """Return each run of adjacent pages as its address, its address in the device buffer and its size."""
        starts = np.flatnonzero(np.diff(addresses, prepend=addresses[0]) != page_bytes)
        sizes = np.diff(starts, append=len(addresses)) * page_bytes
        return addresses[starts], self._buffer.data_ptr() + starts * page_bytes, sizes

    def _transfer(self, targets: Int64Array, sources: Int64Array, sizes: Int64Array) -> None:
        """Queue copies. Each counts as an operation even in a batch call, which the driver may expand."""
        assert self._pinner is not None
        device = self._pinner.device
        calls = -(-len(sizes) // _COPIES_PER_CALL)
        if calls > _MAX_CALLS_PER_BATCH and device.copies_batches:
            calls = _MAX_CALLS_PER_BATCH  # with tiny pages, further calls would take longer than their copies

        step = -(-len(sizes) // calls)
        for part in (slice(start, start + step) for start in range(0, len(sizes), step)):
            self._limit.admit(min(len(sizes[part]), _COPIES_PER_CALL))
            device.copy(targets[part], sources[part], sizes[part], self._stream.cuda_stream)

    def _next_pinned_buffer(self, batch: torch.Tensor) -> torch.Tensor:
        """Return the two pinned buffers in turn, shaped like batch."""
        if not self._pinned:
            pin_memory = self._device.type != "cpu"
            self._pinned.extend([torch.empty_like(self._buffer, device="cpu", pin_memory=pin_memory) for _ in range(2)])
        self._pinned.rotate()
        return self._pinned[0][: batch.nbytes].view(batch.dtype).view_as(batch)

    def _copy_on_cpu(self, pinned: torch.Tensor, addresses: Int64Array, to_pages: bool) -> None:
        """Copy between a pinned buffer and pages. Each thread makes one numpy call, which releases the GIL."""
        page_bytes = pinned.nbytes // len(addresses)
        offsets = addresses - addresses.min()
        row_bytes = np.gcd.reduce(offsets, initial=page_bytes)
        rows = (offsets[:, None] + np.arange(0, page_bytes, row_bytes)).ravel() // row_bytes
        pages = _view_memory(addresses.min(), rows.max() + 1, row_bytes)
        buffer = _view_memory(pinned.data_ptr(), len(rows), row_bytes)

        def copy_share(share: Int64Array, data: ByteArray) -> None:
            if to_pages:
                pages[share] = data
            else:
                pages.take(share, axis=0, out=data, mode="clip")  # the default mode copies twice

        shares = zip(np.array_split(rows, _CPU_THREADS), np.array_split(buffer, _CPU_THREADS), strict=True)
        for done in futures.wait([self._threads.submit(copy_share, *share) for share in shares]).done:
            done.result()
        self._on_buffered(pinned.nbytes)

    def close(self) -> None:
        self._threads.shutdown()


def _is_nvidia(device: torch.device) -> bool:
    return device.type == "cuda" and not torch.version.hip


def start_device_pool(threads: int, name: str, device: torch.device) -> futures.ThreadPoolExecutor:
    """Start threads that may use a device through PyTorch. No other thread of ours may do that.

    A new thread starts on GPU 0, so even a wait for an event would create a context there, in memory
    that the engine has already given to its KV cache. It also starts in global capture mode, in which
    its waits and allocations invalidate a graph that the engine captures while it serves.

    Raises:
        Exception: PyTorch's error, if it cannot select the device.
    """

    def bind() -> None:
        torch.get_device_module(device).set_device(device)
        if _is_nvidia(device):
            try:
                relax_capture_mode()
            except CudaError as e:  # by default, no engine captures while it serves
                log_failure("protecting the engine's CUDA graph captures from transfers", str(e))

    return start_pool(threads, name, bind)


def start_pinner(
    client: Client,
    device: torch.device,
    settings: PinSettings,
    count: Callable[[Cause, int], None] = lambda cause, change: None,
) -> Pinner | None:
    """Start registering the client's memory with an NVIDIA GPU. Returns None for any other device.

    count maintains the engine's metric; see `CopyReporter`.
    """
    if device.type == "cpu":
        return None

    reporter = CopyReporter(client, count)
    reason = "the device is not an NVIDIA GPU"
    if _is_nvidia(device):
        try:
            return Pinner(client, Device(ordinal=device.index), settings, reporter)
        except CudaError as e:
            reason = str(e)
    reporter.report(NotRegisteredError(Cause.DRIVER, reason))
    return None


def new_copier(
    device: torch.device,
    slot_bytes: int,
    pinner: Pinner | None = None,
    on_buffered: Callable[[int], None] = lambda size: None,
) -> Copier:
    """Return a copier.

    Args:
        device: Where the KV cache is.
        slot_bytes: Size of the largest page.
        pinner: From `start_pinner`. Copiers share it, and must be closed before it.
        on_buffered: Called with the size of each batch that the CPU has copied for a device.
    """
    if device.type == "cpu":
        return HostCopier()
    if not hasattr(torch.get_device_module(device), "Stream"):
        raise IncompatibleError(f"the KV cache is on {device}, which has no streams")
    return DeviceCopier(device, slot_bytes, pinner, on_buffered)


def record_event(device: torch.device) -> Any:
    """Return an event whose `synchronize` waits for the device work that this thread has queued."""
    module = torch.get_device_module(device)
    event = module.Event(blocking=True) if device.type == "cuda" else module.Event()  # sleep instead of spinning
    event.record(module.current_stream(device))
    return event
