"""Copies a vLLM worker's new blocks into staging memory in the background.

With a spare core, each layer is copied while the following layers are computed. Otherwise that
would only slow the step down, so copying starts when the step ends and overlaps with scheduling.
vLLM waits only if it is about to overwrite a block that is still being copied.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from typing import Any

from kvtier._memory.extents import ByteArray
from kvtier._util.threads import start_pool
from kvtier.client import Client
from kvtier.errors import KvtierError
from kvtier.reservation import Reservation
from kvtier.types import Namespace
from kvtier.vllm.blocks import Blocks
from kvtier.vllm.scheduler import SaveJob, SaveResults, merge_results

log = logging.getLogger("kvtier")

_STEP_TIMEOUT = 0.5  # seconds to find staging space after a step; the rest is skipped
_RESERVE_TIMEOUT = 0.005  # vLLM's next step may wait for this, so it must not wait for a disk
_ALREADY_STORED = ("EXISTS", "REPEATED")
_DECIDED = ("GRANTED", "IN_FLIGHT", *_ALREADY_STORED)
_FULL = ("NO_SPACE", "OVER_QUOTA")


@dataclass
class _Save:
    """The progress of one SaveJob."""

    job: SaveJob
    rows: list[int]  # indexes into job.hashes of the blocks to store
    done: int = 0  # rows that were reserved or need no write
    stored: int = 0  # bit mask over job.hashes
    pending: int = 1  # commits in flight, plus one until all rows are reserved


@dataclass
class _Batch:
    """The blocks of one reservation."""

    reservation: Reservation
    save: _Save
    start: int  # index into job.hashes of the reservation's first block
    pages: list[tuple[int, int, ByteArray]]  # (group, vLLM block ID, staging page)
    broken: bool = False  # a copy failed, so the pages must not be committed


@dataclass
class _Step:
    """The saves of one vLLM step, processed by the copier thread."""

    build_jobs: Sequence[SaveJob]
    saves: list[_Save]
    batches: list[_Batch] = field(default_factory=list)
    copied: set[tuple[int, int]] = field(default_factory=set)  # group and layer
    deadline: float = math.inf  # for reservations; set when the step's computation ends
    full: bool = False  # the node is out of space, so the remaining blocks are skipped

    @property
    def stopped(self) -> bool:
        return self.full or time.monotonic() > self.deadline


class Saver:
    """A pipeline of three threads: vLLM's thread submits, one thread copies and one commits."""

    def __init__(
        self, client: Client, namespace: Callable[[], Namespace], blocks: Blocks, parts: list[int], early: bool
    ) -> None:
        """With early set, copy each layer as soon as it is computed."""
        self._client = client
        self._namespace = namespace
        self._blocks = blocks
        self._parts = parts
        self._early = early
        self._copier = start_pool(1, "kvtier-save")
        self._committer = start_pool(1, "kvtier-commit")
        self._step: _Step | None = None
        # The last step's copy and the blocks it reads.
        self._copying: tuple[Future[None], set[int]] | None = None
        self._commits: list[Future[None]] = []
        self._lock = threading.Lock()
        self._results: SaveResults = {}
        self.saved_blocks = self.skipped_blocks = self.early_layers = 0

    # vLLM's thread.

    def on_layer_computed(self, name: str, jobs: Sequence[SaveJob]) -> None:
        """Start copying a layer if early copying is enabled. Does not block."""
        layer = self._blocks.layers.get(name)
        if self._early and jobs and layer is not None:
            self._copier.submit(self._copy_layer, self._current_step(jobs), layer, self._blocks.record_event())
            self.early_layers += 1

    def save(self, jobs: Sequence[SaveJob]) -> None:
        """Finish the step's saves in the background. Blocks only on the previous step's copy."""
        if jobs:
            step = self._current_step(jobs)
            self._step = None
            step.deadline = time.monotonic() + _STEP_TIMEOUT
            self._wait_for_copy()
            blocks = {block for job in jobs for group in job.blocks for block in group if block}
            self._copying = self._copier.submit(self._finish_step, step, self._blocks.record_event()), blocks

    def wait_until_writable(self, written: Collection[int] | None) -> None:
        """Wait until no copy reads the given blocks. None means any block."""
        if self._copying is not None and (written is None or not self._copying[1].isdisjoint(written)):
            self._wait_for_copy()

    def _wait_for_copy(self) -> None:
        copying = self._copying
        self._copying = None
        error = copying[0].exception() if copying is not None else None
        if error is not None:  # a failed save only causes a later miss
            log.error("save: %s", error, exc_info=error)

    def _current_step(self, jobs: Sequence[SaveJob]) -> _Step:
        if self._step is None or self._step.build_jobs is not jobs:
            self._step = _Step(jobs, [_Save(job, _complete_rows(job)) for job in jobs])
            self._copier.submit(self._reserve_step, self._step)
        return self._step

    def take_results(self) -> SaveResults:
        """Return the results of tracked saves that finished since the last call."""
        with self._lock:
            out = self._results
            self._results = {}
            return out

    def close(self) -> None:
        self._copier.shutdown()
        self._committer.shutdown()

    # The copying thread.

    def _reserve_step(self, step: _Step) -> None:
        """Reserve as much staging space as is available now."""
        for save in step.saves:
            try:
                complete = True
                while complete and save.done < len(save.rows) and not step.stopped:
                    batch, complete = self._reserve_run(step, save)
                    if batch is not None:
                        step.batches.append(batch)
            except Exception as e:
                self._skip(save, e)

    def _reserve_run(self, step: _Step, save: _Save) -> tuple[_Batch | None, bool]:
        """Reserve the next run of consecutive blocks. The flag is False if only part of it fit."""
        job = save.job
        rows = save.rows
        end = save.done + 1
        while end < len(rows) and rows[end] == rows[end - 1] + 1:
            end += 1

        start = rows[save.done]
        hashes = job.hashes[start : start + end - save.done]
        for g, group in enumerate(job.blocks):
            for block in group[start : start + len(hashes)]:
                self._blocks.check(g, block)

        reservation = self._client.reserve(
            self._namespace(),
            hashes,
            first=job.first + start,
            parts=sum(1 << part for part in self._parts),
            timeout=_RESERVE_TIMEOUT,
        )
        outcomes = [outcome.name for outcome in reservation.outcomes]
        decided = next((i for i, name in enumerate(outcomes) if name not in _DECIDED), len(hashes))
        step.full = decided < len(hashes) and outcomes[decided] in _FULL

        with self._lock:
            save.stored |= sum(1 << start + i for i in range(decided) if outcomes[i] in _ALREADY_STORED)
        save.done += decided
        if not reservation.rows:
            return None, decided == len(hashes)

        try:
            return _Batch(reservation, save, start, self._pages(reservation, job, start)), decided == len(hashes)
        except BaseException:
            reservation.abort()
            raise

    def _pages(self, reservation: Reservation, job: SaveJob, start: int) -> list[tuple[int, int, ByteArray]]:
        out = []
        for row, index in enumerate(reservation.blocks):
            for g, part in enumerate(self._parts):
                page = reservation.page(row, part)
                if page is not None:
                    self._blocks.check_page(g, page)
                    out.append((g, job.blocks[g][start + index], page))
        return out

    def _copy_layer(self, step: _Step, layer: tuple[int, int], ready_event: Any) -> None:
        if layer not in step.copied:
            step.copied.add(layer)
            self._copy(step.batches, [layer], ready_event)

    def _copy(self, batches: Sequence[_Batch], layers: Collection[tuple[int, int]], ready_event: Any) -> None:
        """Copy layers and wait, so that the pages can be committed and the blocks overwritten."""
        try:
            with self._blocks.copying(ready_event):
                for batch in batches:
                    self._copy_batch(batch, layers)
        except Exception:  # after a device error, no batch can be trusted
            for batch in batches:
                batch.broken = True
            log.exception("save")

    def _copy_batch(self, batch: _Batch, layers: Collection[tuple[int, int]]) -> None:
        try:
            for layer in layers:
                for g, block, page in batch.pages:
                    if g == layer[0]:
                        self._blocks.save_layer(g, layer[1], block, page.ctypes.data)
        except Exception:
            batch.broken = True
            log.exception("save")

    def _finish_step(self, step: _Step, ready_event: Any) -> None:
        # Layers not copied early.
        remaining = [layer for layer in self._blocks.layers.values() if layer not in step.copied]
        self._copy(step.batches, remaining, ready_event)
        for batch in step.batches:
            self._commit(batch)

        for save in step.saves:
            try:
                self._save_remaining(step, save, ready_event)
            except Exception as e:
                self._skip(save, e)
            finally:
                self._complete(save, 0)

    def _save_remaining(self, step: _Step, save: _Save, ready_event: Any) -> None:
        """Save the blocks that did not fit the staging area earlier, as commits free it."""
        while save.done < len(save.rows):
            batch, complete = self._reserve_run(step, save) if not step.stopped else (None, False)
            if batch is not None:
                self._copy([batch], self._blocks.layers.values(), ready_event)
                self._commit(batch)
            elif not complete and (step.stopped or not self._await_staging(step.deadline)):
                self.skipped_blocks += len(save.rows) - save.done
                return

    def _skip(self, save: _Save, error: Exception) -> None:
        """Give up on the rest of a save. This only causes a later miss."""
        self.skipped_blocks += len(save.rows) - save.done
        save.done = len(save.rows)
        (log.debug if isinstance(error, KvtierError) else log.exception)("save: %s", error)

    def _await_staging(self, deadline: float) -> bool:
        """Wait for the oldest commit to free staging space. Returns False if none does in time."""
        self._commits = [commit for commit in self._commits if not commit.done()]
        return bool(wait(self._commits[:1], max(deadline - time.monotonic(), 0)).done)

    def _commit(self, batch: _Batch) -> None:
        """Commit in the background. The queue is bounded by the staging space that it holds."""
        with self._lock:
            batch.save.pending += 1
        self._commits = [commit for commit in self._commits if not commit.done()]
        self._commits.append(self._committer.submit(self._publish, batch))

    # The committing thread.

    def _publish(self, batch: _Batch) -> None:
        stored = 0
        reservation = batch.reservation
        try:
            with reservation:
                if batch.broken:
                    self.skipped_blocks += reservation.rows
                    return
                outcomes = reservation.commit(retention=batch.save.job.retention)
            for index, outcome in zip(reservation.blocks, outcomes, strict=True):
                stored |= outcome.stored << batch.start + index
            self.saved_blocks += stored.bit_count()
        except Exception as e:  # must not propagate to vLLM's thread
            self.skipped_blocks += reservation.rows
            (log.debug if isinstance(e, KvtierError) else log.exception)("commit: %s", e)
        finally:
            self._complete(batch.save, stored)

    def _complete(self, save: _Save, stored: int) -> None:
        """Record one finished part of a save, and publish the result after the last one."""
        with self._lock:
            save.stored |= stored
            save.pending -= 1
            if not save.pending and save.job.id:
                self._results = merge_results(self._results, {save.job.id: (1, save.stored)})


def _complete_rows(job: SaveJob) -> list[int]:
    """Return the indexes of blocks that are present in every group."""
    return [i for i in range(len(job.hashes)) if all(group[i] for group in job.blocks)]
