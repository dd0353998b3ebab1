"""Measures the prefill of Kimi-K3's geometry on the agent trace, against vLLM's SimpleCPU offloading.

Tokens are scaled by 1/64. An attention page spans 12,288 tokens and a hash 128, and the recurrent states take
three times a page. Two ranks stand for eight. The model computes nothing, and vLLM's own cache is cleared before
each turn. Run with -s to see the figures.
"""

from __future__ import annotations

import collections
import contextlib
import gzip
import itertools
import json
import os
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers as hf
from engine_vllm_sim import Layer, SimulatedEngine, SimulatedWorker, managers, specs
from launcher import Node, Nodes
from servers import metric_total
from vllm.distributed.kv_transfer.kv_connector.v1 import simple_cpu_offload_connector
from vllm.v1.simple_kv_offload.metadata import SimpleCPUOffloadWorkerMetadata

SCALE, TURNS, MAX_TOKENS = 64, 15, 3300
BLOCK_TOKENS, LATENT_SIZE, PAGE_BYTES = 96, 682, 512 << 10  # the page of both ranks together


class _Layer(Layer):
    def config(self, kv_heads: int) -> Any:
        if self.kind != "mamba":
            return Layer("mla", LATENT_SIZE, extra=(("block_size", BLOCK_TOKENS),)).config(kv_heads)
        spec = specs.MambaSpec(block_size=BLOCK_TOKENS, shapes=((BLOCK_TOKENS, LATENT_SIZE),), dtypes=(torch.float32,))
        return managers.MambaManager.layer_config(spec, enable_prefix_caching=True)


class _IdleWorker(SimulatedWorker):
    def _attend(self, *_: Any) -> None:
        pass

    def _place(self, *_: Any) -> None:
        pass

    def receive(self, step: Any) -> Any:
        return step


class _Engine(SimulatedEngine):
    worker_class = _IdleWorker


class _InstantCopies:
    """Replaces the worker of SimpleCPU, which needs a GPU. Its scheduler side decides all hits and evictions."""

    def __init__(self, *_: Any, **__: Any) -> None:
        self._loaded, self._stored = set(), {}

    def __getattr__(self, _: str) -> Any:
        return lambda *_, **__: None

    def bind_connector_metadata(self, step: Any) -> None:
        self._loaded.update(step.load_event_to_reqs.get(step.load_event, ()))
        if step.store_event >= 0:
            self._stored[step.store_event] = 1

    def get_finished(self, *_: Any) -> Any:
        loaded, self._loaded = self._loaded, set()
        return None, loaded or None

    def build_connector_worker_meta(self) -> Any:
        stored, self._stored = self._stored, {}
        return SimpleCPUOffloadWorkerMetadata(stored) if stored else None


