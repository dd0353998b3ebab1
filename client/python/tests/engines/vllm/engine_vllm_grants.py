"""Tests grants and exact usage under vLLM's real scheduler."""

# ruff: noqa: F811

from __future__ import annotations

import itertools
import json
import subprocess
from typing import Any

import pytest
from conftest import chain, eventually, local_client
from engine_vllm_scheduling import (  # noqa: F401  # fixtures
    MODELS,
    Start,
    node,
    pause_calls,
    prompt,
    start,
    stored_chain,
    vllm_log,
    weights,
)
from engine_vllm_sim import SimulatedEngine
from launcher import BINARY, Node, Nodes
from servers import metric_total
from test_session_tracker import start_two_nodes
from vllm import SamplingParams
from vllm.v1.request import Request

import kvtier
from kvtier._integration.loader import Loader
from kvtier._integration.saver import Saver
from kvtier.vllm import compat, middleware, requirements, saves, usage
from kvtier.vllm.usage import Usage


def ask(
    engine: SimulatedEngine, tokens: list[int], new: int = 1, lifetime: float = 240, salt: Any = None, **fields: Any
) -> Any:
    """Add a request as the middleware does. Its ticket has its name."""
    name = str(len(engine.requests))
    extra = {usage.KEY: {"id": name, "lifetime": lifetime, "tokens": fields.pop("end", None)}}
    extra["kv_transfer_params"] = {"kvtier": fields}
    sampling = SamplingParams(max_tokens=new, ignore_eos=True, extra_args=extra)
    request = Request(name, tokens, sampling, None, cache_salt=salt, block_hasher=engine.core.request_block_hasher)
    engine.requests[name] = request
    engine.core.add_request(request)
    return request


def usage_of(engine: SimulatedEngine, request: Any) -> Usage:
    engine.drain()
    return Usage(**engine.core.kvtier_usage(request.request_id).result(120))


def held_tokens(node: Node) -> int:
    return metric_total(node, "kvtier_grant_held_tokens")


def finish_grant_calls(engine: SimulatedEngine) -> None:
    engine.connector_scheduler._grants._thread.submit(lambda: None).result(120)


def refuse_saves(*_: Any, **__: Any) -> None:
    raise kvtier.NoSpaceError("injected")


@pytest.mark.parametrize("model", ["full", "full+window", "full+chunked", "full+mamba", "two block sizes"])
def test_granted_prompts_hit_after_overload(start: Start, nodes: Nodes, model: str) -> None:
    small = nodes(ram="64MiB")
    engine = start(small, MODELS[model], overlap=True)
    engine.run(prompt(330, 0), prompt(330, 1))
    client, ns, _ = stored_chain(engine)
    for request in engine.requests.values():
        client.drop(ns, list(request.block_hashes))

    # Only vLLM's own cache has the first prompt, and the start of the second. The last is a whole number of blocks.
    prompts = [prompt(330, 0), prompt(460, 1), prompt(330, 2), prompt(384, 3)]
    usages = [usage_of(engine, ask(engine, tokens)) for tokens in prompts]
    assert [used.read_tokens for used in usages] == [320, 320, 0, 0]
    granted = [used.granted_tokens for used in usages]
    assert granted == [0 if model == "full+chunked" else 320, 448, 320, 320 if model == "two block sizes" else 352]

    engine.run(prompt(330, 4))
    with local_client(small, staging_bytes=8 << 20) as other:
        for flood in range(80):  # the attention pages alone must fill the node, because the others are spare
            other.write(ns, chain(flood, 256), lambda *_: None, retention=kvtier.Retention(100))
    assert engine.run(*prompts, prompt(330, 4)) == [*granted, 0]


@pytest.mark.parametrize("source", ["peer", "other size"])
def test_loaded_prompt_reaches_this_node(start: Start, nodes: Nodes, source: str) -> None:
    here, there = start_two_nodes(nodes) if source == "peer" else (nodes(),) * 2
    start(there, kv_heads=4, engine={"tensor_parallel_size": 1 if source == "peer" else 2}).run(prompt(330))
    engine = start(here, kv_heads=4)
    eventually("a hit", lambda: engine.run(prompt(330), params={"kvtier": {"store": False}}) == [320])
    client, ns, hashes = stored_chain(engine)
    client.drop(ns, hashes)
    engine.clear_vllm_cache()

    assert usage_of(engine, ask(engine, prompt(330))) == Usage(320, 0, 320, 240)
    assert client.grant(ns, hashes, 240).stored_blocks == 10


