"""Loads for vLLM's offloading tier and SGLang's storage backend, which read a batch of blocks in one fetch."""

from __future__ import annotations

import threading
from typing import Any

from kvtier.client import Client
from kvtier.lease import Lease
from kvtier.types import LoadKey, Mode, Namespace


class BatchLoader:
    """Asks the node whether a batch is worth its wait, and then fetches it. Thread-safe."""

    def __init__(self, client: Client) -> None:
        self._client = client

        # The node tries unmeasured disks during the first decision of a burst. If the other decisions did not wait for
        # that trial, they would find no rate, and admit the whole burst however slow the disks are.
        self._deciding = threading.Lock()

    def fetch(self, ns: Namespace, hashes: list[bytes], load: LoadKey, max_wait: float, **options: Any) -> Lease:
        """Fetch a set of blocks as one load. If the node declines it, fetch only the leading blocks in memory.

        Args:
            ns: A registered namespace.
            hashes: The blocks, in the order of the lease's rows.
            load: A new key, which is ended before this returns.
            max_wait: As for `Client.admit_load`.
            options: Further arguments of `Client.fetch`.
        """
        try:
            with self._deciding:
                admission = self._client.admit_load(ns, hashes, load, max_wait=max_wait)

            # An admission covers only a prefix. Unless the load is declined, the blocks behind a gap are wanted too.
            wanted = hashes[: admission.admitted_blocks] if admission.declined else hashes
            return self._client.fetch(ns, wanted, mode=Mode.SET, load=load, **options)
        finally:
            self._client.end_load(load)
