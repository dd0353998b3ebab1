"""Connects one of vLLM's processes to the node."""

from __future__ import annotations

from typing import Any

import blake3
import vllm

from kvtier._integration.link import NodeLink
from kvtier.vllm.settings import Settings


def connect(settings: Settings, engine_id: str, **options: Any) -> NodeLink:
    """Create the client. `options` are passed to Client.

    The scheduler and workers of one engine form a client group, which tells the node the devices
    that the scheduler prefetches to. Each derives the group's secret from the random engine ID.
    """
    client = settings.common.connect(
        "vllm",
        engine_version=vllm.__version__[:64],
        group=engine_id[:64],
        group_secret=blake3.blake3(b"kvtier vllm group " + engine_id.encode()).digest(),
        **options,
    )
    return NodeLink(client, settings.common.salt)
