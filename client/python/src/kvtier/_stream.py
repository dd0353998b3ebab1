"""The page transport of remote clients: pages are streamed over gRPC and verified by checksum."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import grpc
import numpy as np

from kvtier._memory.extents import ByteArray
from kvtier._transport.connection import Connection
from kvtier._util.interrupts import shielded
from kvtier.errors import NO_RESPONSE_CODES, ExpiredError, InvalidError, KvtierError, UnavailableError, from_rpc
from kvtier.hashing import page_checksum
from kvtier.lease import Lease
from kvtier.reservation import Reservation
from kvtier.types import (
    MAX_CHUNK_BYTES,
    MAX_STREAM_TIMEOUT,
    Layout,
    MissRange,
    Mode,
    Namespace,
    Prefix,
    Reason,
    Tier,
    WriteOutcome,
    decode_misses,
    decode_parts,
    decode_tiers,
    encode_parts,
    enum_value,
    pack_hashes,
    part_numbers,
    to_duration,
)
from kvtier.v1 import pages_pb2 as pb


class Budget:
    """Limits the process memory used for streamed pages."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._used = 0
        self._lock = threading.Lock()
        self._released: deque[int] = deque()

    @property
    def used(self) -> int:
        with self._lock:
            return self._used_locked()

    def _used_locked(self) -> int:
        while self._released:
            self._used -= self._released.popleft()
        return self._used

    def acquire(self, sizes: Sequence[int]) -> tuple[int, int]:
        """Acquire the leading sizes that fit, and return their count and total bytes."""
        with self._lock:
            used = self._used_locked()
            count = total = 0
            for size in sizes:
                if used + total + size > self.limit:
                    break
                count = count + 1
                total = total + size
            self._used += total
            return count, total

    def release(self, size: int) -> None:
        """Return bytes to the budget. Lock-free, because a finalizer may call it inside `acquire`."""
        self._released.append(size)


def block_bytes(layout: Layout, position: int, parts: int) -> int:
    """Return the total size of the pages at a chain position."""
    return sum(layout.parts[part].page_bytes for part in part_numbers(layout.pages_at(position, parts)))


def _fetch_bytes_per_block(layout: Layout, first: int, blocks: int, parts: int, mode: Mode) -> list[int]:
    """Return the bytes that each further block adds to a fetch.

    In PREFIX mode, a sliding-window part is charged for one window only, because the node sends
    just its last pages.
    """
    sizes = np.zeros(blocks, np.int64)
    for part in (layout.parts[i] for i in part_numbers(parts)):
        step = max(part.blocks_per_page, 1)
        end = part.last_blocks + step - 1 if part.last_blocks and mode is Mode.PREFIX else blocks

        # A part has a page at every step-th chain position. Start at the first such block.
        sizes[-(first + 1) % step : end : step] += part.page_bytes
    return list(sizes.tolist())


class _ProgressTimer:
    """Cancels a stream that is idle for limit seconds. gRPC only offers an overall deadline."""

    def __init__(self, limit: float, cancel: Callable[[], Any]) -> None:
        self.limit = limit
        self._cancel = cancel
        self._progressed = threading.Event()
        self._done = threading.Event()
        self.stalled = False
        self._thread = threading.Thread(target=self._watch, name="kvtier-progress", daemon=True)
        self._thread.start()

    def _watch(self) -> None:
        while not self._done.is_set():
            if not self._progressed.wait(self.limit):
                self.stalled = not self._done.is_set()
                self._cancel()
                return
            self._progressed.clear()
            self._done.wait(self.limit / 4)  # avoids waking up for every message

    def reset(self) -> None:
        self._progressed.set()

    def close(self) -> None:
        self._done.set()
        self._progressed.set()
        self._thread.join()


@contextlib.contextmanager
def _track_stream(conn: Connection, call: Any, operation: str, limit: float) -> Iterator[_ProgressTimer]:
    """Track a page stream for the breaker and the idle timeout, and cancel it on exit."""
    conn.track_call(call)
    try:
        progress = _ProgressTimer(limit, call.cancel)
    except RuntimeError as e:  # thread limit reached
        conn.untrack_call(call)
        raise UnavailableError(f"{operation}: {e}") from e

    try:
        yield progress
    finally:
        progress.close()
        conn.untrack_call(call)


