"""Rows in memory of this process that the node stores by itself: the host pool of an engine."""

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

from kvtier._link import Link
from kvtier.client import Client
from kvtier.errors import ClosedError, InvalidError
from kvtier.v1 import pages_pb2 as pb
from kvtier.words import Namespace, WriteOutcome, pack, span, write_outcomes

_ROUND_BYTES = 64 << 20  # that one call has the node copy: it is to answer soon
_LEAST = 0.02  # seconds for a node that has room to say so
_FULL = (WriteOutcome.NO_SPACE, WriteOutcome.OVER_QUOTA)


class HostRows:
    """A file in memory, as in /dev/shm, of rows that are a page of a namespace each.

    The node reads rows out of it by the descriptor: nothing is copied here, and no staging is needed. It is used from
    any number of threads. client is made with fences=True.
    """

    def __init__(self, client: Client, fd: int, row_bytes: int, rows: int) -> None:
        """fd stays the caller's."""
        if row_bytes < 1 or rows < 1 or os.fstat(fd).st_size < row_bytes * rows:
            raise InvalidError(f"{rows} rows of {row_bytes} bytes in a file of {os.fstat(fd).st_size}")
        self._client, self._fd = client, os.dup(fd)
        self._row_bytes, self._rows = row_bytes, rows
        self._lock = threading.Lock()
        self._attachment = b""
        self._regions: dict[bytes, int] = {}  # of the attachment, by namespace
        self._handles = 0
        self._fences: npt.NDArray[np.uint64] = np.empty(0, np.uint64)
        self._free: list[int] = []  # fences that no call uses

    def store(
        self, ns: Namespace, names: Sequence[bytes], rows: Sequence[int], timeout: float = 0.0
    ) -> list[WriteOutcome]:
        """Stores rows[i] as the block hashes[i]. timeout: seconds that the node may take to make room, for all
        rows; 0: 1. What has room is copied, however long that takes.

        Once it returns or raises the rows are the caller's again: what a node still reads then it does not store.
        """
        if len(rows) != len(names) or any(not 0 <= row < self._rows for row in rows):
            raise InvalidError(f"{len(rows)} rows of {self._rows} for {len(names)} blocks")
        deadline = time.monotonic() + (timeout or 1.0)
        out: list[WriteOutcome] = []
        at_once = max(1, _ROUND_BYTES // self._row_bytes)
        while len(out) < len(names):
            left = max(deadline - time.monotonic(), _LEAST)
            piece = slice(len(out), len(out) + at_once)
            out += self._store(ns, names[piece], rows[piece], left)
            if out[-1] in (*_FULL, WriteOutcome.NOT_REACHED):
                out += [WriteOutcome.NOT_REACHED] * (len(names) - len(out))
        return out

    def _store(self, ns: Namespace, names: Sequence[bytes], rows: Sequence[int], timeout: float) -> list[WriteOutcome]:
        link, region, fences, slot = self._begin(ns)
        until = int(fences[slot]) + 1
        call = self._client.times.call
        reservation = os.urandom(16)
        reserve = pb.ReserveRequest(
            attachment=link.attachment,
            namespace_id=ns.id,
            block_hashes=pack(names),
            timeout=span(timeout),
            reservation=reservation,
            region_id=region,
            region_blocks=struct.pack(f"<{len(rows)}I", *rows),
        )
        try:
            got = link.unary(link.methods.reserve, reserve, "reserve", call + timeout)
            out = write_outcomes(got.outcomes)
            granted = [i for i, outcome in enumerate(out) if outcome is WriteOutcome.GRANTED]
            if granted:
                commit = pb.CommitRequest(
                    attachment=link.attachment, reservation=reservation, unless=pb.Fence(slot=slot, value=until)
                )
                done = link.unary(link.methods.commit, commit, "commit", call)
                for i, outcome in zip(granted, write_outcomes(done.outcomes), strict=True):
                    out[i] = outcome
            return out
        except BaseException:
            fences[slot] = until  # from here on the rows may change
            link.abandon_reservation(reservation)
            raise
        finally:
            with self._lock:
                if fences is self._fences:
                    self._free.append(slot)

    def _begin(self, ns: Namespace) -> tuple[Link, int, npt.NDArray[np.uint64], int]:
        """The region at the node that there is now, and a fence for one call."""
        with self._lock:
            if self._fd < 0:
                raise ClosedError("the rows were closed")
            link = self._client._attached("store rows")  # in here: none goes back to the attachment before
            if self._attachment != link.attachment:
                assert link.extents is not None
                self._fences = link.extents.fences()
                self._free, self._regions = list(range(len(self._fences) - 1)), {}
                self._attachment = link.attachment
            region = self._regions.get(ns.id) or self._register(link, ns)
            if not self._free:
                raise InvalidError(f"more than {len(self._fences) - 1} calls at once")
            return link, region, self._fences, self._free.pop()

    def _register(self, link: Link, ns: Namespace) -> int:
        self._handles += 1
        handle = self._handles
        link.lend(handle, os.fstat(self._fd).st_size, self._fd)
        request = pb.RegisterRegionRequest(
            attachment=link.attachment,
            handle=handle,
            namespace_id=ns.id,
            blocks=self._rows,
            parts=[pb.RegionPart(part=0, block_stride=self._row_bytes)],
        )
        answer = link.unary(link.methods.register_region, request, "register region", self._client.times.call)
        self._regions[ns.id] = answer.region_id
        return answer.region_id

    def close(self) -> None:
        """Lets go of the file; the node does when the client is closed. Idempotent."""
        with self._lock:
            fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


def descriptor_of(address: int) -> int | None:
    """An open descriptor of the file whose shared mapping begins at an address, also of one that has no name any more.

    None: there is none. It belongs to whoever opened it.
    """
    for line in Path("/proc/self/maps").read_text().splitlines():
        places, flags, offset, device, inode = line.split()[:5]
        start, _ = (int(place, 16) for place in places.split("-"))
        if start != address or flags[3] != "s" or int(offset, 16):
            continue
        major, minor = (int(number, 16) for number in device.split(":"))
        for name in os.listdir("/proc/self/fd"):
            with contextlib.suppress(OSError):
                status = os.fstat(int(name))
                if (status.st_ino, status.st_dev) == (int(inode), os.makedev(major, minor)):
                    return int(name)
    return None
