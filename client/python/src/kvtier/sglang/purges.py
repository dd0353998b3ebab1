"""Keeps requests that began before a purge from storing pages after it."""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any

from kvtier._integration.logs import log_failure
from kvtier._integration.purges import KeyFences
from kvtier.client import Client
from kvtier.sglang.hooks import observe


class PurgeFence:
    """Remembers `Client.latest_purge` for each of SGLang's requests. Used only on the scheduler thread."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._by_request: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._latest = client.latest_purge()
        self._noticed_at = -math.inf  # when _latest last changed, on SGLang's clock

    def begin(self, request: Any) -> None:
        """Note that a request is being queued. A retracted one keeps its first value."""
        self._refresh()
        self._by_request.setdefault(request, self._latest)

    def began_after(self, request: Any) -> int | None:
        """Return the began_after of a request's saves."""
        if request is None:
            return None
        self._refresh()

        # SGLang does not queue a decode engine's requests with the linker. Such a request counts as older than
        # every purge, unless it arrived after the linker noticed the latest one.
        is_recent = request.time_stats.scheduler_recv_time > self._noticed_at
        return self._by_request.setdefault(request, self._latest if is_recent else 0)

    def _refresh(self) -> None:
        if (latest := self._client.latest_purge()) != self._latest:
            self._latest, self._noticed_at = latest, time.perf_counter()


class PageFence:
    """Traces the pages that a storage backend writes back to their requests, which SGLang does not name.

    A page may be written long after its request has ended. One that cannot be traced counts as old as
    the engine's first request, so pages need to be traced only once there has been a purge since then.
    """

    def __init__(self, client: Client) -> None:
        observe("managers.req.Req.__init__", _on_request)
        observe("mem_cache.unified_radix_cache.UnifiedRadixCache._checkpoint_into_tree", _on_insert)
        offloader = "disaggregation.decode_kvcache_offload_manager.DecodeKVCacheOffloadManager"
        observe(f"{offloader}._compute_prefix_hash", _on_decode_offload, after=True)

        self._client = client
        self._first: int | None = None  # the began_after of the first request
        self._by_request: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._by_key = KeyFences()
        _page_fences.add(self)

    def begin(self, request: Any) -> None:
        self._by_request[request] = latest = self._client.latest_purge()
        if self._first is None:
            self._first = latest

    def trace(self, request: Any, keys: Callable[[], Sequence[str]]) -> None:
        """Note that a request has computed or used the pages with these keys."""
        began_after = self._by_request.get(request, 0)
        if began_after > (self._first or 0):
            try:
                self._by_key.record(keys(), began_after)
            except Exception as e:  # this runs inside SGLang's scheduler
                log_failure("tracing a request's pages", e)

    def began_after(self, keys: Sequence[str]) -> int | None:
        """Return the began_after of a write. Any thread may call this."""
        if self._first is None:
            return None
        return min((self._by_key.get(key) or self._first for key in keys), default=None)

    def close(self) -> None:
        _page_fences.discard(self)


_page_fences: weakref.WeakSet[PageFence] = weakref.WeakSet()  # hooks outlive a backend that is detached


def _on_request(request: Any, /, *_: Any, **__: Any) -> None:
    for fence in _page_fences:
        fence.begin(request)


def _on_insert(cache: Any, req: Any, *, up_to: int, **_: Any) -> None:
    def keys() -> Sequence[str]:
        from sglang.srt.mem_cache.radix_cache import RadixKey
        from sglang.srt.mem_cache.utils import get_storage_hash_str

        key = RadixKey.from_req(req, req.full_untruncated_fill_ids[:up_to], is_bigram=cache.tree_core.is_eagle)
        return list(get_storage_hash_str(key.page_aligned(cache.page_size), page_size=cache.page_size))

    for fence in _page_fences:
        fence.trace(req, keys)


def _on_decode_offload(keys: list[str], manager: Any, req: Any, *_: Any, **__: Any) -> None:
    for fence in _page_fences:
        fence.trace(req, lambda: keys)