def _stream_error(conn: Connection, e: Any, progress: _ProgressTimer, operation: str) -> KvtierError:
    """Convert a failed stream to an exception, and update the connection's liveness state."""
    if progress.stalled:
        conn.untrack_call(e)  # a stalled transfer must not keep the breaker suspended
        conn.request_liveness_check()
        return ExpiredError(f"{operation}: no progress for {progress.limit:g} s")
    if e.code() is grpc.StatusCode.CANCELLED:
        return UnavailableError(f"{operation}: {conn.error or 'the node is not responding'}")
    if e.code() not in NO_RESPONSE_CODES:
        conn.responses += 1
    return from_rpc(e, operation)


@shielded
def fetch(
    budget: Budget,
    conn: Connection,
    ns: Namespace,
    hashes: Sequence[bytes],
    first: int,
    parts: int,
    mode: Mode,
    timeout: float,
    call_timeout: float | None,
    counted: bool,
    transfer: bool,
) -> Lease:
    """Implement `Client.fetch` by receiving pages into process memory."""
    to_duration(timeout)  # validates the timeout
    stream_timeout = min(timeout or MAX_STREAM_TIMEOUT, call_timeout or MAX_STREAM_TIMEOUT, MAX_STREAM_TIMEOUT)
    parts = parts or ns.layout.all_parts
    if parts & ~ns.layout.all_parts:
        raise InvalidError(f"fetch: invalid part mask {parts:#x} for a layout of {len(ns.layout.parts)} parts")

    # Request only the blocks that fit the budget, and report the rest as misses.
    affordable_blocks, acquired_bytes = budget.acquire(
        _fetch_bytes_per_block(ns.layout, first, len(hashes), parts, mode)
    )
    receiver = _PageReceiver(ns.layout, first, affordable_blocks, parts, mode)
    if affordable_blocks < len(hashes):
        receiver.misses.append(MissRange(affordable_blocks, len(hashes) - affordable_blocks, Reason.NO_SPACE))

    try:
        if affordable_blocks:
            _receive(conn, receiver, ns, hashes[:affordable_blocks], stream_timeout, counted, transfer)
        received_bytes = sum(page.size for page in receiver.pages or () if page is not None)
        budget.release(acquired_bytes - received_bytes)
        acquired_bytes = received_bytes
        return receiver.lease(_BudgetShare(budget, acquired_bytes))
    except BaseException:
        budget.release(acquired_bytes)
        raise


class _BudgetShare:
    """A lease's share of the budget, released when its last page is collected."""

    def __init__(self, budget: Budget, acquired: int) -> None:
        self._budget = budget
        self._acquired = acquired

    def __del__(self) -> None:
        self._budget.release(self._acquired)


def _receive(
    conn: Connection,
    receiver: _PageReceiver,
    ns: Namespace,
    hashes: Sequence[bytes],
    stream_timeout: float,
    counted: bool,
    transfer: bool,
) -> None:
    """Call ReadPages and pass each message to receiver."""
    # The stream is silent while the node loads, and fails after the call timeout of silence, so the node must give up
    # before that. A hung disk then causes misses, and no error.
    load_timeout = min(0.9 * conn.timeouts.call, stream_timeout)
    request = pb.ReadPagesRequest(
        namespace_id=ns.id,
        block_hashes=pack_hashes(hashes),
        parts=encode_parts(receiver.parts),
        mode=enum_value(receiver.mode),
        first_block=receiver.first,
        uncounted=not counted,
        transfer=transfer,
        timeout=to_duration(load_timeout),
    )
    conn.begin_call()
    stream: Any = conn.start_rpc(
        "fetch", lambda: conn.pages.ReadPages(request, timeout=stream_timeout, metadata=conn.metadata)
    )

    with _track_stream(conn, stream, "fetch", conn.timeouts.call) as progress:
        try:
            for message in stream:
                conn.responses += 1
                conn.track_transfer(stream)
                progress.reset()
                receiver.handle(message)
            receiver.finish()
        except grpc.RpcError:
            # A deadline after the header is not an error: keep the pages that arrived.
            if stream.code() is not grpc.StatusCode.DEADLINE_EXCEEDED or receiver.pages is None:
                raise _stream_error(conn, stream, progress, "fetch") from None
            receiver.finish_after_timeout()


