"""Maintains the sessions named by engine requests, without blocking the engine.

A request carries parameters such as {"session": "chat-42", "priority": 50, "ttl": 3600}. When it
arrives, its session is opened. Each block is appended once saved. All calls to the node run on
background threads, and appends queue up during a migration or a loss of quorum. The priority has
nothing to do with the session: it applies to the request's own blocks, when the request ends.

A session is a named chain of block hashes, typically a conversation, that one node owns. The
request field "migrate_here" (default true) allows migrating the session to the engine's own node.
If the session is in another namespace, the node restarts it in the engine's when it is opened.
"""

from __future__ import annotations

import logging
import reprlib
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any

from kvtier._integration.logs import log_failure
from kvtier._integration.priorities import Priorities
from kvtier.client import Client
from kvtier.errors import (
    ExpiredError,
    FrozenError,
    InvalidError,
    KvtierError,
    LostError,
    MovedError,
    NoSpaceError,
    NotFoundError,
    UnavailableError,
)
from kvtier.session import Session, append_session, close_session, session_info
from kvtier.types import LOW_VALUE, MAX_CALL_BLOCKS, Namespace, Retention

log = logging.getLogger("kvtier")

MAX_SESSIONS = 1024  # each needs a thread; further requests are served without a session
_THREADS = 8  # for opening and appending
_MIGRATORS = 4  # matches the node's limit on concurrent migrations
_MIGRATION_TIMEOUT = 60.0  # on timeout the migration continues, and the next block retries
_FLUSH_TIMEOUT = 2.0  # for queued appends after a session's last request
_MAX_OWNER_CLIENTS = 16  # connections to other nodes that own sessions
_MAX_RECOVERIES = 4  # stops two engines with different histories from restarting a session forever
_RECOVERY_WINDOW = 60.0  # seconds without a recovery that reset the count
_MAX_LOGGED = 64  # distinct errors that are logged as warnings
_MAX_NAME_LENGTH = 1024  # characters that are kept in memory; the node has a lower limit

_FIELDS = ("session", "priority", "ttl", "migrate_here", "store")

# These ask for something that a cache does not promise. They have no effect, but the other fields still apply.
UNSUPPORTED_FIELDS = ("mirror", "lifetime", "cache_control")

# These are retried when the next block is saved.
_TRANSIENT_ERRORS = (UnavailableError, ExpiredError, FrozenError, NoSpaceError)


@dataclass(frozen=True)
class SessionParams:
    """The session and retention parameters of a request."""

    session: str = ""  # if empty, only the retention applies
    retention: Retention | None = None  # of the request's blocks; its priority is positive
    migrate_here: bool = True  # migrate the session to this node unless it is pinned to another
    ttl: float = 0.0  # seconds after its last use at which the session expires; 0 leaves that as it is

    @classmethod
    def parse(cls, value: Any) -> SessionParams | None:
        """Parse a request's "kvtier" field. Returns None if it sets nothing.

        Raises:
            InvalidError: The field is malformed.
        """
        if value is None:
            return None
        if not isinstance(value, dict) or not set(value) <= {*_FIELDS, *UNSUPPORTED_FIELDS}:
            raise InvalidError(
                f"request field kvtier is {reprlib.repr(value)}, want an object with any of {', '.join(_FIELDS)}"
            )

        session = value.get("session", "")
        migrate_here = value.get("migrate_here", True)
        priority = value.get("priority", 0)
        ttl = value.get("ttl", 0)
        if not _is_session_name(session):
            raise InvalidError(
                f"request field kvtier.session or session_id is {reprlib.repr(session)}, want a short, printable name"
            )
        if type(priority) is not int or not LOW_VALUE <= priority <= 100:
            raise InvalidError(f"request field kvtier.priority is {reprlib.repr(priority)}, want -1 to 100")
        for flag in ("store", "migrate_here"):
            if not isinstance(value.get(flag, False), bool):
                raise InvalidError(f"request field kvtier.{flag} is {reprlib.repr(value[flag])}, want a boolean")
        if type(ttl) not in (int, float) or not 0 <= ttl < 1e9:
            raise InvalidError(
                f"request field kvtier.ttl is {reprlib.repr(ttl)}, want seconds, at least 0 and less than 1e9"
            )

        # A low value is only for the blocks that the request writes; see low_value_retention.
        retention = Retention(priority, float(ttl), refresh_on_hit=ttl > 0) if priority > 0 else None
        return cls(session, retention, migrate_here, float(ttl)) if session or retention or ttl else None


