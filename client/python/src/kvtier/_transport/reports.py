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

        # Touches are numbered from 1.
        self._touches = 0
        self._last_mark = 0
        self._served_touches = 0  # the node is known to have served this many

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

    def add_touch(self, report: Fields, blocks: int, is_mark: bool) -> None:
        """Queue a report of blocks in the engine's cache. A mark is sent now, unless the stream is backed up.

        Until a mark arrives, a full node evicts other blocks in place of its own.
        """
        self.add(report, blocks)
        with self._lock:
            self._touches += 1
            if is_mark:
                self._last_mark = self._touches
        if is_mark and self._mux.backlog < _MAX_BACKLOG:
            self.send_all()

    @property
    def has_unserved_touches(self) -> bool:
        """Whether a report from `add_touch` may not have reached the node yet."""
        return self._served_touches < self._touches

    @property
    def has_unserved_marks(self) -> bool:
        """Whether that is true of a mark."""
        return self._served_touches < self._last_mark

    def await_touches(self, timeout: float) -> None:
        """Wait until the node has served all touches, so that a call outside the stream cannot overtake them.

        They are only hints, so a failure is left to that call to find.
        """
        touches = self._touches
        self.send_all()

        # The node serves the stream in order, and answers an empty renewal at once.
        with contextlib.suppress(KvtierError):
            self._mux.call(pb.AttachRequest(renew=pb.RenewRequest()), timeout)
            with self._lock:
                self._served_touches = max(self._served_touches, touches)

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

    def send_all(self) -> None:
        """Send every report now, ahead of later requests on the stream."""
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
