"""Runs one of eight workers' `Pinner` on a simulated clock, beside a node with extents of 1 GiB."""

from __future__ import annotations

import itertools
import threading
from dataclasses import dataclass
from typing import Any
from unittest import mock

import numpy as np
import pytest

from kvtier._integration import pinning
from kvtier._integration.pinning import Pinner, PinSettings
from kvtier._memory.cuda import HOST_PAGE_TABLES

GIB = 1 << 30
WORKERS = 8
CALL_SECONDS = 0.1
IDS = itertools.count(1)


@dataclass(frozen=True)
class Extent:
    id: int
    staging: bool = False
    size = GIB

    @property
    def address(self) -> int:
        return 2 * self.id * GIB


class Worker:
    """Stands in for the clock, the client and the device, and takes the place of the pinner's thread."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, host_page_tables: bool = False) -> None:
        self.now = 0.0
        self.registered: set[int] = set()  # addresses
        self._host_page_tables = host_page_tables
        self.attach()
        monkeypatch.setattr(pinning, "time", self)
        stand_in: Any = self
        with mock.patch.object(threading.Thread, "start"):
            self.pinner = Pinner(stand_in, stand_in, PinSettings(rank=3, workers=WORKERS), mock.Mock())

    def attach(self) -> None:
        self.staging = Extent(next(IDS), staging=True)
        self.ram = [Extent(next(IDS)) for _ in range(200)]

    def load(self, extents: list[Extent]) -> None:
        with self.pinner.hold(addresses(extents)):
            pass

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            pause = self.pinner._poll()  # which advances the clock too
            self.now += max(pause, 1e-6) if self.pinner._retired else max(pause, 1)

    def monotonic(self) -> float:
        return self.now

    def _mappings(self) -> list[Extent]:
        return [self.staging, *self.ram]

    def attribute(self, number: int) -> int:
        return number == HOST_PAGE_TABLES and self._host_page_tables

    def free_bytes(self) -> int:
        return 8 * GIB

    def register(self, address: int, size: int, read_only: bool) -> None:
        self.registered.add(address)
        self.now += CALL_SECONDS

    def unregister(self, address: int) -> None:
        self.registered.remove(address)
        self.now += CALL_SECONDS


def addresses(extents: list[Extent]) -> Any:
    return np.array([extent.address for extent in extents])


def test_only_staging_and_used_extents_are_registered(monkeypatch: pytest.MonkeyPatch) -> None:
    worker = Worker(monkeypatch)
    worker.run(60)
    assert worker.registered == {worker.staging.address}

    worker.load(worker.ram[5:8])
    worker.run(60)
    assert worker.registered == {worker.staging.address, *addresses(worker.ram[5:8])}


@pytest.mark.parametrize(("host_page_tables", "extents"), [(False, 128), (True, 201)])
def test_allowance_applies_only_to_page_tables_on_the_device(
    monkeypatch: pytest.MonkeyPatch, host_page_tables: bool, extents: int
) -> None:
    worker = Worker(monkeypatch, host_page_tables)
    worker.load(worker.ram)
    worker.run(1200)
    assert len(worker.registered) == extents


@pytest.mark.parametrize(("event", "share"), [("restart", 1 / 2), ("recall", 1 / 5)])
def test_share_of_the_driver_while_memory_is_released(
    monkeypatch: pytest.MonkeyPatch, event: str, share: float
) -> None:
    worker = Worker(monkeypatch)
    old = worker.ram[:100]
    worker.load(old)
    worker.run(600)

    if event == "restart":
        worker.attach()
    else:
        del worker.ram[:100]
    start = worker.now
    while worker.registered.intersection(addresses(old)):
        worker.run(1)
    assert 0.9 * share <= len(old) * WORKERS * CALL_SECONDS / (worker.now - start) <= 1.01 * share

    # Registrations then have their usual pace.
    worker.load(worker.ram)
    worker.run(200)
    assert 0 < (len(worker.registered) - 1) * WORKERS * CALL_SECONDS / 200 <= 0.21
