"""Chooses which of a worker's loads wait at the node, where each takes a thread and one of 64 places.

The node orders only the loads that it sees, so they normally all start at once. When there are too many, the remaining
threads are kept for loads that the node would serve next: urgent ones, and those from another source.
"""

from __future__ import annotations

import bisect
from dataclasses import dataclass
from typing import Generic, TypeVar

from kvtier.types import Tier

UNORDERED_THREADS = 8  # loads without a due time share the bandwidth, so more of them would time out together
ORDERED_THREADS = 60  # leaves places for the copy threads, whose largest fetches take one too
_UNRESERVED_THREADS = 32
_LEADING_LOADS = 4  # of each source, that may take a reserved thread

T = TypeVar("T")


@dataclass(frozen=True)
class Place:
    """What decides when a load starts."""

    due: float | None  # as in LoadKey; None for a spot check, which has no key
    source: Tier
    deadline: float  # monotonic time after which the load needs a thread only to fail


class FetchQueue(Generic[T]):
    """The waiting and the running loads. It is not thread-safe."""

    def __init__(self, threads: int) -> None:
        self._threads = threads
        self._waiting: list[tuple[T, Place]] = []  # the unordered ones by arrival, then the others by due time
        self._running: dict[T, Place] = {}

    def add(self, load: T, place: Place) -> None:
        bisect.insort(self._waiting, (load, place), key=lambda entry: entry[1].due or 0)

    def withdraw(self, load: T) -> bool:
        """Remove a load that has not started, and return whether there was one."""
        count = len(self._waiting)
        self._waiting = [entry for entry in self._waiting if entry[0] != load]
        return len(self._waiting) < count

    def finish(self, load: T) -> None:
        del self._running[load]

    def take_ready(self, now: float) -> list[T]:
        """Return the loads to start now. Each counts as running until `finish`."""
        ready, waiting = [], []
        blocked: set[Tier | None] = set()  # if a load has no turn, neither have the later ones of its kind
        for load, place in self._waiting:
            kind = None if place.due is None else place.source
            has_turn = now >= place.deadline or (kind not in blocked and self._has_turn(place))
            if has_turn and len(self._running) < self._threads:
                self._running[load] = place
                ready.append(load)
            else:
                blocked.add(kind)
                waiting.append((load, place))
        self._waiting = waiting
        return ready

    def _has_turn(self, place: Place) -> bool:
        running = self._running.values()
        if place.due is None:
            return sum(other.due is None for other in running) < UNORDERED_THREADS
        if len(running) < _UNRESERVED_THREADS:
            return True
        rivals = [other.due for other in running if other.source is place.source and other.due is not None]
        return sum(due <= place.due for due in rivals) < _LEADING_LOADS
