"""Polls the location of blocks published in KV events, since the node moves and evicts them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

from kvtier._integration.logs import log_failure
from kvtier.client import Client
from kvtier.types import Mode, Namespace, Tier

MAX_PUBLISHED = 65_536  # beyond this, the oldest block is reported as removed
POLL_BATCH = 4096  # blocks per lookup
_POLL_INTERVAL = 1.0


class TierPoller:
    """A thread that looks up `next_batch()` every second and passes the result to `update_tiers`."""

    def __init__(
        self,
        client: Client,
        namespace: Callable[[], Namespace],
        next_batch: Callable[[], list[bytes]],
        update_tiers: Callable[[Sequence[bytes], Sequence[Tier]], None],
    ) -> None:
        self._client = client
        self._namespace = namespace
        self._next_batch = next_batch
        self._update_tiers = update_tiers
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._poll_loop, name="kvtier-events", daemon=True)
        self._thread.start()

    def _poll_loop(self) -> None:
        while not self._closing.wait(_POLL_INTERVAL):
            try:
                hashes = self._next_batch()
                if hashes:
                    found = self._client.lookup(self._namespace(), hashes, mode=Mode.SET, counted=False)
                    self._update_tiers(hashes, found.tiers)
            except Exception as e:  # keep the last known tiers while the node is unavailable
                log_failure("polling for KV events", e)

    def close(self) -> None:
        self._closing.set()
        self._thread.join()
