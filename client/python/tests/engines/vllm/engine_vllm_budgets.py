"""Budgets for what the connector costs vLLM's scheduler and workers. They are counts, not times."""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from conftest import eventually
from engine_vllm_child import transfer_config
from engine_vllm_scheduling import MODELS, Start, node, prompt, start, weights  # noqa: F401  (fixtures)
from engine_vllm_sim import SimulatedEngine, SimulatedWorker
from launcher import Node, Nodes
from test_session_tracker import CLUSTER, find_session
from vllm.v1.kv_offload import base as offload
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

from kvtier._integration.loader import Loader
from kvtier._transport.connection import Connection
from kvtier.vllm.connector import KvtierConnector

# ruff: noqa: F811

BLOCK = 16  # the default on a GPU in vLLM 0.33, which costs more per token than today's 64
each_model = pytest.mark.parametrize("model", ["full", "mla", "full+window", "full+mamba"])


@pytest.fixture(autouse=True)
def fast_model(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use blocks of 16 tokens, and skip the simulated attention, whose bytes other tests check."""
    for module in ("engine_vllm_sim", "engine_vllm_child"):
        monkeypatch.setattr(f"{module}.BLOCK", BLOCK)
    monkeypatch.setattr(SimulatedWorker, "_attend", lambda *_: None)


def finish_saves(engine: SimulatedEngine) -> None:
    for worker in engine.workers:
        worker.connector.worker.saver.wait_for_jobs()


def finish_lookups(engine: SimulatedEngine) -> None:
    """Wait for the calls that replace the index while a namespace is new. Simulated steps would outrun them."""
    for tracked in engine.connector_scheduler._queued.values():
        if tracked.match is not None and tracked.match.future is not None:
            tracked.match.future.result()


@each_model
def test_rpcs_per_decode_step(start: Start, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, model: str) -> None:
    """256 requests with sessions decode for one period of their saves (272 steps), while another is queued."""
    requests, steps = 256, 272
    options = {"max_num_seqs": requests, "max_num_batched_tokens": 8192, "num_gpu_blocks_override": 20_000}
    node = nodes(bootstrap="true", **CLUSTER | {"ram": "512MiB"})
    engine = start(node, MODELS[model], overlap=True, engine=options, staging_bytes=8 << 20)
    running = [
        engine.add(prompt(BLOCK + i % BLOCK + 1, seed=i), new=560, params={"kvtier": {"session": f"s{i}"}})
        for i in range(requests)
    ]
    engine.add(prompt(BLOCK))
    while not all(request.num_output_tokens > 32 for request in running):
        engine.step()
        finish_lookups(engine)
    scheduler_client = engine.connector_scheduler.link.client

    def await_appends(blocks: int) -> None:
        finish_saves(engine)
        for _ in range(3):
            engine.step()
        for i in range(requests):
            eventually("an append", lambda i=i: getattr(find_session(observer, f"s{i}"), "blocks", 0) >= blocks)

    calls: Counter[bytes] = Counter()
    with scheduler_client.beside(node.address) as observer:
        await_appends(1)
        for name in ("call", "unary", "release_lease"):
            monkeypatch.setattr(Connection, name, counting(getattr(Connection, name), calls))
        for _ in range(steps - 3):
            engine.step()
        await_appends(18)

    worker_calls = calls[engine.workers[0].connector.worker.link.client.attachment]
    scheduler_calls = calls[scheduler_client.attachment]
    print(f"RPCs per step: {worker_calls / steps:.2f} in the worker, {scheduler_calls / steps:.2f} in the scheduler")
    assert requests < worker_calls <= 2 * steps
    assert steps / 2 < scheduler_calls <= 3 * steps
    assert not any(request.is_finished() or request.num_preemptions for request in running)


def counting(method: Callable[..., Any], calls: Counter[bytes]) -> Callable[..., Any]:
    lock = threading.Lock()

    def call(conn: Connection, *args: Any, **kwargs: Any) -> Any:
        with lock:
            calls[conn.attachment] += 1
        return method(conn, *args, **kwargs)

    return call


def steps_waited(engine: SimulatedEngine, prompts: list[list[int]]) -> list[int]:
    """Add requests while another one decodes, and return the steps that passed before each one ran."""
    engine.clear_vllm_cache()
    if isinstance(engine.scheduler.connector, KvtierConnector):
        matcher = engine.connector_scheduler._matcher
        eventually("the node to build its index", lambda: matcher._peek([bytes(32)], 0, counted=False))
    decoding = engine.add([7] * 5, new=40)
    engine.step_until(lambda: decoding.num_output_tokens)

    names = [engine.add(tokens, new=1).request_id for tokens in prompts]
    waited: dict[str, int] = {}
    for step in range(20):
        engine.step()
        waited = {name: step for name in names if name in engine.workers[0].sequences} | waited
    engine.drain()
    return [waited[name] for name in names]


BURST = {"max_num_seqs": 128, "max_num_batched_tokens": 8192, "num_gpu_blocks_override": 2000}


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
@each_model
def test_misses_wait_no_step(start: Start, node: Node, model: str, overlap: bool) -> None:
    engine = start(node, MODELS[model], overlap=overlap, engine=BURST)
    engine.run(prompt(100))
    assert steps_waited(engine, [prompt(100, seed=1)]) == [0]
    assert steps_waited(engine, [prompt(100, seed) for seed in range(2, 66)]) == [0] * 64


class InstantTransfers(offload.OffloadingWorker):
    """Replaces the device copies of vLLM's offloading with ones that take no time."""

    def __init__(self) -> None:
        self._finished: list[Any] = []

    def submit_store(self, job: int, *_: Any, **__: Any) -> bool:
        self._finished.append(offload.TransferResult(job_id=job, success=True))
        return True

    submit_load = submit_store

    def get_finished(self) -> list[Any]:
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: set[int]) -> None:
        pass

    make_compute_wait = wait


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
@each_model
def test_ram_hit_waits_as_long_as_with_offloading(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, model: str, overlap: bool
) -> None:
    monkeypatch.setattr(CPUOffloadingSpec, "get_worker", lambda *_: InstantTransfers())
    offloading = transfer_config("") | {"kv_connector": "OffloadingConnector", "kv_connector_module_path": None}
    offloading["kv_connector_extra_config"] = {"cpu_bytes_to_use": 8 << 20}
    baseline = start(node, MODELS[model], overlap=overlap, engine={"kv_transfer_config": offloading})
    engine = start(node, MODELS[model], overlap=overlap)

    # A step takes longer on the device than a load does.
    loader: Loader = engine.workers[0].connector.worker._loader
    hooks = engine.workers[0].hooks
    submitted, ended = [], []
    submit, run, post_forward = loader.submit, loader._run, hooks.post_forward
    monkeypatch.setattr(loader, "submit", lambda *args: (submitted.append(None), submit(*args)))
    monkeypatch.setattr(loader, "_run", lambda *args: (run(*args), ended.append(None)))

    def run_on_device(*args: Any, **kwargs: Any) -> Any:
        output = post_forward(*args, **kwargs)
        eventually("the loads to end", lambda: len(ended) == len(submitted))
        return output

    monkeypatch.setattr(hooks, "post_forward", run_on_device)

    waits = []
    for subject in (engine, baseline):
        subject.run(prompt(100))
        waits += steps_waited(subject, [prompt(100)])
        assert subject.first_computed[str(len(subject.requests) - 1)] == 96
    print(f"steps waited: {waits[0]} with kvtier, {waits[1]} with OffloadingConnector")
    assert waits[0] <= waits[1]


