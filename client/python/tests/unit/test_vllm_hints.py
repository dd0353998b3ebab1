"""Tests the leases behind vLLM's KV hints, against a real node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from conftest import LAYOUT, chain, local_client, write
from launcher import Node, Nodes
from test_session_tracker import block_priorities

import kvtier
from kvtier.vllm import hints
from kvtier.vllm.hints import Hints, Leases

SHARED, TAIL_A, TAIL_B = chain(1, 2), chain(2, 1), chain(3, 1)


def action(kind: Any, lease: Any = "a", version: Any = "1.0", **payload: Any) -> dict[str, Any]:
    return {"action_id": "x", "action_type": kind, "action_version": version, "payload": {"lease_id": lease, **payload}}


def envelope(*actions: Any, message: str = "m") -> dict[str, Any]:
    return {"protocol_version": "0.1", "message_id": message, "actions": list(actions)}


class Engine:
    """An engine whose node has two prompts with a shared prefix."""

    def __init__(self, node: Node, client: kvtier.Client) -> None:
        self._node = node
        self.client = client
        self.ns = client.register(LAYOUT)
        self.leases = Leases(client, lambda: self.ns)
        for tail in (TAIL_A, TAIL_B):
            write(client, self.ns, SHARED + tail)

    def begin(self, *actions: Any, message: str = "m") -> Hints:
        parsed = Hints.parse(envelope(*actions, message=message))
        self.leases.begin(parsed)
        return parsed

    def priorities(self) -> list[int]:
        """Wait for the queued hints. Returns the priorities of the first shared block and of the tails."""
        self.leases._thread.submit(int).result()
        found = block_priorities(self._node)
        return [found[blocks[0].hex()] for blocks in (SHARED, TAIL_A, TAIL_B)]


@pytest.fixture
def engine(nodes: Nodes) -> Iterator[Engine]:
    node = nodes()
    with local_client(node) as client:
        started = Engine(node, client)
        yield started
        started.leases.close()


def test_release_keeps_the_blocks_of_other_leases_and_priorities(engine: Engine) -> None:
    engine.client.retain(engine.ns, TAIL_B, kvtier.Retention(80, 3600))
    engine.leases.end(engine.begin(action("cpu.retain", "a")), SHARED + TAIL_A)
    engine.leases.end(engine.begin(action("cpu.retain", "b")), SHARED + TAIL_B)
    assert engine.priorities() == [1, 1, 80]

    engine.begin(action("cpu.release", "a"), action("cpu.release", "unknown"))
    assert engine.priorities() == [1, 0, 80]
    engine.begin(action("cpu.release", "b"))
    assert engine.priorities() == [0, 0, 80]


def test_release_cancels_the_retain_of_a_running_request(engine: Engine) -> None:
    earlier = engine.begin(action("cpu.retain"), message="earlier")
    siblings = [engine.begin(action("cpu.release"), action("cpu.retain")) for _ in range(2)]  # n = 2
    engine.leases.end(earlier, SHARED + TAIL_A)
    engine.leases.end(siblings[0], SHARED + TAIL_B)
    assert engine.priorities() == [1, 0, 1]


@pytest.mark.parametrize(("limit", "value"), [("MAX_LEASES", 1), ("MAX_LEASED_BLOCKS", 5)])
def test_oldest_lease_is_forgotten(engine: Engine, monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(hints, limit, value)
    engine.leases.end(engine.begin(action("cpu.retain", "a")), SHARED + TAIL_A)
    engine.leases.end(engine.begin(action("cpu.retain", "b")), SHARED + TAIL_B)
    engine.begin(action("cpu.release", "a"), action("cpu.release", "b"))
    assert engine.priorities() == [0, 1, 0]
    assert not engine.leases._holders


def test_ttl_has_a_default_and_a_limit() -> None:
    actions = action("cpu.retain", "a"), action("cpu.retain", "b", ttl_s=10**400), action("cpu.retain", "b", ttl_s=1)
    assert Hints.parse(envelope(*actions)).retains == {"a": 300, "b": 3600}


@pytest.mark.parametrize(
    "value",
    [
        None,
        envelope(action("cpu.retain")) | {"protocol_version": "0.2"},
        envelope() | {"actions": "cpu.retain"},
        envelope(None, [], {"action_type": "cpu.release"}),
        envelope(action("kv.fetch", source="10.0.0.1:1"), action("cpu.evict"), action(["cpu.retain"])),
        envelope(action("cpu.retain", version="2.0"), action("cpu.release", version=1)),
        envelope(*(action("cpu.release", lease) for lease in ("", "x" * 257, 1))),
        envelope(*(action("cpu.retain", ttl_s=ttl) for ttl in (0, -1, True, "1", float("nan"), float("inf")))),
    ],
)
def test_other_hints_are_ignored(value: Any) -> None:
    parsed = Hints.parse(value)
    assert (parsed.retains, parsed.releases) == ({}, [])
