"""Timeouts, cancellation and shutdown: every call is bounded, even if the node hangs."""

from __future__ import annotations

import contextlib
import dataclasses
import queue
import signal
import socket
import threading
import time
from typing import Any
from unittest import mock

import numpy as np
import pytest
from conftest import LAYOUT, chain, eventually, lease_count, local_client, page_content, remote_client, write
from launcher import Node, Nodes
from test_client import layout_with

import kvtier
from kvtier import _stream
from kvtier._transport.connection import Connection
from kvtier.v1 import pages_pb2 as pb


@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.e2e
def test_call_timeout_applies_when_node_hangs(nodes: Nodes, streamed: bool) -> None:
    """The per-call timeout must cover cleanup too. Any wait for a client default would hang the test."""
    node = nodes(listen="127.0.0.1:0")
    with (remote_client if streamed else local_client)(node, stall_timeout=3600.0, call_timeout=3600.0) as client:
        ns = client.register(LAYOUT)
        hashes = chain(1, 2)

        def fill(block: int, part: int, page: np.ndarray) -> None:
            page[:] = page_content(hashes[block], part, page.size)
            if (block, part) == (1, 1):
                node.freeze()

        try:
            with pytest.raises(kvtier.ExpiredError):
                client.write(ns, hashes, fill, timeout=5)
            node.freeze()  # in case the write expired before fill froze the node
            with pytest.raises(kvtier.ExpiredError):
                client.write(ns, chain(2, 2), fill, timeout=0.5)
            with pytest.raises(kvtier.ExpiredError):
                client.fetch(ns, hashes, timeout=0.5, call_timeout=None if streamed else 0.5)
        finally:
            node.thaw()


def test_call_racing_with_breaker_fails_fast(freezable_node: Node) -> None:
    """A call that obtained the connection just before the circuit breaker opened must also fail at once."""
    node = freezable_node
    with local_client(node, stall_timeout=1.0, call_timeout=600.0) as client:
        ns = client.register(LAYOUT)
        conn = client._connection()
        request = pb.AttachRequest(renew=pb.RenewRequest())
        node.freeze()
        try:
            with pytest.raises(kvtier.UnavailableError):
                client.fetch(ns, chain(1, 1))
            with pytest.raises(kvtier.UnavailableError, match="silent"):
                conn.call(request, 5.0)
        finally:
            node.thaw()
        client.wait_ready(60)
        conn.call(request, 60.0)


def test_streamed_fetch_limits_the_load_to_less_than_the_call_timeout(nodes: Nodes) -> None:
    """Otherwise a hung disk causes an error instead of misses. The simulation checks that nodes keep to the limit."""
    with remote_client(nodes(listen="127.0.0.1:0"), call_timeout=60.0) as client:
        ns = client.register(LAYOUT)
        pages = client._connection().pages
        with mock.patch.object(pages, "ReadPages", wraps=pages.ReadPages) as read_pages:
            client.fetch(ns, chain(1, 1), timeout=600.0, call_timeout=600.0)

    request = read_pages.call_args.args[0]
    assert 0 < request.timeout.ToSeconds() < 60


