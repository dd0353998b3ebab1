"""Tests that one API client can harm neither the others nor the engine, under vLLM's real scheduler."""

from __future__ import annotations

import logging
from typing import Any

import pytest
from conftest import eventually
from engine_vllm_scheduling import Start, node, prompt, start, start_with_tier, vllm_log, weights
from engine_vllm_sim import Layer, SimulatedEngine
from engine_vllm_stepped import start_session_node
from hostile_fields import FORGERY, HINT, ODD_VALUES, assert_not_forged, fuzzed, transfer_params
from launcher import Node, Nodes
from test_session_tracker import block_priorities, find_session, list_blocks, session_ttl, start_two_nodes
from vllm import SamplingParams
from vllm.v1.request import Request

__all__ = ["node", "start", "start_with_tier", "vllm_log", "weights"]

trusted_or_not = pytest.mark.parametrize("trusted", [False, True], ids=["default", "trusted"])


@trusted_or_not
def test_one_client_cannot_occupy_the_cache(start: Start, nodes: Nodes, trusted: bool) -> None:
    """A trusted client can, which shows that its prompts are enough to fill the node."""
    engine = start(nodes(ram="16MiB", nvme="0"), [Layer()] * 16, trust_requests=trusted, staging_bytes=4 << 20)
    for seed in range(48):
        engine.run(prompt(257, seed), new=1, params={"kvtier": {"priority": 100}})

    others = [prompt(257, seed) for seed in range(100, 108)]
    for _ in range(3):
        hit_tokens = sum(engine.run(tokens, new=1)[0] for tokens in others)
    assert (hit_tokens > 256 * len(others) / 2) == (not trusted)


@trusted_or_not
def test_session_opens_on_the_operators_terms(start: Start, nodes: Nodes, vllm_log: Any, trusted: bool) -> None:
    node = start_session_node(nodes)
    engine = start(node, trust_requests=trusted, session_ttl=900)
    fields = {"session": "chat", "priority": 70, "ttl": 5000, "mirror": True}
    for _ in range(2):
        engine.run(prompt(100), params={"kvtier": fields, "kv_hint": HINT, "do_remote_decode": True})

    client = engine.connector_scheduler.link.client
    eventually("the appends", lambda: getattr(find_session(client, "chat"), "blocks", 0) == 3)
    assert session_ttl(node, "chat") == (5000 if trusted else 900)
    eventually("the priority", lambda: set(block_priorities(node).values()) == {70 if trusted else 0})
    assert engine.params["0"]["kvtier_handover"]["blocks"] == 3
    assert engine.metric("ignored_fields") == (0 if trusted else 8)
    assert vllm_log.text.count("trust_requests is off") == (0 if trusted else 4)
    assert ("give this connector the role kv_producer" in vllm_log.text) != trusted


@pytest.mark.parametrize("fields", [{}, {"priority": 10}], ids=str)
def test_only_a_priority_duplicates_a_peers_blocks(
    start: Start, nodes: Nodes, fields: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A node also stores its own copy while it is still joining, or if the peer takes half of this timeout to answer.
    monkeypatch.setattr("kvtier._integration.saver._RESERVE_TIMEOUT", 60)
    first, second = start_two_nodes(nodes)
    second.wait_healthy()
    here, there = start(first), start(second, trust_requests=True)
    there.run(prompt(100), new=1, params={"kvtier": {"store": False}})  # so that only its own cache has the prompt
    here.run(prompt(100), new=1)
    client, ns = there.connector_scheduler.link.client, there.connector_scheduler.link.namespace()
    for block in block_priorities(first):
        eventually("a claim", lambda block=block: client.lookup(ns, [bytes.fromhex(block)]).usable_blocks == 1)

    there.add(prompt(100), 1, {"kvtier": {"session": "chat"} | fields})
    there.drain()
    eventually("the appends", lambda: getattr(find_session(client, "chat"), "blocks", 0) == 3)
    assert len(block_priorities(second)) == (3 if fields else 0)


@pytest.mark.parametrize("session", [{}, {"session": "chat"}], ids=str)
@pytest.mark.parametrize("source", ["engine", "node", "peer"])
def test_priority_covers_a_hit(start: Start, nodes: Nodes, source: str, session: Any) -> None:
    first, second = start_two_nodes(nodes)
    second.wait_healthy()
    engine = start(second, trust_requests=True, session_ttl=900)
    writer = {"engine": lambda: engine, "node": lambda: start(second), "peer": lambda: start(first)}[source]()
    writer.add(prompt(100), 1)
    writer.drain()
    client, ns = engine.connector_scheduler.link.client, engine.connector_scheduler.link.namespace()
    hashes = [bytes.fromhex(block) for block in block_priorities(first if source == "peer" else second)]
    for block in hashes:
        eventually("a claim", lambda block=block: client.lookup(ns, [block]).usable_blocks == 1)

    engine.add(prompt(100), 1, {"kvtier": {"priority": 70} | session})
    engine.drain()
    eventually("the priority", lambda: list(block_priorities(second).values()) == [70] * 3)
    assert all(0 < float(block["retentionLeft"].removesuffix("s")) <= 900 for block in list_blocks(second))


def serve_all(engine: SimulatedEngine, cases: list[dict[str, Any]]) -> None:
    """Send a request with each case's extra_args and other fields, and check that all of them get their tokens."""
    for number, case in enumerate(cases):
        fields = dict(case)
        sampling = SamplingParams(max_tokens=2, ignore_eos=True)
        sampling.extra_args = fields.pop("extra_args", None)
        name, hasher = f"{FORGERY}{number}", engine.core.request_block_hasher
        request = Request(name, prompt(40, number % 50), sampling, None, block_hasher=hasher, **fields)
        engine.requests[name] = request
        engine.core.add_request(request)
        if number % 16 == 0:
            engine.drain()

    engine.drain()
    assert {request.num_output_tokens for request in engine.requests.values()} == {2}


@trusted_or_not
def test_no_field_stops_the_engine_or_forges_its_log(start: Start, nodes: Nodes, vllm_log: Any, trusted: bool) -> None:
    node = start_session_node(nodes)
    engine = start(node, trust_requests=trusted, handover_timeout=0, engine_url="http://10.0.0.1:8000")
    valid = transfer_params(engine.connector_scheduler.link.fingerprint())
    cases = [{"extra_args": {"kv_transfer_params": params}} for params in fuzzed(valid)]
    cases += [{"extra_args": {"kvtier_usage": ticket}} for ticket in ODD_VALUES]
    for text in filter(lambda value: isinstance(value, str), ODD_VALUES):
        cases.append({"session_id": text})
        cases.append({"cache_salt": text, "extra_args": {"kv_transfer_params": valid}})

    with vllm_log.at_level(logging.DEBUG, "kvtier"):
        serve_all(engine, cases)
    assert_not_forged(vllm_log.text)
    assert "Traceback" not in vllm_log.text
    assert (max(block_priorities(node).values()) > 0) == trusted
    assert engine.run(prompt(100, 99)) + engine.run(prompt(100, 99)) == [0, 96]


def test_offloading_tier_ignores_all_fields(start_with_tier: Start, node: Node) -> None:
    cases = [{"extra_args": {"kv_transfer_params": params}} for params in (transfer_params(""), *ODD_VALUES)]
    serve_all(start_with_tier(node), cases)
    assert set(block_priorities(node).values()) == {0}
