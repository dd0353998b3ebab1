"""The worker side of the vLLM connector. It copies blocks between vLLM's tensors and shared memory."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Collection, Sequence
from typing import Any

import torch

from kvtier._util.threads import start_pool
from kvtier.client import Client
from kvtier.errors import KvtierError
from kvtier.lease import Lease
from kvtier.types import Layout, Namespace
from kvtier.vllm.blocks import Blocks, wrap_kv_caches
from kvtier.vllm.config import Group, part_number
from kvtier.vllm.saver import Saver
from kvtier.vllm.scheduler import LoadJob, SaveJob, SaveResults

log = logging.getLogger("kvtier")

_LOADERS = 2  # concurrent loads


class Worker:
    """Runs one rank's loads and saves on background threads."""

    def __init__(self, client: Client, layout: Layout, salt: bytes, groups: list[Group], rank: int, ranks: int) -> None:
        self._client = client
        self._layout = layout
        self._salt = salt
        self._groups = groups
        self._rank = rank
        self._ranks = ranks
        self._parts = [part_number(g, rank, ranks) for g in range(len(groups))]
        self._registered: Namespace | None = None
        self._blocks: Blocks | None = None
        self._saver: Saver | None = None
        self._loaders = start_pool(_LOADERS, "kvtier-load")
        self._lock = threading.Lock()
        self._finished: set[str] = set()
        self._invalid_blocks: set[int] = set()  # blocks that could not be loaded
        self._failed: set[str] = set()  # requests with a failed load
        # Report failures per request when block IDs will not do: they are ambiguous with several
        # groups, and with a sliding window the blocks before the first invalid one were never
        # loaded.
        self._report_by_request = len(groups) > 1 or groups[0].window > 0
        self.failed_loads = 0

    def _namespace(self) -> Namespace:
        with self._lock:
            if self._registered is None:
                self._registered = self._client.register(self._layout, self._salt)
            return self._registered

    def register(self, caches: dict[str, torch.Tensor]) -> None:
        """Register each layer's KV cache. Raises IncompatibleError if blocks are not contiguous."""
        self._blocks = wrap_kv_caches(self._groups, caches)
        early = self._blocks.in_host_memory and torch.get_num_threads() < len(os.sched_getaffinity(0))
        self._saver = Saver(self._client, self._namespace, self._blocks, self._parts, early)

    # Loading.

    def load(self, jobs: Sequence[LoadJob]) -> None:
        ready_event = self._blocks.record_event() if jobs and self._blocks is not None else None
        for job in jobs:
            self._loaders.submit(self._load, job, ready_event)

    def _load(self, job: LoadJob, ready_event: Any) -> None:
        loaded = 0
        try:
            loaded = self._adopt_and_copy(job, ready_event)
        except Exception as e:  # vLLM must always learn that these blocks are invalid
            (log.debug if isinstance(e, KvtierError) else log.exception)("load: %s", e)

        invalid = {block for group in job.blocks for block in group[loaded:] if block}
        with self._lock:
            if invalid:
                self.failed_loads += 1
                self._failed.add(job.request)
                self._invalid_blocks |= invalid
            self._finished.add(job.request)

    def _adopt_and_copy(self, job: LoadJob, ready_event: Any) -> int:
        """Load a job and return the number of leading rows that succeeded."""
        assert self._blocks is not None
        lease = self._client.adopt(self._namespace(), job.token, parts=sum(1 << part for part in self._parts))
        with self._blocks.copying(ready_event):
            loaded = self._copy_pages(job, lease)
        lease.release()  # raises LostError if a slot was reused during the copy
        return loaded

    def _copy_pages(self, job: LoadJob, lease: Lease) -> int:
        blocks = self._blocks
        assert blocks is not None
        loaded = max(len(ids) for ids in job.blocks)
        for g, ids in enumerate(job.blocks):
            for row, block in enumerate(ids[:loaded]):
                if not block:
                    continue
                page = lease.page(row, self._parts[g]) if row < lease.rows else None
                if page is None:
                    log.debug("load: the page of block %d of group %d is missing", job.first + row, g)
                    loaded = row
                    break

                blocks.check(g, block)
                blocks.check_page(g, page)
                blocks.load(g, block, page.ctypes.data)
                del page
        return loaded

    def take_finished_loads(self) -> tuple[set[str], set[str]]:
        """Return the requests whose loads finished since the last call, and those to recompute."""
        with self._lock:
            ended = self._finished
            failed = self._failed
            self._finished = set()
            self._failed = set()
            return ended, failed if self._report_by_request else set()

    def load_errors(self) -> set[int]:
        """Return the blocks that failed to load. vLLM keeps the blocks before the first of them."""
        with self._lock:
            out = self._invalid_blocks
            self._invalid_blocks = set()
            return out if not self._report_by_request else set()

    # Saving. These forward to the Saver once the KV caches are registered.

    def wait_until_writable(self, written: Collection[int] | None) -> None:
        if self._saver is not None:
            self._saver.wait_until_writable(written)

    def on_layer_computed(self, name: str, jobs: Sequence[SaveJob]) -> None:
        if self._saver is not None:
            self._saver.on_layer_computed(name, jobs)

    def save(self, jobs: Sequence[SaveJob]) -> None:
        if self._saver is not None:
            self._saver.save(jobs)

    def take_results(self) -> SaveResults:
        return self._saver.take_results() if self._saver is not None else {}

    def close(self) -> None:
        self._loaders.shutdown()
        if self._saver is not None:
            self._saver.close()
        self._client.close()
