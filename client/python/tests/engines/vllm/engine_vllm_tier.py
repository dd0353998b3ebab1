"""Tests kvtier.vllm_tier with vLLM's spec, host region and tiering manager, which need no GPU."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import itertools
import threading
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import conftest
import numpy as np
import pytest
from conftest import LAYOUT, chain_lengths, eventually, local_client
from launcher import Node, Nodes
from test_session_tracker import start_two_nodes
from vllm.v1.kv_offload import base
from vllm.v1.kv_offload.base import (
    LookupResult,
    ReqContext,
    ScheduleEndContext,
    make_offload_key,
)
from vllm.v1.kv_offload.config import (
    OffloadingCacheConfig,
    OffloadingConfig,
    OffloadingGroupConfig,
    OffloadingModelConfig,
    OffloadingParallelConfig,
)
from vllm.v1.kv_offload.tiering.base import SecondaryTierManager
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

import kvtier
import kvtier.hashing
from kvtier._integration.admission import LOAD_TIMEOUT
from kvtier._integration.prefill import PrefillRate
from kvtier.types import Admission
from kvtier.vllm.offloading import EngineRequests
from kvtier.vllm.salts import salted_hashes

ROW_BYTES = 16 << 10
ROWS = 16
STORE_OPTIONS = {"trigger": base.StoreTrigger.ON_COMPUTE} if hasattr(base, "StoreTrigger") else {}


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    factory = Nodes()
    yield factory(nvme="256MiB", ram="256MiB", flush_after="50ms", http_listen="127.0.0.1:0")
    factory.close()


def metrics(node: Node) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/metrics", timeout=10) as response:
        text: str = response.read().decode()
        return text


def single_rank() -> OffloadingParallelConfig:
    """Set every size to 1 and every rank to 0. The fields differ between releases."""
    return OffloadingParallelConfig(
        **{f.name: int("size" in f.name) for f in dataclasses.fields(OffloadingParallelConfig)}
    )


class FixedWeights:
    """Stands in for the WeightTracker of an engine. engine_vllm_weights.py tests the tier with the real one."""

    def __init__(self) -> None:
        self.base_salt = b""

    def report_to(self, client: Any) -> None:
        pass

    def mark(self) -> None:
        pass


def offloading_config(
    node: Node, model: str, events: bool = False, revision: str = "1", **tier: Any
) -> OffloadingConfig:
    """Return vLLM's offloading config with one KvtierTier. tier overrides that tier's settings."""
    prefill = PrefillRate(tier.get("prefill_rate", 0))
    requests = EngineRequests(FixedWeights(), has_adapters=False, prefill=prefill, max_step_tokens=2048)
    tiers = [
        {
            "type": "KvtierTier",
            "module_path": "kvtier.vllm_tier",
            "endpoint": f"unix://{node.socket}",
            "stall_timeout": 20,
            "fetch_timeout": 20,
            "staging_bytes": 1 << 20,
            "enable_kv_events": events,
            "locality": "LOCAL",
            "engine": {"model": model, "revision": revision, "blocks": "", "dp_rank": 0, "requests": requests},
            **tier,
        }
    ]
    return OffloadingConfig(
        groups=(OffloadingGroupConfig(16, ("layer.0", "layer.1"), 0),),
        worker_kv_bytes_per_block=ROW_BYTES // 4,
        enable_kv_cache_events=events,
        extra_config={"cpu_bytes_to_use": ROW_BYTES * ROWS, "secondary_tiers": tiers},
        engine_id=uuid.uuid4().hex,
        model=OffloadingModelConfig(model, "float16"),
        cache=OffloadingCacheConfig(16, 4),
        parallel=single_rank(),
        kv_cache_layout="LBNHC",
    )


class Engine:
    """Drives a tiering manager the way vLLM's scheduler and workers do, without a device."""

    def __init__(self, config: OffloadingConfig) -> None:
        TieringOffloadingSpec.build_metric_definitions(dict(config.extra_config))
        self.spec = TieringOffloadingSpec(config)
        self.manager: Any = self.spec.get_manager()
        self.seen_events: list[Any] = []
        (self.tier,) = self.manager.secondary_tiers
        self.tier._client.wait_ready(5)
        self.rows = np.asarray(self.spec._scheduler_mmap.create_kv_memoryview()).view(np.uint8)

    def step(self) -> None:
        self.manager.on_schedule_end(ScheduleEndContext(*([] for _ in ScheduleEndContext._fields)))
        self.has_pending_work()

    def has_pending_work(self) -> bool:
        """Also collect the events. Since 0.36, one call returns both."""
        if hasattr(base, "StepEndContext"):
            result = self.manager.on_step_end(base.StepEndContext())
            events, pending = result.events, result.pending
        else:
            events, pending = list(self.manager.take_events()), self.manager.has_pending_work()
        self.seen_events += [event for event in events if event.medium.value == "STORAGE"]
        return pending

    def events(self) -> list[tuple[list[Any], bool]]:
        """Step once, and return (keys, removed) for each storage event since the last call."""
        self.step()
        out = [(event.keys, event.removed) for event in self.seen_events]
        self.seen_events = []
        return out

    def step_until(self, description: str, done: Callable[[], bool]) -> None:
        """Step until done() is true, asserting that the manager reports pending work in the meantime."""
        deadline = time.monotonic() + 20
        while not done():
            assert time.monotonic() < deadline, f"timed out waiting for {description}"
            assert self.has_pending_work(), f"the manager went idle while waiting for {description}"
            self.step()
            time.sleep(0.002)

    def run_until_idle(self) -> None:
        self.step_until("all work to finish", lambda: not self.has_pending_work())

    def request(self, name: str) -> ReqContext:
        context = ReqContext(name)
        self.manager.on_new_request(context)
        return context

    def store(self, name: str, keys: list[Any], context: ReqContext | None = None) -> list[np.ndarray]:
        """Simulate a worker writing a request's chunks to the host region."""
        context = context or self.request(name)
        prepared = self.manager.prepare_store(keys, context, **STORE_OPTIONS)
        assert prepared is not None
        assert list(prepared.keys_to_store) == keys

        for key, row in zip(keys, prepared.store_spec.chunk_ids, strict=True):
            self.rows[row] = content(key)
        self.manager.complete_store(keys, context, **STORE_OPTIONS)
        self.run_until_idle()
        self.manager.on_request_finished(context)
        self.step()
        return [content(key) for key in keys]

    def hits(self, context: ReqContext, keys: list[Any]) -> int:
        """Repeat vLLM's prefix lookup until it resolves, and return the number of leading hits."""
        results: list[Any] = []

        def is_resolved() -> bool:
            results[:] = [self.manager.lookup(key, context) for key in keys]
            present = list(
                itertools.takewhile(lambda pair: pair[1] is not LookupResult.MISS, zip(keys, results, strict=True))
            )
            if hasattr(self.manager, "commit_hits") and LookupResult.RETRY not in results:  # since 0.36
                if not self.manager.commit_hits([key for key, _ in present], context):
                    results[:] = [LookupResult.MISS]
                del results[len(present) + 1 :]
            return not {LookupResult.RETRY, LookupResult.HIT_PENDING} & set(results)

        deadline = time.monotonic() + 20
        while not is_resolved():
            assert time.monotonic() < deadline, results
            self.step()
            time.sleep(0.002)
        return next((i for i, state in enumerate(results) if state is not LookupResult.HIT), len(results))

    def load(self, context: ReqContext, keys: list[Any]) -> list[np.ndarray]:
        spec = self.manager.prepare_load(keys, context)
        out = [self.rows[row].copy() for row in spec.chunk_ids]
        self.manager.complete_load(keys, context)
        return out

    def clear_host_region(self) -> None:
        """Empty the host region, so that further hits come from the node."""
        self.manager.reset_cache()
        getattr(self.manager, "on_reset_flushed", lambda: None)()  # newer releases wait for the workers after a reset
        self.rows[:] = 0

    def close(self) -> None:
        del self.rows
        self.manager.shutdown()


