"""Sessions: block chains that are owned by one node and migrate together with their pages.

Example:

    with kvtier.Session(client, "chat-42", ns, ttl=3600) as session:
        session.append(0, hashes)     # after committing them; does not block
        session.wait(5.0)             # until a quorum has stored them
        for p in kvtier.migrate(client, "chat-42", "gpu-8"):
            print(p.state, p.sent_bytes)
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message

from kvtier._transport.connection import Connection
from kvtier._util import fork
from kvtier._util.interrupts import shielded
from kvtier.client import Client
from kvtier.errors import (
    ClosedError,
    DeniedError,
    ExpiredError,
    ForkedError,
    FrozenError,
    InvalidError,
    KvtierError,
    LostError,
    MovedError,
    NoSpaceError,
    NotFoundError,
    OverQuotaError,
    copy_error,
    from_rpc,
)
from kvtier.types import Namespace, Tier, from_duration, pack_hashes, to_duration
from kvtier.v1 import sessions_pb2 as pb

T = TypeVar("T")

_MAX_PENDING_BLOCKS = 1 << 20
_IDLE_TIMEOUT = 10.0  # seconds without an append, after which the thread ends
_APPEND_BATCH = 4096  # blocks per call
_FROZEN_RETRY_DELAY = 0.002
_MIN_BACKOFF = 0.01
_MAX_BACKOFF = 1.0
_MIGRATION_TIMEOUT = 600.0

# Errors that a retry cannot fix.
_PERMANENT_ERRORS = (MovedError, NotFoundError, InvalidError, DeniedError, LostError, OverQuotaError, ClosedError)


@dataclass(frozen=True)
class SessionInfo:
    """A snapshot of a session's metadata."""

    session: str
    tenant: str
    owner: bytes  # node id
    owner_name: str
    owner_address: str  # gRPC address; empty if the owner has no TCP listener
    epoch: int
    blocks: int
    tokens: int
    # Whether `migrate_here` leaves it on its owner. Set by `pin=True`, `migrate`, a drain or a rebalance.
    pinned: bool
    namespace: bytes = b""  # id
    pinned_until: float | None = None  # Unix time at which the pin of a drain or a rebalance ends


def _decode_info(message: pb.SessionInfo) -> SessionInfo:
    return SessionInfo(
        message.session,
        message.tenant,
        message.owner,
        message.owner_name,
        message.owner_address,
        message.epoch,
        message.blocks,
        message.tokens,
        message.pinned,
        message.namespace_id,
        message.pinned_until.ToMilliseconds() / 1000 if message.HasField("pinned_until") else None,
    )


