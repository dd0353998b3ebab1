"""Decides which extents a worker registers with its GPU, and when. It has no clock and calls no driver."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeVar

# vLLM leaves 512 MiB for allocations outside its estimate, of which a worker's copy buffers take 96 MiB.
DEFAULT_PAGE_TABLE_BYTES = 256 << 20

# An engine's workers together are in the driver for one part in this many. They hurry with a lost
# node's RAM, which stays allocated beside the next node's until they have released it.
LOCK_SHARE = 5
LOST_NODE_LOCK_SHARE = 2

_BYTES_PER_TABLE_BYTE = 512  # the driver maps host memory with an 8-byte entry for each 4 KiB
_MAX_MEASURED_FACTOR = 4  # a larger drop in free memory is the engine's own allocation
_REPORTED_SECONDS_PER_BYTE = 1e-10  # of a registration, until one has been timed
_MAX_EXPECTED_SECONDS = 1.0  # a longer estimate comes from a call that waited for the device


@dataclass(eq=False)
class ExtentUse:
    """What a worker knows about one extent."""

    id: int
    size: int
    loaded_bytes: float = 0  # halved from time to time, and 0 only if no load has ever used the extent
    is_registered: bool = False
    table_bytes: int = 0  # what its registration is charged

    @property
    def heat(self) -> float:
        return self.loaded_bytes / self.size


E = TypeVar("E", bound=ExtentUse)


class Allowance:
    """The device memory that a worker may spend on page tables."""

    def __init__(self, limit: int, is_free: bool = False) -> None:
        """is_free means that the device uses the host's page tables, so that nothing is charged."""
        self.limit = limit
        self.is_free = is_free
        self.spent = 0
        self._registered_bytes = 0

    def estimate(self, size: int) -> int:
        """Return the expected cost of registering size bytes, which is the mean so far."""
        if not self._registered_bytes:
            return self._least_cost(size)
        return -(-size * self.spent // self._registered_bytes)

    def _least_cost(self, size: int) -> int:
        return 0 if self.is_free else -(-size // _BYTES_PER_TABLE_BYTE)

    def charge(self, extent: ExtentUse, measured: int) -> None:
        """Record a registration during which the device's free memory fell by `measured` bytes."""
        least = self._least_cost(extent.size)
        extent.is_registered = True
        extent.table_bytes = min(max(measured, least), _MAX_MEASURED_FACTOR * least)
        self.spent += extent.table_bytes
        self._registered_bytes += extent.size

    def refund(self, extent: ExtentUse) -> None:
        self.spent -= extent.table_bytes
        self._registered_bytes -= extent.size
        extent.is_registered = False
        extent.table_bytes = 0

    def victims(self, candidate: ExtentUse, registered: Iterable[E]) -> list[E] | None:
        """Return the extents to unregister so that candidate fits, or None if it is not worth that.

        The candidate must be used twice as much as its victims, and beyond that the CPU must have copied
        as much as its size, which costs about as much as a registration. So scans and even use replace nothing.
        """
        missing = self.spent + self.estimate(candidate.size) - self.limit
        if missing <= 0:
            return []

        victims = []
        for extent in sorted(registered, key=lambda extent: extent.heat):
            if missing <= 0:
                break
            victims.append(extent)
            missing -= extent.table_bytes
        lost = sum(extent.loaded_bytes for extent in victims)
        pays = candidate.loaded_bytes > 2 * lost + candidate.size
        return victims if missing <= 0 and pays else None


class Pacer:
    """Limits a worker to its share of the driver's lock, which is machine-wide and stalls kernel launches.

    Each call to the driver is one cycle, which lasts `share` times the call for each of the engine's workers.
    The workers see new extents at the same moment, so each calls at its own point of the cycle.
    """

    def __init__(self, rank: int, workers: int) -> None:
        self._rank = rank % workers
        self._workers = workers
        self._seconds_per_byte = _REPORTED_SECONDS_PER_BYTE
        self._cycle_end = -math.inf
        self._offset = 0.0  # of the pending call within its cycle
        self._turn: float | None = None

    def turn(self, now: float, size: int, share: int = LOCK_SHARE) -> float:
        """Return when the next call may start. Its extent's size and share count only when a cycle begins."""
        if self._turn is None:
            self._offset = self._rank * share * min(size * self._seconds_per_byte, _MAX_EXPECTED_SECONDS)
            self._turn = max(now, self._cycle_end) + self._offset
        return self._turn

    def record(self, end: float, seconds: float, size: int, share: int = LOCK_SHARE) -> None:
        """Record a call that ended at `end` and spent `seconds` in the driver."""
        self._cycle_end = end - seconds - self._offset + self._workers * share * seconds
        self._seconds_per_byte = seconds / size
        self._turn = None