@pytest.mark.parametrize("mode", [kvtier.Mode.PREFIX, kvtier.Mode.SET])
@pytest.mark.e2e
def test_streamed_fetch_returns_partial_result_on_timeout(
    nodes: Nodes, mode: kvtier.Mode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = nodes(listen="127.0.0.1:0")
    layout = layout_with(parts=(kvtier.Part("kv", 1 << 20),))
    hashes = chain(1, 60)
    with remote_client(node, call_timeout=120.0) as client:
        ns = client.register(layout)
        write(client, ns, hashes)
        real_checksum = _stream.page_checksum
        received = []

        def freeze_on_second_page(page: np.ndarray) -> int:
            received.append(page.size)
            if len(received) == 2:
                node.freeze()  # pages already sent still arrive, but not all 60
            return real_checksum(page)

        monkeypatch.setattr(_stream, "page_checksum", freeze_on_second_page)
        for timeout in (2.0, 10.0, 50.0):  # the machine may be busy
            try:
                lease = client.fetch(ns, hashes, mode=mode, timeout=timeout)
            except kvtier.ExpiredError:
                continue
            finally:
                node.thaw()
            if lease.usable_blocks:
                break

        usable = lease.usable_blocks
        assert 0 < usable < 60
        assert lease.rows == (usable if mode is kvtier.Mode.PREFIX else 60)
        assert sum(s.count for s in lease.misses if s.reason is kvtier.Reason.TIMEOUT) == 60 - usable
        assert client.read_budget.used == usable << 20, "unused budget must be released"

        for row in range(usable):
            page = lease.page(row)
            assert np.array_equal(page, page_content(hashes[row], 0, page.size))


@pytest.mark.e2e
def test_stalled_stream_opens_breaker(freezable_node: Node) -> None:
    node = freezable_node
    with remote_client(node, stall_timeout=1.0) as client:
        eventually("the connection", lambda: client.attached)
        ns = client.register(LAYOUT)
        reservations = [client.reserve(ns, chain(i, 1)) for i in range(8)]
        conn = client._connection()
        conn.timeouts = dataclasses.replace(conn.timeouts, call=3.0)
        node.freeze()
        errors: list[type] = []

        # The first commit times out for lack of progress. That arms the breaker, which fails a
        # later one.
        try:
            while kvtier.UnavailableError not in errors:
                with pytest.raises((kvtier.ExpiredError, kvtier.UnavailableError)) as failed:
                    reservations.pop().commit()
                errors.append(failed.type)
            assert errors[0] is kvtier.ExpiredError
        finally:
            node.thaw()


@pytest.mark.e2e
def test_other_transfers_do_not_mask_hung_node(freezable_node: Node) -> None:
    node = freezable_node
    with remote_client(node, stall_timeout=1.0) as client:
        eventually("the connection", lambda: client.attached)
        ns = client.register(LAYOUT)
        slow_reservation, other_reservation = (client.reserve(ns, chain(i, 1), durable=True) for i in range(2))
        conn = client._connection()
        errors = []

        def commit_slowly() -> None:
            try:
                slow_reservation.commit(durable=True, timeout=3600)
            except kvtier.KvtierError as e:
                errors.append(type(e))

        # One transfer waits indefinitely. When a second one stalls, the breaker must fail the first
        # too.
        commit_thread = threading.Thread(target=commit_slowly)
        node.freeze()
        try:
            commit_thread.start()
            eventually("the transfer to start", lambda: conn._transfers)
            conn.timeouts = dataclasses.replace(conn.timeouts, call=3.0)
            with pytest.raises(kvtier.ExpiredError):
                other_reservation.commit()
            eventually("the breaker to open", lambda: conn.breaker_open)
            commit_thread.join(60)
            assert errors == [kvtier.UnavailableError]
        finally:
            node.thaw()
            commit_thread.join()


@pytest.mark.e2e
def test_stalled_stream_fails_without_waiting_for_breaker(nodes: Nodes) -> None:
    node = nodes(listen="127.0.0.1:0")
    with remote_client(node, stall_timeout=600.0) as client:
        ns = client.register(LAYOUT)
        errors = []
        reservation = client.reserve(ns, chain(1, 1))
        conn = client._connection()

        def commit() -> None:
            try:
                reservation.commit()
            except kvtier.KvtierError as e:
                errors.append(type(e))

        conn.timeouts = dataclasses.replace(conn.timeouts, call=2.0)
        commit_thread = threading.Thread(target=commit)
        node.freeze()
        try:
            commit_thread.start()
            eventually("the transfer to start", lambda: conn._transfers)
            conn.timeouts = dataclasses.replace(conn.timeouts, call=3600.0)  # affects only later calls
            eventually("the commit to fail", lambda: errors)
            assert errors == [kvtier.ExpiredError]
        finally:
            node.thaw()
            commit_thread.join()


def test_close_during_reconnect(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    client = remote_client(shared_node)
    eventually("the connection", lambda: client.attached)
    reconnector = client._reconnector
    old_conn = client._connection()
    started = threading.Event()
    connect = client._reconnector._connect

    def connect_after_close() -> Connection:
        started.set()
        assert reconnector._closing.wait(60)
        return connect()

    monkeypatch.setattr(reconnector, "_connect", connect_after_close)
    old_conn.fail(kvtier.UnavailableError("lost"))
    assert started.wait(60)
    close_thread = threading.Thread(target=client.close, daemon=True)
    close_thread.start()
    close_thread.join(60)
    assert not close_thread.is_alive()


@pytest.mark.parametrize("method", ["_register", "_attach"])
def test_close_while_reconnecting_to_hung_node(nodes: Nodes, monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    node = nodes()
    client = local_client(node, call_timeout=600.0, dial_timeout=600.0)
    for i in range(3):
        client.register(layout_with(model=f"model {i}"))

    frozen = threading.Event()
    owner = client if method == "_register" else client._reconnector
    real = getattr(owner, method)

    def hang(*args: Any) -> Any:
        node.freeze()
        frozen.set()
        return real(*args)

    monkeypatch.setattr(owner, method, hang)
    client._connection().fail(kvtier.UnavailableError("lost"))
    assert frozen.wait(60)
    close_thread = threading.Thread(target=client.close, daemon=True)
    close_thread.start()
    close_thread.join(60)
    assert not close_thread.is_alive()


def test_reconnect_registers_all_namespaces(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """A registration that times out is retried on the next connection."""
    node = nodes()
    calls = []
    with local_client(node) as client:
        namespaces = [client.register(layout_with(model=f"model {i}")) for i in range(3)]
        register = client._register

        def time_out_second_call(*args: Any) -> kvtier.Namespace:
            calls.append(args)
            if len(calls) == 2:
                raise kvtier.ExpiredError("no answer")
            return register(*args)

        monkeypatch.setattr(client, "_register", time_out_second_call)
        node.kill()
        node.start()
        eventually("all namespaces to be registered again", lambda: len(calls) == 5)
        client.wait_ready(60)
        for ns in namespaces:
            assert client.lookup(ns, chain(1, 1), ask_node=True).usable_blocks == 0


@pytest.mark.e2e
def test_round_trip_estimate_ignores_outlier(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    unary = Connection.unary
    calls = []

    def delay_second_call(conn: Connection, *call: Any, **overrides: Any) -> Any:
        answer = unary(conn, *call, **overrides)
        calls.append(call)
        if len(calls) == 2:
            time.sleep(2)
        return answer

    monkeypatch.setattr(Connection, "unary", delay_second_call)
    with remote_client(shared_node, stall_timeout=0.1) as client:
        conn = client._reconnector.conn
        assert conn is not None
        assert conn._stall_timeout < 0.1 + 2 * 2, "the 2 s outlier must not count as the round-trip time"


@pytest.mark.parametrize("streamed", [False, True])
def test_write_does_not_deadlock_on_own_reservation(
    nodes: Nodes, streamed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kvtier.reservation, "_STAGING_TIMEOUT", 0.1)
    node = nodes(listen="127.0.0.1:0")
    with (remote_client if streamed else local_client)(node, staging_bytes=256 << 10) as client:
        ns = client.register(LAYOUT)
        with client.reserve(ns, chain(1, 100)) as reservation:
            assert 0 < reservation.rows < 100
            with pytest.raises(kvtier.NoSpaceError, match="abort them first"):
                write(client, ns, chain(2, 100))
            with pytest.raises(kvtier.ExpiredError):
                write(client, ns, chain(2, 100), timeout=0.5)
        write(client, ns, chain(2, 100))


def test_write_retries_if_staging_is_freed_before_it_waits(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Staging that is freed just after a refused Reserve must not be mistaken for staging that is too small."""
    with local_client(nodes(), staging_bytes=256 << 10) as client:
        ns = client.register(LAYOUT)
        holder = client.reserve(ns, chain(1, 100))
        reserve = client.reserve

        def reserve_then_free(*args: Any, **kwargs: Any) -> kvtier.Reservation:
            reservation = reserve(*args, **kwargs)
            holder.abort()
            return reservation

        monkeypatch.setattr(client, "reserve", reserve_then_free)
        write(client, ns, chain(2, 100))
        assert client.lookup(ns, chain(2, 100)).usable_blocks == 100


def test_write_fails_if_empty_staging_has_no_room(nodes: Nodes) -> None:
    with local_client(nodes(), staging_bytes=256 << 10) as client:
        ns = client.register(LAYOUT)
        with client.reserve(ns, chain(1, 100)):
            # Hide the reservation from the client, so that its full staging area looks empty.
            client._connection().reservations.clear()
            with pytest.raises(kvtier.NoSpaceError, match="smaller than one block"):
                write(client, ns, chain(2, 1), timeout=60)


class _InterruptError(BaseException):
    """Stands in for KeyboardInterrupt."""


def test_interrupted_fetch_leaks_no_lease(nodes: Nodes) -> None:
    node = nodes(http_listen="127.0.0.1:0")
    with local_client(node, stall_timeout=600.0, call_timeout=120.0) as client:
        ns = client.register(LAYOUT)
        hashes = chain(1, 4)
        write(client, ns, hashes)
        mux = client._connection().mux

        def raise_interrupt(*_: object) -> None:
            raise _InterruptError

        def interrupt() -> None:
            eventually("the call to be sent", lambda: mux.waiting)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

        # Interrupt the fetch while it waits for the frozen node, which grants the lease later.
        before = signal.signal(signal.SIGUSR1, raise_interrupt)
        node.freeze()
        thread = threading.Thread(target=interrupt)
        try:
            thread.start()
            with pytest.raises(_InterruptError):
                client.fetch(ns, hashes, ttl=3600)
            assert not mux.waiting
        finally:
            thread.join()
            signal.signal(signal.SIGUSR1, before)
            node.thaw()
        with client.fetch(ns, hashes):  # ordered after the interrupted fetch on the stream
            eventually("the interrupted fetch's lease to end", lambda: lease_count(node) == 1)


class _SlowProxy:
    """A TCP proxy that adds latency and, if `slow` is set, throttles data sent to the client."""

    def __init__(self, address: str, delay: float = 0.0) -> None:
        host, _, port = address.rpartition(":")
        self._upstream_address = (host, int(port))
        self._delay = delay
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.slow = False
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                downstream = self._listener.accept()[0]
                upstream = socket.create_connection(self._upstream_address)
                for source, sink in ((downstream, upstream), (upstream, downstream)):
                    pipe: queue.Queue[tuple[float, bytes]] = queue.Queue(1)
                    threading.Thread(target=self._read, args=(source, pipe), daemon=True).start()
                    threading.Thread(target=self._write, args=(pipe, sink, source is upstream), daemon=True).start()

    def _read(self, source: socket.socket, pipe: queue.Queue[tuple[float, bytes]]) -> None:
        data = b"?"
        while data:
            try:
                data = source.recv(1 << 16)
            except OSError:
                data = b""
            pipe.put((time.monotonic() + self._delay, data))

    def _write(self, pipe: queue.Queue[tuple[float, bytes]], sink: socket.socket, to_client: bool) -> None:
        while True:
            due, data = pipe.get()
            time.sleep(max(due - time.monotonic(), 0) + (0.1 if to_client and self.slow else 0))
            if not data:
                break
            with contextlib.suppress(OSError):
                sink.sendall(data)
        sink.close()

    def close(self) -> None:
        self._listener.close()


@pytest.mark.e2e
def test_high_latency_does_not_open_breaker(shared_node: Node) -> None:
    proxy = _SlowProxy(shared_node.address, delay=0.5)
    with kvtier.Client(address=proxy.address, stall_timeout=0.5, call_timeout=60, dial_timeout=60) as client:
        eventually("the connection", lambda: client.attached)
        ns = client.register(LAYOUT)
        hashes = chain(710, 2)
        write(client, ns, hashes)
        assert client.fetch(ns, hashes).usable_blocks == 2
    proxy.close()


@pytest.mark.e2e
def test_slow_transfer_does_not_open_breaker(shared_node: Node) -> None:
    """Other responses queue behind the pages for longer than the stall timeout."""
    proxy = _SlowProxy(shared_node.address)
    with kvtier.Client(address=proxy.address, stall_timeout=1.0, call_timeout=60, dial_timeout=60) as client:
        eventually("the connection", lambda: client.attached)
        ns = client.register(layout_with(parts=(kvtier.Part("kv", 1 << 20),)))
        hashes = chain(700, 4)
        write(client, ns, hashes)
        conn = client._connection()
        leases = []
        proxy.slow = True
        fetch_thread = threading.Thread(target=lambda: leases.append(client.fetch(ns, hashes)))
        fetch_thread.start()
        eventually("the page transfer to start", lambda: conn._transfers)
        assert client.lookup(ns, hashes).usable_blocks == 4
        fetch_thread.join()
        assert leases[0].usable_blocks == 4
    proxy.close()


@pytest.mark.e2e
def test_durable_commit_may_idle_for_its_whole_timeout(nodes: Nodes) -> None:
    """Unlike other streams, a durable commit is not cancelled after call_timeout without progress."""
    node = nodes(listen="127.0.0.1:0", nvme="128MiB")
    with remote_client(node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(1, 2)
        with client.reserve(ns, hashes, durable=True) as reservation:
            conn = client._connection()
            conn.timeouts = dataclasses.replace(conn.timeouts, call=0.5)
            node.freeze()
            thaw = threading.Timer(2, node.thaw)
            thaw.start()
            outcomes = reservation.commit(durable=True, timeout=120)
            thaw.join()
        assert outcomes == [kvtier.WriteOutcome.COMMITTED] * 2


def test_thread_exhaustion_makes_stream_unavailable(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with remote_client(shared_node) as client:
        ns = client.register(LAYOUT)
        hashes = chain(720, 2)
        write(client, ns, hashes)
        reservation = client.reserve(ns, chain(721, 1))
        start = threading.Thread.start

        def start_unless_refused(thread: threading.Thread) -> None:
            if thread.name == "kvtier-progress":
                raise RuntimeError("can't start new thread")
            start(thread)

        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", start_unless_refused)
            for call in (lambda: client.fetch(ns, hashes), reservation.commit):
                with pytest.raises(kvtier.UnavailableError, match="thread"):
                    call()

        reservation.abort()
        conn = client._connection()
        assert not conn._calls
        assert not conn._transfers
        assert client.read_budget.used == 0
