"""The write path: reserve staging memory, fill it and commit it."""

from __future__ import annotations

import struct
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from kvtier._memory.arrays import as_array, copy_into_page
from kvtier._memory.extents import SLOT, ByteArray, Mapping, SlotTable, slot_addresses
from kvtier._transport.connection import Connection
from kvtier._util.interrupts import shielded
from kvtier.errors import (
    ClosedError,
    ExpiredError,
    InvalidError,
    KvtierError,
    NoSpaceError,
    OverQuotaError,
    UnavailableError,
)
from kvtier.types import (
    Namespace,
    Retention,
    WriteOutcome,
    decode_parts,
    decode_write_outcomes,
    from_duration,
    part_numbers,
)
from kvtier.v1 import pages_pb2 as pb


class Sink(Protocol):
    """Holds a reservation's pages: shared staging memory, or private buffers that are streamed."""

    def page(self, index: int) -> ByteArray | None: ...
    def commit(
        self, rows: Sequence[int], durable: bool, retention: pb.Retention | None, timeout: float | None
    ) -> Sequence[int]: ...
    def abort(self, timeout: float) -> None: ...
    def free(self) -> None: ...


class Reservation:
    """Writable memory for blocks, to be filled and committed all at once or row by row.

    A reservation ends when its last row is committed or on `abort`. Leaving a `with` block aborts
    uncommitted rows, as does garbage collection of it and its pages. Do not touch an array from
    `page` after its row was passed to `commit`, even if the commit failed, or after an abort: the
    memory is reused for other blocks.

    Attributes:
        outcomes: One per requested block. Each RESERVED block has a row.
        blocks: For each row, the index of its block in the request.
        parts: Mask of the parts to fill.
        in_flight_for: Seconds until the other writers of IN_FLIGHT blocks finish or expire.
        began_after: The value of began_after for later reservations of the same write.
    """

    def __init__(
        self, conn: Connection, outcomes: Sequence[int], parts: int, in_flight_for: float = 0.0, began_after: int = 0
    ) -> None:
        self.began_after = began_after
        self.outcomes = decode_write_outcomes(outcomes)
        self.in_flight_for = in_flight_for
        self.parts = parts
        self.blocks: list[int] = np.flatnonzero(
            np.frombuffer(bytes(outcomes), np.uint8) == WriteOutcome.RESERVED
        ).tolist()
        self._columns = {part: i for i, part in enumerate(part_numbers(parts))}
        self.conn = conn
        self._client = conn.client()
        self._sink: Sink | None = None
        self._lock = threading.Lock()
        self._open_rows = set(range(len(self.blocks)))
        self._commits_in_flight = 0
        self._needs_abort = False  # a row expired or a commit failed
        self._orphaned = False  # the attachment has ended

    def activate(self, sink: Sink) -> None:
        """Attach the pages and register the reservation with its connection. For internal use."""
        self._sink = sink
        with self.conn.lock:
            if self.conn.error is None:
                self.conn.reservations.add(self)
                return
        sink.free()
        raise UnavailableError(f"reserve: {self.conn.error}")

    @property
    def rows(self) -> int:
        """The number of reserved blocks."""
        return len(self.blocks)

    def page(
        self, row: int, part: int = 0, dtype: npt.DTypeLike | None = None, shape: Sequence[int] | None = None
    ) -> npt.NDArray[Any] | None:
        """Return the writable, uninitialized memory of one page.

        Args:
            row: Row index, less than `rows`.
            part: Part number.
            dtype: Element type of the view. Defaults to uint8.
            shape: Shape of the view. Defaults to one dimension.

        Returns:
            The page, or None if the part has no page at this position.

        Raises:
            InvalidError: row or part is out of range, or dtype and shape do not fit the page.
            ClosedError: The row was committed or aborted.
        """
        column = self._columns.get(part)
        if column is None or not 0 <= row < self.rows:
            raise InvalidError(
                f"no row {row} part {part} in a reservation of {self.rows} rows, part mask {self.parts:#x}"
            )
        if self._sink is None or row not in self._open_rows:
            raise ClosedError(f"row {row} was already committed or aborted")

        self.conn.check_not_forked("the reservation")  # parent and child would write to the same memory
        page = self._sink.page(row * len(self._columns) + column)
        return as_array(page, dtype, shape) if page is not None else None

    def addresses(self, part: int = 0) -> npt.NDArray[np.int64]:
        """Return the address of each row's page, for batched copies. The rules of `page` apply.

        Args:
            part: Part number.

        Returns:
            One address per row, or 0 where the part has no page.

        Raises:
            InvalidError: The client is remote, the reservation has ended, or part is not reserved.
        """
        if part not in self._columns:
            raise InvalidError(f"no part {part} in a reservation with part mask {self.parts:#x}")
        return self._staging().addresses[self._columns[part] :: len(self._columns)]

    @property
    def memory(self) -> ByteArray:
        """The whole staging area, for registering with a device. All reservations return the same array."""
        return self._staging().memory

    def _staging(self) -> _SharedMemorySink:
        self.conn.check_not_forked("the reservation")
        if not isinstance(self._sink, _SharedMemorySink):
            raise InvalidError("only an open reservation of a local client has staging memory")
        return self._sink

    @shielded
    def commit(
        self,
        rows: Sequence[int] | None = None,
        durable: bool = False,
        retention: Retention | None = None,
        timeout: float | None = None,
    ) -> list[WriteOutcome]:
        """Publish filled rows.

        After a failure the rows cannot be reused, because the node may have committed them and
        reassigned their memory. Abort, then reserve the missing blocks again.

        Args:
            rows: Rows to commit. Defaults to all open rows.
            durable: Wait until the blocks are on disk.
            retention: Eviction hint for the blocks.
            timeout: Seconds to wait. By default a local commit uses the client's call_timeout, and
                a remote one continues while it makes progress.

        Returns:
            One outcome per row, in the order given.

        Raises:
            ClosedError: A row is not open.
            ExpiredError: The timeout passed.
            UnavailableError: The node is unavailable. If `retry_after` is set, it was only
                overloaded and the same rows can be committed again.
        """
        self.conn.check_not_forked("the reservation")
        retention_proto = retention.to_proto() if retention is not None else None
        return self._commit(rows, lambda sink, selected: sink.commit(selected, durable, retention_proto, timeout))

    def _commit(
        self, rows: Sequence[int] | None, send: Callable[[Sink, list[int]], Sequence[int]]
    ) -> list[WriteOutcome]:
        sink, selected_rows = self._begin_commit(rows)
        try:
            outcomes = send(sink, selected_rows)
            if len(outcomes) != len(selected_rows):
                raise InvalidError(f"commit: {len(outcomes)} outcomes for {len(selected_rows)} rows")
        except BaseException as e:
            overloaded = isinstance(e, UnavailableError) and e.retry_after
            self._end_commit(None, selected_rows if overloaded else ())
            raise

        decoded = decode_write_outcomes(outcomes)
        self._end_commit(decoded)
        return decoded

    def _begin_commit(self, rows: Sequence[int] | None) -> tuple[Sink, list[int]]:
        """Close the rows to further use and return them with the sink that holds their pages."""
        with self._lock:
            if self._orphaned:
                raise UnavailableError("commit: the reservation's attachment ended: reserve again")
            if self._sink is None:
                raise ClosedError("commit: the reservation has ended")

            selected = sorted(self._open_rows) if rows is None else list(rows)
            if not selected:
                raise InvalidError("commit: no row to commit")
            if len(set(selected)) != len(selected) or not self._open_rows.issuperset(selected):
                raise ClosedError(f"commit: rows {selected} include a closed or repeated row")

            self._open_rows.difference_update(selected)
            self._commits_in_flight += 1
            return self._sink, selected

    def _end_commit(self, outcomes: list[WriteOutcome] | None, retryable_rows: Sequence[int] = ()) -> None:
        """Record a commit's result, and free the sink after the last row.

        outcomes is None if the commit failed. retryable_rows, which the node never processed, are
        reopened.
        """
        with self._lock:
            self._commits_in_flight -= 1
            if retryable_rows and self._sink is not None:
                self._open_rows.update(retryable_rows)
            elif outcomes is None or WriteOutcome.EXPIRED in outcomes:
                self._needs_abort = True  # the node holds the staging space until it receives an abort
            finished = not self._open_rows and not self._commits_in_flight and not self._needs_abort
            sink = self._detach_sink_locked() if finished else None

        if sink is not None:
            sink.free()
        self._notify_staging_freed()

    def _detach_sink_locked(self) -> Sink | None:
        sink = self._sink
        self._sink = None
        return sink

    def _notify_staging_freed(self) -> None:
        with self.conn.lock:
            if self._sink is None:
                self.conn.reservations.discard(self)
            self.conn.staging_free_count += 1
            self.conn.staging_freed.notify_all()

    def abort(self, wait: bool = True) -> None:
        """Discard all uncommitted rows. Idempotent; never fails.

        Args:
            wait: Wait for the node, so that the space can be reserved again immediately.
        """
        if self._sink is not None and not self.conn.forked:
            self._abort(wait)

    @shielded
    def _abort(self, wait: bool) -> None:
        with self._lock:
            sink = self._detach_sink_locked()
            self._open_rows.clear()

        if sink is None:
            return
        if not self._orphaned:
            sink.abort(self.conn.timeouts.call if wait else 0)
        sink.free()
        self._notify_staging_freed()

    def orphan(self) -> None:
        """Record that the attachment ended. Pages stay writable until `abort` but cannot be committed."""
        with self._lock:
            self._orphaned = True

    def __enter__(self) -> Reservation:
        return self

    def __exit__(self, *_: object) -> None:
        self.abort()

    def __repr__(self) -> str:
        return f"Reservation({self.rows} rows, {len(self._open_rows)} open)"


