"""vLLM's file tier on a disk of limited size. Its scheduler and its file I/O are vLLM's own."""

from __future__ import annotations

import contextlib
import os
from collections import OrderedDict
from typing import Any, ClassVar

import numpy as np
from vllm.v1.kv_offload.base import LookupResult, OffloadingWorker
from vllm.v1.kv_offload.tiering.fs.manager import FileSystemTierManager
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

from cluster.offloading import HostWorker


class Disk:
    """The space of a file tier, in files of one page.

    vLLM never deletes a file, so a full disk refuses all new ones. A cleaner is a separate program that deletes old
    files. This one is ideal: it knows every read and write, and deletes only when the disk is full.

    Attributes:
        files: The paths, of which the least recently used is first if there is a cleaner, and otherwise the oldest.
    """

    def __init__(self, capacity: int, has_cleaner: bool) -> None:
        self.files: OrderedDict[str, None] = OrderedDict()
        self._capacity = capacity
        self._has_cleaner = has_cleaner

    def use(self, paths: list[str]) -> None:
        """Record a read or a write of a prompt's files, so that the prompt will lose its end before its start."""
        if not self._has_cleaner:
            self.files.update(dict.fromkeys(paths))
            return
        for path in reversed(paths):
            self.files[path] = None
            self.files.move_to_end(path)

    def trim(self) -> None:
        """Delete the files that the cleaner would delete, or else those that the full disk would have refused."""
        while len(self.files) > self._capacity:
            path, _ = self.files.popitem(last=not self._has_cleaner)
            with contextlib.suppress(FileNotFoundError):  # a load has asked for a file that was already gone
                os.remove(path)


class FileTier(FileSystemTierManager):
    """The file tier, with lookups that answer at once. Set its disk before the first request."""

    disk: Disk

    def _paths(self, keys: Any) -> list[str]:
        return [self.file_mapper.get_file_name(key) for key in keys]

    def lookup(self, key: Any, req_context: Any) -> LookupResult:
        return LookupResult.HIT if os.path.exists(self.file_mapper.get_file_name(key)) else LookupResult.MISS

    def submit_store(self, job: Any) -> None:
        self.disk.use(self._paths(job.keys))
        super().submit_store(job)

    def submit_load(self, job: Any) -> None:
        self.disk.use(self._paths(job.requested_keys))
        super().submit_load(job)

    def finish_transfers(self) -> None:
        self._pool.wait_idle()  # drain_jobs would instead cancel the loads that have not begun
        self.disk.trim()


class TieringSpec(TieringOffloadingSpec):
    """A CPU tier above the file tier, without the check for a GPU.

    vLLM creates one spec for the worker and then another for the scheduler, which owns the CPU tier's memory. Here both
    are in one process, so the scheduler's spec hands that memory to the worker directly.
    """

    _new_workers: ClassVar[dict[str, HostWorker]] = {}  # by engine

    def get_worker(self, kv_caches: Any) -> OffloadingWorker:
        return self._new_workers.setdefault(self.config.engine_id, HostWorker())

    def get_manager(self) -> Any:
        manager = super().get_manager()
        worker = self._new_workers.pop(self.config.engine_id)
        worker.pages = np.asarray(manager.primary_tier.get_kv_memoryview())
        return manager
