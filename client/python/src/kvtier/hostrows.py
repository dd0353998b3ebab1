"""Lets the node copy pages directly out of an engine's shared host memory pool."""

from __future__ import annotations

import contextlib
import os
import struct
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from kvtier._memory.barrier import memory_barrier
from kvtier._transport.connection import Connection
from kvtier.client import Client
from kvtier.errors import ClosedError, InvalidError
from kvtier.types import Namespace, WriteOutcome, decode_write_outcomes, pack_hashes, to_duration
from kvtier.v1 import pages_pb2 as pb

_BATCH_BYTES = 64 << 20  # per commit, to keep each call short
_MIN_RESERVE_TIMEOUT = 0.02  # seconds; enough for a node that has free space
_NO_SPACE_OUTCOMES = (WriteOutcome.NO_SPACE, WriteOutcome.OVER_QUOTA)


class HostRows:
    """A shared-memory file, such as one in /dev/shm, in which each row is one page. Thread-safe.

    The node reads rows through the file descriptor, so the client needs no copy and no staging.
    It is faster with a memfd that has F_SEAL_SHRINK, F_SEAL_FUTURE_WRITE and no holes, which the node maps.

    A fence protects each commit. It is a counter in memory shared with the node: if the client
    gives up on a commit, it raises the counter, and the node then discards whatever it read from
    the rows.
    """

    def __init__(self, client: Client, fd: int, row_bytes: int, rows: int) -> None:
        """Wrap a file.

        Args:
            client: A local client created with fences=True.
            fd: The file's descriptor. It is duplicated; the caller keeps ownership.
            row_bytes: Size of one row.
            rows: Number of rows.

        Raises:
            InvalidError: The rows do not fit the file.
        """
        if row_bytes < 1 or rows < 1 or os.fstat(fd).st_size < row_bytes * rows:
            raise InvalidError(f"{rows} rows of {row_bytes} bytes do not fit a file of {os.fstat(fd).st_size} bytes")
        self._client = client
        self._fd = os.dup(fd)
        self._row_bytes = row_bytes
        self._rows = rows
        self._lock = threading.Lock()
        self._attachment = b""
        self._regions: dict[bytes, int] = {}  # region ID by namespace, for the current attachment
        self._last_handle = 0
        self._fences: npt.NDArray[np.uint64] = np.empty(0, np.uint64)
        self._free_fences: list[int] = []

    def store(
        self,
        ns: Namespace,
        hashes: Sequence[bytes],
        rows: Sequence[int],
        timeout: float = 0.0,
        began_after: int | None = None,
        parent: bytes = b"",
    ) -> list[WriteOutcome]:
        """Store rows as blocks.

        The rows may be overwritten as soon as this returns or raises. A fence makes the node
        discard anything that it reads afterwards.

        Args:
            ns: A registered namespace.
            hashes: Block hashes.
            rows: The row index of each block.
            timeout: Total seconds that the node may spend freeing space; 0 means 1 second. It
                does not limit the time spent copying.
            began_after: As for `Client.write`.
            parent: As for `Client.write`.

        Returns:
            One outcome per block.

        Raises:
            InvalidError: rows does not match hashes or is out of range.
            ClosedError: `close` was called.
        """
        if len(rows) != len(hashes) or (len(rows) and not 0 <= min(rows) <= max(rows) < self._rows):
            raise InvalidError(
                f"want one row below {self._rows} for each of {len(hashes)} blocks, got {len(rows)} rows"
            )
        deadline = time.monotonic() + (timeout or 1.0)
        outcomes: list[WriteOutcome] = []
        batch_rows = max(1, _BATCH_BYTES // self._row_bytes)

        while len(outcomes) < len(hashes):
            remaining = max(deadline - time.monotonic(), _MIN_RESERVE_TIMEOUT)
            batch = slice(len(outcomes), len(outcomes) + batch_rows)
            stored, began_after = self._store_batch(ns, hashes[batch], rows[batch], remaining, began_after, parent)
            outcomes += stored
            parent = hashes[len(outcomes) - 1]

            # Once the node has run out of space, later batches would fail too.
            if outcomes[-1] in (*_NO_SPACE_OUTCOMES, WriteOutcome.NOT_REACHED):
                outcomes += [WriteOutcome.NOT_REACHED] * (len(hashes) - len(outcomes))
        return outcomes

    def _store_batch(
        self,
        ns: Namespace,
        hashes: Sequence[bytes],
        rows: Sequence[int],
        timeout: float,
        began_after: int | None,
        parent: bytes,
    ) -> tuple[list[WriteOutcome], int]:
        """Reserve the blocks and commit those that the node reserves, holding one fence throughout.

        Returns the outcomes, and began_after for the next batch.
        """
        conn, region, fences, slot = self._acquire_fence(ns)
        cancel_value = int(fences[slot]) + 1
        call_timeout = self._client.timeouts.call
        reservation = os.urandom(16)
        reserve = pb.ReserveRequest(
            attachment=conn.attachment,
            namespace_id=ns.id,
            block_hashes=pack_hashes(hashes),
            timeout=to_duration(timeout),
            reservation=reservation,
            region_id=region,
            region_blocks=struct.pack(f"<{len(rows)}I", *rows),
            began_after=began_after,
            parent_hash=parent,
        )

        try:
            reserved: pb.ReserveResponse = conn.unary(conn.pages.Reserve, reserve, "reserve", call_timeout + timeout)
            outcomes = np.frombuffer(reserved.outcomes, np.uint8).copy()
            is_reserved = outcomes == WriteOutcome.RESERVED
            if is_reserved.any():
                commit = pb.CommitRequest(
                    attachment=conn.attachment,
                    reservation=reservation,
                    abort_fence=pb.Fence(slot=slot, value=cancel_value),
                )
                committed: pb.CommitResponse = conn.unary(conn.pages.Commit, commit, "commit", call_timeout)
                outcomes[is_reserved] = np.frombuffer(committed.outcomes, np.uint8)
            return decode_write_outcomes(outcomes.tobytes()), reserved.began_after
        except BaseException:
            fences[slot] = cancel_value  # cancel the commit before the caller can overwrite the rows
            memory_barrier()
            conn.abandon_reservation(reservation)
            raise
        finally:
            with self._lock:
                if fences is self._fences:  # otherwise the fence belongs to an earlier attachment
                    self._free_fences.append(slot)

    def _acquire_fence(self, ns: Namespace) -> tuple[Connection, int, npt.NDArray[np.uint64], int]:
        """Return the current connection, the registered region, the fence array and a free fence."""
        with self._lock:
            if self._fd < 0:
                raise ClosedError("the rows were closed")
            # Under the lock, so that a slow caller cannot reinstate an old attachment's fences.
            conn = self._client._local_connection("store rows")
            if self._attachment != conn.attachment:
                assert conn.extents is not None
                self._fences = conn.extents.fences()
                self._free_fences = list(range(len(self._fences)))
                self._regions = {}
                self._attachment = conn.attachment

            region = self._regions.get(ns.id) or self._register(conn, ns)
            if not self._free_fences:
                raise InvalidError(f"more than {len(self._fences)} calls at once")
            return conn, region, self._fences, self._free_fences.pop()

    def _register(self, conn: Connection, ns: Namespace) -> int:
        """Send the file to the node, register it as a region of ns and return the region's ID."""
        self._last_handle += 1
        handle = self._last_handle
        conn.send_memory(handle, os.fstat(self._fd).st_size, self._fd)
        request = pb.RegisterRegionRequest(
            attachment=conn.attachment,
            handle=handle,
            namespace_id=ns.id,
            blocks=self._rows,
            parts=[pb.RegionPart(part=0, block_stride=self._row_bytes)],
        )
        response: pb.RegisterRegionResponse = conn.unary(
            conn.pages.RegisterRegion, request, "register region", self._client.timeouts.call
        )
        self._regions[ns.id] = response.region_id
        return response.region_id

    def close(self) -> None:
        """Close the descriptor. The node keeps its copy until the client closes. Idempotent."""
        with self._lock:
            fd = self._fd
            self._fd = -1
        if fd >= 0:
            os.close(fd)


def find_mapping_fd(address: int) -> int | None:
    """Find an open descriptor of a memory-mapped file, even if the file was unlinked.

    Args:
        address: Start address of a shared mapping of the file.

    Returns:
        The descriptor, which the caller must not close, or None.
    """
    for line in Path("/proc/self/maps").read_text().splitlines():
        address_range, flags, offset, device, inode = line.split()[:5]
        start, _ = (int(bound, 16) for bound in address_range.split("-"))
        is_shared = flags[3] == "s"
        if start != address or not is_shared or int(offset, 16) != 0:
            continue

        # Look for a descriptor with the mapping's device and inode.
        major, minor = (int(number, 16) for number in device.split(":"))
        for name in os.listdir("/proc/self/fd"):
            with contextlib.suppress(OSError):
                status = os.fstat(int(name))
                if (status.st_ino, status.st_dev) == (int(inode), os.makedev(major, minor)):
                    return int(name)
    return None