def keys(count: int, seed: int, group: int = 0) -> list[Any]:
    """Return count offload keys that are distinct for each seed."""
    return [make_offload_key(hashlib.sha256(f"{seed}/{i}".encode()).digest(), group) for i in range(count)]


def content(key: Any) -> np.ndarray:
    """Return the expected contents of a key's row."""
    seed = int.from_bytes(hashlib.sha256(key).digest()[:8], "big")
    return np.random.default_rng(seed).integers(0, 256, ROW_BYTES, np.uint8)


@pytest.fixture
def engine(node: Node) -> Iterator[Callable[..., Engine]]:
    drivers: list[Engine] = []

    def make(model: str, **overrides: Any) -> Engine:
        drivers.append(Engine(offloading_config(node, model, **overrides)))
        return drivers[-1]

    yield make
    for driver in drivers:
        driver.close()


def test_chunks_round_trip_and_are_shared_between_engines(engine: Any) -> None:
    driver = engine("org/round")
    assert isinstance(driver.tier, SecondaryTierManager)
    hashes = keys(6, seed=1)
    want = driver.store("a", hashes)
    driver.clear_host_region()
    context = driver.request("b")
    assert driver.hits(context, [*hashes, *keys(1, seed=99)]) == 6

    got = driver.load(context, hashes)
    assert all(np.array_equal(a, b) for a, b in zip(got, want, strict=True))
    assert not np.array_equal(got[0], want[1]), "control: different pages must compare unequal"
    driver.manager.on_request_finished(context)
    driver.run_until_idle()
    assert not driver.tier._lookups
    assert not driver.tier._request_keys

    other = engine("org/round")
    context = other.request("c")
    assert other.hits(context, hashes) == 6
    assert all(np.array_equal(a, b) for a, b in zip(other.load(context, hashes), want, strict=True))


