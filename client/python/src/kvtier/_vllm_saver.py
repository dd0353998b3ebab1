"""Saving of a worker of vLLM: blocks are copied into the node's staging beside the engine's own work.

With a core to spare, a layer's part of the blocks that a step fills is copied while the next layers are computed. On a
machine whose cores all compute, that would only delay the step: there copying begins when the step has ended. What is
left then is copied while vLLM answers and schedules, and before vLLM writes to one of these blocks again, it waits.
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

from kvtier._memory import Bytes
from kvtier._threads import pool
from kvtier._vllm_blocks import Blocks
from kvtier._vllm_scheduler import Ended, SaveJob, merge
from kvtier.reservation import Reservation
from kvtier.client import Client
from kvtier.errors import KvtierError
from kvtier.words import Namespace

log = logging.getLogger("kvtier")

_SAVE_SECONDS = 0.5  # that one step may spend on finding staging; what has none then is not saved
_ROOM_SECONDS = 0.005  # that a node may take to make room: vLLM's next step may wait for the answer, and not for a disk
_THERE = ("EXISTS", "REPEATED")
_DECIDED = ("GRANTED", "IN_FLIGHT", *_THERE)
_FULL = ("NO_SPACE", "OVER_QUOTA")


@dataclass
class _Save:
    """A save under way: which blocks are stored, and how many of its commits have not ended."""

    job: SaveJob
    rows: list[int]  # positions in job.names of the blocks to store
    done: int = 0  # rows that have staging, or need none
    stored: int = 0  # a set of positions in job.names
    open: int = 1  # the save itself, until it has asked for all


@dataclass
class _Piece:
    """Blocks that have staging."""

    reservation: Reservation
    save: _Save
    start: int  # position in the job's names of what the reservation names first
    pages: list[tuple[int, int, Bytes]]  # group, block of vLLM, memory, which lives as long as this
    broken: bool = False  # a copy failed: its pages are not what their names say


@dataclass
class _Step:
    """What one step of vLLM saves. Its fields are the saving thread's."""

    jobs: Sequence[SaveJob]
    saves: list[_Save]
    pieces: list[_Piece] = field(default_factory=list)
    copied: set[tuple[int, int]] = field(default_factory=set)  # group and layer
    until: float = math.inf  # when nothing more is asked of the node; while vLLM computes it waits for nothing
    full: bool = False  # the node has no room: the rest of the step is not saved

    @property
    def over(self) -> bool:
        return self.full or time.monotonic() > self.until


