"""Tests opening, appending to and migrating sessions on real nodes."""

from __future__ import annotations

import pytest
from conftest import LAYOUT, assert_pages, chain, eventually, local_client, write
from launcher import Nodes

import kvtier

CLUSTER = {"peer_listen": "127.0.0.1:0", "gossip_listen": "127.0.0.1:0", "listen": "127.0.0.1:0", "nvme": "64MiB"}


def test_migration_during_appends(nodes: Nodes) -> None:
    first = nodes(name="first", bootstrap="true", **CLUSTER)
    second = nodes(name="second", join=first.peers, **CLUSTER)
    hashes = chain(1, 40)
    with local_client(first) as source, local_client(second) as target:
        ns = source.register(LAYOUT)
        target.register(LAYOUT)
        write(source, ns, hashes[:30])
        with kvtier.Session(source, "s", ns, ttl=3600) as session:
            session.append(0, hashes[:20])
            session.append(10, hashes[10:30])
            session.wait(60)
            assert (session.blocks, session.info.epoch, session.info.owner_name) == (30, 1, "first")

            with pytest.raises(kvtier.InvalidError):
                session.append(31, hashes[31:])

            def try_migrate() -> bool:
                try:  # the second node takes a moment to appear in the directory
                    return list(kvtier.migrate(source, "s", "second"))[-1].state == "done"
                except kvtier.NotFoundError:
                    return False

            eventually("the migration", try_migrate)
            assert kvtier.session_info(source, "s").owner_address == second.address

            # The old owner now rejects appends, and the handle keeps the unacknowledged blocks.
            write(source, ns, hashes[30:35], first_block=30)
            session.append(30, hashes[30:35])

            with pytest.raises(kvtier.MovedError):
                session.wait(60)
            assert session.pending_blocks() == (30, hashes[30:35])
            with pytest.raises(kvtier.MovedError):
                kvtier.Session(source, "s", ns)

        # The new owner accepts them.
        with kvtier.Session(target, "s", ns) as session:
            first_block = 30
            rest = hashes[30:35]
            session.append(first_block, rest)
            session.wait(60)
            assert (session.blocks, session.info.epoch) == (35, 2)

        with target.fetch(ns, hashes[:30]) as lease:  # the pages are already resident
            assert lease.usable_blocks == 30
            assert_pages(lease, hashes)

        # An explicit migration pins the session, so opening it cannot move it back.
        with pytest.raises(kvtier.MovedError, match="pinned"):
            kvtier.Session(source, "s", ns, migrate_here=True)
        kvtier.close_session(target, "s")


def test_appends_survive_node_restart(nodes: Nodes) -> None:
    node = nodes(name="only", bootstrap="true", **CLUSTER)
    hashes = chain(2, 20)
    with local_client(node) as client:
        ns = client.register(LAYOUT)
        with kvtier.Session(client, "s", ns) as session:
            session.append(0, hashes[:10])
            session.wait(60)
            node.kill()
            session.append(10, hashes[10:])  # returns at once
            assert session.blocks == 10
            with pytest.raises(kvtier.ExpiredError):
                session.wait(0.2)
            node.start()
            session.wait(60)
            assert session.blocks == 20
        with pytest.raises(kvtier.ClosedError):
            session.append(20, hashes)


def test_standalone_node_rejects_sessions(nodes: Nodes) -> None:
    with local_client(nodes()) as client, pytest.raises(kvtier.IncompatibleError, match="--bootstrap"):
        kvtier.Session(client, "s", client.register(LAYOUT))
