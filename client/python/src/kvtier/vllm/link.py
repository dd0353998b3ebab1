"""A connector process's connection to the kvtier node (the daemon) on its machine."""

from __future__ import annotations

from typing import Any

import blake3
import vllm

from kvtier.errors import UnavailableError
from kvtier.types import Layout, Namespace
from kvtier.vllm.settings import Settings


class NodeLink:
    """A client and the engine's namespace, which is registered on first use.

    A namespace holds the pages of engines with the same model, KV cache layout and salt.

    Any thread may use a NodeLink. It needs no lock because registration is idempotent: threads that
    race in `namespace` each register the same layout and get the same namespace.
    """

    def __init__(self, settings: Settings, engine_id: str, **options: Any) -> None:
        """Create the client. `options` are passed to Client.

        The scheduler and workers of one engine form a client group, which tells the node the devices
        that the scheduler prefetches to. Each derives the group's secret from the random engine ID.
        """
        self.client = settings.common.connect(
            "vllm",
            engine_version=vllm.__version__[:64],
            group=engine_id[:64],
            group_secret=blake3.blake3(b"kvtier vllm group " + engine_id.encode()).digest(),
            **options,
        )
        self.layout: Layout | None = None  # set after the engine's first step
        self._salt = settings.common.salt
        self.registered: Namespace | None = None  # set by the first successful call to `namespace`

    def namespace(self) -> Namespace:
        """Return the namespace. It may call the node, so use it only on background threads."""
        if self.registered is None:
            if self.layout is None:
                raise UnavailableError("the workers have not described their KV caches yet")
            self.registered = self.client.register(self.layout, self._salt)
        return self.registered

    def part(self, name: str) -> int:
        """Return the index of the named part, which is one rank's share of a KV cache group.

        Like `namespace`, this may call the node.
        """
        return [part.name for part in self.namespace().layout.parts].index(name)

    def fingerprint(self) -> str:
        """Return a value that is equal for engines that can share pages, without calling the node."""
        return blake3.blake3(repr((self.layout, self._salt)).encode()).hexdigest(8)