@dataclass
class PendingCommit:
    """Filled rows of a local reservation, for `Client.reserve` to commit in its own call to the node.

    Attributes:
        outcomes: One per row once the commit has succeeded, even if the new reservation then fails.
    """

    reservation: Reservation
    rows: Sequence[int]
    retention: Retention | None = None
    outcomes: list[WriteOutcome] = field(default_factory=list, init=False)

    def send(self, reserve: pb.ReserveRequest | None = None, timeout: float | None = None) -> pb.ReserveResponse | None:
        """Commit the rows, and return the response to reserve if that succeeded too. For internal use."""
        staging = self.reservation._staging()
        retention = self.retention.to_proto() if self.retention is not None else None
        response = pb.CommitResponse()

        def call(_: Sink, rows: list[int]) -> bytes:
            nonlocal response
            response = staging.send_commit(rows, pb.CommitRequest(retention=retention, next=reserve), timeout)
            return response.outcomes

        self.outcomes = self.reservation._commit(self.rows, call)
        return response.next if response.HasField("next") else None


class _StagingView:
    """The base object of a page's array. It keeps the staging memory reserved."""

    def __init__(self, sink: _SharedMemorySink, memory: ByteArray) -> None:
        self._owners = sink, memory
        self.__array_interface__ = memory.__array_interface__


