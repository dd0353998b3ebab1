"""Tests the loads of the offloading tier and the storage backend."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

from kvtier._integration.batch_loads import BatchLoader
from kvtier.types import Admission, LoadKey


def test_burst_is_decided_one_by_one_and_fetched_together() -> None:
    burst = 4
    trial = threading.Lock()
    all_fetch = threading.Barrier(burst, timeout=20)

    def admit_load(*_: Any, **__: Any) -> Admission:
        assert trial.acquire(blocking=False), "a decision has overtaken the trial of the disks"
        threading.Event().wait(0.02)
        trial.release()
        return Admission(declined=False, admitted_blocks=1, forecast=0)

    client = mock.Mock(admit_load=admit_load, fetch=lambda *_, **__: all_fetch.wait())
    loader = BatchLoader(client)
    with ThreadPoolExecutor(burst) as threads:
        list(threads.map(lambda i: loader.fetch(mock.Mock(), [bytes(32)], LoadKey(1 + i, 0), 1), range(burst)))
    assert client.end_load.call_count == burst
