"""No call takes longer than it was told, and none waits for ever."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import queue
import signal
import socket
import threading
import time
from typing import Any

import numpy as np
import pytest
from conftest import LAYOUT, Node, Nodes, chain, content, far, leases, patient, write
from test_client import changed, eventually

import kvtier
from kvtier import _stream, _writing
from kvtier._link import Link
from kvtier.aio import AsyncClient
from kvtier.v1 import pages_pb2 as pb


@pytest.mark.parametrize("streamed", [False, True])
def test_a_call_keeps_its_time_where_the_node_hangs(nodes: Nodes, streamed: bool) -> None:
    """Also with a breaker that is patient, and through the end of what a write began."""
    node = nodes(listen="127.0.0.1:0")
    with (far if streamed else patient)(node, stall_timeout=600.0, call_timeout=120.0) as client:
        ns, names = client.register(LAYOUT), chain(1, 2)

        def fill(block: int, part: int, page: np.ndarray) -> None:
            page[:] = content(names[block], part, page.size)
            if (block, part) == (1, 1):
                node.freeze()

        began = time.monotonic()
        try:
            with pytest.raises(kvtier.ExpiredError):
                client.write(ns, names, fill, timeout=5)
            node.freeze()  # if the time was over before it was filled
            with pytest.raises(kvtier.ExpiredError):
                client.write(ns, chain(2, 2), fill, timeout=0.5)
            with pytest.raises(kvtier.ExpiredError):
                client.fetch(ns, names, timeout=0.5, call_timeout=None if streamed else 0.5)
            assert time.monotonic() - began < 60
        finally:
            node.thaw()


def test_a_call_that_begins_as_the_breaker_opens_waits_for_nothing(nodes: Nodes) -> None:
    """It has looked at the link before."""
    node = nodes()
    with patient(node, stall_timeout=1.0, call_timeout=600.0) as client:
        ns, link = client.register(LAYOUT), client._up()
        request = pb.AttachRequest(renew=pb.RenewRequest())
        node.freeze()
        try:
            with pytest.raises(kvtier.UnavailableError):
                client.fetch(ns, chain(1, 1))
            with pytest.raises(kvtier.UnavailableError, match="silent"):
                link.ask(request, 5.0)
        finally:
            node.thaw()
        client.wait_ready(60)
        link.ask(request, 60.0)


@pytest.mark.parametrize("mode", [kvtier.Mode.PREFIX, kvtier.Mode.SET])
def test_a_streamed_fetch_gives_what_came_in_time(
    nodes: Nodes, mode: kvtier.Mode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = nodes(listen="127.0.0.1:0")
    layout, names = changed(parts=(kvtier.Part("kv", 1 << 20),)), chain(1, 60)
    with far(node, call_timeout=120.0) as client:
        ns = client.register(layout)
        write(client, ns, names)
        real, came = _stream.page_checksum, []

        def checksum(page: np.ndarray) -> int:
            came.append(page.size)
            if len(came) == 2:
                node.freeze()  # what it has sent already still comes: less than all
            return real(page)

        monkeypatch.setattr(_stream, "page_checksum", checksum)
        for timeout in (2.0, 10.0, 50.0):  # the machine may be busy
            try:
                lease = client.fetch(ns, names, mode=mode, timeout=timeout)
            except kvtier.ExpiredError:
                continue
            finally:
                node.thaw()
            if lease.usable_blocks:
                break
        have = lease.usable_blocks
        assert 0 < have < 60
        assert lease.rows == (have if mode is kvtier.Mode.PREFIX else 60)
        assert sum(s.count for s in lease.misses if s.reason is kvtier.Reason.TIMEOUT) == 60 - have
        assert client.private.used == have << 20, "the rest of the room is given back"
        for row in range(have):
            page = lease.page(row)
            assert np.array_equal(page, content(names[row], 0, page.size))


def test_a_node_that_hangs_under_streamed_pages_costs_its_time_once(nodes: Nodes) -> None:
    node = nodes(listen="127.0.0.1:0")
    with far(node, stall_timeout=1.0) as client:
        eventually("a link", lambda: client.attached)
        ns = client.register(LAYOUT)
        reservations = [client.reserve(ns, chain(i, 1)) for i in range(8)]
        link = client._up()
        link.times = dataclasses.replace(link.times, call=3.0)
        node.freeze()
        errors: list[type] = []
        try:
            while kvtier.UnavailableError not in errors:
                with pytest.raises((kvtier.ExpiredError, kvtier.UnavailableError)) as failed:
                    reservations.pop().commit()
                errors.append(failed.type)
            assert errors[0] is kvtier.ExpiredError
        finally:
            node.thaw()


def test_streams_that_go_on_hide_no_node_that_hangs(nodes: Nodes) -> None:
    node = nodes(listen="127.0.0.1:0", nvme="128MiB")
    with far(node, stall_timeout=1.0) as client:
        eventually("a link", lambda: client.attached)
        ns = client.register(LAYOUT)
        patient, other = (client.reserve(ns, chain(i, 1), durable=True) for i in range(2))
        link, ended = client._up(), []

        def wait() -> None:
            try:
                patient.commit(durable=True, timeout=3600)
            except kvtier.KvtierError as e:
                ended.append(type(e))

        waiting = threading.Thread(target=wait)
        node.freeze()
        try:
            waiting.start()
            eventually("its pages", lambda: link._carrying)
            link.times = dataclasses.replace(link.times, call=3.0)
            with pytest.raises(kvtier.ExpiredError):
                other.commit()
            eventually("the breaker", lambda: link.silent)
            waiting.join(60)
            assert ended == [kvtier.UnavailableError]
        finally:
            node.thaw()
            waiting.join()


def test_a_stream_that_stood_still_keeps_its_time(nodes: Nodes) -> None:
    """Whether the node is there its caller does not wait to see."""
    node = nodes(listen="127.0.0.1:0")
    with far(node, stall_timeout=600.0) as client:
        ns, ended = client.register(LAYOUT), []
        reservation, link = client.reserve(ns, chain(1, 1)), client._up()

        def commit() -> None:
            try:
                reservation.commit()
            except kvtier.KvtierError as e:
                ended.append(type(e))

        link.times = dataclasses.replace(link.times, call=2.0)
        committing = threading.Thread(target=commit)
        node.freeze()
        try:
            committing.start()
            eventually("its pages", lambda: link._carrying)
            link.times = dataclasses.replace(link.times, call=3600.0)  # of calls that begin from here on
            eventually("its end", lambda: ended)
            assert ended == [kvtier.ExpiredError]
        finally:
            node.thaw()
            committing.join()


def test_close_while_the_client_attaches_again(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    client = far(shared_node)
    eventually("a link", lambda: client.attached)
    keeper, lost, begun, connect = client._keeper, client._up(), threading.Event(), client._keeper._connect

    def late() -> Link:
        begun.set()
        assert keeper._closing.wait(60)
        return connect()

    monkeypatch.setattr(keeper, "_connect", late)
    lost.fail(kvtier.UnavailableError("lost"))
    assert begun.wait(60)
    closing = threading.Thread(target=client.close, daemon=True)
    closing.start()
    closing.join(60)
    assert not closing.is_alive()


@pytest.mark.parametrize("where", ["_register", "_attach"])
def test_close_while_a_node_hangs_that_the_client_attaches_to(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    node = nodes()
    client = patient(node, call_timeout=600.0, dial_timeout=600.0)
    for i in range(3):
        client.register(changed(model=f"model {i}"))
    hangs, owner = threading.Event(), client if where == "_register" else client._keeper
    real = getattr(owner, where)

    def hang(*asked: Any) -> Any:
        node.freeze()
        hangs.set()
        return real(*asked)

    monkeypatch.setattr(owner, where, hang)
    client._up().fail(kvtier.UnavailableError("lost"))
    assert hangs.wait(60)
    closing = threading.Thread(target=client.close, daemon=True)
    closing.start()
    closing.join(15)
    assert not closing.is_alive()


def test_a_client_attaches_with_all_its_namespaces(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where the node hangs for a moment while it is told of them."""
    node, asked = nodes(), []
    with patient(node) as client:
        spaces, register = [client.register(changed(model=f"model {i}")) for i in range(3)], client._register

        def hang(*what: Any) -> kvtier.Namespace:
            asked.append(what)
            if len(asked) == 2:
                raise kvtier.ExpiredError("no answer")
            return register(*what)

        monkeypatch.setattr(client, "_register", hang)
        node.kill()
        node.start()
        eventually("all are named again", lambda: len(asked) == 5)
        client.wait_ready(60)
        for ns in spaces:
            assert client.lookup(ns, chain(1, 1)).usable_blocks == 0


