"""Tests prompt caching in `vllm serve` with the official OpenAI and Anthropic SDKs. All cases share one server."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import urllib.error
import uuid
from collections.abc import Iterator
from typing import Any
from unittest import mock

import anthropic
import openai
import pytest
from conftest import eventually
from engine_vllm_child import transfer_config
from engine_vllm_serve import Server
from hostile_fields import ODD_VALUES, TICKET, mutations, transfer_params
from launcher import Node
from servers import metric_total

from kvtier.vllm import apis, breakpoints

TOKENS = 300
GRANTED = 256  # two blocks
DECLINED = {"prompt_cache_options": {"mode": "explicit"}}
HOUR = {"cache_control": {"type": "ephemeral", "ttl": "1h"}}
TEMPLATE = (  # like Qwen's, it renders the tools after the system prompt
    "{% for message in messages if message.role == 'system' %}{{ message.content }}{% endfor %}"
    "{% for tool in tools or [] %}{{ tool | tojson }}{% endfor %}"
    "{% for message in messages if message.role != 'system' %}{{ message.content or '' }}{% endfor %}"
)

streamed_or_not = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])


@pytest.fixture(scope="module")
def server(shared_node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    from model import save_random_model

    directory = tmp_path_factory.mktemp("serve")
    save_random_model(directory / "model")
    flags = ["--enforce-eager", "--max-model-len=1024", "--served-model-name=m", "--enable-scale-out"]
    flags += ["--middleware", "kvtier.vllm.middleware.PromptCaching"]
    flags += ["--chat-template", TEMPLATE, "--enable-auto-tool-choice", "--tool-call-parser=pythonic"]
    config = transfer_config(shared_node.socket, default_lifetime=200, max_lifetime=3600)
    flags += ["--kv-transfer-config", json.dumps(config)]
    with mock.patch.dict(os.environ, VLLM_ENABLE_RESPONSES_API_STORE="1"):
        started = Server(shared_node, str(directory / "model"), directory, flags)
    with contextlib.closing(started) as server:
        eventually("vLLM to be ready", server.ready, 900)
        yield server
        assert "reporting usage failed" not in server.log()


def new_text() -> str:
    """Return a new prompt. Each character is a token."""
    return uuid.uuid4().hex.ljust(TOKENS, "x")


def call(server: Server, api: str, text: Any, stream: bool, new: int = 1, **fields: Any) -> tuple[int, int, int]:
    """Return a request's prompt tokens, cache reads and cache writes."""
    return call_with_grant(server, api, text, stream, new, **fields)[:3]


def call_with_grant(server: Server, api: str, text: Any, stream: bool, new: int = 1, **fields: Any) -> Any:
    """Return what `call` does, and then the granted tokens and seconds."""
    messages = [*fields.pop("history", ()), {"role": "user", "content": text}]
    if api == "messages":
        with anthropic.Anthropic(base_url=server.url, api_key="none", max_retries=0) as client:
            if stream:
                with client.messages.stream(model="m", messages=messages, max_tokens=new, **fields) as events:
                    (final,) = (event.usage for event in events if event.type == "message_delta")
                    used = events.get_final_message().usage
            else:
                used = final = client.messages.create(model="m", messages=messages, max_tokens=new, **fields).usage
        read, written = used.cache_read_input_tokens, used.cache_creation_input_tokens
        return (
            used.input_tokens + read + written,
            read,
            written,
            final.kvtier_granted_tokens,
            final.kvtier_granted_seconds,
        )

    with openai.OpenAI(base_url=server.url + "/v1", api_key="none", max_retries=0) as client:
        fields |= {"model": "m", "stream": stream}
        if api == "responses":
            reply = client.responses.create(input=messages, max_output_tokens=new, **fields)
            used = (list(reply)[-1].response if stream else reply).usage
            total, details = used.input_tokens, used.input_tokens_details
        else:
            fields |= {"max_tokens": new} | ({"stream_options": {"include_usage": True}} if stream else {})
            if api == "chat":
                reply = client.chat.completions.create(messages=messages, **fields)
            else:
                reply = client.completions.create(prompt=text, **fields)
            used = (list(reply)[-1] if stream else reply).usage
            total, details = used.prompt_tokens, used.prompt_tokens_details
    granted = used.kvtier_granted_tokens, used.kvtier_granted_seconds
    return total, details.cached_tokens, details.cache_write_tokens, *granted


