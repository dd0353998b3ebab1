"""Lets a queued request load its hit only when the engine has room for it, beside the running requests.

By itself, SGLang looks a request up once, on arrival, and loads the hit straight into its cache. Behind a queue, that
load finds no room, evicts the prefixes of the requests ahead of it, or takes the pages that a running request needs.

So the linker declines that lookup, and holds the request in SGLang's queue. In each step, it walks the head of the
queue, starts the lookups that are due, and releases the requests that have nothing left to load. A request without
a hit is left to SGLang's own admission. ADR 45 has the reasons.

Everything runs on the scheduler thread. Only the tree, the allocator, the queue and results that the ranks have
compared decide here, because ranks that start different lookups would hang in SGLang's collectives.
"""

from __future__ import annotations

import contextlib
import enum
from dataclasses import dataclass
from typing import Any

from kvtier.sglang.hit_limit import max_hit_tokens
from kvtier.sglang.hits import Hits, unfinished_prefill
from kvtier.sglang.tree import is_tree_node, lock

# A request whose prefix SGLang keeps evicting computes the rest after this many loads.
_MAX_LOADS = 4

# How many requests a step matches beyond those that could start. They let loads overlap with a full batch.
_LOOKAHEAD = 4

_MAX_REPLY_TOKENS = 4096  # by default, SGLang's own admission assumes no more either
_STATES_PER_REQUEST = 4  # one to load, and up to three to start

# With `exclusive`, a page takes room in both caches while it loads, and the node must meanwhile take the page that it
# displaces. So concurrent loads from RAM get only this share of the engine's cache. They share one bus anyway.
_EXCLUSIVE_LOAD_SHARE = 1 / 8


class _State(enum.Enum):
    """How far a queued request has come.

    A request that fits goes from DUE to LOADING, and then to DONE. One that does not goes to PROBING, and from there
    to DONE after a miss, or through AWAITING_ROOM to LOADING after a hit.

    A request that is DONE becomes DUE again if SGLang has less of its prefix than expected.
    """

    DUE = enum.auto()  # it needs a lookup
    PROBING = enum.auto()  # its lookup only finds out whether there is a hit
    AWAITING_ROOM = enum.auto()  # there is one; the requests behind it wait too
    LOADING = enum.auto()  # SGLang runs its lookup, and then its load
    DONE = enum.auto()


@dataclass(eq=False)
class _Waiting:
    """A request's stay in SGLang's queue. A retracted or preempted request begins a new one."""

    request: Any
    state: _State = _State.DUE
    was_queued: bool = False  # a prefill engine's request first waits elsewhere, for its decode engine
    fits: bool = False  # as of the latest step that has reached it
    loads: int = 0
    # The prefix that SGLang should have once the request is DONE: its latest match, or the end of a hit since.
    expected_tokens: int = 0
    # While it is LOADING, the most that it copies from the node's RAM. 0 for a hit on a disk or a peer.
    copied_tokens: int = 0

    @property
    def is_in_flight(self) -> bool:
        return self.state in (_State.PROBING, _State.LOADING)