class Session:
    """An open session to which this process appends blocks. Thread-safe.

    Appends are queued and sent in order by a background thread, which retries during a migration, a
    loss of quorum or a node restart.

    Attributes:
        info: The session's metadata when it was opened.
        taken_over: Whether it was taken over from a failed owner.
        lost_blocks: Number of trailing blocks that were lost with that owner.
    """

    def __init__(
        self,
        client: Client,
        name: str,
        ns: Namespace,
        *,
        ttl: float | None = None,
        hashes: Sequence[bytes] = (),
        migrate_here: bool = False,
        pin: bool = False,
        pinned_until: float | None = None,
        source: bytes = b"",
        timeout: float | None = None,
    ) -> None:
        """Open a session, creating it if necessary.

        Args:
            client: Client of the node that should own the session.
            name: Session name, unique within the tenant.
            ns: Namespace of its blocks. A session in another namespace of the same model restarts in this one.
            ttl: Seconds after its last use at which the session expires, or 0 for never. With None, an existing
                session keeps its TTL, and a new one never expires. It does not affect the session's blocks.
            hashes: The engine's copy of the chain, used if a takeover cannot recover it.
            migrate_here: Migrate the session to this node if another node owns it.
            pin: If the session is new, pin it to this node.
            pinned_until: The Unix time at which that pin ends, or None for never.
            source: ID of the node that stores the appended blocks, if that is not the owner.
            timeout: Seconds to wait. Defaults to call_timeout, or 600 with migrate_here.

        Raises:
            MovedError: Another node owns the session. With migrate_here, the session is pinned there or
                migrating to a third node, or this node is draining.
            InvalidError: The session belongs to another model.
            FrozenError: The session would have to change its namespace during a migration.
            OverQuotaError: It would have to change its namespace twice within a minute.
            IncompatibleError: The node is not a cluster member.
        """
        request = pb.OpenSessionRequest(
            session=name,
            namespace_id=ns.id,
            block_hashes=pack_hashes(hashes) if hashes else b"",
            elsewhere=pb.ELSEWHERE_MIGRATE if migrate_here else pb.ELSEWHERE_REFUSE,
            pin=pin,
            ttl=to_duration(ttl) if ttl is not None else None,
        )
        if pinned_until is not None:
            request.pinned_until.FromMilliseconds(round(pinned_until * 1000))

        call_timeout = timeout or (_MIGRATION_TIMEOUT if migrate_here else client.timeouts.call)
        conn = client._connection()
        response: pb.OpenSessionResponse = conn.unary(conn.sessions.OpenSession, request, "open session", call_timeout)

        self.info = _decode_info(response.session)
        self.taken_over = response.taken_over
        self.lost_blocks = response.lost_blocks
        self._client = client
        self._name = name
        self._source = source
        self._epoch = response.session.epoch  # owned by the thread
        self._fork_count = fork.count()
        self._changed = threading.Condition()
        self._acked_blocks = response.session.blocks  # number of blocks that a quorum has acknowledged
        self._pending: list[bytes] = []  # queued blocks, which follow the acknowledged ones
        self._error: KvtierError | None = None
        self._thread: threading.Thread | None = None  # ends when idle, so that a dropped session is collected

    @shielded
    def append(self, first_block: int, hashes: Sequence[bytes]) -> None:
        """Queue blocks to be appended, without blocking.

        Args:
            first_block: Chain position of hashes[0]. Positions that were already appended are skipped.
            hashes: Hashes of committed blocks.

        Raises:
            InvalidError: first_block is beyond the end of the chain.
            NoSpaceError: More than 2**20 blocks would be queued.
            KvtierError: Appending has stopped; see `error`.
        """
        self._check_not_forked()
        with self._changed:
            if self._error is not None:
                raise copy_error(self._error)
            end = self._acked_blocks + len(self._pending)
            if first_block > end:
                raise InvalidError(
                    f"session {self._name}: cannot append at position {first_block}, the chain ends at {end}"
                )
            new_hashes = hashes[end - first_block :]
            if len(self._pending) + len(new_hashes) > _MAX_PENDING_BLOCKS:
                raise NoSpaceError(f"session {self._name}: append queue is full ({len(self._pending)} blocks)")
            if self._thread is None and new_hashes:
                thread = threading.Thread(target=self._append_loop, name=f"kvtier-session-{self._name}", daemon=True)
                thread.start()
                self._thread = thread
            self._pending.extend(new_hashes)
            self._changed.notify_all()

    def _check_not_forked(self) -> None:
        if self._fork_count != fork.count():
            raise ForkedError(f"session {self._name}")

    @property
    def blocks(self) -> int:
        """The number of blocks acknowledged by a quorum."""
        self._check_not_forked()
        return self._acked_blocks

    @property
    def error(self) -> KvtierError | None:
        """The error that stopped appending, or None. A MovedError names the new owner."""
        self._check_not_forked()
        return self._error

    @shielded
    def pending_blocks(self) -> tuple[int, list[bytes]]:
        """Return the position and hashes of unacknowledged blocks, to resend them to a new owner."""
        self._check_not_forked()
        with self._changed:
            return self._acked_blocks, list(self._pending)

    @shielded
    def wait(self, timeout: float) -> None:
        """Wait until all queued blocks are acknowledged.

        Args:
            timeout: Seconds to wait.

        Raises:
            ExpiredError: The timeout passed.
            KvtierError: Appending has stopped; see `error`.
        """
        self._check_not_forked()
        deadline = time.monotonic() + timeout
        with self._changed:
            while self._pending and self._error is None:
                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    raise ExpiredError(f"session {self._name}: timed out with {len(self._pending)} blocks still queued")
                self._changed.wait(remaining)
            if self._error is not None:
                raise copy_error(self._error)

    @shielded
    def close(self) -> None:
        """Stop appending, without sending queued blocks. The session remains in the cluster. Idempotent."""
        if self._fork_count == fork.count():
            self._stop(ClosedError(f"session {self._name}"))
            if (thread := self._thread) is not None:
                thread.join()

    def __enter__(self) -> Session:
        return self

    def __exit__(self, kind: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    def _stop(self, error: KvtierError) -> None:
        with self._changed:
            if self._error is None:
                self._error = error
            self._changed.notify_all()

    def _append_loop(self) -> None:
        """Send queued blocks in batches until the session is closed or an error is permanent."""
        backoff = _MIN_BACKOFF
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pending or self._error, _IDLE_TIMEOUT)
                if self._error is not None or not self._pending:
                    self._thread = None
                    return
                first = self._acked_blocks
                batch = self._pending[:_APPEND_BATCH]

            try:
                self._send(first, batch)
            except FrozenError:
                self._sleep(_FROZEN_RETRY_DELAY)
            except _PERMANENT_ERRORS as e:
                self._stop(e)
            except KvtierError:  # the node or the quorum is temporarily unavailable
                self._sleep(backoff)
                backoff = min(2 * backoff, _MAX_BACKOFF)
            else:
                backoff = _MIN_BACKOFF
                with self._changed:
                    self._acked_blocks += len(batch)
                    del self._pending[: len(batch)]
                    self._changed.notify_all()

    def _send(self, first: int, batch: list[bytes]) -> None:
        """Append in a known epoch, so that no block joins a chain that has restarted in another namespace."""
        try:
            append_session(self._client, self._name, first, batch, source=self._source, epoch=self._epoch)
        except MovedError:
            # The epoch also rises if the session migrates away and back, or if the directory is restored.
            current = session_info(self._client, self._name)
            if (current.owner, current.namespace) != (self.info.owner, self.info.namespace):
                raise
            self._epoch = current.epoch
            append_session(self._client, self._name, first, batch, source=self._source, epoch=self._epoch)

    def _sleep(self, backoff: float) -> None:
        """Wait for backoff seconds, or until appending stops."""
        with self._changed:
            self._changed.wait_for(lambda: self._error is not None, backoff)


