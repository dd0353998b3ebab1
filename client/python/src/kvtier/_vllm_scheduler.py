"""The scheduler's side of the vLLM connector: decides what is loaded and what is saved. It copies nothing."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from kvtier._conversations import Conversations, Talk, Wish
from kvtier._threads import pool
from kvtier._vllm_names import Marks, marked
from kvtier.client import Client
from kvtier.errors import ExpiredError, InvalidError, KvtierError
from kvtier.lease import Lease
from kvtier.words import Layout, Namespace, Reason, Retention

if TYPE_CHECKING:
    from kvtier._vllm_events import Announcer

log = logging.getLogger("kvtier")

_DECIDERS = 4  # fetches from disk that are waited for at once
_ANSWER_SECONDS = 0.25  # for what a node answers at the end of its time to arrive
_REST_SECONDS = 1.0  # for which a node that did not answer in time is asked nothing: vLLM waits for each answer
_MOST_WRONG = 64
_TELL_SECONDS = 30.0  # longer than a commit may take: an idle engine does not step for ever
_MOST_LOADS = 3  # of one request: preempted again and again, or on pages that cannot be read, it computes


@dataclass
class LoadJob:
    """Blocks of a request that every worker fills."""

    request: str
    token: bytes
    first: int  # position of the first block
    blocks: tuple[list[int], ...]  # block ids, a list a group; 0: none is needed there


@dataclass
class SaveJob:
    """Full blocks of a request that every worker stores."""

    names: list[bytes]
    first: int
    blocks: tuple[list[int], ...]
    number: int = 0  # by which the workers tell how it ended; 0: they need not
    retention: Retention | None = None


# How saves ended: of each number on how many workers, and the set of the blocks that all of these have stored.
Ended = dict[int, tuple[int, int]]


def merge(one: Ended, other: Ended) -> Ended:
    """What two workers, or two steps, tell together."""
    out = dict(one)
    for number, (workers, stored) in other.items():
        had = out.get(number)
        out[number] = (workers, stored) if had is None else (had[0] + workers, had[1] & stored)
    return out


def given(output: Any, loads: list[LoadJob]) -> set[int]:
    """The blocks that requests were given for a step. Only these are written to anew: what is full stays as it is while
    a request has it."""
    groups = [group for new in output.scheduled_new_reqs for group in new.block_ids]
    groups += [group for more in output.scheduled_cached_reqs.new_block_ids if more is not None for group in more]
    groups += [group for load in loads for group in load.blocks]
    return {block for group in groups for block in group if block}


@dataclass
class _Decision:
    """What a fetch granted, or will: held until the workers have loaded it or the request is over."""

    first: int
    lease: Lease | None = None
    future: Future[Lease] | None = None
    until: float = 0.0  # when the future is not waited for any more
    loading: bool = False


@dataclass
class _Tracked:
    """A request, and the ids of its blocks as the scheduler last told them."""

    request: Any
    mark: bytes | None  # in the names of its blocks; None: it is neither loaded nor saved
    blocks: list[list[int]] = field(default_factory=list)
    saved: int = 0  # leading blocks that need no saving any more
    loads: int = 0
    loaded: bool = False  # it has loaded, or does, and no step has computed with that yet
    wish: Wish | None = None
    talk: Talk | None = None
    saves: deque[_Saving] = field(default_factory=deque)  # told to the workers, oldest first
    lost: bool = False  # what its blocks hold is not known: nothing of it is saved until it begins anew
    over: bool = False


@dataclass
class _Saving:
    """A save that the workers tell the end of."""

    tracked: _Tracked
    job: SaveJob
    workers: int  # that have not told yet
    stored: int = -1  # the set of the blocks that all who told have stored


class Scheduler:
    """Its methods are called by vLLM's scheduler, one at a time, and must not wait for the disk."""

    def __init__(
        self,
        client: Client,
        layout: Layout,
        salt: bytes,
        groups: int,
        fetch_timeout: float,
        workers: int = 1,
        marks: Marks | None = None,
    ) -> None:
        self._client, self._layout, self._salt = client, layout, salt
        self._groups, self._block, self._fetch_timeout = groups, layout.block_tokens, fetch_timeout
        self._registered: Namespace | None = None
        self._asks_again = 0.0  # when the node may be asked
        self._requests: dict[str, _Tracked] = {}
        self._decisions: dict[str, _Decision] = {}
        self._loads: list[LoadJob] = []
        self._allocated: set[int] = set()  # blocks given to requests since the last step
        self._marks = marks or Marks()
        self._threads = pool(_DECIDERS, "kvtier-fetch")
        self._workers = workers
        self._saving: dict[int, _Saving] = {}
        self._numbers, self._asked = 0, 0.0
        self.announcer: Announcer | None = None  # with KV events
        self._conversations = Conversations(client, self.namespace)
        self._wrong: set[str] = set()  # what requests said of sessions that is no such thing, logged once
        self.loaded_blocks = self.failed_fetches = 0

    def namespace(self) -> Namespace:
        if self._registered is None:
            self._registered = self._client.register(self._layout, self._salt)
        return self._registered

    def _track(self, request: Any) -> _Tracked:
        tracked = self._requests.get(request.request_id)
        if tracked is None:
            tracked = self._requests[request.request_id] = _Tracked(request, self._marks.of(request))
            if tracked.mark is not None:
                self._begin(tracked)
        return tracked

    # Sessions.

    def seen(self, request: Any) -> None:
        """A request has come; it may wait a while before it is scheduled."""
        self._track(request)

    def _begin(self, tracked: _Tracked) -> None:
        """Opens the session that the request names, by another thread."""
        request = tracked.request
        try:
            tracked.wish = Wish.of((getattr(request, "kv_transfer_params", None) or {}).get("kvtier"))
        except InvalidError as e:
            if str(e) not in self._wrong and len(self._wrong) < _MOST_WRONG:
                self._wrong.add(str(e))
                log.warning("request %s is served without a session: %s", request.request_id, e)
            return
        if tracked.wish is not None:
            full = min(request.num_tokens // self._block, len(request.block_hashes))
            tracked.talk = self._conversations.begin(tracked.wish, self._names(tracked, 0, full))

    @staticmethod
    def _names(tracked: _Tracked, first: int, end: int) -> list[bytes]:
        return marked(tracked.request.block_hashes[first:end], tracked.mark or b"")

    def reset(self) -> bool:
        """The weights change: what was stored before is not found any more, also not by requests under way. False: a
        request has some of it."""
        self._marks.renew()
        for tracked in self._requests.values():
            tracked.mark = None if tracked.loaded else self._marks.of(tracked.request)
            tracked.saved, tracked.lost = 0, True
        for name in [name for name, decision in self._decisions.items() if not decision.loading]:
            self._forget(name)
        for saving in self._saving.values():
            saving.stored = 0  # as far as events go
        if self.announcer is not None:
            self.announcer.clear()
        return not any(tracked.loaded for tracked in self._requests.values())

    def ended(self, ended: Ended) -> None:
        """The workers tell how saves ended."""
        for number, (workers, stored) in ended.items():
            saving = self._saving.get(number)
            if saving is None:
                continue
            saving.workers -= workers
            saving.stored &= stored
            if saving.workers <= 0:
                del self._saving[number]
                self._settle(saving.tracked)

    def _settle(self, tracked: _Tracked) -> None:
        """Appends what is saved, in order. A block that found no room is named too: it is a miss of the session, which
        its next request fills."""
        while tracked.saves and tracked.saves[0].workers <= 0:
            saving = tracked.saves.popleft()
            job = saving.job
            if tracked.talk is not None:
                tracked.talk.saved(job.first, job.names)
            if self.announcer is not None:
                self.announcer.stored(tracked.request, job.first, job.names, saving.stored)
        if tracked.over and not tracked.saves and tracked.talk is not None:
            tracked.talk.end()

    def pending(self) -> bool:
        """Workers have not told yet how saves ended, and are about to; or there are events for a step to take."""
        if self.announcer is not None and self.announcer.pending():
            return True
        return bool(self._saving) and time.monotonic() < self._asked + _TELL_SECONDS

    # Loading.

    def matched(self, request: Any, computed: int) -> int | None:
        """Tokens that can be loaded beyond computed; None: not known yet."""
        tracked, first = self._track(request), computed // self._block
        decision = self._decisions.get(request.request_id)
        if decision is not None and (decision.first != first or decision.loading):
            self._forget(request.request_id)
            decision = None
        if tracked.mark is None or tracked.loads >= _MOST_LOADS:
            return 0
        if decision is None:
            end = min((request.num_tokens - 1) // self._block, first + self._layout.call_blocks)
            names = self._names(tracked, first, end)
            if not names:
                return 0
            decision = self._decide(tracked, names, first)
        lease = self._settled(decision)
        if lease is None:
            return None if decision.future is not None else 0
        return lease.usable_blocks * self._block

    def _decide(self, tracked: _Tracked, names: list[bytes], first: int) -> _Decision:
        """Fetches what is in memory now; what is on disk, or at another node, is fetched by another thread."""
        decision = self._decisions[tracked.request.request_id] = _Decision(first)
        if time.monotonic() < self._asks_again:
            return decision
        try:
            if self._in_memory(tracked, names, decision):
                return decision
        except KvtierError as e:
            if isinstance(e, ExpiredError):
                self._asks_again = time.monotonic() + _REST_SECONDS
            self._failed(e)
            return decision
        decision.until = time.monotonic() + self._fetch_timeout
        decision.future = self._threads.submit(self._fetch, names, first, decision.until)
        return decision

    def _in_memory(self, tracked: _Tracked, names: list[bytes], decision: _Decision) -> bool:
        """Leases what is there now. False: there is more, or it is not known yet. vLLM waits for no answer longer than
        for a node that is silent."""
        ns, first, patience = self._registered, decision.first, self._client.times.stall
        if ns is None:  # is registered by the thread that fetches
            return False
        lease = self._client.fetch(ns, names, first=first, for_group=True, call_timeout=patience)
        short = next((s.reason for s in lease.misses if s.block == lease.usable_blocks), None)
        later = short is Reason.TIMEOUT
        try:
            if short is not None and not later:  # other nodes are not asked about what has to be there now
                chain = (self._names(tracked, 0, first) + names)[: self._layout.call_blocks]
                there = self._client.lookup(ns, chain, call_timeout=patience).usable_blocks
                later = there > first + lease.usable_blocks
        finally:
            if later:
                self._drop(lease)
            else:
                decision.lease = lease
        return not later

    def _fetch(self, names: list[bytes], first: int, until: float) -> Lease:
        """Has the node bring up what is not in memory. The wait for a thread counts."""
        left = until - time.monotonic()
        if left <= 0:
            raise ExpiredError("fetch: others from disk took all the time")
        return self._client.fetch(self.namespace(), names, first=first, for_group=True, timeout=left)

    def _settled(self, decision: _Decision) -> Lease | None:
        future = decision.future
        if future is not None and future.done():
            decision.future = None
            try:
                decision.lease = future.result()
            except KvtierError as e:
                self._failed(e)
        elif future is not None and time.monotonic() > decision.until + _ANSWER_SECONDS:
            decision.future = None
            self._abandon(future)
            self._failed(ExpiredError("it is not there in time"))
        return decision.lease

    def _failed(self, e: KvtierError) -> None:
        self.failed_fetches += 1
        log.debug("fetch: %s", e)

    def _drop(self, lease: Lease) -> None:
        """Ends a lease and its decision, neither of which waits for the node."""
        try:
            if lease.adopt_token:
                self._client.drop_decision(lease.adopt_token)
        except KvtierError:
            pass  # it ended with the attachment
        lease.release(wait=False)

    def _forget(self, request: str) -> None:
        decision = self._decisions.pop(request, None)
        if decision is None:
            return
        if decision.future is not None:
            self._abandon(decision.future)
        if decision.lease is not None:
            self._drop(decision.lease)

    def _abandon(self, future: Future[Lease]) -> None:
        if not future.cancel():
            future.add_done_callback(self._drop_late)

    def _drop_late(self, future: Future[Lease]) -> None:
        if future.exception() is None:
            self._drop(future.result())

    def allocated(self, request: Any, blocks: Any, external_tokens: int) -> None:
        """The blocks to load into are known, or the request goes on without a load, or with one of another connector,
        which writes to its blocks before a step names them."""
        self._allocated.update(block for group in blocks.get_block_ids() for block in group if block)
        decision = self._decisions.get(request.request_id)
        if external_tokens <= 0 or decision is None or decision.lease is None:
            if decision is not None and not decision.loading:
                self._forget(request.request_id)
            return
        first, count = decision.first, external_tokens // self._block
        tracked = self._track(request)
        tracked.loads, tracked.loaded = tracked.loads + 1, True
        decision.loading = True
        tracked.saved = max(tracked.saved, first + count)
        ids = tuple(list(group[first : first + count]) for group in blocks.get_block_ids())
        self._loads.append(LoadJob(request.request_id, decision.lease.adopt_token, first, ids))
        if tracked.talk is not None:
            tracked.talk.saved(0, self._names(tracked, 0, first + count))
        if self.announcer is not None:
            self.announcer.stored(request, first, self._names(tracked, first, first + count), -1)
        self.loaded_blocks += count

    def loaded(self, requests: set[str]) -> None:
        """Every worker is done with the loads of these requests."""
        for request in requests:
            self._forget(request)

    # Saving.

    def jobs(self, output: Any) -> tuple[list[LoadJob], list[SaveJob]]:
        """What the workers do in this step."""
        saves: list[SaveJob] = []
        try:
            self._saves(output, saves)
        except Exception:  # a step of vLLM that is told in part only: another block's bytes must not be saved
            log.exception("save")
            for tracked in self._requests.values():
                tracked.lost = True
        loads, self._loads = self._loads, []
        return loads, saves

    def written(self, output: Any, loads: list[LoadJob]) -> set[int] | None:
        """The blocks that anything may write to from this step on. None: not known, any."""
        allocated, self._allocated = self._allocated, set()
        try:
            return allocated | given(output, loads)
        except Exception:  # the loads go on: requests wait for them
            log.exception("blocks of a step")
            return None

    def _saves(self, output: Any, saves: list[SaveJob]) -> None:
        for new in output.scheduled_new_reqs:
            tracked = self._requests.get(new.req_id)
            if tracked is not None:
                self._begins(tracked, new.block_ids)
                tracked.saved = min(tracked.saved, new.num_computed_tokens // self._block)  # pages were missing
                self._save(tracked, new.num_computed_tokens + output.num_scheduled_tokens[new.req_id], saves)
        cached = output.scheduled_cached_reqs
        for i, request in enumerate(cached.req_ids):
            tracked = self._requests.get(request)
            if tracked is None:
                continue
            more = cached.new_block_ids[i]
            if request in cached.resumed_req_ids:
                self._begins(tracked, more or ((),) * self._groups)
            elif tracked.lost:
                continue
            elif more is not None:
                for have, added in zip(tracked.blocks, more, strict=True):
                    have.extend(added)
            self._save(tracked, cached.num_computed_tokens[i] + output.num_scheduled_tokens[request], saves)

    @staticmethod
    def _begins(tracked: _Tracked, blocks: Sequence[Sequence[int]]) -> None:
        """A request is scheduled first, or again after it has lost its blocks."""
        tracked.blocks, tracked.lost, tracked.loaded = [list(group) for group in blocks], False, False

    def _save(self, tracked: _Tracked, computed: int, into: list[SaveJob]) -> None:
        """Asks for the blocks that this step fills. Tokens that vLLM may still reject have no hash yet."""
        hashes = tracked.request.block_hashes
        full = min(computed // self._block, len(hashes), *(len(group) for group in tracked.blocks))
        first = tracked.saved
        if full <= first or tracked.mark is None:
            return
        job = SaveJob(self._names(tracked, first, full), first, tuple(group[first:full] for group in tracked.blocks))
        if tracked.wish is not None:
            job.retention = tracked.wish.retention
        if tracked.talk is not None or self.announcer is not None:
            self._numbers, self._asked = self._numbers + 1, time.monotonic()
            job.number = self._numbers
            saving = self._saving[job.number] = _Saving(tracked, job, self._workers)
            tracked.saves.append(saving)
        into.append(job)
        tracked.saved = full

    def finished(self, request: Any) -> None:
        """The request is over. A load under way keeps its pages until the workers are done with it."""
        tracked = self._requests.pop(request.request_id, None)
        if tracked is not None:
            tracked.over = True
            self._settle(tracked)
        decision = self._decisions.get(request.request_id)
        if decision is not None and not decision.loading:
            self._forget(request.request_id)

    def close(self) -> None:
        for request in list(self._decisions):
            self._forget(request)
        if self.announcer is not None:
            self.announcer.close()
        self._conversations.close()
        self._threads.shutdown()
        self._client.close()
