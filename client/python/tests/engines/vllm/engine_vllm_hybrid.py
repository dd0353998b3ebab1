"""Tests partial blocks, recurrent states and drafts with windows byte for byte, under vLLM's real scheduler."""

# ruff: noqa: F811

from __future__ import annotations

import inspect
import random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from conftest import eventually
from engine_vllm_parallel import since_0_35, speculation, tp
from engine_vllm_scheduling import MODELS, Start, node, pause_calls, prompt, start, weights  # noqa: F401
from engine_vllm_sim import Layer, SimulatedEngine, WrongPageError, managers
from launcher import ROOT, Node, Nodes
from test_session_tracker import find_session, migrate_session, start_two_nodes

import kvtier
from kvtier._integration import blocks
from kvtier._integration.saver import Saver
from kvtier.vllm import layout, partial, release
from kvtier.vllm.saves import SavePlanner
from kvtier.vllm.scheduler import Scheduler

UNIT = 4
since_0_36 = pytest.mark.skipif(release.current() < (0, 36), reason="vLLM gained this later")


@pytest.fixture
def hybrid(start: Start) -> Start:
    """A factory of engines with hashes of UNIT tokens, and attention pages of 32 tokens on each DCP rank."""

    def create(node: Node, model: Any = MODELS["mla+mamba"], dcp: int = 2, engine: Any = (), **options: Any) -> Any:
        engine = tp(dcp, decode_context_parallel_size=dcp, prefix_match_unit=UNIT) | dict(engine)
        started = start(node, model, engine=engine, **{"kv_heads": 1} | options)
        started.wait_attached()
        return started

    return create


def partial_chain(engine: SimulatedEngine, request: Any) -> list[bytes]:
    """Return the hashes that load a request's prompt, up to its last hash boundary."""
    tokens, span = (request.num_prompt_tokens - 1) // UNIT * UNIT, engine.connector_scheduler._alignment
    hashes = list(request.block_hashes)
    return partial.chain(hashes, tokens, UNIT, span) if tokens // UNIT % span else hashes[: tokens // UNIT]


def await_prefix(engine: SimulatedEngine, hashes: list[bytes]) -> None:
    """Wait until the engine's node knows where a prefix is."""
    link = engine.connector_scheduler.link
    eventually("the claims", lambda: link.client.lookup(link.namespace(), hashes).usable_blocks == len(hashes))


def drop(engine: SimulatedEngine, block: bytes) -> None:
    link = engine.connector_scheduler.link
    assert link.client.drop(link.namespace(), [block]) != [kvtier.ItemOutcome.MISSING]


# Hits.


