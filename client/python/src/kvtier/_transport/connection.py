"""One connection to a node, with the leases, reservations and prefetches that depend on it.

A local client opens an attachment, which consists of the Attach stream and a Unix socket that passes
file descriptors. A remote client uses a plain gRPC channel. A failed connection is never reused: the
Reconnector replaces it.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import select
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, TypeVar

import grpc
from google.protobuf.message import Message

from kvtier._memory.extents import ExtentSet
from kvtier._memory.fdsocket import FDConn
from kvtier._transport.breaker import STALL_TICKS, BreakerAction, CircuitBreaker
from kvtier._transport.mux import RELEASE, REVOKED, Mux, Waiter
from kvtier._transport.reports import LookupReports
from kvtier._transport.target import Target, release_name
from kvtier._util import fork
from kvtier._util.interrupts import shielded
from kvtier.errors import (
    NO_RESPONSE_CODES,
    DeniedError,
    ExpiredError,
    ForkedError,
    InvalidError,
    KvtierError,
    UnavailableError,
    UnknownAttachmentError,
    VersionError,
    copy_error,
    from_detail,
    from_rpc,
)
from kvtier.types import PREVIOUS_PROTOCOL_VERSION, PROTOCOL_VERSION, Reason, from_duration, to_duration
from kvtier.v1 import pages_pb2 as pb
from kvtier.v1.pages_pb2_grpc import PagesServiceStub
from kvtier.v1.sessions_pb2_grpc import SessionsServiceStub

log = logging.getLogger("kvtier")

T = TypeVar("T")

_IDLE_TICKS = 128  # ticks without a call before the watchdog sleeps
_MIN_RENEW_INTERVAL = 0.05  # seconds
_DEFAULT_TTL = 30.0
_END_LOAD_TIMEOUT = 600.0  # by then, the node has forgotten the load
_MAX_EARLY_TICKETS = 1024  # tickets whose progress arrived before the Prefetch response


@dataclass(frozen=True)
class Timeouts:
    """Client timeouts in seconds. `Client.__init__` describes each."""

    call: float = 5.0
    stall: float = 0.048
    dial: float = 2.0
    max_lease_duration: float = 600.0


class TrackedLease(Protocol):
    """A lease that the connection renews and can revoke."""

    id: int
    ttl: float
    renew_at: float
    renew_until: float
    end_reason: KvtierError | None

    def end(self, reason: KvtierError, notification: str) -> None: ...


class TrackedReservation(Protocol):
    """A reservation that is invalidated when the connection closes."""

    def orphan(self) -> None: ...


class TrackedTicket(Protocol):
    """A prefetch that receives progress events."""

    id: int

    def update(self, progress: pb.PrefetchProgress) -> None: ...
    def finish(self, reason: Reason) -> None: ...


def _find_fd_socket(grpc_socket: str, welcome: pb.Welcome) -> str:
    """Return the path of the fd socket as this process sees it.

    A container may mount the socket directory at another path, so look next to the gRPC socket
    first.
    """
    sibling = Path(grpc_socket).resolve().parent / welcome.fd_socket_name
    return str(sibling) if welcome.fd_socket_name and sibling.exists() else welcome.fd_socket


def _revoked_error(lease_id: int) -> ExpiredError:
    return ExpiredError(f"lease {lease_id} was revoked by the node: fetch again")


def _detached_error(lease_id: int) -> UnavailableError:
    return UnavailableError(f"lease {lease_id}: its attachment ended: fetch again")


class Connection:
    """A gRPC channel to the node and the state that ends with it.

    Three kinds of thread share it. Callers make RPCs. The Attach stream's reader delivers responses
    and events. The watchdog (`run_watchdog`) renews leases, maps new extents and drives the circuit
    breaker, which fails calls quickly while the node is hung.
    """

    def __init__(
        self, target: Target, timeouts: Timeouts, on_recover: Callable[[], None], client: weakref.ref[Any]
    ) -> None:
        self.client = client  # what the connection grants keeps the client open
        self.timeouts = timeouts
        self.metadata = target.metadata
        self._on_recover = on_recover  # called when the breaker closes
        self._socket = target.socket
        self.streamed = not target.socket  # remote: pages travel over gRPC
        self._stall_timeout = timeouts.stall  # connect_remote adds the round-trip time
        self.error: KvtierError | None = None
        self.breaker_open = False
        self.tripped_at = -math.inf  # monotonic time at which the breaker last opened
        self.attachment = b""
        self.tenant = ""
        self.node = b""
        self.cluster = ""
        self.standalone = False
        self.capacity_bytes = 0
        self.ttl = _DEFAULT_TTL
        self.latest_purge = 0  # as last announced on the Attach stream
        self.responses = 0  # total messages received; the breaker's liveness signal
        self.registered_at = time.monotonic()  # when the client last registered all namespaces

        # Objects that end with the connection. The lock guards compound updates of this group.
        self.leases: dict[int, weakref.ref[TrackedLease]] = {}
        self.reservations: weakref.WeakSet[TrackedReservation] = weakref.WeakSet()
        self._device_leases: set[int] = set()  # these may outlive their objects, until the device is idle
        self.tickets: dict[int, TrackedTicket] = {}
        self.lock = threading.Lock()
        self.staging_freed = threading.Condition(self.lock)
        self.staging_free_count = 0
        self.reserves_in_flight = 0
        self.prefetches_in_flight = 0
        self._early_progress: dict[int, list[pb.PrefetchProgress]] = {}
        self._early_revocations: deque[int] = deque(maxlen=64)  # IDs revoked before they were registered
        self._max_dropped_revocation = 0  # highest ID pushed out of that deque

        # Watchdog state.
        self._calls_started = 0
        self._responses_at_stall = -1  # value of self.responses when a page stream stalled
        self._next_wakeup = math.inf
        self._idle = self._pinging = False
        self._calls: set[Any] = set()  # calls waiting for their first response
        self._transfers: set[Any] = set()  # streams that are transferring pages
        self._wake_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._wake_lock = threading.Lock()

        # The channel and, for a local client, the attachment.
        self._channel = target.channel()
        self.pages = PagesServiceStub(self._channel)
        self.sessions = SessionsServiceStub(self._channel)
        self.mux = Mux(self._handle_event)
        self.reports = LookupReports(self.mux, self.wake)
        self.extents: ExtentSet | None = None
        self._fd_conn: FDConn | None = None
        self._stream: Any = None
        self._reader: threading.Thread | None = None
        self._was_ready = False
        self._fork_count = fork.count()
        fork.keep_after_fork(self)

    # Connecting.

    def attach(self, hello: pb.Hello, pool_near: int) -> weakref.ref[FDConn]:
        """Open the Attach stream and the fd socket within the dial timeout."""
        welcomed = threading.Event()
        welcome: list[pb.AttachResponse] = []
        stream = self.pages.Attach(self.mux.requests(), metadata=self.metadata)
        self._stream = stream
        if self.error is not None:  # end() may have run before the stream existed
            stream.cancel()

        def read() -> None:
            try:
                for message in stream:
                    self.responses += 1
                    if not welcome:
                        welcome.append(message)
                        welcomed.set()
                        continue
                    self.mux.deliver(message)
                self.fail(UnavailableError("the node ended the attachment"))
            except grpc.RpcError as e:
                self.fail(from_rpc(e, "attach" if not welcome else "attachment stream"))
            except Exception as e:  # a protocol violation fails the connection, not the process
                self.fail(VersionError(f"attachment stream: {e!r}"))
            finally:
                welcomed.set()

        self._reader = threading.Thread(target=read, name="kvtier-stream", daemon=True)
        self._reader.start()
        self.mux.send(pb.AttachRequest(hello=hello), want_response=True)
        if not welcomed.wait(self.timeouts.dial):
            raise UnavailableError(f"attach: no response within {self.timeouts.dial} s")
        if not welcome:
            raise copy_error(self.error) if self.error else UnavailableError("attach: the node ended the stream")

        self._handle_welcome(welcome[0], hello.device_pool, pool_near)
        assert self._fd_conn is not None
        return weakref.ref(self._fd_conn)

    def _handle_welcome(self, message: pb.AttachResponse, device_pool: bool, pool_near: int) -> None:
        """Validate the node's first message, then connect the fd socket and set up the mappings."""
        if message.HasField("error"):
            raise from_detail(message.error, "attach")
        welcome = message.welcome
        if len(welcome.attachment) != 16 or not welcome.fd_socket:
            raise VersionError("attach: the node's welcome is malformed")
        if not PREVIOUS_PROTOCOL_VERSION <= welcome.protocol_version <= PROTOCOL_VERSION:
            raise VersionError(
                f"attach: the node runs kvtier {release_name(welcome.protocol_version)}, "
                f"this client {release_name(PROTOCOL_VERSION)}"
            )

        self.attachment = welcome.attachment
        self.tenant = welcome.tenant
        self.node = welcome.node
        self.cluster = welcome.cluster
        self.standalone = welcome.standalone
        self.capacity_bytes = welcome.capacity_bytes
        self._note_purge(welcome.latest_purge)
        self.ttl = from_duration(welcome.lease_ttl) or _DEFAULT_TTL
        self._fd_conn = FDConn(_find_fd_socket(self._socket, welcome), welcome.attachment, self.timeouts.dial)
        self.extents = ExtentSet(self._fd_conn, self.timeouts.dial)
        if device_pool:
            self.extents.open_pool(welcome, pool_near)

    def connect_remote(self, address: str) -> None:
        """Check that a node responds at address and measure the round-trip time."""
        self._channel.subscribe(self._on_connectivity_change)
        round_trips = []
        for _ in range(4):  # the first call includes connection setup
            start = time.monotonic()
            try:
                self.unary(self.pages.Ping, pb.PingRequest(), "connect to " + address, self.timeouts.dial, wait=True)
            except DeniedError:
                raise
            except (UnavailableError, ExpiredError) as e:
                raise UnavailableError(f"cannot reach a node at {address}: {e}") from e
            except KvtierError:
                pass  # any response proves liveness
            round_trips.append(time.monotonic() - start)
        self._stall_timeout += 2 * min(round_trips[1:])  # the minimum filters out scheduling noise

    def _on_connectivity_change(self, state: grpc.ChannelConnectivity) -> None:
        if state is grpc.ChannelConnectivity.READY:
            self._was_ready = True
        elif self._was_ready or state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self.fail(UnavailableError("the connection to the node was lost"))

    # Calls.

    def fail(self, error: KvtierError) -> None:
        """Mark the connection as failed. The first error wins."""
        if self.error is None:
            self.error = copy_error(error)
            self.error.__cause__ = None  # a traceback would keep mapped memory alive
        self.wake()

    def wake(self) -> None:
        """Wake the watchdog."""
        with self._wake_lock:
            if self._wake_fd >= 0:
                with contextlib.suppress(BlockingIOError):
                    os.eventfd_write(self._wake_fd, 1)

    @property
    def forked(self) -> bool:
        """Whether this process is a fork of the one that opened the connection."""
        return self._fork_count != fork.count()

    def check_not_forked(self, subject: str) -> None:
        """Raise ForkedError, naming subject, in a forked child."""
        if self.forked:
            raise ForkedError(f"{subject} belongs to the parent process")

    def begin_call(self) -> None:
        """Count a new call and wake the watchdog if it is idle."""
        self.check_not_forked("the connection")
        self._calls_started += 1
        if self._idle:
            self._idle = False
            self.wake()

    def call(self, request: pb.AttachRequest, timeout: float, waiter: Waiter | None = None) -> pb.AttachResponse:
        """Make a call over the Attach stream. See `Mux.call`."""
        self.begin_call()
        return self.mux.call(request, timeout, waiter)

    def start_rpc(self, operation: str, call: Callable[[], T]) -> T:
        """Start an RPC, translating the ValueError that gRPC raises for a closed channel."""
        try:
            return call()
        except ValueError:
            if self.error is None:  # error is always set before the channel closes
                raise
            raise UnavailableError(f"{operation}: {self.error}") from None

    @shielded
    def unary(self, method: Any, request: Message, operation: str, timeout: float, wait: bool | None = None) -> Any:
        """Call a unary stub method under the breaker. operation prefixes error messages."""
        self.begin_call()
        call = self.start_rpc(
            operation, lambda: method.future(request, timeout=timeout, metadata=self.metadata, wait_for_ready=wait)
        )
        self.track_call(call)

        try:
            response = call.result()
            self.responses += 1
            return response
        except grpc.FutureCancelledError:
            reason = self.error or UnavailableError("the node is not responding")
            raise UnavailableError(f"{operation}: {reason}") from None
        except grpc.RpcError as e:
            if e.code() not in NO_RESPONSE_CODES:
                self.responses += 1
            raise self._translate_error(from_rpc(e, operation)) from None
        finally:
            self._calls.discard(call)

    def track_call(self, call: Any) -> None:
        """Track a call so that it is cancelled if the breaker opens."""
        self._calls.add(call)
        if self.error is not None or self.breaker_open:
            call.cancel()

    def track_transfer(self, call: Any) -> None:
        """Suspend the breaker while a stream transfers pages.

        On a slow network other responses queue behind the pages, so silence does not mean that the
        node hangs. The stream has its own idle timeout.
        """
        self._transfers.add(call)
        self._calls.discard(call)

    def untrack_call(self, call: Any) -> None:
        """Stop tracking a call, and cancel it if it is still running."""
        self._calls.discard(call)
        self._transfers.discard(call)
        call.cancel()

    def request_liveness_check(self) -> None:
        """Arm the breaker after a page stream stalled, even if other transfers are running."""
        self._responses_at_stall = self.responses
        self.begin_call()

    def _translate_error(self, error: KvtierError) -> KvtierError:
        """Fail the connection if the node has forgotten its attachment, so that the client reattaches."""
        if isinstance(error, UnknownAttachmentError) and not self.streamed:
            self.fail(UnavailableError(f"the node does not know the attachment: {error}"))
            return UnavailableError(str(error))
        return error

    def send_memory(self, handle: int, size: int, fd: int) -> None:
        """Send a shared-memory file over the fd socket."""
        fd_conn = self._fd_conn
        if fd_conn is None:
            raise UnavailableError("the attachment ended")
        fd_conn.send_memory(handle, size, fd)

    def release_lease(self, lease_id: int) -> bool:
        """Release a lease and return whether the node reports its pages as lost."""
        if self.error is None and not self.breaker_open:
            request = pb.AttachRequest(release=pb.ReleaseRequest(lease_ids=[lease_id]))
            try:
                return lease_id in self.call(request, self.timeouts.call).release.lost
            except KvtierError:
                pass  # generations were already checked locally; fall back to a one-way release
        self.mux.post((RELEASE, lease_id))
        return False

    # Events from the Attach stream. Handlers run on the reader thread and must not block.

    def _note_purge(self, generation: int) -> None:
        with self.lock:  # the welcome is handled on another thread
            self.latest_purge = max(self.latest_purge, generation)

    def _handle_event(self, message: pb.AttachResponse) -> None:
        kind = message.WhichOneof("message")
        if kind == "revocation":
            self._revoke(list(message.revocation.lease_ids))
        elif kind == "prefetch":
            self._handle_progress(message.prefetch)
        elif kind == "purged":
            self._note_purge(message.purged.latest_purge)
        elif kind == "stopping":
            log.info("node is stopping within %.1f s", from_duration(message.stopping.timeout))

        # A response arrives here if its caller has stopped waiting, so release what it grants.
        elif kind == "fetch":
            self.abandon(message.fetch.lease_id)

    def abandon(self, lease_id: int) -> None:
        """Release a lease that no caller is waiting for."""
        if lease_id:
            self.mux.post((RELEASE, lease_id))

    def abandon_reservation(self, token: bytes) -> None:
        """Abort a reservation without waiting. A stalled node receives the abort when it recovers."""
        abort = pb.AbortRequest(attachment=self.attachment, reservation=token)
        self.mux.send(pb.AttachRequest(abort=abort), want_response=False)
        self.staging_free_count += 1  # without the lock, because finalizers call this

    def end_load(self, load_id: int) -> None:
        """Cancel a load without waiting. It bypasses the breaker, since a lost call would lengthen the forecasts."""

        def report(call: Any) -> None:
            if call.code() is not grpc.StatusCode.OK and call.code() not in NO_RESPONSE_CODES:
                log.warning("cannot end a load, so the node's forecasts may be too long: %s", call.details())

        self.check_not_forked("the connection")
        request = pb.CancelRequest(attachment=self.attachment, load_id=load_id)
        with contextlib.suppress(ValueError):  # the channel is closed, which has ended the attachment's loads
            call = self.pages.Cancel.future(request, timeout=_END_LOAD_TIMEOUT, metadata=self.metadata)
            call.add_done_callback(report)  # also keeps the call alive, which gRPC cancels when it is collected

    def _revoke(self, ids: list[int]) -> None:
        """End the leases that the node has revoked."""
        for lease_id in ids:
            with self.lock:
                ref = self.leases.get(lease_id)

                # The fetch may not have registered its lease yet; register_lease checks this list.
                if ref is None:
                    if len(self._early_revocations) == self._early_revocations.maxlen:
                        self._max_dropped_revocation = max(self._max_dropped_revocation, self._early_revocations[0])
                    self._early_revocations.append(lease_id)

            if ref is None:
                self.mux.post((REVOKED, lease_id))
            elif (state := ref()) is not None:  # a collected lease is released after the device syncs
                state.end(_revoked_error(lease_id), REVOKED)

    def register_lease(self, state: TrackedLease, on_device: bool) -> None:
        """Start renewing a lease and accept revocations for it."""
        now = time.monotonic()
        state.renew_at = now + max(state.ttl / 2, _MIN_RENEW_INTERVAL)
        state.renew_until = now + self.timeouts.max_lease_duration
        with self.lock:
            if self.error is not None:
                raise copy_error(self.error)
            if state.id in self.leases:
                raise InvalidError(f"the node granted lease {state.id} twice")
            if on_device:
                self._device_leases.add(state.id)
            self.leases[state.id] = weakref.ref(state)
            # Lease IDs increase, so assume that any ID up to the highest dropped one was revoked.
            already_revoked = state.id in self._early_revocations or state.id <= self._max_dropped_revocation

        if state.renew_at < self._next_wakeup:
            self.wake()
        if already_revoked:
            state.end(_revoked_error(state.id), REVOKED)

    def forget_lease(self, lease_id: int, notification: str) -> None:
        """Unregister a lease that has no readers. Takes no lock, because finalizers call it."""
        if lease_id in self.leases and notification and self.error is None:
            self.mux.post((notification, lease_id))
        self.leases.pop(lease_id, None)
        self._device_leases.discard(lease_id)

    def _handle_progress(self, progress: pb.PrefetchProgress) -> None:
        """Pass progress to its ticket, or buffer it if the Prefetch response has not arrived yet."""
        with self.lock:
            ticket = self.tickets.get(progress.ticket)
            if ticket is None and self.prefetches_in_flight:
                self._early_progress.setdefault(progress.ticket, []).append(progress)
                if len(self._early_progress) > _MAX_EARLY_TICKETS:  # the oldest ticket is finished or abandoned
                    del self._early_progress[next(iter(self._early_progress))]
        if ticket is not None:
            ticket.update(progress)

    def register_ticket(self, ticket: TrackedTicket) -> None:
        """Register a ticket and replay progress that arrived early."""
        with self.lock:
            if self.error is None:
                self.tickets[ticket.id] = ticket
            for progress in self._early_progress.pop(ticket.id, ()):  # replay under the lock to preserve order
                ticket.update(progress)
        if self.error is not None:
            ticket.finish(Reason.ATTACHMENT_ENDED)

    def end_prefetch_call(self) -> None:
        """Record that a Prefetch call returned, and discard undelivered progress after the last one."""
        with self.lock:
            self.prefetches_in_flight -= 1
            if not self.prefetches_in_flight:
                self._early_progress.clear()

    # The watchdog.

    def run_watchdog(self) -> None:
        """Drive the breaker, renew leases and map new extents until the connection fails."""
        breaker = CircuitBreaker(self._stall_timeout / (STALL_TICKS + 1))
        poll = select.poll()
        poll.register(self._wake_fd, select.POLLIN)
        fd_conn = self._fd_conn
        if fd_conn is not None:
            poll.register(fd_conn.fileno(), select.POLLIN)

        idle_ticks = 0
        calls_started = self._calls_started
        while self.error is None:
            # Set the flag before rechecking the counter, so that a racing begin_call is not missed.
            self._idle = idle_ticks >= _IDLE_TICKS and not breaker.open
            if self._idle and self._calls_started != calls_started:
                self._idle = False
            if self._idle:
                breaker.pause()

            for fd, _ in poll.poll(self._poll_timeout_ms(None if self._idle else breaker.interval)):
                if fd == self._wake_fd:
                    with contextlib.suppress(BlockingIOError):
                        os.eventfd_read(self._wake_fd)
                elif fd_conn is not None:
                    self._receive_extents(fd_conn)

            busy = self._calls_started != calls_started or self._transfers or self._in_flight()
            idle_ticks = 0 if busy else idle_ticks + 1
            calls_started = self._calls_started
            self._tick(breaker, time.monotonic())

    def _poll_timeout_ms(self, interval: float | None) -> int:
        """Return the time until the next tick, lease renewal or batch of reports."""
        self._next_wakeup = math.inf  # any lease registered during this scan wakes the watchdog
        next_renewal = min((state.renew_at for state in self._renewable_leases()), default=None)
        wait_seconds = 3600.0 if interval is None else interval
        now = time.monotonic()
        if next_renewal is not None:
            wait_seconds = min(wait_seconds, max(next_renewal - now, 0))
        wait_seconds = min(wait_seconds, max(self.reports.due - now, 0))
        self._next_wakeup = now + wait_seconds
        return int(wait_seconds * 1000) + 1

    def _renewable_leases(self) -> list[TrackedLease]:
        """Return the leases to renew, and release those whose finalizer was interrupted."""
        renewable = []
        for lease_id, ref in self.leases.copy().items():
            state = ref()
            if state is None and lease_id not in self._device_leases:
                self.forget_lease(lease_id, RELEASE)
            elif state is not None and state.end_reason is None and state.renew_at <= state.renew_until:
                renewable.append(state)
        return renewable

    def _in_flight(self) -> int:
        """Return the number of calls for which the breaker expects a response."""
        if self._responses_at_stall == self.responses:  # no response since a page stream stalled
            return 1
        if self._transfers:  # the breaker is suspended; see track_transfer
            return 0
        return self.mux.waiting + len(self._calls)

    def _receive_extents(self, fd_conn: FDConn) -> None:
        """Handle one frame from the fd socket: map new extents, or unmap one that the node recalls."""
        try:
            assert self.extents is not None
            received = fd_conn.receive()
            if isinstance(received, int):
                self.extents.remove(received)
            else:
                self.extents.add(received)
        except (OSError, KvtierError) as e:
            self.fail(e if isinstance(e, KvtierError) else UnavailableError(f"fd socket: {e}"))

    def _tick(self, breaker: CircuitBreaker, now: float) -> None:
        """Advance the breaker, carry out its action, and send the renewals and reports that are due."""
        action = breaker.tick(now, self._in_flight(), self.responses)
        if action is BreakerAction.PING:
            self._ping()
        elif action is BreakerAction.TRIP:
            log.warning("node is not responding; calls fail until it recovers")
            self.tripped_at = time.monotonic()
            self.breaker_open = True
            self.mux.fail_all(
                UnavailableError(f"the node was silent for {self._stall_timeout * 1000:.0f} ms"), closing=False
            )
            # track_transfer adds a call to _transfers before removing it from _calls. Copying
            # _calls first therefore misses no call.
            for call in (*self._calls.copy(), *self._transfers.copy()):
                call.cancel()
        elif action is BreakerAction.RESET:
            self.mux.resume()
            self.breaker_open = False
            log.info("node is responding again")
            self._on_recover()

        if breaker.open:  # the previous ping may have expired
            self._ping()
        self._renew_leases(now)
        self.reports.send_if_due(now)

    def _ping(self) -> None:
        """Send a Ping request as a liveness probe.

        The probe is a separate RPC, because on the Attach stream it would queue behind the slow
        request.
        """
        if self._pinging:
            return
        self._pinging = True
        call = self.pages.Ping.future(pb.PingRequest(), timeout=self.timeouts.call, metadata=self.metadata)
        call.add_done_callback(self._on_ping_done)

    def _on_ping_done(self, call: Any) -> None:
        if call.code() not in NO_RESPONSE_CODES:
            self.responses += 1
        self._pinging = False

    def _renew_leases(self, now: float) -> None:
        """Renew leases that have used half of their TTL, until they reach max_lease_duration."""
        due_by_ttl: dict[float, list[int]] = {}
        for state in self._renewable_leases():
            if state.renew_at <= now:
                due_by_ttl.setdefault(state.ttl, []).append(state.id)
                state.renew_at = now + max(state.ttl / 2, _MIN_RENEW_INTERVAL)
        for ttl, ids in due_by_ttl.items():
            self.mux.send(
                pb.AttachRequest(renew=pb.RenewRequest(lease_ids=ids, lease_ttl=to_duration(ttl))), want_response=False
            )

    # Shutdown.

    def end(self, reason: KvtierError) -> None:
        """Fail the connection and cancel its calls."""
        self.fail(reason)
        self.mux.fail_all(copy_error(self.error or reason), closing=True)
        if self._stream is not None:
            self._stream.cancel()
        for call in list(self._calls):
            call.cancel()

    def _stop_watching_channel(self) -> None:
        """Wait for gRPC's connectivity thread, which raises if the channel closes between two polls."""
        self._channel.unsubscribe(self._on_connectivity_change)

        # gRPC has no public way to join that thread. It notices the change within 0.2 s.
        state = getattr(self._channel, "_connectivity_state", None)
        deadline = time.monotonic() + self.timeouts.dial
        while getattr(state, "polling", False) and time.monotonic() < deadline:
            time.sleep(0.005)

    def close(self, reason: KvtierError) -> None:
        """Close the connection and end its leases, reservations and tickets. Arrays stay readable."""
        self.end(reason)
        self._stop_watching_channel()
        self._channel.close()
        if self._reader is not None:
            self._reader.join(self.timeouts.dial)

        with self.lock:
            states = [ref() for ref in list(self.leases.values())]
            reservations = list(self.reservations)
            tickets = list(self.tickets.values())
            self.tickets.clear()
            self.staging_freed.notify_all()

        for state in states:
            if state is not None:
                state.end(_detached_error(state.id), "")

        for reservation in reservations:
            reservation.orphan()
        for ticket in tickets:
            ticket.finish(Reason.ATTACHMENT_ENDED)

        if self.extents is not None:
            self.extents.retire()
        self._fd_conn = None
        with self._wake_lock:
            os.close(self._wake_fd)
            self._wake_fd = -1
        fork.unregister(self)
