"""An engine process's connection to the kvtier node (the daemon) on its machine."""

from __future__ import annotations

import blake3

from kvtier.client import Client
from kvtier.errors import UnavailableError
from kvtier.types import Layout, Namespace


class NodeLink:
    """A client and the engine's namespace, which is registered on first use.

    A namespace holds the pages of engines with the same model, KV cache layout and salt.

    Any thread may use a NodeLink. It needs no lock because registration is idempotent: threads that
    race in `namespace` each register the same layout and get the same namespace.
    """

    def __init__(self, client: Client, salt: bytes, layout: Layout | None = None) -> None:
        self.client = client
        self.layout = layout  # vLLM's is set after its first step
        self._salt = salt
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
