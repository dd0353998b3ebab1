"""Shows SGLang a hit on the node as a hit in a host cache, and loads it when SGLang's own scheduler accepts it.

A request is looked up on arrival, but nothing is loaded then. A miss is left to SGLang. A hit appears in each match as
`host_hit_length`, so SGLang ranks and prices it as it does with HiCache. When SGLang would start the request, the
linker looks it up again and loads it instead, and SGLang goes on to the next request. ADR 50 has the reasons.

SGLang does not know that it has accepted a loading request. So this module keeps for that request what SGLang has
given: its memory, its place in the batch, its adapter's slot, and the first turn after its load.

Everything runs on the scheduler thread. Ranks that start different lookups would hang in SGLang's collectives, so only
the tree, the queue, SGLang's verdicts and results that the ranks have compared decide here. An exception from those is
raised on all ranks alike. `Hits` differs between the ranks, so neither its results nor its exceptions are used.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from sglang.srt.managers.scheduler_components.prefill_admission import AddReqResult

from kvtier._integration.logs import logging_failure
from kvtier.sglang.hit_limit import max_hit_tokens
from kvtier.sglang.hits import Hits, rank_of
from kvtier.sglang.tree import is_tree_node, saved_tokens

if TYPE_CHECKING:
    from sglang.srt.managers.req import Req
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.managers.scheduler_components.prefill_admission import PrefillAdder, _PrefillAdmission
    from sglang.srt.managers.scheduler_components.request_list import ReqList
    from sglang.srt.mem_cache.base_prefix_cache import CacheRequestHandle, MatchResult
    from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

# A request whose prefix SGLang keeps evicting computes the rest after this many loads.
_MAX_LOADS = 4

# The queued requests to prefetch for. The node also limits the bytes, by the tenant's prefetch budget.
_PREFETCH_DEPTH = 32

# With `exclusive`, a page takes room in both caches while it loads, and the node must meanwhile take the page that it
# displaces. So concurrent loads from RAM get only this share of the engine's cache. They share one bus anyway.
_EXCLUSIVE_LOAD_SHARE = 1 / 8

# SGLang's answer for one request: the shape of its prefill if it may start, and otherwise an AddReqResult.
Verdict: TypeAlias = "_PrefillAdmission | AddReqResult"

# SGLang's `_select_prefill_admission` for one request. Keywords replace its arguments. It changes nothing.
Select = Callable[..., Verdict]


@dataclass(eq=False)
class _Stay:
    """A request's stay in SGLang's queue. A retracted or preempted request begins a new one."""

    request: Req
    rank: int  # lower for a more urgent request
    max_hit: int  # tokens

    # The prefix that the node should have, in tokens: what the latest lookup has found, or else the saved part of the
    # request's prefix in SGLang's tree. SGLang may evict that prefix while the request waits.
    hit_end: int = 0
    matched: int = 0  # the longest prefix in SGLang's tree that hit_end accounts for
    is_in_memory: bool = True  # as of the latest lookup that has found something

    loads: int = 0  # that have been started
    has_waited: bool = False  # for a step near the head of the queue


@dataclass(frozen=True)
class _Load:
    """A lookup and load that SGLang is running for a request that it has accepted."""

    stay: _Stay
    tokens: int  # that SGLang has priced as a hit
    end: int  # of those tokens
    state_slots: int  # that the request needs to start, without the state that it loads


@dataclass
class _Pass:
    """What has happened while SGLang chose the latest batch."""

    adder: PrefillAdder | None = None  # SGLang's PrefillAdder, once its budget has been charged for the loads
    accepted: list[_Stay] = field(default_factory=list)  # SGLang may have started them
    has_held_back: bool = False  # a request has had to wait for a loaded one
    has_reached_loaded: bool = False  # a loaded request has had its turn


class Admission:
    """The queued requests. A step takes no time for those that merely wait.

    Each queued request has a stay in `_stays`, and is in one of three states. These are all the transitions:

      State    Recorded as    Event                                             Next state  Made by
      waiting  neither below  SGLang would start the request, which has a hit   loading     _begin_load
      loading  in `_loads`    SGLang has ended the load, with or without pages  loaded      _collect_loads
      loaded   in `_loaded`   The request gets its turn                         waiting     admit
      loaded                  The second lookup has found nothing               waiting     _admit_hit
      loaded                  SGLang has skipped the request                    waiting     _put_loaded_next, update
      any                     The request has started or was aborted            (no stay)   _forget

    Attributes:
        is_looking_up: SGLang is making the lookup of a load, and not that of an arrival.
    """

    def __init__(self, scheduler: Scheduler, hits: Hits, is_exclusive: bool) -> None:
        self.is_looking_up = False
        self._scheduler = scheduler
        self._hits = hits
        self._is_exclusive = is_exclusive
        self._stays: dict[Req, _Stay] = {}  # by request
        self._loads: dict[
            CacheRequestHandle, _Load
        ] = {}  # by SGLang's handle, until it frees their slots, even after an abort
        self._loaded: set[_Stay] = set()  # their loads have ended, and they have the next turn
        self._pass = _Pass()
        self._postponed: list[Req] = []  # queued again in this step, and without a stay until the next

    # Arrivals, lookups and departures.

    def postpones_lookup(self, request: Req) -> bool:
        """Return whether the lookup of a request that SGLang queues must wait for `begin_postponed_lookups`.

        A lookup locks the request's prefix in SGLang's tree until the next poll. SGLang queues a preempted or retracted
        request after it has counted that prefix as evictable, but before it allocates the batch. A lock at that moment
        could make the allocation fail, which stops the engine.
        """
        if not request.is_retracted or request in self._postponed:
            return False
        self._postponed.append(request)
        return True

    def begin_postponed_lookups(self, cache: UnifiedRadixCache) -> None:
        """Call this before SGLang's poll, which is also when new requests are looked up."""
        for request in self._postponed:
            if request.owner_list is not None:  # it may have been aborted meanwhile
                cache.linker.prefetch(request)
        self._postponed.clear()

    def enqueue(self, cache: UnifiedRadixCache, request: Req) -> None:
        """Note a request that SGLang is about to look up and queue."""
        self._forget(request)
        self._stays[request] = _Stay(request, rank_of(self._scheduler, request), max_hit_tokens(request, cache))
        with logging_failure("lookup"):
            self._hits.begin(request)

    def on_hit(self, request: Req, end_tokens: int, is_in_memory: bool) -> bool:
        """Note that all ranks have found a request's prefix up to a token. Returns whether to load it now."""
        stay = self._stays.get(request)
        if stay is None:
            return False
        stay.hit_end = max(stay.hit_end, end_tokens)
        stay.is_in_memory = is_in_memory
        return request.cache_request_handle in self._loads

    def cancel_loads(self, cache: UnifiedRadixCache) -> None:
        """Make SGLang give up all loads. Their requests keep their hits, and load again at their next turn."""
        for handle, state in list(cache.linker.prefetches.items()):
            is_arrival = state.lookup_future is not None and handle not in self._loads
            if not is_arrival:
                cache.linker.release_request(handle)
        for load in self._loads.values():
            load.stay.hit_end = max(load.stay.hit_end, load.end)

    def reset(self) -> None:
        """Leave all queued requests to SGLang, as misses. SGLang finishes the loads that it has begun."""
        for request in list(self._stays):
            self._forget(request)
        self._loads.clear()
        self._pass = _Pass()

    def _forget(self, request: Req) -> None:
        stay = self._stays.pop(request, None)
        if stay is None:
            return
        self._loaded.discard(stay)
        with logging_failure("ending a load"):
            self._hits.end(request)

    # Between two of SGLang's passes over its queue.

    def step(self, cache: UnifiedRadixCache) -> None:
        """Call this after SGLang's poll, and before it chooses a batch."""
        self.update(cache)

        # A request that SGLang accepts in its first step needs no prefetch.
        waiting = []
        for request in itertools.islice(itertools.chain(*self._queues()), _PREFETCH_DEPTH):
            stay = self._stays.get(request)
            if stay is None or request.cache_request_handle in cache.linker.prefetches:
                continue

            # SGLang may have got the prefix since the lookup, and has no use for a part of a bidirectional one.
            is_useful = stay.hit_end > request.prefix_len and stay.hit_end >= request.bidir_prefix_len
            if stay.has_waited and is_useful:
                waiting.append(request)
            stay.has_waited = True
        with logging_failure("prefetch"):
            self._hits.prefetch(waiting)

    def update(self, cache: UnifiedRadixCache) -> None:
        """Forget the requests that have left the queue, and notice the loads that have ended."""
        last_pass, self._pass = self._pass, _Pass()

        # SGLang may skip a loaded request, for example because its adapter has no slot. Then nothing waits for it.
        if last_pass.has_held_back and not last_pass.has_reached_loaded:
            self._loaded.clear()

        for stay in last_pass.accepted:
            if stay.request.owner_list is not self._scheduler.waiting_queue:
                self._forget(stay.request)

        # SGLang reports no abort to a linker, but its queues then have fewer requests than this class.
        if len(self._stays) > self._count_queued():
            for request in [request for request in self._stays if request.owner_list is None]:
                self._forget(request)

        self._collect_loads(cache)

    def _queues(self) -> list[ReqList]:
        """Return SGLang's queues, in the order of their turns. A prefill engine first waits for a decode engine."""
        bootstrap = self._scheduler.disagg_prefill_bootstrap_queue
        return [self._scheduler.waiting_queue] + ([bootstrap.queue] if bootstrap is not None else [])

    def _count_queued(self) -> int:
        bootstrap = self._scheduler.disagg_prefill_bootstrap_queue
        return sum(map(len, self._queues())) + (len(bootstrap.room_waiters) if bootstrap is not None else 0)

    def _collect_loads(self, cache: UnifiedRadixCache) -> None:
        for handle in [handle for handle in self._loads if handle not in cache.linker.prefetches]:
            stay = self._loads.pop(handle).stay
            self._scheduler.running_batch.batch_is_full = False  # the load's memory may have been what filled it
            if self._stays.get(stay.request) is stay:
                self._loaded.add(stay)
                with logging_failure("ending a load"):
                    self._hits.end_load(stay.request)

    # During a pass.

    def present(self, cache: UnifiedRadixCache, request: Req, match: MatchResult) -> MatchResult:
        """Return SGLang's MatchResult for a request, with what only the node has as a host hit."""
        stay = self._stays.get(request)
        if stay is None or not is_tree_node(match.last_device_node):
            return match

        # A match for ranking may include the prompt's last token, and then says nothing about a hit.
        if stay.matched < match.device_prefix_len <= stay.max_hit:
            stay.matched = match.device_prefix_len
            stay.hit_end = max(stay.hit_end, saved_tokens(cache, match.last_device_node))

        tokens = stay.hit_end - match.device_prefix_len
        may_load = stay.loads < _MAX_LOADS and request.owner_list is self._scheduler.waiting_queue
        return match._replace(host_hit_length=tokens) if tokens > 0 and may_load else match

    def admit(self, adder: PrefillAdder, request: Req, select: Select, state_slots: int) -> Verdict:
        """Decide on the next request in SGLang's order, whose prefix SGLang has matched and locked.

        The obvious design is to load each hit when its request arrives. The loads would then take KV memory in
        the order of arrival, so the cache would decide which requests run, instead of SGLang's policy and
        priorities. Here a load begins only when SGLang would start the request. But a load takes several steps,
        in which SGLang regards the request as merely queued and would give its resources to others.

        The invariant is that a request behind a loading or loaded one gets only what would be left if that earlier
        request had started. Three rules keep it. First, each pass charges SGLang's budget with the memory that the
        loading requests have yet to take. Second, a request may start only if a place in the batch and a slot for a
        LoRA adapter remain for the loading requests that are ahead of it. Third, a loaded request has the next
        turn, unless another request is more urgent. The loaded pages are in SGLang's tree but are not locked, so
        any request that went first could evict them.

        The exception to the second rule is a load from a disk or a peer, which keeps its place in the batch only
        against less urgent requests. Otherwise a few slow loads would leave the GPUs idle.

        Returns:
            The shape of the request's prefill if the request starts. Otherwise CONTINUE to go on with the next
            request, or another AddReqResult to end the pass. A request never starts with a host hit: either the
            hit is loaded first, or the hit is dropped and SGLang computes those tokens.
        """
        cache = adder.tree_cache
        self._collect_loads(cache)  # with a prefetch_policy, SGLang also polls during the pass
        if self._pass.adder is not adder:
            self._pass.adder = adder
            for handle in self._loads:
                self._charge(adder, handle)

        stay = self._stays.get(request)
        if stay is None:
            return _verdict(adder, select())

        # SGLang has stopped waiting for the request's lookup or load, as the user's prefetch_policy says.
        if request.cache_request_handle in cache.linker.prefetches:
            stay.loads = _MAX_LOADS
            return self._start_without_hit(adder, stay, select)

        ahead = []
        if stay in self._loaded:
            self._loaded.remove(stay)
            self._pass.has_reached_loaded = True
        else:
            is_held_back = self._put_loaded_next(stay)  # this request could evict what others have loaded
            if is_held_back:
                self._pass.has_held_back = True
                return self._pass_over(request)

            # SGLang ranks the request that was held back before this one, and cannot return to that request within
            # this pass. So the pass ends, and that request comes first in the next.
            if self._pass.has_held_back:
                return AddReqResult.OTHER
            ahead = self._loading_ahead_of(stay)

        if ahead and not self._has_place(adder, request, ahead):
            return AddReqResult.OTHER
        if request.host_hit_length:
            return self._admit_hit(adder, stay, select, state_slots)

        # A prefill in chunks would fill the passes after those loads, and so overtake them by its whole length.
        shape = select()
        if ahead and not isinstance(shape, AddReqResult) and shape.is_chunked:
            return AddReqResult.OTHER
        return self._start(adder, stay, shape)

    def _put_loaded_next(self, stay: _Stay) -> bool:
        """Give the next turns to the loaded requests that a request must not overtake. Returns whether there are any.

        A policy such as `random` may have put them anywhere, and SGLang would match every request on its way there.
        So they move up in the list that the pass is walking. Nothing waits for those that SGLang has already skipped,
        for example because their adapter has no slot.
        """
        loaded = {other.request: other for other in self._loaded if other.rank <= stay.rank}
        if not loaded:
            return False

        queue = self._scheduler.waiting_queue._items
        following = queue.index(stay.request) + 1
        moved = [request for request in queue[following:] if request in loaded]
        queue[following:] = moved + [request for request in queue[following:] if request not in loaded]
        self._loaded -= {loaded[request] for request in loaded.keys() - moved}
        return bool(moved)

    def _loading_ahead_of(self, stay: _Stay) -> list[Req]:
        """Return the loading requests to which a request must leave their places.

        A load from a disk or a peer keeps its place only against less urgent requests. Otherwise a few slow loads
        would keep everything else from starting.
        """
        ahead = []
        for load in self._loads.values():
            other = load.stay
            keeps_place = other.rank < stay.rank or (other.rank == stay.rank and other.is_in_memory)
            if keeps_place and other.request in self._stays:
                ahead.append(other.request)
        return ahead

    def _has_place(self, adder: PrefillAdder, request: Req, ahead: list[Req]) -> bool:
        """Ask SGLang whether a request would have a place and an adapter's slot, had the loading ones started."""
        scheduler, running = self._scheduler, adder.running_batch
        starting = [*adder.can_run_list, *ahead]
        if len(starting) >= scheduler.get_num_allocatable_reqs(len(running.reqs), running_batch=running):
            return False
        if not scheduler.enable_lora:
            return True
        adapters = {other.lora_id for other in (*running.reqs, *starting) if not other.finished()}
        return bool(scheduler.can_schedule_lora_req(request, adapters))

    def _admit_hit(self, adder: PrefillAdder, stay: _Stay, select: Select, state_slots: int) -> Verdict:
        """Start a request's load if SGLang would start the request."""
        cache, request = adder.tree_cache, stay.request
        tokens, prefix_len = request.host_hit_length, request.prefix_len

        # The load also brings a window or a state, if the model has one.
        windows = {window.window_sub_pool: min(tokens, window.sliding_window_size) for window in cache.linker._windows}
        all_state_slots = state_slots + int(adder.memory_budget.has_state_slots)
        shape = select(window_host_hit_lengths=windows, state_slots=all_state_slots)
        if isinstance(shape, AddReqResult):
            is_final = shape is AddReqResult.UNSCHEDULABLE or (shape is AddReqResult.NO_TOKEN and _is_idle(adder))
            return self._refuse_hit(adder, stay, select) if is_final else shape

        if not self._may_copy(tokens):
            return AddReqResult.OTHER

        # SGLang has freed states for the requests that it has accepted, and the load must not take one of them.
        has_states = adder.memory_budget.prepare_state_slots(all_state_slots)
        if not has_states:
            return AddReqResult.NO_TOKEN

        loaded_before = len(self._loaded)
        self._begin_load(cache, _Load(stay, tokens, prefix_len + tokens, state_slots))

        is_lost = stay in self._loaded and stay.hit_end <= prefix_len and request.prefix_len == prefix_len
        if is_lost:
            self._loaded.remove(stay)
            return self._start_without_hit(adder, stay, select)
        if len(self._loaded) > loaded_before:  # a load has just ended, and its request has the next turn
            return AddReqResult.OTHER
        self._charge(adder, request.cache_request_handle)
        return self._pass_over(request)

    def _refuse_hit(self, adder: PrefillAdder, stay: _Stay, select: Select) -> Verdict:
        """Treat a hit for which no memory will become free as a miss, which needs no room for a window or a state."""
        if _has_transfers(adder.tree_cache):  # SGLang does not know that they will give memory back
            return AddReqResult.OTHER

        shape = select(host_hit_length=0)
        if isinstance(shape, AddReqResult):
            return shape
        stay.loads = _MAX_LOADS
        return self._start_without_hit(adder, stay, select)

    def _may_copy(self, tokens: int) -> bool:
        """Return whether another load may join those that copy from the node's RAM. One may have any size."""
        if not self._is_exclusive:
            return True
        copying = sum(load.tokens for load in self._loads.values() if load.stay.is_in_memory)
        return not copying or copying + tokens <= _EXCLUSIVE_LOAD_SHARE * self._scheduler.max_total_num_tokens

    def _begin_load(self, cache: UnifiedRadixCache, load: _Load) -> None:
        """Look a request up again, and load what that finds. The node may have lost the hit since the arrival."""
        stay = load.stay
        stay.loads += 1
        stay.hit_end = stay.matched = 0
        self._loads[stay.request.cache_request_handle] = load

        self.is_looking_up = True
        try:
            cache.linker.prefetch(stay.request)
        finally:
            self.is_looking_up = False

        # The presence index answers most lookups at once, so polling again saves them a step.
        cache.linker.check_prefetch_events()
        self._collect_loads(cache)

    def _charge(self, adder: PrefillAdder, handle: CacheRequestHandle) -> None:
        """Charge SGLang's budget for this pass with the memory that a loading request has yet to take."""
        load, state = self._loads[handle], adder.tree_cache.linker.prefetches[handle]
        if state.discard:
            return

        has_slots = state.lookup_future is None
        held_tokens = len(state.key) if has_slots else state.device_hit_len
        missing_state = adder.memory_budget.has_state_slots and not has_slots
        adder.memory_budget.reserve(
            len(state.req.full_untruncated_fill_ids) - held_tokens,
            adder._swa_new_tokens(state.req),
            state_slots=load.state_slots + int(missing_state),
            chunk_limit=adder.rem_chunk_tokens,
        )

    def _pass_over(self, request: Req) -> Verdict:
        self._scheduler._drop_unadmitted_match(request)  # SGLang does this only for a request that ends its pass
        return AddReqResult.CONTINUE

    def _start_without_hit(self, adder: PrefillAdder, stay: _Stay, select: Select) -> Verdict:
        """Let a request that may have been matched with a host hit compute that hit."""
        # SGLang keeps a part of a bidirectional prefix only together with a hit, so it must match the request again.
        request = stay.request
        if request.host_hit_length and 0 < request.prefix_len < request.bidir_prefix_len:
            return AddReqResult.OTHER
        request.host_hit_length = 0
        return self._start(adder, stay, select(host_hit_length=0))

    def _start(self, adder: PrefillAdder, stay: _Stay, shape: Verdict) -> Verdict:
        if not isinstance(shape, AddReqResult):
            self._pass.accepted.append(stay)
        return _verdict(adder, shape)


def without_admission(select: Select, host_hit_length: int) -> Verdict:
    """Answer in place of `Admission.admit` after `reset`. A request that has been matched with a hit waits a step."""
    return AddReqResult.OTHER if host_hit_length else select()


def _verdict(adder: PrefillAdder, shape: Verdict) -> Verdict:
    """Return SGLang's own answer, unless that would abort a request for memory that transfers will give back."""
    if shape is AddReqResult.UNSCHEDULABLE and _has_transfers(adder.tree_cache):
        return AddReqResult.OTHER
    return shape


def _has_transfers(cache: UnifiedRadixCache) -> bool:
    return bool(cache.linker.prefetches or cache.linker.pending_offloads)


def _is_idle(adder: PrefillAdder) -> bool:
    """Return whether no request holds memory that another could wait for."""
    return not (adder.can_run_list or adder.running_batch.reqs or adder.kv_awaiting_transfer)
