"""Counts what the linker costs, with SGLang's pools on a recording CUDA runtime that executes nothing.

Its waits for the device are checked on a lazy one.
"""

from __future__ import annotations

import recording_cuda  # isort: split

from unittest import mock

import torch

with mock.patch.object(torch.cuda, "is_available", return_value=False):  # or SGLang imports its compiled kernels
    import sglang_ranks

import contextlib
import functools
import subprocess
import sys
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import prometheus_client
import pytest
from conftest import eventually
from engine_sglang_linker import engines, model, prompt  # noqa: F401
from launcher import BINARY, Node, Nodes
from lazy_device import ORDINAL, LazyDevice, lazy_device  # noqa: F401
from sglang.srt.mem_cache.unified_cache import unified_cache_linker
from sglang_ranks import PAGE, Engine, Rank

from kvtier._integration.blocks import DeviceCopier

MIB = 1 << 20
POOLS = {
    "70B at TP=8": lambda: sglang_ranks.attention_pool(1, 80, head_dim=128, device="cuda"),
    "8B": lambda: sglang_ranks.attention_pool(8, 32, head_dim=128, device="cuda"),
    "MLA": lambda: sglang_ranks.latent_pool(kv_lora_rank=512, qk_rope_head_dim=64, layer_num=61, device="cuda"),
}


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    recording_cuda.configure()
    with contextlib.closing(Nodes()) as nodes:
        yield nodes(ram="1GiB")  # a client's staging memory is limited to a share of it


