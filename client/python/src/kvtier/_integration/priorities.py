"""Gives the blocks of a request the priority that it has asked for, without blocking the engine.

A save can set a priority only on the blocks that it writes. The rest of the prompt was a hit: in the engine's own
cache, on the node, or on a peer. `Retain` covers those too, and makes the node read borrowed blocks again if it has
already evicted them.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from kvtier._integration.logs import log_failure
from kvtier.client import Client
from kvtier.types import Namespace, RetainMode, Retention

MAX_WAITING_REQUESTS = 1024
_RETAIN_BATCH = 4096  # blocks per call


class Priorities:
    """Sends one engine's Retain calls. Thread-safe.

    It has its own thread, so that a session which waits for a quorum or a migration delays no priority.
    """

    def __init__(self, client: Client, namespace: Callable[[], Namespace]) -> None:
        """`namespace` is called on the background thread, and may raise."""
        self._client = client
        self._namespace = namespace
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="kvtier-priorities")
        self._lock = threading.Lock()
        self._waiting: deque[tuple[list[bytes], Retention]] = deque()  # each has one task in the thread's queue
        self._closed = False

    def raise_to(self, hashes: list[bytes], retention: Retention) -> None:
        """Queue a chain. Blocks that have a higher priority, or the same one for longer, keep theirs.

        The caller must not change hashes afterwards.
        """
        with self._lock:
            if self._closed:
                return
            if len(self._waiting) >= MAX_WAITING_REQUESTS:
                log_failure("retain", f"the priorities of {MAX_WAITING_REQUESTS} requests are waiting for the node")
                return
            self._waiting.append((hashes, retention))
            self._thread.submit(self._send_next)

    def _send_next(self) -> None:
        with self._lock:
            hashes, retention = self._waiting.popleft()
        try:
            for first in range(0, len(hashes), _RETAIN_BATCH):
                batch = hashes[first : first + _RETAIN_BATCH]
                self._client.retain(self._namespace(), batch, retention, mode=RetainMode.RAISE)
        except Exception as e:  # the executor would swallow it
            log_failure("retain", e)

    def close(self) -> None:
        """Stop, and drop the priorities that are still waiting."""
        with self._lock:
            self._closed = True
        self._thread.shutdown(wait=False, cancel_futures=True)
