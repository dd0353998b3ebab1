"""Checks random operations on a real node against an in-memory model."""

from __future__ import annotations

import gc

import numpy as np
from conftest import LAYOUT, chain, local_client, page_content, remote_client, write
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test
from launcher import Nodes

import kvtier

CHAINS = 4
BLOCKS = 12


class CacheStateMachine(RuleBasedStateMachine):
    """Committed blocks hit with the right bytes and all others miss, under any sequence of operations."""

    nodes: Nodes
    local: kvtier.Client
    remote: kvtier.Client
    runs = 0

    def __init__(self) -> None:
        super().__init__()
        CacheStateMachine.runs += 1
        self.salt = CacheStateMachine.runs.to_bytes(4, "little")  # each run gets its own namespaces
        self.ns = {client: client.register(LAYOUT, self.salt) for client in (self.local, self.remote)}
        self.stored: set[tuple[int, int]] = set()  # the model: (chain number, position)
        self.leases: list[tuple[kvtier.Lease, list[bytes]]] = []
        self.arrays: list[tuple[np.ndarray, bytes]] = []

    def client(self, streamed: bool) -> kvtier.Client:
        return self.remote if streamed else self.local

    def stored_prefix(self, chain_number: int, limit: int) -> int:
        """Return the length of a chain's stored prefix according to the model, up to limit."""
        return next((i for i in range(limit) if (chain_number, i) not in self.stored), limit)

    @rule(chain_number=st.integers(0, CHAINS - 1), blocks=st.integers(1, BLOCKS), streamed=st.booleans())
    def write(self, chain_number: int, blocks: int, streamed: bool) -> None:
        client = self.client(streamed)
        write(client, self.ns[client], chain(chain_number, blocks))
        self.stored |= {(chain_number, i) for i in range(blocks)}

    @rule(
        chain_number=st.integers(0, CHAINS - 1), blocks=st.integers(1, BLOCKS), rows=st.sets(st.integers(0, BLOCKS - 1))
    )
    def reserve_fill_some_and_abort(self, chain_number: int, blocks: int, rows: set[int]) -> None:
        hashes = chain(chain_number, blocks)
        with self.local.reserve(self.ns[self.local], hashes) as reservation:
            filled = [row for row in sorted(rows) if row < reservation.rows]
            for row in filled:
                for part in range(2):
                    page = reservation.page(row, part)
                    page[:] = page_content(hashes[reservation.blocks[row]], part, page.size)
            if filled:
                assert set(reservation.commit(filled)) == {kvtier.WriteOutcome.COMMITTED}
            self.stored |= {(chain_number, reservation.blocks[row]) for row in filled}

    @rule(chain_number=st.integers(0, CHAINS - 1), blocks=st.integers(1, BLOCKS), streamed=st.booleans())
    def fetch(self, chain_number: int, blocks: int, streamed: bool) -> None:
        client = self.client(streamed)
        hashes = chain(chain_number, blocks)
        lease = client.fetch(self.ns[client], hashes)
        assert lease.usable_blocks == self.stored_prefix(chain_number, blocks)
        self.leases.append((lease, hashes))

    @rule(chain_number=st.integers(0, CHAINS - 1), streamed=st.booleans())
    def lookup(self, chain_number: int, streamed: bool) -> None:
        client = self.client(streamed)
        found = client.lookup(self.ns[client], chain(chain_number, BLOCKS))
        assert found.usable_blocks == self.stored_prefix(chain_number, BLOCKS)
        assert {i for i, tier in enumerate(found.tiers) if tier} == {i for n, i in self.stored if n == chain_number}

    @precondition(lambda self: self.leases)
    @rule(data=st.data())
    def view(self, data: st.DataObject) -> None:
        lease, hashes = data.draw(st.sampled_from(self.leases))
        if lease.rows:
            row = data.draw(st.integers(0, lease.rows - 1))
            self.arrays.append((lease.page(row)[8:-8], hashes[row]))

    @precondition(lambda self: self.leases)
    @rule(data=st.data(), wait=st.booleans())
    def release(self, data: st.DataObject, wait: bool) -> None:
        index = data.draw(st.integers(0, len(self.leases) - 1))
        lease, hashes = self.leases.pop(index)
        try:
            lease.release(wait)
        except kvtier.ViewsInUseError:
            assert any(block_hash in hashes for _, block_hash in self.arrays)

    @precondition(lambda self: self.arrays)
    @rule(data=st.data())
    def forget_view(self, data: st.DataObject) -> None:
        del self.arrays[data.draw(st.integers(0, len(self.arrays) - 1))]

    @precondition(lambda self: not self.leases and not self.arrays)
    @rule(chain_number=st.integers(0, CHAINS - 1), blocks=st.sets(st.integers(0, BLOCKS - 1), min_size=1))
    def drop(self, chain_number: int, blocks: set[int]) -> None:
        hashes = chain(chain_number, BLOCKS)
        self.local.renew()  # a round trip, so that earlier one-way releases are processed
        self.local.drop(self.ns[self.local], [hashes[i] for i in sorted(blocks)])
        self.stored -= {(chain_number, i) for i in blocks}

    @invariant()
    def every_view_shows_its_page(self) -> None:
        for array, block_hash in self.arrays:
            assert np.array_equal(array, page_content(block_hash, 0, 16 << 10)[8:-8])

    def teardown(self) -> None:
        self.arrays.clear()
        self.leases.clear()
        gc.collect()
        assert not self.local._reconnector.conn.leases, "a lease outlived its arrays"
        assert not self.local._reconnector.conn.reservations
        assert self.remote.read_budget.used == 0


def test_random_operations(nodes: Nodes) -> None:
    node = nodes(listen="127.0.0.1:0", ram="256MiB")
    with local_client(node) as local, remote_client(node) as remote:
        CacheStateMachine.local = local
        CacheStateMachine.remote = remote
        run_state_machine_as_test(
            CacheStateMachine,
            settings=settings(
                max_examples=40, stateful_step_count=30, deadline=None, suppress_health_check=list(HealthCheck)
            ),
        )
