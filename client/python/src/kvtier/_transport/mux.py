"""Multiplexes concurrent calls over the single Attach stream."""

from __future__ import annotations

import itertools
import queue
import threading
from collections.abc import Callable, Iterator

from kvtier.errors import ExpiredError, KvtierError, copy_error, from_detail
from kvtier.v1 import pages_pb2 as pb

# Maximum number of lease IDs in one message.
_MAX_BATCH_LEASES = 4096

# One-way notifications are (kind, lease ID) pairs. Finalizers enqueue them and can run at any
# point, which is safe because SimpleQueue.put is reentrant.
RELEASE = "release"
REVOKED = "revoked"
Notification = tuple[str, int]


class Waiter:
    """A pending call. Its lock starts out held, and is released once message or error is set."""

    __slots__ = ("error", "lock", "message")

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.lock.acquire()
        self.message: pb.AttachResponse | None = None
        self.error: KvtierError | None = None


class Mux:
    """Matches responses to requests by ID.

    gRPC consumes `requests`, and the stream's reader thread calls `deliver`. The queue needs no
    limit: each entry corresponds to a waiting caller or a previously held lease.
    """

    def __init__(self, on_event: Callable[[pb.AttachResponse], None]) -> None:
        self._on_event = on_event
        self._queue: queue.SimpleQueue[pb.AttachRequest | Notification | None] = queue.SimpleQueue()
        self._pending: dict[int, Waiter] = {}
        self._ids = itertools.count(1)
        self._close_error: KvtierError | None = None
        self._breaker_error: KvtierError | None = None  # set while the breaker is open

    @property
    def waiting(self) -> int:
        """The number of calls that are waiting for a response."""
        return len(self._pending)

    @property
    def idle(self) -> bool:
        """Whether gRPC has taken every outgoing message."""
        return self._queue.empty()

    @property
    def backlog(self) -> int:
        """The number of outgoing messages that gRPC has not taken yet."""
        return self._queue.qsize()

    def call(self, request: pb.AttachRequest, timeout: float, waiter: Waiter | None = None) -> pb.AttachResponse:
        """Send a request and wait for its response. Errors from the node are raised.

        A caller that passes its own waiter finds the response there even if it is interrupted. If it
        is not there, the response goes to on_event.
        """
        waiter = waiter or Waiter()
        request_id = next(self._ids)
        request.request_id = request_id
        try:
            self._pending[request_id] = waiter
            # Check after registering the waiter, so that a concurrent fail_all cannot miss it.
            error = self._close_error or self._breaker_error
            if error is not None:
                raise copy_error(error)
            self._queue.put(request)
            received = waiter.lock.acquire(timeout=timeout)
        except BaseException:  # such as KeyboardInterrupt
            self._pending.pop(request_id, None)
            raise

        if not received:
            if self._pending.pop(request_id, None) is not None:
                raise ExpiredError(f"no response within {timeout:.3g} s")
            waiter.lock.acquire()  # another thread removed the waiter and is about to wake it

        if waiter.error is not None:
            raise copy_error(waiter.error)
        assert waiter.message is not None
        if waiter.message.HasField("error"):
            raise from_detail(waiter.message.error)
        return waiter.message

    def post(self, notification: Notification) -> None:
        """Queue a notification. Never blocks or fails, and does nothing after close."""
        if self._close_error is None:
            self._queue.put(notification)

    def send(self, request: pb.AttachRequest, want_response: bool) -> None:
        """Send a request without waiting. A response, if requested, only proves liveness."""
        if want_response:
            request.request_id = next(self._ids)
        if self._close_error is None:
            self._queue.put(request)

    def deliver(self, message: pb.AttachResponse) -> None:
        """Pass a message to its waiting caller, or to on_event if there is none."""
        waiter = self._pending.get(message.request_id) if message.request_id else None
        if waiter is not None:
            waiter.message = message  # set before the pop, so that an interrupted caller can see it
            if self._pending.pop(message.request_id, None) is not None:
                waiter.lock.release()
                return
        self._on_event(message)

    def fail_all(self, error: KvtierError, closing: bool) -> None:
        """Fail pending calls, and new calls until `resume` (or permanently, if closing)."""
        if not closing:
            self._breaker_error = error
        elif self._close_error is None:
            self._close_error = error
            self._queue.put(None)

        for request_id in list(self._pending):
            waiter = self._pending.pop(request_id, None)
            if waiter is not None:
                waiter.error = error
                waiter.lock.release()

    def resume(self) -> None:
        """Accept calls again after the breaker has closed."""
        self._breaker_error = None

    def requests(self) -> Iterator[pb.AttachRequest]:
        """Yield outgoing messages, batching notifications, until the mux is closed."""
        while True:
            item = self._queue.get()
            batch: dict[str, list[int]] = {RELEASE: [], REVOKED: []}
            while isinstance(item, tuple):
                kind, lease = item
                batch[kind].append(lease)
                if len(batch[kind]) >= _MAX_BATCH_LEASES or self._queue.empty():
                    break
                item = self._queue.get()  # cannot block: this is the only consumer

            if batch[RELEASE]:
                yield pb.AttachRequest(release=pb.ReleaseRequest(lease_ids=batch[RELEASE]))
            if batch[REVOKED]:
                yield pb.AttachRequest(revoked=pb.Revoked(lease_ids=batch[REVOKED]))
            if item is None:
                return
            if isinstance(item, pb.AttachRequest):
                yield item
