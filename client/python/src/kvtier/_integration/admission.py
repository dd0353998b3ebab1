"""Weighs loading a hit against computing it. The node forecasts the load; this module prices the alternative.

Prefill times are in seconds, at the engine's total throughput.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection

from kvtier.types import LoadKey, Tier

# The node fails the reads of a hung disk or peer by itself, so this only bounds the wait in a queue.
LOAD_TIMEOUT = 480.0
MIN_WAIT = 1.0  # a shorter forecast may be noise, and computing would gain little

_COST_PER_LOAD = 0.25  # the share of a hit's prefill time that is added for each load that the prefill would hold up
_MAX_COUNTED_LOADS = 4  # with more, the GPUs would idle while the disks are overloaded
_MAX_DUE_DELAY = 60.0  # so that shorter hits cannot overtake a long one until it times out


def max_wait(own_prefill: float, queued_prefill: float, other_loads: int) -> float:
    """Return the wait for a load beyond which the engine should compute the hit.

    A prefill fills the engine's steps, so it also delays the requests whose loads end meanwhile. Loading delays none.

    Args:
        own_prefill: The time to compute the hit.
        queued_prefill: The time to compute what is ahead of it in the engine, including declined hits.
        other_loads: The engine's other requests that wait for a disk or a peer.
    """
    delay_of_others = own_prefill * _COST_PER_LOAD * min(other_loads, _MAX_COUNTED_LOADS)
    wait = max(queued_prefill + own_prefill + delay_of_others, MIN_WAIT)
    return min(wait, LOAD_TIMEOUT / 2)  # an admitted load must finish even if its forecast was too low


def slowest_tier(tiers: Collection[Tier]) -> Tier:
    """Return the source that a load of blocks in these tiers waits for. RAM stands for all memory."""
    return next((tier for tier in (Tier.REMOTE, Tier.NVME) if tier in tiers), Tier.RAM)


def new_load_key(arrival: float, own_prefill: float) -> LoadKey:
    """Return a key for all reads of a hit. arrival is the request's, in Unix seconds."""
    # Engines seed the module `random`, so it would give all replicas the same IDs.
    return LoadKey(secrets.randbits(64) or 1, arrival + min(own_prefill, _MAX_DUE_DELAY))