class CallCounter:
    """Counts the Python and C functions that the kvtier package calls, on all threads started after it."""

    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()
        self.enabled = False

    def __call__(self, frame: Any, event: str, _: Any) -> None:
        caller = frame.f_back if event == "call" else frame
        if self.enabled and event in ("call", "c_call") and caller is not None:
            path = caller.f_code.co_filename
            # The connection's background threads make calls as time passes, not per block.
            if "/src/kvtier/" in path and "/_transport/" not in path:
                self.calls[f"{path.rpartition('/')[2]}:{caller.f_code.co_name}"] += 1


@pytest.mark.parametrize("model", ["full", "full+window"])
def test_python_calls_do_not_grow_with_the_blocks(
    start: Start, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, model: str
) -> None:
    """Saves and then loads a prompt. The copies have their own budget, so they are left out."""
    counter = CallCounter()
    threading.setprofile(counter)
    sys.setprofile(counter)
    request.addfinalizer(lambda: (threading.setprofile(None), sys.setprofile(None)))

    tokens = 8192 * BLOCK + 16
    options = {"max_model_len": tokens, "max_num_batched_tokens": tokens, "num_gpu_blocks_override": 17_000}
    options["hf_overrides"] = {"max_position_embeddings": tokens}
    engine = start(nodes(ram="1GiB"), MODELS[model], engine=options, staging_bytes=128 << 20)
    for method in ("load", "save"):
        monkeypatch.setattr(f"kvtier._integration.blocks.HostCopier.{method}", lambda *_, **__: None)
    engine.run(prompt(100))

    # Step only when the background work is done, so that the number of steps is fixed.
    def run_settled(blocks: int) -> int:
        engine.clear_vllm_cache()
        finished = engine.workers[0].connector.worker._finished_loads
        counter.enabled = True
        added = engine.add(prompt(blocks * BLOCK + 1, seed=blocks), new=1)
        while engine.scheduler.has_requests():
            engine.step()
            finish_saves(engine)
            if engine.connector_scheduler._loads:
                eventually("the load", lambda: not finished.empty())
        counter.enabled = False
        return engine.first_computed[added.request_id]

    totals = []
    for blocks in (512, 8192):
        counter.calls.clear()
        assert [run_settled(blocks), run_settled(blocks)] == [0, blocks * BLOCK]
        totals.append(counter.calls.total())
    print(f"Python calls: {totals[0]} for 512 blocks, {totals[1]} for 8,192")
    assert totals[1] <= 2 * totals[0], counter.calls.most_common(5)
