"""Stores a worker's blocks in the background, in batches that fit the client's staging memory."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from kvtier._integration.logs import log_failure
from kvtier._util.threads import start_pool
from kvtier.errors import ExpiredError, NoSpaceError
from kvtier.types import WriteOutcome
from kvtier.vllm.blocks import Blocks, Copier
from kvtier.vllm.layout import Shard
from kvtier.vllm.link import NodeLink
from kvtier.vllm.messages import SaveJob, StepReport

# vLLM cannot reuse a job's blocks until it is reported, so these limit how long a slow node
# can hold them.
_RESERVE_TIMEOUT = 0.25  # seconds that the node may spend on freeing space, per call
_MAX_LAG = 30.0  # seconds after submission; the blocks of a job that are left by then are skipped

_RESERVE_BLOCKS = 1024  # requested per call; the node grants those that fit the staging area


class Saver:
    """Runs save jobs in order on one thread. The queue is bounded by the blocks that the jobs hold."""

    def __init__(
        self,
        link: NodeLink,
        rank: int,
        shards: Mapping[Shard, Blocks],
        copier: Copier,
        report: Callable[[StepReport], None],
    ) -> None:
        """report is called exactly once per job, when its blocks are no longer read."""
        self._link = link
        self._rank = rank
        self._shards = shards
        self._copier = copier
        self._report = report
        self._thread = start_pool(1, "kvtier-save")

    def submit(self, job: SaveJob, computed: Any) -> None:
        """Queue a job without blocking. It starts after `computed`, a device event."""
        self._thread.submit(self._run, job, computed, time.monotonic() + _MAX_LAG)

    def _run(self, job: SaveJob, computed: Any, deadline: float) -> None:
        """Save this rank's share of a job, and report a mask of the blocks that were not stored."""
        # A shard that is replicated across ranks is saved by one of them, chosen round-robin by job ID.
        unsaved = {
            shard: np.array(job.blocks[shard.group], np.bool_)
            for shard in self._shards
            if shard.group in job.blocks and shard.ranks[job.id % len(shard.ranks)] == self._rank
        }

        written_bytes = 0
        try:
            computed.synchronize()
            for shard, rows in unsaved.items():
                while rows.any():
                    if time.monotonic() > deadline:
                        raise ExpiredError(f"the node is more than {_MAX_LAG:g} s behind the engine")
                    written_bytes += self._save_batch(job, shard, rows)
        except Exception as e:  # this only causes a retry or a later miss
            log_failure("save", e)

        failed_mask = 0
        for rows in unsaved.values():
            failed_mask |= int.from_bytes(np.packbits(rows, bitorder="little").tobytes(), "little")
        self._report(StepReport(saves=[(job.id, failed_mask)], counts=[("saved_bytes", written_bytes)]))

    def _save_batch(self, job: SaveJob, shard: Shard, unsaved: npt.NDArray[np.bool_]) -> int:
        """Store the first unsaved blocks and clear their flags. Returns the bytes written.

        Raises:
            KvtierError: The first block of the batch was not stored.
        """
        ns = self._link.namespace()
        part = self._link.part(shard.name)

        # A reservation covers consecutive blocks, so stop at the first page that is not to be saved.
        rows = np.flatnonzero(unsaved)[:_RESERVE_BLOCKS]
        gaps = np.flatnonzero(np.diff(rows) != ns.layout.parts[part].blocks_per_page)
        batch = slice(int(rows[0]), int(rows[gaps[0] if len(gaps) else -1]) + 1)

        with self._link.client.reserve(
            ns, job.hashes[batch], first_block=job.first + batch.start, parts=1 << part, timeout=_RESERVE_TIMEOUT
        ) as reservation:
            outcomes = np.array(reservation.outcomes)
            if reservation.rows:
                ids = np.array(job.blocks[shard.group][batch])[reservation.blocks]
                self._copier.save(self._shards[shard], ids, reservation.addresses(part), reservation.memory)
                outcomes[reservation.blocks] = reservation.commit(retention=job.retention)

        unsaved[batch] &= ~np.isin(outcomes, [outcome for outcome in WriteOutcome if outcome.stored])
        if unsaved[batch.start]:
            raise NoSpaceError(f"the node refused a block with {WriteOutcome(outcomes[0]).name}: see `kvtier tiers`")
        return reservation.rows * shard.page_bytes

    def wait_for_jobs(self) -> None:
        """Wait for the jobs submitted so far."""
        self._thread.submit(lambda: None).result()

    def close(self) -> None:
        self._thread.shutdown()
        self._copier.close()
