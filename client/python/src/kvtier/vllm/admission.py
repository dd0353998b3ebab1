"""Decides once, before anything is read, whether a hit on disks or peers is loaded or computed.

The connector tells the node how long the hit is worth waiting for, and the node compares that with its forecast. The
question comes up when vLLM asks for a request's hit, or earlier if the request is prefetched. Both ask on the prefetch
thread, so each decision sees the earlier ones, and a load's admission, prefetch and end reach the node in order.

Block indexes and counts refer to request.block_hashes.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvtier._integration.admission import MIN_WAIT, max_wait, new_load_key, prefill_work
from kvtier._integration.logs import log_failure
from kvtier._integration.prefill import PrefillRate
from kvtier.client import Client
from kvtier.types import LoadKey
from kvtier.vllm.metrics import Metrics

if TYPE_CHECKING:
    from vllm.v1.request import Request

_ANSWER_TIMEOUT = 1.0  # seconds; without a decision by then, the hit is loaded
_MAX_GROWTH = 2  # a hit that has grown by more than this factor since its decision counts as a new one
_MAX_REVISIONS = 3  # per admission; vLLM may evict more of a prefix in each step that the request waits


@dataclass(frozen=True)
class SlowHit:
    """The blocks [first, end) of a request, of which some are on a disk or a peer."""

    hashes: list[bytes]  # from the request's first block
    first: int
    end: int
    first_slow: int  # the first block that must be read from there
    admit: Callable[[LoadKey, float], int]  # asks the node with a max_wait, and returns the end of the blocks to load

    @property
    def blocks(self) -> int:
        return self.end - self.first

    def is_mostly_within(self, other: SlowHit) -> bool:
        middle = (self.first + self.end) // 2  # a hash covers its whole prefix
        return other.first <= middle < other.end and self.hashes[middle] == other.hashes[middle]


@dataclass(frozen=True)
class _Decision:
    hit: SlowHit
    end: int  # of the blocks to load

    @property
    def is_declined(self) -> bool:
        return self.end < self.hit.end

    def applies_to(self, hit: SlowHit) -> bool:
        """Return whether the decision still holds for a request's present hit."""
        # The node has not seen the blocks that vLLM has evicted since. They may be in memory.
        if self.is_declined and hit.first < self.hit.first:
            return False
        return hit.blocks <= _MAX_GROWTH * self.hit.blocks


@dataclass(eq=False)
class Attempt:
    """A request's way to one load. After a preemption or a change of its hit, the request makes a new attempt."""

    request: Request
    rank: int  # lower for a more urgent request
    arrival: float = field(default_factory=time.time)

    # Written by the scheduler thread.
    handover_end: int = 0  # a hit within these blocks is a handover
    revisions: int = 0  # earlier decisions that the request's hit has outgrown
    must_load: bool = False  # the scheduler goes ahead whatever the decision
    asked_at: float | None = None  # monotonic time at which the scheduler first needed the decision
    declined_blocks: int = 0  # that the latest answer to vLLM has left out
    is_allocated: bool = False
    has_ended: bool = False

    # Written by the prefetch thread.
    decision: _Decision | None = None

    # Written by both.
    hit_end: int = 0  # of its prefix in any cache, as far as that is known
    key: LoadKey | None = None  # never changes once it is set
    needs_end: bool = False  # the node may know the key

    @property
    def limit(self) -> int | None:
        """The end of the blocks to load if the hit is declined, and otherwise None."""
        decision = self.decision
        return decision.end if decision is not None and decision.is_declined and not self.must_load else None

    @property
    def is_reading(self) -> bool:
        """Whether the node has admitted its load, and that has not ended."""
        return self.decision is not None and self.limit is None and not self.has_ended


