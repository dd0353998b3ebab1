"""Tests the rule that ends stalls. `make test-vllm-releases` runs this on each supported release."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import pytest
from conftest import eventually, lease_count
from engine_vllm_scheduling import node, vllm_log  # fixtures
from engine_vllm_stepped import HangError, Rig, SteppedEngine, assert_session_is_complete, rig, start_session_node, text
from launcher import Node, Nodes
from vllm.sampling_params import StructuredOutputsParams
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output.request import StructuredOutputRequest

from kvtier.vllm import compat, engine_hooks, plugin, stalls

__all__ = ["node", "rig", "vllm_log"]

LONG_WAIT = 5 * stalls.STALL_STEPS


def start_loads(engine: SteppedEngine, *prompts: list[int], **options: Any) -> list[Request]:
    """Send prompts, and hold back their loads until `release_loads`."""
    engine.rig.hold_loads()
    requests = [engine.send(prompt, **options) for prompt in prompts]
    engine.step(5)
    return requests


def fail_load(rig: Rig, request: Request) -> None:
    rig.fails_fetch = lambda name: name == request.request_id


def finish(engine: SteppedEngine, *requests: Request) -> list[int | None]:
    engine.rig.release_loads()
    return engine.hits(*requests)


# The known hangs. Each function takes a function that starts an engine.

Start = Callable[..., SteppedEngine]


def failed_load(start: Start) -> SteppedEngine:
    """A load has blocks only for the last window. After its failure, the request needs those of the next one."""
    engine = start("window")
    prompts = [text(330, 0), text(109, 1)]
    engine.store(*prompts, blocks=26)
    first, second = start_loads(engine, *prompts)
    fail_load(engine.rig, first)
    assert finish(engine, first, second) == [0, 96]
    return engine


def copies_of_states(start: Start) -> SteppedEngine:
    """vLLM copies the loaded states of a repeated prompt, and has reserved no blocks for that."""
    engine = start("qwen", prefix_match_unit=8)
    prompts = [text(108, i) for i in range(6)]
    engine.store(*prompts)
    for blocks in range(20, 34):
        engine.wipe(blocks)
        assert finish(engine, *start_loads(engine, *prompts, new=4)) == [104] * 6
    return engine


def urgent_load(start: Start) -> SteppedEngine:
    """No load fails. vLLM admits an urgent load without room for the rest of its prompt, and then tries it first."""
    engine = start("window", scheduling_policy="priority", max_num_batched_tokens=24)
    engine.store(text(161, 0), text(161, 1), blocks=17)
    (first,) = start_loads(engine, text(189, 0), priority=1)
    (urgent,) = start_loads(engine, text(193, 1), priority=0)
    assert finish(engine, first, urgent) == [160, 160]
    return engine


def reservation(start: Start) -> SteppedEngine:
    """vLLM keeps blocks reserved for a failed load. A more urgent load does not fit beside them."""
    engine = start(scheduling_policy="priority")
    prompts = [text(380, 0), text(250, 1), text(300, 2)]
    engine.store(*prompts, blocks=20)
    failing, slow = start_loads(engine, *prompts[:2], priority=1)
    fail_load(engine.rig, failing)
    engine.rig.hold_loads(slow)
    engine.step(5)
    urgent = engine.send(prompts[2], priority=0)
    engine.step(5)
    assert finish(engine, failing, slow, urgent) == [0, 224, 288]
    return engine


def longest_prompt(start: Start) -> SteppedEngine:
    """The longest prompt is repeated in the smallest cache that vLLM accepts."""
    if not compat.hashes_cover_drafts():
        pytest.skip("a draft rules out partial blocks")
    engine = start("qwen", prefix_match_unit=8, drafts=1, num_gpu_blocks_override=22)
    engine.store(text(365))
    roomy = start("qwen", prefix_match_unit=8, drafts=1)  # before 0.35, even vLLM's own hit ends with a page
    assert engine.hits(engine.send(text(365))) == roomy.hits(roomy.send(text(365))) >= [352]
    return engine


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("case", [failed_load, copies_of_states, urgent_load, reservation, longest_prompt])
def test_known_hang_ends_and_keeps_its_hits(rig: Rig, node: Node, case: Any, overlap: bool) -> None:
    case(lambda *model, **options: rig.start(node, *model, overlap=overlap, **options))


@pytest.mark.parametrize("case", [failed_load, copies_of_states, urgent_load])
def test_engine_hangs_without_the_rule(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, case: Any) -> None:
    """The other two hangs were side effects of special cases for the first two of these."""
    monkeypatch.setattr(stalls, "STALL_STEPS", 10**9)
    with pytest.raises(HangError):
        case(lambda *model, **options: rig.start(node, *model, overlap=False, **options))


@pytest.mark.parametrize(("model", "drafts"), [("dense", 3), ("window", 3), ("qwen", 0), ("qwen", 3), ("kimi", 0)])
def test_hit_runs_in_the_smallest_cache_in_which_a_miss_does(rig: Rig, node: Node, model: str, drafts: int) -> None:
    engine = rig.start(node, model, drafts=drafts, prefix_match_unit=8 if model in ("qwen", "kimi") else None)
    for tokens in (97, 108, 322):
        # Find that cache. A failed attempt may leave blocks on the node, so each has another prompt.
        for blocks in range(tokens // 64, 60):
            engine.wipe(blocks)
            cold = engine.send(text(tokens, (tokens, blocks)))
            engine.step(10)
            if cold.is_finished():
                break
            engine.core.abort_requests([cold.request_id])

        engine.wipe(blocks)
        assert engine.hits(engine.send(cold.prompt_token_ids)) != [None]


def test_stall_is_counted_and_logged(rig: Rig, node: Node, vllm_log: Any) -> None:
    engine = failed_load(lambda model: rig.start(node, model))
    assert engine.metric("stalls") == 1
    assert "do not fit in vLLM's KV cache together, so the load of request 2 is undone" in vllm_log.text


def test_stall_ends_without_the_plugin(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plugin, "engine_core", lambda _: None)
    engine = failed_load(lambda model: rig.start(node, model))
    assert engine.metric("stalls") > 0


def test_data_parallel_rank_ends_its_own_stall(rig: Rig, node: Node) -> None:
    """A rank is scheduled in every step of the other ranks, and is asked to defer its prefills in most of them."""

    def start_rank(rank: int) -> SteppedEngine:
        experts = {"num_local_experts": 2}  # only such a model has ranks that step together
        engine = rig.start(node, "window", data_parallel_size=2, data_parallel_rank=rank, hf_overrides=experts)
        engine.core._should_throttle_prefills = lambda: rig.steps % (2 * stalls.STALL_STEPS) != 0
        return engine

    stalled, busy = start_rank(0), start_rank(1)
    failed_load(lambda _: stalled)
    decoding = busy.send(text(10, "short"), new=LONG_WAIT)
    assert busy.hits(decoding, busy.send(text(330, 0))) == [0, 320]
    assert (stalled.metric("stalls"), busy.metric("stalls")) == (1, 0)


def test_usage_and_sessions_survive_an_undo(rig: Rig, nodes: Nodes) -> None:
    engine = rig.start(start_session_node(nodes), "window")
    prompts = [text(97, i) for i in range(2)]
    engine.store(*prompts, blocks=30)
    rig.hold_loads()
    requests = [
        engine.send(prompt + text(100), 40, params={"kvtier": {"session": f"chat-{i}"}})
        for i, prompt in enumerate(prompts)
    ]
    engine.step(5)
    with engine.no_free_blocks():
        rig.release_loads()
        engine.step_until(lambda: engine.metric("stalls") == 1)

    # The undone request now loads again, and fails. In some releases, it could otherwise hit vLLM's own cache.
    engine.pool.evict_blocks(set(range(engine.pool.num_gpu_blocks)))
    fail_load(rig, requests[1])

    assert finish(engine, *requests) == [96, 0]
    for i, (request, hit) in enumerate(zip(requests, (96, 0), strict=True)):
        assert engine.usage(request) == hit
        assert engine.cached_tokens[request.request_id].num_cached_tokens == hit
        assert_session_is_complete(engine, request, f"chat-{i}")
        engine.wipe()
        assert engine.hits(engine.send(request.prompt_token_ids)) == [192]


def test_undo_releases_pages_that_are_read_in_place(rig: Rig, node: Node) -> None:
    engine = rig.start(node, "window", settings={"load_mode": "in_place"})
    engine.store(text(97))
    (request,) = start_loads(engine, text(330))
    with engine.no_free_blocks():
        rig.release_loads()
        engine.step(LONG_WAIT)
        assert engine.metric("in_place_bytes") > 0
        assert engine.metric("stalls") == 1
        eventually("the lease to end", lambda: lease_count(node) == 0)
    assert engine.hits(request) == [96]


# Other connectors, and waits that are no stall.


def test_second_connectors_blocks_are_never_freed(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """After kvtier's load has failed, the request loads from the other connector, behind a request that is stalled."""
    monkeypatch.setattr(engine_hooks, "awaits_others", lambda *_: False)  # safety must not depend on seeing that load
    engine = rig.start(node, "window", second_connector=True, scheduling_policy="priority")
    other = engine.second_connector
    other.is_due = lambda: False
    engine.store(text(200, 0), text(97, 1))
    (request,) = start_loads(engine, text(200, 0), priority=1)
    other.has_prompts.add(request.request_id)
    fail_load(rig, request)
    rig.release_loads()
    engine.step_until(lambda: engine.metric("failed_loads"))
    request.has_failed_kv_load = False  # as in the releases before 0.36, and with a load that is only shortened
    engine.step_until(lambda: other.pending.loads)

    (urgent,) = start_loads(engine, text(330, 1), priority=0)
    with engine.no_free_blocks():
        rig.release_loads()
        engine.step(LONG_WAIT)
    assert engine.scheduler.kv_cache_manager.get_block_ids(request.request_id) == other.pending.loads[0].tables
    other.is_due = lambda: True
    assert engine.hits(request, urgent) == [192, 96]


