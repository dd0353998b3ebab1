"""Weighs loading a hit against computing it. The node forecasts the load; this module prices the alternative.

Prefill times are in seconds, at the engine's total throughput. A request's rank is its scheduling priority in the
engine, and is lower for a more urgent request. All requests have rank 0 unless the engine schedules by priority.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Collection, Iterable

from kvtier.types import LoadKey, Tier

# The node fails the reads of a hung disk or peer by itself, so this only bounds the wait in a queue.
LOAD_TIMEOUT = 480.0
MIN_WAIT = 1.0  # a shorter forecast may be noise, and computing would gain little

_COST_PER_LOAD = 0.25  # the share of a hit's prefill time that is added for each load that the prefill would hold up
_MAX_COUNTED_LOADS = 4  # with more, the GPUs would idle while the disks are overloaded
_MAX_COUNTED_REPLIES = 3  # each adds the whole prefill time; the bound keeps the queue of a slow disk short
_EQUAL_COST_TOKENS = 50_000  # the context at which attention doubles a token's cost, as in Llama-70B

# A load is due within this many seconds of its arrival, or else just after a more urgent load that has already begun.
# So shorter and more urgent hits overtake it only for a while.
_MAX_DUE_OFFSET = 60.0
_RANK_GAP = 0.001  # seconds between the due times of two loads that their ranks have ordered


def prefill_work(first: int, end: int) -> float:
    """Return the cost of computing a request's tokens [first, end), in tokens of a short prompt."""
    mean_context = (first + end) / 2
    return max(end - first, 0) * (1 + mean_context / _EQUAL_COST_TOKENS)


def max_wait(own_prefill: float, queued_prefill: float, other_loads: int, replies: int = 0) -> float:
    """Return the wait for a load beyond which the engine should compute the hit.

    A prefill fills the engine's steps, so it also stalls the running replies, and delays the requests whose loads end
    meanwhile. Loading delays none. Do not count less urgent requests, because a hit must not wait for their sake.

    Args:
        own_prefill: The time to compute the hit.
        queued_prefill: The time to compute what is ahead of it in the engine, including declined hits.
        other_loads: The engine's other requests that wait for a disk or a peer.
        replies: The requests that are generating. They also show that more requests will arrive during the prefill.
    """
    delayed_requests = _COST_PER_LOAD * min(other_loads, _MAX_COUNTED_LOADS) + min(replies, _MAX_COUNTED_REPLIES)
    delay_of_others = own_prefill * delayed_requests
    wait = max(queued_prefill + own_prefill + delay_of_others, MIN_WAIT)
    return min(wait, LOAD_TIMEOUT / 2)  # an admitted load must finish even if its forecast was too low


def slowest_tier(tiers: Collection[Tier]) -> Tier:
    """Return the source that a load of blocks in these tiers waits for. RAM stands for all memory."""
    return next((tier for tier in (Tier.REMOTE, Tier.NVME) if tier in tiers), Tier.RAM)


def new_load_key(
    arrival: float, own_prefill: float, rank: int = 0, open_loads: Iterable[tuple[int, LoadKey]] = ()
) -> LoadKey:
    """Return a key for all reads of a hit. It is due after the more urgent loads and before the less urgent ones.

    Args:
        arrival: The request's arrival, in Unix seconds. The key is never due over a minute earlier.
        own_prefill: The time to compute the hit.
        rank: The request's rank.
        open_loads: The rank and the key of each of the engine's loads that has not ended.
    """
    last_more_urgent, first_less_urgent = -math.inf, math.inf
    for other_rank, key in open_loads:
        if other_rank < rank:
            last_more_urgent = max(last_more_urgent, key.due)
        elif other_rank > rank:
            first_less_urgent = min(first_less_urgent, key.due)

    # The two can be out of order if the less urgent load is over a minute older. The more urgent one then decides.
    gap = first_less_urgent - last_more_urgent
    margin = min(_RANK_GAP, gap / 2) if gap > 0 else _RANK_GAP
    due = min(arrival + min(own_prefill, _MAX_DUE_OFFSET), first_less_urgent - margin)
    due = max(due, last_more_urgent + margin, arrival - _MAX_DUE_OFFSET)

    # Engines seed the module `random`, so it would give all replicas the same IDs.
    return LoadKey(secrets.randbits(64) or 1, due)