@pytest.mark.parametrize("model", ["full", "full+window", "full+chunked", "full+mamba"])
def test_grant_ends_at_the_breakpoint(start: Start, node: Node, model: str) -> None:
    engine = start(node, MODELS[model])
    granted = 0 if model == "full+mamba" else 192  # vLLM keeps no state there
    for seed, read in (1, 0), (2, granted):
        used = usage_of(engine, ask(engine, prompt(200) + prompt(300, seed), end=200))
        assert (used.granted_tokens, used.read_tokens, used.written_tokens) == (granted, read, granted - read)
        assert held_tokens(node) == granted
        engine.clear_vllm_cache()

    # The hit reaches beyond the breakpoint. The second prompt has branched off there, so a state was saved too.
    granted = 192
    assert usage_of(engine, ask(engine, prompt(200) + prompt(300, 2), end=200)).granted_tokens == granted
    assert usage_of(engine, ask(engine, prompt(330, 3), end=31)).granted_tokens == 0
    assert held_tokens(node) == granted


def test_breakpoint_at_a_stored_state_is_granted(start: Start, node: Node) -> None:
    engine = start(node, MODELS["full+mamba"])
    engine.run(prompt(200), new=1)
    engine.clear_vllm_cache()
    assert usage_of(engine, ask(engine, prompt(500), end=200)) == Usage(192, 0, 192, 240)


def test_default_lifetime_without_the_middleware(start: Start, node: Node) -> None:
    engine = start(node, default_lifetime=200)
    engine.run(prompt(330))
    engine.run(prompt(330, 1), params={"kvtier": {"lifetime": 0}})
    finish_grant_calls(engine)
    assert held_tokens(node) == 320

    excluded = engine.add(prompt(330, 2))
    excluded.sampling_params.extra_args = {usage.KEY: {}}  # as the middleware marks it
    assert engine.connector_scheduler._grants.open_receipt(excluded, 200) is None
    engine.drain()


def test_slow_decision_delays_no_step(start: Start, node: Node) -> None:
    engine = start(node, max_lifetime=120)
    with pause_calls(kvtier.Client, "grant"):
        request = ask(engine, prompt(330))
        engine.drain()
        assert engine.params["0"] is None
        assert not engine.core.kvtier_usage("0").done()
    assert usage_of(engine, request) == Usage(0, 0, 320, 120)
    assert engine.core.kvtier_usage("unknown").result(0) is None

    # The limit also holds without the middleware, and a request without a lifetime gets none.
    engine.run(prompt(330, 1))
    request = engine.add(prompt(100, 2), params={"kvtier": {"lifetime": 1e6}})
    engine.step_until(lambda: request.num_output_tokens)
    engine.connector_scheduler._requests["2"].receipt.answer.result(120)
    engine.drain()
    assert (engine.params["1"], Usage(**engine.params["2"][usage.KEY])) == (None, Usage(0, 0, 96, 120))
    assert held_tokens(node) == 320 + 96


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
@pytest.mark.parametrize("model", ["full", "full+window", "full+chunked", "full+mamba", "two block sizes"])
def test_saves_overtake_the_decision(start: Start, node: Node, model: str, is_evicted: bool) -> None:
    engine = start(node, MODELS[model])
    with pause_calls(kvtier.Client, "grant"):
        request = ask(engine, prompt(330), new=70)
        engine.drain()
        if is_evicted:
            client, ns, hashes = stored_chain(engine)
            client.drop(ns, [hashes[9]])
    assert usage_of(engine, request).granted_tokens == (0 if is_evicted else 320)


def test_hung_node_refuses(start: Start, freezable_node: Node) -> None:
    engine = start(freezable_node, stall_timeout=0.25)
    engine.run(prompt(100, 1))
    freezable_node.freeze()
    assert usage_of(engine, ask(engine, prompt(330))) == Usage()
    freezable_node.thaw()


def test_refusals_report_no_writes(start: Start, node: Node, vllm_log: Any) -> None:
    consumer, engine = start(node, role="kv_consumer"), start(node, engine={"tensor_parallel_size": 2})
    assert usage_of(consumer, ask(consumer, prompt(330))) == Usage()
    assert "kv_consumer stores nothing" in vllm_log.text
    assert usage_of(engine, ask(engine, prompt(330, 1), store=False)) == Usage()
    assert usage_of(engine, ask(engine, prompt(330, 2), priority=-1)) == Usage()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.connector_scheduler._workers[1], "host", "another")
        assert usage_of(engine, ask(engine, prompt(330, 3))) == Usage()
    assert (held_tokens(node), engine.metric("refused_tokens")) == (0, 3 * 320)

    client, ns, _ = stored_chain(engine)
    for bit in reversed(range(16)):
        client.grant(ns, chain(bit, 1 << bit), 240)
    assert usage_of(engine, ask(engine, prompt(330, 4))) == Usage()
    assert engine.run(prompt(330, 4)) == [320], "a refused prompt is cached as usual"


