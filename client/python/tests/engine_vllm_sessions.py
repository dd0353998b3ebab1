"""Tests sessions with a real vLLM engine and two nodes.

This file needs its own process, because vLLM has one worker connector per process.
"""

from __future__ import annotations

import logging
import subprocess
import threading
from collections.abc import Iterator
from typing import Any

import engine_models as models
import pytest
from conftest import BINARY, Node, Nodes, eventually, local_client
from engine_vllm import NEW, checkpoint, clear_vllm_cache, connector_scheduler, drive, oracle, prompt, vllm_hashes
from engine_vllm_child import BLOCK, child, engine, generate, sampling
from test_session_tracker import info, move, pair, priorities

import kvtier


@pytest.fixture(scope="module")
def model() -> Any:
    return models.make("gqa")


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory, model: Any) -> str:
    return checkpoint(tmp_path_factory.mktemp("gqa"), model)


@pytest.fixture(scope="module")
def both() -> Iterator[tuple[Node, Node]]:
    created = Nodes()
    yield pair(created)
    created.close()


@pytest.fixture(scope="module")
def clustered(both: tuple[Node, Node], weights: str) -> Iterator[Any]:
    """An engine on the first node of a two-node cluster."""
    created = engine(weights, both[0].socket, num_gpu_blocks_override=40, max_model_len=1088)
    yield created
    created.llm_engine.engine_core.shutdown()


def length(clustered: Any, session: str, blocks: int) -> kvtier.SessionInfo:
    client = connector_scheduler(clustered).link.client
    eventually("appends", lambda: getattr(info(client, session), "blocks", None) == blocks)
    return kvtier.session_info(client, session)


