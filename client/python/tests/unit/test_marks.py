"""An exclusive touch marks blocks, which a full node evicts first."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterator

import pytest
from conftest import LAYOUT, chain, eventually, local_client, write
from launcher import Node, Nodes

import kvtier
from kvtier._transport.mux import Mux
from kvtier.types import Part, pack_hashes
from kvtier.v1 import pages_pb2 as pb

PAGE_BYTES = 256 << 10
SINGLE = dataclasses.replace(LAYOUT, parts=(Part("kv", PAGE_BYTES),))
OLD, HELD = chain(1, 8), chain(2, 8)


@pytest.fixture
def node(nodes: Nodes) -> Node:
    return nodes(ram="32MiB", log_level="info")


@pytest.fixture
def slow_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay the stream at each report, so that a unary call would overtake it."""
    requests = Mux.requests

    def delayed(mux: Mux) -> Iterator[pb.AttachRequest]:
        for request in requests(mux):
            if request.HasField("lookups"):
                time.sleep(0.3)
            yield request

    monkeypatch.setattr(Mux, "requests", delayed)


def stored(client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes]) -> int:
    """Return how many of the blocks the node has, without using them."""
    found = client.lookup(ns, hashes, mode=kvtier.Mode.SET, counted=False, ask_node=True)
    return sum(tier is not kvtier.Tier.NONE for tier in found.tiers)


def held_when_old_blocks_go(client: kvtier.Client, ns: kvtier.Namespace) -> int:
    """Fill the node until it evicts from OLD, and return how many blocks of HELD are left then."""
    filler = chain(10, 1000)  # one chain, so that the policy's sample of the chains' ends has all of them
    for i, block in enumerate(filler):
        write(client, ns, [block], first_block=i, parent=filler[i - 1] if i else b"")
        if stored(client, ns, OLD) < len(OLD):
            return stored(client, ns, HELD)
    pytest.fail("the node evicts nothing")


def prefetch(client: kvtier.Client, ns: kvtier.Namespace) -> None:
    client.prefetch(ns, HELD, timeout=1)
    time.sleep(3)  # until its pins have ended, which would hide a late mark


@pytest.mark.usefixtures("slow_reports")
@pytest.mark.parametrize(
    ("use", "left"),
    [
        pytest.param(lambda client, ns: None, 3, id="none"),
        pytest.param(lambda client, ns: write(client, ns, HELD), 8, id="write"),
        pytest.param(prefetch, 8, id="prefetch"),
        pytest.param(lambda client, ns: client.fetch(ns, HELD, counted=False).release(), 8, id="fetch"),
        pytest.param(lambda client, ns: client.touch(ns, HELD, first_block=6), 5, id="touch"),
    ],
)
def test_marked_blocks_go_first_unless_a_later_call_uses_them(
    node: Node, use: Callable[[kvtier.Client, kvtier.Namespace], object], left: int
) -> None:
    with local_client(node, staging_bytes=1 << 20) as client:
        ns = client.register(SINGLE)
        write(client, ns, OLD)
        write(client, ns, HELD)

        client.touch(ns, pack_hashes(HELD), first_block=3, exclusive=True)
        use(client, ns)
        client.fetch(ns, chain(3, 1)).release()  # a counted fetch follows all reports
        assert held_when_old_blocks_go(client, ns) == left


@pytest.mark.usefixtures("slow_reports")
def test_touch_protects_blocks_from_the_next_write(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with local_client(node, staging_bytes=1 << 20) as client:
        ns = client.register(SINGLE)
        write(client, ns, OLD)
        write(client, ns, HELD)
        client.touch(ns, chain(3, 1), exclusive=True)  # from now on, the node evicts by last use
        write(client, ns, chain(4, 1))  # waits for the mark

        monkeypatch.setattr(Mux, "idle", False)  # no batch is ever due
        client.touch(ns, OLD)
        assert held_when_old_blocks_go(client, ns) == 0


def test_mark_does_not_wait_for_the_next_batch(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with local_client(node) as client:
        ns = client.register(SINGLE)
        sent: list[pb.AttachRequest] = []
        monkeypatch.setattr(Mux, "idle", False)  # no batch is ever due
        monkeypatch.setattr(Mux, "send", lambda mux, request, want_response: sent.append(request))
        client.touch(ns, OLD)
        client.touch(ns, HELD, exclusive=True)
        reports = [report for request in sent for report in request.lookups.reports]
        assert [(report.engine_hit, report.exclusive) for report in reports] == [(True, False), (True, True)]


def test_marks_end_with_their_client(node: Node) -> None:
    with local_client(node, staging_bytes=1 << 20) as client:
        ns = client.register(SINGLE)
        write(client, ns, OLD)
        with local_client(node, staging_bytes=1 << 20) as engine:
            write(engine, engine.register(SINGLE), HELD)
            engine.touch(ns, HELD, exclusive=True)
            engine.renew()
        eventually("the engine to detach", lambda: "engine detached" in (node.directory / "log").read_text())
        assert held_when_old_blocks_go(client, ns) == len(HELD)


@pytest.mark.parametrize(("rank", "left"), [(0, 8), (1, 0)])
def test_block_that_another_engine_uses_is_not_marked(node: Node, rank: int, left: int) -> None:
    """Another rank 0 is another engine. Any other rank may belong to the one that marks."""
    layout = dataclasses.replace(SINGLE, tensor_parallel=2)
    with (
        local_client(node, staging_bytes=1 << 20, ranks=(0,)) as client,
        local_client(node, staging_bytes=1 << 20, ranks=(rank,)) as reader,
    ):
        ns = client.register(layout)
        write(client, ns, OLD)
        write(client, ns, HELD)
        reader.fetch(reader.register(layout), HELD).release()
        client.touch(ns, HELD, exclusive=True)
        assert held_when_old_blocks_go(client, ns) == left
