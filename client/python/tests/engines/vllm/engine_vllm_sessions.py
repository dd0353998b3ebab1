"""Tests sessions with a real vLLM engine and two nodes.

This file needs its own process, because vLLM has one worker connector per process.
"""

from __future__ import annotations

import logging
import subprocess
import threading
import zlib
from collections.abc import Iterator
from typing import Any

import engine_models as models
import msgspec
import pytest
from conftest import eventually, local_client
from engine_vllm import (
    NEW_TOKENS,
    clear_vllm_cache,
    connector_scheduler,
    prompt,
    reference_tokens,
    save_checkpoint,
    step_until_idle,
    vllm_hashes,
)
from engine_vllm_child import BLOCK, generate, run_child_twice, sampling, start_engine, transfer_config
from launcher import BINARY, Node, Nodes
from test_session_tracker import block_priorities, find_session, migrate_session, start_two_nodes
from test_vllm_hints import action, envelope
from vllm.v1.kv_hints import KvHintsEnvelope

import kvtier


@pytest.fixture(scope="module")
def model() -> Any:
    return models.make("gqa")


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory, model: Any) -> str:
    return save_checkpoint(tmp_path_factory.mktemp("gqa"), model)


@pytest.fixture(scope="module")
def cluster_nodes() -> Iterator[tuple[Node, Node]]:
    factory = Nodes()
    yield start_two_nodes(factory)
    factory.close()


@pytest.fixture(scope="module")
def llm(cluster_nodes: tuple[Node, Node], weights: str) -> Iterator[Any]:
    """An engine on the first node of a two-node cluster."""
    socket = cluster_nodes[0].socket
    transfer = transfer_config(socket, trust_requests=True)
    engine = start_engine(weights, socket, kv_transfer_config=transfer, num_gpu_blocks_override=40, max_model_len=1088)
    yield engine
    engine.llm_engine.engine_core.shutdown()


def wait_for_blocks(llm: Any, session: str, blocks: int) -> kvtier.SessionInfo:
    """Wait until the session has the given number of blocks, and return its metadata."""
    client = connector_scheduler(llm).link.client
    eventually("the blocks to be appended", lambda: getattr(find_session(client, session), "blocks", None) == blocks)
    return kvtier.session_info(client, session)