class _PageReceiver:
    """Assembles the pages of one fetch. Unexpected chunks raise; corrupt pages become misses.

    The node sends a header and then each page in chunks. `pages` is a row-major table with one row
    per block and one column per requested part.
    """

    def __init__(self, layout: Layout, first: int, requested: int, parts: int, mode: Mode) -> None:
        self.layout = layout
        self.first = first
        self.requested = requested
        self.parts = parts
        self.mode = mode
        self.columns = part_numbers(parts)
        self.misses: list[MissRange] = []
        self.usable_blocks = 0
        self.rows = 0
        self.tiers = b""
        self.pages: list[ByteArray | None] | None = None

        # The page being received: its (block, part), bytes so far and expected checksum.
        self._page: ByteArray | None = None
        self._position = (-1, -1)
        self._received_bytes = 0
        self._checksum = 0

    def handle(self, message: pb.ReadPagesResponse) -> None:
        if message.HasField("header"):
            self._handle_header(message.header)
        else:
            self._handle_chunk(message.chunk)

    def _handle_header(self, header: pb.ReadPagesHeader) -> None:
        self.usable_blocks = header.usable_blocks
        self.tiers = header.tiers
        self.rows = self.requested if self.mode is Mode.SET else self.usable_blocks
        is_duplicate = self.pages is not None
        counts_match = self.usable_blocks <= self.requested and len(header.tiers) in (0, self.rows)
        if is_duplicate or not counts_match or decode_parts(header.parts) != self.parts:
            raise InvalidError(
                f"fetch: unexpected header with {header.usable_blocks} blocks, {len(header.tiers)} tiers, part mask "
                f"{decode_parts(header.parts):#x}"
            )
        self.misses = decode_misses(header.misses) + self.misses
        self.pages = [None] * (self.rows * len(self.columns))

    def _index(self, block: int, part: int) -> int:
        return block * len(self.columns) + self.columns.index(part)

    def _handle_chunk(self, chunk: pb.PageChunk) -> None:
        if self.pages is None or chunk.block >= self.rows or chunk.part not in self.columns:
            raise InvalidError(f"fetch: unrequested chunk for block {chunk.block} part {chunk.part}")

        # The first chunk starts a new page, which must be one that the layout has at this position.
        if chunk.offset == 0:
            page_bytes = self.layout.parts[chunk.part].page_bytes
            has_page = self.layout.pages_at(self.first + chunk.block, self.parts) >> chunk.part & 1
            is_duplicate = self.pages[self._index(chunk.block, chunk.part)] is not None
            if chunk.page_bytes != page_bytes or not has_page or is_duplicate:
                raise InvalidError(
                    f"fetch: unexpected or duplicate page of {chunk.page_bytes} bytes for block {chunk.block} part "
                    f"{chunk.part}"
                )
            self._page = np.empty(page_bytes, np.uint8)
            self._position = (chunk.block, chunk.part)
            self._received_bytes = 0
            self._checksum = chunk.checksum

        # Every chunk must continue the current page exactly where the previous one ended.
        page = self._page
        size = len(chunk.data)
        if (
            page is None
            or self._position != (chunk.block, chunk.part)
            or chunk.offset != self._received_bytes
            or not 0 < size <= page.size - self._received_bytes
        ):
            raise InvalidError(
                f"fetch: chunk of {size} bytes at offset {chunk.offset} of block {chunk.block} part {chunk.part} "
                "is out of order"
            )

        page[self._received_bytes : self._received_bytes + size] = np.frombuffer(chunk.data, np.uint8)
        self._received_bytes += size
        if self._received_bytes == page.size:
            self._finish_page(page)

    def _finish_page(self, page: ByteArray) -> None:
        assert self.pages is not None
        block, part = self._position
        if page_checksum(page) == self._checksum:
            page.flags.writeable = False
            self.pages[self._index(block, part)] = page
        else:
            self.misses.append(MissRange(block, 1, Reason.CORRUPT))
        self._page = None

    def finish_after_timeout(self) -> None:
        """Keep the pages that arrived in time and report the others as TIMEOUT misses."""
        self._page = None
        announced_rows = self.rows
        reported_rows = {block for miss in self.misses for block in range(miss.block, miss.block + miss.count)}
        self.finish()
        if self.mode is Mode.PREFIX and self.rows < announced_rows:
            self.misses.append(MissRange(self.rows, announced_rows - self.rows, Reason.TIMEOUT))
        elif self.mode is Mode.SET:
            late_rows = (
                row for row in range(announced_rows) if row not in reported_rows and not self._is_complete(row)
            )
            self.misses += [MissRange(row, 1, Reason.TIMEOUT) for row in late_rows]

    def finish(self) -> None:
        """Trim the result to the blocks that arrived intact."""
        if self._page is not None:
            raise InvalidError(f"fetch: the stream ended inside the page of block {self._position[0]}")
        if self.mode is Mode.SET:
            self.usable_blocks = sum(self._is_complete(row) for row in range(self.rows))
            return
        self.usable_blocks = self.rows = self.layout.usable_prefix(
            self.first, self.usable_blocks, self.parts, self._received_parts
        )
        self.tiers = self.tiers[: self.rows]
        self.pages = (self.pages or [])[: self.rows * len(self.columns)]

    def _received_parts(self, row: int) -> int:
        """Return the mask of parts received for a row."""
        assert self.pages is not None
        pages = self.pages[row * len(self.columns) : (row + 1) * len(self.columns)]
        return sum(1 << part for part, page in zip(self.columns, pages, strict=True) if page is not None)

    def _is_complete(self, row: int) -> bool:
        received = self._received_parts(row)
        return received != 0 and not self.layout.pages_at(self.first + row, self.parts) & ~received

    def lease(self, share: _BudgetShare) -> Lease:
        """Return the received pages as a lease. Each page keeps share alive."""
        pages: list[ByteArray | None] = [
            None if page is None else _attach_share(page, share) for page in self.pages or ()
        ]
        return Lease(
            parts=self.parts,
            usable_blocks=self.usable_blocks,
            usable_tokens=self.usable_blocks * self.layout.block_tokens if self.mode is Mode.PREFIX else 0,
            rows=self.rows,
            tiers=tuple(decode_tiers(self.tiers)) or (Tier.NONE,) * self.rows,
            misses=self.misses,
            private_pages=pages,
        )


