"""Decides which blocks to save, and keeps vLLM from reusing them until the workers have read them.

A save holds a reference to its blocks in vLLM's block pool. Workers can therefore copy at the
node's pace through a small staging area, and the model thread never waits for them.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvtier._integration.sessions import SessionRequest
from kvtier.types import Retention
from kvtier.vllm.events import Announcer
from kvtier.vllm.layout import Group
from kvtier.vllm.logs import log_failure
from kvtier.vllm.messages import BlockIDs, SaveJob
from kvtier.vllm.metrics import Metrics
from kvtier.vllm.salts import salted_hashes

_MIN_RETRY_DELAY = 0.1  # seconds; doubles with each retry
_MAX_RETRY_DELAY = 5.0


@dataclass(eq=False)
class Chain:
    """A request's blocks, and how far they have been saved."""

    request: Any
    salt: bytes | None  # for its block hashes; None bypasses the cache
    retention: Retention | None = None
    session: SessionRequest | None = None
    offered: int = 0  # number of leading positions that were loaded or sent to the workers
    skipped: int = 0  # mask of the positions whose save failed and must be retried
    retry_at: float = 0.0
    retry_delay: float = _MIN_RETRY_DELAY
    pending: int = 0  # saves in flight
    finished: bool = False

    def hashes(self, first: int, end: int) -> list[bytes]:
        return salted_hashes(self.request.block_hashes[first:end], self.salt or b"")


@dataclass
class _Save:
    """A job that some workers have not finished."""

    job: SaveJob
    chain: Chain
    blocks: list[Any]  # vLLM's KVCacheBlocks
    workers: int  # reports to wait for
    retried: int  # mask of the job's hashes that an earlier job skipped
    publish: bool  # report the result to the session and to routers
    failed: int = 0  # mask of the job's hashes that some worker did not store