def test_failed_load_does_not_block_a_second_connectors_request(rig: Rig, node: Node) -> None:
    engine = rig.start(node, "window", second_connector=True)
    engine.store(text(330, 0), blocks=26)
    engine.second_connector.has_prompts.add("2")
    engine.second_connector.is_due = lambda: engine.metric("failed_loads") > 0
    ours, theirs = start_loads(engine, text(330, 0), text(109, 1))
    fail_load(rig, ours)
    assert finish(engine, ours, theirs) == [0, 96]
    assert engine.metric("stalls") == 1


@pytest.mark.parametrize("transfer", ["earlier load", "later load", "send"])
def test_wait_for_another_connector_is_no_stall(rig: Rig, node: Node, transfer: str) -> None:
    engine = rig.start(node, second_connector=True, scheduling_policy="priority")
    other = engine.second_connector
    other.is_due = lambda: False
    engine.store(text(97))
    theirs = engine.send(text(200, 1), priority=2 if transfer == "later load" else 0)
    (other.sends if transfer == "send" else other.has_prompts).add(theirs.request_id)
    (ours,) = start_loads(engine, text(200), priority=1)
    with engine.no_free_blocks():
        rig.release_loads()
        engine.step(LONG_WAIT)
    other.is_due = lambda: True
    assert engine.hits(ours) == [96]
    assert (engine.metric("stalls"), engine.metric("loads")) == (0, 1)


