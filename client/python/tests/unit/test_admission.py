"""Tests the price of computing a hit, and the order in which a worker's loads get threads."""

from __future__ import annotations

import math
import random

import pytest

from kvtier import LoadKey, Tier
from kvtier._integration.admission import LOAD_TIMEOUT, max_wait, new_load_key, prefill_work
from kvtier._integration.fetch_queue import ORDERED_THREADS, UNORDERED_THREADS, FetchQueue, Place


@pytest.mark.parametrize(
    ("own", "queued", "loads", "want"),
    [(10, 0, 0, 10), (10, 30, 0, 40), (10, 0, 2, 15), (10, 0, 99, 20), (0.1, 0, 0, 1), (10, 1e4, 0, LOAD_TIMEOUT / 2)],
)
def test_max_wait(own: float, queued: float, loads: int, want: float) -> None:
    assert max_wait(own, queued, loads) == want


@pytest.mark.parametrize(("replies", "want"), [(1, 20), (3, 40), (99, 40)])
def test_prefill_costs_more_if_it_stalls_replies(replies: int, want: float) -> None:
    assert max_wait(10, 0, 0, replies) == want


def test_prefill_costs_more_at_long_contexts() -> None:
    assert prefill_work(0, 100) == pytest.approx(100, rel=0.01)
    assert prefill_work(0, 128 << 10) / (128 << 10) == pytest.approx(2.3, abs=0.1)
    assert prefill_work(0, 1000) + prefill_work(1000, 90_000) == pytest.approx(prefill_work(0, 90_000))
    assert prefill_work(100, 50) == 0


@pytest.mark.parametrize("seed", range(5))
def test_loads_are_due_in_the_order_of_their_ranks(seed: int) -> None:
    rng = random.Random(seed)
    loads: list[tuple[int, LoadKey]] = []
    for arrival in range(30):
        rank = rng.randrange(-3, 3)
        loads.append((rank, new_load_key(arrival, rng.uniform(0, 20), rank, loads)))
    ranks = [rank for rank, _ in sorted(loads, key=lambda load: load[1].due)]
    assert ranks == sorted(ranks)


def test_ranks_advance_a_load_by_at_most_a_minute() -> None:
    assert new_load_key(1000, 5, 0, [(1, LoadKey(1, 0))]).due == 940
    assert new_load_key(1000, 5, 1, [(1, LoadKey(1, 0)), (1, LoadKey(2, 2000))]).due == 1005


@pytest.mark.parametrize(("waited", "urgent_prefill"), [(300, 5), (1, 100)], ids=["long queue", "long urgent hit"])
def test_earlier_request_does_not_overtake_a_more_urgent_load(waited: float, urgent_prefill: float) -> None:
    urgent = new_load_key(1000, urgent_prefill, 0)
    assert urgent.due < new_load_key(1000 - waited, 5, 1, [(0, urgent)]).due < urgent.due + 1


def test_short_hits_overtake_a_long_one_for_a_limited_time() -> None:
    assert new_load_key(1, 0.6).due < new_load_key(0, 10).due < new_load_key(10, 0.6).due
    assert new_load_key(0, 1e4).due < LOAD_TIMEOUT / 2


def crowded_queue() -> FetchQueue[object]:
    """Return a queue with the loads 0 to 99 from peers, of which the first 32 run."""
    queue: FetchQueue[object] = FetchQueue(ORDERED_THREADS)
    for load in reversed(range(100)):
        queue.add(load, Place(100 + load, Tier.REMOTE, math.inf))
    assert queue.take_ready(0) == list(range(32))
    return queue


@pytest.mark.parametrize(
    ("place", "starts"),
    [
        (Place(500, Tier.REMOTE, 9), False),
        (Place(50, Tier.REMOTE, 9), True),
        (Place(500, Tier.NVME, 9), True),
        (Place(None, Tier.NONE, 9), True),
        (Place(500, Tier.REMOTE, 1), True),
    ],
)
def test_reserved_threads(place: Place, starts: bool) -> None:
    queue = crowded_queue()
    queue.add("new", place)
    assert queue.take_ready(now=1) == ["new"] * starts


def test_freed_thread_goes_to_the_earliest_load() -> None:
    queue = crowded_queue()
    assert not queue.withdraw(5)
    assert queue.withdraw(32)
    queue.finish(5)
    assert queue.take_ready(0) == [33]


def test_unordered_loads_start_in_order_of_arrival() -> None:
    queue: FetchQueue[int] = FetchQueue(ORDERED_THREADS)
    for load in range(20):
        queue.add(load, Place(None, Tier.NONE, 100 - load))
    assert queue.take_ready(0) == list(range(UNORDERED_THREADS))