def _is_session_name(name: Any) -> bool:
    """Return whether a name is fit to be kept and sent to the node, which checks the rest."""
    return isinstance(name, str) and name.isprintable() and len(name) <= _MAX_NAME_LENGTH


def may_store(value: Any) -> bool:
    """Return whether a request's "kvtier" field lets it store blocks. A refusal counts even if the rest is invalid."""
    return not (isinstance(value, dict) and value.get("store") is False)


def low_value_retention(value: Any) -> Retention | None:
    """Return the retention for a request's new blocks if its "kvtier" field marks them as low-value."""
    return Retention(LOW_VALUE) if isinstance(value, dict) and value.get("priority") == LOW_VALUE else None


@dataclass(eq=False)
class _TrackedSession:
    """A session in use by requests. Guarded by the tracker's lock, except where noted."""

    params: SessionParams  # the first request's, with the TTL of later ones
    prompt: list[bytes]  # the first request's hashes, used if the owner has failed and its chain is lost
    active_requests: int = 0
    hashes: list[bytes] = field(default_factory=list)  # the chain of saved blocks
    diverged: bool = False  # hashes no longer extends what was appended
    busy: bool = False  # a worker thread is running or queued
    abandoned: bool = False  # appending has stopped after an error, until the session's next request
    # Owned by the one worker thread that runs while busy is set.
    session: Session | None = None
    opened_with: SessionParams | None = None
    client: Client | None = None  # connected to the session's owner
    moved: bool = False  # another node owns it: append there instead of migrating it back
    needs_restart: bool = False  # delete and recreate the session before the next append
    needs_pin: bool = False  # the deleted session was pinned, so its replacement must be too
    pinned_until: float | None = None  # when that pin ends, if a drain or a rebalance has set it
    sent_blocks: int = 0  # leading hashes already appended or queued
    recoveries: int = 0
    last_recovery: float = 0.0


class _MigrationNeededError(Exception):
    """The session must be migrated here, which is too slow for a regular worker thread."""


class SessionRequest:
    """One request's handle on its session and its priority."""

    def __init__(self, tracker: SessionTracker, tracked: _TrackedSession | None, retention: Retention | None) -> None:
        self._tracker = tracker
        self._tracked = tracked  # None if the request has only a priority
        self._retention = retention
        self._hashes: list[bytes] = []  # this request's saved blocks
        self._ended = False

    def saved(self, first: int, hashes: Sequence[bytes]) -> None:
        """Record saved blocks, starting at block index `first`, without blocking.

        The call is ignored if it would leave a gap after the blocks recorded so far.
        """
        with self._tracker.lock:
            if self._ended or first > len(self._hashes):
                return
            if self._hashes[first : first + len(hashes)] != list(hashes):
                self._hashes[first:] = hashes
            if self._tracked is None:
                return
            self._merge_chain_locked(self._tracked)
        self._tracker.schedule(self._tracked)

    def _merge_chain_locked(self, tracked: _TrackedSession) -> None:
        """Extend the session with this request's chain.

        If the chains diverge, this request's chain replaces the session's chain, but only when no
        other request is using the session.
        """
        chain = self._hashes
        common = min(len(tracked.hashes), len(chain))
        if tracked.hashes[common - 1 : common] != chain[common - 1 : common]:  # a block hash covers its whole prefix
            if tracked.active_requests > 1:
                return
            tracked.hashes = []
            tracked.diverged = True
        tracked.hashes.extend(chain[len(tracked.hashes) :])

    def end(self) -> None:
        """Finish the request. Its blocks get their priority, and the rest are appended, in the background."""
        with self._tracker.lock:
            if self._ended:
                return
            self._ended = True
            if self._tracked is not None:
                self._merge_chain_locked(self._tracked)  # conflicting requests may have finished by now
                self._tracked.active_requests -= 1

        if self._retention is not None and self._hashes:
            self._tracker.priorities.raise_to(self._hashes, self._retention)
        if self._tracked is not None:
            self._tracker.schedule(self._tracked)


