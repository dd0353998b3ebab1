"""Looks up, loads and saves one rank's pages in the background."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import threading
from collections.abc import Callable, Sequence
from concurrent import futures
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, TypeVar

import torch

from kvtier._integration import blocks
from kvtier._integration.admission import slowest_tier
from kvtier._integration.jobs import BlockIDs, LoadJob, SaveJob, Turn
from kvtier._integration.link import NodeLink
from kvtier._integration.loader import Load, Loader
from kvtier._integration.logs import log_failure
from kvtier._integration.nans import Findings
from kvtier._integration.pinning import PinSettings
from kvtier._integration.saver import Saver
from kvtier._util.threads import start_pool
from kvtier.errors import InvalidError
from kvtier.sglang import metrics
from kvtier.sglang.callers import Chain
from kvtier.sglang.device_pools import GROUPS, DevicePools
from kvtier.types import BLOCK_HASH_BYTES, Prefix, Retention, Tier, unpack_hashes

_LOOKUP_THREADS = 4
_LOAD_THREADS = 2  # concurrent copies
_MAX_SPARSE_LENGTHS = 4  # that a lookup reports for a model with windows or states

T = TypeVar("T")


@dataclass(frozen=True)
class Pages:
    """Consecutive blocks of a chain, and where SGLang keeps them."""

    first: int  # position in the chain
    hashes: bytes
    slots: dict[int, tuple[int, torch.Tensor]]  # by group: how many of the last blocks it has, and their slots
    ready: Any  # SGLang's TransferReady; the slots are valid after its first event
    parent: bytes = b""  # hash of the block before the first

    @classmethod
    def of(cls, chain: Chain, hashes: bytes, transfers: Sequence[Any], ready: Callable[[], Any]) -> Pages:
        """Describe SGLang's PoolTransfers, which end with the chain. hashes are those of the whole chain.

        ready returns a TransferReady. It is called once the copy of the slot indices has been started.

        Raises:
            InvalidError: A pool's keys are not the chain's last ones.
        """
        slots = _copy_slots(transfers, chain.keys[chain.first :])
        start = chain.first * BLOCK_HASH_BYTES
        parent = hashes[:start][-BLOCK_HASH_BYTES:]
        return cls(chain.first, hashes[start:], slots, ready(), parent)


@dataclass(frozen=True)
class Found:
    """The result of a lookup."""

    lengths: Sequence[int]  # the numbers of blocks that can be restored, in ascending order
    source: Tier = Tier.RAM  # as in Turn, for the longest

    @property
    def longest(self) -> int:
        return self.lengths[-1] if self.lengths else 0


MISS = Found(())


class LoadResult(Future[bool]):
    """The result of a load. SGLang cancels it when it aborts the request, or when its prefetch_policy ends the wait.

    A running load still has to finish, because SGLang frees its slots then. But it may have been queued for minutes.

    Attributes:
        is_unwanted: SGLang has tried to cancel it.
    """

    def __init__(self, stop: Callable[[], object]) -> None:
        super().__init__()
        self.is_unwanted = False
        self._stop = stop

    def cancel(self) -> bool:
        if not self.is_unwanted and not self.done():
            self.is_unwanted = True
            self._stop()
        return super().cancel()


class Transfers:
    """Runs SGLang's requests on the shared Loader and Saver. Only `find` and `wait` block.

    A lookup pins nothing, and a load holds its leases only while it copies. So a request that
    SGLang never admits holds no memory of the node. The queues are bounded by SGLang's waiting
    requests and by the slots that the jobs hold.
    """

    def __init__(self, link: NodeLink, pools: DevicePools, pinning: PinSettings) -> None:
        self._link = link
        self._pools = pools
        self._is_sparse = any(part.last_blocks for part in pools.parts)
        slot_bytes = max(shard.slot_bytes for shard in pools.shards.values())
        metrics.register()
        pinning = dataclasses.replace(pinning, page_bytes=slot_bytes)
        self._pinner = blocks.start_pinner(link.client, pools.device, pinning, metrics.count_cause)
        save_copier, *load_copiers = (
            blocks.new_copier(pools.device, slot_bytes, self._pinner, metrics.count_buffered)
            for _ in range(1 + _LOAD_THREADS)
        )
        self._findings: dict[int, Findings] = {}  # by job, until its report
        self._saver = Saver(
            link, pools.rank, pools.shards, save_copier, self._on_saved, pools.checks, self._findings.__setitem__
        )
        self._loader = Loader(
            link,
            pools.shards,
            load_copiers,
            self._on_loaded,
            device_kind="",
            in_place_tier=Tier.RAM,
        )
        self._lookup_threads = start_pool(_LOOKUP_THREADS, "kvtier-lookup")
        self._starter = blocks.start_device_pool(1, "kvtier-start", pools.device)  # waits for slot indices
        self._load_ids = itertools.count()
        self._loads: dict[str, Future[bool]] = {}
        self._saves: dict[int, tuple[Future[bool], Callable[[Findings], None]]] = {}
        self._unfinished: set[Future[Any]] = set()
        self._lookup_threads.submit(link.namespace)  # after a failure, the first lookup tries again

    def lookup(self, chain: bytes, first: int, counted: bool) -> Future[Found]:
        """Run `find` in the background, unless the node's presence index has the answer."""
        client, ns = self._link.client, self._link.registered
        client.wait_ready(0)  # raises without waiting if the node is down or hung
        if ns is not None and (found := self._search(functools.partial(client.peek, ns), chain, first, counted)):
            return finished(found)
        return self.track(self._lookup_threads.submit(self.find, chain, first, counted))

    def find(self, chain: bytes, first: int, counted: bool = False) -> Found:
        """Return what all ranks could restore from block `first` on. A failure is a miss."""
        try:
            lookup = functools.partial(self._link.client.lookup, self._link.namespace())
            return self._search(lookup, chain, first, counted) or MISS
        except Exception as e:
            log_failure("lookup", e)
            return MISS

    def _search(self, lookup: Callable[..., Prefix | None], chain: bytes, first: int, counted: bool) -> Found | None:
        """Return the restorable lengths, or None if lookup has no answer."""
        prefix = lookup(chain, first_block=first, counted=counted)
        if prefix is None:
            return None
        source = slowest_tier(prefix.tiers[: prefix.usable_blocks])
        if not self._is_sparse:
            return Found(range(1, prefix.usable_blocks + 1), source)

        # A shorter prefix needs other windows and states. All ranks look up all parts, so they
        # disagree only while blocks arrive or leave, and a few lengths are enough to find a common one.
        lengths: list[int] = []
        while prefix is not None and prefix.usable_blocks and len(lengths) < _MAX_SPARSE_LENGTHS:
            lengths.insert(0, prefix.usable_blocks)
            shorter = chain[: (first + prefix.usable_blocks - 1) * BLOCK_HASH_BYTES]
            prefix = lookup(shorter, first_block=first, counted=False)
        return Found(lengths, source)

    def touch(self, chain: bytes, first: int, exclusive: bool = False) -> None:
        """Report the blocks from `first` on as `Client.touch` does."""
        if self._link.registered is not None:
            self._link.client.touch(self._link.registered, chain, first_block=first, exclusive=exclusive)

    def load(self, pages: Pages, timeout: float, turn: Turn) -> LoadResult:
        """Start a load. The result is whether every page arrived, and no slot is written after it.

        timeout and turn are as in LoadJob. Cancelling the future also ends a load that waits for the node.
        """
        if missing := {shard.group for shard in self._pools.shards} - pages.slots.keys():
            raise InvalidError(f"SGLang has allocated no slots in pool {GROUPS[min(missing)]}")
        name = str(next(self._load_ids))

        # The starter's thread keeps the cancellation from overtaking the start.
        result = LoadResult(functools.partial(self._starter.submit, self._loader.cancel, turn.key))

        def start(hashes: list[bytes], ids: BlockIDs) -> None:
            self._loads[name] = result
            job = LoadJob(name, pages.first, hashes, ids, timeout, in_memory=False, keeps_prefix=False, turn=turn)
            self._loader.submit(job, pages.ready)

        self._start("load", pages, start, result)
        return result

    def save(
        self,
        job_id: int,
        pages: Pages,
        began_after: int | None,
        retention: Retention | None,
        report: Callable[[Findings], None],
        local: bool,
        revoked: threading.Event | None,
    ) -> Future[bool]:
        """Start a save. All ranks must give it the same ID, which selects the writer of replicated pages.

        If the save starts, report is called on another thread before the result is set. local and revoked are as in
        SaveJob.
        """
        result: Future[bool] = Future()

        def start(hashes: list[bytes], ids: BlockIDs) -> None:
            self._saves[job_id] = result, report
            job = SaveJob(
                job_id, pages.first, hashes, ids, retention, began_after, pages.parent, local=local, revoked=revoked
            )
            self._saver.submit([job], pages.ready)

        self._start("save", pages, start, result)
        return result

    def discard(self, job_id: int, hashes: list[bytes], ready: Any) -> None:
        """Drop blocks in the background, after the saves so far. ready is a TransferReady."""
        self._saves[job_id] = self.track(Future()), lambda _: None
        self._starter.submit(self._saver.submit, [SaveJob(job_id, 0, [], {}, discards=hashes)], ready)

    def _start(
        self, operation: str, pages: Pages, start: Callable[[list[bytes], BlockIDs], None], result: Future[bool]
    ) -> None:
        """Call start on a background thread, once the slot indices have reached the host."""
        self.track(result)

        def run() -> None:
            if not result.set_running_or_notify_cancel():
                return
            try:
                pages.ready.synchronize_indices()
                hashes = unpack_hashes(pages.hashes)
                ids = {
                    group: [0] * (len(hashes) - count) + self._pools.block_ids(group, slots.numpy(), count)
                    for group, (count, slots) in pages.slots.items()
                }
                start(hashes, ids)
            except Exception as e:
                log_failure(operation, e)
                result.set_result(False)

        self._starter.submit(run)

    def _on_loaded(self, load: Load) -> None:
        self._loads.pop(load.job.request).set_result(load.complete)

    def _on_saved(self, job_id: int, failed_mask: int, written_bytes: int) -> None:
        result, report = self._saves.pop(job_id)
        report(self._findings.pop(job_id))
        result.set_result(not failed_mask)

    def track(self, future: Future[T]) -> Future[T]:
        """Make `wait` wait for a future, and return it."""
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        return future

    def wait(self) -> None:
        """Wait until everything that has been started has ended."""
        futures.wait(self._unfinished.copy())

    def close(self) -> None:
        self._loader.cancel_all()
        self.wait()
        self._lookup_threads.shutdown()
        self._starter.shutdown()
        self._loader.close()
        self._saver.close()
        if self._pinner is not None:
            self._pinner.close()


def _copy_slots(transfers: Sequence[Any], keys: list[str]) -> dict[int, tuple[int, torch.Tensor]]:
    """Start copying the slot indices of SGLang's PoolTransfers to the host, for `Pages.slots`.

    Raises:
        InvalidError: A pool's keys are not the last ones of `keys`.
    """
    slots = {}
    for transfer in transfers:
        if transfer.keys != keys[-len(transfer.keys) :]:
            raise InvalidError(f"the pages of pool {transfer.name} do not end where the prefix ends")
        indices = transfer.device_indices.flatten().to("cpu", torch.int64, non_blocking=True, copy=True)
        slots[GROUPS.index(str(transfer.name))] = len(transfer.keys), indices
    return slots


def finished(result: T) -> Future[T]:
    """Return a future that already has its result."""
    future: Future[T] = Future()
    future.set_result(result)
    return future