def test_two_turns(llm: Any, cluster_nodes: tuple[Node, Node], model: Any) -> None:
    ids = prompt(100, seed=8500)
    params = {"session": "chat", "priority": 70, "ttl": 3600}
    ((answer, _),) = generate(llm, [ids], new=64, params=params)
    step_until_idle(llm)
    assert wait_for_blocks(llm, "chat", 5).tokens == 160

    hashes = [block_hash.hex() for block_hash in vllm_hashes(llm, (ids + answer)[:160])]
    eventually("the priority", lambda: {block_priorities(cluster_nodes[0]).get(block) for block in hashes} == {70})
    clear_vllm_cache(llm)
    turn = ids + answer + prompt(40, seed=8501)
    assert generate(llm, [turn], params=params) == [(reference_tokens(model, turn), 160)]

    step_until_idle(llm)
    wait_for_blocks(llm, "chat", (len(turn) + NEW_TOKENS - 1) // BLOCK)
    assert not connector_scheduler(llm)._saves
    eventually("the tracker to drop the session", lambda: not connector_scheduler(llm)._sessions._sessions_in_use)


def test_regenerated_response(llm: Any) -> None:
    """A request that diverges from the session's chain replaces that chain."""
    ids = prompt(64, seed=8600)
    params = {"session": "again"}
    generate(llm, [ids + prompt(64, seed=8601)], params=params)
    step_until_idle(llm)
    wait_for_blocks(llm, "again", 4)
    eventually("the tracker to drop the session", lambda: not connector_scheduler(llm)._sessions._sessions_in_use)
    other = ids + prompt(33, seed=8602)
    generate(llm, [other], params=params)
    step_until_idle(llm)
    wait_for_blocks(llm, "again", 3)

    # This append would raise if the session's chain differed from the second prompt's.
    kvtier.append_session(connector_scheduler(llm).link.client, "again", 0, vllm_hashes(llm, other))


def test_migration_during_decode(llm: Any, cluster_nodes: tuple[Node, Node], model: Any) -> None:
    """Decoding continues while the session migrates, and the new owner receives all blocks."""
    ids = prompt(100, seed=8700)
    steps = 0
    migrations = []
    llm.llm_engine.add_request("moving", {"prompt_token_ids": ids}, sampling(200, {"session": "moving"}))
    tokens: list[int] = []
    while llm.llm_engine.has_unfinished_requests():
        steps += 1
        if steps == 40:
            migration_thread = threading.Thread(
                target=lambda: migrations.append(
                    migrate_session(connector_scheduler(llm).link.client, "moving", "second")
                )
            )
            migration_thread.start()
        for out in llm.llm_engine.step():
            tokens = list(out.outputs[0].token_ids)

    step_until_idle(llm)
    migration_thread.join(30)
    assert migrations, "the session must have migrated"
    assert tokens == reference_tokens(model, ids, 200)
    assert wait_for_blocks(llm, "moving", 299 // BLOCK).owner_name == "second"


def migrate_with_cli(node: Node, session: str, to: str) -> None:
    """Migrate a session with the CLI."""
    args = [str(BINARY), "migrate", session, "--to", to, "--socket", node.socket]

    def try_migrate() -> bool:  # a node takes a moment to appear in the directory
        result = subprocess.run(args, capture_output=True, text=True, timeout=120)
        assert not result.returncode or "not found" in result.stderr.lower(), result.stderr
        return not result.returncode

    eventually("the migration", try_migrate)


def test_session_continues_on_another_node(
    llm: Any, cluster_nodes: tuple[Node, Node], model: Any, weights: str
) -> None:
    """After `kvtier migrate`, the second turn recomputes nothing of the first."""
    ids = prompt(100, seed=8750)
    params = {"session": "migrated"}
    ((answer, _),) = generate(llm, [ids], new=64, params=params)
    step_until_idle(llm)
    wait_for_blocks(llm, "migrated", 5)
    migrate_with_cli(cluster_nodes[0], "migrated", "second")
    assert wait_for_blocks(llm, "migrated", 5).owner_name == "second"

    turn = ids + answer + prompt(40, seed=8752)
    with local_client(cluster_nodes[1], staging_bytes=1 << 20) as client:
        tiers = client.lookup(client.register(connector_scheduler(llm).link.layout), vllm_hashes(llm, turn)).tiers[:5]

    assert set(tiers) <= {kvtier.Tier.RAM, kvtier.Tier.NVME}, "the pages must be on the new owner"
    first_round, _ = run_child_twice(weights, cluster_nodes[1].socket, [turn], params=params)
    assert first_round == [[reference_tokens(model, turn), 160]]


def test_engines_at_two_nodes_share_a_prefix(
    llm: Any, cluster_nodes: tuple[Node, Node], model: Any, weights: str
) -> None:
    """Without a session, the second node fetches the prefix from the first on demand."""
    shared = prompt(130, seed=8751)
    generate(llm, [shared])
    step_until_idle(llm)
    hashes = vllm_hashes(llm, shared)
    with local_client(cluster_nodes[1], staging_bytes=1 << 20) as client:
        ns = client.register(connector_scheduler(llm).link.layout)
        eventually("the directory to list the blocks", lambda: client.lookup(ns, hashes).usable_blocks == len(hashes))
        assert set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.REMOTE}

    turn = shared + prompt(30, seed=8753)
    first_round, _ = run_child_twice(weights, cluster_nodes[1].socket, [turn])
    assert first_round == [[reference_tokens(model, turn), 128]]


def priorities_of(llm: Any, node: Node, ids: list[int]) -> list[int | None]:
    """Wait for the engine's saves, and return the priority of each of a prompt's blocks."""
    step_until_idle(llm)
    found = block_priorities(node)
    return [found.get(block_hash.hex()) for block_hash in vllm_hashes(llm, ids)]


@pytest.mark.parametrize(
    ("params", "want"),
    [({"priority": -1}, -1), ({"priority": -1, "session": "batch", "ttl": 60}, -1), ({"store": False}, None)],
)
def test_request_of_little_value(llm: Any, cluster_nodes: tuple[Node, Node], params: Any, want: int | None) -> None:
    """The parameters affect only the blocks that the request adds."""
    shared = prompt(2 * BLOCK, seed=8760)
    ids = shared + prompt(2 * BLOCK + 1, seed=zlib.crc32(repr(params).encode()))
    generate(llm, [shared], new=2)
    step_until_idle(llm)
    generate(llm, [ids], params=params)
    assert priorities_of(llm, cluster_nodes[0], ids) == [0, 0, want, want]


def test_hints_retain_and_release(llm: Any, cluster_nodes: tuple[Node, Node]) -> None:
    ids = prompt(3 * BLOCK + 1, seed=8780)
    generate(llm, [ids])  # so that the retained blocks are not new

    # vLLM's own field is only in its Python API, so the release is sent as it would be over HTTP.
    retain = msgspec.convert(envelope(action("cpu.retain")), KvHintsEnvelope)
    llm.llm_engine.add_request("hinted", {"prompt_token_ids": ids}, sampling(4, None), kv_hints=retain)
    while llm.llm_engine.has_unfinished_requests():
        llm.llm_engine.step()
    eventually("the retain", lambda: priorities_of(llm, cluster_nodes[0], ids) == [1, 1, 1])

    release = sampling(4, None)
    release.extra_args = {"kv_transfer_params": {"kv_hint": envelope(action("cpu.release"))}}
    llm.generate([{"prompt_token_ids": prompt(8, seed=8781)}], release, use_tqdm=False)
    eventually("the release", lambda: priorities_of(llm, cluster_nodes[0], ids) == [0, 0, 0])


def test_invalid_session_params_are_logged_and_ignored(
    llm: Any, model: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("vllm"), "handlers", [caplog.handler])
    monkeypatch.setattr("kvtier._integration.logs._REPEAT_INTERVAL", 3600)
    caplog.set_level(logging.WARNING, "vllm")
    ids = prompt(70, seed=8800)
    for _ in range(2):
        assert generate(llm, [ids], params={"sesion": "chat"})[0][0] == reference_tokens(model, ids)
    assert len([line for line in caplog.messages if "opening a session failed" in line]) == 1


def test_two_ranks(cluster_nodes: tuple[Node, Node], model: Any, weights: str) -> None:
    """Tokens match cold and warm, and blocks are appended once both ranks have saved them."""
    ids = prompt(100, seed=8900)
    cold, warm = run_child_twice(
        weights, cluster_nodes[0].socket, [ids], tensor_parallel_size=2, params={"session": "ranks"}
    )
    assert (cold, warm) == ([[reference_tokens(model, ids), 0]], [[reference_tokens(model, ids), 96]])
    with local_client(cluster_nodes[0]) as client:
        eventually("the blocks to be appended", lambda: getattr(find_session(client, "ranks"), "blocks", None) == 3)
