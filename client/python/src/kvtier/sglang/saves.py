"""Queues one rank's saves: those that SGLang asks for, and repeated ones of pages that it regards as stored.

SGLang compares the ranks' results in the order of their queues, so all ranks must queue the same saves.
Whether a save is queued therefore depends only on the radix tree, the requests and results that the ranks
have compared. A purge, a change of weights or a failure of the node only changes a save's result.
"""

from __future__ import annotations

import dataclasses
import itertools
import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

from kvtier._integration.logs import log_failure
from kvtier._integration.nans import Findings, log_fault
from kvtier._integration.sessions import low_value_retention, may_store
from kvtier.sglang import keys, metrics, nans
from kvtier.sglang.callers import Chain
from kvtier.sglang.purges import PurgeFence
from kvtier.sglang.transfers import Pages, Transfers, finished
from kvtier.sglang.tree import Path, Span, Transfer, is_tree_node, lock, queue_offload
from kvtier.types import BLOCK_HASH_BYTES, Retention, unpack_hashes

_MAX_FAULTY_KEYS = 1 << 16  # beyond that, the oldest fault is forgotten until a save finds it again


@dataclasses.dataclass(frozen=True)
class Permit:
    """The terms on which a request lets its pages be stored."""

    began_after: int | None  # the purge fence, which may differ between ranks
    retention: Retention | None
    local: bool  # as in SaveJob


@dataclasses.dataclass
class _Save:
    """A save that all ranks have queued. If it could not start on this rank, it has failed and has no hashes."""

    chain: Chain  # its keys end with those of the save
    is_repeated: bool = False  # SGLang has not asked for it
    unlock: Callable[[], None] | None = None  # set if the linker holds its tree node
    revoked: threading.Event | None = None  # as in SaveJob; set if SGLang is evicting its tree node
    hashes: bytes = b""  # of the whole chain
    result: Future[bool] = dataclasses.field(default_factory=lambda: finished(False))
    findings: Findings = dataclasses.field(default_factory=Findings)  # of this rank
    inherited: Findings = dataclasses.field(default_factory=Findings)  # a NaN that an earlier save has found

    def set_findings(self, findings: Findings) -> None:
        self.findings = findings