class _SharedMemorySink:
    """Pages in the node's staging memory. They are aborted if this is collected before `free`."""

    def __init__(self, conn: Connection, token: bytes, slots: SlotTable, maps: dict[int, Mapping]) -> None:
        self.conn = conn
        self._token = token
        self._maps = maps
        self._extents = slots["extent"].tolist()
        self._offsets = slots["offset"].tolist()
        self._lengths = slots["bytes"].tolist()
        self._slots = slots
        self._client = conn.client()  # for pages that outlive their reservation
        self._finalizer = weakref.finalize(self, _abandon, conn, token)
        self._finalizer.atexit = False

    @property
    def addresses(self) -> npt.NDArray[np.int64]:
        return slot_addresses(self._slots, self._maps)

    @property
    def memory(self) -> ByteArray:
        return next(iter(self._maps.values())).bytes

    def page(self, index: int) -> ByteArray | None:
        length = self._lengths[index]
        if not length:
            return None
        start = self._offsets[index]
        return np.asarray(_StagingView(self, self._maps[self._extents[index]].bytes[start : start + length]))

    def commit(
        self, rows: Sequence[int], durable: bool, retention: pb.Retention | None, timeout: float | None
    ) -> Sequence[int]:
        return self.send_commit(rows, pb.CommitRequest(durable=durable, retention=retention), timeout).outcomes

    def send_commit(self, rows: Sequence[int], request: pb.CommitRequest, timeout: float | None) -> pb.CommitResponse:
        """Address a request to rows of this reservation, and send it."""
        request.attachment = self.conn.attachment
        request.reservation = self._token
        request.rows = struct.pack(f"<{len(rows)}I", *rows)
        response: pb.CommitResponse = self.conn.unary(
            self.conn.pages.Commit, request, "commit", timeout or self.conn.timeouts.call
        )
        return response

    def abort(self, timeout: float) -> None:
        """Abort on the node. With a timeout of 0, or if the call fails, send a one-way abort."""
        request = pb.AbortRequest(attachment=self.conn.attachment, reservation=self._token)
        try:
            if timeout:
                self.conn.unary(self.conn.pages.Abort, request, "abort", timeout)
                return
        except KvtierError:
            pass
        self.conn.abandon_reservation(self._token)

    def free(self) -> None:
        self._finalizer.detach()
        self._maps = {}


