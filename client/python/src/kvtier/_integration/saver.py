"""Stores a worker's blocks in the background, in batches that fit the client's staging memory.

One thread copies a batch into staging while the node commits the previous one. Each commit also
reserves the next batch, of the same job or another, so n batches in a row take n + 1 calls.
"""

from __future__ import annotations

import itertools
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import numpy as np

from kvtier._integration.blocks import Blocks, Copier, Int64Array, device_of, start_device_pool
from kvtier._integration.jobs import SaveJob, Shard
from kvtier._integration.link import NodeLink
from kvtier._integration.logs import log_failure
from kvtier._integration.nans import BoolArray, Findings, PageCheck
from kvtier._util.threads import start_pool
from kvtier.errors import ExpiredError
from kvtier.reservation import PendingCommit, Reservation, outcome_error
from kvtier.types import WriteOutcome

# The engine cannot reuse a job's blocks until it is reported, so these limit how long a slow node
# can hold them.
_RESERVE_TIMEOUT = 0.25  # seconds that the node may spend on freeing space, per call
_MAX_LAG = 30.0  # seconds after submission; the blocks of a job that are left by then are skipped
_DISCARD_TIMEOUT = 5.0  # seconds that a discard waits for a node that is not responding

_MAX_RESERVE_BLOCKS = 8192  # per call, while the node already has the blocks
_STORED = [outcome for outcome in WriteOutcome if outcome.stored]
_HANDLED = [*_STORED, WriteOutcome.RESERVED, WriteOutcome.IN_FLIGHT, WriteOutcome.REPEATED, WriteOutcome.PURGED]


@dataclass
class _Run:
    """Rows of a job that are yet to be reserved, and in which the same shards have pages to save."""

    shards: list[Shard]
    row: int
    end: int
    found_existing: bool = False  # the last call reserved nothing, so the next rows probably need no staging


def _to_mask(flags: BoolArray) -> int:
    return int.from_bytes(np.packbits(flags, bitorder="little").tobytes(), "little")


class _Save:
    """One job on one worker. A row is an index into the job's hashes."""

    def __init__(self, job: SaveJob, ids: dict[Shard, Int64Array]) -> None:
        self.job = job
        self.ids = ids  # by shard, each row's block ID, or 0 if there is nothing to save
        self.deadline = time.monotonic() + _MAX_LAG
        self.written_bytes = 0
        self.began_after = job.began_after
        self.runs: deque[_Run] = deque()
        self.unsaved = {shard: shard_ids != 0 for shard, shard_ids in ids.items()}
        self.faulty, self.new, self.written = np.zeros((3, len(job.hashes)), np.bool_)  # see Findings

    def mark_stored(self, shards: Sequence[Shard], rows: Int64Array) -> None:
        for shard in shards:
            self.unsaved[shard][rows] = False

    def failed_mask(self) -> int:
        """Return a mask of the rows that have an unsaved page."""
        mask = 0
        for flags in self.unsaved.values():
            mask |= _to_mask(flags)
        return mask

    def skip_rest(self, cause: Exception) -> None:
        """Leave the rows that have not been reserved unsaved."""
        log_failure("save", cause)
        self.runs.clear()


@dataclass
class _Batch:
    """Reserved rows that are copied and committed together."""

    save: _Save
    shards: list[Shard]
    rows: Int64Array  # of the job
    commit: PendingCommit
    copied: Future[tuple[Int64Array, BoolArray]]  # for each row, the bytes copied and whether they are faulty


