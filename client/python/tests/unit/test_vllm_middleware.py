"""Tests how the middleware rewrites responses. engine_vllm_serve_caching.py runs it in vLLM."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace
from typing import Any

import pytest

from kvtier.vllm import middleware, usage

MESSAGES = "/v1/messages"


def new_engine(generate: Any, call_utility: Any) -> Any:
    connectors = [{"kv_connector": "NixlConnector"}, {"kv_connector": "KvtierConnector"}]
    transfer = SimpleNamespace(kv_connector="MultiConnector", kv_connector_extra_config={"connectors": connectors})
    client = SimpleNamespace(
        vllm_config=SimpleNamespace(kv_transfer_config=transfer),
        engine_core=SimpleNamespace(call_utility_all_async=call_utility),
        generate=generate,
    )
    return middleware._Engine(client)


@pytest.mark.parametrize("body", [b"", b"{", b"[1]", b"\xff\xfe\xfd", b"[" * 100_000], ids=len)
def test_malformed_body_passes_through(body: bytes) -> None:
    parts = [{"body": body[:1], "more_body": True}, {"body": body[1:]}]

    async def receive() -> dict[str, Any]:
        return {"type": "http.request"} | parts.pop(0)

    assert asyncio.run(middleware._Exchange(MESSAGES, receive, None).receive())["body"] == body


def respond(status: int, content_type: bytes, body: bytes) -> tuple[dict[bytes, bytes], bytes]:
    """Send a response through the middleware, seven bytes at a time."""
    sent = []

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    async def run() -> None:
        exchange = middleware._Exchange(MESSAGES, None, send)
        exchange.prompts.append(middleware._Prompt(tokens=100, cached_tokens=16))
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
        "input_tokens": 84,
        "cache_read_input_tokens": 16,
        "cache_creation_input_tokens": 0,
    }

    text = json.dumps({"text": "é" + document.decode()}, ensure_ascii=False).encode()
    stream = b"data: " + text + b"\n\nevent: message_delta\ndata: %b\n\ndata: [DONE]"
    assert respond(200, b"text/event-stream", stream % document)[1] == stream % corrected
    assert respond(400, b"application/json", document)[1] == document
    assert respond(200, b"application/json", document[:-1])[1] == document[:-1]


@pytest.mark.parametrize(
    ("handed_over", "samples", "answers", "want"),
    [
        (32, 1, [], 32),
        (100, 1, [], 96),
        (None, 2, [None, 48, 16], 16),
        (None, 2, [0, None], 0),
        (None, 2, None, 96),
    ],
    ids=["handover", "failed handover", "samples on three ranks", "samples without a hit", "no answer"],
)
def test_cached_tokens_of_a_prompt(handed_over: int | None, samples: int, answers: Any, want: int) -> None:
    async def generate(*_: Any) -> Any:
        params = {"remote_prefill_cached_tokens": 96}
        yield SimpleNamespace(
            finished=True, num_cached_tokens=96, kv_transfer_params=params, prompt_token_ids=[0] * 100
        )

    async def call_utility(*_: Any) -> Any:
        if answers is None:
            raise Exception("Call to kvtier_usage method failed")
        return answers

    params = {"remote_prefill_cached_tokens": handed_over}
    sampling = SimpleNamespace(n=samples, extra_args={"kv_transfer_params": params})
    exchange = middleware._Exchange(MESSAGES, None, None)

    async def run() -> list[Any]:
        middleware._exchange.set(exchange)
        return [output async for output in new_engine(generate, call_utility).generate("", sampling)]

    (output,) = asyncio.run(run())
    assert exchange.prompts == [middleware._Prompt(100, want)]
    assert (output.num_cached_tokens, output.kv_transfer_params) == (want, {"remote_prefill_cached_tokens": want})


def test_forged_tickets_take_bounded_memory() -> None:
    counts = usage.CachedTokens()
    tickets = [str(number) for number in range(20_000)]
    for ticket in *tickets, "x" * 1000:
        counts.record(SimpleNamespace(sampling_params=SimpleNamespace(extra_args={usage.KEY: ticket})), 16)
    assert [counts.fewest(ticket) for ticket in (tickets[0], tickets[-1], "x" * 1000)] == [None, 16, None]
