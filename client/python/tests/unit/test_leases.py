"""Tests lease renewal and revocation, and the lifetime of arrays made from leases."""

from __future__ import annotations

import threading
import time

import numpy as np
import pytest
from conftest import LAYOUT, assert_pages, chain, eventually, local_client, page_content, write
from launcher import Node, Nodes

import kvtier
from kvtier.lease import LeaseState


@pytest.mark.e2e
def test_overdue_lease_is_renewed_and_then_revoked(nodes: Nodes) -> None:
    node = nodes()
    hashes = chain(1, 4)
    with local_client(node) as client, local_client(node, max_lease_duration=0.1) as non_renewing:
        for each in (client, non_renewing):
            ns = each.register(LAYOUT)
        write(client, ns, hashes)

        # non_renewing stops renewing after max_lease_duration, so the node revokes its lease.
        start = time.monotonic()
        ttl = 4.0
        renewed = client.fetch(ns, hashes, ttl=ttl)
        overdue = non_renewing.fetch(ns, hashes, ttl=ttl)
        page = overdue.page(0)
        eventually("the node to revoke the lease", lambda: overdue.ended is not None)
        assert isinstance(overdue.ended, kvtier.ExpiredError)

        with pytest.raises(kvtier.ExpiredError, match="fetch again"):
            overdue.page(1)
        assert np.array_equal(page, page_content(hashes[0], 0, page.size)), "existing views stay readable"
        overdue.check()
        eventually("the TTL to pass", lambda: time.monotonic() > start + 1.5 * ttl)
        assert renewed.ended is None, "a held lease is renewed automatically"

        del page
        with renewed:
            assert_pages(renewed, hashes)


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
    """Leases revoked before their fetch returns must end, even beyond the 64 IDs that the client remembers."""
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(303, 2)
        write(client, ns, hashes)
        with client.fetch(ns, hashes) as first:
            last_revoked_id = first.id + 100
        client._connection()._revoke(list(range(first.id + 1, last_revoked_id + 1)))
        leases = [client.fetch(ns, hashes) for _ in range(101)]
        for lease in leases:
            assert (lease.ended is None) == (lease.id > last_revoked_id), (
                f"lease {lease.id}; revoked up to {last_revoked_id}"
            )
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
            views = []
            errors = []

            def create_view(lease: kvtier.Lease = lease, views: list = views, errors: list = errors) -> None:
                try:
                    views.append(lease.page(0))
                except kvtier.ClosedError as e:
                    errors.append(e)

            view_thread = threading.Thread(target=create_view)

            def racing_has_views(
                state: LeaseState,
                checks: list = checks,
                race_at_check: int = race_at_check,
                view_thread: threading.Thread = view_thread,
            ) -> bool:
                result = has_views(state)
                checks.append(result)
                if len(checks) == race_at_check:
                    view_thread.start()
                    view_thread.join(0.5)  # it may have to wait for the release
                return result

            with monkeypatch.context() as patch:
                patch.setattr(LeaseState, "has_views", property(racing_has_views))
                try:
                    lease.release()
                    released = True
                except kvtier.ViewsInUseError:
                    released = False

            if len(checks) >= race_at_check:
                view_thread.join()
                assert (bool(views), bool(errors)) == (not released, released), race_at_check