@streamed_or_not
@pytest.mark.parametrize(
    ("api", "fields"),
    [
        ("chat", {"prompt_cache_options": {"ttl": "30m"}}),
        ("completions", {"extra_body": HOUR}),
        ("responses", {"prompt_cache_options": {"ttl": "12h"}}),
        ("messages", HOUR),
    ],
)
def test_write_then_read(server: Server, shared_node: Node, api: str, fields: dict[str, Any], stream: bool) -> None:
    text, before = new_text(), metric_total(shared_node, "kvtier_grant_granted_tokens_total")
    assert call(server, api, text, stream, **fields) == (TOKENS, 0, GRANTED)
    server.reset_prefix_cache()
    seconds = 1800 if api == "chat" else 3600
    assert call_with_grant(server, api, text, stream, **fields) == (TOKENS, GRANTED, 0, GRANTED, seconds)
    assert call(server, api, text + "y" * 128, stream, new=4, **fields) == (TOKENS + 128, GRANTED, 128)

    assert call(server, api, new_text(), stream, extra_body=DECLINED) == (TOKENS, 0, 0)
    refused = HOUR | {"kv_transfer_params": {"kvtier": {"store": False}}}
    assert call_with_grant(server, api, text, stream, extra_body=refused) == (TOKENS, GRANTED, 0, 0, 0)
    assert metric_total(shared_node, "kvtier_grant_granted_tokens_total") - before == GRANTED + 128


@streamed_or_not
@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
def test_grant_ends_at_the_breakpoint(server: Server, api: str, stream: bool) -> None:
    block = {"type": "input_text" if api == "responses" else "text", "text": new_text()}
    if api == "messages":
        fields, seconds = {"system": [block | HOUR]}, 3600
    else:
        block["prompt_cache_breakpoint"] = {"mode": "explicit"}
        fields, seconds = DECLINED | {"history": [{"role": "system", "content": [block]}]}, 1800

    for read in 0, GRANTED:  # the reply may fill the context
        got = call_with_grant(server, api, new_text() + "y" * 420, stream, new=4, **fields)
        assert got == (1020, read, GRANTED - read, GRANTED, seconds)
        server.reset_prefix_cache()


def test_system_message_covers_the_tools(server: Server) -> None:
    block = {"type": "text", "text": new_text(), "prompt_cache_breakpoint": {"mode": "explicit"}}
    tools = [{"type": "function", "function": {"name": "a", "description": new_text()[:200]}}]
    fields = DECLINED | {"history": [{"role": "system", "content": [block]}], "tools": tools}
    assert call(server, "chat", new_text(), False, **fields)[2] == 2 * GRANTED


def test_breakpoint_with_extended_thinking() -> None:
    body = {"model": "m", "max_tokens": 1025, "thinking": {"type": "enabled", "budget_tokens": 1024}}
    body |= {"system": [{"type": "text", "text": "s"} | HOUR], "messages": [{"role": "user", "content": "q"}]}
    end = apis.read_cache_fields(apis.MESSAGES, body).end
    assert end._marked_request(breakpoints._APIS[apis.MESSAGES]).max_tokens == 1


def test_background_response_has_its_grant(server: Server) -> None:
    with openai.OpenAI(base_url=server.url + "/v1", api_key="none", max_retries=0) as client:
        queued = client.responses.create(model="m", input=new_text(), max_output_tokens=1, background=True)
        eventually("the response", lambda: client.responses.retrieve(queued.id).usage, 300)
        used = client.responses.retrieve(queued.id).usage
    assert (used.kvtier_granted_tokens, used.kvtier_granted_seconds) == (GRANTED, 200)


def test_breakpoints_on_other_blocks(server: Server) -> None:
    def granted(text: Any, **fields: Any) -> int:
        return call_with_grant(server, "messages", text, False, **fields)[3]

    def tool(name: str) -> dict[str, Any]:
        return {"name": name, "description": new_text()[:200], "input_schema": {"type": "object"}}

    assert granted(new_text(), tools=[tool("a") | HOUR, tool("b")]) == GRANTED
    system = [{"type": "text", "text": new_text()} | HOUR]
    assert granted(new_text(), system=system, tools=[tool("a")]) == 2 * GRANTED
    assert granted(new_text(), system=[*system, {"type": "text", "text": "date"}], tools=[tool("a")]) == GRANTED
    assert granted([{"type": "text", "text": new_text()} | HOUR, {"type": "text", "text": new_text()}]) == GRANTED

    use = {"type": "tool_use", "id": "1", "name": "a", "input": {}}
    result = {"type": "tool_result", "tool_use_id": "1", "content": new_text()}
    history = [{"role": "assistant", "content": [use]}, {"role": "user", "content": [result | HOUR]}]
    assert granted(new_text(), history=history) == GRANTED

    # This template renders no tool calls.
    history = [{"role": "user", "content": new_text()}, {"role": "assistant", "content": [use | HOUR]}]
    assert granted(new_text(), history=history) == 0
    assert "does not render the block" in server.log()


