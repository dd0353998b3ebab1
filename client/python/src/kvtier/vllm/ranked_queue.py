"""The requests that vLLM has not admitted yet, in the order in which it will consider them."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterator
from typing import Generic, TypeVar

T = TypeVar("T")


class RankedQueue(Generic[T]):
    """Orders requests by rank, and then by arrival. No operation walks the queue, which may hold thousands."""

    def __init__(self) -> None:
        self._arrivals = itertools.count()
        self._places: dict[str, tuple[int, int]] = {}  # by request ID, its rank and the number of its arrival
        self._entries: list[tuple[int, int, T]] = []  # sorted

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, request_id: str, rank: int, value: T) -> None:
        self.discard(request_id)
        place = self._places[request_id] = rank, next(self._arrivals)
        bisect.insort(self._entries, (*place, value))

    def discard(self, request_id: str) -> None:
        if (place := self._places.pop(request_id, None)) is not None:
            del self._entries[bisect.bisect_left(self._entries, place)]

    def values(self) -> Iterator[T]:
        return (value for _, _, value in self._entries)
