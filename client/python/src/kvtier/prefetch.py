"""Handles for running prefetches."""

from __future__ import annotations

import struct
import threading
import time
from collections.abc import Iterator

from kvtier._transport.connection import Connection
from kvtier._util.interrupts import shielded
from kvtier.errors import ExpiredError
from kvtier.types import Reason, decode_reason
from kvtier.v1 import pages_pb2 as pb


class Ticket:
    """Tracks the progress of `Client.prefetch`.

    Attributes:
        id: The node's ID for the prefetch, or 0 if the node has not started it.
        admitted: Number of blocks that will be loaded.
        refused: Number of blocks skipped for lack of space. For HBM, they are the end of the stored prefix.
    """

    def __init__(self, conn: Connection, ticket: int, blocks: int, admitted: int, refused: int) -> None:
        self.id = ticket
        self.admitted = admitted
        self.refused = refused
        self._conn = conn
        self._client = conn.client()
        self._blocks = blocks
        self._changed = threading.Condition()
        self._ready: list[int] = []
        self._seen: set[int] = set()
        self._ended: Reason | None = None
        self._is_cancelled = False

    def update(self, progress: pb.PrefetchProgress) -> None:
        """Apply a progress event from the node. For internal use."""
        with self._changed:
            count = len(progress.ready) // 4  # packed 32-bit block indexes
            for block in struct.unpack_from(f"<{count}I", progress.ready):
                if block < self._blocks and block not in self._seen and self._ended is None:
                    self._seen.add(block)
                    self._ready.append(block)
            self._changed.notify_all()
        if progress.done:
            self.finish(decode_reason(progress.reason))

    def finish(self, reason: Reason) -> None:
        """Mark the prefetch as ended. The first reason wins. For internal use."""
        with self._changed:
            if self._ended is None:
                self._ended = reason
            self._changed.notify_all()
        self._conn.tickets.pop(self.id, None)

    @property
    def ready(self) -> list[int]:
        """The indexes of the blocks that have been loaded so far."""
        self._conn.check_not_forked("the prefetch")
        return list(self._ready)

    @property
    def ended(self) -> Reason | None:
        """None while running, Reason.NONE after completion, or the reason for stopping early."""
        return self._ended

    def __iter__(self) -> Iterator[int]:
        """Yield the index of each block as it becomes ready, until the prefetch ends."""
        index = 0
        self._conn.check_not_forked("the prefetch")
        while index < len(self._ready) or self._wait_for_block(index):
            yield self._ready[index]
            index += 1

    @shielded
    def _wait_for_block(self, index: int) -> bool:
        """Return whether `ready` reaches index. The node's deadline or the attachment's end bounds the wait."""
        with self._changed:
            self._changed.wait_for(lambda: index < len(self._ready) or self._ended is not None)
            return index < len(self._ready)

    @shielded
    def wait(self, timeout: float | None = None) -> Reason:
        """Wait for the prefetch to end.

        Args:
            timeout: Seconds to wait, or None for no limit.

        Returns:
            Reason.NONE if it completed, otherwise why it stopped early.

        Raises:
            ExpiredError: The timeout passed.
        """
        self._conn.check_not_forked("the prefetch")
        deadline = None if timeout is None else time.monotonic() + timeout
        with self._changed:
            while self._ended is None:
                remaining = None if deadline is None else deadline - time.monotonic()
                if remaining is not None and remaining <= 0:
                    raise ExpiredError(f"the prefetch has not ended within {timeout} s")
                self._changed.wait(remaining)
            return self._ended

    @shielded
    def cancel(self) -> None:
        """Stop the prefetch and unpin its blocks, also after it has ended. They stay cached. Idempotent."""
        self._conn.check_not_forked("the prefetch")
        if not self.id or self._is_cancelled or self._ended is Reason.ATTACHMENT_ENDED:
            return
        request = pb.CancelRequest(attachment=self._conn.attachment, ticket=self.id)
        self._conn.unary(self._conn.pages.Cancel, request, "cancel", self._conn.timeouts.call)
        self._is_cancelled = True
        self.finish(Reason.CANCELLED)