@streamed_or_not
def test_batches_samples_and_stop_strings(server: Server, stream: bool) -> None:
    text = new_text()
    assert call(server, "chat", text, stream, n=3) == (TOKENS, 0, GRANTED)
    assert call(server, "chat", new_text(), stream, n=3, extra_body=DECLINED) == (TOKENS, 0, 0)
    assert call(server, "completions", [new_text(), text, new_text()], stream) == (3 * TOKENS, GRANTED, 2 * GRANTED)

    only_a = {"allowed_token_ids": server.request("/tokenize", {"prompt": "a"})["tokens"]}
    assert call(server, "chat", new_text(), stream, new=500, stop="a", extra_body=only_a) == (TOKENS, 0, GRANTED)


@pytest.mark.parametrize(
    ("fields", "lifetime"),
    [
        ({"cache_control": {"type": "ephemeral"}}, 300),
        (HOUR, 3600),
        ({"kv_transfer_params": {"kvtier": {"lifetime": 100_000}}}, 3600),
    ],
)
def test_operator_sets_the_limit(server: Server, fields: dict[str, Any], lifetime: int) -> None:
    body = {"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": new_text()}]}
    reply = server.request("/v1/messages", body | fields)
    assert reply["kv_transfer_params"]["kvtier_usage"]["lifetime"] == lifetime
    assert reply["usage"]["cache_creation"][f"ephemeral_{'1h' if lifetime == 3600 else '5m'}_input_tokens"] == GRANTED


@pytest.mark.parametrize(
    ("api", "retention", "seconds"),
    [("chat", None, 200), ("responses", "24h", 200), ("chat", "in_memory", 0), ("messages", None, 0)],
)
def test_operator_sets_the_default(server: Server, api: str, retention: str | None, seconds: int) -> None:
    fields = {"prompt_cache_retention": retention} if retention else {}
    assert call_with_grant(server, api, new_text(), False, **fields)[3:] == (seconds and GRANTED, seconds)


def test_usage_cannot_be_forged(server: Server) -> None:
    claimed = {"read_tokens": 256, "audited_tokens": 256, "granted_tokens": 0, "lifetime": 0}
    params = {"do_remote_prefill": True, "remote_prefill_cached_tokens": 256, "kvtier_usage": claimed}
    forged = {"kv_transfer_params": params, "vllm_xargs": {"kvtier_usage": "x"}}
    assert call(server, "chat", new_text(), False, extra_body=forged) == (TOKENS, 0, GRANTED)
    assert call(server, "chat", new_text(), False, extra_body=forged | DECLINED) == (TOKENS, 0, 0)


@pytest.mark.parametrize("body", [[], {"messages": 1} | HOUR])
def test_vllm_rejects_malformed_requests(server: Server, body: Any) -> None:
    with pytest.raises(urllib.error.HTTPError, match="400"):
        server.request("/v1/chat/completions", body)


def test_no_field_stops_the_server_or_forges_its_log(server: Server) -> None:
    """engine_vllm_clients.py has more cases for the engine core. These also pass the API server and the middleware."""

    def send(path: str, **fields: Any) -> None:
        with contextlib.suppress(urllib.error.HTTPError):  # vLLM may reject the request
            server.request(path, {"model": "m", **fields})
        assert server.ready(), fields

    def generate_body(ticket: Any) -> dict[str, Any]:
        return {"token_ids": [5] * 130, "sampling_params": {"max_tokens": 1, "extra_args": {"kvtier_usage": ticket}}}

    server.request("/inference/v1/generate", generate_body(TICKET))
    for number, (name, value) in enumerate(itertools.product(TICKET, ODD_VALUES)):
        send("/inference/v1/generate", **generate_body(TICKET | {"id": str(number), name: value}))

    params = transfer_params("")
    cases = [{"kv_transfer_params": params | {name: value}} for name, value in itertools.product(params, ODD_VALUES)]
    cases += [{"kv_transfer_params": {"kvtier": fields}} for fields in mutations({"session": "s", "lifetime": 5})]
    cases += [{"vllm_xargs": {"kv_transfer_params": value}} for value in ODD_VALUES]
    cases += [{"cache_control": value} for value in mutations(HOUR["cache_control"])]
    cases += [{"prompt_cache_options": value} for value in mutations({"ttl": "30m", "mode": "explicit"})]
    for case in cases:
        send("/v1/chat/completions", messages=[{"role": "user", "content": "x" * 130}], max_tokens=1, **case)

    assert call(server, "chat", new_text(), False) == (TOKENS, 0, GRANTED)

    # The client's first line break follows its "x", so a message that ends there has not been escaped.
    assert not [line for line in server.log().splitlines() if "kvtier: " in line and line.endswith((" x", "'x"))]
