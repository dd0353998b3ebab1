"""Tests how the middleware reads requests and rewrites responses. engine_vllm_serve_caching.py runs it in vLLM."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict
from types import SimpleNamespace
from typing import Any

import pytest

from kvtier.vllm import apis, breakpoints, middleware
from kvtier.vllm.usage import KEY, Usage, lifetime_param

HOUR = {"cache_control": {"type": "ephemeral", "ttl": "1h"}}
SHORT = {"cache_control": {"type": "ephemeral"}}
EXPLICIT = {"prompt_cache_options": {"mode": "explicit"}}
POINT = {"prompt_cache_breakpoint": {"mode": "explicit"}}
USER = {"role": "user", "content": "question"}
CHAT = "/v1/chat/completions"


@pytest.mark.parametrize(
    ("body", "lifetime", "end"),
    [
        ({"prompt_cache_key": "k"}, None, None),
        (SHORT, 300, None),
        (SHORT | {"tools": [HOUR], "messages": [USER]}, 300, None),
        ({"system": [HOUR], "messages": [{"content": [SHORT]}]}, 300, None),
        ({"messages": [USER], "system": [SHORT, HOUR, {}], "tools": [SHORT]}, 3600, HOUR),
        ({"tools": [HOUR], "input": "question"}, 3600, HOUR),
        ({"messages": [{"content": [HOUR]}, {"content": [SHORT, {}]}]}, 300, SHORT),
        ({"messages": [{"content": [SHORT]}, USER]}, 300, SHORT),
        ({"messages": [USER, USER | HOUR]}, 3600, None),
        ({"messages": [{"content": [{"type": "tool_result", "content": [SHORT]}]}]}, 300, None),
        ({"messages": [{"content": [{"input": HOUR}]}], "tools": [{"input_schema": HOUR}]}, None, None),
        ({"prompt_cache_retention": "24h"}, None, None),
        ({"prompt_cache_retention": "in_memory"}, 0, None),
        ({"prompt_cache_retention": "24h", "prompt_cache_options": {}}, 1800, None),
        (EXPLICIT, 0, None),
        (EXPLICIT | {"input": [{"content": [POINT]}]}, 1800, None),
        (EXPLICIT | {"input": [{"content": [POINT]}, USER]}, 1800, POINT),
        ({"input": [{"content": [POINT]}, USER]}, 1800, None),
        ({"messages": [{"content": [{"prompt_cache_breakpoint": {"ttl": "12h"}}]}]}, 43200, None),
        ({"cache_control": {"type": "ephemeral", "ttl": "-1h"}, "messages": [1], "tools": []}, None, None),
        ({"system": [HOUR], "messages": [{}] * 30_000}, 0, None),
        (HOUR | {"messages": [{}] * 30_000}, 3600, None),
    ],
)
def test_last_breakpoint_decides(body: dict[str, Any], lifetime: int | None, end: Any) -> None:
    asked = apis.read_cache_fields(CHAT, body)
    assert (asked.lifetime, asked.end and asked.end.siblings[asked.end.index]) == (lifetime, end)


@pytest.mark.parametrize(
    ("item", "marked"),
    [
        ({"text": "a"}, [{"text": "a~~"}]),
        ({"content": [{"text": "a"}, {"content": "b"}]}, [{"content": [{"text": "a"}, {"content": "b~~"}]}]),
        ({"type": "image"}, [{"type": "image"}, {"type": "text", "text": "~~"}]),
        ({"description": "a", "input_schema": {}}, [{"description": "a", "input_schema": {"~~": "~~"}}]),
        (
            {"content": None, "tool_calls": [{"function": {"arguments": '{"a": 1}'}}]},
            [{"content": None, "tool_calls": [{"function": {"arguments": '{"a": 1, "~~": "~~"}'}}]}],
        ),
    ],
)
def test_marker_follows_the_block(item: dict[str, Any], marked: list[Any]) -> None:
    siblings = [item, "next"]
    breakpoints.add_marker(siblings, 0, "text")
    assert siblings == [*marked, "next"]


@pytest.mark.parametrize(("lifetime", "short", "long"), [(299, 0, 0), (300, 96, 0), (1800, 96, 0), (3600, 0, 96)])
def test_no_write_is_listed_under_a_longer_ttl(lifetime: int, short: int, long: int) -> None:
    prompts = [(100, Usage(0, 0, 96, lifetime))]
    message, response = ({"usage": {"input_tokens": 100}} for _ in range(2))
    apis.set_usage(apis.MESSAGES, message, prompts)
    apis.set_usage(apis.RESPONSES, response, prompts)
    assert list(message["usage"]["cache_creation"].values()) == [short, long]
    by_ttl = response["usage"]["input_tokens_details"]["cache_write_tokens_details"]
    assert by_ttl == {"ttl_30m_tokens": 96 * (lifetime >= 1800), "ttl_12h_tokens": 0}


def new_engine(generate: Any, call_utility: Any = print, role: str = "kv_both", **settings: Any) -> Any:
    extra = {f"kvtier.{name}": value for name, value in settings.items()}
    ours = {"kv_connector": "KvtierConnector", "kv_role": role, "kv_connector_extra_config": extra}
    connectors = [{"kv_connector": "NixlConnector"}, ours]
    transfer = SimpleNamespace(kv_connector="MultiConnector", kv_connector_extra_config={"connectors": connectors})
    client = SimpleNamespace(
        vllm_config=SimpleNamespace(kv_transfer_config=transfer),
        engine_core=SimpleNamespace(call_utility_all_async=call_utility),
        generate=generate,
    )
    return middleware._Engine(client, renderer=None)


@pytest.mark.parametrize(
    ("path", "body", "lifetime"),
    [
        (CHAT, {}, 200),
        (CHAT, {"prompt_cache_retention": "24h"}, 200),
        (CHAT, {"prompt_cache_retention": "in_memory"}, 0),
        (CHAT, EXPLICIT, 0),
        (apis.MESSAGES, {}, 0),
        (apis.MESSAGES, SHORT, 300),
        (apis.MESSAGES, {"system": [SHORT], "messages": [USER]}, 0),  # without vLLM, its place cannot be found
    ],
)
def test_default_lifetime(path: str, body: dict[str, Any], lifetime: int) -> None:
    tickets = []

    async def generate(_: Any, sampling: Any) -> Any:
        tickets.append(sampling.extra_args[KEY])  # without it, the connector applies the default
        yield SimpleNamespace(finished=False, num_cached_tokens=0, prompt_token_ids=[0])

    async def run() -> None:
        exchange = middleware._Exchange(path, None, None)
        exchange._read_request(json.dumps(body).encode())
        middleware._exchange.set(exchange)
        engine, sampling = new_engine(generate, default_lifetime=200), SimpleNamespace(n=1, extra_args=None)
        async for _ in engine.generate({"prompt_token_ids": [0]}, sampling):
            pass

    asyncio.run(run())
    assert [ticket.get("lifetime", 0) for ticket in tickets] == [lifetime]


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
        "kvtier_granted_tokens": 96,
        "kvtier_granted_seconds": 3599,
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

    params = {"remote_prefill_cached_tokens": 32, "kvtier_usage": asdict(Usage(32, 0, 96, 300))}
    sampling = SimpleNamespace(n=1, extra_args={"kv_transfer_params": params})
    exchange = middleware._Exchange(apis.MESSAGES, None, None)
    exchange.asked = apis.CacheRequest(300)

    async def run() -> list[Any]:
        middleware._exchange.set(exchange)
        return [output async for output in new_engine(generate, call_utility, role).generate("", sampling)]

    assert len(asyncio.run(run())) == 1
    assert list(exchange.prompts.values()) == [(100, want)]