class SavePlanner:
    """Tracks saves from their creation to the last worker's report. Used only on the scheduler thread."""

    def __init__(
        self, manager: Any, groups: Sequence[Group], workers: int, metrics: Metrics, announcer: Announcer | None
    ) -> None:
        self._manager = manager
        self._pool = manager.block_pool
        self._groups = {group.index: group for group in groups}
        self._workers = workers
        self._metrics = metrics
        self._announcer = announcer
        self._ids = itertools.count(1)
        self._unsent: list[SaveJob] = []
        self._saves: dict[int, _Save] = {}
        self._idle = False  # the saves hold no references

    def __len__(self) -> int:
        return len(self._saves)

    def save_blocks(self, chain: Chain, end: int, last_chance: bool = False) -> None:
        """Save the request's attention blocks before position end, and retry skipped ones when due."""
        end = min(end, len(chain.request.block_hashes))  # unverified speculative tokens have no hash
        due = chain.skipped and (last_chance or time.monotonic() >= chain.retry_at)
        if due and (retried := chain.skipped & ((1 << end) - 1)):
            chain.skipped ^= retried
            chain.retry_delay = min(2 * chain.retry_delay, _MAX_RETRY_DELAY)
            # The lowest and highest set bits delimit the range to retry.
            first = (retried & -retried).bit_length() - 1
            self._save_range(chain, first, retried.bit_length(), retried >> first)

        if end > chain.offered:
            self._save_range(chain, chain.offered, end, 0)
            chain.offered = end

    def _save_range(self, chain: Chain, first: int, end: int, retried: int) -> None:
        """Create a job for the attention blocks at positions first to end. retried is as in `_Save`."""
        tables = self._manager.get_blocks(chain.request.request_id).blocks
        native_blocks = self._pool.num_gpu_blocks  # higher IDs are borrowed pages, which are not in vLLM's tensors
        blocks = {
            index: [block if block < native_blocks else 0 for block in group.block_ids(tables[index], first, end)]
            for index, group in self._groups.items()
            if not group.recurrent
        }
        self._add(chain, first, end, blocks, retried=retried, publish=True)

    def save_state(self, chain: Chain, group: int, block: int, end: int) -> None:
        """Save the recurrent state after end positions. vLLM soon drops it, so there is no retry."""
        if group in self._groups and end % self._groups[group].span == 0 and end <= len(chain.request.block_hashes):
            self._add(chain, end - 1, end, {group: [block]}, retried=0, publish=False)

    def _add(self, chain: Chain, first: int, end: int, ids: BlockIDs, *, retried: int, publish: bool) -> None:
        """Queue a job and take a reference to its blocks."""
        job = SaveJob(next(self._ids), first, chain.hashes(first, end), ids, chain.retention)

        # Tail first, which is the order in which vLLM frees blocks so that prefixes outlive suffixes.
        blocks = [self._pool.blocks[block] for group in ids.values() for block in reversed(group) if block]
        self._pool.touch(blocks)
        self._saves[job.id] = _Save(job, chain, blocks, self._workers, retried, publish)
        self._unsent.append(job)
        chain.pending += 1

    def take_jobs(self) -> list[SaveJob]:
        """Return the jobs to send with this step."""
        jobs = self._unsent
        self._unsent = []
        return jobs

    def on_report(self, job_id: int, failed: int) -> None:
        """Apply one worker's result. Workers run jobs in order, so jobs also complete in order."""
        save = self._saves[job_id]
        save.failed |= failed
        save.workers -= 1
        if save.workers:
            return

        del self._saves[job_id]
        if not self._idle:
            self._pool.free_blocks(save.blocks)
        self._metrics.add("skipped_blocks", (save.failed & ~save.retried).bit_count())
        self._metrics.add("retried_blocks", (save.retried & ~save.failed).bit_count())

        chain = save.chain
        chain.pending -= 1
        if save.publish:
            if save.failed and not chain.skipped:
                chain.retry_at = time.monotonic() + chain.retry_delay
            chain.skipped |= save.failed << save.job.first
            self._publish(chain, save.job.first, save.job.hashes, ~save.failed)
        if chain.finished:
            self.finish(chain)

    def on_loaded(self, chain: Chain, hashes: list[bytes], first: int) -> None:
        """Record that a prefix needs no saving, because its blocks from first on came from the node."""
        chain.offered = max(chain.offered, len(hashes))
        self._publish(chain, 0, hashes, -1 << first)

    def _publish(self, chain: Chain, first: int, hashes: list[bytes], stored: int) -> None:
        """Report blocks to the request's session and to routers. stored is a mask over hashes."""
        try:
            # A session also lists blocks that were not stored. Its next request fills them in.
            if chain.session is not None:
                chain.session.saved(first, hashes)
            if self._announcer is not None:
                self._announcer.stored(chain.request, first, hashes, stored)
        except Exception as e:  # this must not stop the engine
            log_failure("publishing blocks", e)

    def finish(self, chain: Chain) -> None:
        """Leave the request's session once its saves have completed."""
        chain.finished = True
        if not chain.pending and chain.session is not None:
            chain.session.end()

    def set_idle(self, idle: bool) -> None:
        """Drop the saves' references while the engine has no request, and retake them for the next one.

        An idle engine allocates nothing, so the blocks stay intact. References would make vLLM
        refuse to reset its prefix cache, and an offline engine does not step to collect reports.
        """
        if idle != self._idle:
            self._idle = idle
            for save in reversed(self._saves.values()):
                (self._pool.free_blocks if idle else self._pool.touch)(save.blocks)

    def will_free_blocks(self) -> bool:
        """Return whether a save holds the only reference to some block."""
        return any(block.ref_cnt == 1 for save in self._saves.values() for block in save.blocks)

    def reset(self) -> None:
        """Stop saving and publishing blocks of the old weights. vLLM may unmap them next, to sleep."""
        for job in self._unsent:
            job.blocks = {}
        for save in self._saves.values():
            save.publish = False