@dataclass(frozen=True)
class MigrationProgress:
    """A progress report from `migrate`."""

    state: str  # the final state is "done", "aborted" or "superseded"
    ended: bool
    sent_bytes: int
    remaining_bytes: int
    pause: float  # seconds that appends were refused
    reason: str  # why the migration did not complete


class EventStream(Iterator[T]):
    """An iterator over a server stream. It is cancelled by `close` or by garbage collection."""

    def __init__(
        self,
        conn: Connection,
        method: Any,
        name: str,
        request: Message,
        decode: Callable[[Any], T | None],
        is_last: Callable[[T], bool],
    ) -> None:
        self._name = name
        self._decode = decode
        self._is_last = is_last
        self._closed = False
        self._conn = conn
        self._client = conn.client()
        self._call: Any = conn.start_rpc(name, lambda: method(request, metadata=conn.metadata))
        fork.keep_after_fork(self._call)

    @shielded
    def __next__(self) -> T:
        self._conn.check_not_forked("the event stream")  # a forked child has no gRPC threads and would hang
        while not self._closed:
            try:
                event = self._decode(next(self._call))
            except grpc.RpcError as e:
                if self._closed:
                    break
                self._closed = True
                raise from_rpc(e, self._name) from None

            if event is not None:
                if self._is_last(event):
                    self.close()
                return event
        raise StopIteration

    @shielded
    def close(self) -> None:
        """Cancel the stream. Idempotent and thread-safe."""
        self._cancel()

    def _cancel(self) -> None:
        self._closed = True
        if not self._conn.forked:
            self._call.cancel()
            fork.unregister(self._call)

    def __del__(self) -> None:
        if hasattr(self, "_call"):
            self._cancel()