class SessionTracker:
    """Opens, appends to and closes one engine's sessions.

    Requests only record the chain that they want. For each session, at most one worker thread at a
    time sends the difference to the session's owner and recovers from errors. `namespace` is called
    on background threads and may raise.
    """

    def __init__(self, client: Client, namespace: Callable[[], Namespace]) -> None:
        self._client = client
        self._namespace = namespace
        self.lock = threading.Lock()
        self._sessions_in_use: dict[str, _TrackedSession] = {}
        self._owner_clients: dict[str, Client] = {}
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="kvtier-sessions")
        self._migrators = ThreadPoolExecutor(_MIGRATORS, thread_name_prefix="kvtier-migrate")
        self.priorities = Priorities(client, namespace)
        self._closed = False
        self._logged_errors: set[str] = set()
        self.refused = 0  # requests served without a session because of MAX_SESSIONS

    def begin(self, params: SessionParams, hashes: Sequence[bytes]) -> SessionRequest | None:
        """Start a request, given its prompt's block hashes. Returns None if it has no session and no priority."""
        tracked = self._join_session(params, hashes) if params.session else None
        if tracked is not None:
            self.schedule(tracked)
        elif params.retention is None:
            return None
        return SessionRequest(self, tracked, params.retention)

    def _join_session(self, params: SessionParams, hashes: Sequence[bytes]) -> _TrackedSession | None:
        """Count another request of a session. Returns None if the tracker is closed or at its limit."""
        with self.lock:
            if self._closed:
                return None
            tracked = self._sessions_in_use.get(params.session)
            if tracked is None:
                if len(self._sessions_in_use) >= MAX_SESSIONS:
                    self.refused += 1
                    return None
                tracked = _TrackedSession(params, list(hashes[:MAX_CALL_BLOCKS]))
                self._sessions_in_use[params.session] = tracked

            if params.ttl:
                tracked.params = replace(tracked.params, ttl=params.ttl)
            tracked.active_requests += 1
            tracked.abandoned = False  # the cause may have passed, such as the limit on changes of namespace
            return tracked

    def schedule(self, tracked: _TrackedSession) -> None:
        """Start a worker for the session unless one is running."""
        with self.lock:
            if tracked.busy or self._closed:
                return
            tracked.busy = True
            self._threads.submit(self._sync_session, tracked, may_migrate=False)

    def _sync_session(self, tracked: _TrackedSession, may_migrate: bool) -> None:
        """Append until the session is up to date. Only a migration thread sets may_migrate."""
        try:
            while True:
                with self.lock:
                    hashes = list(tracked.hashes)
                    params = tracked.params
                    restart = tracked.diverged
                    tracked.diverged = False
                    idle = tracked.active_requests == 0

                if not tracked.abandoned:
                    self._append_with_recovery(tracked, hashes, restart, may_migrate)
                if idle:
                    self._flush(tracked, hashes, may_migrate)

                # Repeat if a request changed the session during the calls above.
                with self.lock:
                    chain_changed = len(tracked.hashes) > len(hashes) or tracked.diverged
                    idleness_changed = (tracked.active_requests == 0) != idle
                    if chain_changed or idleness_changed or tracked.params != params:
                        continue
                    tracked.busy = False
                    if idle:
                        self._sessions_in_use = {
                            key: other for key, other in self._sessions_in_use.items() if other is not tracked
                        }
                    return
        except _MigrationNeededError:  # continue on a migration thread, to not delay other sessions
            with self.lock:
                if not self._closed:
                    self._migrators.submit(self._sync_session, tracked, may_migrate=True)
        except Exception:  # confine the failure to this session
            log.exception("session %r", tracked.params.session)
            with self.lock:
                tracked.abandoned = True
                tracked.busy = False
                if not tracked.active_requests:
                    self._sessions_in_use = {
                        key: other for key, other in self._sessions_in_use.items() if other is not tracked
                    }

    def _append_with_recovery(
        self, tracked: _TrackedSession, hashes: list[bytes], restart: bool, may_migrate: bool
    ) -> None:
        """Open the session if necessary and append the new blocks."""
        tracked.needs_restart = tracked.needs_restart or restart
        while True:
            try:
                if tracked.needs_restart:
                    self._restart(tracked)
                self._append(tracked, hashes, may_migrate)
                return
            except _TRANSIENT_ERRORS as e:
                log.debug("session %r: %s", tracked.params.session, e)
                return
            except KvtierError as e:
                if not self._prepare_retry(tracked, e):
                    self._abandon_session(tracked, e)
                    return

    def _append(self, tracked: _TrackedSession, hashes: list[bytes], may_migrate: bool) -> None:
        """Make one attempt to open the session and queue the hashes that it lacks."""
        if tracked.session is not None and tracked.opened_with != tracked.params:  # only opening sets the TTL
            moved = tracked.moved
            self._close_handle(tracked)
            tracked.moved = moved

        if tracked.session is None and tracked.moved:
            self._open_at_owner(tracked)
        elif tracked.session is None:
            try:
                migrate_here = may_migrate and tracked.params.migrate_here
                self._open(tracked, self._client, self._namespace(), migrate_here)
            except MovedError:
                if tracked.params.migrate_here and not may_migrate:
                    raise _MigrationNeededError from None
                raise

        assert tracked.session is not None
        assert tracked.client is not None
        owner_blocks = tracked.session.info.blocks
        if tracked.sent_blocks < owner_blocks and hashes:
            # Resend the last overlapping hash. If the node accepts it, the whole prefix matches.
            block_idx = min(owner_blocks, len(hashes)) - 1
            if block_idx >= tracked.sent_blocks:
                overlap, epoch = hashes[block_idx : block_idx + 1], tracked.session.info.epoch
                append_session(tracked.client, tracked.params.session, block_idx, overlap, epoch=epoch)
                tracked.sent_blocks = block_idx + 1

        if tracked.sent_blocks >= owner_blocks:
            tracked.session.append(tracked.sent_blocks, hashes[tracked.sent_blocks :])
            tracked.sent_blocks = max(tracked.sent_blocks, len(hashes))

    def _open(self, tracked: _TrackedSession, client: Client, ns: Namespace, migrate_here: bool) -> None:
        params = tracked.opened_with = tracked.params
        tracked.session = Session(
            client,
            params.session,
            ns,
            ttl=params.ttl or None,
            hashes=tracked.prompt,
            migrate_here=migrate_here,
            pin=tracked.needs_pin,
            pinned_until=tracked.pinned_until,
            source=self._client.node,
            timeout=_MIGRATION_TIMEOUT if migrate_here else None,
        )
        tracked.client = client
        tracked.needs_pin = False
        tracked.pinned_until = None
        tracked.sent_blocks = 0

    def _prepare_retry(self, tracked: _TrackedSession, error: KvtierError) -> bool:
        """Update the session's state after an error and return whether to retry."""
        now = time.monotonic()
        tracked.recoveries = 1 if now - tracked.last_recovery > _RECOVERY_WINDOW else tracked.recoveries + 1
        tracked.last_recovery = now
        if tracked.recoveries > _MAX_RECOVERIES:
            return False

        # The session has migrated or no longer exists, so the next attempt must reopen it.
        if isinstance(error, (MovedError, NotFoundError, LostError)):
            self._close_handle(tracked)
            tracked.moved = isinstance(error, MovedError)
            return True

        # InvalidError from an open local session means that the chains conflict: recreate it.
        tracked.needs_restart = (
            isinstance(error, InvalidError) and tracked.client is self._client and tracked.session is not None
        )
        return tracked.needs_restart

    def _open_at_owner(self, tracked: _TrackedSession) -> None:
        """Reopen a migrated session on its new owner, which will receive the next request."""
        ns = self._namespace()
        try:
            self._open(tracked, self._client, ns, migrate_here=False)  # it may have migrated back
        except MovedError:
            owner = self._owner_client(tracked, session_info(self._client, tracked.params.session).owner_address)
            self._open(tracked, owner, owner.register(ns.layout, ns.salt), migrate_here=False)

    def _owner_client(self, tracked: _TrackedSession, address: str) -> Client:
        """Return a cached client for address, evicting an unused one if the cache is full."""
        if not address:
            raise KvtierError("the session's owner has no TCP address: start it with kvtier serve --listen")
        evicted_client = None
        with self.lock:
            cached = tracked.client = self._owner_clients.get(address)
            if cached is not None:
                return cached
            if len(self._owner_clients) >= _MAX_OWNER_CLIENTS:
                clients_in_use = [other.client for other in self._sessions_in_use.values()]
                idle_addresses = [key for key, client in self._owner_clients.items() if client not in clients_in_use]
                if not idle_addresses:
                    raise UnavailableError(f"already appending to sessions on {_MAX_OWNER_CLIENTS} other nodes")
                evicted_client = self._owner_clients.pop(idle_addresses[0])

        # Closing and connecting can block, so they happen outside the lock. If another thread
        # connects to the same address meanwhile, the first client to be cached is kept.
        if evicted_client is not None:
            evicted_client.close()
        client = self._client.beside(address)
        if not client.attached:
            log.warning(
                "cannot reach %s, to which session %r has moved, so its new blocks are not appended; "
                "check the network, and tls_ca, tls_cert, tls_key and tls_name",
                address,
                tracked.params.session,
            )
        with self.lock:
            cached = tracked.client = self._owner_clients.setdefault(address, client)

        if cached is not client:
            client.close()
        return cached

    def _restart(self, tracked: _TrackedSession) -> None:
        """Delete the session so that it can be recreated after a regenerated or edited response."""
        if tracked.session is not None:
            if tracked.client is not self._client:
                raise InvalidError("the history has diverged and another node owns the session")

            # Recreating the session must not undo an operator's placement, or make a temporary pin permanent.
            current = session_info(self._client, tracked.params.session)
            if current.owner != tracked.session.info.owner:
                raise MovedError(f"the session has migrated to node {current.owner_name}")
            if current.namespace != tracked.session.info.namespace:
                raise MovedError("the session has followed its conversation into another namespace")
            tracked.needs_pin = current.pinned
            tracked.pinned_until = current.pinned_until
            self._close_handle(tracked)
            close_session(self._client, tracked.params.session)
        tracked.needs_restart = False

    def _close_handle(self, tracked: _TrackedSession) -> None:
        session = tracked.session
        tracked.session = None
        tracked.client = None
        tracked.sent_blocks = 0
        tracked.moved = False
        if session is not None:
            session.close()

    def _abandon_session(self, tracked: _TrackedSession, reason: KvtierError) -> None:
        """Stop appending to a session after an error that retries cannot fix."""
        with self.lock:  # warn once per error: a standalone node rejects every session
            quiet = self._closed or str(reason) in self._logged_errors or len(self._logged_errors) >= _MAX_LOGGED
            if not quiet:
                self._logged_errors.add(str(reason))
        level = logging.DEBUG if quiet else logging.WARNING
        log.log(level, "stopped appending to session %r; its blocks remain cached: %s", tracked.params.session, reason)
        self._close_handle(tracked)
        tracked.abandoned = True

    def _flush(self, tracked: _TrackedSession, hashes: list[bytes], may_migrate: bool) -> None:
        """Wait briefly for queued appends after the last request, then close the handle."""
        deadline = time.monotonic() + _FLUSH_TIMEOUT
        while tracked.session is not None and tracked.client is not None and tracked.client.attached:
            try:
                tracked.session.wait(max(deadline - time.monotonic(), 0))
                break
            except _TRANSIENT_ERRORS:
                break
            except KvtierError as e:
                if not self._prepare_retry(tracked, e):
                    self._abandon_session(tracked, e)
                    break
                self._append_with_recovery(tracked, hashes, restart=False, may_migrate=may_migrate)

        self._close_handle(tracked)

    def close(self) -> None:
        """Wait briefly for queued appends, then stop. The sessions remain in the cluster."""
        with self.lock:
            self._closed = True
            live = list(self._sessions_in_use.values())

        self.priorities.close()
        for threads in (self._threads, self._migrators):
            threads.shutdown(wait=False, cancel_futures=True)
        deadline = time.monotonic() + _FLUSH_TIMEOUT
        for tracked in live:
            session = tracked.session
            try:
                if session is not None:
                    session.wait(max(deadline - time.monotonic(), 0))
            except KvtierError as e:
                log_failure("appending to a session", e)
            if session is not None:
                session.close()
        for client in list(self._owner_clients.values()):
            client.close()
