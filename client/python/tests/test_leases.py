"""Tests lease renewal and revocation, and the lifetime of arrays made from leases."""

from __future__ import annotations

import threading
import time

import numpy as np
import pytest
from conftest import LAYOUT, Node, Nodes, assert_pages, chain, eventually, local_client, page_content, write

import kvtier
from kvtier.lease import LeaseState


@pytest.mark.e2e
def test_overdue_lease_is_renewed_and_then_revoked(nodes: Nodes) -> None:
    node = nodes()
    hashes = chain(1, 4)
    with local_client(node) as client, local_client(node, max_lease_duration=0.1) as short_hold:
        for each in (client, short_hold):
            ns = each.register(LAYOUT)
        write(client, ns, hashes)

        # short_hold stops renewing after max_lease_duration, so the node revokes its lease.
        start = time.monotonic()
        ttl = 4.0
        held = client.fetch(ns, hashes, ttl=ttl)
        overdue = short_hold.fetch(ns, hashes, ttl=ttl)
        page = overdue.page(0)
        eventually("revocation", lambda: overdue.ended is not None)
        assert isinstance(overdue.ended, kvtier.ExpiredError)

        with pytest.raises(kvtier.ExpiredError, match="fetch again"):
            overdue.page(1)
        assert np.array_equal(page, page_content(hashes[0], 0, page.size)), "existing views stay readable"
        overdue.check()
        eventually("the TTL to pass", lambda: time.monotonic() > start + 1.5 * ttl)
        assert held.ended is None, "a held lease is renewed automatically"

        del page
        with held:
            assert_pages(held, hashes)


def test_reused_slot_is_lost(shared_node: Node) -> None:
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(300, 2)
        write(client, ns, hashes)
        lease = client.fetch(ns, hashes)
        simulate_slot_reuse(lease, 1)
        with pytest.raises(kvtier.LostError, match="recompute"):
            lease.check()
        with pytest.raises(kvtier.LostError):
            lease.release()


def simulate_slot_reuse(lease: kvtier.Lease, row: int) -> None:
    """Change the generation in a slot reference, so that it no longer matches the node's."""
    slots = lease._state.slots = lease._state.slots.copy()
    slots["generation"][row] += np.uint64(1)


def test_revoked_lease_reports_loss_after_last_array(shared_node: Node) -> None:
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(301, 2)
        write(client, ns, hashes)
        intact = client.fetch(ns, hashes)
        lease = client.fetch(ns, hashes)
        pages = [each.page(0) for each in (intact, lease)]
        simulate_slot_reuse(lease, 0)
        client._connection()._revoke([intact.id, lease.id])
        del pages[:]
        intact.check()
        intact.release()

        for call in (lease.check, lease.release):
            with pytest.raises(kvtier.LostError):
                call()


def test_many_revocations_before_registration(shared_node: Node) -> None:
    """This happens when a process pauses with many fetches in flight."""
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(303, 2)
        write(client, ns, hashes)
        with client.fetch(ns, hashes) as first:
            last = first.id + 100
        client._connection()._revoke(list(range(first.id + 1, last + 1)))
        got = [client.fetch(ns, hashes) for _ in range(101)]
        for lease in got:
            assert (lease.ended is None) == (lease.id > last), f"lease {lease.id} of {first.id} to {last}"
            lease.release()


def test_release_is_atomic_with_view_creation(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """In every interleaving, either the release or the other thread's view creation fails."""
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(302, 2)
        write(client, ns, hashes)

        # Let another thread create a view right after the release's nth check for views.
        has_views = LeaseState.has_views.fget
        for race_at_check in range(1, 4):
            lease = client.fetch(ns, hashes)
            checks = []
            created = []
            failed = []

            def create_view(lease: kvtier.Lease = lease, created: list = created, failed: list = failed) -> None:
                try:
                    created.append(lease.page(0))
                except kvtier.ClosedError as e:
                    failed.append(e)

            other = threading.Thread(target=create_view)

            def racing_has_views(
                state: LeaseState,
                checks: list = checks,
                race_at_check: int = race_at_check,
                other: threading.Thread = other,
            ) -> bool:
                found = has_views(state)
                checks.append(found)
                if len(checks) == race_at_check:
                    other.start()
                    other.join(0.5)  # it may have to wait for the release
                return found

            with monkeypatch.context() as patch:
                patch.setattr(LeaseState, "has_views", property(racing_has_views))
                try:
                    lease.release()
                    released = True
                except kvtier.ViewsInUseError:
                    released = False

            if len(checks) >= race_at_check:
                other.join()
                assert (bool(created), bool(failed)) == (not released, released), race_at_check
