"""An engine process's connection to the kvtier node (the daemon) on its machine."""

from __future__ import annotations

import dataclasses

import blake3

from kvtier._integration import reshard
from kvtier._integration.logs import log, log_failure
from kvtier._integration.sharing import CacheIdentity
from kvtier._integration.sizing import SizeCheck
from kvtier.client import Client
from kvtier.errors import InvalidError, KvtierError, NoSpaceError, OverQuotaError, UnavailableError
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
        self.announcement = ""  # logged once the node has accepted the layout
        self.size_check: SizeCheck | None = None  # run at that time too
        self.is_refused = False  # the node has refused the layout, and not accepted it since
        self._siblings: dict[int, Namespace | None] = {}
        self._cache = b"", CacheIdentity()  # with the attachment that it describes

    def cache_identity(self) -> CacheIdentity:
        """Describe the cache that the client is attached to, without calling the node."""
        attachment, cache = self._cache
        if attachment == self.client.attachment:
            return cache
        try:
            conn = self.client._connection()
        except KvtierError:
            return CacheIdentity()

        cache = CacheIdentity(
            node=conn.node.hex(),
            cluster=conn.cluster,
            standalone=conn.standalone,
            tenant=conn.tenant,
            salt=blake3.blake3(self._salt).hexdigest(8),
        )
        self._cache = conn.attachment, cache
        return cache

    def namespace(self) -> Namespace:
        """Return the namespace. It may call the node, so use it only on background threads."""
        if self.registered is None:
            if self.layout is None:
                raise UnavailableError("the workers have not described their KV caches yet")
            try:
                self.registered = self.client.register(self.layout, self._salt)
            except (InvalidError, NoSpaceError, OverQuotaError) as e:
                log_failure("registering the KV cache layout", f"requests run without the cache: {e}")
                self.is_refused = True
                raise

            self.is_refused = False
            announcement, self.announcement = self.announcement, ""
            if announcement:
                log.info("%s", announcement)
            if self.size_check is not None:
                self.size_check.run(self.client)
        return self.registered

    def sibling(self, size: int) -> Namespace | None:
        """Return the namespace of another tensor-parallel size, if there can be one. It may call the node."""
        if size not in self._siblings:
            layout = reshard.sibling_layout(self.namespace().layout, size)
            self._siblings[size] = self.client.register(layout, self._salt) if layout else None
        return self._siblings[size]

    def part(self, name: str) -> int:
        """Return the index of the named part, which is one rank's share of a KV cache group.

        Like `namespace`, this may call the node.
        """
        return [part.name for part in self.namespace().layout.parts].index(name)

    def fingerprint(self) -> str:
        """Return a value that is equal for engines that can share pages, without calling the node."""
        layout = self.layout
        if layout is not None and layout.reshard_format:
            layout = dataclasses.replace(layout, tensor_parallel=0, parts=())
        return blake3.blake3(repr((layout, self._salt)).encode()).hexdigest(8)