@pytest.fixture(autouse=True)
def engine_threads(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(Engine, "start_thread", recording_cuda.start_engine_thread)
    yield
    recording_cuda.take_counts()


@pytest.fixture(autouse=True)
def cuda_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """SGLang runs its CPU platform here, but would record CUDA's events for pools on a GPU."""
    monkeypatch.setattr(unified_cache_linker, "device_module", torch.cuda)


def wait_until_registered(engine: Engine) -> None:
    """Have all of the node's memory registered. `hold` counts as a load."""
    linker = engine.ranks[0].linker

    def is_registered() -> bool:
        addresses = np.array([mapping.address for mapping in linker._client._mappings()])
        with linker._transfers._pinner.hold(addresses) as usable:
            return bool(usable.all()) and 0 < linker._client.mapped_bytes == recording_cuda.registered_bytes()

    eventually("registration", is_registered)
    torch.cuda.synchronize()  # the pool's initialization
    recording_cuda.take_counts()


def assert_within_budget(direction: str, size: int) -> None:
    counts = recording_cuda.take_counts()
    assert 0 < counts["launches"] + counts["copy calls"] <= 4 * max(size / (16 * MIB), 1), counts
    assert counts[direction] >= size, counts
    assert counts["pageable bytes"] == counts["device synchronizations"] == 0, counts


@pytest.mark.parametrize("read_only", [True, False], ids=["read-only accepted", "read-only refused"])
@pytest.mark.parametrize("name", POOLS)
def test_copy_budgets(engines: Any, node: Node, monkeypatch: Any, failures: Any, name: str, read_only: bool) -> None:  # noqa: F811
    recording_cuda.configure(read_only=read_only)
    engine = engines(node, pool=POOLS[name](), staging_bytes=64 * MIB)
    (blocks,) = engine.ranks[0].linker._transfers._pools.shards.values()
    pages = 48 * MIB // blocks.page_bytes

    monkeypatch.delattr(DeviceCopier, "_copy_on_cpu")  # any copy by the CPU fails
    tokens = prompt(pages)
    wait_until_registered(engine)
    engine.compute(tokens, fill=False)
    assert_within_budget("bytes to host", pages * blocks.page_bytes)

    engine.flush()
    wait_until_registered(engine)
    assert engine.restore(tokens, verify=False) == pages * PAGE
    assert_within_budget("bytes to device", pages * blocks.page_bytes)
    assert not failures()


def test_transfers_wait_for_the_device(lazy_device: LazyDevice, engines: Any, node: Node, monkeypatch: Any) -> None:  # noqa: F811
    """As with overlap scheduling, slot indices come from the scheduler's stream, and the model has its own."""
    forward = lazy_device.model
    monkeypatch.setattr(Engine, "start_thread", lambda: lazy_device.set_device(ORDINAL))
    create = functools.partial(sglang_ranks.create_unified_cache_linker, forward_stream=forward)
    monkeypatch.setattr(sglang_ranks, "create_unified_cache_linker", create)
    monkeypatch.setattr(unified_cache_linker, "device_module", lazy_device)
    monkeypatch.setattr(Rank, "forward", forward.deferring(Rank.forward))
    pool, tokens = sglang_ranks.attention_pool(), prompt(5)
    engine = engines(node, pool=pool)
    engine.compute(tokens)
    engine.flush()

    for buffer in (*pool.k_buffer, *pool.v_buffer):  # a queued pass still writes to the freed slots
        forward.launch(buffer.zero_)
    assert engine.restore(tokens) == 5 * PAGE
    forward.synchronize()
    (rank,) = engine.ranks
    assert rank.cached_tokens(rank.request(tokens)) == 5 * PAGE


def test_threads_sleep_while_they_wait_for_the_device(engines: Any, node: Node, monkeypatch: Any) -> None:  # noqa: F811
    """CUDA spins on an event unless it is a blocking one."""
    recorded = []

    def create_event(blocking: bool = False) -> Any:
        return SimpleNamespace(record=lambda stream=None: recorded.append((stream, blocking)))

    linker = engines(node, pool=sglang_ranks.attention_pool(device="cuda")).ranks[0].linker
    linker.forward_stream = "forward"
    monkeypatch.setattr(unified_cache_linker, "device_module", SimpleNamespace(Event=create_event))
    linker.record_transfer_ready()
    assert recorded == [(None, True), ("forward", True)]


def test_cpu_copies_are_explained(engines: Any, nodes: Nodes, caplog: Any) -> None:  # noqa: F811
    recording_cuda.configure(read_only=False)
    sealed = nodes(ram="64MiB", seal_memory="true")
    engine = engines(sealed, pool=sglang_ranks.attention_pool(device="cuda"))
    tokens = prompt(4)
    engine.compute(tokens, fill=False)
    engine.flush()

    metric = prometheus_client.REGISTRY.get_sample_value
    buffered = metric("sglang:kvtier_buffered_bytes_total")
    assert engine.restore(tokens, verify=False) == 4 * PAGE
    assert metric("sglang:kvtier_buffered_bytes_total") > buffered

    status = [BINARY, "status", "--socket", sealed.socket]
    eventually("the node's status", lambda: b"writable-memory" in subprocess.run(status, capture_output=True).stdout)
    assert metric("sglang:kvtier_cpu_copying_workers", {"cause": "sealed", "setting": "writable-memory"}) == 1
    assert "writable-memory" in caplog.text


def test_python_calls_do_not_grow_per_block(engines: Any, node: Node) -> None:  # noqa: F811
    """Counts the calls from kvtier's code on all threads. The pages are so small that 2,048 fit one batch."""
    recording_cuda.configure(expands_batches=False)
    calls: list[None] = []

    def count(frame: Any, event: str, _: Any) -> None:
        caller = frame.f_back if event == "call" else frame
        if event.endswith("call") and caller is not None and caller.f_globals.get("__name__", "").startswith("kvtier."):
            calls.append(None)

    threading.setprofile(count)
    try:
        pool = sglang_ranks.attention_pool(1, 1, size=4096 * PAGE, device="cuda")
        engine = engines(node, pool=pool, staging_bytes=64 * MIB)
    finally:
        threading.setprofile(None)

    (rank,) = engine.ranks
    wrapper = rank.cache.linker
    totals = []
    for pages in (128, 128, 2048):  # the first round allocates buffers
        request = rank.request(prompt(pages))
        wait_until_registered(engine)
        calls.clear()
        sys.setprofile(count)
        try:
            # Polling only when the background work is done keeps the number of steps fixed.
            rank.insert(request, fill=False)
            rank.linker._transfers.wait()
            assert rank.is_idle()
            engine.flush()
            wrapper.prefetch(request)
            while wrapper.prefetches:
                rank.linker._transfers.wait()
                rank.is_idle()
        finally:
            sys.setprofile(None)
        totals.append(len(calls))
        assert rank.cached_tokens(request, verify=False) == pages * PAGE
        engine.flush()
    assert totals[2] < totals[1] + 1024, totals