def test_a_busy_moment_while_connecting_is_no_distance(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    unary, calls = Link.unary, []

    def slow(link: Link, *call: Any, **more: Any) -> Any:
        answer = unary(link, *call, **more)
        calls.append(call)
        if len(calls) == 2:
            time.sleep(2)
        return answer

    monkeypatch.setattr(Link, "unary", slow)
    with far(shared_node, stall_timeout=0.1) as client:
        link = client._keeper.link
        assert link is not None
        assert link._stall < 0.1 + 2 * 2


@pytest.mark.parametrize("streamed", [False, True])
def test_a_write_does_not_wait_for_its_own_thread(
    nodes: Nodes, streamed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_writing, "_HELD_SECONDS", 0.1)
    node = nodes(listen="127.0.0.1:0")
    with (far if streamed else patient)(node, staging_bytes=256 << 10) as client:
        ns = client.register(LAYOUT)
        with client.reserve(ns, chain(1, 100)) as reservation:
            assert 0 < reservation.rows < 100
            with pytest.raises(kvtier.NoSpaceError, match="abort them first"):
                write(client, ns, chain(2, 100))
            with pytest.raises(kvtier.ExpiredError):
                write(client, ns, chain(2, 100), timeout=0.5)
        write(client, ns, chain(2, 100))


class _InterruptError(BaseException):
    """As Ctrl-C raises one."""


def test_an_interrupted_fetch_leaves_no_lease(nodes: Nodes) -> None:
    node = nodes(http_listen="127.0.0.1:0")
    with patient(node, stall_timeout=600.0, call_timeout=120.0) as client:
        ns, names = client.register(LAYOUT), chain(1, 4)
        write(client, ns, names)
        mux = client._up().mux

        def raise_it(*_: object) -> None:
            raise _InterruptError

        def interrupt() -> None:
            eventually("the call", lambda: mux.waiting)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

        before = signal.signal(signal.SIGUSR1, raise_it)
        node.freeze()
        thread = threading.Thread(target=interrupt)
        try:
            thread.start()
            with pytest.raises(_InterruptError):
                client.fetch(ns, names, ttl=3600)
            assert not mux.waiting
        finally:
            thread.join()
            signal.signal(signal.SIGUSR1, before)
            node.thaw()
        with client.fetch(ns, names):  # the node has read the other one before
            eventually("the end of the lease", lambda: leases(node) == 1)


class _Relay:
    """Stands between a client and a node, as a long way does, and as a slow one to the client once it is slow."""

    def __init__(self, address: str, delay: float = 0.0) -> None:
        host, _, port = address.rpartition(":")
        self._to, self._delay = (host, int(port)), delay
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.slow = False
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near = self._listener.accept()[0]
                far = socket.create_connection(self._to)
                for one, other in ((near, far), (far, near)):
                    way: queue.Queue[tuple[float, bytes]] = queue.Queue(1)
                    threading.Thread(target=self._take, args=(one, way), daemon=True).start()
                    threading.Thread(target=self._give, args=(way, other, one is far), daemon=True).start()

    def _take(self, one: socket.socket, way: queue.Queue[tuple[float, bytes]]) -> None:
        data = b"?"
        while data:
            try:
                data = one.recv(1 << 16)
            except OSError:
                data = b""
            way.put((time.monotonic() + self._delay, data))

    def _give(self, way: queue.Queue[tuple[float, bytes]], other: socket.socket, down: bool) -> None:
        while True:
            due, data = way.get()
            time.sleep(max(due - time.monotonic(), 0) + (0.1 if down and self.slow else 0))
            if not data:
                break
            with contextlib.suppress(OSError):
                other.sendall(data)
        other.close()

    def close(self) -> None:
        self._listener.close()


def test_a_node_that_is_far_away_is_not_silent(shared_node: Node) -> None:
    relay = _Relay(shared_node.address, delay=0.5)
    with kvtier.Client(address=relay.address, stall_timeout=0.5, call_timeout=60, dial_timeout=60) as client:
        eventually("a link", lambda: client.attached)
        ns, names = client.register(LAYOUT), chain(710, 2)
        write(client, ns, names)
        assert client.fetch(ns, names).usable_blocks == 2
    relay.close()


def test_pages_on_a_slow_connection_are_no_silence(shared_node: Node) -> None:
    """Other answers wait behind them, for longer than a node that hangs is waited for."""
    relay = _Relay(shared_node.address)
    with kvtier.Client(address=relay.address, stall_timeout=1.0, call_timeout=60, dial_timeout=60) as client:
        eventually("a link", lambda: client.attached)
        ns, names = client.register(changed(parts=(kvtier.Part("kv", 1 << 20),))), chain(700, 4)
        write(client, ns, names)
        link, leases = client._up(), []
        relay.slow = True
        fetching = threading.Thread(target=lambda: leases.append(client.fetch(ns, names)))
        fetching.start()
        eventually("pages", lambda: link._carrying)
        assert client.lookup(ns, names).usable_blocks == 4
        fetching.join()
        assert leases[0].usable_blocks == 4
    relay.close()


def test_a_durable_commit_gives_the_disk_the_time_it_was_told(nodes: Nodes) -> None:
    """A stream on which nothing moves is taken for dead after call_timeout."""
    node = nodes(listen="127.0.0.1:0", nvme="128MiB")
    with far(node) as client:
        ns, names = client.register(LAYOUT), chain(1, 2)
        with client.reserve(ns, names, durable=True) as reservation:
            link = client._up()
            link.times = dataclasses.replace(link.times, call=0.5)
            node.freeze()
            thaw = threading.Timer(2, node.thaw)
            thaw.start()
            outcomes = reservation.commit(durable=True, timeout=120)
            thaw.join()
        assert outcomes == [kvtier.WriteOutcome.COMMITTED] * 2


def test_a_stream_without_a_thread_is_a_miss(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with far(shared_node) as client:
        ns, names = client.register(LAYOUT), chain(720, 2)
        write(client, ns, names)
        reservation, start = client.reserve(ns, chain(721, 1)), threading.Thread.start

        def refuse(thread: threading.Thread) -> None:
            if thread.name == "kvtier-progress":
                raise RuntimeError("can't start new thread")
            start(thread)

        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            for call in (lambda: client.fetch(ns, names), reservation.commit):
                with pytest.raises(kvtier.UnavailableError, match="thread"):
                    call()
        reservation.abort()
        link = client._up()
        assert not link._calls
        assert not link._carrying
        assert client.private.used == 0


def test_a_client_that_nobody_waits_for_is_closed(nodes: Nodes) -> None:
    node, before = nodes(), set(threading.enumerate())

    def threads(name: str) -> bool:
        return any(thread.name.startswith(name) for thread in set(threading.enumerate()) - before)

    async def run() -> None:
        opening = asyncio.ensure_future(AsyncClient.open(node.socket, dial_timeout=120))
        while not threads("kvtier-stream"):
            await asyncio.sleep(0.01)
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening

    node.freeze()
    try:
        asyncio.run(run())
    finally:
        node.thaw()
    eventually("the end of the client", lambda: not threads("kvtier"))


def test_what_nobody_waits_for_does_not_end_on_the_loop(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if it was there already when its caller gave up."""
    made, ended, wrap = [], [], asyncio.wrap_future

    def wrapped(future: Any) -> Any:
        made.append(future)
        return wrap(future)

    def noted(owner: type, name: str) -> None:
        end = getattr(owner, name)

        def note(one: Any) -> None:
            ended.append((owner, threading.current_thread() is threading.main_thread()))
            end(one)

        monkeypatch.setattr(owner, name, note)

    async def give_up(call: Any) -> None:
        made.clear()
        task = asyncio.ensure_future(call)
        while not made:
            await asyncio.sleep(0)
        eventually("its result", lambda: made[0].done())  # the loop does not see it yet
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    async def run() -> None:
        monkeypatch.setattr(asyncio, "wrap_future", wrapped)
        settings = {"stall_timeout": 30, "dial_timeout": 30}
        noted(kvtier.Client, "close")
        await give_up(AsyncClient.open(shared_node.socket, **settings))
        eventually("the end of the client", lambda: ended)
        async with await AsyncClient.open(shared_node.socket, **settings) as client:
            ns = await client.register(LAYOUT)
            noted(kvtier.Reservation, "abort")
            await give_up(client.reserve(ns, chain(730, 1)))
            eventually("the end of the reservation", lambda: len(ended) > 1)

    asyncio.run(run())
    assert ended[:2] == [(kvtier.Client, False), (kvtier.Reservation, False)]


@pytest.mark.parametrize("last", [False, True])
def test_a_cancelled_write_stores_nothing_of_what_is_read_later(shared_node: Node, last: bool) -> None:
    """Its caller uses the memory for something else by then."""
    names, source, filled = chain(740 + last, 4), np.ones(64 << 10, np.uint8), []
    reading, overwritten = threading.Event(), threading.Event()

    def fill(block: int, part: int, page: np.ndarray) -> np.ndarray:
        filled.append((block, part))
        if filled[-1] == ((3, 1) if last else (0, 0)):
            reading.set()
            assert overwritten.wait(60)
        return source[: page.size]

    async def run(client: AsyncClient, ns: kvtier.Namespace) -> None:
        writing = asyncio.ensure_future(client.write(ns, names, fill))
        assert await asyncio.to_thread(reading.wait, 60)
        writing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await writing

    with patient(shared_node) as client:
        ns, writer = client.register(LAYOUT), AsyncClient(client)
        asyncio.run(run(writer, ns))
        source[:] = 2
        overwritten.set()
        writer._threads.shutdown()
        assert len(filled) == (8 if last else 1)
        assert set(client.lookup(ns, names).tiers) == {kvtier.Tier.NONE}


def test_an_async_client_has_all_its_threads_or_none(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """A call that finds no thread would be made later, by another one, for nobody."""
    start, before = threading.Thread.start, set(threading.enumerate())

    def refuse(thread: threading.Thread) -> None:
        if thread.name == "kvtier-aio_1":
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse)
    with pytest.raises(RuntimeError, match="thread"):
        asyncio.run(AsyncClient.open(shared_node.socket, dial_timeout=30))
    eventually(
        "the end of the client", lambda: not any("kvtier" in t.name for t in set(threading.enumerate()) - before)
    )
