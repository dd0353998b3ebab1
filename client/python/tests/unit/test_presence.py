"""Lookups from the presence index: they agree with the node, lose no hit, and reach its counters."""

from __future__ import annotations

import ctypes
import dataclasses
import mmap
import random
import sys
from unittest import mock

import numpy as np
import pytest
from conftest import LAYOUT, chain, eventually, local_client, token_counts, write
from launcher import Node, Nodes
from test_session_tracker import start_two_nodes

import kvtier
from kvtier import Part, Tier
from kvtier._transport.mux import Mux

pytestmark = pytest.mark.e2e

SMALL = dataclasses.replace(LAYOUT, parts=(Part("kv", 4096),))


def peek(client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes], first_block: int = 0) -> kvtier.Prefix:
    """Return the index's first answer."""
    answers: list[kvtier.Prefix | None] = []

    def answered() -> bool:
        answers.append(client.peek(ns, hashes, first_block=first_block, counted=False))
        return answers[-1] is not None

    eventually("the presence index", answered)
    assert answers[-1] is not None
    return answers[-1]


def table_of(client: kvtier.Client) -> np.ndarray:
    return client._connection().extents.presence._buckets


def random_layout(rng: random.Random) -> kvtier.Layout:
    """Return a layout of several kinds of part (window, blocks per page), each on several ranks."""
    kinds = rng.sample([(0, 1), (0, 1), (0, 1), (0, 2), (3, 1), (5, 1), (4, 2), (1, 4), (1, 1)], rng.randint(1, 3))
    ranks = rng.choice([1, 2, 8, 30])
    parts = [
        Part(f"{k}/{rank}", 4096, per_page, window)
        for k, (window, per_page) in enumerate(kinds)
        for rank in range(ranks)
    ]
    return dataclasses.replace(LAYOUT, attention="hybrid", model=f"m{rng.random()}", parts=tuple(parts))


def scatter(rng: random.Random, client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes]) -> None:
    """Write a run of the blocks, perhaps without one part."""
    start = rng.choice([0, rng.randrange(len(hashes))])
    parts = ns.layout.all_parts & ~(rng.randint(0, 1) << rng.randrange(len(ns.layout.parts)))
    client.write(
        ns, hashes[start : start + rng.randint(1, len(hashes))], lambda *_: None, first_block=start, parts=parts
    )


def agrees_with_node(rng: random.Random, client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes]) -> bool:
    first = rng.choice([0, rng.randrange(len(hashes))])
    hashes = hashes[: rng.randint(first + 1, len(hashes))]
    peeked = peek(client, ns, hashes, first)
    want = client.lookup(ns, hashes, first_block=first, ask_node=True)
    usable = want.usable_blocks
    some_parts = rng.randint(1, ns.layout.all_parts)
    return (
        (peeked.usable_blocks, peeked.tiers[:usable], len(peeked.tiers))
        == (usable, want.tiers[:usable], len(want.tiers))
        and client.lookup(ns, b"".join(hashes), first_block=first) == want
        and client.lookup(ns, hashes, some_parts) == client.lookup(ns, hashes, some_parts, ask_node=True)
    )


def test_agrees_with_the_node_after_every_change(nodes: Nodes) -> None:
    rng = random.Random(1)
    with local_client(nodes(nvme="256MiB")) as client:
        for _ in range(25):
            ns, hashes = client.register(random_layout(rng)), chain(1, 16)
            for _ in range(6):
                scatter(rng, client, ns, hashes)
                block = rng.randrange(len(hashes))
                if rng.random() < 0.3:
                    client.drop(ns, [hashes[block]])
                elif rng.random() < 0.3:  # a block that is on disk is demoted at once
                    client.write(ns, [hashes[block]], lambda *_: None, first_block=block, durable=True)
                    client.demote(ns, [hashes[block]])
                for _ in range(4):
                    assert agrees_with_node(rng, client, ns, hashes), ns.layout.parts


def test_sends_only_possible_remote_hits_to_the_node(nodes: Nodes) -> None:
    rng = random.Random(2)
    first, second = start_two_nodes(nodes, peer_timeout="2s")
    hashes = chain(1, 100)
    with local_client(first) as writer:
        write(writer, writer.register(SMALL), hashes)  # before the reader's table exists
        with local_client(second) as reader:
            ns = reader.register(SMALL)
            assert peek(reader, ns, chain(2, 4)).usable_blocks == 0
            eventually("the claims", lambda: reader.lookup(ns, hashes, ask_node=True).usable_blocks == 100)

            # A prompt may start and end anywhere in a run.
            for start, end in ((0, 100), (0, 3), (35, 40), (35, 70), (99, 100)):
                prompt = hashes[:end] + chain(3, 2)
                assert reader.peek(ns, prompt, first_block=start) is None
                found = reader.lookup(ns, prompt, first_block=start)
                assert found.tiers == (Tier.REMOTE,) * (end - start) + (Tier.NONE,) * 2
                assert reader.lookup(ns, prompt[start:]).tiers == found.tiers

            # Any blocks are found in any order, and others miss without an RPC.
            for subset in (hashes[45:40:-1], hashes[3::17], *([one] for one in hashes)):
                assert reader.lookup(ns, subset, mode=kvtier.Mode.SET).tiers == (Tier.REMOTE,) * len(subset)
            with mock.patch.object(reader, "_connection", side_effect=AssertionError("an RPC")):
                assert reader.lookup(ns, chain(2, 500), mode=kvtier.Mode.SET).tiers == (Tier.NONE,) * 500

            # Local hits and the misses beyond every remote run are final.
            write(reader, ns, hashes, local=True)
            assert peek(reader, ns, hashes + chain(3, 2)).usable_blocks == 100
            assert peek(reader, ns, hashes + chain(3, 2), first_block=100).usable_blocks == 0

            for number in range(6):
                mixed = reader.register(writer.register(random_layout(rng)).layout)
                for client in (writer, reader, writer, reader):
                    scatter(rng, client, mixed, hashes[:40])
                write(writer, ns, last := chain(10 + number, 1))  # claims are published in order
                eventually("the claims", lambda last=last: reader.lookup(ns, last).usable_blocks)
                for _ in range(20):
                    start = rng.choice([0, rng.randrange(40)])
                    prompt = hashes[: rng.randint(start + 1, 40)]
                    want = reader.lookup(mixed, prompt, first_block=start, ask_node=True).usable_blocks
                    peeked = reader.peek(mixed, prompt, first_block=start)
                    assert peeked is None or peeked.usable_blocks == want, mixed.layout.parts
                    assert reader.lookup(mixed, prompt, first_block=start).usable_blocks == want


