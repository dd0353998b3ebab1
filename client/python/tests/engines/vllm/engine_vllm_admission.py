"""Tests the decision to load or to compute a hit, and the loads that wait in a node's queues."""

from __future__ import annotations

import functools
import math
from types import SimpleNamespace
from typing import Any

import pytest
from conftest import eventually
from engine_vllm_child import BLOCK
from engine_vllm_scheduling import Start, start, weights  # fixtures
from engine_vllm_sim import Layer, SimulatedEngine, SimulatedWorker
from engine_vllm_stalls import finish, start_loads
from engine_vllm_stepped import STEP_SECONDS, Rig, SteppedEngine, rig, start_session_node, text
from launcher import Node, Nodes
from test_session import CLUSTER

import kvtier
from kvtier._integration.admission import LOAD_TIMEOUT
from kvtier.vllm.handover import Handover

__all__ = ["rig", "start", "weights"]

HIT = 10 * BLOCK
SETTINGS = {"prefill_rate": HIT / 10, "fetch_timeout": None}  # computing a hit takes 10 s
PROMPTS = [text(HIT + 1, seed) for seed in range(8)]

Calls = list[dict[str, Any]]


@pytest.fixture
def node(nodes: Nodes) -> Node:
    return nodes(nvme="256MiB")


def record(monkeypatch: pytest.MonkeyPatch, method: str) -> Calls:
    """Return a list that collects the keyword arguments and the "result" of a method of all clients."""
    calls: Calls = []
    real = getattr(kvtier.Client, method)

    def call(*args: Any, **kwargs: Any) -> Any:
        calls.append(kwargs)
        kwargs["result"] = real(*args, **kwargs)
        return kwargs["result"]

    monkeypatch.setattr(kvtier.Client, method, call)
    return calls


def record_keys(monkeypatch: pytest.MonkeyPatch) -> list[kvtier.LoadKey]:
    """Return a list that collects the key of each load that a node is asked to admit."""
    keys, real = [], kvtier.Client.admit_load

    def admit(client: kvtier.Client, ns: Any, hashes: Any, key: kvtier.LoadKey, **kwargs: Any) -> kvtier.Admission:
        keys.append(key)
        return real(client, ns, hashes, key, **kwargs)

    monkeypatch.setattr(kvtier.Client, "admit_load", admit)
    return keys


def waiting(fetches: Calls) -> Calls:
    return [fetch for fetch in fetches if fetch["timeout"]]


def decisions(engine: SimulatedEngine) -> tuple[float, float]:
    return engine.metric("admitted_loads"), engine.metric("declined_loads")


def start_with_hits(rig: Rig, node: Node, count: int = 1, model: str = "dense", **options: Any) -> SteppedEngine:
    """Start an engine whose node has the first prompts only on its disk."""
    engine = rig.start(node, model, **{"settings": SETTINGS} | options)
    engine.store(*PROMPTS[:count])
    engine.move_to_disk()
    return engine


# The decision.


@pytest.mark.parametrize("model", ["dense", "window", "page sizes", "dflash", "qwen", "kimi"])
@pytest.mark.parametrize("is_queued", [False, True])
def test_declined_hit_is_not_read(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, model: str, is_queued: bool
) -> None:
    unit = 8 if model == "kimi" else None
    engine = rig.start(node, model, settings=SETTINGS, max_num_seqs=1, prefix_match_unit=unit)
    engine.store(text(HIT + 10))
    engine.move_to_disk()
    fetches, prefetches = record(monkeypatch, "fetch"), record(monkeypatch, "prefetch")

    def hit(forecast: float) -> int | None:
        rig.forecast = lambda: forecast
        engine.wipe()
        if is_queued:
            engine.send(text(5), 20)
        return engine.hits(engine.send(text(HIT + 10), params={"kvtier": {"store": False}}))[0]

    assert hit(forecast=12) == 0
    assert (fetches, prefetches) == ([], [])

    loaded = hit(forecast=6)
    assert loaded == engine.metric("declined_tokens") >= 8 * BLOCK
    assert decisions(engine) == (1, 1)
    assert len(rig.max_waits) == 2
    assert prefetches
    (key,) = {call["load"] for call in prefetches + waiting(fetches)}
    assert key is not None
    assert not rig.open_loads


