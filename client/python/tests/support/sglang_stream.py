"""A forward stream for SGLang's scheduler whose passes run as late as a GPU may run them.

A pass runs only when a thread waits for an event that was recorded after it. Under SGLang's overlapped loop, that is
after the next batch has been scheduled and launched. So a transfer that fails to wait sees pages that are not written
yet, or has its own overwritten.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Any


class ForwardStream:
    """The passes that have been launched, of which the oldest have run.

    Attributes:
        launched: The number of passes so far.
    """

    def __init__(self, handle: Any) -> None:
        """handle is the scheduler's object for the stream. Events on its other streams are complete at once."""
        self.launched = 0
        self._handle = handle
        self._lock = threading.Lock()  # held while a pass runs
        self._pending: deque[Callable[[], None]] = deque()
        self._ended = 0
        self._error: Exception | None = None

    def launch(self, work: Callable[[], None]) -> Event:
        """Queue a pass, and return an event that follows it."""
        self._pending.append(work)
        self.launched += 1
        event = self.Event()
        event.record(self._handle)
        return event

    def Event(self) -> Event:  # the stream also stands in for torch.cuda
        return Event(self)

    def raise_error(self) -> None:
        """Raise what a pass has raised. It may have run on a transfer's thread, which would only log that."""
        if self._error is not None:
            raise self._error

    def _run_until(self, count: int) -> None:
        with self._lock:
            while self._ended < count:
                try:
                    self._pending.popleft()()
                except Exception as e:
                    self._error = self._error or e
                self._ended += 1


class Event:
    def __init__(self, stream: ForwardStream) -> None:
        self._stream = stream
        self._passes = 0

    def record(self, stream: Any = None) -> None:
        self._passes = self._stream.launched if stream is self._stream._handle else 0

    def query(self) -> bool:
        return self._stream._ended >= self._passes

    def synchronize(self) -> None:
        self._stream._run_until(self._passes)