def test_a_growing_table_loses_no_hit(nodes: Nodes) -> None:
    hashes = chain(1, 20_000)
    with local_client(nodes(index_memory="8MiB")) as client:
        ns = client.register(SMALL)
        peek(client, ns, hashes)
        assert table_of(client).size < len(hashes)

        for start in range(0, len(hashes), 1000):
            client.write(ns, hashes[start : start + 1000], lambda *_: None, first_block=start)
            assert client.lookup(ns, hashes).usable_blocks == start + 1000
        assert peek(client, ns, hashes).usable_blocks == len(hashes)


def test_restart_and_purge_lose_no_hit(nodes: Nodes) -> None:
    node = nodes(nvme="128MiB")
    hashes = chain(1, 50)
    with local_client(node) as client:
        ns = client.register(LAYOUT)
        write(client, ns, hashes, durable=True)
        assert peek(client, ns, hashes).tiers == (Tier.RAM,) * 50

        node.kill()
        eventually("the client to notice", lambda: client.peek(ns, hashes) is None)
        node.start()
        assert peek(client, ns, hashes).tiers == (Tier.NVME,) * 50

        node.purge()
        write(client, ns, hashes[:7])
        assert peek(client, ns, hashes).usable_blocks == 7


def test_tenants_have_separate_read_only_tables(tenant_node: Node) -> None:
    hashes = chain(1, 20)
    with local_client(tenant_node) as chat, local_client(tenant_node, token="batch" * 10) as batch:
        ns, batch_ns = chat.register(LAYOUT), batch.register(LAYOUT)
        write(chat, ns, hashes[:10])
        peek(chat, ns, hashes)
        peek(batch, batch_ns, hashes)
        write(chat, ns, hashes)
        assert (np.count_nonzero(table_of(chat)), np.count_nonzero(table_of(batch))) == (20, 0)

        assert batch.peek(ns, hashes) is None
        with pytest.raises(kvtier.UnknownNamespaceError):
            batch.lookup(ns, hashes)

        start = ctypes.c_void_p(table_of(chat).ctypes.data & -mmap.PAGESIZE)
        assert ctypes.CDLL(None).mprotect(start, mmap.PAGESIZE, mmap.PROT_READ | mmap.PROT_WRITE) == -1


def test_peeks_are_counted_in_batches(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    hashes = chain(1, 10)
    with local_client(shared_node) as client:
        ns = client.register(dataclasses.replace(LAYOUT, model="peeked"))
        write(client, ns, hashes[:4])
        peek(client, ns, hashes)

        # While the stream is backed up, reports wait. A miss counts even if it is stored by then.
        with monkeypatch.context() as patch:
            patch.setattr(Mux, "idle", False)
            assert client.peek(ns, hashes, first_block=1).usable_blocks == 3
            for number in range(2, 66):
                assert client.peek(ns, chain(number, 2)).usable_blocks == 0
            write(client, ns, hashes)
            sent = []
            send = Mux.send
            monkeypatch.setattr(
                Mux, "send", lambda mux, m, want_response: (sent.append(m), send(mux, m, want_response))
            )

        eventually("the counts", lambda: token_counts(shared_node, "peeked") == (0, (6 + 64 * 2) * 16))
        assert len(sent) == 1


@pytest.mark.parametrize("parts", [LAYOUT.parts, (Part("full", 4096), Part("window", 4096, 2, 4))])
def test_calls_do_not_depend_on_the_number_of_blocks(shared_node: Node, parts: tuple[Part, ...]) -> None:
    with local_client(shared_node) as client:
        ns = client.register(dataclasses.replace(LAYOUT, parts=parts))
        hashes = chain(7, 2000)
        write(client, ns, hashes[:1000])
        peek(client, ns, hashes)

        def calls(blocks: list[bytes], first: int) -> int:
            events: list[object] = []
            sys.setprofile(lambda *event: events.append(None))
            try:
                assert client.peek(ns, blocks, first_block=first, counted=False) is not None
            finally:
                sys.setprofile(None)
            return len(events)

        assert calls(hashes, 0) <= calls(hashes[:1010], 980)
