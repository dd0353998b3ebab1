"""Stores a worker's blocks in the background, in batches that fit the client's staging memory.

One thread copies a batch into staging while the node commits the previous one.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, wait
from typing import Any

import numpy as np
import numpy.typing as npt

from kvtier._integration.blocks import Blocks, Copier, Int64Array
from kvtier._integration.jobs import SaveJob, Shard
from kvtier._integration.link import NodeLink
from kvtier._integration.logs import log_failure
from kvtier._util.threads import start_pool
from kvtier.errors import ExpiredError, NoSpaceError
from kvtier.reservation import Reservation
from kvtier.types import WriteOutcome

# The engine cannot reuse a job's blocks until it is reported, so these limit how long a slow node
# can hold them.
_RESERVE_TIMEOUT = 0.25  # seconds that the node may spend on freeing space, per call
_MAX_LAG = 30.0  # seconds after submission; the blocks of a job that are left by then are skipped

_MAX_RESERVE_BLOCKS = 8192  # per call, while the node already has the blocks
_STORED = [outcome for outcome in WriteOutcome if outcome.stored]
_HANDLED = [*_STORED, WriteOutcome.GRANTED, WriteOutcome.IN_FLIGHT, WriteOutcome.REPEATED, WriteOutcome.PURGED]


class _Save:
    """One job on one worker. A row is an index into the job's hashes."""

    def __init__(self, job: SaveJob, ids: dict[Shard, Int64Array]) -> None:
        self.job = job
        self.ids = ids  # by shard, each row's block ID, or 0 if there is nothing to save
        self.deadline = time.monotonic() + _MAX_LAG
        self.written_bytes = 0
        self.began_after = job.began_after

        # Each row is cleared by one thread: the copying one if the node has it, else the committing one.
        self.unsaved: npt.NDArray[np.bool_] = np.zeros(len(job.hashes), np.bool_)
        for shard_ids in ids.values():
            self.unsaved |= shard_ids != 0


