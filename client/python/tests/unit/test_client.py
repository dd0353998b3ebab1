"""Tests the main calls of local and remote clients against a real daemon."""

from __future__ import annotations

import dataclasses
import gc
import threading
from typing import Any

import grpc
import numpy as np
import pytest
from conftest import (
    LAYOUT,
    assert_pages,
    chain,
    eventually,
    local_client,
    page_content,
    remote_client,
    token_counts,
    write,
)
from launcher import Node, Nodes

import kvtier
from kvtier.types import Layout
from kvtier.v1 import pages_pb2 as pb


@pytest.fixture(params=["local", "remote"])
def client(request: pytest.FixtureRequest, shared_node: Node):
    with (local_client if request.param == "local" else remote_client)(shared_node) as connected:
        yield connected


def layout_with(**fields: object) -> Layout:
    """Return the test layout with the given fields replaced."""
    return Layout(**{**LAYOUT.__dict__, **fields})


def test_write_lookup_fetch(client: kvtier.Client) -> None:
    hashes = chain(10 + client.streamed, 60)
    ns = client.register(LAYOUT)
    assert set(write(client, ns, hashes)) == {kvtier.WriteOutcome.COMMITTED}
    assert set(write(client, ns, hashes)) == {kvtier.WriteOutcome.EXISTS}

    longer = chain(10 + client.streamed, 70)
    prefix = client.lookup(ns, longer)
    assert (prefix.usable_blocks, prefix.usable_tokens, prefix.tiers[0]) == (60, 960, kvtier.Tier.RAM)
    with client.fetch(ns, longer) as lease:
        assert (lease.usable_blocks, lease.usable_tokens, lease.rows) == (60, 960, 60)
        assert lease.misses[0].block == 60
        assert lease.misses[0].reason is kvtier.Reason.NOT_FOUND
        assert_pages(lease, longer)

    with client.fetch(ns, longer, parts=0b10) as lease:
        assert np.array_equal(lease.page(3, 1), page_content(longer[3], 1, 4096))
        with pytest.raises(kvtier.InvalidError):
            lease.page(3, 0)
        with pytest.raises(kvtier.InvalidError):
            lease.page(60, 1)


def test_only_counted_calls_change_the_hit_rate(client: kvtier.Client, shared_node: Node) -> None:
    model = f"counted-{client.streamed}"
    ns = client.register(layout_with(model=model))
    hashes = chain(1, 10)
    write(client, ns, hashes[:4])
    client.lookup(ns, hashes, counted=False)
    client.fetch(ns, hashes, counted=False).release()
    assert token_counts(shared_node, model) == (0, 0)

    found = client.lookup(ns, hashes)
    client.fetch(ns, hashes[: found.usable_blocks]).release()
    assert token_counts(shared_node, model) == (4 * 16, 10 * 16)


def test_set_of_blocks(client: kvtier.Client) -> None:
    hashes = chain(20 + client.streamed, 9)
    ns = client.register(LAYOUT)
    write(client, ns, hashes)
    requested = [hashes[5], chain(99, 1)[0], hashes[3]]
    with client.fetch(ns, requested, mode=kvtier.Mode.SET) as lease:
        assert (lease.usable_blocks, lease.rows) == (2, 3)
        assert lease.page(1, 0) is None
        for row in (0, 2):
            assert np.array_equal(lease.page(row, 1), page_content(requested[row], 1, 4096))


def test_nothing_stored(client: kvtier.Client) -> None:
    ns = client.register(LAYOUT)
    with client.fetch(ns, chain(77, 3)) as lease:
        assert (lease.id, lease.usable_blocks, lease.rows) == (0, 0, 0)
        assert [(s.block, s.count) for s in lease.misses] == [(0, 3)]


def test_shapes_and_types(client: kvtier.Client) -> None:
    hashes = chain(30 + client.streamed, 2)
    ns = client.register(LAYOUT)
    write(client, ns, hashes)
    with client.fetch(ns, hashes) as lease:
        float16_view = lease.page(0, 0, dtype=np.float16, shape=(2, 2, 16, 128))
        assert float16_view.shape == (2, 2, 16, 128)
        assert float16_view.tobytes() == page_content(hashes[0], 0, 16 << 10).tobytes()
        with pytest.raises(ValueError, match="read-only"):
            float16_view[0] = 1
        with pytest.raises(kvtier.InvalidError, match="a page of"):
            lease.page(0, 0, shape=(3, 3))
        del float16_view


