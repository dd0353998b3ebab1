"""Finds a queued request's hit, decides whether it is loaded or computed, and prefetches it into the node's RAM.

Every rank looks a request up, but only rank 0 decides. It then reports no more than the node has admitted, and the
ranks load the longest prefix that all have reported. So unlike `admission`, this module may use clocks and the node's
answers, but nothing here starts a lookup in SGLang.

Decisions and prefetches share one thread. So each decision sees the earlier ones, and a load's admission, prefetch
and end reach the node in order. Block indexes count from the start of the prompt.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

import torch

from kvtier._integration.admission import LOAD_TIMEOUT, MIN_WAIT, max_wait, new_load_key, prefill_work
from kvtier._integration.link import NodeLink
from kvtier._integration.logs import log_failure
from kvtier._integration.prefill import MIN_SAMPLE_TOKENS, PrefillRate
from kvtier._util.threads import start_pool
from kvtier.errors import KvtierError
from kvtier.prefetch import Ticket
from kvtier.sglang import metrics
from kvtier.sglang.transfers import MISS, Found, Transfers
from kvtier.types import BLOCK_HASH_BYTES, LoadKey, Tier

# A load's key crosses a collective as two signed integers.
_ID_OFFSET = 1 << 63
_ABSTAIN = (1 << 63) - 1

_NO_KEY = LoadKey(1, 0)  # of a lookup that no read follows


@dataclass(frozen=True)
class Prompt:
    """What a lookup asks for."""

    hashes: bytes  # from the prompt's first block
    first: int  # SGLang has the earlier blocks

    def until(self, end: int) -> bytes:
        """Return the hashes of the blocks [first, end)."""
        return self.hashes[self.first * BLOCK_HASH_BYTES : end * BLOCK_HASH_BYTES]


class Answer(list[int]):
    """The lengths that a lookup gives to SGLang. It hands them back, and the linker needs the rest for the load."""

    def __init__(self, found: Found, request: Any, prompt: Prompt, key: LoadKey) -> None:
        super().__init__(found.lengths)
        self.source = found.source
        self.request = request
        self.prompt = prompt
        self.key = key  # only rank 0's is used


def agree(
    answer: list[int], pages: int, rank: int, reduce: Callable[[torch.Tensor, Any], None]
) -> tuple[int, bool, LoadKey]:
    """Compare the ranks' answers to a lookup of so many pages, in one collective. All ranks must call this together.

    Returns:
        The longest length that all have found. Unless that is 0, also whether all have found their hits in memory,
        and rank 0's key.
    """
    is_in_memory, key_id, due_micros = 0, _ABSTAIN, _ABSTAIN
    if isinstance(answer, Answer):  # SGLang replaces that of a discarded lookup with an empty list
        is_in_memory = int(answer.source is Tier.RAM)
        if rank == 0:
            key_id, due_micros = answer.key.id - _ID_OFFSET, int(answer.key.due * 1e6)

    is_found = torch.zeros(pages + 1, dtype=torch.int64)
    is_found[[0, *answer]] = 1
    vote = torch.cat([torch.tensor([is_in_memory, key_id, due_micros]), is_found])
    reduce(vote, torch.distributed.ReduceOp.MIN)

    is_in_memory, key_id, due_micros = vote[:3].tolist()
    return int(vote[3:].nonzero()[-1]), bool(is_in_memory), LoadKey(key_id + _ID_OFFSET, due_micros / 1e6)


@dataclass(frozen=True)
class _Decision:
    first: int  # of the blocks that the node has considered
    limit: int | None  # the end of the blocks to load if the hit is declined, and otherwise None
    key: LoadKey


@dataclass(eq=False)
class _Hit:
    """The hit of one queued request."""

    tokens: int = 0  # of the request
    rank: int = 0  # see `rank_of`
    arrival: float = field(default_factory=time.time)

    # Written by the scheduler thread.
    prompt: Prompt | None = None  # as of the latest lookup
    is_due: bool = False  # SGLang has accepted the request, so that it now waits only for its load
    needs_end: bool = False  # the decision thread has been given the hit since `end_load`
    # Its latest lookup may get a decision, even after `end_load` if another rank has failed to start that lookup.
    awaits_decision: bool = False
    has_ended: bool = False  # the request has left the queue

    # Written when a load ends.
    failed_end: int | None = None  # the end of a load that has failed on this rank

    # Written by the decision thread.
    decision: _Decision | None = None
    tickets: list[Ticket] = field(default_factory=list)  # a refused prefetch is repeated when another load ends

    # Written by several.
    end: int = 0  # of the prefix that the request will not compute, as far as that is known
    needs_prefetch: bool = False


def rank_of(scheduler: Any, request: Any) -> int:
    """Return a number that is lower for a more urgent request. It is 0 unless SGLang schedules by priority."""
    if scheduler is None or not scheduler.enable_priority_scheduling:
        return 0
    priority = int(request.priority)
    return priority if scheduler.schedule_low_priority_values_first else -priority


def _work_of_batch(batch: Any) -> float:
    """Return the cost of a batch's prefill, or 0 if it has too few tokens for a sample."""
    if not batch or not batch.forward_mode.is_extend() or batch.extend_num_tokens < MIN_SAMPLE_TOKENS:
        return 0
    chunks = zip(batch.prefix_lens, batch.extend_lens, strict=True)
    return sum(prefill_work(first, first + tokens) for first, tokens in chunks)


