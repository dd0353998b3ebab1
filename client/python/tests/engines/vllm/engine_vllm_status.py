"""Compares what `kvtier status` says of hits and misses with what vLLM's real scheduler has computed."""

from __future__ import annotations

import functools
import itertools
import json
import re
import subprocess
from pathlib import Path

import pytest
from conftest import chain, eventually, local_client
from engine_vllm_child import BLOCK
from engine_vllm_stepped import STEP_SECONDS, Rig, SteppedEngine, rig, start_session_node, text
from engine_vllm_windows import LONG, deliver_reports
from launcher import BINARY, Node, Nodes
from test_session import CLUSTER

__all__ = ["rig"]

MODELS = ["dense", "gemma", "page sizes", "qwen"]
TOOLS = text(8 * BLOCK, "tools")
AGENTS = 4
RAM_MIB = 16
_chains = itertools.count(1)


def answers(node: Node, engine: SteppedEngine) -> str:
    """Return the lines of the node's status that describe its traffic."""
    deliver_reports(engine)
    rows = ("served", "handovers", "prefill", "warning")
    return "\n".join(line for line in node.status().splitlines() if line.startswith(rows))


def number_before(words: str, said: str) -> int:
    found = re.search(rf"(\d+) {words}", said)
    return int(found[1]) if found else 0


def hit(engine: SteppedEngine, prompt: list[int]) -> int:
    """Run a request that finds nothing in vLLM's own cache, and return the tokens that the engine did not compute.

    The node hears of the lookup before the saves. It would otherwise take a repetition within seconds for one prompt.
    """
    engine.wipe()
    request = engine.send(prompt)
    engine.step_until(lambda: request.num_computed_tokens or request.is_finished())
    deliver_reports(engine)
    return engine.hits(request)[0] or 0


