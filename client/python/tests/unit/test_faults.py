"""Tests failures of the node, the process and the caller."""

from __future__ import annotations

import contextlib
import os
import stat
import threading
from pathlib import Path

import numpy as np
import pytest
from conftest import LAYOUT, assert_pages, chain, eventually, local_client, page_content, remote_client, write
from launcher import Node, Nodes

import kvtier
from kvtier import check


def test_restart_serves_from_nvme_and_keeps_old_views(nodes: Nodes) -> None:
    node = nodes(nvme="128MiB")
    hashes = chain(1, 20)
    with local_client(node) as client:
        ns = client.register(LAYOUT)
        write(client, ns, hashes, durable=True)
        lease = client.fetch(ns, hashes)
        page = lease.page(3)
        reservation = client.reserve(ns, chain(2, 1))
        node.stop()
        eventually("the disconnect to end the lease", lambda: not client.attached and lease.ended is not None)

        # While the node is down, new calls fail but the existing view stays readable.
        with pytest.raises(kvtier.UnavailableError):
            client.fetch(ns, hashes)
        assert np.array_equal(page, page_content(hashes[3], 0, page.size)), "a view outlives its daemon"
        with pytest.raises(kvtier.UnavailableError):
            lease.page(4)

        with pytest.raises(kvtier.UnavailableError, match="reserve again"):
            reservation.commit()
        reservation.abort()

        # After the restart, the pages come from disk.
        node.start()
        client.wait_ready(30)

        with client.fetch(ns, hashes, timeout=20) as new_lease:
            assert new_lease.usable_blocks == 20
            assert set(new_lease.tiers) == {kvtier.Tier.NVME}
            assert_pages(new_lease, hashes)

        assert np.array_equal(page, page_content(hashes[3], 0, page.size))
        del page
        lease.release()


@pytest.mark.parametrize("streamed", [False, True])
def test_durable_write_flushes_existing_ram_blocks(nodes: Nodes, streamed: bool) -> None:
    node = nodes(nvme="128MiB", flush_after="1h", listen="127.0.0.1:0")
    hashes = chain(1, 10)
    with (remote_client if streamed else local_client)(node) as client:
        ns = client.register(LAYOUT)
        write(client, ns, hashes)
        assert set(write(client, ns, hashes, durable=True)) == {kvtier.WriteOutcome.EXISTS}
        node.kill()

    node.start()
    with local_client(node) as client, client.fetch(client.register(LAYOUT), hashes, timeout=20) as lease:
        assert_pages(lease, hashes)
        assert lease.usable_blocks == 10


