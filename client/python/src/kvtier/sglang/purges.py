"""Keeps requests that began before a purge from storing pages after it."""

from __future__ import annotations

import math
import time
import weakref
from typing import Any

from kvtier.client import Client


class PurgeFence:
    """Remembers `Client.latest_purge` for each of SGLang's requests. Used only on the scheduler thread."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._by_request: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._latest = client.latest_purge()
        self._noticed_at = -math.inf  # when _latest last changed, on SGLang's clock

    def begin(self, request: Any) -> None:
        """Note that a request, which may be None, is being queued. A retracted one keeps its first value."""
        self._refresh()
        if request is not None:
            self._by_request.setdefault(request, self._latest)

    def began_after(self, request: Any) -> int | None:
        """Return the began_after of a request's saves."""
        if request is None:
            return None
        self._refresh()

        # SGLang makes no lookup for a prompt that it has cached. Such a request counts as older than
        # every purge, unless it arrived after the linker noticed the latest one.
        is_recent = request.time_stats.scheduler_recv_time > self._noticed_at
        return self._by_request.setdefault(request, self._latest if is_recent else 0)

    def _refresh(self) -> None:
        if (latest := self._client.latest_purge()) != self._latest:
            self._latest, self._noticed_at = latest, time.perf_counter()
