"""Tests how the middleware reads requests and rewrites responses. engine_vllm_serve_caching.py runs it in vLLM."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict
from types import SimpleNamespace
from typing import Any

import pytest

from kvtier.vllm import apis, middleware
from kvtier.vllm.usage import Usage, lifetime_param

HOUR = {"cache_control": {"type": "ephemeral", "ttl": "1h"}}
SHORT = {"cache_control": {"type": "ephemeral"}}
EXPLICIT = {"prompt_cache_options": {"mode": "explicit"}}


@pytest.mark.parametrize(
    ("body", "lifetime"),
    [
        ({"prompt_cache_key": "k"}, None),
        (SHORT, 300),
        (SHORT | {"tools": [HOUR]}, 3600),
        ({"system": [HOUR], "messages": [{"content": [SHORT]}]}, 3600),
        ({"messages": [{"content": [{"type": "tool_result", "content": [SHORT]}]}]}, 300),
        ({"messages": [{"content": [{"type": "tool_use", "input": HOUR}]}], "tools": [{"input_schema": HOUR}]}, None),
        ({"prompt_cache_retention": "24h"}, 86400),
        ({"prompt_cache_retention": "in_memory"}, 300),
        ({"prompt_cache_retention": "24h", "prompt_cache_options": {}}, 1800),
        (EXPLICIT, 0),
        (EXPLICIT | {"input": [{"content": [{"prompt_cache_breakpoint": {"mode": "explicit"}}]}]}, 1800),
        ({"messages": [{"content": [{"prompt_cache_breakpoint": {"ttl": "12h"}}]}]}, 43200),
        ({"cache_control": {"type": "ephemeral", "ttl": "-1h"}, "prompt_cache_retention": [], "messages": [1]}, None),
    ],
)
def test_requested_lifetime(body: dict[str, Any], lifetime: int | None) -> None:
    assert apis.requested_lifetime(body) == lifetime


@pytest.mark.parametrize("value", [True, "5", -1, float("nan"), 10**400], ids=lambda value: type(value).__name__)
def test_invalid_lifetime_is_logged_and_ignored(value: Any, failures: Any) -> None:
    assert lifetime_param({"kvtier": {"lifetime": value}}) is None
    assert failures() == ["reading a lifetime"]


@pytest.mark.parametrize("body", [b"", b"{", b"[1]", b"\xff\xfe\xfd", b"[" * 100_000], ids=len)
def test_malformed_body_passes_through(body: bytes) -> None:
    parts = [{"body": body[:1], "more_body": True}, {"body": body[1:]}]

    async def receive() -> dict[str, Any]:
        return {"type": "http.request"} | parts.pop(0)

    assert asyncio.run(middleware._Exchange(apis.MESSAGES, receive, None).receive())["body"] == body


def respond(status: int, content_type: bytes, body: bytes) -> tuple[dict[bytes, bytes], bytes]:
    """Send a response through the middleware, seven bytes at a time."""
    sent = []

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    async def run() -> None:
        exchange = middleware._Exchange(apis.MESSAGES, None, send)
        exchange.prompts["a"] = 100, Usage(read_tokens=16, audited_tokens=16, granted_tokens=96, lifetime=3599)
        headers = [(b"content-type", content_type)]
        await exchange.send({"type": "http.response.start", "status": status, "headers": headers})
        for i in range(0, len(body), 7):
            await exchange.send({"type": "http.response.body", "body": body[i : i + 7], "more_body": i + 7 < len(body)})

    asyncio.run(run())
    return dict(sent[0]["headers"]), b"".join(message["body"] for message in sent[1:])


def test_only_usage_is_rewritten() -> None:
    document = b'{"usage":{"input_tokens":4,"cache_creation_input_tokens":96}}'
    headers, corrected = respond(200, b"application/json", document)
    assert int(headers[b"content-length"]) == len(corrected)
    assert json.loads(corrected)["usage"] == {
        "input_tokens": 20,
        "cache_read_input_tokens": 16,
        "cache_creation_input_tokens": 64,
        "cache_creation": {"ephemeral_5m_input_tokens": 64, "ephemeral_1h_input_tokens": 0},
    }

    text = json.dumps({"text": "é" + document.decode()}, ensure_ascii=False).encode()
    stream = b"data: " + text + b"\n\nevent: message_delta\ndata: %b\n\ndata: [DONE]"
    assert respond(200, b"text/event-stream", stream % document)[1] == stream % corrected
    assert respond(400, b"application/json", document)[1] == document
    assert respond(200, b"application/json", document[:-1])[1] == document[:-1]


@pytest.mark.parametrize(
    ("role", "loaded", "answers", "want"),
    [
        ("kv_consumer", 96, [], Usage(32, 0, 96, 300)),
        ("kv_consumer", 16, [], Usage(16, 0, 96, 300)),
        ("kv_both", 96, [None, asdict(Usage(96, 0, 96, 60))], Usage(32, 0, 96, 60)),
        ("kv_both", 96, None, Usage(32)),
    ],
    ids=["consumer", "failed handover", "own grant on the second rank", "no answer"],
)
def test_usage_after_a_handover(role: str, loaded: int, answers: Any, want: Usage) -> None:
    async def generate(*_: Any) -> Any:
        yield SimpleNamespace(
            finished=True, num_cached_tokens=loaded, kv_transfer_params=None, prompt_token_ids=[0] * 100
        )

    async def call_utility(*_: Any) -> Any:
        if answers is None:
            raise Exception("Call to kvtier_usage method failed")
        return answers

    connectors = [{"kv_connector": "NixlConnector"}, {"kv_connector": "KvtierConnector", "kv_role": role}]
    transfer = SimpleNamespace(kv_connector="MultiConnector", kv_connector_extra_config={"connectors": connectors})
    client = SimpleNamespace(
        vllm_config=SimpleNamespace(kv_transfer_config=transfer),
        engine_core=SimpleNamespace(call_utility_all_async=call_utility),
        generate=generate,
    )
    params = {"remote_prefill_cached_tokens": 32, "kvtier_usage": asdict(Usage(32, 0, 96, 300))}
    sampling = SimpleNamespace(n=1, extra_args={"kv_transfer_params": params})
    exchange = middleware._Exchange(apis.MESSAGES, None, None)
    exchange.lifetime = 300

    async def run() -> list[Any]:
        middleware._exchange.set(exchange)
        return [output async for output in middleware._Engine(client).generate("", sampling)]

    assert len(asyncio.run(run())) == 1
    assert list(exchange.prompts.values()) == [(100, want)]