class Admitter:
    """One engine's decisions. The scheduler thread calls it, except for `decide_early`."""

    def __init__(
        self,
        client: Client,
        thread: Executor,
        prefill: PrefillRate,
        block_tokens: int,
        metrics: Metrics,
        discard_after: float,
        has_priorities: bool,
    ) -> None:
        """Start without requests.

        discard_after is the seconds after which an incomplete load is discarded as a whole, or infinity.
        has_priorities says whether vLLM schedules by priority. Otherwise it ignores a request's priority.
        """
        self._has_priorities = has_priorities
        self._discard_after = discard_after
        self._client = client
        self._thread = thread
        self._prefill = prefill
        self._block_tokens = block_tokens
        self._metrics = metrics
        self._lock = threading.Lock()  # for changes of the attempts, and each one's key, needs_end and has_ended
        self._attempts: dict[str, Attempt] = {}  # each request's latest, in order of arrival
        self._open_loads: dict[Attempt, LoadKey] = {}  # whose keys the node may know
        self._undecided: list[SlowHit] = []  # that vLLM has skipped in the step that it is scheduling

    def rank(self, request: Request) -> int:
        """Return a number that is lower if vLLM serves the request earlier, whenever it has arrived."""
        return int(request.priority) if self._has_priorities else 0

    def attempt(self, request: Request) -> Attempt:
        """Return a request's attempt, and begin one if it has none that is open."""
        attempt = self._attempts.get(request.request_id)
        if attempt is None or attempt.has_ended:
            earlier = attempt
            attempt = Attempt(request, self.rank(request))
            if earlier is not None:
                attempt.arrival, attempt.handover_end = earlier.arrival, earlier.handover_end
            with self._lock:
                self._attempts[request.request_id] = attempt
        return attempt

    def on_matched(self, request: Request, end: int) -> None:
        """Record the end of a request's hit, before each answer to vLLM."""
        attempt = self.attempt(request)
        attempt.hit_end = end
        attempt.declined_blocks = 0

    def poll(self, request: Request, hit: SlowHit, now: float) -> int | None:
        """Return the end of the blocks to load, or None while that is not decided.

        vLLM asks for a queued request's hit again in every step, until the request gets its blocks. Asking the
        node each time would block the scheduler on an RPC, and the answer could change from step to step. The
        node would also count the same load many times in its forecasts. So the prefetch thread asks once for
        each attempt, and this method returns None, which makes vLLM skip the request, until the answer is
        there. The invariant is that an attempt has at most one decision and one key.

        Keeping that decision for the request's whole life fails too, because the hit changes while the request
        waits. vLLM may evict the prefix that it had cached itself, so that a decision about a few blocks would
        come to cover the whole prompt. If the decision no longer applies, the attempt ends, which frees its
        place on the node, and a new attempt asks again.

        Neither the wait nor the repetition may starve the request. `must_load` makes the request load its whole
        hit, whatever the node decides, in four cases: after _ANSWER_TIMEOUT, after more than _MAX_REVISIONS new
        attempts, while the engine's prefill rate is unknown, and for a handover from a prefill engine. A request
        does not ask at all while an earlier request with mostly the same hit waits for its decision.
        """
        attempt = self.attempt(request)
        decision = attempt.decision
        if decision is not None and not attempt.must_load and not decision.applies_to(hit):
            attempt = self._revise(attempt, hit)
            decision = None

        attempt.must_load |= hit.end <= attempt.handover_end
        if decision is None:
            # Parallel samples will share the first one's blocks, whether it loads or computes them.
            if attempt.asked_at is None and any(map(hit.is_mostly_within, self._undecided)):
                return None
            self._ask(attempt, hit, now)
            if not attempt.must_load:
                self._undecided.append(hit)
                return None

        end = hit.end if attempt.limit is None else min(max(attempt.limit, hit.first), hit.end)
        attempt.declined_blocks = hit.end - end
        return end

    def _revise(self, outdated: Attempt, hit: SlowHit) -> Attempt:
        self.end(outdated.request)
        attempt = self.attempt(outdated.request)
        attempt.hit_end = hit.end
        attempt.revisions = outdated.revisions + 1
        attempt.must_load = attempt.revisions > _MAX_REVISIONS
        return attempt

    def _ask(self, attempt: Attempt, hit: SlowHit, now: float) -> None:
        """Start the decision, or stop waiting for it. Other engines' forecasts need even a load that is certain."""
        attempt.must_load |= not self._prefill.is_known
        if attempt.asked_at is None:
            attempt.asked_at = now
            self._thread.submit(self._decide, attempt, hit)
        elif now > attempt.asked_at + _ANSWER_TIMEOUT and not attempt.must_load:
            attempt.must_load = True
            log_failure(
                "admitting a load", f"the node did not decide within {_ANSWER_TIMEOUT:g} s, so the hit is loaded"
            )

    def end_step(self) -> None:
        self._undecided.clear()

    def on_allocated(self, request: Request, first_token: int, loaded_tokens: int) -> LoadKey | None:
        """Count the decision that vLLM has acted on. Returns the key of the load from first_token, if there is one."""
        attempt = self.attempt(request)
        attempt.is_allocated = True
        if attempt.declined_blocks:
            self._metrics.add("declined_loads")
            self._metrics.add("declined_tokens", attempt.declined_blocks * self._block_tokens)
        elif loaded_tokens and (attempt.decision is not None or attempt.asked_at is not None):
            self._metrics.add("admitted_loads")

        if not loaded_tokens:
            self.end(request)
            return None

        # A hit in memory gets a key too, because the node may evict its pages before the workers fetch them.
        with self._lock:
            return self._key_locked(attempt, prefill_work(first_token, first_token + loaded_tokens))

    def end(self, request: Request) -> None:
        """End a request's attempt, and free its place on the node in the background. Idempotent."""
        with self._lock:
            attempt = self._attempts.get(request.request_id)
            if attempt is None or attempt.has_ended:
                return
            attempt.has_ended = True
            self._open_loads.pop(attempt, None)
        if attempt.needs_end and attempt.key is not None:
            self._thread.submit(self._client.end_load, attempt.key)

    def on_finished(self, request: Request) -> None:
        self.end(request)
        with self._lock:
            self._attempts.pop(request.request_id, None)

    def _key_locked(self, attempt: Attempt, work: float) -> LoadKey:
        if attempt.key is None:
            open_loads = self._open_loads.items() if self._has_priorities else ()
            ranked = ((other.rank, key) for other, key in open_loads)
            attempt.key = new_load_key(attempt.arrival, work / self._prefill.for_ordering, attempt.rank, ranked)
        return attempt.key

    # On the prefetch thread. It reads the requests' counters while vLLM changes them, which an estimate can tolerate.

    def decide_early(self, attempt: Attempt, hit: SlowHit) -> int:
        """Decide on a queued request's hit, and return the end of the blocks to prefetch."""
        if attempt.decision is None and not self._follows_another(attempt, hit):
            self._decide(attempt, hit)
        if attempt.decision is None or attempt.has_ended:
            return hit.first
        return hit.end if attempt.limit is None else min(attempt.limit, hit.end)

    def _follows_another(self, attempt: Attempt, hit: SlowHit) -> bool:
        """Return whether another request is about to bring most of a hit into vLLM's own cache."""
        decisions = (other.decision for other in self._ahead_of(attempt) if not other.request.num_output_tokens)
        return any(decision is not None and hit.is_mostly_within(decision.hit) for decision in decisions)

    def _decide(self, attempt: Attempt, hit: SlowHit) -> None:
        with self._lock:
            if attempt.decision is not None or attempt.has_ended:
                return
            key = self._open_loads[attempt] = self._key_locked(attempt, self._work_of(hit))
            attempt.needs_end = True

        try:
            end = hit.admit(key, self._max_wait(attempt, hit))
        except Exception as e:
            log_failure("admitting a load", e)
            end = hit.end
        attempt.decision = _Decision(hit, end)

    def _max_wait(self, attempt: Attempt, hit: SlowHit) -> float:
        """Return the argument of `Client.admit_load`."""
        is_certain = attempt.must_load or attempt.is_allocated or hit.end <= attempt.handover_end
        if is_certain or not self._prefill.is_known:
            return 0
        ahead = self._ahead_of(attempt)
        rate = self._prefill.tokens_per_second
        queued_prefill = sum(map(self._remaining_work, ahead)) / rate

        at_least_as_urgent = [other for other in ahead if other.rank <= attempt.rank]
        loads = sum(other.is_reading for other in at_least_as_urgent)
        replies = sum(other.request.num_output_tokens > 0 for other in at_least_as_urgent)
        worthwhile_wait = max_wait(self._work_of(hit) / rate, queued_prefill, loads, replies)

        # A load that runs into its timeout only wastes reads. A prefetch has a head start while the request is queued.
        head_start = queued_prefill if attempt.asked_at is None else 0
        slow_share = (hit.end - hit.first_slow) / hit.blocks  # the node allows only this share of the wait
        possible_wait = (head_start + self._discard_after) / slow_share
        return min(worthwhile_wait, max(possible_wait, MIN_WAIT))

    def _ahead_of(self, attempt: Attempt) -> list[Attempt]:
        """Return the attempts of the other requests that vLLM may serve first, or that have their decision."""
        with self._lock:
            attempts = list(self._attempts.values())

        ahead = []
        is_earlier = True
        for other in attempts:
            if other.request is attempt.request:
                is_earlier = False
                continue

            if other.rank > attempt.rank:
                # vLLM serves a less urgent request first only if it has its blocks and nothing left to load.
                is_ahead = other.has_ended and other.request.num_computed_tokens > 0
            else:
                is_settled = other.is_allocated or other.decision is not None
                is_ahead = is_earlier or is_settled or other.rank < attempt.rank
            if is_ahead:
                ahead.append(other)
        return ahead

    def _work_of(self, hit: SlowHit) -> float:
        return prefill_work(hit.first * self._block_tokens, hit.end * self._block_tokens)

    def _remaining_work(self, attempt: Attempt) -> float:
        request = attempt.request
        cached_blocks = attempt.hit_end if attempt.limit is None else attempt.limit
        computed = request.num_computed_tokens - request.num_in_flight_tokens  # includes a running load
        return prefill_work(computed if computed > 0 else cached_blocks * self._block_tokens, request.num_tokens)