class Saves:
    """The queue of saves. Used only on the scheduler thread.

    Attributes:
        queued: The number of saves so far.
        settled: How many of those have ended on all ranks.
    """

    def __init__(
        self,
        transfers: Transfers,
        purges: PurgeFence,
        *,
        rank: int,
        checks_nan: bool,
        offers_prefix: bool,
        has_priority: Callable[[Chain], bool],
        record_ready: Callable[[], Any],
        on_saved: Callable[[Chain, bytes], None],
    ) -> None:
        """Create an empty queue.

        Args:
            transfers: Runs the saves.
            purges: Gives each request's fence.
            rank: Rank 0 reports faults for all.
            checks_nan: The ranks exchange their findings after a failed save.
            offers_prefix: Each request saves the full-attention pages that it has found in SGLang's cache again.
            has_priority: Tells whether a chain's request has a priority. All ranks must agree.
            record_ready: Returns SGLang's TransferReady for a save that begins now.
            on_saved: Gets the chain and hashes of each successful save that SGLang has asked for, and of each
                repeated save of a request with a priority.
        """
        self._transfers = transfers
        self._purges = purges
        self._rank = rank
        self._checks_nan = checks_nan
        self._offers_prefix = offers_prefix
        self._has_priority = has_priority
        self._record_ready = record_ready
        self._on_saved = on_saved

        self.queued = 0
        self.settled = 0
        self._job_ids = itertools.count()
        self._running: deque[_Save] = deque()
        self._popped: list[_Save] = []  # until the ranks have compared their results
        self._offered: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  # blocks, by request
        self._faulty_requests: weakref.WeakSet[Any] = weakref.WeakSet()
        self._faulty_keys: dict[str, None] = {}  # blocks in the tree at which a NaN begins, oldest first

    def permit_of(self, chain: Chain) -> Permit | None:
        """Return the terms of a chain's request, or None if it forbids storing."""
        if not may_store(chain.fields):
            return None
        try:
            began_after = self._purges.began_after(chain.request)
        except Exception as e:  # only this rank may have failed, so it must still queue the request's saves
            log_failure("save", e)
            began_after = 0
        return Permit(began_after, low_value_retention(chain.fields), local=self._has_priority(chain))

    def clean_blocks(self, chain_keys: list[str]) -> int:
        """Return how many blocks of a chain precede every NaN that the ranks have found in SGLang's cache."""
        if self._faulty_keys:
            for position, key in enumerate(chain_keys):
                if key in self._faulty_keys:
                    return position
        return len(chain_keys)

    # Queueing.

    def offload(self, chain: Chain, transfers: Sequence[Any]) -> bool:
        """Queue a save that SGLang asks for, after the rest of its prefix. Returns False if its request forbids it."""
        permit = self.permit_of(chain)
        if permit is None:
            return False

        is_faulty = chain.request in self._faulty_requests
        if not is_faulty:
            self._forget_faults(chain.keys[chain.first :])
        if chain.cache is not None:
            self.offer(chain, chain.cache.tree_core.get_parent_node_id(chain.node))
        self._advance(chain.request, len(chain.keys))

        save = _Save(chain)
        self._append(save, [] if is_faulty else transfers, permit)
        return True

    def loaded(self, chain: Chain, kept_blocks: int) -> None:
        """Note that a load has joined the tree. chain.node is the tree node that it continues.

        For the chain's first kept_blocks, SGLang has kept its own pages, and with them any NaN.
        """
        self._forget_faults(chain.keys[kept_blocks:])
        self.offer(chain, chain.node)
        self._advance(chain.request, len(chain.keys))

    def offer(self, origin: Chain, node: Any) -> None:
        """Save a request's path up to a tree node, as far as the request has not done so yet.

        SGLang asks for the save of a tree node only once, and regards the tree node as stored from then on.
        Following SGLang would lose the most valuable prefixes. A system prompt that always hits in SGLang's own
        cache is never read from the kvtier daemon, so the daemon evicts it, and all the later blocks that the
        daemon still has become useless. SGLang may also add a recurrent state or a window to a tree node long
        after its save, as at the end of a shared system prompt.

        So each request saves its prefix again. The daemon skips the pages that it has, so such a save usually
        copies nothing. With `exclusive`, where the daemon should not duplicate SGLang's cache, only a request with
        a priority saves its full-attention pages again. Other requests then save only the window or the state.

        The obvious shortcut is to look the prefix up first and to queue a save only if something is missing. But
        each TP rank could get a different answer, and SGLang pairs the ranks' results by their order in the queue.
        The invariant is that all ranks queue the same saves, so the decision uses only the tree, the request and
        results that the ranks have compared. `_offered` records how far each request has come, so that a prompt
        that is computed in chunks offers each block once.

        Args:
            origin: Gives the request, its session and SGLang's cache.
            node: A tree node on the request's path.
        """
        request = origin.request
        if request is None or request in self._faulty_requests or not is_tree_node(node):
            return
        permit = self.permit_of(origin)
        is_left_to_prefill_engine = request.linker_offload_skip_prefix_len > 0
        if permit is None or is_left_to_prefill_engine:
            return

        path = Path(origin.cache, node)
        first = self._offered.get(request, 0)
        if not path.spans or path.spans[-1].end <= first:
            return
        last = path.spans[-1]
        self._advance(request, last.end)

        # A priority needs the whole chain on the node, including the pages that only this engine holds.
        if self._offers_prefix or permit.local:
            self._repeat(path, last, [path.attention(first, last), *path.resume_pages(last)], permit, origin)
        elif all(map(path.is_saved, path.spans)):  # otherwise the state could follow a NaN that no save has seen
            self._repeat(path, last, path.resume_pages(last), permit, origin)

    def _repeat(self, path: Path, last: Span, transfers: list[Transfer], permit: Permit, origin: Chain) -> None:
        """Queue a save that SGLang has not asked for. All its transfers end with the tree node `last`."""
        if not transfers:
            return
        chain = dataclasses.replace(_chain_of(path, last, transfers), request=origin.request, session=origin.session)
        save = _Save(chain, is_repeated=True, unlock=lock(path.cache, last.node))
        queue_offload(path.cache)
        self._append(save, transfers, permit)

    def save_evicted(self, path: Path, last: Span, permit: Permit, revoked: threading.Event) -> Future[bool]:
        """Queue a save of a tree node that SGLang is evicting, and return its result on this rank.

        Nothing holds its slots. Before SGLang can reuse them, the caller must wait for the result or set revoked.
        """
        transfers = [path.attention(last.start, last), *path.resume_pages(last)]
        save = _Save(_chain_of(path, last, transfers), is_repeated=True, revoked=revoked)
        queue_offload(path.cache)
        self._append(save, transfers, permit)
        return save.result

    def _append(self, save: _Save, transfers: Sequence[Any], permit: Permit) -> None:
        """Queue a save. It fails without a copy if it has no transfers, or if its chain holds a NaN."""
        job_id = next(self._job_ids)
        self._running.append(save)
        self.queued += 1

        chain = save.chain
        follows_fault = self.clean_blocks(chain.keys) < len(chain.keys)
        if follows_fault or not transfers:
            return
        try:
            save.hashes = keys.hash_keys(chain.keys)
            pages = Pages.of(chain, save.hashes, transfers, self._record_ready)
            save.result = self._transfers.save(
                job_id, pages, permit.began_after, permit.retention, save.set_findings, permit.local, save.revoked
            )
        except Exception as e:
            log_failure("save", e)

    def _advance(self, request: Any, blocks: int) -> None:
        if request is not None:
            self._offered[request] = max(self._offered.get(request, 0), blocks)

    def _forget_faults(self, new_keys: list[str]) -> None:
        """Give the blocks of a first save or a load another chance, because their pages may be new."""
        if self._faulty_keys:
            for key in new_keys:
                self._faulty_keys.pop(key, None)

    # Results.

    def count_completed(self) -> int:
        """Return how many of the oldest saves have ended on this rank."""
        return sum(1 for _ in itertools.takewhile(lambda save: save.result.done(), self._running))

    def pop(self) -> bool:
        """Return the oldest save's result. SGLang asks once all ranks have completed it."""
        save = self._running.popleft()
        self._popped.append(save)
        save.findings |= save.inherited
        if save.findings.faulty:
            self._pass_on_fault(save)
            return False

        # SGLang keeps no record of a repeated save, and one fails routinely while another request is writing
        # the same prefix. Real failures have been logged.
        if save.is_repeated:
            # The request may hit in SGLang's cache and add no page, so that no other save would pass on its priority.
            if self._has_priority(save.chain):
                self._on_saved(save.chain, save.hashes)
            return True
        if save.result.result():
            self._on_saved(save.chain, save.hashes)
        return save.result.result()

    def _pass_on_fault(self, save: _Save) -> None:
        """Make the queued saves of the same chain fail from a save's NaN on, although their pages may be finite."""
        position = save.chain.first + save.findings.first_fault
        prefix = save.hashes[: (position + 1) * BLOCK_HASH_BYTES]
        for later in self._running:
            if later.hashes.startswith(prefix):
                row = max(position - later.chain.first, 0)
                later.inherited |= Findings(faulty=1 << row)

    def settle(self, cache: Any, successes: Sequence[bool]) -> None:
        """End the popped saves, and discard what they have stored after a NaN on any rank.

        successes is equal on all ranks, and a NaN fails its save. So only failures cost a collective.
        """
        popped, self._popped = self._popped, []
        for save, succeeded in zip(popped, successes, strict=False):
            self.settled += 1
            if save.unlock is not None:
                save.unlock()
            if self._checks_nan and not succeeded:
                findings = nans.combine(cache, save.findings, len(save.chain.keys) - save.chain.first)
                if findings.faulty:
                    self._on_fault(save, findings)

    def _on_fault(self, save: _Save, findings: Findings) -> None:
        """End the saves of the request and of the chain, and drop what the save has written from the NaN on."""
        job_id = next(self._job_ids)
        chain = save.chain
        row = findings.first_fault

        if chain.request is not None:
            self._faulty_requests.add(chain.request)
        self._faulty_keys[chain.keys[chain.first + row]] = None
        if len(self._faulty_keys) > _MAX_FAULTY_KEYS:
            del self._faulty_keys[next(iter(self._faulty_keys))]

        try:
            if self._rank == 0:
                log_fault(getattr(chain.request, "rid", "(unknown)"), chain.first + row)
                metrics.count_nan_blocks(findings.count_from(row))

            # A block goes even if this save has only added one rank's state or window to it. A healthy engine
            # would otherwise add those of the other ranks, and complete a hit that is partly wrong.
            written = dataclasses.replace(findings, new=findings.written)
            discards = written.discards_from(row, unpack_hashes(save.hashes)[chain.first :])
            if discards:
                self._transfers.discard(job_id, discards, self._record_ready())
        except Exception as e:
            log_failure("discarding the blocks after a NaN", e)

    def reset(self) -> None:
        """Forget the saves, which must all have ended, and the tree. SGLang is about to empty it."""
        for save in self._running:
            if save.unlock is not None:
                save.unlock()
        self._running.clear()
        self.settled = self.queued
        self._offered.clear()
        self._faulty_keys.clear()


def _chain_of(path: Path, last: Span, transfers: list[Transfer]) -> Chain:
    """Return the chain of transfers that all end with one tree node. A window may begin before that node."""
    first = last.end - max(len(transfer.keys) for transfer in transfers)
    return Chain(path.keys[: last.end], first)
