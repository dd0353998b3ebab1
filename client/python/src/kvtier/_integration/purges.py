"""Helps adapters to keep requests that began before a purge from storing after it. See `Client.latest_purge`."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Hashable, Iterable

_MAX_KEYS = 1 << 17


class KeyFences:
    """Remembers the began_after of recent keys, for engines whose stores do not name a request. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_key: OrderedDict[Hashable, int] = OrderedDict()  # least recently recorded first

    def record(self, keys: Iterable[Hashable], began_after: int) -> None:
        """Note a request's keys. A key of several requests may be stored on behalf of the latest."""
        with self._lock:
            for key in keys:
                self._by_key[key] = max(self._by_key.pop(key, 0), began_after)
            while len(self._by_key) > _MAX_KEYS:
                self._by_key.popitem(last=False)

    def get(self, key: Hashable) -> int | None:
        with self._lock:
            return self._by_key.get(key)