class Admission:
    """The queued requests.

    Attributes:
        is_looking_up: The lookup that SGLang is making is this class's, and not that of an arrival.
    """

    def __init__(self, scheduler: Any, hits: Hits, is_exclusive: bool) -> None:
        self.is_looking_up = False
        self._scheduler = scheduler
        self._hits = hits
        self._is_exclusive = is_exclusive
        self._waiting: dict[Any, _Waiting] = {}  # by request
        self._held: set[Any] = set()  # SGLang's handles of the requests that it must not start in this step
        self._first_held: Any = None  # the request among those that is next
        self._has_closed_batch = False  # see `_close_batch`

    # SGLang's events and questions.

    def enqueue(self, request: Any) -> None:
        """Hold a request that SGLang is about to queue."""
        self._waiting[request] = _Waiting(request)
        self._held.add(request.cache_request_handle)
        self._hits.begin(request)

    def is_held(self, handle: Any) -> bool:
        return handle in self._held

    def may_preempt(self, request: Any) -> bool:
        """Return whether a queued request may preempt others. SGLang counts no room for the held ones ahead of it."""
        return request is self._first_held or not self.is_held(request.cache_request_handle)

    def on_hit(self, request: Any, end_tokens: int, is_in_memory: bool) -> bool:
        """Note that all ranks have found a request's prefix up to a token. Returns whether it may be loaded now."""
        waiting = self._waiting.get(request)
        if waiting is None:
            return True

        waiting.expected_tokens = end_tokens
        if waiting.state is _State.PROBING:
            waiting.state = _State.AWAITING_ROOM
            return False
        waiting.loads += 1
        waiting.copied_tokens = end_tokens - request.prefix_len if is_in_memory else 0
        return True

    def on_cancelled(self) -> None:
        """Repeat the lookups and loads that were in flight. The linker has ended them all."""
        for request, waiting in self._waiting.items():
            if waiting.is_in_flight:
                waiting.state = _State.DUE
                self._held.add(request.cache_request_handle)
                self._hits.end_load(request)

    def reset(self) -> None:
        """Leave all queued requests to SGLang."""
        for request in self._waiting:
            self._hits.end(request)
        self._waiting.clear()
        self._held.clear()
        self._close_batch(False)

    # A step.

    def step(self, cache: Any) -> None:
        """Start the lookups that are due, and choose the requests that SGLang may start. Call it after its poll."""
        self._update(cache)
        queue = self._queue()
        released = set(self._advance(cache, queue)) if queue else set()

        # A policy with a timeout is SGLang's to apply. It keeps a loading request from starting until then.
        if cache.prefetch_stop_policy != "wait_complete":
            released.update(waiting for waiting in queue if waiting.state is _State.LOADING)

        arrived_early = [waiting for waiting in self._waiting.values() if not waiting.was_queued]
        held = [waiting for waiting in (*queue, *arrived_early) if waiting not in released]
        self._held = {waiting.request.cache_request_handle for waiting in held}
        self._first_held = held[0].request if held else None
        self._hits.prefetch([waiting.request for waiting in held if waiting.state is not _State.LOADING])

        holds_whole_queue = not released and 0 < len(queue) == len(self._scheduler.waiting_queue)
        self._close_batch(holds_whole_queue)

    def _close_batch(self, is_closed: bool) -> None:
        """Keep SGLang from ranking and scanning a queue of which it can start nothing, as it does for a full batch."""
        if is_closed or self._has_closed_batch:
            self._scheduler.running_batch.batch_is_full = is_closed
        self._has_closed_batch = is_closed

    def _update(self, cache: Any) -> None:
        """Forget the requests that have started or been aborted, and notice the lookups and loads that have ended."""
        for request, waiting in list(self._waiting.items()):
            is_queued = request.owner_list is self._scheduler.waiting_queue
            waiting.was_queued |= is_queued
            if request.owner_list is None or (waiting.was_queued and not is_queued):
                del self._waiting[request]
                self._hits.end(request)
            elif waiting.is_in_flight and request.cache_request_handle not in cache.linker.prefetches:
                waiting.state = _State.DONE
                self._hits.end_load(request)

    def _queue(self) -> list[_Waiting]:
        """Return the queue in the order in which requests get room."""
        queue = [self._waiting[request] for request in self._scheduler.waiting_queue if request in self._waiting]

        # A hit that has been loaded goes first, or a policy that reorders the queue would get it evicted.
        queue.sort(key=lambda waiting: not waiting.loads)

        # SGLang sorts arrivals by priority only once it can start a request, which is too late for their loads.
        if self._scheduler.enable_priority_scheduling:
            queue.sort(key=self._rank)
        return queue

    def _rank(self, waiting: _Waiting) -> int:
        """Return a number that is lower for a more urgent request."""
        priority = int(waiting.request.priority)
        return priority if self._scheduler.schedule_low_priority_values_first else -priority

    def _advance(self, cache: Any, queue: list[_Waiting]) -> list[_Waiting]:
        """Start the lookups at the head of the queue, and return the requests that have nothing left to load."""
        running = self._running()
        free_places = self._scheduler.get_admission_cap() - len(running)
        with contextlib.ExitStack() as locks:
            head, due = self._walk(cache, queue, running, free_places, locks)
            self._look_up(cache, due, _State.LOADING)  # the locks keep these loads from evicting the other prefixes

        # They may have evicted that of a request that does not fit.
        for waiting in head:
            if due and not waiting.is_in_flight and not waiting.fits:
                _match_prefix(waiting.request, cache)

        # SGLang locks a request's prefix during its lookup. A probe would thus take room that a load is counting on.
        all_have_slots = all(state.lookup_future is None for state in cache.linker.prefetches.values())
        if all_have_slots:
            self._look_up(cache, [waiting for waiting in head if waiting.state is _State.DUE], _State.PROBING)

        ready = []
        first_loading: _Waiting | None = None
        for position, waiting in enumerate(head):
            if waiting.state in (_State.DUE, _State.PROBING, _State.AWAITING_ROOM):
                break

            # A request that seems to lack pages after those polls waits for the next step's match.
            if waiting.state is _State.LOADING or waiting.request.prefix_len < waiting.expected_tokens:
                first_loading = first_loading or waiting
                continue

            # A request would otherwise take the place in the batch that a more urgent one needs after its load.
            has_priorities = self._scheduler.enable_priority_scheduling
            is_outranked = has_priorities and first_loading and self._rank(first_loading) < self._rank(waiting)
            if is_outranked and position >= free_places:
                break
            ready.append(waiting)
        return ready

    def _walk(
        self, cache: Any, queue: list[_Waiting], running: list[Any], free_places: int, locks: contextlib.ExitStack
    ) -> tuple[list[_Waiting], list[_Waiting]]:
        """Match the head of the queue. Returns that head, and its requests that may load now."""
        room = _Room(self._scheduler, cache, running)
        copied_tokens = sum(waiting.copied_tokens for waiting in queue if waiting.state is _State.LOADING)

        # Nothing will make more room in an idle engine, so its first request loads whatever the estimate says.
        has_transfers = cache.linker.prefetches or cache.linker.pending_offloads
        is_idle = not (running or has_transfers or self._scheduler.disagg_prefill_transfer_queue)

        head: list[_Waiting] = []
        due: list[_Waiting] = []
        lookahead = _LOOKAHEAD
        fits = True  # once a request does not fit, no later one may take the room that it waits for
        for waiting in queue:
            # It has its room. It takes no place yet, or a few slow loads would keep everything else from starting.
            if waiting.is_in_flight:
                head.append(waiting)
                continue

            missing_tokens = _match(waiting, cache)
            if fits:
                fits = room.take(waiting.request, locks, must_fit=is_idle and not head)
            waiting.fits = fits
            may_load = fits and self._may_copy(copied_tokens, missing_tokens)
            if waiting.state is _State.AWAITING_ROOM and not may_load:
                break

            if missing_tokens and may_load:
                waiting.copied_tokens = missing_tokens
                copied_tokens += missing_tokens
                due.append(waiting)
            head.append(waiting)

            free_places -= 1
            if free_places < 0 or not may_load:
                lookahead -= 1
            if not lookahead:
                break
        return head, due

    def _may_copy(self, copied_tokens: int, more_tokens: int) -> bool:
        """Return whether another load may join those that copy from the node's RAM. One may have any size."""
        if not (self._is_exclusive and copied_tokens and more_tokens):
            return True
        return bool(copied_tokens + more_tokens <= _EXCLUSIVE_LOAD_SHARE * self._scheduler.max_total_num_tokens)

    def _look_up(self, cache: Any, requests: list[_Waiting], state: _State) -> None:
        if not requests:
            return

        self.is_looking_up = True
        try:
            for waiting in requests:
                waiting.state = state
                cache.linker.prefetch(waiting.request)
        finally:
            self.is_looking_up = False

        # The presence index answers most lookups at once, so polling again saves them a step.
        cache.linker.check_prefetch_events()
        self._update(cache)

    def _running(self) -> list[Any]:
        """Return the requests that have started. SGLang has yet to merge the last prefill into its running batch."""
        scheduler = self._scheduler
        last = scheduler.last_batch.reqs if scheduler.last_batch else ()
        requests = {*scheduler.running_batch.reqs, *last, scheduler.chunked_req}
        return [request for request in requests if request is not None and not request.finished()]


