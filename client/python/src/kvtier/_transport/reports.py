"""Tells the node about the lookups that were answered from its presence table, and about the engine's cache."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from kvtier._transport.mux import Mux
from kvtier.errors import KvtierError
from kvtier.v1 import pages_pb2 as pb

log = logging.getLogger("kvtier")

Fields = dict[str, Any]  # of a message that is not built yet, which saves copying its hashes

_INTERVAL = 0.05  # seconds between batches
_MAX_BATCH_BLOCKS = 1 << 16
_MAX_QUEUED_BLOCKS = 1 << 20
_MIN_REPORT_BLOCKS = 16  # a shorter lookup counts as this many, which also bounds the number of reports
_MAX_BACKLOG = 64  # unsent messages, from which on a mark waits in the bounded queue


class LookupReports:
    """A bounded queue of reports. `wake` asks the watchdog to call `send_if_due` at `due`."""

    def __init__(self, mux: Mux, wake: Callable[[], None]) -> None:
        self._mux = mux
        self._wake = wake
        self._lock = threading.Lock()
        self._queue: deque[tuple[int, Fields]] = deque()
        self._queued_blocks = 0
        self._next_batch = 0.0
        self._warned = False
        self._marks = 0  # calls of add_mark
        self._served_marks = 0  # those that the node is known to have served

    @property
    def due(self) -> float:
        """The time of the next batch, or infinity if there is nothing to send."""
        return self._next_batch if self._queue else math.inf

    def add(self, report: Fields, blocks: int) -> None:
        """Queue a LookupReport of that many blocks, or drop it if the queue is full."""
        blocks = max(blocks, _MIN_REPORT_BLOCKS)
        with self._lock:
            if self._queued_blocks + blocks > _MAX_QUEUED_BLOCKS:
                if not self._warned:
                    log.warning("lookups are too frequent to report them all: the node's hit rate omits some")
                self._warned = True
                return
            self._queued_blocks += blocks
            self._queue.append((blocks, report))
            if len(self._queue) == 1:
                self._wake()

    def add_mark(self, report: Fields, blocks: int) -> None:
        """Queue a report that marks blocks, and send it now unless the stream is backed up.

        Until the mark arrives, a full node evicts other blocks in place of these.
        """
        self.add(report, blocks)
        with self._lock:
            self._marks += 1
        if self._mux.backlog < _MAX_BACKLOG:
            self._send_all()

    @property
    def has_unserved_marks(self) -> bool:
        """Whether a mark may still be on its way to the node."""
        return self._served_marks < self._marks

    def send_marks(self) -> None:
        """Put all marks ahead of later requests on the stream."""
        if self.has_unserved_marks:
            self._send_all()

    def await_marks(self, timeout: float) -> None:
        """Wait until the node has served all marks, so that a call outside the stream cannot overtake them.

        A mark is only a hint, so a failure is left to that call to find.
        """
        marks = self._marks
        self._send_all()

        # The node serves the stream in order, and answers an empty renewal at once.
        with contextlib.suppress(KvtierError):
            self._mux.call(pb.AttachRequest(renew=pb.RenewRequest()), timeout)
            with self._lock:
                self._served_marks = max(self._served_marks, marks)

    def send_if_due(self, now: float) -> None:
        """Send a batch if it is time, unless the stream is backed up."""
        if now < self.due:
            return
        if self._mux.idle:
            self.send()
        else:
            self._next_batch = now + _INTERVAL

    def send(self) -> None:
        """Send a batch now, ahead of later requests on the stream."""
        with self._lock:
            self._send_batch_locked()

    def _send_all(self) -> None:
        with self._lock:
            while self._queue:
                self._send_batch_locked()

    def _send_batch_locked(self) -> None:
        """Pass the oldest reports to the stream. The lock keeps the batches of different threads in order."""
        if not self._queue:
            return

        self._next_batch = time.monotonic() + _INTERVAL
        batch = []
        remaining = max(self._queued_blocks - _MAX_BATCH_BLOCKS, 0)
        while self._queued_blocks > remaining:
            blocks, report = self._queue.popleft()
            self._queued_blocks -= blocks
            batch.append(report)
        self._mux.send(pb.AttachRequest(lookups={"reports": batch}), want_response=False)