class Saver:
    """`before`, `layer` and `save` are called by vLLM's thread in each step; one thread copies, another one commits."""

    def __init__(
        self, client: Client, namespace: Callable[[], Namespace], blocks: Blocks, parts: list[int], early: bool
    ) -> None:
        """early: layers are copied while others are computed."""
        self._client, self._namespace, self._blocks, self._parts = client, namespace, blocks, parts
        self._early = early
        self._copier, self._committer = pool(1, "kvtier-save"), pool(1, "kvtier-commit")
        self._step: _Step | None = None
        self._copying: tuple[Future[None], set[int]] | None = None  # the step before, and the blocks it reads
        self._commits: list[Future[None]] = []
        self._lock = threading.Lock()
        self._ended: Ended = {}
        self.saved_blocks = self.skipped_blocks = self.early_layers = 0

    # vLLM's thread.

    def layer(self, name: str, jobs: Sequence[SaveJob]) -> None:
        """A layer is computed. Returns at once."""
        at = self._blocks.layers.get(name)
        if self._early and jobs and at is not None:
            self._copier.submit(self._copy_layer, self._begun(jobs), at, self._blocks.mark())
            self.early_layers += 1

    def save(self, jobs: Sequence[SaveJob]) -> None:
        """All layers are computed. Returns at once, unless the step before is still being copied."""
        if jobs:
            step, self._step = self._begun(jobs), None
            step.until = time.monotonic() + _SAVE_SECONDS
            self._wait()
            blocks = {block for job in jobs for group in job.blocks for block in group if block}
            self._copying = self._copier.submit(self._finish, step, self._blocks.mark()), blocks

    def before(self, written: Collection[int] | None) -> None:
        """vLLM is about to write to these blocks, None: to any. Returns once none of them is read any more."""
        if self._copying is not None and (written is None or not self._copying[1].isdisjoint(written)):
            self._wait()

    def _wait(self) -> None:
        copying, self._copying = self._copying, None
        error = copying[0].exception() if copying is not None else None
        if error is not None:  # a miss later
            log.error("save: %s", error, exc_info=error)

    def _begun(self, jobs: Sequence[SaveJob]) -> _Step:
        if self._step is None or self._step.jobs is not jobs:
            self._step = _Step(jobs, [_Save(job, _rows(job)) for job in jobs])
            self._copier.submit(self._begin, self._step)
        return self._step

    def ended(self) -> Ended:
        """How saves ended that the scheduler asked about, since the last call."""
        with self._lock:
            out, self._ended = self._ended, {}
            return out

    def close(self) -> None:
        self._copier.shutdown()
        self._committer.shutdown()

    # The copying thread.

    def _begin(self, step: _Step) -> None:
        """Asks for staging, as far as there is some."""
        for save in step.saves:
            try:
                whole = True
                while whole and save.done < len(save.rows) and not step.over:
                    piece, whole = self._next(step, save)
                    if piece is not None:
                        step.pieces.append(piece)
            except Exception as e:
                self._skip(save, e)

    def _next(self, step: _Step, save: _Save) -> tuple[_Piece | None, bool]:
        """Asks for staging for the next run of blocks. False: there is not enough now."""
        job, rows, end = save.job, save.rows, save.done + 1
        while end < len(rows) and rows[end] == rows[end - 1] + 1:
            end += 1
        start = rows[save.done]
        names = job.names[start : start + end - save.done]
        for g, group in enumerate(job.blocks):
            for block in group[start : start + len(names)]:
                self._blocks.check(g, block)
        reservation = self._client.reserve(
            self._namespace(),
            names,
            first=job.first + start,
            parts=sum(1 << part for part in self._parts),
            timeout=_ROOM_SECONDS,
        )
        words = [outcome.name for outcome in reservation.outcomes]
        decided = next((i for i, word in enumerate(words) if word not in _DECIDED), len(names))
        step.full = decided < len(names) and words[decided] in _FULL
        with self._lock:
            save.stored |= sum(1 << start + i for i in range(decided) if words[i] in _THERE)
        save.done += decided
        if not reservation.rows:
            return None, decided == len(names)
        try:
            return _Piece(reservation, save, start, self._pages(reservation, job, start)), decided == len(names)
        except BaseException:
            reservation.abort()
            raise

    def _pages(self, reservation: Reservation, job: SaveJob, start: int) -> list[tuple[int, int, Bytes]]:
        out = []
        for row, index in enumerate(reservation.blocks):
            for g, part in enumerate(self._parts):
                page = reservation.page(row, part)
                if page is not None:
                    self._blocks.check_page(g, page)
                    out.append((g, job.blocks[g][start + index], page))
        return out

    def _copy_layer(self, step: _Step, at: tuple[int, int], mark: Any) -> None:
        if at not in step.copied:
            step.copied.add(at)
            self._copy(step.pieces, [at], mark)

    def _copy(self, pieces: Sequence[_Piece], layers: Collection[tuple[int, int]], mark: Any) -> None:
        """Returns when the copies are over: what follows may commit the pages, and vLLM write to the blocks."""
        try:
            with self._blocks.copying(mark):
                for piece in pieces:
                    self._copy_piece(piece, layers)
        except Exception:  # of the device: none of them is known to be whole
            for piece in pieces:
                piece.broken = True
            log.exception("save")

    def _copy_piece(self, piece: _Piece, layers: Collection[tuple[int, int]]) -> None:
        try:
            for at in layers:
                for g, block, page in piece.pages:
                    if g == at[0]:
                        self._blocks.layer_out(g, at[1], block, page.ctypes.data)
        except Exception:
            piece.broken = True
            log.exception("save")

    def _finish(self, step: _Step, mark: Any) -> None:
        left = [at for at in self._blocks.layers.values() if at not in step.copied]  # what vLLM did not tell of
        self._copy(step.pieces, left, mark)
        for piece in step.pieces:
            self._commit(piece)
        for save in step.saves:
            try:
                self._rest(step, save, mark)
            except Exception as e:
                self._skip(save, e)
            finally:
                self._end(save, 0)

    def _rest(self, step: _Step, save: _Save, mark: Any) -> None:
        """Saves what found no staging before."""
        while save.done < len(save.rows):
            piece, whole = self._next(step, save) if not step.over else (None, False)
            if piece is not None:
                self._copy([piece], self._blocks.layers.values(), mark)
                self._commit(piece)
            elif not whole and (step.over or not self._await_staging(step.until)):
                self.skipped_blocks += len(save.rows) - save.done
                return

    def _skip(self, save: _Save, why: Exception) -> None:
        """A save that fails is a miss later, whatever it is."""
        self.skipped_blocks += len(save.rows) - save.done
        save.done = len(save.rows)
        (log.debug if isinstance(why, KvtierError) else log.exception)("save: %s", why)

    def _await_staging(self, until: float) -> bool:
        """Waits for a commit that gives staging back."""
        self._commits = [commit for commit in self._commits if not commit.done()]
        return bool(wait(self._commits[:1], max(until - time.monotonic(), 0)).done)

    def _commit(self, piece: _Piece) -> None:
        """Has it published behind. What waits for that is bounded by the staging, which it holds."""
        with self._lock:
            piece.save.open += 1
        self._commits = [commit for commit in self._commits if not commit.done()]
        self._commits.append(self._committer.submit(self._publish, piece))

    # The committing thread.

    def _publish(self, piece: _Piece) -> None:
        stored, reservation = 0, piece.reservation
        try:
            with reservation:
                if piece.broken:
                    self.skipped_blocks += reservation.rows
                    return
                outcomes = reservation.commit(retention=piece.save.job.retention)
            for index, outcome in zip(reservation.blocks, outcomes, strict=True):
                stored |= outcome.stored << piece.start + index
            self.saved_blocks += stored.bit_count()
        except Exception as e:  # vLLM's thread waits for commits: nothing may leave them
            self.skipped_blocks += reservation.rows
            (log.debug if isinstance(e, KvtierError) else log.exception)("commit: %s", e)
        finally:
            self._end(piece.save, stored)

    def _end(self, save: _Save, stored: int) -> None:
        """One of the parts of a save has ended."""
        with self._lock:
            save.stored |= stored
            save.open -= 1
            if not save.open and save.job.number:
                self._ended = merge(self._ended, {save.job.number: (1, save.stored)})


def _rows(job: SaveJob) -> list[int]:
    """The positions of the blocks that every group has."""
    return [i for i in range(len(job.names)) if all(group[i] for group in job.blocks)]
