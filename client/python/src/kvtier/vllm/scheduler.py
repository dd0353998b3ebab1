"""The scheduler side of the vLLM connector. It decides what to load and save, but copies nothing."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from kvtier._integration.sessions import SessionParams, SessionRequest, SessionTracker
from kvtier._util.threads import start_pool
from kvtier.client import Client
from kvtier.errors import ExpiredError, InvalidError, KvtierError
from kvtier.lease import Lease
from kvtier.types import Layout, Namespace, Reason, Retention
from kvtier.vllm.salts import HashSalts, salted_hashes

if TYPE_CHECKING:
    from kvtier.vllm.events import Announcer

log = logging.getLogger("kvtier")

_FETCH_THREADS = 4  # concurrent fetches from disk or peers
_RESPONSE_GRACE = 0.25  # seconds for a response sent at the deadline to arrive
_COOLDOWN = 1.0  # seconds without fetches after a timeout, because each one blocks vLLM
_MAX_LOGGED = 64
_SAVE_RESULT_TIMEOUT = 30.0  # longer than any commit; stops an idle engine from stepping forever
_MAX_LOADS = 3  # per request; after repeated preemptions or failed loads it is recomputed


@dataclass
class LoadJob:
    """Blocks that every worker must load for a request."""

    request: str
    token: bytes
    first: int  # position of the first block
    blocks: tuple[list[int], ...]  # block IDs per group; 0 means not needed


@dataclass
class SaveJob:
    """Full blocks that every worker must store."""

    hashes: list[bytes]
    first: int
    blocks: tuple[list[int], ...]
    id: int = 0  # workers report the result under this ID, unless it is 0
    retention: Retention | None = None


# Maps a save ID to (number of workers that finished, mask of blocks stored by all of them).
SaveResults = dict[int, tuple[int, int]]


def merge_results(one: SaveResults, other: SaveResults) -> SaveResults:
    """Combine the results of two workers or two steps."""
    out = dict(one)
    for save_id, (workers, stored) in other.items():
        previous = out.get(save_id)
        out[save_id] = (workers, stored) if previous is None else (previous[0] + workers, previous[1] & stored)
    return out


def _assigned_blocks(output: Any, loads: list[LoadJob]) -> set[int]:
    """Return the blocks newly assigned in a step. Full blocks are never rewritten while a request
    has them.
    """
    groups = [group for new in output.scheduled_new_reqs for group in new.block_ids]
    groups += [
        group for new_ids in output.scheduled_cached_reqs.new_block_ids if new_ids is not None for group in new_ids
    ]
    groups += [group for load in loads for group in load.blocks]
    return {block for group in groups for block in group if block}


@dataclass
class _GroupFetch:
    """A pending or completed group fetch, held until the workers have loaded it or the request ends."""

    first: int
    lease: Lease | None = None
    future: Future[Lease] | None = None
    deadline: float = 0.0  # when the future is abandoned
    loading: bool = False


@dataclass
class _TrackedRequest:
    """A request and its block IDs as last reported by vLLM."""

    request: Any
    salt: bytes | None  # for its block hashes; None bypasses the cache
    blocks: list[list[int]] = field(default_factory=list)
    saved: int = 0  # leading blocks that are already saved or loaded
    loads: int = 0
    loaded: bool = False  # a load has started and no step has used it yet
    params: SessionParams | None = None
    session_request: SessionRequest | None = None
    saves: deque[_PendingSave] = field(default_factory=deque)  # sent to the workers, oldest first
    blocks_unknown: bool = False  # blocks cannot be trusted; save nothing until it is rescheduled
    finished: bool = False


@dataclass
class _PendingSave:
    """A save whose result the workers will report."""

    tracked: _TrackedRequest
    job: SaveJob
    workers: int  # workers that have not reported yet
    stored: int = -1  # mask of blocks stored by all workers that have reported


class Scheduler:
    """Called serially by vLLM's scheduler. No method may wait for a disk."""

    def __init__(
        self,
        client: Client,
        layout: Layout,
        salt: bytes,
        groups: int,
        fetch_timeout: float,
        workers: int = 1,
        salts: HashSalts | None = None,
    ) -> None:
        self._client = client
        self._layout = layout
        self._salt = salt
        self._groups = groups
        self._block = layout.block_tokens
        self._fetch_timeout = fetch_timeout
        self._registered: Namespace | None = None
        self._cooldown_until = 0.0
        self._requests: dict[str, _TrackedRequest] = {}
        self._fetches: dict[str, _GroupFetch] = {}
        self._loads: list[LoadJob] = []
        self._allocated: set[int] = set()  # blocks assigned since the last step
        self._salts = salts or HashSalts()
        self._threads = start_pool(_FETCH_THREADS, "kvtier-fetch")
        self._workers = workers
        self._saving: dict[int, _PendingSave] = {}
        self._last_save_id = 0
        self._last_save_at = 0.0
        self.announcer: Announcer | None = None  # set if KV events are enabled
        self._tracker = SessionTracker(client, self.namespace)
        self._logged_errors: set[str] = set()  # invalid session parameters are logged once
        self.loaded_blocks = self.failed_fetches = 0

    def namespace(self) -> Namespace:
        if self._registered is None:
            self._registered = self._client.register(self._layout, self._salt)
        return self._registered

    def _track(self, request: Any) -> _TrackedRequest:
        tracked = self._requests.get(request.request_id)
        if tracked is None:
            tracked = self._requests[request.request_id] = _TrackedRequest(request, self._salts.for_request(request))
            if tracked.salt is not None:
                self._begin_session(tracked)
        return tracked

    # Sessions.

    def on_new_request(self, request: Any) -> None:
        """Start tracking a request, so that prefetching overlaps with its time in the queue."""
        self._track(request)

    def _begin_session(self, tracked: _TrackedRequest) -> None:
        """Open the request's session, if any, in the background."""
        request = tracked.request
        try:
            tracked.params = SessionParams.parse((getattr(request, "kv_transfer_params", None) or {}).get("kvtier"))
        except InvalidError as e:
            if str(e) not in self._logged_errors and len(self._logged_errors) < _MAX_LOGGED:
                self._logged_errors.add(str(e))
                log.warning("request %s is served without a session: %s", request.request_id, e)
            return

        if tracked.params is not None:
            full = min(request.num_tokens // self._block, len(request.block_hashes))
            tracked.session_request = self._tracker.begin(tracked.params, self._hashes(tracked, 0, full))

    @staticmethod
    def _hashes(tracked: _TrackedRequest, first: int, end: int) -> list[bytes]:
        return salted_hashes(tracked.request.block_hashes[first:end], tracked.salt or b"")

    def reset(self) -> bool:
        """Hide all stored blocks after a weight update. Returns False if a request has loaded some."""
        self._salts.reset()
        for tracked in self._requests.values():
            tracked.salt = None if tracked.loaded else self._salts.for_request(tracked.request)
            tracked.saved = 0
            tracked.blocks_unknown = True

        for request_id in [request_id for request_id, fetch in self._fetches.items() if not fetch.loading]:
            self._end_fetch(request_id)
        for save in self._saving.values():
            save.stored = 0  # do not announce blocks of the old weights

        if self.announcer is not None:
            self.announcer.clear()
        return not any(tracked.loaded for tracked in self._requests.values())

    def on_save_results(self, results: SaveResults) -> None:
        """Apply the save results reported by the workers."""
        for save_id, (workers, stored) in results.items():
            save = self._saving.get(save_id)
            if save is None:
                continue
            save.workers -= workers
            save.stored &= stored
            if save.workers <= 0:
                del self._saving[save_id]
                self._publish_saves(save.tracked)

    def _publish_saves(self, tracked: _TrackedRequest) -> None:
        """Append finished saves to the session and announce them, in order.

        Blocks that were not stored are appended too. The session's next request fills them in.
        """
        while tracked.saves and tracked.saves[0].workers <= 0:
            save = tracked.saves.popleft()
            job = save.job
            if tracked.session_request is not None:
                tracked.session_request.saved(job.first, job.hashes)
            if self.announcer is not None:
                self.announcer.stored(tracked.request, job.first, job.hashes, save.stored)
        if tracked.finished and not tracked.saves and tracked.session_request is not None:
            tracked.session_request.end()

    def pending(self) -> bool:
        """Return whether an idle engine should step to collect save results or events."""
        if self.announcer is not None and self.announcer.pending():
            return True
        return bool(self._saving) and time.monotonic() < self._last_save_at + _SAVE_RESULT_TIMEOUT

    # Loading.

    def match_tokens(self, request: Any, computed: int) -> int | None:
        """Return how many tokens beyond computed can be loaded, or None while the fetch is pending."""
        tracked = self._track(request)
        first = computed // self._block
        fetch = self._fetches.get(request.request_id)
        if fetch is not None and (fetch.first != first or fetch.loading):
            self._end_fetch(request.request_id)
            fetch = None

        if tracked.salt is None or tracked.loads >= _MAX_LOADS:
            return 0
        if fetch is None:
            # vLLM must compute at least the last token itself.
            end = min((request.num_tokens - 1) // self._block, first + self._layout.max_call_blocks)
            hashes = self._hashes(tracked, first, end)
            if not hashes:
                return 0
            fetch = self._start_fetch(tracked, hashes, first)

        lease = self._poll_fetch(fetch)
        if lease is None:
            return None if fetch.future is not None else 0
        return lease.usable_blocks * self._block

    def _start_fetch(self, tracked: _TrackedRequest, hashes: list[bytes], first: int) -> _GroupFetch:
        """Fetch resident blocks inline, or start a background fetch if more are on disk or on a peer."""
        fetch = self._fetches[tracked.request.request_id] = _GroupFetch(first)
        if time.monotonic() < self._cooldown_until:
            return fetch

        try:
            if self._fetch_resident(tracked, hashes, fetch):
                return fetch
        except KvtierError as e:
            if isinstance(e, ExpiredError):
                self._cooldown_until = time.monotonic() + _COOLDOWN
            self._record_failure(e)
            return fetch

        fetch.deadline = time.monotonic() + self._fetch_timeout
        fetch.future = self._threads.submit(self._fetch, hashes, first, fetch.deadline)
        return fetch

    def _fetch_resident(self, tracked: _TrackedRequest, hashes: list[bytes], fetch: _GroupFetch) -> bool:
        """Try to complete the fetch from RAM, within the stall timeout. Returns False if a load is
        needed.
        """
        ns = self._registered
        first = fetch.first
        timeout = self._client.timeouts.stall
        if ns is None:  # the background fetch registers the namespace
            return False

        lease = self._client.fetch(ns, hashes, first=first, for_group=True, call_timeout=timeout)
        miss = next((s.reason for s in lease.misses if s.block == lease.usable_blocks), None)
        needs_load = miss is Reason.TIMEOUT
        try:
            # A resident-only fetch ignores peers, but a lookup includes them.
            if miss is not None and not needs_load:
                chain = (self._hashes(tracked, 0, first) + hashes)[: self._layout.max_call_blocks]
                cached = self._client.lookup(ns, chain, call_timeout=timeout).usable_blocks
                needs_load = cached > first + lease.usable_blocks
        finally:
            if needs_load:
                self._release(lease)
            else:
                fetch.lease = lease
        return not needs_load

    def _fetch(self, hashes: list[bytes], first: int, deadline: float) -> Lease:
        """Fetch from any tier. Time spent queued for a thread counts against the deadline."""
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            raise ExpiredError("fetch: timed out waiting for a fetch thread")
        return self._client.fetch(self.namespace(), hashes, first=first, for_group=True, timeout=remaining)

    def _poll_fetch(self, fetch: _GroupFetch) -> Lease | None:
        future = fetch.future
        if future is not None and future.done():
            fetch.future = None
            try:
                fetch.lease = future.result()
            except KvtierError as e:
                self._record_failure(e)
        elif future is not None and time.monotonic() > fetch.deadline + _RESPONSE_GRACE:
            fetch.future = None
            self._abandon(future)
            self._record_failure(ExpiredError("no response before the deadline"))
        return fetch.lease

    def _record_failure(self, e: KvtierError) -> None:
        self.failed_fetches += 1
        log.debug("fetch: %s", e)

    def _release(self, lease: Lease) -> None:
        """Release a lease and its group fetch without waiting for the node."""
        try:
            if lease.adopt_token:
                self._client.drop_decision(lease.adopt_token)
        except KvtierError:
            pass  # it ended with the attachment
        lease.release(wait=False)

    def _end_fetch(self, request: str) -> None:
        fetch = self._fetches.pop(request, None)
        if fetch is None:
            return
        if fetch.future is not None:
            self._abandon(fetch.future)
        if fetch.lease is not None:
            self._release(fetch.lease)

    def _abandon(self, future: Future[Lease]) -> None:
        if not future.cancel():
            future.add_done_callback(self._release_late)

    def _release_late(self, future: Future[Lease]) -> None:
        if future.exception() is None:
            self._release(future.result())

    def on_allocated(self, request: Any, blocks: Any, external_tokens: int) -> None:
        """Record a request's new blocks and queue its load, if it has one from this connector."""
        # Another connector may load into these blocks before any step lists them.
        self._allocated.update(block for group in blocks.get_block_ids() for block in group if block)
        fetch = self._fetches.get(request.request_id)
        if external_tokens <= 0 or fetch is None or fetch.lease is None:
            if fetch is not None and not fetch.loading:
                self._end_fetch(request.request_id)
            return

        first = fetch.first
        count = external_tokens // self._block
        tracked = self._track(request)
        tracked.loads = tracked.loads + 1
        tracked.loaded = True
        fetch.loading = True
        tracked.saved = max(tracked.saved, first + count)
        ids = tuple(list(group[first : first + count]) for group in blocks.get_block_ids())
        self._loads.append(LoadJob(request.request_id, fetch.lease.adopt_token, first, ids))
        if tracked.session_request is not None:
            tracked.session_request.saved(0, self._hashes(tracked, 0, first + count))
        if self.announcer is not None:
            self.announcer.stored(request, first, self._hashes(tracked, first, first + count), -1)
        self.loaded_blocks += count

    def on_loads_finished(self, requests: set[str]) -> None:
        """Release the fetches of requests that all workers have finished loading."""
        for request in requests:
            self._end_fetch(request)

    # Saving.

    def build_jobs(self, output: Any) -> tuple[list[LoadJob], list[SaveJob]]:
        """Return the loads and saves for this step."""
        saves: list[SaveJob] = []
        try:
            self._collect_saves(output, saves)
        except Exception:  # block tables may be half updated; never save one block's bytes as another's
            log.exception("save")
            for tracked in self._requests.values():
                tracked.blocks_unknown = True
        loads = self._loads
        self._loads = []
        return loads, saves

    def written(self, output: Any, loads: list[LoadJob]) -> set[int] | None:
        """Return the blocks that may be overwritten from this step on, or None if unknown."""
        allocated = self._allocated
        self._allocated = set()
        try:
            return allocated | _assigned_blocks(output, loads)
        except Exception:  # loads must still be sent, because requests wait for them
            log.exception("cannot determine the blocks written by this step")
            return None

    def _collect_saves(self, output: Any, saves: list[SaveJob]) -> None:
        for new in output.scheduled_new_reqs:
            tracked = self._requests.get(new.req_id)
            if tracked is not None:
                self._set_blocks(tracked, new.block_ids)
                # Save again whatever failed to load.
                tracked.saved = min(tracked.saved, new.num_computed_tokens // self._block)
                self._add_save(tracked, new.num_computed_tokens + output.num_scheduled_tokens[new.req_id], saves)

        cached = output.scheduled_cached_reqs
        for i, request in enumerate(cached.req_ids):
            tracked = self._requests.get(request)
            if tracked is None:
                continue

            new_ids = cached.new_block_ids[i]
            if request in cached.resumed_req_ids:
                self._set_blocks(tracked, new_ids or ((),) * self._groups)
            elif tracked.blocks_unknown:
                continue
            elif new_ids is not None:
                for known, added in zip(tracked.blocks, new_ids, strict=True):
                    known.extend(added)
            self._add_save(tracked, cached.num_computed_tokens[i] + output.num_scheduled_tokens[request], saves)

    @staticmethod
    def _set_blocks(tracked: _TrackedRequest, blocks: Sequence[Sequence[int]]) -> None:
        """Reset the block table of a request that is new or resumed after preemption."""
        tracked.blocks = [list(group) for group in blocks]
        tracked.blocks_unknown = False
        tracked.loaded = False

    def _add_save(self, tracked: _TrackedRequest, computed: int, into: list[SaveJob]) -> None:
        """Queue the blocks that this step completes. Unverified speculative tokens have no hash yet."""
        hashes = tracked.request.block_hashes
        full = min(computed // self._block, len(hashes), *(len(group) for group in tracked.blocks))
        first = tracked.saved
        if full <= first or tracked.salt is None:
            return

        job = SaveJob(self._hashes(tracked, first, full), first, tuple(group[first:full] for group in tracked.blocks))
        if tracked.params is not None:
            job.retention = tracked.params.retention

        if tracked.session_request is not None or self.announcer is not None:
            self._last_save_id = self._last_save_id + 1
            self._last_save_at = time.monotonic()
            job.id = self._last_save_id
            save = self._saving[job.id] = _PendingSave(tracked, job, self._workers)
            tracked.saves.append(save)
        into.append(job)
        tracked.saved = full

    def finished(self, request: Any) -> None:
        """Stop tracking a request. A running load keeps its lease until the workers finish."""
        tracked = self._requests.pop(request.request_id, None)
        if tracked is not None:
            tracked.finished = True
            self._publish_saves(tracked)
        fetch = self._fetches.get(request.request_id)
        if fetch is not None and not fetch.loading:
            self._end_fetch(request.request_id)

    def close(self) -> None:
        for request in list(self._fetches):
            self._end_fetch(request)
        if self.announcer is not None:
            self.announcer.close()
        self._tracker.close()
        self._threads.shutdown()
        self._client.close()