def test_durable_write_gets_longer_reserve_timeout(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """A durable write may wait for its whole timeout, but a non-durable one for at most one second."""
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        timeouts = []
        reserve = client.reserve

        def record_timeout(*args: object, **kwargs: object) -> kvtier.Reservation:
            timeouts.append(kwargs["timeout"])
            return reserve(*args, **kwargs)

        monkeypatch.setattr(client, "reserve", record_timeout)
        for durable in (False, True):
            write(client, ns, chain(420, 2), durable=durable, timeout=3000)
        write(client, ns, chain(420, 2), durable=True)

    assert timeouts[0] == 1
    assert 20 < timeouts[1] <= 3000
    assert timeouts[2] == 20, "without a timeout, a durable write uses the client's call_timeout"


def test_killed_node_misses_until_reconnect(nodes: Nodes) -> None:
    node = nodes(nvme="128MiB")
    hashes = chain(1, 10)
    with local_client(node) as client, local_client(node) as other:
        ns = client.register(LAYOUT)
        write(client, ns, hashes, durable=True)
        node.kill()
        for caller in (client, other):
            eventually("the disconnect", lambda caller=caller: not caller.attached)
            with pytest.raises(kvtier.UnavailableError):
                caller.lookup(ns, hashes)

        node.start()
        for caller in (client, other):
            caller.wait_ready(30)
            assert caller.fetch(ns, hashes, timeout=20).usable_blocks == 10


def test_breaker(freezable_node: Node) -> None:
    """The circuit breaker fails calls quickly while the node hangs, and closes when it recovers."""
    node = freezable_node
    hashes = chain(1, 4)
    for streamed in (False, True):
        target = {"address": node.address} if streamed else {"socket": node.socket}
        with kvtier.Client(**target, stall_timeout=0.2, dial_timeout=30, call_timeout=20) as client:
            client.wait_ready(30)
            ns = client.register(LAYOUT)
            write(client, ns, hashes)
            node.freeze()
            try:
                # Waiting for the call timeout instead of the breaker would raise ExpiredError.
                with pytest.raises(kvtier.UnavailableError):
                    client.fetch(ns, hashes) if streamed else client.lookup(ns, hashes, ask_node=True)
                for _ in range(100):
                    with pytest.raises(kvtier.UnavailableError, match="not responding"):
                        client.fetch(ns, hashes)
            finally:
                node.thaw()

            eventually("the breaker to close", lambda client=client: client.attached)
            with client.fetch(ns, hashes) as lease:
                assert_pages(lease, hashes)


def test_no_node(tmp_path: Path) -> None:
    with kvtier.Client(str(tmp_path / "none.sock")) as client:
        assert not client.attached
        with pytest.raises(kvtier.UnavailableError, match="kvtier serve"):
            client.lookup(kvtier.Namespace(bytes(32), LAYOUT), chain(1, 1))
        with pytest.raises(kvtier.UnavailableError):
            client.wait_ready(0.05)


@pytest.mark.skipif(os.getuid() != 0, reason="needs to become another user")
def test_socket_permission_denied(nodes: Nodes) -> None:
    node = nodes()
    os.chmod(node.directory, 0o755)
    assert stat.S_IMODE(os.stat(node.socket).st_mode) == 0o660

    # Connect from a child that has dropped to an unprivileged user and group.
    pid = os.fork()
    if pid == 0:
        code = 1
        with contextlib.suppress(BaseException):
            os.setgid(65534)
            os.setgroups([])
            os.setuid(65534)
            try:
                kvtier.Client(node.socket)
            except kvtier.DeniedError as e:
                code = 0 if "group" in str(e) else 2
        os._exit(code)
    assert os.waitpid(pid, 0)[1] == 0


def test_tenant_isolation(tmp_path: Path, nodes: Nodes) -> None:
    secrets = {"a": "a" * 40, "b": "b" * 40}
    config = tmp_path / "config.yaml"
    lines = [f"  - name: {name}\n    tokens: [{{secret: {secret}}}]" for name, secret in secrets.items()]
    config.write_text("\n".join(["tenants:", *lines, ""]))
    node = nodes(config=str(config))
    hashes = chain(1, 4)
    small_staging = {"staging_bytes": 1 << 20}

    with (
        local_client(node, token=secrets["a"], **small_staging) as a,
        local_client(node, token=secrets["b"], **small_staging) as b,
    ):
        assert (a.tenant, b.tenant) == ("a", "b")
        ns_a = a.register(LAYOUT)
        ns_b = b.register(LAYOUT)
        assert ns_a.id != ns_b.id
        write(a, ns_a, hashes)
        assert a.lookup(ns_a, hashes).usable_blocks == 4
        assert b.lookup(ns_b, hashes).usable_blocks == 0
        with pytest.raises(kvtier.UnknownNamespaceError):
            b.fetch(ns_a, hashes)
    with pytest.raises(kvtier.DeniedError):
        local_client(node, token="wrong-token-wrong-token-wrong-token")


def test_socket_of_another_program(tmp_path: Path) -> None:
    import socket

    path = str(tmp_path / "s")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(8)
        with kvtier.Client(path, dial_timeout=0.3) as client:
            assert not client.attached, "an unresponsive socket counts as an unavailable node"


@pytest.mark.e2e
def test_check(shared_node: Node, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert check.main(["--socket", shared_node.socket]) == 0
    assert "fetch" in capsys.readouterr().out
    assert check.main(["--address", shared_node.address]) == 0
    capsys.readouterr()
    assert check.main(["--socket", str(tmp_path / "none")]) == 1
    assert "kvtier serve" in capsys.readouterr().out


def test_check_waits_for_a_busy_node(freezable_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    register = kvtier.Client.register

    def pause_node_and_register(self: kvtier.Client, layout: kvtier.Layout) -> kvtier.Namespace:
        freezable_node.freeze()
        thaw = threading.Timer(0.5, freezable_node.thaw)
        thaw.start()
        try:
            return register(self, layout)
        finally:
            thaw.join()

    monkeypatch.setattr(kvtier.Client, "register", pause_node_and_register)
    assert check.main(["--socket", freezable_node.socket]) == 0


def test_check_reports_node_failure(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node = nodes()
    fetch = kvtier.Client.fetch

    def kill_node_and_fetch(self: kvtier.Client, *args: object, **kwargs: object) -> kvtier.Lease:
        node.kill()
        return fetch(self, *args, **kwargs)

    monkeypatch.setattr(kvtier.Client, "fetch", kill_node_and_fetch)
    assert check.main(["--socket", node.socket]) == 1
    assert "FAIL  fetch" in capsys.readouterr().out


def test_remote_client_detects_node_exit(nodes: Nodes) -> None:
    node = nodes(listen="127.0.0.1:0")
    with remote_client(node) as client:
        ns = client.register(LAYOUT)
        write(client, ns, chain(1, 3))
        node.kill()
        eventually("the disconnect", lambda: not client.attached)
        with pytest.raises(kvtier.UnavailableError):
            client.fetch(ns, chain(1, 3))


def test_no_descriptor_leak(nodes: Nodes) -> None:
    node = nodes()
    before = len(os.listdir("/proc/self/fd"))
    for i in range(5):
        with local_client(node) as client:
            ns = client.register(LAYOUT)
            write(client, ns, chain(i, 4))
            with client.fetch(ns, chain(i, 4)) as lease:
                assert_pages(lease, chain(i, 4))
    del client, lease, ns
    eventually("the descriptors to be closed", lambda: len(os.listdir("/proc/self/fd")) <= before + 1)


def test_abandoned_reserve_frees_staging(freezable_node: Node) -> None:
    node = freezable_node
    with local_client(node, stall_timeout=0.2, staging_bytes=256 << 10) as client:
        ns = client.register(LAYOUT)
        node.freeze()
        try:
            with pytest.raises(kvtier.UnavailableError):
                client.reserve(ns, chain(1, 8))
        finally:
            node.thaw()

        eventually("the breaker to close", lambda: client.attached)

        def all_rows_reserved() -> bool:
            with client.reserve(ns, chain(1, 8)) as reservation:
                return reservation.rows == 8

        eventually("free staging space", all_rows_reserved)


def test_killed_node_raises_only_kvtier_errors(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC raises its own errors if the channel closes just before a call starts."""
    node = nodes(listen="127.0.0.1:0")
    with local_client(node) as client, remote_client(node) as remote:
        clients = [(caller, caller._connection(), caller.register(LAYOUT)) for caller in (client, remote)]
        reservations = [client.reserve(clients[0][2], chain(i, 1)) for i in range(32)]
        remote_reservations = [remote.reserve(clients[1][2], chain(100 + i, 1)) for i in range(4)]
        unexpected: list[BaseException] = []
        start = threading.Barrier(len(reservations) + len(remote_reservations) + 1)

        def commit(reservation: kvtier.Reservation) -> None:
            start.wait()
            try:
                with reservation:
                    reservation.commit()
            except kvtier.KvtierError:
                pass
            except BaseException as e:
                unexpected.append(e)

        threads = [
            threading.Thread(target=commit, args=(reservation,)) for reservation in reservations + remote_reservations
        ]
        for thread in threads:
            thread.start()

        # Kill the node while all of the commits are starting.
        start.wait()
        node.kill()
        for thread in threads:
            thread.join(30)

        assert not unexpected, unexpected
        for caller, conn, ns in clients:
            eventually("the connection to close", lambda conn=conn: conn._wake_fd < 0)
            # Simulate a thread that obtained the connection just before it closed.
            monkeypatch.setattr(caller, "_connection", lambda conn=conn: conn)
            for call in (
                lambda caller=caller, ns=ns: caller.lookup(ns, chain(1, 1), ask_node=True),
                lambda caller=caller, ns=ns: caller.fetch(ns, chain(1, 1)),
                lambda caller=caller, ns=ns: caller.reserve(ns, chain(1, 1)),
                lambda caller=caller: next(kvtier.migrate(caller, "s", "other")),
            ):
                with pytest.raises(kvtier.UnavailableError):
                    call()


def test_releases_reach_node_after_it_recovers(freezable_node: Node) -> None:
    """Aborts and releases sent during a hang must arrive, or their memory would stay pinned for minutes."""
    node = freezable_node
    with local_client(node, stall_timeout=0.2, staging_bytes=256 << 10) as client:
        client.wait_ready(30)
        ns = client.register(LAYOUT)
        hashes = chain(1, 2)
        write(client, ns, hashes)
        lease = client.fetch(ns, hashes)
        reservations = [client.reserve(ns, chain(2 + i, 4)) for i in range(2)]
        attachment = client.attachment
        node.freeze()

        try:
            reservations[0].abort()  # trips the breaker
            assert not client.attached
            reservations[1].abort()
            lease.release(wait=False)
        finally:
            node.thaw()

        client.wait_ready(30)

        def staging_is_free() -> bool:
            with client.reserve(ns, chain(5, 64)) as reservation:
                return reservation.rows > 8

        eventually("the whole staging area to be free", staging_is_free)
        client.drop(ns, hashes)
        eventually("the lease to be released", lambda: client.lookup(ns, hashes).tiers[0] is kvtier.Tier.NONE)
        assert client.attachment == attachment, "the client must not have reconnected"


def test_rows_are_closed_after_ambiguous_commit(freezable_node: Node) -> None:
    """After a commit fails without a response, the node may have committed the rows and reused their memory."""
    node = freezable_node
    with local_client(node, stall_timeout=0.2, staging_bytes=256 << 10) as client:
        client.wait_ready(30)
        ns = client.register(LAYOUT)
        hashes = chain(1, 1)
        reservation = client.reserve(ns, hashes)
        for part in range(2):
            reservation.page(0, part)[:] = 1

        node.freeze()
        try:
            with pytest.raises(kvtier.UnavailableError):
                reservation.commit()
        finally:
            node.thaw()

        client.wait_ready(30)
        with pytest.raises(kvtier.ClosedError):
            reservation.page(0)

        with pytest.raises(kvtier.InvalidError, match="no row"):
            reservation.commit()
        reservation.abort()
        write(client, ns, hashes)


def test_commit_can_be_retried_after_overload(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    with local_client(nodes()) as client:
        client.wait_ready(30)
        ns = client.register(LAYOUT)
        hashes = chain(1, 2)
        reservation = client.reserve(ns, hashes)
        for row in range(2):
            for part in range(2):
                page = reservation.page(row, part)
                page[:] = page_content(hashes[row], part, page.size)

        def raise_overloaded(*_: object) -> bytes:
            error = kvtier.UnavailableError("calls in flight")
            error.retry_after = 0.02
            raise error

        with monkeypatch.context() as patch:
            patch.setattr(reservation._sink, "commit", raise_overloaded)
            with pytest.raises(kvtier.UnavailableError):
                reservation.commit()
        assert reservation.commit() == [kvtier.WriteOutcome.COMMITTED] * 2


def test_wait_ready_is_notified_without_polling(freezable_node: Node) -> None:
    """Recovery, a reconnect and close each wake `wait_ready`, which would otherwise block until its timeout."""
    node = freezable_node

    def start_waiter(client: kvtier.Client) -> threading.Thread:
        errors.clear()

        def wait() -> None:
            try:
                client.wait_ready(120)
            except kvtier.KvtierError as e:
                errors.append(e)

        thread = threading.Thread(target=wait)
        thread.start()
        return thread

    errors: list[kvtier.KvtierError] = []
    with local_client(node, stall_timeout=0.2) as client:
        ns = client.register(LAYOUT)
        node.freeze()
        with pytest.raises(kvtier.UnavailableError):
            client.fetch(ns, chain(1, 1))

        thread = start_waiter(client)
        node.thaw()
        thread.join(60)
        assert not thread.is_alive(), "recovery must wake the waiter"
        assert not errors

        node.kill()
        eventually("the disconnect", lambda: not client.attached)
        thread = start_waiter(client)
        node.start()
        thread.join(60)
        assert not thread.is_alive(), "a reconnect must wake the waiter"
        assert not errors

        node.kill()
        eventually("the disconnect", lambda: not client.attached)
        thread = start_waiter(client)
        client.close()
        thread.join(60)
        assert not thread.is_alive(), "close must wake the waiter"
        assert [type(e) for e in errors] == [kvtier.ClosedError]


def test_socket_directory_at_another_path(nodes: Nodes) -> None:
    """A container may mount the socket directory at a different path than the node uses."""
    node = nodes()
    moved_directory = node.directory.rename(f"{node.directory}m")
    try:
        with kvtier.Client(
            socket=str(moved_directory / "k.sock"), dial_timeout=20.0, call_timeout=20.0, stall_timeout=20.0
        ) as client:
            client.register(LAYOUT)
    finally:
        moved_directory.rename(node.directory)