class _BudgetedPage:
    """The base object of a page's array. It holds the page and its lease's share of the budget."""

    __slots__ = ("__array_interface__", "_page", "_share")

    def __init__(self, page: ByteArray, share: _BudgetShare) -> None:
        self._page = page
        self._share = share
        self.__array_interface__ = page.__array_interface__


def _attach_share(page: ByteArray, share: _BudgetShare) -> ByteArray:
    """Return a view of page that keeps the budget share alive."""
    return np.asarray(_BudgetedPage(page, share))


class _StreamSink:
    """Buffers a reservation's pages in process memory and streams them on commit."""

    def __init__(
        self,
        conn: Connection,
        ns: Namespace,
        hashes: Sequence[bytes],
        first: int,
        parent: bytes,
        parts: int,
        budget: Budget,
        began_after: int,
        handover: bool,
        local: bool,
    ) -> None:
        self._began_after = began_after
        self._handover = handover
        self._local = local
        self._conn = conn
        self._ns = ns
        self._hashes = hashes
        self._first = first
        self._parent = parent
        self._parts = parts
        self._budget = budget
        self._bytes = 0
        self._columns = part_numbers(parts)
        self._pages: list[ByteArray | None] = []
        self.blocks: list[int] = []

    def reserve(self, block: int) -> bool:
        """Allocate the pages of a block. Returns False if the budget is exhausted."""
        position = self._first + block
        count, acquired = self._budget.acquire([block_bytes(self._ns.layout, position, self._parts)])
        if not count:
            return False

        self._bytes += acquired
        part_mask = self._ns.layout.pages_at(position, self._parts)
        for part in self._columns:
            size = self._ns.layout.parts[part].page_bytes
            self._pages.append(np.empty(size, np.uint8) if part_mask >> part & 1 else None)
        self.blocks.append(block)
        return True

    def page(self, index: int) -> ByteArray | None:
        return self._pages[index]

    def commit(
        self, rows: Sequence[int], durable: bool, retention: pb.Retention | None, timeout: float | None
    ) -> Sequence[int]:
        """Send each run of consecutive blocks in its own WritePages call."""
        outcomes: list[int] = []
        deadline = time.monotonic() + (timeout or math.inf)

        # A durable commit is idle while the disk flushes, so allow it the caller's whole timeout.
        idle_timeout = max(self._conn.timeouts.call, timeout or 0) if durable else self._conn.timeouts.call
        start = 0
        for end in range(1, len(rows) + 1):
            if end < len(rows) and self.blocks[rows[end]] == self.blocks[rows[end - 1]] + 1:
                continue
            outcomes.extend(self._write_run(rows[start:end], durable, retention, deadline, idle_timeout))
            start = end
        return outcomes

    def _write_run(
        self, rows: Sequence[int], durable: bool, retention: pb.Retention | None, deadline: float, idle_timeout: float
    ) -> bytes:
        first = self.blocks[rows[0]]
        header = pb.WritePagesHeader(
            namespace_id=self._ns.id,
            block_hashes=pack_hashes(self._hashes[first : first + len(rows)]),
            first_block=self._first + first,
            parent_hash=self._hashes[first - 1] if first else self._parent,
            parts=encode_parts(self._parts),
            durable=durable,
            retention=retention,
            began_after=self._began_after,
            handover=self._handover,
            local=self._local,
        )
        conn = self._conn
        conn.begin_call()

        # The timer needs the call, which needs the generator, so the timer is added to this list
        # later.
        timers: list[_ProgressTimer] = []

        def messages() -> Iterator[pb.WritePagesRequest]:
            yield pb.WritePagesRequest(header=header)
            for chunk in self._chunks(rows):
                yield pb.WritePagesRequest(chunk=chunk)
                for progress in timers:
                    progress.reset()

        remaining = min(max(deadline - time.monotonic(), 0), MAX_STREAM_TIMEOUT)
        call: Any = conn.start_rpc(
            "commit", lambda: conn.pages.WritePages.future(messages(), timeout=remaining, metadata=conn.metadata)
        )
        with _track_stream(conn, call, "commit", idle_timeout) as progress:
            conn.track_transfer(call)
            timers.append(progress)
            try:
                outcomes: bytes = call.result().outcomes
            except (grpc.FutureCancelledError, grpc.RpcError):
                raise _stream_error(conn, call, progress, "commit") from None
        conn.responses += 1
        return outcomes

    def _chunks(self, rows: Sequence[int]) -> Iterator[pb.PageChunk]:
        pages = self._pages  # free() may replace the list while gRPC is still iterating
        for block, row in enumerate(rows):
            for column, part in enumerate(self._columns):
                page = pages[row * len(self._columns) + column]
                if page is None:
                    continue
                checksum = page_checksum(page)
                for offset in range(0, page.size, MAX_CHUNK_BYTES):
                    data = page[offset : offset + MAX_CHUNK_BYTES].tobytes()
                    yield pb.PageChunk(
                        block=block, part=part, offset=offset, data=data, page_bytes=page.size, checksum=checksum
                    )

    def abort(self, timeout: float) -> None:
        """Do nothing: the node does not know about the reservation before the commit."""

    def free(self) -> None:
        self._budget.release(self._bytes)
        self._bytes = 0
        self._pages = []

    __del__ = free