@shielded
def migrate(
    client: Client, session: str, to: str, *, max_bytes_per_second: int = 0, tier: Tier = Tier.NONE
) -> EventStream[MigrationProgress]:
    """Start migrating a session to another node.

    Args:
        client: Client of any node in the cluster.
        session: Session name.
        to: Name or ID prefix of the target node.
        max_bytes_per_second: Bandwidth limit, or 0 for the node's default.
        tier: Tier that the pages must reach on the target, or NONE for the default.

    Returns:
        Progress reports until the migration ends. Closing the stream does not cancel it.

    Raises:
        NotFoundError: The session or the target does not exist (raised during iteration).
    """
    request = pb.MigrateSessionRequest(
        session=session,
        to=to,
        max_bytes_per_second=max_bytes_per_second,
        tier=int(tier),  # type: ignore[arg-type]
    )

    def decode(message: pb.MigrateSessionResponse) -> MigrationProgress | None:
        progress = message.progress
        if not message.HasField("progress"):
            return None
        return MigrationProgress(
            progress.state,
            progress.ended,
            progress.sent_bytes,
            progress.remaining_bytes,
            from_duration(progress.pause),
            progress.reason,
        )

    conn = client._connection()
    return EventStream(
        conn, conn.sessions.MigrateSession, "migrate session", request, decode, is_last=lambda p: p.ended
    )


def append_session(
    client: Client, session: str, first_block: int, hashes: Sequence[bytes], *, source: bytes = b"", epoch: int = 0
) -> None:
    """Append blocks synchronously, without the queue and retries of `Session`.

    Args:
        client: Client of the session's owner.
        session: Session name.
        first_block: Chain position of hashes[0].
        hashes: Block hashes. Any that overlap the session's chain must match it.
        source: ID of the node that stores the blocks. The owner copies them from there.
        epoch: The epoch in which the session must be, or 0 for any.

    Raises:
        InvalidError: The hashes conflict with the chain or leave a gap.
        FrozenError: The session is frozen for the last step of a migration.
        MovedError: Another node owns the session, or it is in another epoch.
    """
    request = pb.AppendSessionRequest(
        session=session, first_block=first_block, block_hashes=pack_hashes(hashes), source=source, epoch=epoch
    )
    conn = client._connection()
    conn.unary(conn.sessions.AppendSession, request, "append to session", client.timeouts.call)


def session_info(client: Client, session: str) -> SessionInfo:
    """Look up a session.

    Args:
        client: Client of any node in the cluster.
        session: Session name.

    Returns:
        The session's current metadata.

    Raises:
        NotFoundError: The session does not exist.
    """
    request = pb.GetSessionRequest(session=session)
    conn = client._connection()
    response: pb.GetSessionResponse = conn.unary(conn.sessions.GetSession, request, "get session", client.timeouts.call)
    return _decode_info(response.session)


def close_session(client: Client, session: str) -> None:
    """Delete a session if it exists. Its blocks remain as ordinary cache entries.

    Args:
        client: Client of any node in the cluster.
        session: Session name.
    """
    request = pb.CloseSessionRequest(session=session)
    conn = client._connection()
    conn.unary(conn.sessions.CloseSession, request, "close session", client.timeouts.call)
