"""Tests the cached tokens of `vllm serve` with the official OpenAI and Anthropic SDKs. All cases share one server."""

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
from conftest import eventually, local_client
from engine_vllm_child import transfer_config
from engine_vllm_serve import Server
from engine_vllm_stepped import start_session_node
from hostile_fields import ODD_VALUES, mutations, transfer_params
from launcher import Node, Nodes
from test_session_tracker import block_priorities, find_session

TOKENS = 300
CACHED = 256  # two blocks
HOUR = {"cache_control": {"type": "ephemeral", "ttl": "1h"}}
TEMPLATE = "{% for message in messages %}{{ message.content }}{% endfor %}"

streamed_or_not = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])


@pytest.fixture(scope="module")
def shared_node() -> Iterator[Node]:
    with contextlib.closing(Nodes()) as nodes:
        yield start_session_node(nodes)


@pytest.fixture(scope="module")
def server(shared_node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    from model import save_random_model

    directory = tmp_path_factory.mktemp("serve")
    save_random_model(directory / "model")
    flags = ["--enforce-eager", "--max-model-len=1024", "--served-model-name=m", "--enable-scale-out"]
    flags += ["--middleware", "kvtier.vllm.middleware.PromptCaching"]
    flags += ["--chat-template", TEMPLATE]
    config = transfer_config(shared_node.socket, trust_requests=True, spot_check="off")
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
    messages = [{"role": "user", "content": text}]
    if api == "messages":
        with anthropic.Anthropic(base_url=server.url, api_key="none", max_retries=0) as client:
            if stream:
                with client.messages.stream(model="m", messages=messages, max_tokens=new, **fields) as events:
                    used = events.get_final_message().usage
            else:
                used = client.messages.create(model="m", messages=messages, max_tokens=new, **fields).usage
        read, written = used.cache_read_input_tokens, used.cache_creation_input_tokens
        return used.input_tokens + read + written, read, written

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
    return total, details.cached_tokens, details.cache_write_tokens


@streamed_or_not
@pytest.mark.parametrize("api", ["chat", "completions", "responses", "messages"])
def test_miss_then_hit(server: Server, api: str, stream: bool) -> None:
    text = new_text()
    assert call(server, api, text, stream) == (TOKENS, 0, 0)
    server.reset_prefix_cache()
    assert call(server, api, text, stream) == (TOKENS, CACHED, 0)  # from kvtier
    assert call(server, api, text + "y" * 128, stream, new=4) == (TOKENS + 128, CACHED, 0)  # from vLLM's own cache


def test_background_response_has_its_count(server: Server) -> None:
    text = new_text()
    call(server, "responses", text, False)
    server.reset_prefix_cache()
    with openai.OpenAI(base_url=server.url + "/v1", api_key="none", max_retries=0) as client:
        queued = client.responses.create(model="m", input=text, max_output_tokens=1, background=True)
        eventually("the response", lambda: client.responses.retrieve(queued.id).usage, 300)
        used = client.responses.retrieve(queued.id).usage
    assert used.input_tokens_details.cached_tokens == CACHED


@streamed_or_not
def test_batches_samples_and_stop_strings(server: Server, stream: bool) -> None:
    text = new_text()
    assert call(server, "chat", text, stream, n=3) == (TOKENS, 0, 0)
    assert call(server, "chat", text, stream, n=3) == (TOKENS, CACHED, 0)
    assert call(server, "completions", [new_text(), text, new_text()], stream) == (3 * TOKENS, CACHED, 0)

    # At a stop string, the API server ends the samples before the engine core does.
    only_a = {"allowed_token_ids": server.request("/tokenize", {"prompt": "a"})["tokens"]}
    assert call(server, "chat", new_text(), stream, new=500, n=2, stop="a", extra_body=only_a) == (TOKENS, 0, 0)


def test_beam_search_counts_its_prompt_once(server: Server) -> None:
    text, fields = new_text(), {"new": 3, "n": 2, "extra_body": {"use_beam_search": True}}
    assert call(server, "completions", text, False, **fields) == (TOKENS, 0, 0)


@pytest.mark.parametrize("api", ["chat", "completions", "responses", "messages"])
def test_fields_for_lifetimes_change_nothing(server: Server, shared_node: Node, api: str) -> None:
    text, session = new_text(), f"lifetime-{api}"
    fields = HOUR | {"kv_transfer_params": {"kvtier": {"session": session, "priority": 77, "lifetime": 300}}}
    retained = sum(priority == 77 for priority in block_priorities(shared_node).values())
    assert call(server, api, text, False, extra_body=fields) == (TOKENS, 0, 0)

    def has_priority() -> bool:
        return sum(priority == 77 for priority in block_priorities(shared_node).values()) == retained + 2

    eventually("the priority of both blocks", has_priority)
    with local_client(shared_node) as client:
        eventually("both blocks in the session", lambda: getattr(find_session(client, session), "blocks", 0) == 2)
    server.reset_prefix_cache()
    assert call(server, api, text, False, extra_body=fields) == (TOKENS, CACHED, 0)


def test_usage_cannot_be_forged(server: Server) -> None:
    params = {"do_remote_prefill": True, "remote_prefill_cached_tokens": 256}
    forged = {"kv_transfer_params": params, "vllm_xargs": {"kvtier_usage": "x"}}
    assert call(server, "chat", new_text(), False, extra_body=forged) == (TOKENS, 0, 0)
    assert call(server, "chat", new_text(), False, n=2, extra_body=forged) == (TOKENS, 0, 0)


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

    server.request("/inference/v1/generate", generate_body("ticket"))
    for ticket in ODD_VALUES:
        send("/inference/v1/generate", **generate_body(ticket))

    params = transfer_params("")
    cases = [{"kv_transfer_params": params | {name: value}} for name, value in itertools.product(params, ODD_VALUES)]
    cases += [{"kv_transfer_params": {"kvtier": fields}} for fields in mutations({"session": "s", "lifetime": 5})]
    cases += [{"vllm_xargs": {"kv_transfer_params": value}} for value in ODD_VALUES]
    for case in cases:
        send("/v1/chat/completions", messages=[{"role": "user", "content": "x" * 130}], max_tokens=1, **case)

    assert call(server, "chat", new_text(), False) == (TOKENS, 0, 0)

    # The client's first line break follows its "x", so a message that ends there has not been escaped.
    assert not [line for line in server.log().splitlines() if "kvtier: " in line and line.endswith((" x", "'x"))]
