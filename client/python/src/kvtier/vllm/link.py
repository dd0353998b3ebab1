"""A connector process's link to its node."""

from __future__ import annotations

from typing import Any

import blake3
import vllm

from kvtier.client import Client
from kvtier.errors import UnavailableError
from kvtier.types import Layout, Namespace
from kvtier.vllm.settings import Settings


class NodeLink:
    """A client and the engine's namespace, which is registered on first use. Thread-safe."""

    def __init__(self, settings: Settings, engine_id: str, **options: Any) -> None:
        """Join the engine's group, whose secret derives from the random engine ID. Options go to Client."""
        self.client = Client(
            settings.socket,
            token=settings.token,
            engine="vllm",
            engine_version=vllm.__version__[:64],
            group=engine_id[:64],
            group_secret=blake3.blake3(b"kvtier vllm group " + engine_id.encode()).digest(),
            stall_timeout=settings.stall_timeout,
            dial_timeout=max(settings.stall_timeout, 2.0),
            call_timeout=max(settings.stall_timeout, 5.0),
            prefill_rate=settings.prefill_rate,
            cluster_tls=settings.cluster_tls,
            **options,
        )
        self.layout: Layout | None = None  # set after the engine's first step
        self._salt = settings.salt
        self._namespace: Namespace | None = None

    def namespace(self) -> Namespace:
        """Return the namespace. It may call the node, so vLLM's own threads must not use it."""
        if self._namespace is None:
            if self.layout is None:
                raise UnavailableError("the workers have not described their KV caches yet")
            self._namespace = self.client.register(self.layout, self._salt)
        return self._namespace

    def part(self, name: str) -> int:
        """Return the number of the part with the given name."""
        return [part.name for part in self.namespace().layout.parts].index(name)

    def fingerprint(self) -> str:
        """Return a value that is equal for engines that can share pages, without calling the node."""
        return blake3.blake3(repr((self.layout, self._salt)).encode()).hexdigest(8)
