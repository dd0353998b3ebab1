"""The time that the simulated GPUs take to compute and to copy, whichever engine they serve."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Any

from kvtier._integration import blocks
from load import cases, clock

# A simulated device has work for about this long, so it idles if the machine delays a thread by more.
TOLERATED_DELAY = 0.02


def step_seconds(chunks: Iterable[tuple[int, int]], decodes: int) -> float:
    """Return the time of a step in which so many requests decode. Each prefilled chunk has a position and a length."""
    prefill_tokens = sum(tokens * (1 + (first + tokens / 2) / cases.EQUAL_COST_TOKENS) for first, tokens in chunks)

    # A small batch is limited by the GPUs' memory bandwidth, and a large one by their arithmetic.
    passes = cases.DECODE_STRIDE if decodes else 1
    return max(passes / cases.DECODE_RATE, (prefill_tokens + passes * decodes) / cases.PREFILL_RATE)


class Bus:
    """One direction between RAM and the GPUs of one of an engine's ranks. It runs one copy at a time."""

    def __init__(self, ranks: int = cases.RANKS) -> None:
        self._rate = cases.COPY_RATE / ranks
        self._lock = threading.Lock()
        self._busy_until = 0.0

    def enqueue(self, pages: int) -> float:
        """Add a copy, and return the time at which it ends."""
        with self._lock:
            start = max(self._busy_until, clock.now())
            self._busy_until = start + pages * cases.PAGE_BYTES / self._rate
            return self._busy_until


class Copier(blocks.HostCopier):
    """kvtier's copier for one of an engine's ranks, with copies that only take time."""

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._from_gpu = Bus(ranks)

    def save(self, source: blocks.Blocks, ids: Any, addresses: Any) -> None:
        clock.sleep_until(self._from_gpu.enqueue(len(ids)))

    def load(self, target: blocks.Blocks, ids: Any, addresses: Any, on_device: bool = False) -> None:
        # A rank has several copiers for loads, which share its bus. Only the target tells ranks apart.
        rank = id(target) if self._ranks > 1 else 0
        clock.sleep_until(_buses_to_gpus.setdefault(rank, Bus(self._ranks)).enqueue(len(ids)))


_buses_to_gpus: dict[int, Bus] = {}