def test_session_is_prefetched_only_by_its_admitted_load(
    rig: Rig, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = start_with_hits(rig, start_session_node(nodes, nvme="256MiB"), 2, max_num_seqs=1)
    prefetches = record(monkeypatch, "prefetch")

    def queued_hit(index: int, forecast: float) -> int | None:
        rig.forecast = lambda: forecast
        engine.send(text(5), 20)
        return engine.hits(engine.send(PROMPTS[index], params={"kvtier": {"session": f"chat-{index}"}}))[0]

    assert queued_hit(0, forecast=math.inf) == 0
    assert prefetches == []

    assert queued_hit(1, forecast=0) == HIT
    assert prefetches
    assert all(call.get("load") for call in prefetches)


def test_hit_in_ram_needs_no_decision(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = rig.start(node, settings=SETTINGS, max_num_seqs=1)
    engine.store(*PROMPTS[:3])
    ends = record(monkeypatch, "end_load")
    assert engine.hits(*(engine.send(prompt, 5) for prompt in PROMPTS[:3])) == [HIT] * 3
    assert (rig.max_waits, ends, decisions(engine)) == ([], [], (0, 0))


def test_decisions_of_a_burst_see_each_other(rig: Rig, node: Node) -> None:
    engine = start_with_hits(rig, node, 4)
    rig.forecast = lambda: 25
    assert engine.hits(*map(engine.send, PROMPTS[:4])) == [0, 0, HIT, HIT]
    assert rig.max_waits == pytest.approx([10, 20, 30, 32.5], abs=0.2)


def test_running_and_queued_misses_count_as_prefill(rig: Rig, node: Node) -> None:
    engine = start_with_hits(rig, node, max_num_batched_tokens=BLOCK)
    engine.hits(*map(engine.send, (PROMPTS[1], PROMPTS[2], PROMPTS[0], PROMPTS[3])))
    assert rig.max_waits == pytest.approx([30], abs=1)


@pytest.mark.parametrize(("replies", "max_wait"), [(1, 20), (5, 40)])
def test_prefill_is_charged_for_the_replies_that_it_stalls(rig: Rig, node: Node, replies: int, max_wait: float) -> None:
    engine = start_with_hits(rig, node)
    running = [engine.send(text(5, seed), 30) for seed in range(replies)]
    engine.step_until(lambda: all(request.num_output_tokens for request in running))
    engine.hits(engine.send(PROMPTS[0]))
    assert rig.max_waits == pytest.approx([max_wait], abs=0.5)


def test_prefill_is_charged_for_its_context(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvtier._integration.admission._EQUAL_COST_TOKENS", HIT)
    engine = start_with_hits(rig, node)
    engine.hits(engine.send(PROMPTS[0][: HIT // 2 + 1]))

    # The second half costs more than the first, which vLLM now has.
    engine.hits(engine.send(PROMPTS[0]))
    assert rig.max_waits == pytest.approx([5 * 1.25, 5 * 1.75])


def test_measured_rate_does_not_count_the_context_twice(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """After prompts of the same length, a hit's own prefill time is the time that they have taken."""
    monkeypatch.setattr("kvtier._integration.admission._EQUAL_COST_TOKENS", HIT)
    monkeypatch.setattr("kvtier._integration.admission.MIN_WAIT", 0)
    engine = start_with_hits(rig, node, 4, settings={}, max_num_batched_tokens=BLOCK)
    engine.hits(engine.send(PROMPTS[0]))
    assert rig.max_waits == pytest.approx([HIT / BLOCK * STEP_SECONDS], rel=0.15)


# Scheduling priorities.


@pytest.mark.parametrize(("policy", "goes_first"), [("priority", True), ("fcfs", False)])
def test_urgent_hit_ignores_a_batch_job(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, policy: str, goes_first: bool
) -> None:
    engine = start_with_hits(rig, node, 4, scheduling_policy=policy)
    admissions = record_keys(monkeypatch)
    rig.hold_loads()
    reply = engine.send(text(5), 60, priority=1)
    for prompt in PROMPTS[:3]:
        engine.send(prompt + text(BLOCK), priority=1)
    engine.step_until(lambda: len(admissions) == 3 and reply.num_output_tokens)

    urgent = engine.send(PROMPTS[3], priority=0)
    engine.step_until(lambda: len(admissions) == 4)
    batch_job = 3 + 3 * 2.5 + 10  # its new blocks, its loads and its reply
    assert rig.max_waits[-1] == pytest.approx(10 if goes_first else 10 + batch_job, abs=0.4)
    assert (admissions[-1].due < min(key.due for key in admissions[:-1])) == goes_first

    rig.release_loads()
    assert engine.hits(urgent) == [HIT]


@pytest.mark.parametrize(("policy", "goes_first"), [("priority", False), ("fcfs", True)])
def test_short_hit_overtakes_no_more_urgent_one(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, policy: str, goes_first: bool
) -> None:
    engine = start_with_hits(rig, node, 2, scheduling_policy=policy, settings=SETTINGS | {"prefill_rate": HIT / 60})
    admissions = record_keys(monkeypatch)
    engine.hits(engine.send(PROMPTS[0][: 8 * BLOCK + 1], priority=0), engine.send(PROMPTS[1][: BLOCK + 1], priority=1))
    assert (admissions[1].due < admissions[0].due) == goes_first


@pytest.mark.parametrize(("policy", "prefetched"), [("priority", [2, 0]), ("fcfs", [0, 1])])
def test_prefetches_follow_the_order_of_vllms_queue(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, policy: str, prefetched: list[int]
) -> None:
    monkeypatch.setattr("kvtier.vllm.scheduler._PREFETCH_DEPTH", 2)
    engine = start_with_hits(rig, node, 3, scheduling_policy=policy, max_num_seqs=1)
    prefetches = record(monkeypatch, "prefetch")
    engine.send(text(5), 20)

    # The number of blocks that a prefetch admits tells the requests apart.
    for index, priority in enumerate([1, 1, 0]):
        engine.send(PROMPTS[index][: (index + 1) * BLOCK + 1], priority=priority)
    engine.step(5)
    assert [call["result"].admitted - 1 for call in prefetches if "tier" not in call] == prefetched


@pytest.mark.parametrize(("policy", "waits"), [("priority", False), ("fcfs", True)])
def test_urgent_hit_does_not_wait_for_the_turn_of_a_shared_load(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, policy: str, waits: bool
) -> None:
    engine = start_with_hits(rig, node, scheduling_policy=policy)
    monkeypatch.setattr("kvtier.vllm.scheduler._PREFETCH_DEPTH", 0)  # a prefetch would bring the hit into RAM
    slow = engine.send(PROMPTS[0], priority=1)
    rig.hold_loads(slow)
    engine.step_until(lambda: any(task.load for task in rig.tasks))

    urgent = engine.send(PROMPTS[0], priority=0)
    engine.step(20)
    assert urgent.is_finished() != waits

    rig.release_loads()
    assert engine.hits(slow, urgent) == [HIT, HIT]


def test_urgent_request_waits_for_few_of_a_batch_jobs_loads(rig: Rig, node: Node) -> None:
    """vLLM serves the requests that have begun a load first, whatever their priority."""
    engine = rig.start(node, scheduling_policy="priority", max_num_batched_tokens=BLOCK, max_num_seqs=32)
    prefixes = [text(2 * BLOCK, ("prefix", seed)) for seed in range(20)]
    engine.store(*(prefix + text(1) for prefix in prefixes))
    job = [engine.send(prefix + text(BLOCK, "suffix"), priority=1) for prefix in prefixes]
    engine.step_until(job[0].is_finished)

    urgent = engine.send(text(5), priority=0)
    engine.step_until(urgent.is_finished)
    assert sum(request.is_finished() for request in job) <= 5
    assert engine.hits(*job) == [2 * BLOCK] * len(job)


def test_stalled_loads_hold_up_neither_an_urgent_hit_nor_one_in_ram(rig: Rig, node: Node) -> None:
    engine = start_with_hits(rig, node, 2, scheduling_policy="priority", max_num_batched_tokens=BLOCK // 2)
    engine.send(PROMPTS[2])
    engine.wipe()
    stalled = engine.send(PROMPTS[0] + text(BLOCK * 3 // 2), priority=1)
    rig.hold_loads(stalled)
    engine.step_until(lambda: any(task.load for task in rig.tasks))

    others = [engine.send(PROMPTS[1], priority=0), engine.send(PROMPTS[2], priority=1)]
    engine.step_until(lambda: all(request.is_finished() for request in others))
    rig.release_loads()
    assert engine.hits(stalled, *others) == [HIT] * 3


# Changes of a hit, and exceptions to the decision.


@pytest.mark.parametrize(("model", "hit"), [("dense", 6 * BLOCK), ("window", 4 * BLOCK), ("qwen", 4 * BLOCK)])
def test_declined_hit_keeps_its_prefix_in_ram(rig: Rig, node: Node, model: str, hit: int) -> None:
    engine = rig.start(node, model, settings=SETTINGS)
    engine.store(PROMPTS[0][: 4 * BLOCK + 1], PROMPTS[0])
    engine.move_to_disk(first=6)
    rig.forecast = lambda: math.inf
    assert engine.hits(engine.send(PROMPTS[0])) == [hit]
    assert (engine.metric("declined_tokens"), engine.metric("failed_loads")) == (HIT - hit, 0)


@pytest.mark.parametrize(
    ("model", "blocks_in_ram", "is_queued", "max_wait"),
    [
        ("window", 0, False, 3),
        ("qwen", 0, False, 3),
        ("window", 5, False, 6),  # the node deducts the half that is in RAM
        ("window", 0, True, 13),  # the prefetch reads while a miss is computed
        ("dense", 0, False, 10),  # it keeps what has arrived
    ],
)
def test_load_that_would_exceed_fetch_timeout_is_declined(
    rig: Rig, node: Node, model: str, blocks_in_ram: int, is_queued: bool, max_wait: float
) -> None:
    engine = rig.start(node, model, settings=SETTINGS | {"fetch_timeout": 3}, max_num_batched_tokens=HIT // 2)
    engine.store(PROMPTS[0])
    engine.move_to_disk(first=blocks_in_ram)
    prompts = [PROMPTS[1], PROMPTS[0]] if is_queued else [PROMPTS[0]]
    engine.hits(*map(engine.send, prompts))
    assert rig.max_waits == pytest.approx([max_wait], abs=0.2)


@pytest.mark.parametrize(("forecast", "hit"), [(5, HIT), (15, 0)])
def test_hit_of_another_size_is_decided(rig: Rig, node: Node, forecast: float, hit: int) -> None:
    options = {"hf_overrides": {"num_key_value_heads": 4}, "worker": SimulatedWorker}  # its bytes can be resharded
    writer = rig.start(node, tensor_parallel_size=2, **options)
    writer.add(PROMPTS[0])
    writer.drain()
    writer.move_to_disk()

    engine = rig.start(node, settings=SETTINGS, **options)
    rig.forecast = lambda: forecast
    engine.add(PROMPTS[0])
    engine.drain()
    assert engine.metric("hit_tokens") == hit
    assert rig.max_waits == pytest.approx([10], abs=0.1)


@pytest.mark.parametrize("forecast", [5, 15])
def test_parallel_samples_share_one_decision(rig: Rig, node: Node, forecast: float) -> None:
    engine = start_with_hits(rig, node)
    rig.forecast = lambda: forecast
    samples = start_loads(engine, *[PROMPTS[0]] * 4)
    engine.step(int(11 / STEP_SECONDS))  # longer than their prefill
    assert finish(engine, *samples)[1:] == [HIT] * 3
    assert (len(rig.max_waits), engine.metric("loads")) == (1, int(forecast == 5))


def test_hit_that_leaves_ram_while_it_is_queued_is_decided(rig: Rig, node: Node) -> None:
    engine = rig.start(node, settings=SETTINGS)
    engine.store(PROMPTS[0])
    rig.forecast = lambda: math.inf
    rig.is_due = lambda task: task.pool != "kvtier-prefetch"  # a prefetch would keep it in RAM
    with engine.no_free_blocks():
        request = engine.send(PROMPTS[0])
        engine.step(3)
        engine.move_to_disk()
        engine.step(int(1.2 / STEP_SECONDS))
    assert finish(engine, request) == [0]


@pytest.mark.parametrize(("model", "hit"), [("dense", 4 * BLOCK), ("window", 0)])
def test_decline_is_revised_if_vllm_evicts_its_prefix(rig: Rig, node: Node, model: str, hit: int) -> None:
    engine = rig.start(node, model, settings=SETTINGS, max_num_seqs=1)
    engine.store(PROMPTS[0])
    engine.hits(engine.send(PROMPTS[0][: 4 * BLOCK + 1], params={"kvtier": {"store": False}}))
    engine.move_to_disk(first=4)
    rig.forecast = lambda: math.inf
    engine.send(text(5), 20)
    request = engine.send(PROMPTS[0])
    engine.step_until(lambda: rig.max_waits)

    engine.pool.evict_blocks(set(range(engine.pool.num_gpu_blocks)))
    assert engine.hits(request) == [hit]
    assert (len(rig.max_waits), engine.metric("failed_loads")) == (2, 0)


@pytest.mark.parametrize(("blocks", "hit"), [(10, HIT), (2, 0), (0, 0)])
def test_handover_forces_a_load_only_for_its_own_request(rig: Rig, node: Node, blocks: int, hit: int) -> None:
    engine = start_with_hits(rig, node, 2)
    rig.forecast = lambda: math.inf
    link = engine.connector_scheduler.link
    params = Handover(link.client.node.hex(), link.fingerprint(), blocks).to_params()
    assert engine.hits(engine.send(PROMPTS[0], params=params), engine.send(PROMPTS[1])) == [hit, 0]


@pytest.mark.parametrize("doubt", ["unknown rate", "failed call", "slow call"])
def test_hit_is_loaded_when_in_doubt(rig: Rig, node: Node, doubt: str) -> None:
    def forecast() -> float:
        if doubt == "failed call":
            raise kvtier.UnavailableError("injected")
        return math.inf

    start_with_hits(rig, node)
    engine = rig.start(node, settings={} if doubt == "unknown rate" else SETTINGS)
    rig.forecast = forecast
    rig.is_due = lambda task: doubt != "slow call" or task.pool != "kvtier-prefetch"
    request = engine.send(PROMPTS[0])
    engine.step_until(request.is_finished)
    assert finish(engine, request) == [HIT]
    assert not rig.open_loads


@pytest.mark.parametrize(("overlap", "stages"), [(False, 1), (True, 1), (False, 2)])
def test_prefill_rate_is_that_of_the_whole_batch(rig: Rig, node: Node, overlap: bool, stages: int) -> None:
    options = {"max_num_batched_tokens": 128, "long_prefill_token_threshold": 16, "pipeline_parallel_size": stages}
    engine = rig.start(node, overlap=overlap, **options)
    for burst in range(2):
        engine.hits(*(engine.send(text(HIT, (burst, i)), 10) for i in range(8)))
        engine.step(500)  # idle
    assert engine.metric("prefill_tokens_per_second") == pytest.approx(128 / STEP_SECONDS, rel=0.1)


# Waiting.


@pytest.mark.parametrize(("settings", "timeout"), [({}, LOAD_TIMEOUT), ({"fetch_timeout": 30}, 30)])
def test_every_rank_fetches_with_the_key_and_timeout_of_its_load(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any], timeout: float
) -> None:
    engine = start_with_hits(rig, node, settings=SETTINGS | settings, tensor_parallel_size=2)
    monkeypatch.setattr("kvtier.vllm.scheduler._PREFETCH_DEPTH", 0)
    monkeypatch.setattr("kvtier._integration.loader.time", SimpleNamespace(monotonic=lambda: 0))
    fetches = record(monkeypatch, "fetch")
    assert engine.hits(engine.send(PROMPTS[0])) == [HIT]

    assert [fetch["timeout"] for fetch in waiting(fetches)] == [timeout, timeout]
    assert all(fetch["load"] for fetch in waiting(fetches))


def test_refused_fetch_is_retried(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = start_with_hits(rig, node)
    refusal = kvtier.UnavailableError("64 fetches of this attachment are already waiting for I/O")
    refusal.retry_after = 0.001
    refusals, real = [refusal] * 4, kvtier.Client.fetch

    def fetch(*args: Any, **kwargs: Any) -> kvtier.Lease:
        if refusals:
            raise refusals.pop()
        return real(*args, **kwargs)

    monkeypatch.setattr(kvtier.Client, "fetch", fetch)
    assert engine.hits(engine.send(PROMPTS[0])) == [HIT]


def test_load_that_starts_in_a_pause_of_the_node_survives(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvtier._integration.loader._MAX_NODE_PAUSE", 60)
    engine = rig.start(node, settings={"stall_timeout": 5})
    engine.store(PROMPTS[0])
    (request,) = start_loads(engine, PROMPTS[0])

    worker = engine.clients[1]
    node.freeze()
    with pytest.raises(kvtier.UnavailableError):
        worker.lookup(engine.connector_scheduler.link.namespace(), request.block_hashes, call_timeout=60, ask_node=True)
    rig.is_due = lambda task: task.pool == "kvtier-load"
    engine.step()

    node.thaw()
    assert finish(engine, request) == [HIT]


class PeerHits:
    """An engine with real threads, whose hits are on a peer. Freezing the peer makes their loads wait."""

    def __init__(self, start: Start, nodes: Nodes, prompts: list[list[int]], **settings: Any) -> None:
        self.peer = start_session_node(nodes, name="peer", peer_timeout="1m")
        self.node = nodes(name="local", join=self.peer.peers, peer_timeout="1m", **CLUSTER)
        options = {"max_num_seqs": 128, "num_gpu_blocks_override": 300}
        writer = start(self.peer, [Layer()], engine=options)
        writer.run(*prompts, new=1)
        self.engine = start(self.node, [Layer()], engine=options, **{"fetch_timeout": 400} | settings)
        self.link = self.engine.connector_scheduler.link
        for request in writer.requests.values():
            self.await_tier(request.block_hashes, kvtier.Tier.REMOTE)

    def await_tier(self, hashes: list[bytes], tier: kvtier.Tier) -> None:
        lookup = functools.partial(self.link.client.lookup, self.link.namespace(), hashes, counted=False)
        eventually(f"the blocks in {tier.name}", lambda: set(lookup().tiers) == {tier})


@pytest.mark.parametrize("load_mode", ["copy", "in_place"])
@pytest.mark.parametrize("event", ["abort", "shutdown", "frozen node"])
def test_waiting_load_ends_early(
    start: Start, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, load_mode: str, event: str
) -> None:
    hits = PeerHits(start, nodes, PROMPTS[:1], load_mode=load_mode, stall_timeout=5)
    engine, fetches = hits.engine, record(monkeypatch, "fetch")

    # The worker must free its place by itself, as it does when its node is not the scheduler's.
    monkeypatch.setattr(hits.link.client, "end_load", lambda _: None)
    hits.peer.freeze()
    request = engine.add(PROMPTS[0])
    engine.step_until(lambda: waiting(fetches))

    if event == "frozen node":
        hits.node.freeze()
        engine.step_until(request.is_finished)
        hits.node.thaw()
        assert engine.metric("failed_loads") == 1
        return

    if event == "shutdown":
        engine.close()
    else:
        engine.core.abort_requests([request.request_id])
        engine.drain()
    (fetch,) = waiting(fetches)
    assert fetch["result"].misses[0].reason is kvtier.Reason.CANCELLED
    assert (engine.metric("loads"), engine.metric("failed_loads")) == (0, 0)


def test_waiting_load_survives_a_pause_of_the_node(start: Start, nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvtier._integration.loader._MAX_NODE_PAUSE", 60)
    hits = PeerHits(start, nodes, PROMPTS[:1], stall_timeout=5)
    engine, fetches = hits.engine, record(monkeypatch, "fetch")
    hits.peer.freeze()
    engine.add(PROMPTS[0])
    engine.step_until(lambda: waiting(fetches))

    hits.node.freeze()
    eventually("the breaker to open", lambda: not engine.workers[0].connector.worker.link.client.attached)
    hits.node.thaw()
    hits.peer.thaw()
    engine.drain()
    assert (engine.metric("hit_tokens"), engine.metric("failed_loads")) == (HIT, 0)


def test_stalled_loads_delay_no_load_from_a_disk(start: Start, nodes: Nodes) -> None:
    prompts = [text(BLOCK + 1, seed) for seed in range(10, 80)]
    hits = PeerHits(start, nodes, prompts, load_mode="copy", prefill_rate=1)
    engine = hits.engine
    engine.run(PROMPTS[0])
    engine.clear_vllm_cache()
    hits.link.client.demote(hits.link.namespace(), engine.requests["0"].block_hashes)
    hits.await_tier(engine.requests["0"].block_hashes, kvtier.Tier.NVME)

    hits.peer.freeze()
    stalled = [engine.add(prompt, 1) for prompt in prompts]
    engine.step_until(lambda: engine.metric("admitted_loads") == len(stalled))
    engine.step_until(engine.add(PROMPTS[0], 1).is_finished)
    assert engine.metric("hit_tokens") == HIT

    hits.peer.thaw()
    engine.drain()
    assert (engine.metric("loads"), engine.metric("failed_loads")) == (len(stalled) + 1, 0)