def reserve(
    budget: Budget,
    conn: Connection,
    ns: Namespace,
    hashes: Sequence[bytes],
    first: int,
    parent: bytes,
    parts: int,
    durable: bool,
    began_after: int,
    handover: bool,
    local: bool,
    lookup: Callable[[], Prefix],
) -> Reservation:
    """Implement `Client.reserve` with buffers in process memory.

    lookup reports which of the blocks the node already has, so that they are not sent again.
    """
    layout = ns.layout
    if not parts or parts & ~layout.all_parts:
        raise InvalidError(f"reserve: invalid part mask {parts:#x} for a layout of {len(layout.parts)} parts")

    outcomes = [WriteOutcome.NOT_REACHED] * len(hashes)
    selected_parts = [layout.parts[part] for part in part_numbers(parts)]
    if not durable and all(p.blocks_per_page == 1 and not p.last_blocks for p in selected_parts):
        # A lookup is conclusive only if every block has a page of every part, and it does not
        # report durability. In other cases the commit detects duplicates.
        for i, tier in enumerate(lookup().tiers):
            if tier not in (Tier.NONE, Tier.REMOTE):  # only the node can tell whether a peer's copy is enough
                outcomes[i] = WriteOutcome.EXISTS

    # Allocate buffers for the remaining blocks, in order, until the budget is exhausted.
    sink = _StreamSink(conn, ns, hashes, first, parent, parts, budget, began_after, handover, local)
    seen: set[bytes] = set()
    for i, block_hash in enumerate(hashes):
        if block_hash in seen:
            outcomes[i] = WriteOutcome.REPEATED
        seen.add(block_hash)
        if outcomes[i] is not WriteOutcome.NOT_REACHED:
            continue
        if not sink.reserve(i):
            outcomes[i] = WriteOutcome.STAGING_FULL
            break
        outcomes[i] = WriteOutcome.RESERVED

    reservation = Reservation(conn, outcomes, parts, began_after=began_after)
    if reservation.rows:
        reservation.activate(sink)
    return reservation
