"""Tests both adapters under vLLM's real scheduler, with a simulated model that checks every byte it reads."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import json
import logging
import os
import random
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import transformers as hf
from conftest import chain, chain_lengths, eventually, lease_count, local_client, token_counts, write
from engine_vllm_child import BLOCK, transfer_config
from engine_vllm_sim import Layer, SimulatedEngine, WrongPageError
from launcher import Node, Nodes
from test_session_tracker import find_session, start_two_nodes
from vllm.config import set_current_vllm_config
from vllm.v1.attention.backends.registry import AttentionBackendEnum
from vllm.v1.kv_offload import base as offload
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

import kvtier
from kvtier._integration import blocks, logs
from kvtier._integration.loader import Loader
from kvtier._integration.saver import Saver
from kvtier._transport.connection import Connection
from kvtier.lease import LeaseState
from kvtier.vllm import matcher, release

Start = Callable[..., SimulatedEngine]

PAGE_BYTES = 3 * 4096  # of the default model
both_modes = pytest.mark.parametrize("mode", ["copy", "in_place"])


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory) -> str:
    directory = tmp_path_factory.mktemp("model")
    hf.LlamaConfig(architectures=["LlamaForCausalLM"], num_hidden_layers=4).save_pretrained(directory)
    return str(directory)


@pytest.fixture
def node(nodes: Nodes) -> Node:
    return nodes(http_listen="127.0.0.1:0")


@pytest.fixture
def start(weights: str, nodes: Nodes) -> Iterator[Start]:
    """A factory of simulated engines, which copy pages by default and are closed on teardown."""
    with contextlib.ExitStack() as stack:

        def create(node: Node, *args: Any, **options: Any) -> SimulatedEngine:
            options = {"staging_bytes": 1 << 20, "load_mode": "copy"} | options
            return stack.enter_context(contextlib.closing(SimulatedEngine(weights, node.socket, *args, **options)))

        yield create


@pytest.fixture
def vllm_log(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.LogCaptureFixture]:
    """Captures what reaches the handlers of vLLM's logger."""
    monkeypatch.setattr(logs, "_last_warning", {})
    monkeypatch.setattr("vllm.logger.dictConfig", lambda _: None)  # the first engine would replace the handlers
    monkeypatch.setattr(logging.getLogger("vllm"), "handlers", [caplog.handler])
    monkeypatch.setattr(logging.getLogger("vllm"), "propagate", False)  # the root logger has that handler too
    with caplog.at_level(logging.INFO, "vllm"):
        yield caplog


def prompt(tokens: int, seed: int = 0) -> list[int]:
    return random.Random(seed).choices(range(500), k=tokens)


@contextlib.contextmanager
def pause_calls(owner: Any, method: str) -> Iterator[threading.Event]:
    """Make calls to a method wait until the block ends. The event is set by the first call."""
    called = threading.Event()
    resume = threading.Event()
    real = getattr(owner, method)

    def wait(*args: Any, **kwargs: Any) -> Any:
        called.set()
        assert resume.wait(120)
        return real(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, method, wait)
        try:
            yield called
        finally:
            resume.set()


def raise_unavailable(*_: Any, **__: Any) -> Any:
    raise kvtier.UnavailableError("injected")


def stored_chain(engine: SimulatedEngine) -> tuple[kvtier.Client, kvtier.Namespace, list[bytes]]:
    """Return the client, namespace and block hashes of the engine's first request."""
    return (
        engine.connector_scheduler.link.client,
        engine.connector_scheduler.link.namespace(),
        list(engine.requests["0"].block_hashes),
    )


# Models and parallelism.

MODELS = {
    "full": [Layer()] * 3,
    "window": [Layer("window")] * 2,
    "full+window": [Layer(), Layer("window")] * 2,
    "mla": [Layer("mla")] * 3,
    "mla+indexer": [Layer("mla"), Layer("indexer")] * 2,
    "full+chunked": [Layer("chunked"), Layer()] * 2,
    "mamba": [Layer("mamba")] * 2,
    "full+mamba": [Layer("mamba"), Layer("mamba"), Layer()],
    "mla+mamba": [Layer("mamba"), Layer("mla", head_size=32)] * 2,
    "two block sizes": [Layer(head_size=4), Layer("window")] * 2,
}
PARALLEL = {"tensor_parallel_size": 2, "pipeline_parallel_size": 2}


@pytest.mark.parametrize("parallel", [{}, PARALLEL], ids=["one rank", "tp2 pp2"])
@pytest.mark.parametrize("model", MODELS)
def test_second_engine_loads_the_prefix(start: Start, node: Node, model: str, parallel: dict[str, int]) -> None:
    assert start(node, MODELS[model], engine=parallel).run(prompt(330)) == [0]

    second = start(node, MODELS[model], engine=parallel)
    assert second.run(prompt(330)) == [320]
    assert second.run(prompt(460)) == [320]
    assert second.run(prompt(460)) == [448]
    assert second.metric("failed_loads") == second.metric("skipped_blocks") == 0


def test_latent_attention_is_stored_once_for_all_ranks(start: Start, node: Node) -> None:
    engine = start(node, MODELS["mla"], engine={"tensor_parallel_size": 4})
    engine.run(prompt(330))
    (part,) = engine.connector_scheduler.link.layout.parts
    assert part.ranks == (0, 1, 2, 3)
    assert engine.metric("saved_bytes") == 10 * part.page_bytes


