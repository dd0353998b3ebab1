"""Keeps a client connected by replacing failed connections in the background."""

from __future__ import annotations

import _thread
import contextlib
import logging
import random
import threading
import time
import weakref
from typing import Protocol

from kvtier._memory.fdsocket import FDConn
from kvtier._transport.connection import Connection, Timeouts
from kvtier._transport.target import Target
from kvtier._util import fork
from kvtier._util.interrupts import shielded
from kvtier.errors import (
    ClosedError,
    DeniedError,
    ForkedError,
    IncompatibleError,
    InvalidError,
    KvtierError,
    UnavailableError,
    copy_error,
)
from kvtier.v1 import pages_pb2 as pb

log = logging.getLogger("kvtier")

_MIN_BACKOFF = 0.05
_MAX_BACKOFF = 2.0
_PERMANENT_ERRORS = (DeniedError, IncompatibleError, InvalidError)  # retrying cannot fix these


class _Client(Protocol):
    def _register_all(self, conn: Connection) -> None:
        """Prepare a new connection before calls can use it."""


class Reconnector:
    """Owns a client's current connection. It closes when the client is garbage collected."""

    def __init__(self, client: _Client, target: Target, timeouts: Timeouts, hello: pb.Hello, pool_near: int) -> None:
        self._target = target
        self._timeouts = timeouts
        self._hello = hello
        self._pool_near = pool_near
        self._client = weakref.ref(client)
        self._finalizer = weakref.finalize(client, self._close_in_background)
        self._finalizer.atexit = False
        self._fork_count = fork.count()
        self._changed = threading.Condition()  # notified on connect, recovery and close
        self._previous: tuple[bytes, weakref.ref[FDConn]] | None = None  # the most recent attachment
        self.conn: Connection | None = None
        self._connecting: Connection | None = None  # still being set up
        self._last_error: KvtierError = UnavailableError("not attached yet")
        self._closing = threading.Event()
        self._declared: dict[str, pb.AttachRequest] = {}  # by kind; repeated on every connection
        self._thread: threading.Thread | None = None

    @shielded
    def start(self) -> None:
        """Try to connect once, then start the background thread. Only permanent errors are raised."""
        conn: Connection | None = None
        try:
            conn = self._connect()
        except KvtierError as e:
            if isinstance(e, _PERMANENT_ERRORS):
                raise
            self._last_error = _unavailable(e)

        self.conn = conn
        if conn is not None and self._closing.is_set():  # the caller was interrupted, and the client is gone
            conn.fail(ClosedError("the client was closed"))
        self._thread = threading.Thread(target=self._reconnect_loop, name="kvtier-reconnect", daemon=True)
        self._thread.start()

    def _connect(self) -> Connection:
        self._target.probe(self._timeouts.dial)
        conn = self._connecting = Connection(self._target, self._timeouts, self._notify, self._client)
        try:
            if self._closing.is_set():  # close() may have run before _connecting was set
                raise ClosedError("the client was closed")
            if conn.streamed:
                conn.connect_remote(self._target.address)
            else:
                self._attach(conn)
            if (client := self._client()) is not None:
                client._register_all(conn)
        except BaseException as e:
            conn.close(e if isinstance(e, KvtierError) else UnavailableError(str(e)))
            raise
        finally:
            self._connecting = None
        return conn

    def _attach(self, conn: Connection) -> None:
        """Attach to a local node, naming the previous attachment if its memory is no longer mapped."""
        hello = pb.Hello()
        hello.CopyFrom(self._hello)
        if self._previous is not None:
            # Every mapping keeps the fd socket alive. Once the socket has been collected, nothing is
            # mapped any more, so the node can free the old attachment's leases.
            previous_id, previous_fd_conn = self._previous
            if previous_fd_conn() is None:
                hello.previous_attachment = previous_id

        fd_conn = conn.attach(hello, self._pool_near)
        self._previous = (conn.attachment, fd_conn)

    def _reconnect_loop(self) -> None:
        """Run each connection's watchdog until it fails, then reconnect with jittered backoff."""
        backoff = _MIN_BACKOFF
        last_logged = ""
        conn = self.conn
        while True:
            if conn is not None:
                start = time.monotonic()
                conn.run_watchdog()
                error = conn.error or UnavailableError("the connection ended")
                if not self._closing.is_set():
                    log.warning("connection lost, reconnecting: %s", error)
                self._publish(None, error)
                conn.close(error)
                conn = None

                # Keep backing off if connections fail right after they are established.
                if time.monotonic() - start > _MAX_BACKOFF:
                    backoff = _MIN_BACKOFF

            if self._closing.wait(backoff * random.uniform(0.5, 1.0)):
                return
            backoff = min(2 * backoff, _MAX_BACKOFF)
            try:
                conn = self._connect()
            except Exception as e:  # includes thread creation failures, which may be temporary
                error = e if isinstance(e, KvtierError) else UnavailableError(f"cannot attach: {e!r}")
                if str(error) != last_logged and not self._closing.is_set():
                    last_logged = str(error)
                    log.warning("cannot attach, trying again: %s", error)
                self._publish(None, error)
                continue

            last_logged = ""
            log.info("attached")
            self._publish(conn, None)
            if self._closing.is_set():  # close() may have run before the connection was published
                conn.fail(ClosedError("the client was closed"))

    def _publish(self, conn: Connection | None, error: KvtierError | None) -> None:
        """Make conn the current connection, or record why there is none, and wake waiters."""
        with self._changed:
            if error is not None:  # set before conn, because connection() reads both without the lock
                self._last_error = _unavailable(error)
            self.conn = conn
            for request in self._declared.values():
                self._send_locked(request)
            self._changed.notify_all()

    def declare(self, request: pb.AttachRequest) -> None:
        """Send a message on the current connection and on all later ones. It replaces one of the same kind."""
        kind = str(request.WhichOneof("message"))
        with self._changed:
            if self._declared.get(kind) != request:
                self._declared[kind] = request
                self._send_locked(request)

    def _send_locked(self, request: pb.AttachRequest) -> None:
        if self.conn is not None and not self.conn.streamed:
            self.conn.mux.send(request, want_response=False)

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    @property
    def forked(self) -> bool:
        """Whether this process is a fork of the one that created the client."""
        return self._fork_count != fork.count()

    def check_not_forked(self) -> None:
        """Raise ForkedError in a forked child."""
        if self.forked:
            raise ForkedError("this client was created before a fork")

    def connection(self) -> Connection:
        """Return the current connection, or raise immediately if it is down or its breaker is open."""
        conn = self.conn
        self.check_not_forked()
        if conn is not None and not conn.breaker_open and conn.error is None:
            return conn
        if self._closing.is_set():
            raise ClosedError("the client was closed")
        if conn is None:
            raise copy_error(self._last_error)

        # A failed connection stays current until the reconnect thread has noticed.
        if conn.error is not None:
            raise copy_error(_unavailable(conn.error))
        raise UnavailableError("the node is not responding")

    @property
    def attached(self) -> bool:
        conn = self.conn
        return conn is not None and conn.error is None and not conn.breaker_open and not self.forked

    def wait_ready(self, timeout: float) -> None:
        """Wait for a usable connection. On timeout, raise the reason why there is none."""
        self.check_not_forked()  # after a fork, the lock may be held by a thread that no longer exists
        if timeout <= 0:
            self.connection()
        else:
            self._wait_ready(time.monotonic() + timeout)

    @shielded
    def _wait_ready(self, deadline: float) -> None:
        with self._changed:  # held from the check to the wait, so no notification is lost
            while True:
                try:
                    self.connection()
                    return
                except UnavailableError:
                    remaining = deadline - time.monotonic()
                    if remaining <= 0:
                        raise
                self._changed.wait(remaining)

    def _close_in_background(self) -> None:
        """Close on a new thread, because a finalizer can run while its own thread holds any lock."""
        with contextlib.suppress(RuntimeError):
            if not self.forked:
                _thread.start_new_thread(self.close, ())

    @shielded
    def close(self) -> None:
        """Close the connection and join the thread. Idempotent; does nothing in a forked child."""
        if self.forked:
            return
        self._finalizer.detach()
        self._closing.set()
        error = ClosedError("the client was closed")
        conn = self.conn
        connecting = self._connecting
        if conn is not None:
            conn.fail(error)
        if connecting is not None:
            connecting.end(error)  # it has no watchdog yet to cancel its calls

        self._notify()
        if self._thread is not None and threading.current_thread() is not self._thread:
            self._thread.join()


def _unavailable(error: KvtierError) -> UnavailableError:
    """Convert a connection error to the error that calls raise while disconnected."""
    if isinstance(error, UnavailableError):
        return error
    return UnavailableError(f"not attached: {error}")