def test_different_salt_layout_or_dtype_misses(client: kvtier.Client) -> None:
    hashes = chain(40 + client.streamed, 4)
    write(client, client.register(LAYOUT), hashes)
    for other in (
        client.register(LAYOUT, salt=b"other"),
        client.register(layout_with(model="test/other")),
        client.register(layout_with(dtype="fp16")),
        client.register(layout_with(kv_dtype="fp8")),
        client.register(layout_with(revision="2")),
        client.register(layout_with(tensor_parallel=2)),
        client.register(layout_with(engine_epoch=1)),
        client.register(layout_with(isa="amx")),
    ):
        assert client.lookup(other, hashes).usable_blocks == 0, other
        assert client.fetch(other, hashes).usable_blocks == 0, other


def test_lease_ends_with_the_last_array(shared_node: Node) -> None:
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(50, 4)
        write(client, ns, hashes)
        lease = client.fetch(ns, hashes)
        conn = client._reconnector.conn
        page_slice = lease.page(2, 0)[100:200].view(np.uint16)

        with pytest.raises(kvtier.ViewsInUseError, match="drop every array"):
            lease.release()
        lease_id = lease.id
        del lease
        gc.collect()
        assert lease_id in conn.leases, "the lease must stay held while an array made from it exists"
        assert np.array_equal(page_slice.view(np.uint8), page_content(hashes[2], 0, 16 << 10)[100:200])

        del page_slice
        assert lease_id not in conn.leases, "the lease must end with its last array"
        # Once the node has seen the release, a drop is no longer deferred.
        eventually(
            "the lease to be released",
            lambda: set(client.drop(ns, hashes)) <= {kvtier.ItemOutcome.ACCEPTED, kvtier.ItemOutcome.MISSING},
        )


def test_release(shared_node: Node) -> None:
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(51, 4)
        write(client, ns, hashes)
        lease = client.fetch(ns, hashes)
        assert client.drop(ns, hashes) == [kvtier.ItemOutcome.DEFERRED] * 4

        page = lease.page(0)
        assert np.array_equal(page, page_content(hashes[0], 0, page.size)), "a leased page is never evicted"
        del page
        lease.release()
        lease.release()

        with pytest.raises(kvtier.ClosedError):
            lease.page(0)
        eventually("the deferred drop to finish", lambda: client.lookup(ns, hashes).usable_blocks == 0)


def test_each_rank_of_a_group_fetches_its_part(shared_node: Node) -> None:
    secret = b"0123456789abcdef"
    layout = layout_with(
        tensor_parallel=2,
        parts=(kvtier.Part("kv.0", 8192, ranks=(0,)), kvtier.Part("kv.1", 8192, ranks=(1,))),
    )
    hashes = chain(53, 6)

    with (
        local_client(shared_node, group="g", group_secret=secret, staging_bytes=1 << 20) as scheduler,
        local_client(shared_node, group="g", group_secret=secret, staging_bytes=1 << 20, ranks=(0,)) as rank0,
        local_client(shared_node, group="g", group_secret=secret, staging_bytes=1 << 20, ranks=(1,)) as rank1,
    ):
        ns = scheduler.register(layout)
        for worker in (rank0, rank1):
            worker.register(layout)
            write(worker, ns, hashes)

        assert scheduler.lookup(ns, hashes).usable_blocks == 6
        for rank, worker in enumerate((rank0, rank1)):
            with worker.fetch(ns, hashes, parts=1 << rank) as lease:
                assert lease.parts == 1 << rank
                for row in range(6):
                    assert np.array_equal(lease.page(row, rank), page_content(hashes[row], rank, 8192))
        with pytest.raises(kvtier.KvtierError, match="secret"):
            local_client(shared_node, group="g", group_secret=b"another secret..", staging_bytes=1 << 20).wait_ready(0)