def test_failed_load_does_not_block_loaded_requests(start: Start, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """After its load fails, the first request needs blocks that the request queued behind it holds."""
    engine = start(node, MODELS["full+window"], engine={"num_gpu_blocks_override": 24, "max_model_len": 352})
    engine.run(prompt(330, 0), prompt(109, 1))
    engine.clear_vllm_cache()

    # Hold back all loads until both requests have been admitted. Then fail the first.
    admitted = threading.Event()
    real = Loader._fetch

    def lease(self: Loader, load: Any, *args: Any, **kwargs: Any) -> Any:
        assert admitted.wait(120)
        return (raise_unavailable if load.job.request == requests[0].request_id else real)(self, load, *args, **kwargs)

    monkeypatch.setattr(Loader, "_fetch", lease)

    # A load takes blocks only for the last window, so recomputing the first prompt needs more.
    requests = []
    try:
        for seed, tokens in enumerate((330, 109)):
            requests.append(engine.add(prompt(tokens, seed)))
            engine.step_until(lambda: len(engine.connector_scheduler._loads) == len(requests))
    finally:
        admitted.set()
    engine.drain()
    assert [engine.first_computed[request.request_id] for request in requests] == [0, 96]


def test_refused_layout_is_reported_until_its_advice_is_followed(start: Start, nodes: Nodes) -> None:
    node = nodes(ram="4MiB")
    engine = start(node, [Layer(head_size=512)] * 4, staging_bytes=0, engine={"num_gpu_blocks_override": 24})
    scheduler, tokens = engine.connector_scheduler, list(range(BLOCK + 1))
    eventually("the refusal", lambda: scheduler.link.is_refused)
    assert engine.run(tokens) == [0]
    assert engine.metric("attached") == 0
    assert scheduler.link.announcement, "it must not have been logged"
    assert node.status().count("raise --ram to 16 times the page size") == 1

    node.stop()
    node.flags["ram"] = "16MiB"
    node.start()
    eventually("a hit", lambda: engine.run(tokens) == [BLOCK])
    assert engine.metric("attached") == 1
    assert not scheduler.link.announcement


@both_modes
def test_wrong_page_is_noticed(start: Start, node: Node, mode: str) -> None:
    """Negative control: the simulated model raises when it reads a page with wrong contents."""
    engine = start(node, load_mode=mode)
    engine.run(prompt(100))
    client, ns, hashes = stored_chain(engine)
    client.drop(ns, hashes[1:2])
    client.write(ns, hashes[1:2], lambda block, part, page: page.fill(1), first_block=1, raise_on_failure=True)
    with pytest.raises(WrongPageError, match="position 1"):
        engine.run(prompt(100))


# Reading in place.


@pytest.mark.parametrize("parallel", [{}, PARALLEL], ids=["one rank", "tp2 pp2"])
@pytest.mark.parametrize("model", ["full", "full+window"])
def test_load_modes_share_pages(start: Start, node: Node, model: str, parallel: dict[str, int]) -> None:
    copying = start(node, MODELS[model], engine=parallel)
    in_place = start(node, MODELS[model], engine=parallel, load_mode="in_place")
    copying.run(prompt(200))
    assert in_place.run(prompt(330)) == [192]
    assert copying.run(prompt(330)) == [320]
    assert in_place.metric("copied_bytes") == copying.metric("in_place_bytes") == 0


def test_each_rank_reads_from_its_own_device(start: Start, nodes: Nodes) -> None:
    node = nodes(hbm="64MiB", device="host:0,host:1")
    engine = start(node, load_mode="in_place", in_place_tier="hbm", engine={"tensor_parallel_size": 2})
    engine.run(prompt(200))
    engine.clear_vllm_cache()
    request = engine.add(prompt(200))
    engine.step_until(lambda: request.num_output_tokens)

    pools = [worker.connector.worker.link.client.pool() for worker in engine.workers]
    assert (pools[0].name, pools[0].uuid) != (pools[1].name, pools[1].uuid)
    for worker, pool in zip(engine.workers, pools, strict=True):
        ((lease, _),) = worker.connector.worker._table._mappings.values()
        assert all(0 < address - pool.address < pool.size for address in lease.addresses(worker.rank))
    engine.drain()
    assert engine.metric("copied_bytes") == 0


@pytest.mark.parametrize(("model", "mode"), [("full", "in_place"), ("mla", "copy"), ("full+window", "copy")])
def test_node_counts_each_token_once(start: Start, node: Node, model: str, mode: str) -> None:
    engine = start(node, MODELS[model], load_mode=mode, engine={"tensor_parallel_size": 2})
    assert [engine.run(prompt(100)), engine.run(prompt(200))] == [[0], [96]]
    name = engine.connector_scheduler.link.layout.model
    eventually("the counts", lambda: token_counts(node, name)[1] >= 96 + 192)
    assert token_counts(node, name) == (96, 96 + 192)


def test_loads_copy_without_a_device_pool(start: Start, node: Node, vllm_log: Any) -> None:
    engine = start(node, load_mode="in_place", in_place_tier="hbm")
    assert [engine.run(prompt(100)) for _ in range(3)] == [[0], [96], [96]]
    assert "no HBM tier" in vllm_log.text
    assert (engine.metric("copied_bytes"), engine.metric("failed_loads")) == (6 * PAGE_BYTES, 0)


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
def test_all_ranks_copy_if_one_cannot_map(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, vllm_log: Any, overlap: bool
) -> None:
    """One rank's pages are out of its block table's reach, while other requests want every free block."""
    options = {"tensor_parallel_size": 2, "num_gpu_blocks_override": 12, "max_model_len": 352}
    engine = start(node, load_mode="in_place", overlap=overlap, engine=options)
    engine.run(prompt(321))
    engine.clear_vllm_cache()
    table = engine.workers[1].connector.worker._table
    monkeypatch.setattr(table, "_base", table._base + (1 << 50))

    request = engine.add(prompt(321))
    for seed in range(1, 4):
        engine.add(prompt(200, seed))
    engine.drain()
    assert engine.first_computed[request.request_id] == 320
    assert "more than 8 TiB away" in vllm_log.text
    assert (engine.metric("copied_bytes"), engine.metric("borrowed_blocks")) == (2 * 10 * PAGE_BYTES, 0)
    eventually("all leases to end", lambda: lease_count(node) == 0)


def test_mapped_prefixes_use_no_engine_blocks(start: Start, node: Node) -> None:
    engine = start(node, load_mode="in_place", engine={"num_gpu_blocks_override": 30})
    prompts = [prompt(321, seed) for seed in range(6)]
    engine.run(*prompts)
    engine.clear_vllm_cache()
    requests = [engine.add(tokens, new=30) for tokens in prompts]
    engine.step_until(lambda: engine.metric("loads") == 6)
    running = sum(not request.is_finished() for request in requests)
    assert engine.pool.get_num_free_blocks() >= 29 - running
    engine.drain()
    assert engine.metric("in_place_bytes") == 60 * PAGE_BYTES


def test_loads_beyond_max_borrowed_bytes_are_copied(start: Start, node: Node, vllm_log: Any) -> None:
    engine = start(node, load_mode="in_place", max_borrowed_bytes=5 * PAGE_BYTES)
    engine.run(prompt(330))
    assert engine.run(prompt(161)) + engine.run(prompt(330)) == [160, 320]
    assert (engine.metric("in_place_bytes"), engine.metric("copied_bytes")) == (5 * PAGE_BYTES, 10 * PAGE_BYTES)
    assert "max_borrowed_bytes is reached" in vllm_log.text


def start_decoding_in_place(start: Start, node: Node) -> tuple[SimulatedEngine, Any]:
    """Return an engine and a request that is decoding over six pages read in place."""
    engine = start(node, load_mode="in_place")
    engine.run(prompt(200))
    engine.clear_vllm_cache()
    request = engine.add(prompt(200), new=40)
    engine.step_until(lambda: request.num_output_tokens)
    assert engine.metric("borrowed_blocks") == 6
    return engine, request


def test_mapped_pages_outlive_the_request_that_loaded_them(start: Start, node: Node) -> None:
    engine, first_request = start_decoding_in_place(start, node)
    client, ns, hashes = stored_chain(engine)
    client.drop(ns, hashes)  # the second request must not try to save them from vLLM's tensors
    second_request = engine.add(prompt(200), new=60)
    engine.step_until(first_request.is_finished)
    engine.step_until(lambda: second_request.num_output_tokens == 55)
    assert (engine.metric("loads"), engine.metric("borrowed_blocks")) == (1, 6)
    engine.drain()
    assert engine.metric("borrowed_blocks") == engine.metric("skipped_blocks") == 0


def wait_for_lost_lease(engine: SimulatedEngine) -> None:
    ((lease, _),) = engine.workers[0].connector.worker._table._mappings.values()
    eventually("the lease to end", lambda: lease.ended and not engine.connector_scheduler.link.client.attached)


@pytest.mark.parametrize("stop", [Node.kill, Node.stop])
def test_node_restarts_during_decode(start: Start, node: Node, stop: Callable[[Node], None]) -> None:
    engine, _ = start_decoding_in_place(start, node)
    stop(node)
    wait_for_lost_lease(engine)
    node.start()
    engine.wait_attached()
    engine.step()

    later = engine.add(prompt(200))
    engine.drain()
    assert engine.first_computed[later.request_id] == 0, "new requests must not keep the old node's memory alive"
    assert engine.run(prompt(200)) == [192]


def test_reused_page_stops_the_engine(start: Start, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    engine, _ = start_decoding_in_place(start, node)
    node.kill()
    wait_for_lost_lease(engine)
    monkeypatch.setattr(LeaseState, "is_stale", lambda _: True)
    with pytest.raises(kvtier.LostError):
        engine.step()


def test_in_place_with_unsupported_model_is_logged_or_rejected(start: Start, node: Node, vllm_log: Any) -> None:
    start(node, MODELS["full+mamba"], load_mode="auto")
    assert "kvtier: loads copy pages, because" in vllm_log.text
    with pytest.raises(kvtier.IncompatibleError, match="cannot read pages in place because it needs full"):
        start(node, MODELS["full+mamba"], load_mode="in_place")


def test_inside_a_multi_connector(start: Start, node: Node) -> None:
    inner = transfer_config(node.socket)
    outer = inner | {"kv_connector": "MultiConnector", "kv_connector_module_path": None}
    outer["kv_connector_extra_config"] = {"connectors": [inner]}
    engine = start(node, engine={"kv_transfer_config": outer})
    assert engine.run(prompt(100)) + engine.run(prompt(100)) == [0, 96]
    assert engine.scheduler.connector._connectors[0].scheduler.metrics.values["copied_bytes"] == 3 * PAGE_BYTES


@pytest.mark.parametrize("abort", [False, True], ids=["recomputed", "aborted"])
def test_another_connectors_failed_load_is_not_saved(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, abort: bool
) -> None:
    """vLLM learns that a synchronous load has failed only after a step has computed on its blocks."""
    inner = transfer_config(node.socket)
    other = inner | {"kv_connector": "SyncLoadFailure", "kv_connector_module_path": "engine_vllm_failing"}
    outer = inner | {"kv_connector": "MultiConnector", "kv_connector_module_path": None}
    outer["kv_connector_extra_config"] = {"connectors": [other, inner]}
    engine = start(node, engine={"kv_transfer_config": outer, "disable_hybrid_kv_cache_manager": True})

    request = engine.add(prompt(330))
    with monkeypatch.context() as patch:
        patch.setattr(engine.workers[0], "_attend", lambda *_: None)  # the step leaves wrong bytes
        engine.step_until(lambda: request.request_id in engine.first_computed)
    assert (engine.first_computed[request.request_id], request.num_computed_tokens) == (BLOCK, 0)
    engine.workers[0].connector._connectors[1].worker.saver.wait_for_jobs()
    if abort:
        engine.core.abort_requests([request.request_id])
    engine.drain()
    assert start(node).run(prompt(330)) == [0 if abort else 320]


# Loads.


@both_modes
def test_failed_loads_end_in_recomputation(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    engine = start(node, MODELS["full+window"], load_mode=mode, engine={"tensor_parallel_size": 2})
    engine.run(prompt(200))
    monkeypatch.setattr(engine.workers[1].connector.worker._loader, "_locate_pages", raise_unavailable)
    assert engine.run(prompt(200)) == [0]
    assert (engine.metric("failed_loads"), engine.metric("hit_tokens")) == (1, 0)


@both_modes
def test_abort_during_load_saves_nothing(start: Start, node: Node, mode: str) -> None:
    engine = start(node, load_mode=mode)
    engine.run(prompt(200))
    engine.clear_vllm_cache()
    with pause_calls(Loader, "_run") as loading:
        request = engine.add(prompt(200))
        engine.step_until(loading.is_set)
        engine.core.abort_requests([request.request_id])
        assert len(engine.connector_scheduler._saves) == 0, "blocks that were never loaded must not be saved"
    engine.drain()
    eventually("all leases to end", lambda: lease_count(node) == 0)


@both_modes
def test_engine_threads_never_call_the_node(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    engine = start(node, load_mode=mode)
    callers = set()
    for name in ("call", "unary", "release_lease"):
        real = getattr(Connection, name)

        def call(*args: Any, real: Any = real, **kwargs: Any) -> Any:
            callers.add(threading.current_thread())
            return real(*args, **kwargs)

        monkeypatch.setattr(Connection, name, call)
    assert engine.run(prompt(200)) + engine.run(prompt(200)) == [0, 192]
    assert callers
    assert threading.current_thread() not in callers


def test_unanswered_lookup_becomes_a_miss(start: Start, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = start(node)
    engine.run(prompt(200))
    engine.clear_vllm_cache()
    monkeypatch.setattr(kvtier.Client, "peek", lambda *_, **__: None)
    with pause_calls(matcher.Matcher, "_ask_node") as asking:
        request = engine.add(prompt(200))
        engine.step_until(asking.is_set)
        engine.connector_scheduler._requests[request.request_id].match.submitted -= 3600  # make it overdue
        engine.drain()
    assert (engine.first_computed[request.request_id], engine.metric("failed_fetches")) == (0, 1)
    assert engine.run(prompt(200)) == [192], "without the index, the node is asked"


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(("model", "hit"), [("full", 4 * BLOCK), ("full+window", 0), ("full+mamba", 0)])
def test_block_is_evicted_after_the_hit_was_promised(
    start: Start, node: Node, model: str, hit: int, overlap: bool
) -> None:
    """With one group of full attention, the request keeps the blocks before the missing one."""
    engine = start(node, MODELS[model], overlap=overlap, engine={"tensor_parallel_size": 2})
    engine.run(prompt(330))
    engine.clear_vllm_cache()
    client, ns, hashes = stored_chain(engine)
    with pause_calls(Loader, "_run") as loading:
        request = engine.add(prompt(330))
        engine.step_until(loading.is_set)
        client.drop(ns, hashes[4:5])
    engine.drain()
    assert engine.first_computed[request.request_id] == engine.metric("hit_tokens") == hit
    assert engine.metric("failed_loads") == 1
    assert engine.run(prompt(330)) == [320], "the recomputed block is saved again"


LARGE_MODELS = {
    "full": [Layer(head_size=256)] * 2,
    "full+window": [Layer(head_size=256), Layer("window", head_size=256)],
}


def store_on_disk(start: Start, nodes: Nodes, model: str, ranks: int, prompts: list[list[int]]) -> Any:
    """Return an engine whose node has 8 MiB of RAM and has the prompts on its disk. A block has 256 KiB per rank."""
    options = {"tensor_parallel_size": ranks, "num_gpu_blocks_override": 400, "max_model_len": 2048 * 3}
    options["hf_overrides"] = {"max_position_embeddings": options["max_model_len"]}
    options["max_num_seqs"] = 16
    node = nodes(ram="8MiB", nvme="256MiB", staging="1MiB", flush_after="1ms", http_listen="127.0.0.1:0")
    engine = start(node, LARGE_MODELS[model], engine=options, staging_bytes=512 << 10)

    # A write never waits long for the disk, so repeat the prompts until all their blocks are stored. On a busy
    # machine that takes more runs, and each takes many seconds, so the usual guard against hangs is too short.
    for tokens in prompts:
        eventually("a full hit", lambda tokens=tokens: engine.run(tokens, new=1) == [len(tokens) - 1], timeout=900)
    return engine


@pytest.mark.parametrize(("model", "ranks"), [("full", 1), ("full", 2), ("full+window", 2)])
def test_prompt_of_five_times_ram_loads_whole(start: Start, nodes: Nodes, model: str, ranks: int) -> None:
    tokens = prompt(BLOCK * 160 // ranks * (2 if "window" in model else 1) + 1)
    engine = store_on_disk(start, nodes, model, ranks, [tokens])
    failed_before = engine.metric("failed_loads")
    assert engine.run(tokens, new=1) == [len(tokens) - 1]
    assert engine.metric("failed_loads") == failed_before


def test_burst_of_five_times_ram_hits(start: Start, nodes: Nodes) -> None:
    prompts = [prompt(BLOCK * 10 + 1, seed) for seed in range(16)]
    engine = store_on_disk(start, nodes, "full", 1, prompts)
    assert engine.run(*prompts, new=1) == [BLOCK * 10] * 16


def test_waiting_loads_delay_no_ram_hit(start: Start, nodes: Nodes) -> None:
    engine = start(nodes(nvme="256MiB"), engine={"max_num_seqs": 32})
    on_disk = [prompt(33, seed) for seed in range(1, 21)]
    engine.run(*on_disk, prompt(100))
    engine.clear_vllm_cache()
    client, ns, _ = stored_chain(engine)
    hashes = [engine.requests[str(i)].block_hashes[0] for i in range(20)]
    client.demote(ns, hashes)
    eventually("pages on disk", lambda: set(client.lookup(ns, hashes, ask_node=True).tiers) == {kvtier.Tier.NVME})

    with pause_calls(Loader, "_copy_rest"):
        for tokens in on_disk:
            engine.add(tokens)
        in_ram = engine.add(prompt(100))
        engine.step_until(in_ram.is_finished)
    engine.drain()
    assert (engine.first_computed[in_ram.request_id], engine.metric("failed_loads")) == (96, 0)


@pytest.mark.parametrize("model", ["full", "full+window"])
def test_queued_request_loads_from_the_device_pool(start: Start, nodes: Nodes, model: str) -> None:
    node = nodes(hbm="64MiB", device="host:0,host:1")
    engine = start(node, MODELS[model], engine={"tensor_parallel_size": 2, "max_num_seqs": 1})
    engine.run(prompt(200))
    assert engine.run(prompt(200)) == [192]
    assert engine.metric("device_copied_bytes") == 0, "a load never waits for a promotion"

    engine.clear_vllm_cache()
    _, ns, hashes = stored_chain(engine)
    engine.add(prompt(5), new=50)
    waiting = engine.add(prompt(200))
    copied_before = engine.metric("copied_bytes")
    engine.step_until(lambda: engine.connector_scheduler._requests[waiting.request_id].prefetch)
    for worker in engine.workers:
        eventually("pages in HBM", lambda worker=worker: blocks_in_pool(worker, ns, hashes) == 6)
    engine.drain()
    assert engine.first_computed[waiting.request_id] == 192
    assert engine.metric("device_copied_bytes") == engine.metric("copied_bytes") - copied_before > 0


@pytest.mark.parametrize("traffic", ["distinct prompts", "shared prefix", "aborts"])
def test_device_pool_turns_over(start: Start, nodes: Nodes, traffic: str) -> None:
    """Eight requests wait at all times, and the pool holds four prompts."""
    options = {"max_num_seqs": 1, "num_gpu_blocks_override": 12, "max_model_len": 352}  # space for one request
    engine = start(nodes(ram="256MiB", hbm="16MiB", device="host:0"), [Layer(head_size=128)] * 4, engine=options)
    shared = prompt(2 * BLOCK) if traffic == "shared prefix" else []
    prompts = [shared + prompt(8 * BLOCK + 1 - len(shared), seed=i + 1) for i in range(24)]
    for tokens in prompts:
        engine.run(tokens, new=1)
    engine.clear_vllm_cache()
    copied_before = engine.metric("copied_bytes")

    scheduler = engine.connector_scheduler
    requests: list[Any] = []
    while len(requests) < len(prompts) or scheduler._requests:
        while len(requests) < len(prompts) and len(scheduler._requests) < 9:
            requests.append(engine.add(prompts[len(requests)], new=5))
        engine.step()

        # A step takes longer on the device than a promotion does.
        scheduler._matcher._prefetcher.submit(lambda: None).result()
        queued = [tracked for tracked in scheduler._queued.values() if tracked.prefetch]
        promoted = [tracked for tracked in queued if len(tracked.prefetch.tickets) > 1]  # the first is for RAM
        for tracked in promoted:
            tracked.prefetch.tickets[-1].wait(20)
        for tracked in promoted:
            if traffic == "aborts" and (name := tracked.save_state.request.request_id) in {"27", "28", "29"}:
                engine.core.abort_requests([name])

    share = engine.metric("device_copied_bytes") / (engine.metric("copied_bytes") - copied_before)
    print(f"loaded bytes from HBM: {share:.2f}")
    assert share >= 0.8


def blocks_in_pool(worker: Any, ns: kvtier.Namespace, hashes: list[bytes]) -> int:
    client = worker.connector.worker.link.client
    with client.fetch(ns, hashes, parts=ns.layout.parts_of_ranks([worker.rank]), target_tier=kvtier.Tier.HBM) as lease:
        return lease.usable_blocks


@pytest.mark.parametrize("pool", ["partial", "failing"])
def test_ram_serves_what_the_pool_cannot(
    start: Start, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, pool: str
) -> None:
    engine = start(nodes(hbm="64MiB", device="host:0"))
    engine.run(prompt(200))
    _, ns, hashes = stored_chain(engine)
    client = engine.workers[0].connector.worker.link.client
    client.fetch(ns, hashes[:2], target_tier=kvtier.Tier.HBM, timeout=20).release()
    if pool == "failing":
        real = blocks.HostCopier.load

        def load(*args: Any, on_device: bool) -> None:
            if on_device:
                raise RuntimeError("injected device error")
            real(*args)

        monkeypatch.setattr(blocks.HostCopier, "load", load)
    assert engine.run(prompt(200)) == [192]
    assert engine.metric("device_copied_bytes") == (2 * PAGE_BYTES if pool == "partial" else 0)


def test_waiting_request_prefetches(start: Start, nodes: Nodes) -> None:
    engine = start(nodes(nvme="256MiB"), engine={"max_num_seqs": 1})
    engine.run(prompt(200))
    client, ns, hashes = stored_chain(engine)
    client.demote(ns, hashes)
    eventually("pages on disk", lambda: set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.NVME})

    engine.clear_vllm_cache()
    engine.add(prompt(5), new=50)
    waiting = engine.add(prompt(200))
    engine.step()
    assert engine.connector_scheduler._requests[waiting.request_id].match is None
    eventually("pages in RAM", lambda: set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.RAM})


# Saves.


@pytest.mark.parametrize("model", ["full", "full+mamba"])
def test_slow_saves_neither_block_steps_nor_lose_blocks(start: Start, node: Node, model: str) -> None:
    engine = start(node, MODELS[model], engine={"num_gpu_blocks_override": 20, "max_model_len": 352})
    with pause_calls(Saver, "_run"):
        engine.step_until(engine.add(prompt(330)).is_finished)
        assert engine.core.reset_prefix_cache(), "pending saves must not prevent a reset"

        # This request needs the blocks that are waiting to be saved.
        other = engine.add(prompt(330, seed=1))
        engine.step_until(lambda: engine.connector_scheduler._requests[other.request_id].matched_at)
        for _ in range(20):
            engine.step()
        assert not other.is_finished()
    assert engine.run(prompt(330)) == [320]


@pytest.mark.parametrize("delay", [0, 3600], ids=["while decoding", "at the end"])
def test_skipped_blocks_are_retried(start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, delay: int) -> None:
    engine = start(node, engine={"tensor_parallel_size": 2})
    saver = engine.workers[1].connector.worker.saver
    request = engine.add(prompt(100), new=20)
    engine.connector_scheduler._requests[request.request_id].save_state.retry_delay = delay

    def drain_savers() -> None:
        for worker in engine.workers:
            worker.connector.worker.saver.wait_for_jobs()

    with monkeypatch.context() as patch:
        patch.setattr(saver._copier, "save", raise_unavailable)
        engine.step_until(lambda: request.num_output_tokens)
        drain_savers()
    for _ in range(4):
        engine.step()
        drain_savers()
    assert (engine.metric("skipped_blocks"), engine.metric("retried_blocks")) == (3, 0 if delay else 3)
    assert engine.run(prompt(100)) == [96]


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
def test_block_completed_by_the_last_step_is_saved(start: Start, node: Node, overlap: bool) -> None:
    engine = start(node, overlap=overlap)
    engine.run(prompt(50), new=15)
    assert engine.run(list(engine.requests["0"].all_token_ids)) == [2 * BLOCK]


def stored_blocks(engine: SimulatedEngine, request: Any) -> int:
    """Return how many leading blocks of a request the node has in group 0, once the workers are done."""
    for worker in engine.workers:
        worker.connector.worker.saver.wait_for_jobs()
    client, ns, _ = stored_chain(engine)
    tiers = client.lookup(ns, request.block_hashes, parts=1, mode=kvtier.Mode.SET, ask_node=True).tiers
    return (*tiers, kvtier.Tier.NONE).index(kvtier.Tier.NONE)


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
def test_only_generated_blocks_lag(start: Start, node: Node, overlap: bool) -> None:
    engine = start(node, overlap=overlap)
    request = engine.add(prompt(100), new=480)
    engine.step_until(lambda: request.num_output_tokens)
    assert stored_blocks(engine, request) == 3

    lags = []
    while not request.is_finished():
        engine.step()
        lags.append(request.num_computed_tokens - (stored_blocks(engine, request) + 1) * BLOCK)
    assert 250 < max(lags) <= 256
    engine.drain()
    assert stored_blocks(engine, request) == 579 // BLOCK


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("model", ["full", "window", "full+window", "full+mamba"])
def test_backlog_is_intact_after_preemptions(start: Start, node: Node, model: str, overlap: bool) -> None:
    """Three long replies share a small cache, so that vLLM reuses preempted and out-of-window blocks."""
    layers = [dataclasses.replace(layer, window=128) for layer in MODELS[model]]
    blocks_by_model = {"full": 20, "window": 13, "full+window": 30, "full+mamba": 40}
    options = {"num_gpu_blocks_override": blocks_by_model[model], "max_model_len": 400, "max_num_batched_tokens": 64}
    engine = start(node, layers, overlap=overlap, engine=options)
    requests = [engine.add(prompt(40, seed), new=345) for seed in range(3)]
    engine.drain()
    assert sum(request.num_preemptions for request in requests) > 0
    assert engine.metric("skipped_blocks") == 0

    # A second engine reads the pages back, and its model checks every byte.
    reader = start(node, layers)
    for length in (161, 289, 385) if model in ("full", "window") else (385,):  # hybrids resume only at the end
        hits = reader.run(*(list(request.all_token_ids)[:length] for request in requests), new=1)
        assert hits == [length - 1] * 3 or model == "full+mamba"


@pytest.mark.parametrize("model", ["full", "full+window", "full+mamba"])
def test_replies_can_be_left_unsaved_except_for_sessions(start: Start, node: Node, model: str) -> None:
    def next_hit(engine: SimulatedEngine, seed: int, **fields: Any) -> int:
        request = engine.add(prompt(100, seed), new=100, params={"kvtier": fields})
        engine.drain()
        return engine.run([*request.all_token_ids, 1])[0]

    by_default = next_hit(start(node, MODELS[model]), 0)
    assert by_default == (96 if model == "full+mamba" and release.current() < (0, 35) else 192)

    engine = start(node, MODELS[model], save_replies=False, trust_requests=True)
    assert next_hit(engine, 1) == 96
    assert next_hit(engine, 2, priority=50) == 96
    assert next_hit(engine, 3, session="chat") == by_default


def test_request_that_began_before_a_purge_saves_nothing_after_it(start: Start, node: Node) -> None:
    engine = start(node)
    running = engine.add(prompt(100), new=4 * BLOCK)
    engine.step_until(lambda: running.num_output_tokens and engine.metric("saved_bytes"))
    node.purge()
    engine.drain()
    client, ns, hashes = stored_chain(engine)
    assert set(client.lookup(ns, hashes, mode=kvtier.Mode.SET).tiers) == {kvtier.Tier.NONE}

    eventually("the engine to learn of the purge", client.latest_purge)
    assert engine.run(prompt(100)) == [0]
    assert engine.run(prompt(100)) == [96]


# Prefill and decode engines.


@pytest.mark.parametrize("model", ["full", "full+window", "full+mamba"])
def test_decode_engine_waits_for_the_handover(start: Start, nodes: Nodes, model: str) -> None:
    first, second = start_two_nodes(nodes)
    prefill = start(first, MODELS[model], role="kv_producer")
    decode = start(second, MODELS[model], role="kv_consumer", handover_timeout=100)
    with pause_calls(Saver, "_run"):
        prefill.step_until(prefill.add(prompt(330), new=1).is_finished)
        assert prefill.params["0"]["kvtier_handover"]["node"] == prefill.connector_scheduler.link.client.node.hex()
        assert decode.run(prompt(330)) == [0], "control: without a handover, the decode engine does not wait"

        decode.clear_vllm_cache()
        request = decode.add(prompt(330), new=40, params=prefill.params["0"])
        for _ in range(50):
            decode.step()
    decode.drain()
    assert decode.first_computed[request.request_id] == 320
    assert decode.metric("saved_bytes") == decode.metric("failed_handovers") == 0


@pytest.mark.parametrize("model", ["full", "full+window", "full+mamba", "two block sizes"])
@pytest.mark.parametrize("settings", [{}, {"trust_requests": True}, {"role": "kv_producer"}], ids=str)
def test_handover_survives_on_a_full_node(start: Start, nodes: Nodes, model: str, settings: dict[str, Any]) -> None:
    """With the default settings it does not, because any client can ask for one."""
    node = nodes(ram="32MiB")
    prefill = start(node, MODELS[model], **settings)
    decode = start(node, MODELS[model], role="kv_consumer")
    start(node, MODELS[model]).run(prompt(290), new=1)
    layout = prefill.connector_scheduler.link.layout

    def fill_ram(first_chain: int) -> None:
        """Write blocks that outrank the engines' own."""
        with local_client(node, staging_bytes=1 << 20) as client:
            ns = client.register(layout)
            for number in range(first_chain, first_chain + 200):
                write(client, ns, chain(number, 16), retention=kvtier.Retention(10))

    # The node evicts the first turn just after the prefill engine has loaded it.
    prefill.clear_vllm_cache()
    with pause_calls(Saver, "_run"):
        request = prefill.add(prompt(330), new=1, params={"do_remote_decode": True})
        prefill.step_until(request.is_finished)
        assert prefill.first_computed[request.request_id] > 0
        fill_ram(0)
    prefill.drain()

    fill_ram(200)
    assert decode.run(prompt(330)) == [320 if settings else 0]


def test_bad_handovers_are_reported_and_recomputed(start: Start, node: Node, vllm_log: Any) -> None:
    engine = start(node, handover_timeout=0.05)
    engine.run(prompt(100), params={"do_remote_decode": True})
    valid = engine.params["0"]["kvtier_handover"]

    # The first handover is well formed, but its blocks belong to another prompt and never arrive.
    for i, handover in enumerate([valid, valid | {"namespace": "other"}, valid | {"blocks": "3"}, 7], 1):
        assert engine.run(prompt(100, seed=i), params={"kvtier_handover": handover}) == [0]
        assert engine.metric("failed_handovers") == i
    assert f"0 of 3 blocks arrived from node {valid['node']}" in vllm_log.text


# Startup, logging and configuration.


def test_wrong_socket_warns_and_requests_succeed(start: Start, node: Node, vllm_log: Any) -> None:
    node.kill()
    engine = start(node)
    assert f"kvtier: cannot reach a node at {node.socket}" in vllm_log.text
    assert engine.run(prompt(100)) == [0]
    assert [engine.metric(name) for name in ("attached", "failed_fetches", "skipped_blocks")] == [0, 1, 3]

    node.start()
    engine.wait_attached()
    assert engine.run(prompt(100)) + engine.run(prompt(100)) == [0, 96]
    assert engine.metric("attached") == 1


def test_events_announce_saved_blocks(start: Start, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = start(node, engine={"kv_events_config": {"enable_kv_cache_events": True, "publisher": "null"}})
    events = []
    monkeypatch.setattr(engine.scheduler.kv_event_publisher, "publish", lambda batch: events.extend(batch.events))
    engine.run(prompt(100))
    assert [event.token_ids for event in events if getattr(event, "ownership", "") == "kvtier"] == [prompt(96)]


def test_other_tenant_salt_or_dtype_misses(start: Start, nodes: Nodes, tmp_path: Path) -> None:
    config = tmp_path / "config.yaml"
    config.write_text(json.dumps({"tenants": [{"name": name, "tokens": [{"secret": name * 40}]} for name in "ab"]}))
    node = nodes(config=str(config))
    for other in ({}, {"token": "b" * 40}, {"salt": "x"}, {"engine": {"dtype": "bfloat16"}}):
        assert start(node, **{"token": "a" * 40} | other).run(prompt(100)) == [0], other
    assert start(node, token="a" * 40).run(prompt(100)) == [96]


def test_plugin_leaves_other_engines_alone(start: Start, node: Node) -> None:
    config = start(node, load_mode="in_place").core.vllm_config
    stock = importlib.import_module("vllm.v1.attention.backends.cpu_attn").CPUAttentionBackend
    with set_current_vllm_config(config):
        assert AttentionBackendEnum.CPU_ATTN.get_class().__base__ is stock
        config.kv_transfer_config = None
        assert AttentionBackendEnum.CPU_ATTN.get_class() is stock


# The offloading tier.


class HostTransfers(offload.OffloadingWorker):
    """Stands in for vLLM's CUDA copies between the KV cache and its host region."""

    def __init__(self, caches: Callable[[], Any], rows: Callable[[], np.ndarray]) -> None:
        self._caches = caches
        self._rows = rows
        self._finished: list[Any] = []

    def _pairs(self, job: int, device: Any, host: Any) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        layers = [cache.flatten(1).numpy().view(np.uint8) for cache in self._caches().values()]
        if hasattr(device, "block_ids"):
            ids = device.block_ids
        else:  # since vLLM 0.34, addresses by layer and then block
            ids = (device.ptrs[: len(host.chunk_ids)] - layers[0].ctypes.data) // layers[0].strides[0]

        for block, row in zip(ids, host.chunk_ids, strict=True):
            yield from zip((layer[block] for layer in layers), np.split(self._rows()[row], len(layers)), strict=True)
        self._finished.append(offload.TransferResult(job_id=job, success=True))

    def submit_store(self, job: int, source: Any, target: Any, *_: Any, **__: Any) -> bool:
        for block, row in self._pairs(job, source, target):
            row[:] = block
        return True

    def submit_load(self, job: int, source: Any, target: Any, *_: Any, **__: Any) -> bool:
        for block, row in self._pairs(job, target, source):
            block[:] = row
        return True

    def get_finished(self) -> list[Any]:
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: set[int]) -> None:
        pass

    make_compute_wait = wait


@pytest.fixture
def start_with_tier(start: Start, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Like `start`, but with vLLM's offloading connector and the tier."""

    def create(node: Node, engine: dict[str, Any] | None = None) -> SimulatedEngine:
        def rows() -> np.ndarray:
            return started.scheduler.connector.connector_scheduler.manager.secondary_tiers[0]._rows

        monkeypatch.setattr(
            TieringOffloadingSpec, "get_worker", lambda *_: HostTransfers(lambda: started.workers[0].caches, rows)
        )
        tier = {"type": "KvtierTier", "module_path": "kvtier.vllm_tier", "endpoint": f"unix://{node.socket}"}
        tier |= {"stall_timeout": 20, "fetch_timeout": 20}
        transfer = transfer_config("") | {
            "kv_connector": "OffloadingConnector",
            "kv_connector_module_path": "kvtier.vllm_tier",
            "kv_connector_extra_config": {
                "spec_name": "TieringOffloadingSpec",
                "cpu_bytes_to_use": 32 * PAGE_BYTES,
                "secondary_tiers": [tier],
            },
        }
        started = start(node, engine={"kv_transfer_config": transfer} | (engine or {}))
        return started

    return create


def test_offloading_tier_serves_a_second_engine(start_with_tier: Start, node: Node) -> None:
    for hit, is_purged in ((0, True), (0, False), (320, False)):
        engine = start_with_tier(node)
        if is_purged:  # a request that a purge overtakes leaves nothing for the next engine
            engine.add(prompt(330))
            node.purge()
            engine.drain()
        else:
            assert engine.run(prompt(330)) == [hit]


def test_offloading_tier_weighs_a_load_against_the_measured_prefill(
    start_with_tier: Start, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_with_tier(node).run(prompt(330))
    engine = start_with_tier(node)
    engine.run([token + 1 for token in prompt(330)])

    limits = []
    admit_load = kvtier.Client.admit_load

    def record_limit(*args: Any, max_wait: float) -> Any:
        limits.append(max_wait)
        return admit_load(*args, max_wait=max_wait)

    monkeypatch.setattr(kvtier.Client, "admit_load", record_limit)
    assert engine.run(prompt(330)) == [320]
    assert limits
    assert all(limits), "0 would admit a load however slow it is"


def test_routed_engine_registers_and_opens_session_from_header(start: Start, nodes: Nodes, weights: str) -> None:
    node, _ = start_two_nodes(nodes, http_listen="127.0.0.1:0")
    engine = start(node, engine_url="http://10.0.0.1:8000/")
    engine.add(list(range(2 * BLOCK + 1)), session_id="chat")
    engine.drain()
    eventually(
        "the blocks to be appended",
        lambda: getattr(find_session(engine.connector_scheduler.link.client, "chat"), "blocks", 0) == 2,
    )

    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/route?session=chat&model={weights}") as response:
        route = json.load(response)
    assert (route["url"], route["owner"]["node"]) == ("http://10.0.0.1:8000", "first")


@pytest.mark.parametrize("url", ["10.0.0.1:8000", "http://0.0.0.0:8000", "http://a:8000/v1", "http://a:70000"])
def test_invalid_engine_url_is_refused_without_a_node(weights: str, url: str) -> None:
    with pytest.raises(kvtier.InvalidError, match="engine_url"):
        SimulatedEngine(weights, "/nonexistent.sock", engine_url=url)


def test_tier_stores_name_their_parents(start_with_tier: Start, node: Node, parents: dict[bytes, bytes]) -> None:
    engine = start_with_tier(node)
    engine.run(prompt(200))
    engine.run(prompt(330))  # continues at the sixth block, which must be the end of the stored chain
    assert chain_lengths(parents) == [10]


def test_saves_name_their_parents(start: Start, node: Node, parents: dict[bytes, bytes]) -> None:
    engine = start(node, engine={"max_num_batched_tokens": 4 * BLOCK, "max_num_seqs": 2})
    engine.run(prompt(12 * BLOCK), new=2 * BLOCK + 1)
    assert chain_lengths(parents) == [14]


@pytest.mark.parametrize("role", ["kv_both", "kv_consumer"])
def test_hits_in_vllms_own_cache_refresh_the_node(start: Start, node: Node, role: str) -> None:
    """A request that saves offers the prefix again. Any other reports it."""
    tokens = prompt(4 * BLOCK + 1)
    start(node).run(tokens)
    engine = start(node, role=role)
    assert engine.run(tokens) == [4 * BLOCK]
    for _ in range(3):
        engine.add(tokens)
        engine.drain()

    def hits() -> list[int]:
        listing = subprocess.check_output(
            [os.environ["KVTIER_BIN"], "blocks", "list", "-o", "json", "--socket", node.socket]
        )
        return [block.get("hits", 0) for block in json.loads(listing)["blocks"]]

    eventually("one load and three hits in vLLM", lambda: hits() == [4] * 4)
