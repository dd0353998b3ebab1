"""The asyncio client.

Calls run on a small thread pool, so the event loop never blocks on the node or on a copy. They
return the same Lease, Reservation and Ticket objects as the synchronous client.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from types import TracebackType
from typing import Any, TypeVar

from kvtier._memory.extents import ByteArray
from kvtier._util.condition import ObservableCondition
from kvtier._util.threads import start_pool
from kvtier.client import Client
from kvtier.errors import ClosedError, ExpiredError, KvtierError
from kvtier.lease import Lease
from kvtier.prefetch import Ticket
from kvtier.reservation import Reservation, Writer
from kvtier.session import (
    EventStream,
    MigrationProgress,
    Session,
    SessionEvent,
    SessionInfo,
    close_session,
    migrate,
    session_info,
    watch,
)
from kvtier.types import ItemOutcome, Layout, Namespace, Prefix, Reason, Retention, WriteOutcome

T = TypeVar("T")

_THREADS = 8  # maximum concurrent calls; further calls queue


class AsyncClient:
    """An awaitable `Client`. Arguments, results and errors match the synchronous calls.

    A cancelled call keeps running on its thread (a write stops at its next page), and any lease or
    reservation that it obtains is released.
    """

    def __init__(self, client: Client) -> None:
        """Wrap a client and take ownership of it."""
        self.client = client
        self._threads = start_pool(_THREADS, "kvtier-aio")

    @classmethod
    async def open(cls, socket: str = "", **settings: Any) -> AsyncClient:
        """Create a client without blocking the event loop. Takes the arguments of `Client`."""
        opener = ThreadPoolExecutor(1, thread_name_prefix="kvtier-aio-open")

        def create() -> AsyncClient:
            client = Client(socket, **settings)
            try:
                return cls(client)
            except BaseException:
                client.close()
                raise

        try:
            future = opener.submit(create)
            try:
                return await asyncio.wrap_future(future)
            except asyncio.CancelledError:
                # The client is still being created. Close it once it exists.
                opener.submit(lambda: future.result()._shutdown())
                raise
        finally:
            opener.shutdown(wait=False)

    async def _run(self, call: Callable[[], T], undo: Callable[[T], None] | None = None) -> T:
        """Run call on the pool. If the caller is cancelled, pass the eventual result to undo."""
        self.client._reconnector.check_not_forked()  # a forked child has no pool threads and would hang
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
        """Release the result of a cancelled call on a pool thread."""

        def release() -> None:
            with contextlib.suppress(KvtierError):
                undo(future.result())

        def on_done(finished_call: Future[T]) -> None:
            if not finished_call.cancelled() and finished_call.exception() is None:
                with contextlib.suppress(RuntimeError):  # closing the client has released everything
                    self._threads.submit(release)

        future.add_done_callback(on_done)

    async def wait_ready(self, timeout: float) -> None:
        """See `Client.wait_ready`."""
        await self._run(lambda: self.client.wait_ready(timeout))

    async def register(self, layout: Layout, salt: bytes = b"") -> Namespace:
        """See `Client.register`."""
        return await self._run(lambda: self.client.register(layout, salt))

    async def lookup(self, ns: Namespace, hashes: Sequence[bytes], **options: Any) -> Prefix:
        """See `Client.lookup`."""
        return await self._run(lambda: self.client.lookup(ns, hashes, **options))

    async def fetch(self, ns: Namespace, hashes: Sequence[bytes], **options: Any) -> Lease:
        """See `Client.fetch`."""
        return await self._run(
            lambda: self.client.fetch(ns, hashes, **options), lambda lease: lease.release(wait=False)
        )

    async def adopt(self, ns: Namespace, token: bytes, **options: Any) -> Lease:
        """See `Client.adopt`."""
        return await self._run(lambda: self.client.adopt(ns, token, **options), lambda lease: lease.release(wait=False))

    async def release(self, lease: Lease) -> None:
        """See `Lease.release`."""
        await self._run(lease.release)

    async def reserve(self, ns: Namespace, hashes: Sequence[bytes], **options: Any) -> Reservation:
        """See `Client.reserve`."""
        return await self._run(lambda: self.client.reserve(ns, hashes, **options), Reservation.abort)

    async def commit(self, reservation: Reservation, **options: Any) -> list[WriteOutcome]:
        """See `Reservation.commit`."""
        return await self._run(lambda: reservation.commit(**options))

    async def abort(self, reservation: Reservation) -> None:
        """See `Reservation.abort`."""
        await self._run(reservation.abort)

    async def write(
        self, ns: Namespace, hashes: Sequence[bytes], fill: Callable[[int, int, ByteArray], Any], **options: Any
    ) -> list[WriteOutcome]:
        """See `Client.write`. fill runs on a pool thread.

        After cancellation the caller may reuse the source memory: pages filled later are discarded.
        """
        writer = Writer(self.client.reserve, self.client.timeouts.call, ns, hashes, fill, **options)
        try:
            return await self._run(writer.run)
        finally:
            writer.stop()

    async def prefetch(self, ns: Namespace, hashes: Sequence[bytes], **options: Any) -> Ticket:
        """See `Client.prefetch`."""
        return await self._run(lambda: self.client.prefetch(ns, hashes, **options), Ticket.cancel)

    async def wait(self, ticket: Ticket, timeout: float | None = None) -> Reason:
        """See `Ticket.wait`."""
        return await _wait_until(ticket.changed, lambda: ticket.wait(0), timeout)

    async def ready(self, ticket: Ticket) -> AsyncIterator[int]:
        """Yield the index of each prefetched block as it becomes ready."""
        index = 0
        with _change_event(ticket.changed) as event:
            while True:
                event.clear()
                finished = ticket.ended is not None  # read first, so that no final block is missed
                blocks = ticket.ready[index:]
                for block in blocks:
                    yield block
                index += len(blocks)
                if finished:
                    return
                await event.wait()

    # Sessions. `Session.append` does not block and needs no wrapper.

    async def session(self, name: str, ns: Namespace, **options: Any) -> Session:
        """Open a `Session`. Close it with `close_appends`."""
        return await self._run(lambda: Session(self.client, name, ns, **options), Session.close)

    async def appended(self, session: Session, timeout: float) -> None:
        """See `Session.wait`."""
        await _wait_until(session.changed, lambda: session.wait(0), timeout)

    async def close_appends(self, session: Session) -> None:
        """See `Session.close`."""
        await self._run(session.close)

    async def session_info(self, session: str) -> SessionInfo:
        """See `kvtier.session_info`."""
        return await self._run(lambda: session_info(self.client, session))

    async def close_session(self, session: str) -> None:
        """See `kvtier.close_session`."""
        await self._run(lambda: close_session(self.client, session))

    def migrate(self, session: str, to: str, **options: Any) -> AsyncIterator[MigrationProgress]:
        """See `kvtier.migrate`."""
        return self._iterate(lambda: migrate(self.client, session, to, **options))

    def watch(self, sessions: Sequence[str] = ()) -> AsyncIterator[SessionEvent]:
        """See `kvtier.watch`."""
        return self._iterate(lambda: watch(self.client, sessions))

    async def _iterate(self, open_stream: Callable[[], EventStream[T]]) -> AsyncIterator[T]:
        """Read a server stream on a dedicated thread, because it can be idle for a long time."""
        stream = await self._run(open_stream, EventStream.close)
        reader = ThreadPoolExecutor(1, thread_name_prefix="kvtier-aio-events")
        try:
            while (event := await asyncio.wrap_future(reader.submit(next, stream, None))) is not None:
                yield event
        finally:
            stream.close()
            reader.shutdown(wait=False)

    async def renew(self, leases: Sequence[Lease] = (), ttl: float = 0.0) -> None:
        """See `Client.renew`."""
        await self._run(lambda: self.client.renew(leases, ttl))

    def drop_decision(self, token: bytes) -> None:
        """See `Client.drop_decision`, which does not block."""
        self.client.drop_decision(token)

    async def retain(self, ns: Namespace, hashes: Sequence[bytes], retention: Retention) -> list[ItemOutcome]:
        """See `Client.retain`."""
        return await self._run(lambda: self.client.retain(ns, hashes, retention))

    async def demote(self, ns: Namespace, hashes: Sequence[bytes]) -> list[ItemOutcome]:
        """See `Client.demote`."""
        return await self._run(lambda: self.client.demote(ns, hashes))

    async def drop(self, ns: Namespace, hashes: Sequence[bytes]) -> list[ItemOutcome]:
        """See `Client.drop`."""
        return await self._run(lambda: self.client.drop(ns, hashes))

    async def pin(self, ns: Namespace, hashes: Sequence[bytes], ttl: float) -> list[ItemOutcome]:
        """See `Client.pin`."""
        return await self._run(lambda: self.client.pin(ns, hashes, ttl))

    async def close(self) -> None:
        """Close the client and join the threads. Idempotent; does nothing in a forked child."""
        await asyncio.get_running_loop().run_in_executor(None, self._shutdown)

    def _shutdown(self) -> None:
        self.client.close()
        if not self.client._reconnector.forked:
            self._threads.shutdown()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


@contextlib.contextmanager
def _change_event(changed: ObservableCondition) -> Iterator[asyncio.Event]:
    """Yield an asyncio event that is set whenever the condition is notified."""
    loop = asyncio.get_running_loop()
    event = asyncio.Event()

    def notify() -> None:
        with contextlib.suppress(RuntimeError):  # the loop was closed
            loop.call_soon_threadsafe(event.set)

    with changed:
        changed.listeners.append(notify)
    try:
        yield event
    finally:
        with changed:
            changed.listeners.remove(notify)


async def _wait_until(changed: ObservableCondition, poll: Callable[[], T], timeout: float | None) -> T:
    """Call poll after each change until it stops raising ExpiredError, and return its result."""
    deadline = None if timeout is None else time.monotonic() + timeout
    with _change_event(changed) as event:
        while True:
            event.clear()
            remaining = None if deadline is None else deadline - time.monotonic()
            try:
                return poll()
            except ExpiredError:
                if remaining is not None and remaining <= 0:
                    raise
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(event.wait(), remaining)