@pytest.mark.parametrize("pause", [PauseState.PAUSED_ALL, PauseState.PAUSED_NEW])
def test_pause_is_no_stall(rig: Rig, node: Node, pause: PauseState) -> None:
    engine = rig.start(node)
    prompts = [text(330, 0), text(330, 1)]
    engine.store(*prompts, blocks=15)
    requests = start_loads(engine, *prompts)
    engine.scheduler.set_pause_state(pause)
    rig.release_loads()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.scheduler, "has_requests", lambda: True)  # an encoder's connector can keep it stepping
        engine.step(LONG_WAIT)
    engine.scheduler.set_pause_state(PauseState.UNPAUSED)
    assert engine.hits(*requests) == [320, 320]
    assert (engine.metric("stalls"), engine.metric("loads")) == (0, 2)


def test_wait_for_a_grammar_is_no_stall(rig: Rig, node: Node) -> None:
    engine = rig.start(node)
    engine.store(text(330))
    request = engine.send(text(330))
    request.structured_output_request = StructuredOutputRequest(StructuredOutputsParams(regex="a"))
    request.structured_output_request.grammar = Future()
    request.status = RequestStatus.WAITING_FOR_STRUCTURED_OUTPUT_GRAMMAR
    engine.step(LONG_WAIT)

    request.structured_output_request = None  # the simulated model has no tokenizer to compile it for
    request.status = RequestStatus.WAITING
    assert engine.hits(request) == [320]
    assert engine.metric("stalls") == 0


def test_wait_for_an_encoder_is_no_stall(rig: Rig, node: Node) -> None:
    """A loaded request waits for its encoder's output, and holds the blocks that the next request needs."""
    engine = rig.start(node)
    prompts = [text(330, 0), text(330, 1)]
    engine.store(*prompts, blocks=15)
    requests = start_loads(engine, *prompts)
    rig.release_loads()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.scheduler, "_ec_transfer_pending", lambda request, _: request is requests[0])
        engine.step(LONG_WAIT)
        assert not requests[0].is_finished()
    assert engine.hits(*requests) == [320, 320]
    assert (engine.metric("stalls"), engine.metric("loads")) == (0, 2)


@pytest.mark.parametrize("pool", ["kvtier-lookup", "kvtier-load", "kvtier-computed"])
def test_slow_node_is_no_stall(rig: Rig, node: Node, pool: str) -> None:
    engine = rig.start(node, "qwen", prefix_match_unit=8)
    engine.store(text(100, 0), text(300, 1), blocks=22)
    rig.is_due = lambda task: task.pool != pool
    requests = [engine.send(text(310, i)) for i in range(2)]
    engine.step(LONG_WAIT)
    assert finish(engine, *requests) == [96, 296]
    assert engine.metric("stalls") == 0
