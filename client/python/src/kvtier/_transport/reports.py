"""Tells the node about the lookups that were answered from its presence table."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from kvtier._transport.mux import Mux
from kvtier.v1 import pages_pb2 as pb

log = logging.getLogger("kvtier")

Fields = dict[str, Any]  # of a message that is not built yet, which saves copying its hashes

_INTERVAL = 0.05  # seconds between batches
_MAX_BATCH_BLOCKS = 1 << 16
_MAX_QUEUED_BLOCKS = 1 << 20
_MIN_REPORT_BLOCKS = 16  # a shorter lookup counts as this many, which also bounds the number of reports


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
        batch = []
        with self._lock:
            if not self._queue:
                return
            self._next_batch = time.monotonic() + _INTERVAL
            remaining = max(self._queued_blocks - _MAX_BATCH_BLOCKS, 0)
            while self._queued_blocks > remaining:
                blocks, report = self._queue.popleft()
                self._queued_blocks -= blocks
                batch.append(report)
        if batch:
            self._mux.send(pb.AttachRequest(lookups={"reports": batch}), want_response=False)
