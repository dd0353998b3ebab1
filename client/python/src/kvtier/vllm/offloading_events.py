"""Reports chunks stored in or evicted from kvtier as vLLM offloading events."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from vllm.v1.kv_offload import base as offload

from kvtier.client import Client
from kvtier.types import Namespace, Tier
from kvtier.vllm.poller import MAX_PUBLISHED, POLL_BATCH, TierPoller

if TYPE_CHECKING:
    from vllm.v1.kv_offload.base import OffloadKey

_OWNER = "kvtier"


class OffloadingEvents:
    """Generates the offloading tier's events. Called from vLLM's scheduler thread."""

    def __init__(
        self,
        client: Client,
        namespace: Callable[[], Namespace],
        medium: offload.Medium,
        locality: offload.Locality | None,
    ) -> None:
        self._medium = medium
        self._locality = locality
        self._lock = threading.Lock()
        # Hash to vLLM key, least recently polled first.
        self._published: OrderedDict[bytes, OffloadKey] = OrderedDict()
        self._events: list[offload.OffloadingEvent] = []
        self._poller = TierPoller(client, namespace, self._next_batch, self._update_tiers)

    def _emit_locked(self, keys: list[OffloadKey], removed: bool) -> None:
        if keys:  # removal_expected makes vLLM keep a chunk's metadata until its removal
            self._events.append(
                offload.OffloadingEvent(
                    keys, self._medium, removed, locality=self._locality, ownership=_OWNER, removal_expected=True
                )
            )

    def stored(self, hashes: Sequence[bytes], keys: Sequence[OffloadKey]) -> None:
        """Queue events for newly stored chunks. Beyond MAX_PUBLISHED, the oldest are reported as removed."""
        with self._lock:
            new_chunks = {
                block_hash: key
                for block_hash, key in zip(hashes, keys, strict=True)
                if block_hash not in self._published
            }
            self._published.update(new_chunks)
            self._emit_locked(list(new_chunks.values()), removed=False)

            excess = len(self._published) - MAX_PUBLISHED
            oldest_keys = [self._published.popitem(last=False)[1] for _ in range(excess)]
            self._emit_locked(oldest_keys, removed=True)

    def clear(self) -> None:
        """Queue a removal event for all chunks."""
        with self._lock:
            self._emit_locked(list(self._published.values()), removed=True)
            self._published.clear()

    def _next_batch(self) -> list[bytes]:
        """Return the least recently polled chunks."""
        with self._lock:
            return list(islice(self._published, POLL_BATCH))

    def _update_tiers(self, hashes: Sequence[bytes], tiers: Sequence[Tier]) -> None:
        """Apply the poller's result: report the removal of chunks that the node no longer has."""
        with self._lock:
            removed = []
            for block_hash, tier in zip(hashes, tiers, strict=True):
                if block_hash in self._published:
                    self._published.move_to_end(block_hash)
                    if tier is Tier.NONE:
                        removed.append(self._published.pop(block_hash))
            self._emit_locked(removed, removed=True)

    def pending(self) -> bool:
        """Return whether events are waiting to be collected."""
        return bool(self._events)

    def take_events(self) -> list[offload.OffloadingEvent]:
        """Return the events since the last call."""
        with self._lock:
            events = self._events
            self._events = []
            return events

    def close(self) -> None:
        self._poller.close()
