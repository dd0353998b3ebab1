"""Tests the cached tokens that vLLM reports, also after a handover with and without NIXL beside the connector."""

# ruff: noqa: F811

from __future__ import annotations

import inspect
from typing import Any

import pytest
from engine_vllm_child import transfer_config
from engine_vllm_scheduling import (  # noqa: F401  # fixtures
    MODELS,
    Start,
    node,
    pause_calls,
    prompt,
    start,
    stored_chain,
    weights,
)
from engine_vllm_sim import SimulatedEngine
from launcher import Node
from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.distributed.kv_transfer.kv_connector.v1.nixl import connector as nixl
from vllm.v1.engine import EngineCoreRequest
from vllm.v1.engine.output_processor import OutputProcessor
from vllm.v1.request import Request

from kvtier._integration.loader import Loader
from kvtier.vllm import compat, middleware, requirements, usage


class IdleWorker:
    use_host_buffer = False
    pcp_rank = 0
    get_transfer_results = base.KVConnectorTransferResults
    get_block_ids_with_load_errors = set

    def __init__(self, *_: Any) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: None


@pytest.fixture(autouse=True)
def nixl_without_a_transport(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace NIXL's worker, which needs its library. Its scheduler side, which reads the parameters, is real."""
    monkeypatch.setattr(nixl, "NixlPullConnectorWorker", IdleWorker)


def respond(engine: SimulatedEngine, tokens: list[int], params: Any) -> Any:
    """Generate one token, and return the RequestOutput that vLLM's frontend makes of it."""
    stats = {"log_stats", "collect_stats"} & inspect.signature(OutputProcessor).parameters.keys()
    frontend = OutputProcessor(None, **dict.fromkeys(stats, False))
    name = str(len(engine.requests))
    sampling = SamplingParams(max_tokens=1, extra_args={"kv_transfer_params": params})
    sent = EngineCoreRequest(name, tokens, None, sampling, None, 0, None, None, None, external_req_id=name)
    frontend.add_request(sent, None)

    engine.step_until(engine.add(tokens, new=1, params=params).is_finished)
    (response,) = frontend.process_outputs([engine.last_outputs[name]]).request_outputs
    return response


@pytest.mark.parametrize(
    ("prefill_connectors", "request_params", "decode_connectors"),
    [
        ("kvtier", None, "kvtier"),
        ("kvtier", {"do_remote_decode": True}, "nixl kvtier"),
        ("kvtier", {"do_remote_decode": True}, "kvtier nixl"),
        ("nixl kvtier", None, "nixl kvtier"),
        ("nixl kvtier", {"do_remote_decode": True}, "kvtier"),
        ("kvtier nixl", {"do_remote_decode": True}, "kvtier nixl"),
    ],
)
def test_usage_is_that_of_the_prefill_engine(
    start: Start,
    node: Node,
    prefill_connectors: str,
    request_params: Any,
    decode_connectors: str,
) -> None:
    def start_with(role: str, names: str) -> SimulatedEngine:
        ours = transfer_config(node.socket, role, load_mode="copy", staging_bytes=1 << 20, handover_timeout=100)
        configs = {"kvtier": ours, "nixl": {"kv_connector": "NixlConnector", "kv_role": role}}
        multi = ours | {"kv_connector": "MultiConnector", "kv_connector_module_path": None}
        multi["kv_connector_extra_config"] = {"connectors": [configs[name] for name in names.split()]}
        return start(node, engine={"kv_transfer_config": configs.get(names, multi)})

    prefill, decode = start_with("kv_producer", prefill_connectors), start_with("kv_consumer", decode_connectors)
    for tokens, cached in ((prompt(330), 0), (prompt(330)[:96] + prompt(234, seed=1), 96)):
        handover = respond(prefill, tokens, request_params and dict(request_params))
        prefill.step_until(lambda: not prefill.scheduler.connector.has_pending_push_work())

        decode.clear_vllm_cache()
        response = respond(decode, tokens, handover.kv_transfer_params)
        assert decode.first_computed[response.request_id] == 320
        assert (handover.num_cached_tokens, response.num_cached_tokens) == (cached, cached)


def ask(engine: SimulatedEngine, tokens: list[int], ticket: str = "") -> Request:
    """Add a sample of a prompt, as the middleware does. By default, its ticket is its name."""
    name = str(len(engine.requests))
    sampling = SamplingParams(max_tokens=1, ignore_eos=True, extra_args={usage.KEY: ticket or name})
    request = Request(name, tokens, sampling, None, block_hasher=engine.core.request_block_hasher)
    engine.requests[name] = request
    engine.core.add_request(request)
    return request


def cached_tokens(engine: SimulatedEngine, request: Request) -> int:
    """Finish a request of `ask`, and return the count on which its output and its ticket agree."""
    engine.drain()
    tokens: int = engine.last_outputs[request.request_id].prefill_stats.num_cached_tokens
    assert engine.core.kvtier_usage(request.request_id) == tokens
    return tokens


def test_samples_count_as_their_lowest(start: Start, node: Node) -> None:
    engine = start(node)
    engine.run(prompt(100))
    for _ in range(2):
        last = ask(engine, prompt(330), ticket="shared")
        engine.drain()
    assert engine.last_outputs[last.request_id].prefill_stats.num_cached_tokens == 320
    assert engine.core.kvtier_usage("shared") == 96
    assert engine.core.kvtier_usage("of another engine") is None


@pytest.mark.parametrize(("model", "read"), [("full", 128), ("full+window", 0)])
def test_failed_load_is_not_cached(start: Start, node: Node, model: str, read: int) -> None:
    engine = start(node, MODELS[model])
    engine.run(prompt(330))
    client, ns, hashes = stored_chain(engine)
    engine.clear_vllm_cache()
    with pause_calls(Loader, "_run") as loading:
        request = ask(engine, prompt(330))
        engine.step_until(loading.is_set)
        client.drop(ns, hashes[4:5])
    assert cached_tokens(engine, request) == read


def test_preemption_changes_no_usage(start: Start, node: Node) -> None:
    engine = start(node, engine={"max_num_batched_tokens": 64})
    engine.run(prompt(100))
    request = ask(engine, prompt(330))
    engine.step_until(lambda: request.num_computed_tokens > 200)
    engine.scheduler.running.remove(request)
    engine.scheduler._preempt_request(request, 0.0)
    assert cached_tokens(engine, request) == 96
    assert engine.run(prompt(330)) == [320]


def test_spot_checked_block_is_not_cached(start: Start, node: Node) -> None:
    engine, counts = start(node, spot_check="enforce"), []
    for _ in range(3):
        counts.append(cached_tokens(engine, ask(engine, prompt(100))))
        engine.clear_vllm_cache()
    assert counts == [0, 64, 96]
    assert engine.metric("spot_checks") == 1


def test_middleware_fits_this_release() -> None:
    compat.check_interface(middleware.PromptCaching, requirements.MIDDLEWARE)