def _match(waiting: _Waiting, cache: Any) -> int:
    """Match a request against SGLang's tree. Returns how many tokens to look up, or 0 if the request is now DONE."""
    request = waiting.request
    limit = max_hit_tokens(request, cache)
    _match_prefix(request, cache)

    if waiting.state is _State.DONE and request.prefix_len < waiting.expected_tokens:
        waiting.state = _State.DUE
    if waiting.loads >= _MAX_LOADS or request.prefix_len >= limit:
        waiting.state = _State.DONE
    waiting.expected_tokens = request.prefix_len
    return 0 if waiting.state is _State.DONE else int(limit - request.prefix_len)


def _match_prefix(request: Any, cache: Any) -> None:
    """Update a request's prefix_len and last_node."""
    from sglang.srt.mem_cache.common import match_kv_cache  # late, so that the startup check reports its absence

    tokens = request.full_untruncated_fill_ids
    match_kv_cache(request, cache, tokens, max_prefix_len=request._compute_max_prefix_len(len(tokens)))


class _Room:
    """What each of SGLang's pools must still provide in one step's plan, in slots: tokens, or recurrent states."""

    def __init__(self, scheduler: Any, cache: Any, running: list[Any]) -> None:
        """Begin with the needs of the running and the loading requests. SGLang cannot retract a load for them."""
        self._scheduler = scheduler
        self._cache = cache
        self._needed = {pool: self._reserve(pool, running) for pool in cache.tree_components}

        for state in cache.linker.prefetches.values():
            has_slots = state.lookup_future is None
            if not state.discard:
                self._charge(state.req, len(state.key) if has_slots else state.device_hit_len)

    def take(self, request: Any, locks: contextlib.ExitStack, must_fit: bool) -> bool:
        """Add a request that has just been matched, and return whether it fits. If so, locks holds its prefix."""
        # A locked prefix no longer counts as room, so it is charged once however many requests share it.
        with contextlib.ExitStack() as own_lock:
            if is_tree_node(request.last_node):
                own_lock.callback(lock(self._cache, request.last_node))
            self._charge(request, request.prefix_len)

            fits = must_fit or self._suffices()
            if fits:
                locks.push(own_lock.pop_all())
        return fits

    def _charge(self, request: Any, held_tokens: int) -> None:
        """Add what a request needs, beyond a prefix that has its slots, to load or compute its prompt and to reply."""
        prompt_tokens = len(request.full_untruncated_fill_ids) - held_tokens
        for pool in self._needed:
            self._needed[pool] += self._slots(pool, prompt_tokens + _reply_tokens(request))

    def _suffices(self) -> bool:
        cache = self._cache
        for pool, slots in self._needed.items():
            if slots > cache._pool_available(pool) + cache.tree_core.component_evictable_size(pool):
                return False
        return True

    def _reserve(self, pool: Any, running: list[Any]) -> int:
        if pool.name == "MAMBA":
            return len(running)  # each may leave a checkpoint in the tree, and take a new state

        # SGLang expects replies to end early, and retracts requests if they do not. But the last one must fit.
        replies = [self._slots(pool, _reply_tokens(request)) for request in running]
        expected = int(sum(replies) * self._scheduler.new_token_ratio_tracker.current)
        decode = max([expected, *replies]) + len(running) * self._cache.page_size

        prefill = unfinished_prefill(self._scheduler)
        if pool.name != "FULL":  # a window's pool holds one chunk at a time
            prefill = min(prefill, self._scheduler.chunked_prefill_size or prefill)
        return int(decode + prefill)

    def _slots(self, pool: Any, tokens: int) -> int:
        """Return the slots of a pool that a request needs for so many further tokens."""
        page = self._cache.page_size
        if pool.name == "MAMBA":
            return _STATES_PER_REQUEST
        if pool.name != "FULL":
            tokens = min(tokens, self._cache.components[pool].sliding_window_size + page)
        return int(-(-tokens // page) * page)


def _reply_tokens(request: Any) -> int:
    from sglang.srt.beam_search.batch_tail import beam_decode_budget

    remaining = request.sampling_params.max_new_tokens - len(request.output_ids)
    return int(beam_decode_budget(request, max(min(remaining, _MAX_REPLY_TOKENS), 0)))
