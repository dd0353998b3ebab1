"""Checks that the processes of one engine share one cache. A block hits only if it has the pages of all ranks."""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterable
from typing import NamedTuple

from kvtier._integration.logs import log


class CacheIdentity(NamedTuple):
    """The cache that one process is attached to, as its node described it then."""

    host: str = socket.gethostname()
    node: str = ""  # empty while the process is not attached
    cluster: str = ""  # empty if the node is standalone or had not joined yet
    standalone: bool = False
    tenant: str = ""
    salt: str = ""  # a digest


def find_split(caches: Collection[CacheIdentity]) -> str:
    """Return why the attached processes cannot share one cache, with the fix, or "" if they may."""
    attached = [cache for cache in caches if cache.node]
    hosts = ", ".join(sorted({cache.host for cache in attached}))
    has_lone_node = len({cache.node for cache in attached}) > 1 and any(cache.standalone for cache in attached)
    if has_lone_node or len({cache.cluster for cache in attached} - {""}) > 1:
        return f"their nodes on {hosts} are not in one cluster; see docs/guides/cluster.md"
    if len({cache.tenant for cache in attached}) > 1:
        return f"they belong to different tenants on {hosts}; give all of them the same token"
    if len({cache.salt for cache in attached}) > 1:
        return f"they have different salts on {hosts}; give all of them the same settings"
    return ""


def check_shared(caches: Collection[CacheIdentity]) -> bool:
    """Return whether all processes are attached and may share one cache. Warn unless they are known to."""
    nodes = {cache.node for cache in caches}
    if nodes == {""}:
        return False  # each process has reported that itself

    problem = find_split(caches)
    if not problem and "" in nodes:
        hosts = ", ".join(sorted({cache.host for cache in caches if not cache.node}))
        problem = f"not all of them have reached a node on {hosts} yet"
    if problem:
        log.warning("the engine's workers do not share one cache, so it gets no hits from kvtier: %s", problem)
    elif len(nodes) > 1 and not all(cache.cluster for cache in caches):
        log.warning(
            "the engine's workers use several nodes, and one has not joined a cluster yet; "
            "hits need all of them in one cluster, so check `kvtier nodes`"
        )
    return not problem


class SharingMonitor:
    """Follows the caches of a scheduler and its workers, which can change whenever a node restarts."""

    def __init__(self, worker_count: int) -> None:
        self._workers: dict[int, CacheIdentity] = {}  # the latest report of each rank
        self._worker_count = worker_count
        self._checked: set[CacheIdentity] = set()
        self.is_shared = False

    def update(self, scheduler: CacheIdentity, reports: Iterable[tuple[int, CacheIdentity]] = ()) -> None:
        """Record the workers' reports by rank, and run `check_shared` if anything has changed."""
        self._workers.update(reports)
        caches = {scheduler, *self._workers.values()}
        if caches != self._checked and len(self._workers) >= self._worker_count:
            self._checked = caches
            self.is_shared = check_shared(caches)