@pytest.mark.parametrize("case", ["sync", "async", "preemptions", "two nodes"])
def test_each_turn_hits_the_previous_prompt(hybrid: Start, nodes: Nodes, case: str) -> None:
    options = {"num_gpu_blocks_override": 16 if case == "preemptions" else 200, "max_model_len": 420}
    cluster = start_two_nodes(nodes) if case == "two nodes" else [nodes()]
    engines = [hybrid(node, engine=options, overlap=case != "sync") for node in cluster]
    rng = random.Random(0)
    previous = [engines[-1].add(prompt(40, seed)) for seed in range(5)]
    engines[-1].drain()

    for turn in range(6):
        engine = engines[turn % len(engines)]
        if turn % 3:
            engine.clear_vllm_cache()

        # The first conversation branches off the second, at the very end of its partial block.
        previous[0] = previous[1]
        ends = [(request.num_prompt_tokens - 1) // UNIT * UNIT for request in previous]
        histories = [previous[0].all_token_ids[: ends[0]], *(request.all_token_ids for request in previous[1:])]
        for request in previous:
            await_prefix(engine, partial_chain(engine, request))
        previous = [
            engine.add([*tokens, *rng.choices(range(500), k=rng.randint(5, 40))], rng.choice([1, 3, 20]))
            for tokens in histories
        ]
        engine.drain()
        assert all(engine.first_computed[r.request_id] >= end for r, end in zip(previous, ends, strict=True))
    assert engine.metric("failed_loads") == 0


@pytest.mark.parametrize(("dcp", "unit", "hit"), [(1, None, 160), (1, UNIT, 160), (2, None, 128), (2, UNIT, 128)])
@pytest.mark.parametrize("own_cache", [False, True])
def test_shared_prompt_hits_from_the_third_request(
    hybrid: Start, node: Node, dcp: int, unit: int | None, hit: int, own_cache: bool
) -> None:
    engine = hybrid(node, dcp=dcp, engine={"prefix_match_unit": unit, "max_num_batched_tokens": 512})
    first, second, third = (prompt(170) + prompt(130, seed) for seed in (1, 2, 3))
    engine.run(first)
    if not own_cache:
        engine.clear_vllm_cache()
    engine.add(second)
    assert engine.run(third) == [hit]

    # The request that has left that state has also left the one at its own last boundary.
    assert engine.run([*second[:290], 501]) >= [290 // (32 * dcp) * 32 * dcp]


def test_hit_falls_back_to_the_last_common_boundary(hybrid: Start, node: Node) -> None:
    engine = hybrid(node)
    assert engine.run(prompt(250)) + engine.run(prompt(250)) == [0, 248]
    assert engine.metric("hit_tokens") == 248
    drop(engine, partial_chain(engine, engine.requests["0"])[-1])
    assert engine.run(prompt(250)) == [192]


@pytest.mark.parametrize(
    "layer",
    [Layer("mla", 128, extra=(("dtype", torch.uint8),)), Layer("mla", 16, extra=(("state_content_bytes", 128),))],
)
def test_unknown_layouts_get_no_partial_blocks(hybrid: Start, node: Node, layer: Layer) -> None:
    engine = hybrid(node, [Layer("mamba"), Layer("mla", 32), layer], dcp=1)
    assert engine.run(prompt(250)) + engine.run(prompt(250)) == [0, 224]


# Causes of wrong tokens.


@pytest.mark.parametrize("device", [False, True], ids=["host", "device"])
@pytest.mark.parametrize(
    ("layer", "kv_heads", "order", "dcp", "interleave"),
    [
        (Layer(), 2, "HNC", 1, 1),
        (Layer(), 2, "NHC", 1, 1),
        (Layer(head_size=16), 1, "HNC", 2, 16),
        (Layer("mla", 32), 1, "NHC", 4, 8),
        (Layer("mla", 32), 1, "HNC", 8, 1),
    ],
)
def test_only_the_copy_loses_the_later_tokens(
    hybrid: Start,
    node: Node,
    monkeypatch: pytest.MonkeyPatch,
    layer: Layer,
    kv_heads: int,
    order: str,
    dcp: int,
    interleave: int,
    device: bool,
) -> None:
    if device:
        monkeypatch.setattr(blocks, "new_copier", blocks.DeviceCopier)
    options = {"cp_kv_cache_interleave_size": interleave}
    engine = hybrid(node, [Layer("mamba"), layer] * 2, dcp, options, kv_heads=kv_heads, order=order)

    # Decoding overtakes the save, and continues to read the engine's page after it.
    with pause_calls(Saver, "_copy"):
        request = engine.add(prompt(14), new=17)
        engine.step_until(lambda: request.num_output_tokens == 14)
    for worker in engine.workers:
        worker.connector.worker.wait_for_jobs()

    assert engine.run(prompt(13), new=1) == [12]
    for worker in engine.workers:
        for group, table in zip(worker.groups, worker.sequences["1"].tables, strict=True):
            for name in group.specs if group.kind != "mamba" else ():
                later = torch.from_numpy(np.flatnonzero(worker.placements[name][1] >= 13))
                assert not worker.caches[name][table[0]][:, later].view(torch.int32).any()


@pytest.mark.parametrize(("entry", "hit"), [(0, 64), (-1, 76)], ids=["valid token", "later token"])
def test_only_a_valid_token_makes_a_partial_block_faulty(hybrid: Start, node: Node, entry: int, hit: int) -> None:
    faulty = hybrid(node)
    with pause_calls(Saver, "_copy"):
        request = faulty.add(prompt(78), new=1)
        faulty.step_until(request.is_finished)
        worker = faulty.workers[1]
        for group, table in zip(worker.groups, worker.sequences["0"].tables, strict=True):
            if group.kind != "mamba":
                worker.caches[next(iter(group.specs))][table[1], :, entry] = torch.nan
    faulty.drain()

    link = faulty.connector_scheduler.link
    assert bool(link.client.lookup(link.namespace(), partial_chain(faulty, request)[-1:]).tiers[0]) == (hit > 64)
    assert hybrid(node).run(prompt(78)) == [hit]


def test_running_state_would_be_wrong(hybrid: Start, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def save_running(
        planner: Any, state: Any, states: Any, end: int, real: Any = SavePlanner.save_partial_block
    ) -> None:
        tables = planner._manager.get_blocks(state.request.request_id).blocks
        real(planner, state, {group: tables[group][-1].block_id for group in states}, end)

    monkeypatch.setattr(SavePlanner, "save_partial_block", save_running)
    engine = hybrid(node)
    engine.run(prompt(110))
    with pytest.raises(WrongPageError):
        engine.run(prompt(110))


@pytest.mark.parametrize("unit", [UNIT, None])
def test_shortened_hit_is_recomputed(hybrid: Start, node: Node, monkeypatch: pytest.MonkeyPatch, unit: Any) -> None:
    engine = hybrid(node, dcp=1, engine={"prefix_match_unit": unit})
    engine.run(prompt(110))
    match_tokens = Scheduler.match_tokens
    for cut in (1, UNIT, 33):
        monkeypatch.setattr(Scheduler, "match_tokens", lambda *args, cut=cut: (n := match_tokens(*args)) and n - cut)
        assert engine.run(prompt(110)) == [0]
    assert engine.metric("failed_loads") == 3


def test_partial_blocks_are_never_read_in_place(hybrid: Start, node: Node) -> None:
    with pytest.raises(kvtier.IncompatibleError, match="cannot read pages in place"):
        hybrid(node, MODELS["full+mamba"], dcp=1, kv_heads=2, load_mode="in_place")


@since_0_35
def test_partial_block_of_a_draft_covers_the_next_token(hybrid: Start, node: Node, weights: str, tmp_path: Any) -> None:
    model = [Layer("mamba"), Layer(), Layer(is_draft=True)]
    engine = hybrid(node, model, 1, speculation("eagle", tmp_path / "draft", weights), kv_heads=2)
    engine.run(prompt(110), new=1)
    assert engine.run([*prompt(109), 501], new=1) + engine.run([*prompt(108), 501, 501], new=1) == [108, 96]


def test_reply_gets_no_partial_block(hybrid: Start, node: Node) -> None:
    engine = hybrid(node)
    request = engine.add(prompt(70), new=40)
    engine.drain()
    assert engine.run([*request.all_token_ids, 501]) == [68]


# Promises.


def test_handover_and_session_need_no_partial_block(hybrid: Start, nodes: Nodes) -> None:
    prefill, decode = (hybrid(node, handover_timeout=100) for node in start_two_nodes(nodes))
    prefill.run(prompt(250), new=1, params={"do_remote_decode": True, "kvtier": {"session": "s"}})
    chain = partial_chain(prefill, prefill.requests["0"])
    await_prefix(decode, chain)
    drop(prefill, chain[-1])
    link = decode.connector_scheduler.link
    eventually("the drop", lambda: link.client.lookup(link.namespace(), chain).usable_blocks < len(chain))
    assert decode.run(prompt(250), params=prefill.params["0"]) == [192]
    assert decode.metric("failed_handovers") == 0

    client = prefill.connector_scheduler.link.client
    eventually("the session", lambda: (session := find_session(client, "s")) and session.blocks)
    migrate_session(client, "s", "second")


def test_partial_block_completes_a_handover(hybrid: Start, node: Node) -> None:
    prefill, decode = hybrid(node), hybrid(node, handover_timeout=3600)
    prefill.run(prompt(230), params={"kvtier": {"store": False}})
    prefill.add(prompt(250), new=1, params={"do_remote_decode": True})  # it resumes after the last whole page
    prefill.drain()
    assert decode.run(prompt(250), params=prefill.params["1"]) == [248]


# Drafts with windows, and vLLM's other managers.


@since_0_36
@pytest.mark.parametrize("target", ["full", "full+window"])
def test_draft_window_hits_as_in_vllm(start: Start, node: Node, target: str) -> None:
    engine = start(node, [*MODELS[target], Layer("dflash")], engine={"max_num_batched_tokens": 512})
    assert engine.run(prompt(330)) + engine.run(prompt(330)) + engine.run(prompt(360)) == [0, 320, 320]

    # The target's own windows are saved only at the forks that earlier requests have revealed.
    if target == "full+window":
        assert [engine.run(prompt(fork) + prompt(200, seed=2)) for fork in (100, 170)] == [[0], [96]]

    # The draft has no pages in the middle of a prompt. Only a request that ends near the hit needs them.
    assert engine.run(prompt(170) + prompt(200, seed=1)) == [160]
    near = engine.add(prompt(170))  # it must not find blocks in vLLM's cache that were never loaded
    engine.drain()
    assert engine.first_computed[near.request_id] == 96
    assert engine.metric("failed_loads") == 0


@since_0_36
def test_hit_with_a_draft_window_is_spot_checked(start: Start, node: Node) -> None:
    engine = start(node, [Layer(), Layer("dflash")], engine={"max_num_batched_tokens": 512}, spot_check="report")
    assert engine.run(prompt(330)) + engine.run(prompt(330)) == [0, 288]
    assert (engine.metric("spot_checks"), engine.metric("spot_check_mismatches")) == (1, 0)


@since_0_36
def test_hybrid_with_a_draft_window_hits_whole_pages(hybrid: Start, node: Node) -> None:
    engine = hybrid(node, [*MODELS["full+mamba"], Layer("dflash")], 1, {"prefix_match_unit": None}, kv_heads=2)
    assert engine.run(prompt(250)) + engine.run(prompt(250)) + engine.run(prompt(400)) == [0, 224, 224]


@since_0_36
def test_every_manager_is_supported_or_refused_by_name() -> None:
    page = (ROOT / "docs/reference/models.md").read_text().splitlines()
    policy = SimpleNamespace(sliding_window=8, extra_retained_tokens=0, attention_chunk_size=8)
    base = managers.SingleTypeKVCacheManager
    for name, manager in inspect.getmembers(managers, inspect.isclass):
        if manager is base or not issubclass(manager, base) or name.startswith("_"):
            continue
        (row,) = (line for line in page if line.startswith("|") and f"`{name}`" in line)
        group = SimpleNamespace(manager=name, policy=policy)
        if "| stored" in row:
            layout._trailing_tokens_needed(group)
        elif "| rebuilt" in row:
            assert not manager.prefix_cacheable(None)
        else:
            with pytest.raises(kvtier.IncompatibleError, match=name):
                layout._trailing_tokens_needed(group)