def test_two_turns(clustered: Any, both: tuple[Node, Node], model: Any) -> None:
    ids = prompt(100, seed=8500)
    params = {"session": "chat", "priority": 70, "ttl": 3600}
    ((answer, _),) = generate(clustered, [ids], new=64, params=params)
    drive(clustered)
    assert length(clustered, "chat", 5).tokens == 160

    hashes = [name.hex() for name in vllm_hashes(clustered, (ids + answer)[:160])]
    assert {priorities(both[0]).get(name) for name in hashes} == {70}
    clear_vllm_cache(clustered)
    turn = ids + answer + prompt(40, seed=8501)
    assert generate(clustered, [turn], params=params) == [(oracle(model, turn), 160)]

    drive(clustered)
    length(clustered, "chat", (len(turn) + NEW - 1) // BLOCK)
    assert not connector_scheduler(clustered)._saves
    eventually("the tracker to drop the session", lambda: not connector_scheduler(clustered)._sessions._live)


def test_regenerated_response(clustered: Any) -> None:
    ids = prompt(64, seed=8600)
    params = {"session": "again"}
    generate(clustered, [ids + prompt(64, seed=8601)], params=params)
    drive(clustered)
    length(clustered, "again", 4)
    eventually("the tracker to drop the session", lambda: not connector_scheduler(clustered)._sessions._live)
    other = ids + prompt(33, seed=8602)
    generate(clustered, [other], params=params)
    drive(clustered)
    length(clustered, "again", 3)
    kvtier.append_session(connector_scheduler(clustered).link.client, "again", 0, vllm_hashes(clustered, other))


def test_migration_during_decode(clustered: Any, both: tuple[Node, Node], model: Any) -> None:
    """Decoding continues through FROZEN and MOVED, and the new owner receives all blocks."""
    ids = prompt(100, seed=8700)
    steps = 0
    moved = []
    clustered.llm_engine.add_request("moving", {"prompt_token_ids": ids}, sampling(200, {"session": "moving"}))
    tokens: list[int] = []
    while clustered.llm_engine.has_unfinished_requests():
        steps += 1
        if steps == 40:
            mover = threading.Thread(
                target=lambda: moved.append(move(connector_scheduler(clustered).link.client, "moving", "second"))
            )
            mover.start()
        for out in clustered.llm_engine.step():
            tokens = list(out.outputs[0].token_ids)

    drive(clustered)
    mover.join(30)
    assert moved, "the session must have migrated"
    assert tokens == oracle(model, ids, 200)
    assert length(clustered, "moving", 299 // BLOCK).owner_name == "second"


def migrate(node: Node, session: str, to: str) -> None:
    """Migrate a session with the CLI."""
    args = [str(BINARY), "migrate", session, "--to", to, "--socket", node.socket]

    def moved() -> bool:  # a node takes a moment to appear in the directory
        done = subprocess.run(args, capture_output=True, text=True, timeout=120)
        assert not done.returncode or "not found" in done.stderr.lower(), done.stderr
        return not done.returncode

    eventually("the migration", moved)


def test_session_continues_on_another_node(clustered: Any, both: tuple[Node, Node], model: Any, weights: str) -> None:
    """After `kvtier migrate`, the second turn recomputes nothing of the first."""
    ids = prompt(100, seed=8750)
    params = {"session": "abroad"}
    ((answer, _),) = generate(clustered, [ids], new=64, params=params)
    drive(clustered)
    length(clustered, "abroad", 5)
    migrate(both[0], "abroad", "second")
    assert length(clustered, "abroad", 5).owner_name == "second"

    turn = ids + answer + prompt(40, seed=8752)
    with local_client(both[1], staging_bytes=1 << 20) as there:
        tiers = there.lookup(
            there.register(connector_scheduler(clustered).link.layout), vllm_hashes(clustered, turn)
        ).tiers[:5]

    assert set(tiers) <= {kvtier.Tier.RAM, kvtier.Tier.NVME}, "its pages have moved"
    first, _ = child(weights, both[1].socket, [turn], params=params)
    assert first == [[oracle(model, turn), 160]]


def test_engines_at_two_nodes_share_a_prefix(clustered: Any, both: tuple[Node, Node], model: Any, weights: str) -> None:
    """Without a session, the second node fetches the prefix from the first on demand."""
    shared = prompt(130, seed=8751)
    generate(clustered, [shared])
    drive(clustered)
    hashes = vllm_hashes(clustered, shared)
    with local_client(both[1], staging_bytes=1 << 20) as there:
        ns = there.register(connector_scheduler(clustered).link.layout)
        eventually("the directory to list the blocks", lambda: there.lookup(ns, hashes).usable_blocks == len(hashes))
        assert set(there.lookup(ns, hashes).tiers) == {kvtier.Tier.REMOTE}

    turn = shared + prompt(30, seed=8753)
    first, _ = child(weights, both[1].socket, [turn])
    assert first == [[oracle(model, turn), 128]]


def test_invalid_session_params_are_logged_and_ignored(
    clustered: Any, model: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("vllm"), "handlers", [caplog.handler])
    monkeypatch.setattr("kvtier.vllm.logs._REPEAT_INTERVAL", 3600)
    caplog.set_level(logging.WARNING, "vllm")
    ids = prompt(70, seed=8800)
    for _ in range(2):
        assert generate(clustered, [ids], params={"sesion": "chat"})[0][0] == oracle(model, ids)
    assert len([line for line in caplog.messages if "opening a session failed" in line]) == 1


def test_two_ranks(both: tuple[Node, Node], model: Any, weights: str) -> None:
    """Tokens match cold and warm, and blocks are appended once both ranks have saved them."""
    ids = prompt(100, seed=8900)
    cold, warm = child(weights, both[0].socket, [ids], tensor_parallel_size=2, params={"session": "ranks"})
    assert (cold, warm) == ([[oracle(model, ids), 0]], [[oracle(model, ids), 96]])
    with local_client(both[0]) as client:
        eventually("appends", lambda: getattr(info(client, "ranks"), "blocks", None) == 3)
