"""The client for asyncio.

Calls run on a few threads of their own, so that the event loop never waits for a node or for a copy. Leases,
reservations and tickets are those of `kvtier`: reading an array in place needs no await.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from types import TracebackType
from typing import Any, TypeVar

from kvtier._changed import Changed
from kvtier._memory import Bytes
from kvtier._threads import pool
from kvtier._writing import Writer
from kvtier.reservation import Reservation
from kvtier.client import Client
from kvtier.errors import ClosedError, ExpiredError, KvtierError
from kvtier.lease import Lease
from kvtier.session import (
    MoveProgress,
    Session,
    SessionEvent,
    SessionInfo,
    Told,
    close_session,
    migrate,
    session_info,
    watch,
)
from kvtier.ticket import Ticket
from kvtier.words import ItemOutcome, Layout, Namespace, Prefix, Reason, Retention, WriteOutcome

T = TypeVar("T")

_THREADS = 8  # calls in flight at once; more wait for their turn


class AsyncClient:
    """`Client` with awaitable calls. Arguments are those of the methods of the same name.

    A call that is cancelled goes on in its thread until it ends, a write until its next page; what it is granted then
    is given back.
    """

    def __init__(self, client: Client) -> None:
        """Takes the client over: `close` closes it."""
        self.client = client
        self._threads = pool(_THREADS, "kvtier-aio")

    @classmethod
    async def open(cls, socket: str = "", **settings: Any) -> AsyncClient:
        """Makes a Client without holding up the loop."""
        opener = ThreadPoolExecutor(1, thread_name_prefix="kvtier-aio-open")

        def make() -> AsyncClient:
            client = Client(socket, **settings)
            try:
                return cls(client)
            except BaseException:
                client.close()
                raise

        try:
            future = opener.submit(make)
            try:
                return await asyncio.wrap_future(future)
            except asyncio.CancelledError:
                opener.submit(lambda: future.result()._end())
                raise
        finally:
            opener.shutdown(wait=False)

    async def _run(self, call: Callable[[], T], undo: Callable[[T], None] | None = None) -> T:
        self.client._keeper.own()  # in the child of a fork these threads would never run it
        try:
            future = self._threads.submit(call)
        except RuntimeError as e:
            raise ClosedError("the client was closed") from e
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            if undo is not None:
                self._undo_later(future, undo)
            raise

    def _undo_later(self, future: Future[T], undo: Callable[[T], None]) -> None:
        """Gives back what a call that nobody waits for any more was granted. The loop does not wait for it."""

        def give_back() -> None:
            with contextlib.suppress(KvtierError):
                undo(future.result())

        def done(ended: Future[T]) -> None:
            if not ended.cancelled() and ended.exception() is None:
                with contextlib.suppress(RuntimeError):  # closed, and with the client whatever it was granted
                    self._threads.submit(give_back)

        future.add_done_callback(done)

    async def wait_ready(self, timeout: float) -> None:
        await self._run(lambda: self.client.wait_ready(timeout))

    async def register(self, layout: Layout, salt: bytes = b"") -> Namespace:
        return await self._run(lambda: self.client.register(layout, salt))

    async def lookup(self, ns: Namespace, names: Sequence[bytes], **options: Any) -> Prefix:
        return await self._run(lambda: self.client.lookup(ns, names, **options))

    async def fetch(self, ns: Namespace, names: Sequence[bytes], **options: Any) -> Lease:
        return await self._run(lambda: self.client.fetch(ns, names, **options), lambda lease: lease.release(wait=False))

    async def adopt(self, ns: Namespace, token: bytes, **options: Any) -> Lease:
        return await self._run(lambda: self.client.adopt(ns, token, **options), lambda lease: lease.release(wait=False))

    async def release(self, lease: Lease) -> None:
        """`Lease.release`, which asks the node."""
        await self._run(lease.release)

    async def reserve(self, ns: Namespace, names: Sequence[bytes], **options: Any) -> Reservation:
        return await self._run(lambda: self.client.reserve(ns, names, **options), Reservation.abort)

    async def commit(self, reservation: Reservation, **options: Any) -> list[WriteOutcome]:
        return await self._run(lambda: reservation.commit(**options))

    async def abort(self, reservation: Reservation) -> None:
        await self._run(reservation.abort)

    async def write(
        self, ns: Namespace, names: Sequence[bytes], fill: Callable[[int, int, Bytes], Any], **options: Any
    ) -> list[WriteOutcome]:
        """`Client.write`; fill is called on another thread. Once this is cancelled, what fill reads may change: of the
        blocks that were not filled yet none is stored."""
        writer = Writer(self.client, ns, names, fill, **options)
        try:
            return await self._run(writer.run)
        finally:
            writer.stop()

    async def prefetch(self, ns: Namespace, names: Sequence[bytes], **options: Any) -> Ticket:
        return await self._run(lambda: self.client.prefetch(ns, names, **options), Ticket.cancel)

    async def wait(self, ticket: Ticket, timeout: float | None = None) -> Reason:
        """Waits for the end of a prefetch."""
        return await _until(ticket.changed, lambda: ticket.wait(0), timeout)

    async def ready(self, ticket: Ticket) -> AsyncIterator[int]:
        """The index of each block of a prefetch as it becomes ready."""
        at = 0
        with _told(ticket.changed) as event:
            while True:
                event.clear()
                over = ticket.ended is not None  # looked at first: what is ready then is all
                blocks = ticket.ready[at:]
                for block in blocks:
                    yield block
                at += len(blocks)
                if over:
                    return
                await event.wait()

    # Sessions: `Session.append` itself never waits.

    async def session(self, name: str, ns: Namespace, **options: Any) -> Session:
        """Opens a `Session`; end it with `close_appends`."""
        return await self._run(lambda: Session(self.client, name, ns, **options), Session.close)

    async def appended(self, session: Session, timeout: float) -> None:
        """`Session.wait`: a quorum has all that was appended."""
        await _until(session.changed, lambda: session.wait(0), timeout)

    async def close_appends(self, session: Session) -> None:
        """`Session.close`: the session itself goes on."""
        await self._run(session.close)

    async def session_info(self, session: str) -> SessionInfo:
        return await self._run(lambda: session_info(self.client, session))

    async def close_session(self, session: str) -> None:
        await self._run(lambda: close_session(self.client, session))

    def migrate(self, session: str, to: str, **options: Any) -> AsyncIterator[MoveProgress]:
        return self._follow(lambda: migrate(self.client, session, to, **options))

    def watch(self, sessions: Sequence[str] = ()) -> AsyncIterator[SessionEvent]:
        return self._follow(lambda: watch(self.client, sessions))

    async def _follow(self, begin: Callable[[], Told[T]]) -> AsyncIterator[T]:
        """What a node tells, read by a thread of its own: it may be silent for long."""
        told = await self._run(begin, Told.close)
        reader = ThreadPoolExecutor(1, thread_name_prefix="kvtier-aio-told")
        try:
            while (one := await asyncio.wrap_future(reader.submit(next, told, None))) is not None:
                yield one
        finally:
            told.close()
            reader.shutdown(wait=False)

    async def renew(self, leases: Sequence[Lease] = (), ttl: float = 0.0) -> None:
        await self._run(lambda: self.client.renew(leases, ttl))

    def drop_decision(self, token: bytes) -> None:
        """It does not wait for the node."""
        self.client.drop_decision(token)

    async def retain(self, ns: Namespace, names: Sequence[bytes], retention: Retention) -> list[ItemOutcome]:
        return await self._run(lambda: self.client.retain(ns, names, retention))

    async def demote(self, ns: Namespace, names: Sequence[bytes]) -> list[ItemOutcome]:
        return await self._run(lambda: self.client.demote(ns, names))

    async def drop(self, ns: Namespace, names: Sequence[bytes]) -> list[ItemOutcome]:
        return await self._run(lambda: self.client.drop(ns, names))

    async def pin(self, ns: Namespace, names: Sequence[bytes], ttl: float) -> list[ItemOutcome]:
        return await self._run(lambda: self.client.pin(ns, names, ttl))

    async def close(self) -> None:
        """Closes the client and joins the threads. Idempotent; in the child of a fork it does nothing."""
        await asyncio.get_running_loop().run_in_executor(None, self._end)

    def _end(self) -> None:
        self.client.close()
        if not self.client._keeper.forked:
            self._threads.shutdown()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


@contextlib.contextmanager
def _told(changed: Changed) -> Iterator[asyncio.Event]:
    """An event that is set with each change, without a thread that waits."""
    loop, event = asyncio.get_running_loop(), asyncio.Event()

    def tell() -> None:
        with contextlib.suppress(RuntimeError):  # the loop was closed
            loop.call_soon_threadsafe(event.set)

    with changed:
        changed.listeners.append(tell)
    try:
        yield event
    finally:
        with changed:
            changed.listeners.remove(tell)


async def _until(changed: Changed, look: Callable[[], T], timeout: float | None) -> T:
    """What look gives once it does not raise ExpiredError any more; it is called with each change."""
    deadline = None if timeout is None else time.monotonic() + timeout
    with _told(changed) as event:
        while True:
            event.clear()
            left = None if deadline is None else deadline - time.monotonic()
            try:
                return look()
            except ExpiredError:
                if left is not None and left <= 0:
                    raise
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(event.wait(), left)
