"""Tests that the connector stores no numerical fault, under vLLM's real scheduler with a simulated model."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

import numpy as np
import pytest
import torch
from engine_vllm_child import BLOCK
from engine_vllm_scheduling import (  # noqa: F401
    MODELS,
    PARALLEL,
    Start,
    node,
    pause_calls,
    prompt,
    raise_unavailable,
    start,
    stored_chain,
    weights,
)
from engine_vllm_sim import Layer, SimulatedEngine
from launcher import Node
from vllm.v1.kv_cache_interface import KVQuantMode

import kvtier
from kvtier._integration.nans import Field, PageCheck
from kvtier._integration.saver import Saver

# ruff: noqa: F811

NAN = -1  # a word that is NaN in every type
INFINITY = 0x7F800000
TWO_RANKS = {"tensor_parallel_size": 2}
FP8 = (("dtype", torch.uint8), ("kv_quant_mode", KVQuantMode.FP8_PER_TENSOR))
PACKED = (*FP8, ("cache_dtype_str", "fp8_ds_mla"), ("state_content_bytes", 656))


def spoil(worker: Any, layer: int, block: int, words: Any = -1, value: int = NAN) -> None:
    """Make a worker overwrite some 32-bit words in the last entry of each request's block."""
    worker.mixes = True

    def attend(name: str, table: Any, digests: Any, computed: int, end: int, real: Any = worker._attend) -> None:
        real(name, table, digests, computed, end)
        if name == f"model.layers.{layer}.attn" and computed < (block + 1) * BLOCK <= end:
            worker.caches[name].view(torch.int32)[table[block], -1, -1, words] = value

    worker._attend = attend


def blocks_with_pages(engine: SimulatedEngine) -> list[int]:
    """Return the blocks of the engine's first request of which the node has any part, and drop them."""
    client, ns, hashes = stored_chain(engine)
    return [i for i, outcome in enumerate(client.drop(ns, hashes)) if outcome is not kvtier.ItemOutcome.MISSING]


@pytest.mark.parametrize("allows_infinity", [False, True])
@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float8_e4m3fn, torch.float8_e5m2], ids=str
)
def test_check_agrees_with_pytorch(dtype: torch.dtype, allows_infinity: bool) -> None:
    """Each bit pattern of up to 16 bits is a page. For float32, those are the upper bits."""
    patterns = np.arange(min(256**dtype.itemsize, 1 << 16))
    if dtype is torch.float32:
        patterns = np.concatenate([patterns << 16, patterns << 16 | 1, patterns << 16 | 0xFFFF])
    memory = patterns.astype(f"u{dtype.itemsize}")
    values = torch.from_numpy(memory.view(np.uint8)).view(dtype).float()

    check = PageCheck([(dtype.itemsize, Field("", dtype, dtype.itemsize, allows_infinity=allows_infinity))])
    faulty = check.find_faults(memory.ctypes.data + dtype.itemsize * np.arange(len(memory)))
    assert np.array_equal(faulty, values.isnan() if allows_infinity else ~values.isfinite())


def test_check_reads_exactly_its_fields() -> None:
    """Page i has NaN in word i. The layers and the pages are unevenly spaced."""
    field = Field("", torch.float32, size=4, start=4, rows=2, row_stride=8)
    other = dataclasses.replace(field, dtype=torch.uint8)
    check = PageCheck([(16, field), (16, field), (4, None), (16, field), (16, other), (16, field)])
    memory = np.full((40, 21), math.nan, np.float32)
    slots = np.random.default_rng(0).permutation(40)[:21]
    memory[slots] = np.where(np.eye(21), math.nan, 1)
    faulty = check.find_faults(memory.ctypes.data + slots * memory.strides[0])
    assert np.flatnonzero(faulty).tolist() == [1, 3, 5, 7, 10, 12, 18, 20]