def replace_contents(node: Node, engine: SteppedEngine) -> None:
    """Write twice the node's RAM in attention pages. It remembers the evictions that far back."""
    layout = engine.connector_scheduler.link.layout
    index, attention = next((i, part) for i, part in enumerate(layout.parts) if not part.last_blocks)
    with local_client(node, staging_bytes=1 << 20) as client:
        ns = client.register(layout)
        for _ in range(2 * (RAM_MIB << 20) // max(attention.page_bytes, 4096) // 64):
            client.write(ns, chain(next(_chains), 64), lambda *_: None, parts=1 << index)


def take_turns(engine: SteppedEngine, turns: int, *, changes_prefix: bool) -> int:
    """Let agents with the same tools grow their histories. Returns the tokens that the engine did not compute."""
    hits = 0
    for turn in range(1, turns + 1):
        for agent in range(AGENTS):
            clock = text(4, f"clock {agent} {turn if changes_prefix else 0}")
            history = [token for past in range(turn) for token in text(2 * BLOCK, f"turn {agent} {past}")]
            hits += hit(engine, TOOLS + clock + history)
    return hits


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("changes_prefix", [False, True], ids=["stable", "changing"])
def test_status_says_where_prompts_stop_matching(rig: Rig, nodes: Nodes, model: str, changes_prefix: bool) -> None:
    node = nodes(ram="256MiB")
    engine = rig.start(node, model, **LONG)
    hits = take_turns(engine, 6, changes_prefix=changes_prefix)

    said = answers(node, engine)
    assert number_before("from ram", said) == hits > 0
    assert not re.search("unavoidable|evicted|not delivered|warning", said), said
    assert ("stop matching" in said) == changes_prefix, said
    if changes_prefix:
        assert f"of the last {6 * AGENTS} prompts stop matching a stored prefix near token {len(TOOLS)};" in said


@pytest.mark.parametrize("changing_agents", [0, 1, 3])
def test_status_finds_a_minority_that_causes_most_prefill(rig: Rig, nodes: Nodes, changing_agents: int) -> None:
    node = nodes(ram="256MiB")
    engine = rig.start(node, **LONG | {"max_num_batched_tokens": 2048})
    for turn, agent in itertools.product(range(24), range(10)):
        clock = [agent, turn if agent < changing_agents else 0]
        hit(engine, TOOLS + clock + text(256 + BLOCK * turn, agent))

    positions = re.findall(r"stop matching a stored prefix near token (\d+)", answers(node, engine))
    assert positions == ([str(len(TOOLS))] if changing_agents else [])


@pytest.mark.parametrize("model", ["gemma", "qwen"])
def test_fork_without_a_window_or_state_is_no_eviction(rig: Rig, nodes: Nodes, model: str) -> None:
    node = nodes(ram="256MiB")
    engine = rig.start(node, model, **LONG)
    document = text(1000)
    hit(engine, document)
    assert hit(engine, document[:400] + text(50, "fork")) == 0
    assert "evicted" not in answers(node, engine)


@pytest.mark.parametrize("model", ["dense", "qwen"])
def test_evictions_are_not_blamed_on_the_client(rig: Rig, nodes: Nodes, model: str) -> None:
    node = nodes(ram=f"{RAM_MIB}MiB")
    engine = rig.start(node, model, **LONG)
    prompts = [text(10 * BLOCK + 1, f"document {i}") for i in range(10)]
    for prompt in prompts:
        hit(engine, prompt)

    recomputed = 0
    for _ in range(2):
        replace_contents(node, engine)
        recomputed += sum(10 * BLOCK - hit(engine, prompt) for prompt in prompts)

    said = answers(node, engine)
    assert 0 < number_before("evicted by this node", said) <= recomputed, said
    assert "stop matching" not in said, said


def test_savings_of_a_batch_are_only_tokens(rig: Rig, nodes: Nodes) -> None:
    node = nodes()
    engine = rig.start(node, **LONG)
    hit(engine, text(1000, "long"))
    rate = engine.metric("prefill_tokens_per_second")
    assert rate == pytest.approx(LONG["max_num_batched_tokens"] / STEP_SECONDS, rel=0.25)

    for cached in (0, 384):
        engine.wipe()
        assert engine.hits(*(engine.send(text(385, i)) for i in range(6))) == [cached] * 6
    assert answers(node, engine).splitlines()[0].endswith(f"requested tokens: {6 * 384} from ram")


@pytest.mark.parametrize("model", ["dense", "page sizes"])
def test_prefetched_hit_counts_for_its_source(rig: Rig, nodes: Nodes, model: str) -> None:
    first = start_session_node(nodes, name="first")
    second = nodes(name="second", join=first.peers, **CLUSTER)
    writer, reader = rig.start(first, model, **LONG), rig.start(second, model, **LONG)
    request = writer.send(text(330))
    writer.drain()
    link = reader.connector_scheduler.link
    lookup = functools.partial(link.client.lookup, link.namespace(), request.block_hashes, counted=False)
    eventually("the claims", lambda: lookup().usable_tokens >= 256)

    tokens = hit(reader, text(330))
    assert tokens >= 256
    assert f"requested tokens: {tokens} from peers" in answers(second, reader)


def hand_over(prefill: SteppedEngine, decode: SteppedEngine, prompt: list[int]) -> tuple[int, int]:
    """Serve a prompt with two engines whose own caches are empty. Returns the tokens that each did not compute."""
    prefill.wipe()
    decode.wipe()
    request = prefill.send(prompt, params={"do_remote_decode": True})
    (cached,) = prefill.hits(request)
    deliver_reports(prefill)
    (received,) = decode.hits(decode.send(prompt, params=prefill.params[request.request_id]))
    deliver_reports(decode)
    return cached or 0, received or 0


@pytest.mark.parametrize("model", [*MODELS, "indexer", "dflash"])
@pytest.mark.parametrize("roles", [("kv_producer", "kv_consumer"), ("kv_both", "kv_both")], ids="-".join)
def test_handover_is_a_transfer(rig: Rig, nodes: Nodes, tmp_path: Path, model: str, roles: tuple[str, str]) -> None:
    node = nodes(ram="256MiB")
    prefill, decode = (rig.start(node, model, settings={"role": role}, **LONG) for role in roles)
    trace = tmp_path / "trace"
    command = [BINARY, "trace", "record", trace, "--socket", node.socket, "--max-requests=3"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as recorder:
        try:
            assert recorder.stderr.readline().startswith("recording")
            served = [hand_over(prefill, decode, text(tokens + 1, tokens)) for tokens in (256, 512, 256)]
            assert recorder.wait(60) == 0
        finally:
            recorder.kill()

    # Only the prefill engine's repetition has saved anything.
    assert served == [(0, 256), (0, 512), (256, 256)]
    first, second, third = (json.loads(line)["hash_ids"][0] for line in trace.read_text().splitlines())
    assert first == third != second
    said = answers(node, decode)
    assert (number_before("from ram", said), number_before("tokens transferred", said)) == (256, 1024), said
    assert (decode.metric("hit_tokens"), decode.metric("transferred_tokens")) == (0, 1024)

    # The role does not make a load a transfer.
    assert hit(decode, text(257, 256)) == decode.metric("hit_tokens") == 256


def test_spot_checked_block_of_a_handover_is_no_hit(rig: Rig, nodes: Nodes) -> None:
    node = nodes()
    prefill, decode = rig.start(node), rig.start(node, settings={"spot_check": "report"})
    assert hand_over(prefill, decode, text(257)) == (0, 256 - BLOCK)
    assert decode.metric("spot_checks") > 0
    assert " 0 of 256 requested tokens" in answers(node, decode)


def test_load_in_place_of_another_connectors_transfer_is_no_hit(rig: Rig, nodes: Nodes) -> None:
    engine = rig.start(nodes())
    engine.store(text(257))
    assert engine.hits(engine.send(text(257), params={"do_remote_prefill": True, "remote_engine_id": "p"})) == [256]
    assert (engine.metric("hit_tokens"), engine.metric("transferred_tokens")) == (0, 256)


@pytest.mark.parametrize("model", ["gemma", "qwen"])
def test_forks_are_not_blamed_on_a_rank(rig: Rig, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, model: str) -> None:
    # Only a lookup that reaches the node, as when a peer may have a block, misses with the reason part_missing.
    monkeypatch.setattr("kvtier.Client.peek", lambda *_, **__: None)
    node = nodes(ram="256MiB")
    engine = rig.start(node, model, **LONG)
    for i in range(10):
        document = text(1000, i)
        assert hit(engine, document) == hit(engine, document[:400] + text(50, "fork")) == 0
    assert "warning" not in answers(node, engine)


@pytest.mark.parametrize("distinct_prompts", [4, 40])
def test_storing_nothing_is_a_fault_only_if_prompts_repeat(rig: Rig, nodes: Nodes, distinct_prompts: int) -> None:
    node = nodes()
    engine = rig.start(node, settings={"role": "kv_consumer"})
    for i in range(40):
        hit(engine, text(100, i % distinct_prompts))
    assert ("stored nothing" in answers(node, engine)) == (distinct_prompts < 40)
