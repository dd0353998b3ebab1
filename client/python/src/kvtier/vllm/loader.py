"""Leases a worker's pages in the background, and copies them unless they are read in place."""

from __future__ import annotations

import contextlib
import queue
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from kvtier._integration.logs import log_failure
from kvtier._util.threads import start_pool
from kvtier.errors import NotFoundError
from kvtier.lease import Lease
from kvtier.types import Tier
from kvtier.vllm.blocks import Blocks, Copier, Int64Array
from kvtier.vllm.layout import Shard
from kvtier.vllm.link import NodeLink
from kvtier.vllm.messages import LoadJob
from kvtier.vllm.settings import Settings


@dataclass
class Pages:
    """The pages of one load on one worker."""

    lease: Lease  # released after a copy; still held if the pages are read in place
    shards: dict[Shard, tuple[Int64Array, Int64Array]]  # block IDs and the addresses of their pages

    @property
    def size(self) -> int:
        """The total in bytes."""
        return sum(shard.page_bytes * len(ids) for shard, (ids, _) in self.shards.items())


class Loader:
    """Runs load jobs on one thread per copier. The queue is bounded by vLLM's admission of requests."""

    def __init__(
        self, link: NodeLink, settings: Settings, shards: Mapping[Shard, Blocks], copiers: Sequence[Copier]
    ) -> None:
        self._link = link
        self._settings = settings
        self._shards = shards
        self._copiers = list(copiers)  # those not in use; pop and append are atomic
        self._threads = start_pool(len(copiers), "kvtier-load")
        self._finished: queue.SimpleQueue[tuple[LoadJob, Pages | None]] = queue.SimpleQueue()

    def submit(self, job: LoadJob, writable: Any) -> None:
        """Queue a job without blocking. Copying waits for `writable`, a device event."""
        self._threads.submit(self._run, job, writable)

    def take_finished(self) -> Iterator[tuple[LoadJob, Pages | None]]:
        """Yield each finished job once, with None if it failed."""
        while not self._finished.empty():
            yield self._finished.get()

    def _run(self, job: LoadJob, writable: Any) -> None:
        try:
            pages = self._locate_pages(job, self._lease_pages(job))
            if not job.mapping_id:
                writable.synchronize()
                self._copy_pages(pages)
        except Exception as e:  # vLLM must always learn that the load has finished
            log_failure("load", e)
            self._finished.put((job, None))
        else:
            self._finished.put((job, pages))

    def _lease_pages(self, job: LoadJob) -> Lease:
        """Lease this worker's parts of the job's blocks."""
        client = self._link.client
        ns = self._link.namespace()
        parts = sum(1 << self._link.part(shard.name) for shard in self._shards)
        if not parts:  # a pipeline stage without a KV cache
            return Lease(parts=0)

        # The scheduler's fetch covers the RAM of its own node. A worker on another machine, or one
        # that reads from its device's pool, makes its own fetch.
        tier = Tier[self._settings.in_place_tier.upper()] if job.mapping_id else Tier.RAM
        if tier is Tier.RAM:
            with contextlib.suppress(NotFoundError):
                return client.adopt(ns, job.token, parts=parts)
        timeout = self._settings.common.fetch_timeout
        return client.fetch(
            ns,
            job.hashes,
            first_block=job.first,
            parts=parts,
            target_tier=tier,
            force_load=True,
            counted=False,
            timeout=timeout,
        )

    def _locate_pages(self, job: LoadJob, lease: Lease) -> Pages:
        """Pair each block ID with its page's address. Raises NotFoundError if a page is missing."""
        pages = Pages(lease, {})
        for shard in self._shards:
            ids = np.array(job.blocks[shard.group], np.int64)
            rows = np.flatnonzero(ids)
            if not len(rows):
                continue

            addresses = lease.addresses(self._link.part(shard.name))
            if rows[-1] >= len(addresses) or not addresses[rows].all():
                reasons = ", ".join({miss.reason.name for miss in lease.misses}) or "a page is missing"
                lease.release(wait=False)
                raise NotFoundError(f"the node served {lease.usable_blocks} of {len(ids)} blocks: {reasons}")
            pages.shards[shard] = ids[rows], addresses[rows]
        return pages

    def _copy_pages(self, pages: Pages) -> None:
        copier = self._copiers.pop()
        try:
            for shard, (ids, addresses) in pages.shards.items():
                copier.load(self._shards[shard], ids, addresses)
        finally:
            self._copiers.append(copier)
            pages.lease.release()  # raises LostError if a slot was reused during the copy

    def close(self) -> None:
        self._threads.shutdown()
        for copier in self._copiers:
            copier.close()