class Saver:
    """Runs save jobs in order. The queue is bounded by the blocks that the jobs hold."""

    def __init__(
        self,
        link: NodeLink,
        rank: int,
        shards: Mapping[Shard, Blocks],
        copier: Copier,
        report: Callable[[int, int, int], None],
    ) -> None:
        """report is called exactly once per job, when its blocks are no longer read.

        It receives the job's ID, a mask of the blocks that were not stored, and the bytes written.
        """
        self._link = link
        self._rank = rank
        self._shards = shards
        self._copier = copier
        self._report = report
        self._thread = start_pool(1, "kvtier-save")
        self._committer = start_pool(1, "kvtier-commit")

        # Owned by the copying thread.
        self._last_commit: Future[None] = self._committer.submit(lambda: None)
        self._staging_bytes = 0  # as of the last reservation

    def submit(self, job: SaveJob, computed: Any) -> None:
        """Queue a job without blocking. It starts after `computed`, a device event."""
        # A shard that is replicated across ranks is saved by one of them, chosen round-robin by job ID.
        ids = {
            shard: np.array(job.blocks[shard.group], np.int64)
            for shard in self._shards
            if shard.group in job.blocks and shard.ranks[job.id % len(shard.ranks)] == self._rank
        }
        self._thread.submit(self._run, _Save(job, ids), computed)

    def _run(self, save: _Save, computed: Any) -> None:
        try:
            computed.synchronize()
            for shards, row, end in self._runs(save):
                self._save_run(save, shards, row, end)
        except Exception as e:  # this only causes a retry or a later miss
            log_failure("save", e)
        self._committer.submit(self._finish, save)

    def _runs(self, save: _Save) -> Iterator[tuple[list[Shard], int, int]]:
        """Yield the shards, first row and end of each run of rows in which the same shards have pages to save."""
        if not save.unsaved.any():
            return

        # A row without a page of some shard goes with the next row that has one, or else the last.
        parts = self._link.namespace().layout.parts
        rows = np.arange(len(save.job.hashes))
        wanted = []
        for shard, ids in save.ids.items():
            span = parts[self._link.part(shard.name)].blocks_per_page
            page_rows = rows + -(save.job.first + rows + 1) % span
            page_rows[page_rows >= len(rows)] -= span
            wanted.append((page_rows >= 0) & (ids[np.maximum(page_rows, 0)] != 0))

        changes = np.flatnonzero(np.diff(wanted, axis=1).any(axis=0)) + 1
        for row, end in itertools.pairwise([0, *changes.tolist(), len(rows)]):
            if shards := [shard for shard, flags in zip(save.ids, wanted, strict=True) if flags[row]]:
                yield shards, row, end

    def _save_run(self, save: _Save, shards: list[Shard], row: int, end: int) -> None:
        """Reserve and copy the rows in batches, and queue their commits.

        Raises:
            KvtierError: The node refused a block or is too slow.
        """
        row_bytes = sum(self._shards[shard].slot_bytes for shard in shards)
        found_existing = False
        while row < end:
            if time.monotonic() > save.deadline:
                raise ExpiredError(f"the node is more than {_MAX_LAG:g} s behind the engine")

            # Take half of the staging memory, because a commit may hold the other half. Take all of
            # it if that saves a call, or if the blocks probably need none.
            fitting = self._staging_bytes // row_bytes
            count = min(end - row, fitting // 2)
            if found_existing or count == 0 or count < end - row <= fitting:
                count = min(end - row, _MAX_RESERVE_BLOCKS)
                wait([self._last_commit])

            alone = self._last_commit.done()
            handled, granted = self._save_batch(save, shards, slice(row, row + count), alone)
            row += handled
            found_existing = not granted

    def _save_batch(self, save: _Save, shards: list[Shard], batch: slice, alone: bool) -> tuple[int, int]:
        """Return how many leading rows of the batch need no further call, and how many of them were granted.

        alone is whether no commit holds staging memory.
        """
        job = save.job
        reservation = self._link.client.reserve(
            self._link.namespace(),
            job.hashes[batch],
            first_block=job.first + batch.start,
            parent=job.hashes[batch.start - 1] if batch.start else job.parent,
            parts=sum(1 << self._link.part(shard.name) for shard in shards),
            timeout=_RESERVE_TIMEOUT,
            began_after=save.began_after,
            handover=job.handover,
        )
        save.began_after = reservation.began_after
        outcomes = np.frombuffer(bytes(reservation.outcomes), np.uint8)
        save.unsaved[batch.start + np.flatnonzero(np.isin(outcomes, _STORED))] = False
        if reservation.rows:
            self._copy_and_commit(save, shards, reservation, batch.start + np.array(reservation.blocks))

        # Another writer's blocks stay unsaved, and a later job checks them again.
        refused = np.flatnonzero(~np.isin(outcomes, _HANDLED))
        handled = int(refused[0]) if len(refused) else len(outcomes)
        if not handled and (alone or outcomes[0] != WriteOutcome.STAGING_FULL):
            raise NoSpaceError(f"the node refused a block with {reservation.outcomes[0].name}: see `kvtier tiers`")
        return handled, reservation.rows

    def _copy_and_commit(self, save: _Save, shards: list[Shard], reservation: Reservation, rows: Int64Array) -> None:
        written_bytes = 0
        try:
            self._staging_bytes = reservation.memory.nbytes
            for shard in shards:
                # The node grants no slot for a page that it has.
                addresses = reservation.addresses(self._link.part(shard.name))
                granted = np.flatnonzero(addresses)
                if len(granted):
                    ids = save.ids[shard][rows[granted]]
                    self._copier.save(self._shards[shard], ids, addresses[granted])
                    written_bytes += len(granted) * shard.page_bytes
        except BaseException:
            reservation.abort()
            raise

        wait([self._last_commit])
        self._last_commit = self._committer.submit(self._commit, save, reservation, rows, written_bytes)

    def _commit(self, save: _Save, reservation: Reservation, rows: Int64Array, written_bytes: int) -> None:
        try:
            with reservation:
                outcomes = np.frombuffer(bytes(reservation.commit(retention=save.job.retention)), np.uint8)
            save.unsaved[rows[np.isin(outcomes, _STORED)]] = False
            save.written_bytes += written_bytes
        except Exception as e:
            log_failure("save", e)

    def _finish(self, save: _Save) -> None:
        """Report a mask of the blocks that were not stored."""
        failed_mask = int.from_bytes(np.packbits(save.unsaved, bitorder="little").tobytes(), "little")
        self._report(save.job.id, failed_mask, save.written_bytes)

    def wait_for_jobs(self) -> None:
        """Wait for the jobs submitted so far."""
        self._thread.submit(lambda: None).result()
        self._committer.submit(lambda: None).result()

    def close(self) -> None:
        self._thread.shutdown()
        self._committer.shutdown()
        self._copier.close()
