"""Reports chunks stored in or evicted from kvtier as vLLM offloading events."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any

from vllm.v1.kv_offload import base as offload

from kvtier.client import Client
from kvtier.types import Namespace, Tier
from kvtier.vllm.poller import MAX_ANNOUNCED, POLL_BATCH, TierPoller

_OWNER = "kvtier"


class OffloadingEvents:
    """Generates the offloading tier's events. Called from vLLM's scheduler thread."""

    def __init__(self, client: Client, namespace: Callable[[], Namespace], medium: Any, locality: Any) -> None:
        self._medium = medium
        self._locality = locality
        self._lock = threading.Lock()
        # Hash to vLLM key, least recently polled first.
        self._announced: OrderedDict[bytes, Any] = OrderedDict()
        self._events: list[Any] = []
        self._poller = TierPoller(client, namespace, self._next_batch, self._update_tiers)

    def _emit_locked(self, keys: list[Any], removed: bool) -> None:
        if keys:  # removal_expected makes vLLM keep a chunk's metadata until its removal
            self._events.append(
                offload.OffloadingEvent(
                    keys, self._medium, removed, locality=self._locality, ownership=_OWNER, removal_expected=True
                )
            )

    def stored(self, hashes: Sequence[bytes], keys: Sequence[Any]) -> None:
        """Announce newly stored chunks. Beyond MAX_ANNOUNCED, the oldest are announced as removed."""
        with self._lock:
            new = {
                block_hash: key
                for block_hash, key in zip(hashes, keys, strict=True)
                if block_hash not in self._announced
            }
            self._announced.update(new)
            self._emit_locked(list(new.values()), removed=False)
            self._emit_locked(
                [self._announced.popitem(last=False)[1] for _ in range(len(self._announced) - MAX_ANNOUNCED)],
                removed=True,
            )

    def clear(self) -> None:
        """Announce the removal of all chunks."""
        with self._lock:
            self._emit_locked(list(self._announced.values()), removed=True)
            self._announced.clear()

    def _next_batch(self) -> list[bytes]:
        """Return the least recently polled chunks."""
        with self._lock:
            return list(islice(self._announced, POLL_BATCH))

    def _update_tiers(self, hashes: Sequence[bytes], tiers: Sequence[Tier]) -> None:
        """Apply the poller's result: announce the removal of chunks that the node no longer has."""
        with self._lock:
            removed = []
            for block_hash, tier in zip(hashes, tiers, strict=True):
                if block_hash in self._announced:
                    self._announced.move_to_end(block_hash)
                    if tier is Tier.NONE:
                        removed.append(self._announced.pop(block_hash))
            self._emit_locked(removed, removed=True)

    def pending(self) -> bool:
        """Return whether events are waiting to be collected."""
        return bool(self._events)

    def take(self) -> list[Any]:
        """Return the events since the last call."""
        with self._lock:
            events = self._events
            self._events = []
            return events

    def close(self) -> None:
        self._poller.close()