def _abandon(conn: Connection, token: bytes) -> None:
    if not conn.forked:
        conn.abandon_reservation(token)


def reservation_from_response(
    conn: Connection, ns: Namespace, requested: int, response: pb.ReserveResponse
) -> Reservation:
    """Validate a Reserve response and build its Reservation."""
    parts = decode_parts(response.parts)
    reservation = Reservation(
        conn, response.outcomes, parts, from_duration(response.in_flight_for), response.began_after
    )
    columns = part_numbers(parts)
    table_bytes = reservation.rows * len(columns) * SLOT.itemsize
    has_rows = reservation.rows > 0
    sizes_match = len(response.outcomes) == requested and len(response.slots) == table_bytes
    has_slots_and_token = table_bytes > 0 and len(response.reservation) == 16
    if not sizes_match or (has_rows and not has_slots_and_token):
        raise InvalidError(
            f"reserve: malformed response with {len(response.outcomes)} outcomes and "
            f"{len(response.slots)} bytes of slots for {requested} blocks"
        )
    if not has_rows:
        return reservation

    slots = np.frombuffer(response.slots, SLOT)
    check_lengths(slots, columns, ns)
    assert conn.extents is not None
    staging = _SharedMemorySink(conn, response.reservation, slots, conn.extents.resolve(slots, staging=True))
    reservation.activate(staging)
    return reservation


def check_lengths(slots: SlotTable, columns: list[int], ns: Namespace) -> None:
    """Raise InvalidError unless every page has the size that the layout specifies."""
    parts = ns.layout.parts
    if columns and columns[-1] >= len(parts):
        raise InvalidError(f"part {columns[-1]} is out of range for a layout of {len(parts)} parts")
    want = np.array([parts[part].page_bytes for part in columns], np.uint64)
    actual = slots["bytes"].reshape(-1, len(columns))
    if ((actual != 0) & (actual != want)).any():
        raise InvalidError(f"got pages of {np.unique(actual).tolist()} bytes, want {want.tolist()}")


# Blocks per Reserve call. Batches adapt to the staging size to avoid resending the same hashes.
_INITIAL_BATCH = 1024
_MIN_BATCH = 32

# Staging is freed by other writers in this process, which may in turn be waiting for this call. To
# avoid a deadlock, a write without a timeout fails if nothing is freed for _STAGING_TIMEOUT.
_STAGING_POLL_INTERVAL = 0.02
_STAGING_TIMEOUT = 5.0

_MAX_RESERVE_TIMEOUT = 1.0  # seconds that the node may spend on eviction
_MAX_DURABLE_RESERVE_TIMEOUT = 600.0  # seconds that it may spend flushing existing blocks