@pytest.mark.parametrize("end", ["space", "timeout", "reset"])
def test_granted_saves_are_retried_after_the_request(start: Start, node: Node, end: str) -> None:
    engine = start(node, MODELS["full+mamba"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Saver, "_reserve", refuse_saves)
        patch.setattr(saves, "_GRANTED_RETRY_TIME", 0 if end == "timeout" else 1000)
        request = ask(engine, prompt(330))
        engine.step_until(lambda: request.is_finished() and engine.metric("skipped_blocks"))
        for seed in range(1, 12):  # these reuse every free block
            engine.step_until(engine.add(prompt(330, seed), new=1).is_finished)
        if end == "reset":
            assert engine.core.reset_prefix_cache()
        if end != "space":
            engine.drain()
    assert engine.run(prompt(330)) == [320 if end == "space" else 0]


def test_abort_withdraws_what_was_not_computed(start: Start, node: Node) -> None:
    engine = start(node, engine={"max_num_batched_tokens": 64})
    aborted = ask(engine, prompt(330))
    engine.step_until(lambda: aborted.num_computed_tokens)
    eventually("the grant", lambda: held_tokens(node) == 320)
    engine.core.abort_requests(["0"])
    assert usage_of(engine, aborted) == Usage()
    eventually("the withdrawal", lambda: held_tokens(node) <= 64)


def test_reply_and_its_end_are_uses(start: Start, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    engine, renewed = start(node, max_lifetime=3600), []
    monkeypatch.setattr(kvtier.Client, "renew_grant", lambda _, ns, hashes: renewed.append(len(hashes)))
    request = ask(engine, prompt(330), new=8, lifetime=3600)
    engine.step_until(lambda: request.num_output_tokens)
    (delivery,) = engine.connector_scheduler._grants._deliveries.values()
    delivery.answer.result(120)
    delivery.used_at -= 1800
    engine.drain()
    finish_grant_calls(engine)
    assert renewed == [10, 10]


def test_grants_count_no_reuse(start: Start, node: Node) -> None:
    engine = start(node)

    def hits() -> set[int]:
        finish_grant_calls(engine)
        listing = subprocess.check_output([BINARY, "blocks", "list", "--socket", node.socket, "-o", "json"], timeout=60)
        return {block.get("hits", 0) for block in json.loads(listing)["blocks"]}

    assert usage_of(engine, ask(engine, prompt(330))).granted_tokens == 320
    assert hits() == {0}

    engine.clear_vllm_cache()
    with pause_calls(Loader, "_run") as loading:  # until the node has answered
        request = ask(engine, prompt(330))
        engine.step_until(loading.is_set)
        finish_grant_calls(engine)
    assert usage_of(engine, request).read_tokens == 320
    assert hits() == {1}


def test_lifetime_is_five_minutes_at_most_by_default(start: Start, node: Node) -> None:
    engine = start(node)
    assert usage_of(engine, ask(engine, prompt(330), lifetime=3600)).lifetime == 300


def test_one_salt_holds_only_its_share(start: Start, nodes: Nodes) -> None:
    node = nodes(ram="64MiB", salt_grant_share="0.02", http_listen="127.0.0.1:0")
    engine = start(node)
    seeds = itertools.count()

    def is_granted(salt: str | None) -> bool:
        return usage_of(engine, ask(engine, prompt(330, next(seeds)), salt=salt)).granted_tokens > 0

    assert is_granted("greedy")
    assert not all(is_granted("greedy") for _ in range(100))
    assert metric_total(node, "kvtier_grant_held_bytes") <= 0.02 * metric_total(node, "kvtier_grant_limit_bytes")
    assert [is_granted(salt) for salt in ("greedy", "other", None)] == [False, True, True]


@pytest.mark.parametrize(("model", "read"), [("full", 128), ("full+window", 0)])
def test_failed_load_is_not_read(start: Start, node: Node, model: str, read: int) -> None:
    engine = start(node, MODELS[model])
    engine.run(prompt(330))
    client, ns, hashes = stored_chain(engine)
    for lifetime in (0, 240):
        engine.clear_vllm_cache()
        with pause_calls(Loader, "_run") as loading:
            request = ask(engine, prompt(330), lifetime=lifetime)
            engine.step_until(loading.is_set)
            client.drop(ns, hashes[4:5])
        assert usage_of(engine, request) == Usage(read, 0, lifetime and 320, lifetime)
        assert engine.last_outputs[request.request_id].prefill_stats.num_cached_tokens == read


def test_preemption_changes_no_usage(start: Start, node: Node) -> None:
    engine = start(node, engine={"max_num_batched_tokens": 64})
    engine.run(prompt(100))
    request = ask(engine, prompt(330))
    engine.step_until(lambda: request.num_computed_tokens > 200)
    engine.scheduler.running.remove(request)
    engine.scheduler._preempt_request(request, 0.0)
    assert usage_of(engine, request) == Usage(96, 0, 320, 240)
    assert engine.run(prompt(330)) == [320]


def test_audited_block_is_neither_read_nor_written(start: Start, node: Node) -> None:
    engine, counts = start(node, audit="enforce"), []
    for _ in range(17):
        used = usage_of(engine, ask(engine, prompt(100)))
        counts.append((used.read_tokens, used.written_tokens))
        engine.clear_vllm_cache()
    assert counts == [(0, 96), *[(96, 0)] * 15, (64, 0)]
    assert engine.metric("audits") == 1


def test_middleware_fits_this_release() -> None:
    compat.check_interface(middleware.PromptCaching, requirements.MIDDLEWARE)
