"""Tests where models with windows or recurrent states can resume, under vLLM's real scheduler and on full nodes."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import pytest
from conftest import chain, eventually, local_client
from engine_vllm_child import BLOCK
from engine_vllm_stepped import Rig, SteppedEngine, rig, text
from launcher import Node, Nodes
from test_session import CLUSTER
from test_session_tracker import find_session, migrate_session
from vllm.v1.request import Request

import kvtier
from kvtier.vllm import saves, windows

__all__ = ["rig"]

RAM_MIB = 32
LONG = {"max_model_len": 2048, "num_gpu_blocks_override": 600, "max_num_batched_tokens": 128}
TRUSTING = {"trust_requests": True}
WINDOWED = ["window", "gemma", "chunked", "page sizes", "small window pages"]
_chains = itertools.count(1)


def write_other_prompts(node: Node, engine: SteppedEngine, mib: int, blocks: int) -> None:
    """Write prompts of the engine's model with all of their windows and states."""
    layout = engine.connector_scheduler.link.layout
    prompt_bytes = sum(part.page_bytes * blocks // part.blocks_per_page for part in layout.parts)
    with local_client(node, staging_bytes=1 << 20) as client:
        ns = client.register(layout)
        for _ in range((mib << 20) // prompt_bytes):
            client.write(ns, chain(next(_chains), blocks), lambda *_: None)


def start_on_full_node(rig: Rig, node: Node, model: str, **options: Any) -> SteppedEngine:
    engine = rig.start(node, model, **LONG | options)
    layout = engine.connector_scheduler.link.layout
    index, attention = next((i, part) for i, part in enumerate(layout.parts) if not part.last_blocks)
    with local_client(node, staging_bytes=1 << 20) as client:
        ns = client.register(layout)
        for _ in range((RAM_MIB << 20) // attention.page_bytes // 64):
            client.write(ns, chain(next(_chains), 64 * attention.blocks_per_page), lambda *_: None, parts=1 << index)
    return engine


def evict_spare_pages(node: Node, engine: SteppedEngine) -> None:
    """Write more spare pages than a full node keeps, but too little to displace the latest prompts."""
    write_other_prompts(node, engine, mib=4, blocks=64)


@pytest.fixture
def node(nodes: Nodes) -> Node:
    return nodes(ram=f"{RAM_MIB}MiB")


def serve(engine: SteppedEngine, prompt: Sequence[int], new: int = 1, **options: Any) -> Request:
    """Run a request that finds nothing in vLLM's own cache."""
    engine.wipe()
    request = engine.send(prompt, new, **options)
    engine.drain()
    return request


def hit(engine: SteppedEngine, prompt: Sequence[int], **options: Any) -> int | None:
    return engine.hits(serve(engine, prompt, **options))[0]


def deliver_reports(engine: SteppedEngine) -> None:
    """Let the node hear of the scheduler's lookups, as it would long before a real conversation's next turn.

    They go out in batches. One that arrives after the workers have loaded later turns makes the node keep its
    prompt's last pages again.
    """
    engine.connector_scheduler.link.client._connection().reports.await_touches(timeout=60)


def stored(engine: SteppedEngine, request: Request, part: int = 1) -> list[int]:
    """Return the indexes of a request's blocks that have a page of one part, by default a window or a state."""
    link = engine.connector_scheduler.link

    def has_page(block: int) -> bool:  # within a longer prefix, a block needs no window page
        options = {"first_block": block, "mode": kvtier.Mode.SET, "counted": False, "ask_node": True}
        return any(link.client.lookup(link.namespace(), request.block_hashes[: block + 1], 1 << part, **options).tiers)

    return list(filter(has_page, range(len(request.block_hashes))))


# What is saved. The window of the model "window" has three blocks, and one more is saved for spot checks.


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(
    ("prompt", "new", "settings", "blocks"),
    [
        (330, 1, {}, range(6, 10)),
        (320, 1, {}, range(5, 10)),  # its repetition hits one block less than its next turn
        (330, 40, {}, range(6, 11)),
        (330, 320, {}, [*range(6, 10), *range(16, 20)]),
        (330, 70, {"save_replies": False}, range(6, 10)),
    ],
)
def test_windows_are_saved_at_the_ends_of_prompt_and_reply(
    rig: Rig, node: Node, overlap: bool, prompt: int, new: int, settings: dict[str, Any], blocks: Sequence[int]
) -> None:
    engine = rig.start(node, "window", overlap=overlap, settings=settings, **LONG)
    request = serve(engine, text(prompt), new)
    assert stored(engine, request) == list(blocks)
    assert stored(engine, request, part=0) == list(range(blocks[-1] + 1))


@pytest.mark.parametrize("model", ["dense", "only windows"])
def test_other_models_save_every_page(rig: Rig, node: Node, model: str) -> None:
    engine = rig.start(node, model, settings=TRUSTING, **LONG)
    write_other_prompts(node, engine, RAM_MIB, blocks=64)
    request = serve(engine, text(330), new=200, params={"kvtier": {"priority": 1}})
    assert stored(engine, request, part=0) == list(range(16))
    assert hit(engine, text(170) + text(50, "fork")) == 160


def test_flush_of_a_long_reply_has_no_window(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saves, "MAX_WINDOWED_LAG_TOKENS", 320)
    engine = rig.start(node, "window", settings=TRUSTING, **LONG)
    request = engine.send(text(40), 390, params={"kvtier": {"priority": 50}})
    engine.step_until(lambda: request.num_tokens > 380)
    assert stored(engine, request, part=0) == [0]
    engine.step_until(lambda: request.num_tokens > 390)
    assert (stored(engine, request, part=0), stored(engine, request)) == (list(range(12)), [0])

    # Most of the last window belongs to blocks of that flush.
    engine.drain()
    assert stored(engine, request) == [0, *range(9, 13)]
    assert hit(engine, request.all_token_ids) == 13 * BLOCK


@pytest.mark.parametrize("prompt", [40, 1000], ids=["in the reply", "in the prompt"])
def test_aborted_request_leaves_its_window(rig: Rig, node: Node, prompt: int) -> None:
    engine = rig.start(node, "window", overlap=False, **LONG)
    request = engine.send(text(prompt), 500)
    engine.step_until(lambda: request.num_computed_tokens >= 256)
    engine.core.abort_requests([request.request_id])
    assert hit(engine, request.all_token_ids) == 256


def test_last_window_does_not_prevent_a_reset(rig: Rig, node: Node) -> None:
    engine = rig.start(node, "window", overlap=False, **LONG)
    request = engine.send(text(40), 200)
    engine.step_until(lambda: request.num_tokens > 200)
    assert engine.core.reset_prefix_cache(reset_running_requests=True)
    engine.drain()
    assert hit(engine, request.all_token_ids) == 224


def test_hit_in_vllm_restores_the_window_at_its_branch_point(rig: Rig, node: Node) -> None:
    engine = rig.start(node, "window", **LONG)
    serve(engine, text(270), params={"kvtier": {"store": False}})
    assert engine.hits(engine.send(text(270) + text(300, 1))) == [256]
    assert hit(engine, text(270) + text(300, 2)) == 256


def test_concurrent_prompts_reveal_their_branch_point(rig: Rig, node: Node) -> None:
    engine = rig.start(node, "window", **LONG | {"max_num_batched_tokens": 2048})
    for question in range(2):
        engine.send(text(270) + text(300, question + 1))
    assert hit(engine, text(270) + text(300, 3)) == 256


# What still hits on a full node.


@pytest.mark.parametrize(("model", "drafts"), [*((model, 0) for model in WINDOWED), ("window", 3), ("qwen", 0)])
def test_next_turn_hits_with_or_without_the_reply(rig: Rig, node: Node, model: str, drafts: int) -> None:
    engine = start_on_full_node(rig, node, model, drafts=drafts)
    dropped, returned = (serve(engine, text(390, seed), new=130) for seed in range(2))
    evict_spare_pages(node, engine)
    assert hit(engine, dropped.prompt_token_ids + text(50, "turn")) == 384
    assert hit(engine, [*returned.all_token_ids, *text(50, "turn")]) == 512


@pytest.mark.parametrize("model", [*WINDOWED, "qwen", "window and state"])
def test_only_the_first_fork_is_recomputed(rig: Rig, node: Node, model: str) -> None:
    engine = start_on_full_node(rig, node, model)
    prompts = [text(270) + text(520, question + 1) for question in range(3)]
    assert [hit(engine, prompt) for prompt in prompts[:2]] == [0, 0]
    serve(engine, prompts[1] + text(200, "turn"))  # passes the branch point
    evict_spare_pages(node, engine)
    assert hit(engine, prompts[2]) == 256


@pytest.mark.parametrize(("document", "expected"), [(8200, 7264), (8000, 0)])
def test_next_question_on_a_long_document_hits(rig: Rig, node: Node, document: int, expected: int) -> None:
    size = {"max_model_len": 9000, "max_num_batched_tokens": 2048, "hf_overrides": {"max_position_embeddings": 9000}}
    engine = start_on_full_node(rig, node, "window", **size)
    serve(engine, text(document) + text(100, 1))
    evict_spare_pages(node, engine)
    assert hit(engine, text(document) + text(100, 2)) == expected
    assert not expected or document - expected <= windows.QUESTION_TOKENS


@pytest.mark.parametrize("model", WINDOWED)
def test_hits_at_both_ends_are_spot_checked(rig: Rig, node: Node, model: str) -> None:
    engine = start_on_full_node(rig, node, model, settings={"spot_check": "enforce"})
    requests = [serve(engine, text(390, 1))]
    deliver_reports(engine)  # the first lookup tells the node that a window of one page is no recurrent state
    requests.append(serve(engine, text(130, 2), new=260))
    evict_spare_pages(node, engine)
    for request in requests:
        serve(engine, request.all_token_ids)
    assert (engine.metric("spot_checks"), engine.metric("spot_check_mismatches")) == (2, 0)


PROMISES = {
    "none": {},
    "priority": {"params": {"kvtier": {"priority": 50}}},
    "handover": {"params": {"do_remote_decode": True}},
}


@pytest.mark.parametrize("own_cache", [False, True], ids=["loads", "hits in vLLM"])
@pytest.mark.parametrize("model", ["window", "page sizes", "qwen"])
def test_later_turns_supersede_a_prompt_without_a_promise(rig: Rig, node: Node, model: str, own_cache: bool) -> None:
    engine = start_on_full_node(rig, node, model, settings=TRUSTING)
    for name, options in PROMISES.items():
        serve(engine, text(270, name), **options)
        for length in (660, 1040):
            deliver_reports(engine)
            if not own_cache:
                engine.wipe()
            engine.hits(engine.send(text(length, name)))

    # The node hears of hits in vLLM's cache in the background, and in order.
    last = serve(engine, text(270, "last"))
    for length in (660, 1040):
        engine.hits(engine.send(text(length, "last")))

    def is_superseded() -> bool:
        evict_spare_pages(node, engine)
        return 7 not in stored(engine, last)

    eventually("the eviction of a superseded prompt's last pages", is_superseded)
    hits = {name: hit(engine, text(270, name)) for name in PROMISES}
    assert hits == {"none": 0, "priority": 256, "handover": 256}
    assert hit(engine, text(1040, "none")) == 1024


@pytest.mark.parametrize("model", ["window", "gemma", "chunked"])
def test_preempted_request_resumes_where_it_was(rig: Rig, node: Node, model: str) -> None:
    engine = start_on_full_node(rig, node, model, overlap=False)
    engine.send(text(40, 1), 300)
    victim = engine.send(text(40, 2), 300)
    engine.step_until(lambda: victim.num_tokens > 200)
    with engine.no_free_blocks():
        engine.step_until(lambda: victim.num_preemptions)
        tokens = list(victim.all_token_ids)
    engine.drain()
    assert hit(engine, tokens) == (len(tokens) - 1) // BLOCK * BLOCK


@pytest.mark.parametrize(("model", "expected"), [("window", 704), ("page sizes", 640), ("qwen", 128)])
def test_session_resumes_inside_its_reply(rig: Rig, nodes: Nodes, model: str, expected: int) -> None:
    """A recurrent model has no state inside a reply, so it resumes at the end of the prompt."""
    flags = CLUSTER | {"ram": f"{RAM_MIB}MiB", "nvme": "0"}
    there = nodes(name="there", bootstrap="true", election_timeout="100ms", **flags)
    here = nodes(name="here", join=there.peers, **flags)
    source, target = (start_on_full_node(rig, node, model, settings=TRUSTING) for node in (here, there))
    client = source.connector_scheduler.link.client

    request = source.send(text(130), 1000, params={"kvtier": {"session": "chat"}})
    source.step_until(lambda: request.num_tokens > 750)  # after two flushes
    eventually("the append", lambda: getattr(find_session(client, "chat"), "blocks", 0) == 22)
    evict_spare_pages(here, source)
    migrate_session(client, "chat", "there")
    here.kill()

    evict_spare_pages(there, target)
    assert hit(target, request.all_token_ids) == expected
