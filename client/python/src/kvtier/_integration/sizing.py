"""Warns if a node is too small to add anything to the engine's own KV cache.

The node stores each block as soon as the engine has computed it. A node that is smaller than the engine's cache
therefore holds only blocks that the engine still has, and serves few hits until the engine restarts.
"""

from __future__ import annotations

import threading

from kvtier._integration.logs import log
from kvtier.client import Client
from kvtier.errors import KvtierError


class SizeCheck:
    """Compares one data-parallel replica's KV cache with the node's capacity, once. Any thread may call `run`."""

    def __init__(self, gpu_bytes: int, local_replica: int) -> None:
        """Describe the replica.

        Args:
            gpu_bytes: What the node needs to store the replica's whole KV cache. A page that several ranks hold
                counts once.
            local_replica: Its index among the engine's replicas on this server, which share the node.
        """
        self._gpu_bytes = gpu_bytes
        self._local_replica = local_replica
        self._once = threading.Lock()  # never released

    def run(self, client: Client) -> None:
        """Log the warning if it is due. If no node is attached yet, a later call does that."""
        try:
            conn = client._connection()
        except KvtierError:
            return

        # A member of a cluster can use its peers' space too.
        if not self._once.acquire(blocking=False) or not conn.standalone or not conn.capacity_bytes:
            return

        # A replica may not know how many others there are, but it knows that those before it have caches of its
        # own size. Exactly one replica finds that the sum passes the node's capacity with its own cache.
        earlier_bytes = self._local_replica * self._gpu_bytes
        total_bytes = earlier_bytes + self._gpu_bytes
        if earlier_bytes <= conn.capacity_bytes < total_bytes:
            log.warning(
                "the node can store %s for this engine, but the engine's own KV cache on this server holds at least "
                "%s, so expect few hits except after a restart; raise the node's --ram or --nvme, or the tenant's "
                "quotas, to several times that size",
                _format(conn.capacity_bytes),
                _format(total_bytes),
            )


def _format(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"