def test_new_weights_announce_removals(engine: Any) -> None:
    driver = engine("org/reset", events=True)
    hashes = keys(3, seed=5)
    driver.store("a", hashes)
    driver.events()
    driver.tier._requests.weights.base_salt = b"new"
    driver.clear_host_region()
    assert driver.events() == [(hashes, True)]
    assert driver.hits(driver.request("b"), hashes) == 0


def test_load_does_not_wait_for_stores(engine: Any) -> None:
    driver = engine("org/busy")
    hashes = keys(2, seed=6)
    resume = threading.Event()
    driver.store("a", hashes)
    driver.clear_host_region()
    blocked_stores = [driver.tier._store_threads.submit(resume.wait, 30) for _ in range(8)]
    try:
        assert driver.hits(driver.request("b"), hashes) == 2
        assert not any(future.done() for future in blocked_stores)
    finally:
        resume.set()


def test_thread_exhaustion_fails_only_at_startup(engine: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tier starts all threads up front, because a later error would crash vLLM's scheduler."""
    driver = engine("org/threads")
    hashes = keys(2, seed=7)
    real = threading.Thread.start

    def start(thread: threading.Thread) -> None:
        if thread.name.startswith("kvtier-tier"):
            raise RuntimeError("can't start new thread")
        real(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    want = driver.store("a", hashes)
    driver.clear_host_region()
    context = driver.request("b")
    assert driver.hits(context, hashes) == 2
    assert all(np.array_equal(a, b) for a, b in zip(driver.load(context, hashes), want, strict=True))
    with pytest.raises(RuntimeError, match="can't start"):
        engine("org/threads")


def test_full_node_does_not_hold_rows(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM cannot reuse rows while a store waits for space, so the reserve timeout must be short."""
    from kvtier._transport.connection import Connection

    node = nodes(ram="32MiB")
    timeouts = []
    real = Connection.unary

    def unary(self: Any, method: Any, request: Any, operation: str, *args: Any) -> Any:
        if operation == "reserve":
            timeouts.append(request.timeout.ToTimedelta().total_seconds())
        return real(self, method, request, operation, *args)

    driver = Engine(offloading_config(node, "org/full"))
    try:
        with local_client(node, staging_bytes=1 << 20) as other:
            ns = other.register(LAYOUT)

            # Fill the node, then store one chunk and record its reserve timeouts.
            leases = []
            for number in range(15):
                hashes = conftest.chain(number, 256)
                other.write(ns, hashes, lambda block, part, page: page.fill(1))
                leases.append(other.fetch(ns, hashes, mode=kvtier.Mode.SET))  # leased pages cannot be evicted
            monkeypatch.setattr(Connection, "unary", unary)
            driver.store("a", keys(1, seed=8))
            assert driver.tier.failed_jobs == 1
            assert 0 < sum(timeouts) <= 1
            del leases
    finally:
        driver.close()


def test_more_chunks_than_the_host_region_holds(engine: Any) -> None:
    driver = engine("org/evict")
    chains = [keys(5, seed=10 + i) for i in range(6)]
    contents = [driver.store(f"s{i}", chain) for i, chain in enumerate(chains)]
    for i, (chain, want) in enumerate(zip(chains, contents, strict=True)):
        context = driver.request(f"l{i}")
        assert driver.hits(context, chain) == 5
        assert all(np.array_equal(a, b) for a, b in zip(driver.load(context, chain), want, strict=True))
        driver.manager.on_request_finished(context)


def test_nothing_is_shared_between_models_layouts_and_salts(engine: Any, node: Node) -> None:
    driver = engine("org/apart")
    hashes = keys(2, seed=20)
    driver.store("a", hashes)
    for model, overrides in (("org/other", {}), ("org/apart", {"salt": "x"}), ("org/apart", {"revision": "2"})):
        other = engine(model, **overrides)
        assert other.hits(other.request("b"), hashes) == 0, overrides

    config = offloading_config(node, "org/apart")
    from dataclasses import replace

    for change in (
        {"kv_cache_layout": "LBHNC"},
        {"canonical_layout": True},
        {"groups": (OffloadingGroupConfig(16, ("layer.1", "layer.0"), 0),)},
        {"parallel": replace(config.parallel, tp_size=2)},
    ):
        other = Engine(replace(config, engine_id=uuid.uuid4().hex, **change))
        try:
            assert other.hits(other.request("b"), hashes) == 0, change
        finally:
            other.close()
    assert driver.hits(driver.request("c"), keys(2, seed=20, group=1)) == 0


def test_failed_load_is_partial_miss(engine: Any) -> None:
    driver = engine("org/partial")
    hashes = keys(4, seed=30)
    driver.store("a", hashes)
    driver.clear_host_region()
    context = driver.request("b")

    # Drop the third chunk after the lookup has found it, but before it is loaded.
    for key in hashes:
        driver.manager.lookup(key, context)
    driver.step()
    driver.step_until("the lookup results", lambda: not driver.tier._lookup_results.empty())
    driver.tier._client.drop(driver.tier._namespace(), [kvtier.hashing.block_hash(bytes(hashes[2]))])
    assert driver.hits(context, hashes) == 2
    assert driver.tier.failed_jobs == 1
    assert all(np.array_equal(a, content(k)) for a, k in zip(driver.load(context, hashes[:2]), hashes, strict=False))


@pytest.mark.parametrize(
    ("settings", "max_wait", "timeout"),
    [
        ({}, 0, LOAD_TIMEOUT),  # the engine has computed nothing yet
        ({"prefill_rate": 32}, 8, LOAD_TIMEOUT),
        ({"prefill_rate": 32, "fetch_timeout": 5}, 5, 5),
    ],
)
def test_node_decides_whether_a_hit_is_loaded(
    engine: Any, monkeypatch: pytest.MonkeyPatch, settings: dict[str, float], max_wait: float, timeout: float
) -> None:
    driver = engine(f"org/admission-{max_wait}", **{"fetch_timeout": None} | settings)
    hashes = keys(4, seed=31)  # 256 tokens
    driver.store("a", hashes)
    client = mock.Mock(wraps=driver.tier._client)
    monkeypatch.setattr(driver.tier._loader, "_client", client)

    driver.clear_host_region()
    assert driver.hits(driver.request("admitted"), hashes) == 4
    load = client.admit_load.call_args.args[2]
    assert client.admit_load.call_args.kwargs["max_wait"] == pytest.approx(max_wait, rel=0.01)
    assert client.fetch.call_args.kwargs["load"] == load
    assert timeout / 2 < client.fetch.call_args.kwargs["timeout"] <= timeout
    client.end_load.assert_called_once_with(load)

    driver.clear_host_region()
    client.admit_load.return_value = Admission(declined=True, admitted_blocks=1, forecast=60)
    assert driver.hits(driver.request("declined"), hashes) == 1
    assert client.end_load.call_count == 2


def test_drain_ends_the_wait_of_a_load(engine: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = engine("org/drain-load", fetch_timeout=None)
    hashes = keys(2, seed=32)
    driver.store("a", hashes)
    driver.clear_host_region()
    fetching, ended = threading.Event(), threading.Event()

    def fetch_until_ended(*_: Any, **__: Any) -> kvtier.Lease:
        fetching.set()
        assert ended.wait(20)
        return kvtier.Lease(parts=1)

    def has_started() -> bool:
        assert driver.manager.lookup(hashes[0], context) is not LookupResult.MISS
        if hasattr(driver.manager, "commit_hits") and driver.tier._lookups[hashes[0]].found:
            driver.manager.commit_hits(hashes[:1], context)
        driver.step()
        return fetching.is_set()

    monkeypatch.setattr(driver.tier._client, "fetch", fetch_until_ended)
    monkeypatch.setattr(driver.tier._client, "end_load", lambda _: ended.set())
    monkeypatch.setattr("kvtier.vllm.offloading.log_failure", failures := mock.Mock())
    context = driver.request("b")
    eventually("the load to start", has_started)
    driver.tier.drain_jobs()
    failures.assert_not_called()


def test_drain_waits_for_running_jobs_and_fails_queued_ones(engine: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    import kvtier.vllm.offloading as module

    monkeypatch.setattr(module, "_STORE_THREADS", 1)
    driver = engine("org/drain")
    resume = threading.Event()
    started = threading.Event()
    real = driver.tier._store

    def blocking_store(*args: Any, **kwargs: Any) -> Any:
        started.set()
        assert resume.wait(20)
        return real(*args, **kwargs)

    # With one thread, the first store blocks and the second stays queued.
    monkeypatch.setattr(driver.tier, "_store", blocking_store)
    jobs = []
    for i in range(2):
        context = driver.request(f"r{i}")
        hashes = keys(1, seed=40 + i)
        driver.manager.prepare_store(hashes, context, **STORE_OPTIONS)
        driver.manager.complete_store(hashes, context, **STORE_OPTIONS)
        jobs.append((context, hashes))

    driver.step()
    assert started.wait(20)
    drainer = threading.Thread(target=driver.tier.drain_jobs)
    drainer.start()
    drainer.join(0.05)
    assert drainer.is_alive(), "drain must wait for a running copy"

    resume.set()
    drainer.join(20)
    assert not drainer.is_alive()
    results = {result.job_id: result.success for result in driver.tier.get_finished_jobs()}
    assert sorted(results.values()) == [False, True]


def test_events_report_stored_chunks(engine: Any) -> None:
    driver = engine("org/events", events=True)
    hashes = keys(3, seed=50)
    driver.store("a", hashes)
    assert [(event.ownership, event.locality.value) for event in driver.seen_events] == [("kvtier", "LOCAL")]
    assert driver.events() == [(hashes, False)]
    assert driver.events() == []

    client = driver.tier._client
    ns = driver.tier._namespace()
    client.drop(ns, salted_hashes(hashes[1:], b""))
    eventually("the next tier poll", driver.tier.has_pending_work)
    assert driver.events() == [(hashes[1:], True)]

    without_events = engine("org/silent")
    without_events.store("a", hashes)
    assert without_events.events() == []


def test_node_killed_and_restarted(engine: Any, node: Node) -> None:
    driver = engine("org/killed")
    hashes = keys(4, seed=60)
    driver.store("a", hashes)
    ns = driver.tier._namespace()
    blocks = [kvtier.hashing.block_hash(bytes(key)) for key in hashes]
    driver.tier._client.demote(ns, blocks)
    eventually("rows on disk", lambda: set(driver.tier._client.lookup(ns, blocks).tiers) == {kvtier.Tier.NVME})
    node.kill()
    eventually("the client to notice", lambda: not driver.tier._client.attached)  # its index promises hits until then
    driver.clear_host_region()
    assert driver.hits(driver.request("b"), hashes) == 0

    context = driver.request("c")
    new_keys = keys(2, seed=61)
    driver.manager.prepare_store(new_keys, context, **STORE_OPTIONS)
    driver.manager.complete_store(new_keys, context, **STORE_OPTIONS)
    driver.run_until_idle()
    assert driver.tier.failed_jobs == 1
    assert driver.hits(driver.request("d"), new_keys) == 2, "the host region still has them"

    node.start()
    driver.tier._client.wait_ready(10)
    context = driver.request("e")
    assert driver.hits(context, hashes) == 4, "the chunks must load from NVMe after the restart"
    assert all(np.array_equal(a, content(k)) for a, k in zip(driver.load(context, hashes), hashes, strict=True))


@pytest.mark.parametrize("fenced", [True, False])
def test_fence_protects_rows_reused_while_node_hangs(
    engine: Any, node: Node, monkeypatch: pytest.MonkeyPatch, fenced: bool
) -> None:
    """The node hangs before reading the rows, vLLM overwrites them, and the node resumes.

    It must not store the new contents. As a negative control, it does so without the fence.
    """
    from kvtier._transport.connection import Connection

    driver = engine(f"org/hangs-{fenced}", stall_timeout=0.3)
    assert driver.tier._host_rows is not None, "the tier must have found the host region's descriptor"
    (key,) = keys(1, seed=70)
    context = driver.request("a")
    real = Connection.unary
    calls = []

    def hang_on_commit(self: Any, method: Any, request: Any, operation: str, *args: Any) -> Any:
        if operation != "commit":
            return real(self, method, request, operation, *args)
        node.freeze()
        if not fenced:
            request.ClearField("abort_fence")
        calls.append(method.future(request, timeout=30, metadata=self.metadata))
        raise kvtier.UnavailableError("the node does not answer")

    monkeypatch.setattr(Connection, "unary", hang_on_commit)
    monkeypatch.setattr(Connection, "abandon_reservation", lambda *_: None)  # the abort could race with the commit
    prepared = driver.manager.prepare_store([key], context, **STORE_OPTIONS)
    (row,) = prepared.store_spec.chunk_ids
    driver.rows[row] = content(key)

    try:
        driver.manager.complete_store([key], context, **STORE_OPTIONS)
        driver.run_until_idle()
        assert driver.tier.failed_jobs == 1
        driver.rows[row] = 7
    finally:
        node.thaw()

    monkeypatch.undo()
    client = driver.tier._client
    ns = driver.tier._namespace()
    block_hash = kvtier.hashing.block_hash(bytes(key))
    client.wait_ready(20)
    if fenced:
        eventually("the node to reject the copy", lambda: "kvtier_tier_gather_errors_total 1" in metrics(node))
        assert client.lookup(ns, [block_hash]).usable_blocks == 0
        return

    eventually("the node to commit", lambda: client.lookup(ns, [block_hash]).usable_blocks == 1)
    with client.fetch(ns, [block_hash]) as lease:
        assert int(lease.page(0)[0]) == 7, "control: without the fence a wrong page is stored"


def test_invalid_config_and_interface_are_rejected(engine: Any) -> None:
    from kvtier.vllm import compat

    for overrides, message in (({"endpoint": "tcp://x"}, "unix://"), ({"endpont": "x"}, "unknown keys")):
        with pytest.raises(kvtier.InvalidError, match=message):
            engine("org/refused", **overrides)
    newer = type("Newer", (), {"__abstractmethods__": frozenset({"teleport"})})
    with pytest.raises(kvtier.IncompatibleError, match=r"teleport.*works with vLLM"):
        compat.check_interface(newer, compat.TIER)


def test_request_that_began_before_a_purge_stores_nothing(engine: Any, node: Node) -> None:
    driver = engine("purged")
    old, before = driver.request("old"), driver.tier._client.latest_purge()
    driver.store("first", keys(1, seed=1))
    node.purge()
    eventually("the purge to be announced", lambda: driver.tier._client.latest_purge() > before)
    driver.store("old", keys(2, seed=2), old)
    driver.store("new", keys(2, seed=3))
    driver.clear_host_region()
    assert [driver.hits(driver.request(f"reader {seed}"), keys(2, seed)) for seed in (2, 3)] == [0, 2]


def test_stores_name_their_parents(engine: Any, parents: dict[bytes, bytes]) -> None:
    driver, chunks = engine("parents"), keys(6, seed=90)
    for name, step in enumerate((chunks[:2], chunks[2:])):
        context = driver.request(str(name))
        for index, key in enumerate(chunks):
            context._offload_key_positions[key] = 16 * (index + 1)
        driver.store(str(name), step, context)
    assert chain_lengths(parents) == [6]


def test_chunks_on_a_peer_are_found_in_any_order(nodes: Nodes) -> None:
    first, second = start_two_nodes(nodes)
    chunks = keys(8, seed=91)

    def request(driver: Engine, name: str) -> ReqContext:
        context = driver.request(name)
        for index, key in enumerate(chunks):
            context._offload_key_positions[key] = 16 * (index + 1)
        return context

    with (
        contextlib.closing(Engine(offloading_config(first, "peer"))) as writer,
        contextlib.closing(Engine(offloading_config(second, "peer"))) as reader,
    ):
        writer.store("a", chunks, request(writer, "a"))

        # vLLM scans a sliding window backwards, down to the chunks that it has.
        eventually("the hits", lambda: reader.hits(request(reader, uuid.uuid4().hex), chunks[5:1:-1]) == 4)
