"""Tests in-place attention with SmolLM2-135M-Instruct behind vLLM's OpenAI server.

All tests share one server. The reference is that server's answer without a cache hit.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import huggingface_hub
import pytest
from conftest import LAYOUT, chain, eventually, lease_count, local_client, write
from engine_vllm_child import BLOCK, transfer_config
from engine_vllm_serve import Server
from launcher import Node, Nodes

import kvtier

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PAGE_BYTES = 30 * 2 * 3 * 64 * 4 * BLOCK  # layers, keys and values, heads, head size, fp32
OWN_BLOCKS = 6  # in vLLM's own KV cache, besides its null block
HIT_TOKENS = 2 * BLOCK
STORY = (
    "{0} kept the lighthouse on a rocky island for forty years. Every evening {0} climbed the stairs, trimmed the "
    "wick and wrote the weather in a green notebook. One winter a storm broke the great lamp, and a ship full of "
    "oranges was coming up the channel in the dark. There was no time to send for help, no spare glass and very "
    "little oil, so the keeper ran down to the kitchen, took every mirror in the house, carried them up and then"
)


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with contextlib.closing(Nodes()) as nodes:
        yield nodes(http_listen="127.0.0.1:0")


@pytest.fixture(scope="module")
def shared_server(node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    weights = huggingface_hub.snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    transfer = transfer_config(node.socket, staging_bytes=16 << 20) | {
        "kv_connector_module_path": "engine_vllm_failing"
    }
    flags = [f"--kv-transfer-config={json.dumps(transfer)}", f"--block-size={BLOCK}", "--enforce-eager"]
    flags += [f"--num-gpu-blocks-override={OWN_BLOCKS + 1}", "--max-model-len=160", "--max-num-batched-tokens=160"]
    flags += ["--max-num-seqs=8"]
    with contextlib.closing(Server(node, weights, tmp_path_factory.mktemp("vllm"), flags)) as server:
        eventually("vLLM to be ready", server.ready, 900)
        yield server


@pytest.fixture
def server(shared_server: Server, node: Node) -> Iterator[Server]:
    """The shared server. On teardown, checks that the test has left no lease behind."""
    yield shared_server
    shared_server.reset_prefix_cache()
    eventually("all leases to end", lambda: lease_count(node) == 0)


def stored_prompt(server: Server, name: str, new: int = 8) -> tuple[list[int], list[int]]:
    """Return a new prompt that is now only in kvtier, and its uncached answer."""
    prompt = server.request("/tokenize", {"prompt": STORY.format(name)})["tokens"][: HIT_TOKENS + 24]
    with server.counting() as counts:
        answer = server.complete(prompt, new)
    assert counts["kvtier_hit_tokens"] == 0
    return prompt, answer


@contextlib.contextmanager
def reading_in_place(server: Server) -> Iterator[dict[str, float]]:
    """Assert that the enclosed requests read at least two pages in place and copy none."""
    with server.counting() as counts:
        yield counts
    assert counts["kvtier_in_place_bytes"] >= 2 * PAGE_BYTES
    assert counts["kvtier_copied_bytes"] == 0


def test_equal_tokens_without_copying(server: Server) -> None:
    prompt, want = stored_prompt(server, "Ada")
    with reading_in_place(server) as counts:
        assert server.complete(prompt, 8) == want
    assert (counts["kvtier_hit_tokens"], counts["kvtier_in_place_bytes"]) == (HIT_TOKENS, 2 * PAGE_BYTES)
    assert counts["kvtier_wait_seconds"] > 0
    assert "kvtier: attention reads" in server.log()


def test_wrong_page_changes_the_tokens(server: Server) -> None:
    """The second page is replaced by the first page of the previous load."""
    prompt, want = stored_prompt(server, "Boris")
    server.complete(stored_prompt(server, "Bella", 1)[0], 1)
    with reading_in_place(server):
        got = server.complete(prompt, 8, request_id="wrong-page")
    assert got != want


def test_failed_load(server: Server) -> None:
    prompt, want = stored_prompt(server, "Clara")
    with server.counting() as counts:
        assert server.complete(prompt, 8, request_id="failed-load") == want

    # The second page is missing, so nothing is mapped and the first page is copied.
    assert (counts["kvtier_failed_loads"], counts["kvtier_hit_tokens"]) == (1, HIT_TOKENS // 2)
    assert (counts["kvtier_in_place_bytes"], counts["kvtier_copied_bytes"]) == (0, PAGE_BYTES)


def test_preemption(server: Server) -> None:
    """Three requests grow from one to three of vLLM's own blocks each, which exceeds its six."""
    prompts = [stored_prompt(server, name, 1)[0] for name in ("Dmitri", "Elena", "Farid")]
    want = [server.complete(prompt, 70, cache_salt=uuid.uuid4().hex) for prompt in prompts]
    with reading_in_place(server) as counts:
        choices = server.request("/v1/completions", server.body(prompts, 70))["choices"]
    assert [choice["token_ids"] for choice in choices] == want
    assert counts["num_preemptions"] > 0


@contextlib.contextmanager
def paused_in_decode(server: Server, node: Node, prompt: list[int], want: list[int]) -> Iterator[None]:
    """Run the block while a request is between two decode steps, then check its tokens."""
    gate = Path(node.directory, "gate")
    with reading_in_place(server), ThreadPoolExecutor(1) as thread:
        answer = thread.submit(server.complete, prompt, len(want), kv_transfer_params={"gate": str(gate)})
        eventually("the request to start decoding", gate.exists, 300)
        try:
            yield
        finally:
            gate.unlink()
        assert answer.result() == want


def test_abort(server: Server) -> None:
    prompt, want = stored_prompt(server, "Greta")
    with reading_in_place(server):
        with server.open("/v1/completions", server.body(prompt, 70, stream=True)) as stream:
            assert stream.readline().startswith(b"data:")
        assert server.complete(prompt, 8) == want


def test_eviction_pressure_during_decode(server: Server, node: Node) -> None:
    with paused_in_decode(server, node, *stored_prompt(server, "Hugo")), local_client(node) as client:
        ns = client.register(dataclasses.replace(LAYOUT, parts=(kvtier.Part("kv", PAGE_BYTES),)))
        hashes = chain(1, 2 * (256 << 20) // PAGE_BYTES)
        write(client, ns, hashes)
        assert kvtier.Tier.NONE in client.lookup(ns, hashes).tiers, "the node must have evicted"


def test_node_killed_during_decode(server: Server, node: Node) -> None:
    with paused_in_decode(server, node, *stored_prompt(server, "Irene")):
        node.kill()
        node.start()
    eventually("the scheduler and the worker to reconnect", lambda: server.log().count("kvtier: attached") == 2)

    prompt, want = stored_prompt(server, "Jonas")
    with reading_in_place(server):
        assert server.complete(prompt, 8) == want
