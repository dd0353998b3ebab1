"""Compares the caches of an engine's ranks at startup."""

from __future__ import annotations

import json
import threading
from typing import Any

import torch

from kvtier._integration.logs import log, log_failure
from kvtier._integration.sharing import CacheIdentity, check_shared, find_split
from kvtier.sglang.keys import spans_servers
from kvtier.sglang.release import disabled_gauge

_MESSAGE_BYTES = 2048  # exceeds any CacheIdentity in JSON


def compare_ranks(group: Any, own: CacheIdentity) -> None:
    """Warn if the ranks of a CPU process group do not share one cache.

    Every rank must call this at the same point among the group's collectives. It does not wait for the others.
    """
    message = torch.tensor(list(json.dumps(own).encode().ljust(_MESSAGE_BYTES)), dtype=torch.uint8)
    messages = [torch.empty_like(message) for _ in range(group.size())]

    def report(exchange: Any) -> None:
        try:
            exchange.wait()  # for at most the group's timeout
            caches = [CacheIdentity(*json.loads(bytes(each.tolist()))) for each in messages]
            if not check_shared(caches) and find_split(caches):
                gauge.set(1)
        except Exception as e:
            log_failure("comparing the ranks' caches", e)

    try:
        exchange = group.allgather([messages], [message])
        gauge = disabled_gauge()
        threading.Thread(target=report, args=(exchange,), name="kvtier-sharing", daemon=True).start()
    except Exception as e:
        log_failure("comparing the ranks' caches", e)


def check_storage(config: Any, own: CacheIdentity) -> None:
    """Warn if one rank of the storage backend stores pages for ranks that its node cannot reach.

    SGLang gives a backend no process group. Unless pages are replicated, each rank reads only its own.
    """
    if own.standalone and config.is_rank_replicated and spans_servers(config.tp_size):
        log.warning(
            "the engine's workers do not share one cache, so it gets no hits from kvtier: they span several "
            "servers, and this node is in no cluster; see docs/guides/cluster.md"
        )
        disabled_gauge().set(1)
