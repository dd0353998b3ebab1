"""vLLM's OffloadingConnector with its file tier, on simulated disks. It needs no thread, so it runs in fake time.

The scheduler, which decides all hits, promotions and evictions, is vLLM's own. Lookups answer at once, whereas the
real tier needs a further step of the engine for them.
"""

from __future__ import annotations

import math
from collections import Counter
from types import SimpleNamespace
from typing import Any

import numpy as np
from vllm.v1.kv_offload.base import LookupResult, OffloadingWorker, TransferResult
from vllm.v1.kv_offload.tiering import spec
from vllm.v1.kv_offload.tiering.base import JobResult
from vllm.v1.kv_offload.tiering.fs.manager import FileSystemTierManager

from load import clock
from load.cases import BLOCK_BYTES
from load.gpus import Bus


class _Jobs:
    """Transfers in progress, by ID, with the time at which each ends."""

    def __init__(self) -> None:
        self.ends: dict[int, float] = {}

    def take_finished(self) -> list[int]:
        finished = [job for job, end in self.ends.items() if end <= clock.now()]
        for job in finished:
            del self.ends[job]
        return finished


class FileTier(FileSystemTierManager):
    """One server's file tier. Like those of kvtier's nodes, its disks act as one device, and never fill up in a run.

    Attributes:
        read_rate, write_rate: The disks' bytes per second.
        job_rate: The most bytes per second that one load or store gets, even if the disks are otherwise idle.
        counts: The bytes read and written.
    """

    read_rate = write_rate = job_rate = math.inf

    def __init__(self, **settings: Any) -> None:
        super().__init__(n_read_threads=0, n_write_threads=0, **settings)
        self.counts: Counter[str] = Counter()
        self._keys: set[Any] = set()
        self._jobs = _Jobs()
        self._busy_until = 0.0

    def _enqueue(self, job: Any, size: int, rate: float) -> None:
        self._busy_until = max(self._busy_until, clock.now()) + size / rate
        self._jobs.ends[job.job_id] = max(self._busy_until, clock.now() + size / self.job_rate)

    def lookup(self, key: Any, req_context: Any) -> LookupResult:
        return LookupResult.HIT if key in self._keys else LookupResult.MISS

    def submit_store(self, job: Any) -> None:
        size = len(set(job.keys) - self._keys) * BLOCK_BYTES  # the tier skips a file that exists
        self._keys.update(job.keys)
        self.counts["disk_written_bytes"] += size
        self._enqueue(job, size, self.write_rate)

    def submit_load(self, job: Any) -> None:
        size = len(job.keys) * BLOCK_BYTES
        self.counts["disk_read_bytes"] += size
        self._enqueue(job, size, self.read_rate)

    def get_finished_jobs(self) -> list[JobResult]:
        return [JobResult(job_id=job, success=True) for job in self._jobs.take_finished()]


class Worker(OffloadingWorker):
    """One rank's copies between its GPU and the CPU tier, which only take time."""

    is_timed = False

    def __init__(self) -> None:
        self._to_gpu, self._from_gpu = Bus(), Bus()
        self._jobs = _Jobs()

    def _enqueue(self, job_id: int, bus: Bus, pages: int) -> bool:
        self._jobs.ends[job_id] = bus.enqueue(pages) if self.is_timed else clock.now()
        return True

    def submit_store(self, job_id: int, source: Any, target: Any) -> bool:
        return self._enqueue(job_id, self._from_gpu, len(source.block_ids))

    def submit_load(self, job_id: int, source: Any, target: Any) -> bool:
        return self._enqueue(job_id, self._to_gpu, len(target.block_ids))

    def get_finished(self) -> list[TransferResult]:
        return [TransferResult(job, True) for job in self._jobs.take_finished()]

    def wait(self, job_ids: set[int]) -> None:
        for job in job_ids:
            clock.sleep_until(self._jobs.ends.get(job, 0))


class TieringSpec(spec.TieringOffloadingSpec):
    def get_worker(self, kv_caches: Any) -> OffloadingWorker:
        return Worker()


def _hollow_region(num_chunks: int, **_: Any) -> Any:
    """Stands in for the CPU tier's terabyte of shared memory, with one byte for each chunk."""
    return SimpleNamespace(create_kv_memoryview=lambda: np.zeros((num_chunks, 1), np.int8).data, cleanup=lambda: None)


spec.SharedOffloadRegion = _hollow_region
