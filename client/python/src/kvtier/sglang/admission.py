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
from dataclasses import dataclass
from typing import Any

from kvtier.sglang.hit_limit import max_hit_tokens
from kvtier.sglang.hits import Hits, unfinished_prefill
from kvtier.sglang.tree import is_tree_node, lock

# A request whose prefix SGLang keeps evicting computes the rest after this many lookups.
_MAX_LOOKUPS = 8

# How many requests a step matches beyond those that could start. They let loads overlap with a full batch.
_LOOKAHEAD = 4

_MAX_REPLY_TOKENS = 4096  # SGLang's own admission assumes no more either
_STATES_PER_REQUEST = 4  # one to load, and up to three to start

# With `exclusive`, a page takes room in both caches while it loads, and the node must meanwhile take the page that it
# displaces. So concurrent loads from RAM get only this share of the engine's cache. They share one bus anyway.
_EXCLUSIVE_LOAD_SHARE = 1 / 8


@dataclass(eq=False)
class _Waiting:
    """A request's stay in SGLang's queue. A retracted or preempted request begins a new one."""

    request: Any
    was_queued: bool = False  # a prefill engine's request first waits elsewhere, for its decode engine
    lookups: int = 0
    # From the start of a lookup until a step finds that SGLang has ended it, or the load that followed.
    is_in_flight: bool = False
    # The latest lookup began without room for the request, so it only finds out whether there is a hit.
    is_probe: bool = False
    # That probe has found one. The request and all those behind it wait until it fits.
    awaits_room: bool = False
    # The prefix that SGLang has had or that a lookup has found. If SGLang has less, another lookup is due.
    expected_tokens: int = 0
    # What its lookup or load may be copying from the node's RAM. 0 for a probe, and for a hit on a disk or a peer.
    copied_tokens: int = 0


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

    def enqueue(self, request: Any) -> None:
        """Hold a request that SGLang is about to queue."""
        self._waiting[request] = _Waiting(request)
        self._held.add(request.cache_request_handle)
        self._hits.begin(request)

    def is_held(self, handle: Any) -> bool:
        return handle in self._held

    def on_hit(self, request: Any, end_tokens: int, is_in_memory: bool) -> bool:
        """Note that all ranks have found a request's prefix up to a token. Returns whether it may be loaded now."""
        waiting = self._waiting.get(request)
        if waiting is None:
            return True
        if not waiting.is_probe:
            waiting.copied_tokens = end_tokens - waiting.expected_tokens if is_in_memory else 0
        waiting.expected_tokens = end_tokens
        waiting.awaits_room = waiting.is_probe
        return not waiting.is_probe

    def reset(self) -> None:
        """Leave all queued requests to SGLang."""
        for request in self._waiting:
            self._hits.end(request)
        self._waiting.clear()
        self._held.clear()

    def step(self, cache: Any) -> None:
        """Start the lookups that are due, and choose the requests that SGLang may start. Call it after its poll."""
        self._update(cache)
        queue = self._queue()
        ready = self._advance(cache, queue) if queue else []

        # SGLang itself keeps a request from starting while it loads, for as long as its prefetch_policy says.
        released = {*ready, *(waiting for waiting in queue if waiting.is_in_flight and not waiting.is_probe)}
        arrived_early = [waiting for waiting in self._waiting.values() if not waiting.was_queued]
        held = [waiting.request for waiting in (*queue, *arrived_early) if waiting not in released]
        self._held = {request.cache_request_handle for request in held}
        self._hits.prefetch(held)

    def _update(self, cache: Any) -> None:
        """Forget the requests that have started or been aborted, and notice the lookups and loads that have ended."""
        for request, waiting in list(self._waiting.items()):
            is_queued = request.owner_list is self._scheduler.waiting_queue
            waiting.was_queued |= is_queued
            if request.owner_list is None or (waiting.was_queued and not is_queued):
                del self._waiting[request]
                self._hits.end(request)
            elif waiting.is_in_flight and request.cache_request_handle not in cache.linker.prefetches:
                waiting.is_in_flight = False
                if not waiting.awaits_room:
                    self._hits.end_load(request)

    def _queue(self) -> list[_Waiting]:
        """Return the queue in SGLang's order. It sorts arrivals only once it can start a request, which is too late."""
        queue = [self._waiting[request] for request in self._scheduler.waiting_queue if request in self._waiting]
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
            head, has_looked_up = self._walk(cache, queue, running, free_places, locks)

            # The presence index answers most lookups at once. Polling again saves them a step, and the locks keep
            # their loads from evicting the other prefixes.
            if has_looked_up:
                cache.linker.check_prefetch_events()
                self._update(cache)

        ready = []
        first_loading: _Waiting | None = None
        for position, waiting in enumerate(head):
            if waiting.awaits_room or (waiting.is_in_flight and waiting.is_probe):
                break
            # A load that has ended in the second poll may have failed. The next step's match shows that.
            if waiting.is_in_flight or waiting.request.prefix_len < waiting.expected_tokens:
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
    ) -> tuple[list[_Waiting], bool]:
        """Match the head of the queue, and start its lookups. Returns that head, and whether any lookup has begun."""
        room = _Room(self._scheduler, cache, running)

        # Nothing will make more room in an idle engine, so its first request loads whatever the estimate says.
        linker = cache.linker
        is_idle = not (running or self._scheduler.last_batch or linker.prefetches or linker.pending_offloads)

        copied_tokens = sum(waiting.copied_tokens for waiting in queue if waiting.is_in_flight)

        head: list[_Waiting] = []
        has_looked_up = False
        lookahead = _LOOKAHEAD
        fits = True
        for waiting in queue:
            if waiting.is_in_flight:
                head.append(waiting)
                continue

            request = waiting.request
            request.init_next_round_input(cache, cow_mamba=False)
            if fits:  # once a request does not fit, no later one may take the room that it waits for
                fits = room.take(request, locks, must_fit=is_idle and not head)

            missing_tokens = _tokens_to_look_up(waiting, cache)
            may_load = fits and self._may_copy(copied_tokens, missing_tokens)
            if not missing_tokens:
                waiting.expected_tokens = request.prefix_len
                waiting.awaits_room = False
            elif waiting.awaits_room and not may_load:
                break
            else:
                waiting.copied_tokens = missing_tokens if may_load else 0
                copied_tokens += waiting.copied_tokens
                self._look_up(cache, waiting, is_probe=not may_load)
                has_looked_up = True
            head.append(waiting)

            free_places -= 1
            if free_places < 0 or not may_load:
                lookahead -= 1
            if not lookahead:
                break
        return head, has_looked_up

    def _may_copy(self, copied_tokens: int, more_tokens: int) -> bool:
        """Return whether another load may join those that copy from the node's RAM. One may have any size."""
        if not (self._is_exclusive and copied_tokens and more_tokens):
            return True
        return bool(copied_tokens + more_tokens <= _EXCLUSIVE_LOAD_SHARE * self._scheduler.max_total_num_tokens)

    def _look_up(self, cache: Any, waiting: _Waiting, is_probe: bool) -> None:
        waiting.lookups += 1
        waiting.is_in_flight = True
        waiting.is_probe = is_probe
        waiting.awaits_room = False
        waiting.expected_tokens = waiting.request.prefix_len

        self.is_looking_up = True
        try:
            cache.linker.prefetch(waiting.request)
        finally:
            self.is_looking_up = False

    def _running(self) -> list[Any]:
        """Return the requests that have started. SGLang has yet to merge the last prefill into its running batch."""
        scheduler = self._scheduler
        last = scheduler.last_batch.reqs if scheduler.last_batch else ()
        requests = {*scheduler.running_batch.reqs, *last, scheduler.chunked_req}
        return [request for request in requests if request is not None and not request.finished()]


def _tokens_to_look_up(waiting: _Waiting, cache: Any) -> int:
    """Return how many tokens a request that has just been matched could load, or 0 if no lookup is due."""
    request = waiting.request
    has_lost_pages = request.prefix_len < waiting.expected_tokens
    is_due = waiting.lookups < _MAX_LOOKUPS and (not waiting.lookups or has_lost_pages)
    return int(max(max_hit_tokens(request, cache) - request.prefix_len, 0)) if is_due else 0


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
    remaining = request.sampling_params.max_new_tokens - len(request.output_ids)
    return int(max(min(remaining, _MAX_REPLY_TOKENS), 0))
