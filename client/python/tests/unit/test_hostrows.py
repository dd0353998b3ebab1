"""Tests HostRows, through which the node reads an engine's host pool directly."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import gc
import os
import threading
from pathlib import Path

import pytest
from conftest import LAYOUT, chain, eventually, local_client
from launcher import Node
from test_client import layout_with

import kvtier
from kvtier._transport.connection import Connection
from kvtier.hostrows import HostRows

# conda-forge builds Python against an old glibc, so it lacks these constants and os.memfd_create.
MFD_CLOEXEC, MFD_ALLOW_SEALING = 1, 2
F_ADD_SEALS, F_SEAL_SHRINK, F_SEAL_FUTURE_WRITE = 1033, 2, 16


def memfd_create(name: str) -> int:
    return ctypes.CDLL(None).memfd_create(name.encode(), MFD_CLOEXEC | MFD_ALLOW_SEALING)


def test_store_after_close_fails(shared_node: Node) -> None:
    with local_client(shared_node, fences=True) as client, open(memfd_create("rows"), "wb") as file:
        file.truncate(4096)
        rows = HostRows(client, file.fileno(), 4096, 1)
        rows.close()
        with pytest.raises(kvtier.ClosedError):
            rows.store(client.register(LAYOUT), chain(602, 1), [0])


@pytest.mark.parametrize("sealed", [False, True])
def test_node_maps_only_a_sealed_file(shared_node: Node, sealed: bool) -> None:
    def node_mappings() -> list[str]:
        lines = Path(f"/proc/{shared_node.pid}/maps").read_text().splitlines()
        return [line.split()[1] for line in lines if "memfd:mappable" in line]

    data, hashes = os.urandom(3 * 4096), chain(605 + sealed, 2)
    with (
        local_client(shared_node, fences=True) as client,
        open(memfd_create("mappable"), "wb", buffering=0) as file,
    ):
        file.write(data)
        if sealed:
            fcntl.fcntl(file, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_FUTURE_WRITE)
        ns = client.register(layout_with(parts=(kvtier.Part("kv", 4096),)))
        rows = HostRows(client, file.fileno(), 4096, 3)
        assert rows.store(ns, hashes, [2, 0]) == [kvtier.WriteOutcome.COMMITTED] * 2
        assert node_mappings() == (["r--s"] if sealed else [])
        with client.fetch(ns, hashes) as lease:
            assert [page.tobytes() for page in lease.pages()] == [data[8192:], data[:4096]]
        rows.close()

    del client, rows, lease  # the attachment ends with its last mapping
    eventually("the node to unmap the file", lambda: gc.collect() >= 0 and not node_mappings())


def test_slow_call_does_not_reinstate_old_attachment(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """A store that is paused across a reconnect must not reset the list of free fences.

    A fence is the shared counter that cancels a commit. If two calls shared one, an overwritten row
    could be stored.
    """
    got_connection = threading.Event()
    fence_acquired = threading.Event()
    with local_client(shared_node, fences=True) as client, open(memfd_create("rows"), "wb") as file:
        file.truncate(4096)
        ns = client.register(layout_with(parts=(kvtier.Part("kv", 4096),)))
        rows = HostRows(client, file.fileno(), 4096, 1)
        local_connection = client._local_connection
        assert rows.store(ns, chain(603, 1), [0])[0].stored

        old_conn = client._connection()

        def slow_connection(operation: str) -> Connection:
            conn = local_connection(operation)
            if not got_connection.is_set():
                got_connection.set()
                fence_acquired.wait(1)  # times out if the main thread is blocked on this call's lock
            return conn

        def store() -> None:
            with contextlib.suppress(kvtier.KvtierError):
                rows.store(ns, chain(604, 1), [0])

        # Pause a store just after it has obtained the old connection.
        monkeypatch.setattr(client, "_local_connection", slow_connection)
        slow_thread = threading.Thread(target=store)
        slow_thread.start()
        assert got_connection.wait(60)

        # Reconnect, and take one fence before and one after the paused store resumes.
        old_conn.fail(kvtier.UnavailableError("lost"))
        eventually("another attachment", lambda: client.attached and client._connection() is not old_conn)
        first_conn, _, _, first_fence = rows._acquire_fence(ns)
        fence_acquired.set()
        slow_thread.join()
        second_conn, _, _, second_fence = rows._acquire_fence(ns)
        assert first_conn is second_conn
        assert first_fence != second_fence, "two calls must not share a fence"
        rows.close()
