"""Runs the connector on a lazy device. Without any one of its waits for the device, a test here fails."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from engine_vllm_scheduling import Start, node, prompt, start, weights  # noqa: F401  (fixtures)
from engine_vllm_sim import SimulatedEngine, SimulatedWorker
from launcher import Node
from lazy_device import LazyDevice, Stream, lazy_device  # noqa: F401

from kvtier._integration import blocks
from kvtier._integration.blocks import Blocks
from kvtier._integration.reshard import HeadSlice
from kvtier.vllm.worker import _check_round_trip

# ruff: noqa: F811


@pytest.fixture
def model(lazy_device: LazyDevice, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stream]:
    """The stream of the model's thread. The model checks the bytes that it reads when this stream runs."""
    monkeypatch.setattr(SimulatedWorker, "_attend", lazy_device.model.deferring(SimulatedWorker._attend))
    with lazy_device.stream(lazy_device.model):
        yield lazy_device.model


def run(engine: SimulatedEngine, model: Stream) -> int:
    """Run a prompt behind a queued step that overwrites every block, and return its cached tokens."""
    for worker in engine.workers:
        for cache in worker.caches.values():
            model.launch(cache.zero_)
    (cached,) = engine.run(prompt(170))
    model.synchronize()
    return cached


@pytest.mark.parametrize("writer_ranks", [1, 2], ids=["same size", "resharded"])
def test_saves_and_loads_wait_for_the_device(model: Stream, start: Start, node: Node, writer_ranks: int) -> None:
    writer = start(node, kv_heads=2, overlap=True, engine={"tensor_parallel_size": writer_ranks})
    reader = start(node, kv_heads=2, overlap=True)
    assert [run(writer, model), run(reader, model)] == [0, 160]


def test_spot_check_waits_for_the_device(model: Stream, start: Start, node: Node) -> None:
    engine = start(node, overlap=True, spot_check="enforce")
    assert [run(engine, model), run(engine, model)] == [0, 128]
    assert (engine.metric("spot_checks"), engine.metric("spot_check_mismatches")) == (1, 0)


@pytest.mark.usefixtures("model")
def test_long_copies_keep_the_queue_short_and_busy() -> None:
    """Each page is a batch of its own. The device rejects a 513th queued operation."""
    pages, size = 600, 4096
    cache = torch.randint(256, (3 * pages + 1, size), dtype=torch.uint8)
    target = Blocks({"layer": size}, {"layer": cache}, len(cache))
    memory = np.zeros((pages, size), np.uint8)
    ids, addresses = np.arange(1, pages + 1), memory.ctypes.data + size * np.arange(pages)

    copier: Any = blocks.new_copier(cache.device, size)
    with contextlib.closing(copier):
        copier.save(target, ids, addresses)
        copier.load(target, ids + pages, addresses)
        copier.load_heads(target, ids + 2 * pages, addresses, HeadSlice(size, 1, 1, slice(1), 1, slice(1)))
    assert all(np.array_equal(copied, memory) for copied in cache[1:].split(pages))
    assert copier._stream.drains <= 4, "only the end of a copy empties the stream; a save by the CPU waits twice there"


@pytest.mark.usefixtures("model")
def test_startup_check_waits_for_the_device() -> None:
    cache = torch.zeros(4, 4096, dtype=torch.uint8)
    _check_round_trip(Blocks({"layer": 4096}, {"layer": cache}, 4), [cache], cache.device)