def test_write_batches_through_small_staging(nodes: Nodes) -> None:
    node = nodes(ram="64MiB")
    with local_client(node, staging_bytes=256 << 10) as client:
        ns = client.register(LAYOUT)
        threads = [threading.Thread(target=write, args=(client, ns, chain(i, 100))) for i in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for i in range(4):
            with client.fetch(ns, chain(i, 100)) as lease:
                assert lease.usable_blocks == 100
                assert_pages(lease, chain(i, 100))


def test_reserve_fill_commit_by_rows(client: kvtier.Client) -> None:
    hashes = chain(60 + client.streamed, 5)
    ns = client.register(LAYOUT)
    with client.reserve(ns, hashes) as reservation:
        assert reservation.blocks == [0, 1, 2, 3, 4]
        for row in range(5):
            for part in range(2):
                page = reservation.page(row, part)
                page[:] = page_content(hashes[row], part, page.size)

        # A committed row can be neither written nor committed again.
        assert reservation.commit([1, 0]) == [kvtier.WriteOutcome.COMMITTED] * 2
        with pytest.raises(kvtier.ClosedError):
            reservation.page(1)

        with pytest.raises(kvtier.ClosedError):
            reservation.commit([1])
        assert reservation.commit([2]) == [kvtier.WriteOutcome.COMMITTED]

    # Leaving the block aborted rows 3 and 4.
    reservation.abort()
    with pytest.raises(kvtier.ClosedError):
        reservation.commit()

    with client.fetch(ns, hashes) as lease:
        assert lease.usable_blocks == 3, "uncommitted rows must miss"
        assert_pages(lease, hashes)

    second_reservation = client.reserve(ns, hashes)
    assert second_reservation.outcomes == [kvtier.WriteOutcome.EXISTS] * 3 + [kvtier.WriteOutcome.RESERVED] * 2
    second_reservation.abort()


def test_exception_in_fill_aborts_reservation(client: kvtier.Client) -> None:
    ns = client.register(LAYOUT)

    def fill(block: int, part: int, page: np.ndarray) -> None:
        raise RuntimeError("fill failed")

    with pytest.raises(RuntimeError, match="fill failed"):
        client.write(ns, chain(62 + client.streamed, 2), fill)
    assert not client._reconnector.conn.reservations
    write(client, ns, chain(62 + client.streamed, 2))


def test_unknown_method_fails_only_that_call(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    with local_client(nodes()) as client:
        ns = client.register(LAYOUT)
        with grpc.insecure_channel(f"unix://{client.socket}") as channel:
            unknown = channel.unary_unary("/kvtier.v1.PagesService/Unknown", lambda m: m.SerializeToString())
            monkeypatch.setattr(client._reconnector.conn.pages, "Drop", unknown)
            with pytest.raises(kvtier.IncompatibleError):
                client.drop(ns, chain(1, 8))
        assert client.attached


def test_prefetch_and_retention(nodes: Nodes) -> None:
    node = nodes(nvme="128MiB")
    with local_client(node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(1, 8)
        write(client, ns, hashes)
        accepted = [kvtier.ItemOutcome.ACCEPTED]
        assert client.retain(ns, hashes, kvtier.Retention(80, ttl=60, refresh_on_hit=True)) == accepted * 8
        assert client.retain(ns, chain(7, 2), kvtier.Retention(1)) == [kvtier.ItemOutcome.MISSING] * 2

        with pytest.raises(kvtier.InvalidError):
            client.retain(ns, hashes, kvtier.Retention(101))

        # Move the blocks to disk, so that the prefetch has something to load.
        client.demote(ns, hashes)
        eventually("the blocks to reach the disk", lambda: set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.NVME})
        ticket = client.prefetch(ns, hashes, priority=50)
        assert sorted(ticket) == list(range(8))
        assert ticket.wait(5) is kvtier.Reason.NONE

        ticket.cancel()
        assert client.prefetch(ns, hashes).admitted == 0, "nothing is left to prefetch"
        with client.fetch(ns, hashes) as lease:
            assert set(lease.tiers) == {kvtier.Tier.RAM}
            assert_pages(lease, hashes)


def test_progress_before_prefetch_response_is_replayed(shared_node: Node) -> None:
    """Early progress is replayed even after undelivered progress has filled the buffer."""
    with local_client(shared_node) as client:
        conn = client._connection()
        conn.prefetches_in_flight = 1
        for ticket_id in range(1 << 40, (1 << 40) + 1100):
            conn._handle_progress(pb.PrefetchProgress(ticket=ticket_id, ready=bytes(4)))
            conn._handle_progress(pb.PrefetchProgress(ticket=ticket_id, done=True))
            # Progress for a ticket that is never registered, as after a failed Prefetch call.
            conn._handle_progress(pb.PrefetchProgress(ticket=-ticket_id % (1 << 64), done=True))
            ticket = kvtier.Ticket(conn, ticket_id, blocks=1, admitted=1, refused=0)
            conn.register_ticket(ticket)
            assert (ticket.ended, ticket.ready) == (kvtier.Reason.NONE, [0])
        conn.end_prefetch_call()
        assert not conn._early_progress


def test_bad_input(shared_node: Node) -> None:
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        for invalid_hashes in ([b"short"], chain(1, 1) * (2**20 + 1)):
            with pytest.raises(kvtier.InvalidError):
                client.fetch(ns, invalid_hashes)

        with pytest.raises(kvtier.UnknownNamespaceError, match="register"):
            client.fetch(kvtier.Namespace(bytes(32), LAYOUT), chain(1, 1))
        with pytest.raises(kvtier.BadLayoutError, match="block_tokens"):
            client.register(layout_with(block_tokens=0))

        with pytest.raises(kvtier.BadLayoutError, match="attention"):
            client.register(layout_with(attention="magic"))
        with pytest.raises(kvtier.InvalidError):
            client.prefetch(ns, chain(1, 1), priority=101)
        with pytest.raises(kvtier.InvalidError):
            client.fetch(ns, chain(1, 1), timeout=-1)

    with pytest.raises(kvtier.ClosedError):
        client.fetch(ns, chain(1, 1))
    client.close()
    with remote_client(shared_node) as remote, pytest.raises(kvtier.InvalidError, match="socket="):
        remote.prefetch(remote.register(LAYOUT), chain(1, 1))


@pytest.mark.parametrize(
    "settings",
    [
        {"socket": "/x", "address": "h:1"},
        {"address": "h:1", "token": "secret"},
        {"socket": "/x", "group": "g"},
        {"socket": "/x", "group": "g", "group_secret": b"short"},
        {"socket": "/x", "call_timeout": 0},
        {"socket": "/x", "staging_bytes": -1},
    ],
)
def test_bad_settings(settings: dict) -> None:
    with pytest.raises(kvtier.InvalidError):
        kvtier.Client(**settings)


def test_namespaces_are_registered_again(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """A remote client registers again periodically, because a node drops unused, empty namespaces."""
    with remote_client(shared_node) as client:
        ns = client.register(LAYOUT)
        register = client._register
        calls = []
        monkeypatch.setattr(client, "_register", lambda *args: calls.append(args) or register(*args))
        client.lookup(ns, chain(81, 1))
        assert not calls

        conn = client._reconnector.conn
        assert conn is not None
        conn.registered_at -= 7 * 3600
        client.lookup(ns, chain(81, 1))
        client.lookup(ns, chain(81, 1))
        assert len(calls) == 1


def test_streamed_fetch_is_limited_by_budget(shared_node: Node) -> None:
    with remote_client(shared_node, read_buffer_bytes=100 << 10) as client:
        ns = client.register(LAYOUT)
        hashes = chain(80, 10)
        write(client, ns, hashes)
        lease = client.fetch(ns, hashes)
        assert lease.usable_blocks == 5
        assert lease.misses[-1].reason is kvtier.Reason.NO_SPACE

        assert_pages(lease, hashes)
        page = lease.page(4)
        lease.release()
        del lease
        assert client.read_budget.used > 0
        assert np.array_equal(page, page_content(hashes[4], 0, page.size)), "a private copy outlives its lease"
        del page
        eventually("the read budget to be released", lambda: client.read_budget.used == 0)


@pytest.mark.parametrize("connect", [local_client, remote_client])
def test_write_that_a_purge_overtakes_stores_nothing(nodes: Nodes, connect) -> None:
    node = nodes(listen="127.0.0.1:0")
    hashes = chain(1, 200)
    with connect(node, staging_bytes=256 << 10) as client:
        ns = client.register(LAYOUT)
        before = client.latest_purge()
        outcomes = client.write(ns, hashes, lambda block, part, _: node.purge() if (block, part) == (1, 0) else None)
        assert set(outcomes) == {kvtier.WriteOutcome.PURGED}
        assert set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.NONE}

        # Work that began before the purge stays fenced, and new work does not.
        eventually("the client to learn of the purge", lambda: client.latest_purge() > before)
        for began_after, want in ((before, "PURGED"), (client.latest_purge(), "COMMITTED")):
            assert client.write(ns, hashes[:1], lambda *_: None, began_after=began_after)[0].name == want


@pytest.mark.parametrize("connect", [local_client, remote_client])
def test_prompt_written_in_steps_is_evicted_from_its_end(nodes: Nodes, connect: Any) -> None:
    with connect(nodes(ram="16MiB", listen="127.0.0.1:0")) as client:
        ns, prompt = client.register(dataclasses.replace(LAYOUT, parts=(kvtier.Part("kv", 65536),))), chain(1, 64)
        for first in range(0, 64, 8):
            client.write(ns, prompt[first : first + 8], lambda *_: None, parent=prompt[first - 1] if first else b"")
        for other in range(100):
            client.write(ns, chain(2 + other, 4), lambda *_: None)
            found = client.lookup(ns, prompt, ask_node=True)
            assert found.usable_blocks == sum(map(bool, found.tiers))
        assert not found.usable_blocks