_NO_SPACE_OUTCOMES = (WriteOutcome.NO_SPACE, WriteOutcome.OVER_QUOTA)
_OUTCOME_ERRORS = {
    WriteOutcome.NO_SPACE: NoSpaceError,
    WriteOutcome.OVER_QUOTA: OverQuotaError,
    WriteOutcome.EXPIRED: ExpiredError,
}
_BATCH_ENDING_OUTCOMES = (WriteOutcome.STAGING_FULL, WriteOutcome.NOT_REACHED, *_NO_SPACE_OUTCOMES)


class Writer:
    """Implements `Client.write`: reserves, fills and commits in batches that fit the staging area."""

    def __init__(
        self,
        reserve: Callable[..., Reservation],
        call_timeout: float,
        ns: Namespace,
        hashes: Sequence[bytes],
        fill: Callable[[int, int, ByteArray], Any],
        *,
        first_block: int = 0,
        parent: bytes = b"",
        parts: int = 0,
        durable: bool = False,
        retention: Retention | None = None,
        timeout: float | None = None,
        raise_on_failure: bool = False,
        began_after: int | None = None,
    ) -> None:
        self._reserve = reserve
        self._call_timeout = call_timeout
        self._ns = ns
        self._hashes = hashes
        self._fill = fill
        self._first_block = first_block
        self._parent = parent
        self._parts = parts
        self._durable = durable
        self._retention = retention
        self._raise_on_failure = raise_on_failure
        self._began_after = began_after
        self._deadline = None if timeout is None else time.monotonic() + timeout
        self._outcomes = [WriteOutcome.NOT_REACHED] * len(hashes)
        self._next_block = 0  # first block without a final outcome
        self._batch_size = _INITIAL_BATCH
        self._last_free_count = -1  # the last staging_free_count seen
        self._last_free_time = 0.0  # when that count was first seen

    def run(self) -> list[WriteOutcome]:
        self._write_rest()
        if self._raise_on_failure:
            self._await_other_writers()
            _require_stored(self._outcomes)
        return self._outcomes

    def _write_rest(self) -> None:
        while self._next_block < len(self._hashes):
            self._write_batch()
            if self._next_block < len(self._hashes) and self._outcomes[self._next_block] in _NO_SPACE_OUTCOMES:
                break

    def _await_other_writers(self) -> None:
        """Try IN_FLIGHT blocks again until their writers have stored them or given up, or time runs out."""
        give_up_at = self._deadline or time.monotonic() + self._call_timeout
        while WriteOutcome.IN_FLIGHT in self._outcomes and time.monotonic() + _STAGING_POLL_INTERVAL < give_up_at:
            time.sleep(_STAGING_POLL_INTERVAL)
            self._next_block = self._outcomes.index(WriteOutcome.IN_FLIGHT)
            self._write_rest()

    def _check_deadline(self) -> float | None:
        """Return the seconds left, or None without a deadline. Raises ExpiredError if expired."""
        if self._deadline is None:
            return None

        remaining = self._deadline - time.monotonic()
        if remaining <= 0:
            raise ExpiredError(f"write: timed out after {self._next_block} of {len(self._hashes)} blocks")
        return remaining

    def _write_batch(self) -> None:
        """Write the leading blocks that fit the staging area, or wait for space."""
        remaining = self._check_deadline()
        hashes = self._hashes[self._next_block : self._next_block + self._batch_size]
        with self._reserve(
            self._ns,
            hashes,
            first_block=self._first_block + self._next_block,
            parent=self._hashes[self._next_block - 1] if self._next_block else self._parent,
            parts=self._parts,
            timeout=self._reserve_timeout(remaining),
            durable=self._durable,
            call_timeout=remaining,
            began_after=self._began_after,
        ) as reservation:
            self._began_after = reservation.began_after

            # Count the leading blocks that the node reserved or that need no write.
            handled_blocks = len(reservation.outcomes)
            for i, outcome in enumerate(reservation.outcomes):
                if outcome in _BATCH_ENDING_OUTCOMES:
                    handled_blocks = i
                    break

            # Record the blocks that need no write, and the one at which the node ran out of space.
            for i in range(min(handled_blocks + 1, len(reservation.outcomes))):
                outcome = reservation.outcomes[i]
                needs_no_write = i < handled_blocks and outcome is not WriteOutcome.RESERVED
                if (needs_no_write or outcome in _NO_SPACE_OUTCOMES) and not self._outcomes[
                    self._next_block + i
                ].stored:
                    self._outcomes[self._next_block + i] = outcome

            if reservation.rows:
                try:
                    self._fill_and_commit(reservation)
                except ExpiredError:
                    reservation.abort(wait=False)  # the deadline has passed
                    raise
            elif not handled_blocks:
                if reservation.outcomes[0] not in _NO_SPACE_OUTCOMES:
                    self._wait_for_staging(reservation)
                return

        # Size the next batch from what fitted this time, with room to grow.
        self._next_block += handled_blocks
        self._batch_size = min(max(2 * handled_blocks, _MIN_BATCH), self._ns.layout.max_call_blocks)

    def _reserve_timeout(self, remaining: float | None) -> float:
        """Return the seconds that the node may spend on a Reserve call."""
        return min(
            self._call_timeout if remaining is None else remaining,
            _MAX_DURABLE_RESERVE_TIMEOUT if self._durable else _MAX_RESERVE_TIMEOUT,
        )

    def _fill_and_commit(self, reservation: Reservation) -> None:
        parts = part_numbers(reservation.parts)
        for row, block in enumerate(reservation.blocks):
            for part in parts:
                page = reservation.page(row, part)
                if page is None:
                    continue
                self._check_deadline()
                value = self._fill(self._next_block + block, part, page)
                if value is not None:
                    copy_into_page(page, value, f"block {self._next_block + block} part {part}")

        outcomes = reservation.commit(durable=self._durable, retention=self._retention, timeout=self._check_deadline())
        for block, outcome in zip(reservation.blocks, outcomes, strict=True):
            self._outcomes[self._next_block + block] = outcome

    @shielded
    def _wait_for_staging(self, reservation: Reservation) -> None:
        """Wait for another reservation of this client to free staging space."""
        conn = reservation.conn
        with conn.lock:
            idle_before = not conn.reservations and not conn.reserves_in_flight
            conn.staging_freed.wait(_STAGING_POLL_INTERVAL)
            idle_after = not conn.reservations and not conn.reserves_in_flight
            free_count = conn.staging_free_count

            # Another writer may have finished just after this one was refused. The staging area is
            # known to have been empty only if nothing has been freed since the previous refusal.
            if idle_before and idle_after and free_count == self._last_free_count:
                raise NoSpaceError("the staging area is smaller than one block: raise staging_bytes")
            now = time.monotonic()

        if free_count != self._last_free_count:
            self._last_free_count = free_count
            self._last_free_time = now
        elif self._deadline is None and now - self._last_free_time > _STAGING_TIMEOUT:
            raise NoSpaceError(
                f"write: open reservations have held all staging space for {_STAGING_TIMEOUT:g} s: commit or "
                "abort them first, raise staging_bytes, or pass a timeout to wait longer"
            )


def _require_stored(outcomes: Sequence[WriteOutcome]) -> None:
    """Raise the error that corresponds to the first block that was not stored."""
    for i, outcome in enumerate(outcomes):
        if not outcome.stored and outcome is not WriteOutcome.REPEATED:  # its first occurrence decides
            raise outcome_error(f"write: stored {i} of {len(outcomes)} blocks, then got", outcome)


def outcome_error(message: str, outcome: WriteOutcome) -> KvtierError:
    """Return the error for a block that was not stored. The outcome's name and its cure follow the message."""
    advice = ": see `kvtier tiers`, and raise kvtier serve --ram" if outcome is WriteOutcome.NO_SPACE else ""
    return _OUTCOME_ERRORS.get(outcome, UnavailableError)(f"{message} {outcome.name}{advice}")