@dataclass
class Replay:
    """Replays conversations whose turns interleave at random."""

    weights: str
    sessions: list[list[tuple[int, int]]]  # each turn's prompt and reply tokens

    def kvtier(self, node: Node, conversations: int, partial_blocks: bool = True) -> float:
        with self._engine(node.socket) as engine:
            engine.wait_attached()
            engine.connector_scheduler._matcher.has_partial_blocks &= partial_blocks
            prefill = self._prefill(engine, conversations)
            assert engine.metric("failed_loads") == 0
            return prefill

    def simple_cpu(self, size: int, conversations: int) -> float:
        transfer = {"kv_connector": "SimpleCPUOffloadConnector", "kv_role": "kv_both"}
        transfer["kv_connector_extra_config"] = {"num_cpu_blocks": size // PAGE_BYTES + 1}  # with the null block
        with self._engine("", kv_transfer_config=transfer) as engine:
            return self._prefill(engine, conversations)

    def _engine(self, socket: str, **options: Any) -> Any:
        options |= {"tensor_parallel_size": 2, "decode_context_parallel_size": 2, "block_size": BLOCK_TOKENS}
        options |= {"prefix_match_unit": 2, "max_model_len": MAX_TOKENS, "max_num_batched_tokens": 256}
        model = [_Layer("mla")] + [_Layer("mamba")] * 3
        return contextlib.closing(
            _Engine(self.weights, socket, model, kv_heads=1, engine=options, load_mode="copy", staging_bytes=1 << 20)
        )

    def _prefill(self, engine: SimulatedEngine, conversations: int) -> float:
        """Return the prefill of all but the first turns, over their new tokens."""
        rng, prefill, minimum = random.Random(1), 0, 0
        order = [(iter(turns), []) for turns in itertools.islice(itertools.cycle(self.sessions), conversations)] * TURNS
        rng.shuffle(order)
        for turns, history in order:
            length, reply = next(turns)
            assert engine.core.reset_prefix_cache()
            request = engine.add(history + rng.choices(range(500), k=length - len(history)), reply)
            engine.drain()
            if history:
                prefill += length - engine.first_computed[request.request_id]
                minimum += length - len(history)
            history[:] = request.all_token_ids
            for worker in engine.workers:
                worker.sequences.clear()
        return prefill / minimum


@pytest.fixture
def replay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Replay:
    assert "KVTIER_TRACES" in os.environ, "needs the public traces; see docs/benchmark-methods.md"
    monkeypatch.setattr(simple_cpu_offload_connector, "SimpleCPUOffloadWorker", _InstantCopies)
    monkeypatch.setattr("kvtier._integration.saver._RESERVE_TIMEOUT", 60)  # a busy machine must not skip saves
    hf.LlamaConfig(architectures=["LlamaForCausalLM"], max_position_embeddings=MAX_TOKENS).save_pretrained(tmp_path)

    # Keep the turns that only append to their conversation.
    sessions = collections.defaultdict(list)
    with gzip.open(Path(os.environ["KVTIER_TRACES"], "agent_trace.jsonl.gz")) as trace:
        for row in map(json.loads, trace):
            turns, tokens = sessions[row["session"]], row["input_length"] // SCALE
            if tokens < 200_000 // SCALE and (not turns or tokens > sum(turns[-1])):
                turns.append((tokens, min(max(row["output_length"] // SCALE, 1), 16)))
    return Replay(str(tmp_path), [turns[:TURNS] for turns in sessions.values() if len(turns) >= TURNS])


def test_partial_blocks_save_prefill_and_cost_no_disk_writes(replay: Replay, nodes: Nodes) -> None:
    prefill, written = {}, {}
    for partial_blocks in (True, False):
        node = nodes(ram="384MiB", nvme="1GiB", http_listen="127.0.0.1:0")
        prefill[partial_blocks] = replay.kvtier(node, 6, partial_blocks)
        node.stop()  # this flushes every dirty page
        node.start()
        written[partial_blocks] = metric_total(node, "kvtier_disk_page_bytes") / PAGE_BYTES / 6 / TURNS
    print(f"with partial blocks and without: prefill {prefill}, pages written per turn {written}")
    assert prefill[True] <= 1.2
    assert prefill[False] <= 3.5
    assert 0 < written[True] <= written[False]


def test_conversations_fit_with_one_set_of_states_each(replay: Replay, nodes: Nodes) -> None:
    """A node that also keeps the states of each conversation's previous page prefills 4 to 6 times the minimum."""
    prefill = replay.kvtier(nodes(ram="96MiB"), 12)
    print(f"prefill {prefill:.2f}")
    assert prefill <= 3.3


@pytest.mark.parametrize(
    ("mebibytes", "conversations"),
    [
        pytest.param(64, 6, id="64MiB"),
        pytest.param(1024, 64, id="1GiB", marks=pytest.mark.study),
        pytest.param(1024, 128, id="1GiB-overloaded", marks=pytest.mark.study),
    ],
)
def test_prefill_with_little_space(replay: Replay, nodes: Nodes, mebibytes: int, conversations: int) -> None:
    ours, fallback = (replay.kvtier(nodes(ram=f"{mebibytes}MiB"), conversations, flag) for flag in (True, False))
    theirs = replay.simple_cpu(mebibytes << 20, conversations)
    print(f"prefill {ours:.2f}, without partial blocks {fallback:.2f}, with SimpleCPU {theirs:.2f}")
    assert ours <= min(fallback, 1.1 * theirs)
