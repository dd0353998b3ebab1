"""Tests that concurrent requests share one load. `make test-vllm-releases` runs this on each supported release."""

from __future__ import annotations

from typing import Any

import pytest
from conftest import token_counts
from engine_vllm_child import BLOCK
from engine_vllm_scheduling import node
from engine_vllm_stalls import fail_load, finish, start_loads
from engine_vllm_stepped import Rig, rig, text
from launcher import Node

__all__ = ["node", "rig"]

DOCUMENT = text(40 * BLOCK + 10, "document")
LARGE = {"max_model_len": 4096, "num_gpu_blocks_override": 800}


@pytest.mark.parametrize("traffic", ["samples", "new questions", "stored questions"])
@pytest.mark.parametrize(
    ("model", "options"),
    [
        ("dense", {}),
        ("dense", {"settings": {"spot_check": "enforce"}}),
        ("window", {}),
        ("gemma", {"settings": {"spot_check": "enforce"}}),
        ("qwen", {}),
        ("qwen", {"prefix_match_unit": 8}),
    ],
)
def test_concurrent_hits_hold_about_as_many_blocks_as_vllms_own(
    rig: Rig, node: Node, model: str, options: dict[str, Any], traffic: str
) -> None:
    engine = rig.start(node, model, **LARGE, **options)
    prompts = [DOCUMENT + ([] if traffic == "samples" else text(100, i)) for i in range(8)]
    engine.hits(*map(engine.send, prompts if traffic == "stored questions" else [DOCUMENT]))

    def peak_blocks() -> int:
        engine.peak_blocks = 0
        params = {"kvtier": {"store": False}}
        hits = engine.hits(*(engine.send(prompt, 20, sample=i, params=params) for i, prompt in enumerate(prompts)))
        assert min(hits) >= 39 * BLOCK
        return engine.peak_blocks

    own = peak_blocks()
    engine.wipe()
    assert peak_blocks() <= 1.25 * own


@pytest.mark.parametrize("mode", ["copy", "in_place"])
@pytest.mark.parametrize("model", ["dense", "window", "only windows"])
def test_only_loaded_tokens_count_as_hits(rig: Rig, node: Node, model: str, mode: str) -> None:
    engine = rig.start(node, model, settings={"load_mode": mode})
    engine.store(text(330))
    samples = [engine.send(text(330), 10, sample=i) for i in range(8)]
    assert engine.hits(*samples) == [320] * 8
    assert [engine.metric(name) for name in ("loads", "shared_loads", "hit_tokens")] == [1, 7, 320]
    assert sum(engine.cached_tokens[sample.request_id].num_external_cached_tokens for sample in samples) == 320
    assert token_counts(node, engine.connector_scheduler.link.layout.model)[0] == 320


@pytest.mark.parametrize(("model", "unit", "hit"), [("window", None, 320), ("qwen", None, 320), ("qwen", 8, 328)])
def test_prompt_hits_if_vllm_has_only_its_attention_pages(
    rig: Rig, node: Node, model: str, unit: Any, hit: int
) -> None:
    engine = rig.start(node, model, prefix_match_unit=unit)
    request = engine.send(text(330), 5)
    engine.step_until(lambda: request.num_output_tokens)
    (full,) = (group.index for group in engine.connector_scheduler._groups if not group.last_blocks)
    attention = engine.scheduler.kv_cache_manager.get_block_ids(request.request_id)[full]
    engine.drain()
    engine.pool.evict_blocks(set(range(engine.pool.num_gpu_blocks)) - set(attention))

    repeated = engine.send(text(330))
    assert engine.hits(repeated) == [hit]
    assert 0 < engine.metric("hit_tokens") <= 3 * BLOCK
    assert engine.cached_tokens[repeated.request_id].num_external_cached_tokens == engine.metric("hit_tokens")


@pytest.mark.parametrize("model", ["dense", "window", "qwen"])
@pytest.mark.parametrize("fate", ["fails", "is aborted", "hangs"])
def test_request_does_not_depend_on_the_load_that_it_awaits(rig: Rig, node: Node, model: str, fate: str) -> None:
    engine = rig.start(node, model, scheduling_policy="priority")
    engine.store(text(300))
    (first,) = start_loads(engine, text(300), priority=2)
    others = start_loads(engine, *[text(300)] * 3)
    assert engine.metric("shared_loads") == 3

    rig.hold_loads(first)
    if fate == "fails":
        fail_load(rig, first)
        rig.release_loads()
    elif fate == "is aborted":
        engine.core.abort_requests([first.request_id])
    engine.step_until(lambda: all(request.is_finished() for request in others))
    assert engine.metric("loads") <= 1
    assert finish(engine, *others) == [288] * 3


@pytest.mark.parametrize("model", ["dense", "window"])
@pytest.mark.parametrize(("slow_blocks", "own_blocks"), [(10, 10), (0, 10), (40, 0)])
def test_no_request_waits_for_a_small_gain(rig: Rig, node: Node, model: str, slow_blocks: int, own_blocks: int) -> None:
    """Two hits have one block in common."""
    engine = rig.start(node, model, **LARGE)
    slow, fast = (text(BLOCK) + text(blocks * BLOCK + 1, i) for i, blocks in enumerate((slow_blocks, own_blocks), 1))
    engine.store(slow, fast)
    rig.hold_loads(*start_loads(engine, slow))
    request = engine.send(fast)
    engine.step(8)
    assert request.is_finished()
    assert finish(engine, request) == [len(fast) - 1]


@pytest.mark.parametrize(("model", "second_connector"), [("dense", False), ("window", True), ("qwen", False)])
def test_hits_run_together_without_room_for_a_second_copy(
    rig: Rig, node: Node, model: str, second_connector: bool
) -> None:
    engine = rig.start(node, model, second_connector=second_connector, **LARGE)
    prompts = [text(100 * BLOCK) + text(100, i) for i in range(1, 7)]
    engine.store(*prompts, blocks=180)
    engine.model_steps = 0
    engine.hits(*(engine.send(prompt, 30) for prompt in prompts))
    assert engine.model_steps < 40


def test_second_connectors_load_gets_blocks_of_its_own(rig: Rig, node: Node) -> None:
    engine = rig.start(node, "window", second_connector=True)
    engine.second_connector.is_due = lambda: False
    running = engine.send(text(330), 50, params={"kvtier": {"store": False}})
    engine.step(5)
    engine.second_connector.has_prompts.add(engine.send(text(200) + text(100, 1)).request_id)
    engine.step(5)
    (load,) = engine.second_connector.pending.loads
    in_use = engine.scheduler.kv_cache_manager.get_block_ids(running.request_id)
    assert set().union(*load.tables) & set().union(*in_use) == {0}  # the null block


def test_waiting_requests_delay_no_miss(rig: Rig, node: Node) -> None:
    engine = rig.start(node, max_num_seqs=8)
    engine.store(text(300, 0), text(300, 1))
    *hits, miss = start_loads(engine, *[text(300, 0)] * 8, text(300, 1), text(100, 2))
    assert miss.is_finished()
    assert finish(engine, *hits) == [288] * 9
