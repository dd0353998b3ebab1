"""Tests which extents a worker registers and when, at the size of a 1 TiB node."""

from __future__ import annotations

import heapq
import random

import pytest

from kvtier._integration.pin_policy import DEFAULT_PAGE_TABLE_BYTES, Allowance, ExtentUse, Pacer

GIB = 1 << 30


class Worker:
    """Applies the allowance's decisions at once."""

    def __init__(self) -> None:
        self.allowance = Allowance(DEFAULT_PAGE_TABLE_BYTES)
        self.extents = [ExtentUse(i, GIB) for i in range(1024)]
        self.registered: list[ExtentUse] = []
        self.registrations = 0

    def consider(self, extent: ExtentUse) -> None:
        if extent.is_registered or (victims := self.allowance.victims(extent, self.registered)) is None:
            return
        for victim in victims:
            self.allowance.refund(victim)
            self.registered.remove(victim)
        self.allowance.charge(extent, measured=0)
        self.registered.append(extent)
        self.registrations += 1
        assert self.allowance.spent <= DEFAULT_PAGE_TABLE_BYTES

    def serve(self, used: list[ExtentUse], periods: int) -> None:
        """Load this rank's eighth of random extents, at 2 GiB/s and for half-lives of 300 s."""
        for _ in range(periods):
            for extent in random.Random(self.registrations).choices(used, k=4800):
                extent.loaded_bytes += GIB / 8
                self.consider(extent)
            for extent in self.extents:
                extent.loaded_bytes /= 2


def test_even_use_causes_no_churn() -> None:
    worker = Worker()
    worker.serve(worker.extents, periods=1)
    before = worker.registrations
    worker.serve(worker.extents, periods=4)
    assert before <= 2 * 128
    assert worker.registrations - before < 128, "fewer than one for each 150 loads"


def test_allowance_follows_the_loads() -> None:
    worker = Worker()
    for first in (300, 700):
        used = worker.extents[first : first + 100]
        worker.serve(used, periods=3)
        assert all(extent.is_registered for extent in used)
    assert worker.registrations <= 2 * 110


def test_engine_allocation_during_a_registration_is_not_charged_in_full() -> None:
    allowance = Allowance(DEFAULT_PAGE_TABLE_BYTES)
    allowance.charge(ExtentUse(1, GIB), measured=GIB)
    allowance.charge(ExtentUse(2, GIB), measured=-GIB)
    assert allowance.spent == 10 << 20


@pytest.mark.parametrize("workers", [1, 2, 8])
@pytest.mark.parametrize("seconds", [0.01, 0.1, 0.4])
def test_workers_together_hold_the_lock_for_a_fifth_of_the_time(workers: int, seconds: float) -> None:
    """Simulates the time. A call waits for the lock, and its worker cannot tell that from holding it."""
    pacers = [Pacer(rank, workers) for rank in range(workers)]
    turns = [(pacer.turn(0, GIB), rank) for rank, pacer in enumerate(pacers)]
    free_at = 0.0
    for calls in range(128 * workers):
        start, rank = heapq.heappop(turns)
        if calls >= 2 * workers:  # by then, each has timed a call
            assert (calls - workers) * seconds <= max(start, free_at) / 5
        free_at = max(start, free_at) + seconds
        pacers[rank].record(free_at, free_at - start, GIB)
        heapq.heappush(turns, (pacers[rank].turn(free_at, GIB), rank))
    assert 0.15 <= 128 * workers * seconds / free_at <= 0.202


def test_one_slow_call_delays_a_worker_by_little_more_than_its_share() -> None:
    """A call for 64 MiB of staging memory waits 2 s for the device. That says nothing about larger extents."""
    pacer = Pacer(rank=7, workers=8)
    end = pacer.turn(0, GIB // 16) + 2
    pacer.record(end, 2, GIB // 16)
    assert pacer.turn(end, GIB) - end <= 2 * (2 * 8 * 5)