class PrefillTimer:
    """Samples the time during which a prefill is in flight. Used on the scheduler thread."""

    def __init__(self, rate: PrefillRate, overlaps: bool) -> None:
        """overlaps says that SGLang waits for a batch only after it has launched the next one."""
        self._rate = rate
        self._overlaps = overlaps
        self._last_step = 0.0
        self._in_flight = 0.0  # as counted by `prefill_work`
        self._seconds = 0.0  # that no sample includes yet

    def on_step(self, last_batch: Any, now: float) -> None:
        """Sample the step that has just ended, given the batch that it has launched, if any."""
        launched = _work_of_batch(last_batch)
        if launched or self._in_flight:
            self._seconds += now - self._last_step
        self._last_step = now

        ended = self._in_flight if self._overlaps else launched
        self._in_flight = launched if self._overlaps else 0
        if ended:
            self._rate.record(ended, self._seconds)
            self._seconds = 0.0


class Hits:
    """The hits of the queued requests, on one rank. The scheduler thread calls it."""

    def __init__(
        self,
        link: NodeLink,
        transfers: Transfers,
        rate: PrefillRate,
        *,
        rank: int,
        local_parts: int,
        block_tokens: int,
        load_timeout: float,
        scheduler: Any,
    ) -> None:
        """Start without requests.

        Args:
            link: Reaches the node.
            transfers: Runs the lookups.
            rate: The engine's prefill throughput.
            rank: Rank 0 decides and prefetches for all.
            local_parts: The parts that the ranks on this server read.
            block_tokens: SGLang's page size.
            load_timeout: The seconds after which SGLang discards an incomplete load.
            scheduler: SGLang's Scheduler, or None outside an engine.
        """
        self._link = link
        self._transfers = transfers
        self._rate = rate
        self._decides = rank == 0
        self._local_parts = local_parts
        self._block_tokens = block_tokens
        self._load_timeout = load_timeout
        self._scheduler = scheduler

        self._thread = start_pool(1, "kvtier-prefetch")
        self._hits: dict[Any, _Hit] = {}  # by request
        self._open_loads: dict[_Hit, LoadKey] = {}  # those with a decision; written by the decision thread
        self._prefetching: Future[None] | None = None
        self._is_ram_full = False  # the node has refused a prefetch, and no load has ended since

    # A request's stay in the queue.

    def begin(self, request: Any) -> None:
        self.end(request)
        tokens = len(request.origin_input_ids) + len(request.output_ids)
        self._hits[request] = _Hit(tokens, rank_of(self._scheduler, request))

    def on_load_failed(self, request: Any, end: int) -> None:
        """Note that a load up to a block has failed. Any thread may call this."""
        if (hit := self._hits.get(request)) is not None:
            hit.failed_end = end

    def end_load(self, request: Any) -> None:
        """Free what a request holds on the node, once all ranks have ended its load or found nothing to load."""
        if (hit := self._hits.get(request)) is not None:
            self._end_load(hit)

    def end(self, request: Any) -> None:
        """Forget a request that has left the queue. Idempotent."""
        if (hit := self._hits.pop(request, None)) is not None:
            hit.has_ended = True
            hit.needs_end |= hit.awaits_decision
            self._end_load(hit)

    def _end_load(self, hit: _Hit) -> None:
        hit.needs_prefetch = False
        if hit.needs_end:
            hit.needs_end = False
            self._submit(self._release, hit)

    def close(self) -> None:
        self._thread.shutdown()

    def _submit(self, job: Callable[..., None], *args: Any) -> Future[None]:
        return self._transfers.track(self._thread.submit(job, *args))

    # Lookups.

    def lookup(self, request: Any, prompt: Prompt, is_due: bool) -> Future[Answer]:
        """Start a lookup. is_due says that a load follows it, so that a hit on a disk or a peer needs its decision.

        Raises:
            UnavailableError: The node is down or hung.
        """
        hit = self._hits.get(request) or _Hit()
        counted = self._decides and hit.prompt is None  # only the first lookup counts in the node's hit rate
        finding = self._transfers.lookup(prompt.hashes, prompt.first, counted)
        hit.is_due = is_due
        hit.prompt = prompt

        is_in_memory = finding.done() and finding.result().source is Tier.RAM
        hit.awaits_decision = self._decides and is_due and not is_in_memory
        hit.needs_end |= hit.awaits_decision

        # SGLang cannot cancel the lookup, but its calls are bounded.
        answer: Future[Answer] = self._transfers.track(Future())
        answer.set_running_or_notify_cancel()

        def finish(choose: Callable[[], tuple[Found, LoadKey]]) -> None:
            try:
                found, key = choose()
            except Exception as e:  # all ranks wait for the answer
                log_failure("lookup", e)
                found, key = MISS, _NO_KEY
            hit.end = prompt.first + found.longest
            hit.needs_prefetch = found.longest > 0 and not is_due
            answer.set_result(Answer(found, request, prompt, key))

        def on_found(_: object) -> None:
            # After a failed load, a shorter hit shows that pages had been evicted. The same one would fail again.
            found = finding.result()
            if hit.failed_end is not None and prompt.first + found.longest >= hit.failed_end:
                found = MISS

            if not is_due:
                finish(lambda: (found, _NO_KEY))
            elif self._decides and found.source is not Tier.RAM:
                self._thread.submit(finish, lambda: self._admit(hit, prompt, found))
            else:
                finish(lambda: (found, self._new_key(hit, prompt.first, prompt.first + found.longest)))

        finding.add_done_callback(on_found)
        return answer

    def _new_key(self, hit: _Hit, first: int, end: int) -> LoadKey:
        """Return a key for the reads of the blocks [first, end), which orders them among this engine's other loads."""
        own_prefill = self._work_of_blocks(first, end) / self._rate.for_ordering
        open_loads = [(other.rank, key) for other, key in self._open_loads.copy().items()]
        return new_load_key(hit.arrival, own_prefill, hit.rank, open_loads)

    def _work_of_blocks(self, first: int, end: int) -> float:
        return prefill_work(first * self._block_tokens, end * self._block_tokens)

    # Prefetches.

    def prefetch(self, waiting: Sequence[Any]) -> None:
        """Decide on requests that SGLang has yet to accept, and prefetch their hits, unless that is under way."""
        is_busy = self._prefetching is not None and not self._prefetching.done()
        if not self._decides or is_busy or not self._link.client.attached:
            return

        hits = [self._hits[request] for request in waiting if request in self._hits]
        due = [hit for hit in hits if hit.needs_prefetch and hit.prompt is not None]
        if self._is_ram_full:
            due = [hit for hit in due if not hit.needs_end]  # only new arrivals, which still need their decision
        for hit in due:
            hit.needs_end = True
        if due:
            self._prefetching = self._submit(self._prefetch_in_order, due)

    # On the decision thread. It reads counters that the scheduler changes, which an estimate can tolerate.

    def _prefetch_in_order(self, hits: Iterable[_Hit]) -> None:
        for hit in hits:
            try:
                if hit.needs_prefetch and hit.prompt is not None:
                    self._prefetch(hit, hit.prompt)
            except Exception as e:
                hit.needs_prefetch = False
                log_failure("prefetch", e)

    def _prefetch(self, hit: _Hit, prompt: Prompt) -> None:
        """Bring the admitted part of a hit into RAM, and keep it there until it is loaded."""
        found, key = self._transfers.find(prompt.hashes, prompt.first), None
        if found.source is not Tier.RAM:
            found, key = self._admit(hit, prompt, found)
        hit.end = prompt.first + found.longest

        if not found.longest:
            hit.needs_prefetch = False
            return
        if self._is_ram_full:  # a later hit must not take the space that an earlier one waits for
            return

        ticket = self._link.client.prefetch(
            self._link.namespace(),
            prompt.until(hit.end),
            first_block=prompt.first,
            parts=self._local_parts,
            timeout=LOAD_TIMEOUT,
            load=key,
        )
        hit.tickets.append(ticket)
        hit.needs_prefetch = ticket.refused > 0
        self._is_ram_full = ticket.refused > 0

    def _admit(self, hit: _Hit, prompt: Prompt, found: Found) -> tuple[Found, LoadKey]:
        """Return what to load of a hit that is not in memory, and the key of its reads."""
        if hit.has_ended:  # nothing would end the load
            return MISS, _NO_KEY

        # The node has not considered the blocks that SGLang has evicted since the decision.
        if hit.decision is not None and prompt.first < hit.decision.first:
            self._link.client.end_load(hit.decision.key)
            hit.decision = None
        if hit.decision is None:
            hit.decision = self._decide(hit, prompt, prompt.first + found.longest)

        limit = hit.decision.limit
        if limit is not None:  # a shorter prefix needs another window or state
            found = self._transfers.find(prompt.hashes[: limit * BLOCK_HASH_BYTES], prompt.first)
        return found, hit.decision.key

    def _decide(self, hit: _Hit, prompt: Prompt, end: int) -> _Decision:
        blocks = end - prompt.first
        key = self._open_loads[hit] = self._new_key(hit, prompt.first, end)
        try:
            admission = self._link.client.admit_load(
                self._link.namespace(),
                prompt.until(end),
                key,
                first_block=prompt.first,
                parts=self._local_parts,
                max_wait=self._max_wait(hit, prompt.first, end),
            )
        except Exception as e:  # when in doubt, load
            log_failure("admitting a load", e)
            return _Decision(prompt.first, None, key)

        if not admission.declined:
            return _Decision(prompt.first, None, key)
        metrics.count_declined_tokens((blocks - admission.admitted_blocks) * self._block_tokens)
        return _Decision(prompt.first, prompt.first + admission.admitted_blocks, key)

    def _max_wait(self, hit: _Hit, first: int, end: int) -> float:
        """Return the argument of `Client.admit_load` for the blocks [first, end)."""
        if not self._rate.is_known:
            return 0

        queued_work = self._unfinished_work()
        loads = 0
        for other in list(self._hits.values()):
            decision = other.decision
            is_earlier = other.arrival < hit.arrival or decision is not None
            is_ahead = other.rank < hit.rank or (other.rank == hit.rank and is_earlier)
            if other is hit or other.prompt is None or not is_ahead:
                continue
            queued_work += prefill_work(other.end * self._block_tokens, other.tokens)
            loads += decision is not None and decision.limit is None

        rate = self._rate.tokens_per_second
        queued_prefill = queued_work / rate
        own_prefill = self._work_of_blocks(first, end) / rate
        worthwhile_wait = max_wait(own_prefill, queued_prefill, loads, self._count_replies(hit.rank))

        # A load that runs into its timeout only wastes reads. A prefetch has a head start until its turn.
        head_start = 0 if hit.is_due else queued_prefill
        return min(worthwhile_wait, max(head_start + self._load_timeout, MIN_WAIT))

    def _unfinished_work(self) -> float:
        """Return the cost of the rest of the prefill that SGLang has begun. It finishes that whatever its priority."""
        request = self._scheduler.chunked_req if self._scheduler is not None else None
        if request is None:
            return 0
        return prefill_work(request.extend_end, len(request.full_untruncated_fill_ids))

    def _count_replies(self, rank: int) -> int:
        """Return how many requests are generating, without those that are less urgent than a rank."""
        running = list(self._scheduler.running_batch.reqs) if self._scheduler is not None else []
        return sum(rank_of(self._scheduler, request) <= rank for request in running)

    def _release(self, hit: _Hit) -> None:
        if hit.decision is not None:
            self._link.client.end_load(hit.decision.key)
        for ticket in hit.tickets:
            with contextlib.suppress(KvtierError):  # the node releases the pages when the prefetch expires
                ticket.cancel()
        hit.decision = None
        self._open_loads.pop(hit, None)
        hit.tickets.clear()
        self._is_ram_full = False