# The second layer of a model, the words to overwrite, their value, and whether that is a fault.
FIELDS = {
    "NaN in attention": (Layer(), 0, NAN, True),
    "infinity in attention": (Layer(), -1, INFINITY, True),
    "window": (Layer("window"), -1, NAN, True),
    "latent": (Layer("mla"), -1, NAN, True),
    "FP8": (Layer(head_size=32, extra=FP8), -1, 0x7F, True),
    "packed BF16": (Layer("mla", 576, extra=PACKED), 132, NAN, True),
    "packed values and scales": (Layer("mla", 576, extra=PACKED), slice(132), NAN, False),
    "indexer": (Layer("indexer"), slice(None), NAN, False),
    "NaN in a matrix": (Layer("mamba"), 150, NAN, True),
    "infinity in a matrix": (Layer("mamba"), 150, INFINITY, False),
    "convolution": (Layer("mamba"), slice(150), NAN, False),
}


@pytest.mark.parametrize("field", FIELDS)
def test_only_known_fields_are_checked(start: Start, node: Node, field: str) -> None:
    layer, words, value, is_fault = FIELDS[field]
    engine = start(node, [layer] * 2, engine={"kv_cache_dtype": "fp8" if layer.extra else "auto"})
    spoil(engine.workers[0], 1, 4, words, value)
    engine.run(prompt(170))
    assert engine.metric("nan_blocks") == is_fault
    assert (4 in blocks_with_pages(engine)) != is_fault


@pytest.mark.parametrize("model", ["full+window", "mla+mamba", "two block sizes"])
def test_unwritten_nan_is_no_fault(start: Start, node: Node, model: str) -> None:
    engine = start(node, MODELS[model])
    for cache in engine.workers[0].caches.values():
        cache.untyped_storage().fill_(0xFF)
    engine.add(prompt(330))
    assert engine.run(prompt(330)) == [320]
    assert not engine.metric("nan_blocks")
    assert engine.metric("nan_check_seconds"), "the check has not run"


@pytest.mark.parametrize("delayed", [False, True], ids=["prompt saves", "delayed saves"])
@pytest.mark.parametrize("model", ["full", "full+window", "full+mamba"])
def test_fault_on_one_rank_discards_the_pages_of_all(start: Start, node: Node, model: str, delayed: bool) -> None:
    engine = start(node, MODELS[model], overlap=True, engine=PARALLEL, staging_bytes=32 << 10)
    spoil(engine.workers[3], 2, 2)
    request = engine.add(prompt(330), new=70)
    if delayed:
        with pause_calls(Saver, "_run"):
            engine.step_until(request.is_finished)
    engine.drain()
    assert engine.metric("nan_blocks") > 0

    # This request finds the faulty block in vLLM's own cache, and offers it again.
    engine.add(prompt(330))
    engine.drain()
    assert blocks_with_pages(engine) == [0, 1]
    assert engine.metric("skipped_blocks") == 0

    engine.run(prompt(70, 1))
    assert engine.run(prompt(70, 1)) == [64], "other requests are still cached"


def test_fault_that_a_retry_finds_discards_later_blocks(start: Start, node: Node) -> None:
    engine = start(node, engine=TWO_RANKS)
    spoil(engine.workers[1], 0, 1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.workers[1].connector.worker.saver, "_reserve", raise_unavailable)
        engine.add(prompt(100), new=20)
        engine.step_until(lambda: engine.requests["0"].num_output_tokens)
        for worker in engine.workers:
            worker.connector.worker.wait_for_jobs()
    engine.drain()
    assert blocks_with_pages(engine) == [0]


def test_fault_removes_no_block_of_another_request(start: Start, node: Node) -> None:
    healthy, faulty = start(node, engine=TWO_RANKS), start(node, engine=TWO_RANKS)
    healthy.run(prompt(170))
    client, ns, hashes = stored_chain(healthy)
    client.drop(ns, hashes[1:2])

    spoil(faulty.workers[1], 0, 1)
    faulty.run(prompt(330))
    assert blocks_with_pages(faulty) == [0, 2, 3, 4]


def test_faulty_state_removes_no_attention_of_another_request(start: Start, node: Node) -> None:
    healthy, faulty = (start(node, MODELS["mla+mamba"], engine=TWO_RANKS) for _ in range(2))
    healthy.run(prompt(330))
    spoil(faulty.workers[1], 0, 2)
    faulty.run(prompt(100))
    assert faulty.metric("nan_blocks") == 1
    assert healthy.run(prompt(330), prompt(100)) == [320, 0]