class Saver:
    """Runs save jobs in order. The queue is bounded by the blocks that the jobs hold."""

    def __init__(
        self,
        link: NodeLink,
        rank: int,
        shards: Mapping[Shard, Blocks],
        copier: Copier,
        report: Callable[[int, int, int], None],
        checks: Mapping[Shard, PageCheck] | None = None,
        report_findings: Callable[[int, Findings], None] = lambda job_id, findings: None,
    ) -> None:
        """report is called exactly once per job, when its blocks are no longer read.

        It receives the job's ID, a mask of the blocks that were not stored, and the bytes written.
        report_findings is called just before it. Only shards that have one of the checks are searched for NaN.
        """
        self.check_seconds = 0.0  # spent on the checks so far
        self._checks = checks or {}
        self._report_findings = report_findings
        self._link = link
        self._rank = rank
        self._shards = shards
        self._copier = copier
        self._report = report
        device = device_of(shards.values())
        self._waiting_thread = start_device_pool(1, "kvtier-computed", device)
        self._calling_thread = start_pool(1, "kvtier-commit")
        self._copying_thread = start_device_pool(1, "kvtier-save", device)
        self._computed: deque[_Save] = deque()  # from the waiting thread to the calling thread

        # Owned by the calling thread.
        self._reserved: deque[_Save] = deque()  # these wait only for commits, their own or earlier ones
        self._batches: deque[_Batch] = deque()  # at most two
        self._staging_bytes = 0  # as of the last reservation

    def submit(self, jobs: Sequence[SaveJob], computed: Any) -> None:
        """Queue jobs without blocking. They start after `computed`, a device event."""
        self._waiting_thread.submit(self._run, [_Save(job, self._own_ids(job)) for job in jobs], computed)

    def _own_ids(self, job: SaveJob) -> dict[Shard, Int64Array]:
        # A shard that is replicated across ranks is saved by one of them, chosen round-robin by job ID.
        return {
            shard: np.array(job.blocks[shard.group], np.int64)
            for shard in self._shards
            if shard.group in job.blocks and shard.ranks[job.id % len(shard.ranks)] == self._rank
        }

    def _run(self, saves: list[_Save], computed: Any) -> None:
        try:
            computed.synchronize()
            for save in saves:
                save.runs.extend(self._runs(save))
        except Exception as e:  # this only causes a retry or a later miss
            log_failure("save", e)
        self._computed.extend(saves)
        self._calling_thread.submit(self._drain)

    def _runs(self, save: _Save) -> Iterator[_Run]:
        if not save.failed_mask():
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
            shards = [shard for shard, flags in zip(save.ids, wanted, strict=True) if flags[row]]
            if any(save.ids[shard][row:end].any() for shard in shards):
                calls = [shards] if self._fits_staging(shards) else [[shard] for shard in shards]
                yield from (_Run(together, row, end) for together in calls)

    def _fits_staging(self, shards: Sequence[Shard]) -> bool:
        """Return whether the staging memory holds a page of each shard at once.

        Registration guarantees room for only one page. The node could add more during a save, but may
        lack the time or the memory. A page cannot span extents, so only whole slots of the largest count.
        """
        sizes = [self._shards[shard].slot_bytes for shard in shards]
        slots = sum(mapping.size // max(sizes) for mapping in self._link.client._mappings() if mapping.staging)
        return slots >= len(sizes)

    def _drain(self) -> None:
        """Store and report the computed jobs, including those that arrive meanwhile."""
        while True:
            save = self._next_to_reserve()
            while self._reserved and not any(batch.save is self._reserved[0] for batch in self._batches):
                self._finish(self._reserved.popleft())

            if self._batches:
                self._commit(self._batches.popleft())
            elif save is None:
                return
            else:
                try:
                    self._reserve(save)
                except Exception as e:
                    save.skip_rest(e)

    def _next_to_reserve(self) -> _Save | None:
        while self._computed:
            save = self._computed[0]
            if save.job.is_revoked:
                save.runs.clear()
            if save.runs and time.monotonic() > save.deadline:
                save.skip_rest(ExpiredError(f"the node is more than {_MAX_LAG:g} s behind the engine"))
            if save.runs:
                return save
            self._reserved.append(self._computed.popleft())
        return None

    def _commit(self, batch: _Batch) -> None:
        """Wait for a batch's copy and commit it. The same call reserves the next rows, if there are any."""
        commit, following = batch.commit, None
        try:
            sizes, faulty = batch.copied.result()
            if batch.save.job.is_revoked:  # the copy may have read another prompt's pages, so its faults mean nothing
                commit.rows = []
            else:
                self._withhold_faulty(batch, faulty)
            if commit.rows and (following := self._next_to_reserve()):
                self._reserve(following, commit)
            elif commit.rows:
                commit.send()
        except Exception as e:
            failed = following if following and commit.outcomes else batch.save
            failed.skip_rest(e)

        if commit.outcomes:
            outcomes = np.frombuffer(bytes(commit.outcomes), np.uint8)
            batch.save.mark_stored(batch.shards, batch.rows[np.isin(outcomes, _STORED)])
            batch.save.written_bytes += int(sizes[: len(batch.rows)].sum())

        # Free the rows that have failed, but not while another batch is being copied into the reservation.
        if not any(other.commit.reservation is commit.reservation for other in self._batches):
            commit.reservation.abort()

    def _withhold_faulty(self, batch: _Batch, faulty: BoolArray) -> None:
        """Remove the job's first faulty row and all later ones from a batch that is about to be committed.

        The job still reserves its remaining rows, because only that shows which of them are new.
        """
        save = batch.save
        save.faulty[batch.rows] |= faulty
        if save.faulty.any():
            batch.rows = batch.rows[batch.rows < save.faulty.argmax()]
            batch.commit.rows = batch.commit.rows[: len(batch.rows)]
        save.written[batch.rows] = True

    def _batch_rows(self, run: _Run) -> int:
        """Return how many rows with pages fit half of the staging memory."""
        return self._staging_bytes // sum(self._shards[shard].slot_bytes for shard in run.shards) // 2

    def _reservation_end(self, save: _Save, run: _Run) -> int:
        """Return the row at which a run's next reservation ends."""
        count = self._batch_rows(run) * (2 - len(self._batches))
        end = min(run.row + max(count, _MAX_RESERVE_BLOCKS), run.end)
        if run.found_existing or not count:
            return end

        # If pages span several blocks, most rows have none, and take no staging memory.
        has_page = np.any([save.ids[shard][run.row : end] for shard in run.shards], axis=0)
        page_rows = run.row + np.flatnonzero(has_page)
        return int(page_rows[count - 1]) + 1 if count < len(page_rows) else end

    def _reserve(self, save: _Save, after: PendingCommit | None = None) -> None:
        """Reserve the job's next rows and start copying them.

        Raises:
            KvtierError: The commit failed, or the node refused the first row.
        """
        job, run = save.job, save.runs[0]
        reservation = self._link.client.reserve(
            self._link.namespace(),
            job.hashes[run.row : self._reservation_end(save, run)],
            first_block=job.first + run.row,
            parent=job.parent_of(run.row),
            parts=sum(1 << self._link.part(shard.name) for shard in run.shards),
            timeout=_RESERVE_TIMEOUT,
            began_after=save.began_after,
            handover=job.handover,
            local=job.local or (job.retention is not None and job.retention.priority != 0),
            after=after,
        )
        save.began_after = reservation.began_after
        outcomes = np.frombuffer(bytes(reservation.outcomes), np.uint8)
        save.mark_stored(run.shards, run.row + np.flatnonzero(np.isin(outcomes, _STORED)))
        if reservation.rows:
            self._start_copies(save, run, reservation)

        # Another writer's blocks stay unsaved, and a later job checks them again.
        refused = np.flatnonzero(~np.isin(outcomes, _HANDLED))
        handled = int(refused[0]) if len(refused) else len(outcomes)
        awaits_staging = after is not None and outcomes[0] == WriteOutcome.STAGING_FULL
        if not handled and not awaits_staging:
            raise outcome_error("the node refused a block with", reservation.outcomes[0])

        run.found_existing = not reservation.rows
        run.row += handled
        if run.row == run.end:
            save.runs.popleft()

    def _start_copies(self, save: _Save, run: _Run, reservation: Reservation) -> None:
        """Queue the reserved rows, as two batches if that lets a copy overlap a commit."""
        self._staging_bytes = reservation.memory.nbytes
        is_split = not self._batches and reservation.rows > max(self._batch_rows(run), 1)
        job_rows = run.row + np.array(reservation.blocks)
        addresses = {shard: reservation.addresses(self._link.part(shard.name)) for shard in run.shards}
        self._mark_new(save, job_rows, addresses)
        for rows in np.array_split(np.arange(reservation.rows), 2 if is_split else 1):
            pages = {shard: (save.ids[shard][job_rows[rows]], addresses[shard][rows]) for shard in run.shards}
            commit = PendingCommit(reservation, rows.tolist(), save.job.retention)
            copied = self._copying_thread.submit(self._copy, save.job, len(rows), pages)
            self._batches.append(_Batch(save, run.shards, job_rows[rows], commit, copied))

    def _mark_new(self, save: _Save, rows: Int64Array, addresses: Mapping[Shard, Int64Array]) -> None:
        """Record which reserved rows are new blocks.

        A missing window or state does not show that: another request may have stored the block's full attention.
        """
        parts = self._link.namespace().layout.parts
        has_full_page = np.zeros(len(rows), np.bool_)
        for span in {part.blocks_per_page for part in parts if not part.last_blocks}:
            has_full_page |= (save.job.first + rows + 1) % span == 0
        for shard, slots in addresses.items():
            is_full = not parts[self._link.part(shard.name)].last_blocks
            save.new[rows] |= (slots != 0) & (is_full | ~has_full_page)

    def _copy(
        self, job: SaveJob, rows: int, pages: Mapping[Shard, tuple[Int64Array, Int64Array]]
    ) -> tuple[Int64Array, BoolArray]:
        """Copy each shard's block IDs to their addresses. Returns each row's bytes, and whether it is faulty."""
        sizes, faulty = np.zeros(rows, np.int64), np.zeros(rows, np.bool_)
        for shard, (ids, addresses) in pages.items():
            reserved = np.flatnonzero(addresses)  # the node reserves no slot for a page that it has
            if len(reserved):
                self._copier.save(self._shards[shard].partial(job.partial_tokens), ids[reserved], addresses[reserved])
                sizes[reserved] += shard.page_bytes
                if shard in self._checks:
                    started = time.perf_counter()
                    faulty[reserved] |= self._checks[shard].find_faults(addresses[reserved])
                    self.check_seconds += time.perf_counter() - started
        return sizes, faulty

    def _finish(self, save: _Save) -> None:
        """Drop the job's discards, and report a mask of the blocks that were not stored."""
        try:
            if save.job.discards:
                self._link.client.wait_ready(_DISCARD_TIMEOUT)
                self._link.client.drop(self._link.namespace(), save.job.discards)
        except Exception as e:
            log_failure("discarding the blocks after a NaN", f"{e}; if output is wrong, run `kvtier purge --model`")

        self._report_findings(save.job.id, Findings(*map(_to_mask, (save.faulty, save.new, save.written))))
        self._report(save.job.id, save.failed_mask(), save.written_bytes)

    def wait_for_jobs(self) -> None:
        """Wait for the jobs submitted so far."""
        self._waiting_thread.submit(lambda: None).result()
        self._calling_thread.submit(lambda: None).result()

    def close(self) -> None:
        self._waiting_thread.shutdown()
        self._calling_thread.shutdown()
        self._copying_thread.shutdown()
        self._copier.close()
