"""Maps vLLM's `cpu.retain` and `cpu.release` KV hints to the node's retention.

The rules are those of vLLM's own CPU offloading. A request retains its blocks under a lease ID when it
ends, a lease is extended but never shortened, and any later request can release it. Here a lease is
the lowest retention priority with a TTL, so it only orders the tenant's own blocks.

Hints need the setting trust_requests. No other action is read, and a release only ends the priority
that a lease gave.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from kvtier._integration.logs import log_failure
from kvtier.client import Client
from kvtier.types import Namespace, RetainMode, Retention

KEY = "kv_hint"  # in kv_transfer_params, for requests over HTTP

_PRIORITY = 1
_DEFAULT_TTL = 300.0
_MAX_TTL = 3600.0
_MAX_LEASE_ID = 256  # characters
_MAX_ACTIONS = 16  # of one request; later ones are ignored
_MAX_QUEUED = 1024  # retains and releases that wait for the node
_RETAIN_BATCH = 4096  # blocks per call

# Beyond these limits the oldest lease is forgotten. It can then not be released, but still expires.
MAX_LEASES = 16_384
MAX_LEASED_BLOCKS = 1 << 20  # summed over the leases


@dataclass(eq=False)
class Hints:
    """The supported actions of one request."""

    message_id: Any = None  # the requests of one prompt with n > 1 share it
    releases: list[str] = field(default_factory=list)
    retains: dict[str, float] = field(default_factory=dict)  # TTL by lease ID

    @classmethod
    def parse(cls, envelope: Any) -> Hints:
        """Parse a KvHintsEnvelope in its JSON form, skipping whatever is unknown or malformed."""
        if not isinstance(envelope, dict) or envelope.get("protocol_version") != "0.1":
            return cls()

        hints = cls(envelope.get("message_id"))
        actions = envelope.get("actions")
        for action in actions[:_MAX_ACTIONS] if isinstance(actions, list) else ():
            match action:
                case {"action_type": kind, "action_version": str(version), "payload": {"lease_id": str(lease)}}:
                    if version.partition(".")[0] == "1" and 0 < len(lease) <= _MAX_LEASE_ID:
                        hints._add(kind, lease, action["payload"].get("ttl_s"))
        return hints

    def _add(self, kind: Any, lease: str, ttl: Any) -> None:
        ttl = _DEFAULT_TTL if ttl is None else ttl
        if kind == "cpu.release":
            self.retains.pop(lease, None)
            self.releases.append(lease)
        elif kind == "cpu.retain" and type(ttl) in (int, float) and 0 < ttl < math.inf:
            self.retains[lease] = max(min(ttl, _MAX_TTL), self.retains.get(lease, 0))


@dataclass
class _Lease:
    hashes: dict[bytes, None] = field(default_factory=dict)  # an ordered set, head first
    expires: float = 0.0


class Leases:
    """One engine's leases. The scheduler thread calls it, and a background thread calls the node."""

    def __init__(self, client: Client, namespace: Callable[[], Namespace]) -> None:
        self._client = client
        self._namespace = namespace
        self._running: set[Hints] = set()  # of the requests that will retain their blocks
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="kvtier-hints")
        self._queue_slots = threading.Semaphore(_MAX_QUEUED)

        # Owned by the background thread.
        self._leases: dict[str, _Lease] = {}  # least recently granted first
        self._holders: Counter[bytes] = Counter()  # leases by block
        self._leased_blocks = 0
        self._next_expiry = math.inf  # a lower bound

    def begin(self, hints: Hints) -> None:
        """Apply a new request's releases. They also cancel the retains of earlier requests that still run."""
        for lease in hints.releases:
            for other in self._running:
                if other.message_id != hints.message_id:
                    other.retains.pop(lease, None)
            self._submit(self._release, lease)
        if hints.retains:
            self._running.add(hints)

    def end(self, hints: Hints, hashes: list[bytes]) -> None:
        """Retain the blocks of a request that has ended, and whose saves have too."""
        self._running.discard(hints)
        for lease, ttl in hints.retains.items() if hashes else ():
            self._submit(self._grant, lease, hashes, ttl)

    def _submit(self, action: Callable[..., None], *args: Any) -> None:
        if not self._queue_slots.acquire(blocking=False):
            log_failure("applying a KV hint", f"{_MAX_QUEUED} hints are already waiting for the node")
            return

        def run() -> None:
            try:
                self._forget_expired()
                action(*args)
            except Exception as e:
                log_failure("applying a KV hint", e)
            finally:
                self._queue_slots.release()

        self._thread.submit(run)

    def _grant(self, lease_id: str, hashes: list[bytes], ttl: float) -> None:
        lease = self._leases[lease_id] = self._leases.pop(lease_id, _Lease())
        added = [block_hash for block_hash in hashes if block_hash not in lease.hashes]
        lease.hashes |= dict.fromkeys(added)
        self._holders.update(added)
        self._leased_blocks += len(added)

        now = time.monotonic()
        lease.expires = max(lease.expires, now + ttl)
        self._next_expiry = min(self._next_expiry, lease.expires)
        while len(self._leases) > MAX_LEASES or self._leased_blocks > MAX_LEASED_BLOCKS:
            self._forget(next(iter(self._leases)))

        # Rounding can reduce a tiny remainder to 0, which would be a priority that never ends.
        self._retain(hashes, max(lease.expires - now, ttl), RetainMode.RAISE)

    def _release(self, lease_id: str) -> None:
        if lease_id in self._leases:
            self._retain(self._forget(lease_id), 0, RetainMode.RELEASE)

    def _forget(self, lease_id: str) -> list[bytes]:
        """Remove a lease, and return the blocks that no other lease has."""
        hashes = list(self._leases.pop(lease_id).hashes)
        self._leased_blocks -= len(hashes)
        self._holders.subtract(hashes)
        unleased = [block_hash for block_hash in hashes if not self._holders[block_hash]]
        for block_hash in unleased:
            del self._holders[block_hash]
        return unleased

    def _forget_expired(self) -> None:
        now = time.monotonic()
        if now >= self._next_expiry:
            for lease_id in [lease_id for lease_id, lease in self._leases.items() if lease.expires <= now]:
                self._forget(lease_id)
            self._next_expiry = min((lease.expires for lease in self._leases.values()), default=math.inf)

    def _retain(self, hashes: list[bytes], ttl: float, mode: RetainMode) -> None:
        hashes = hashes[::-1]  # the block whose priority changes last is evicted last
        for start in range(0, len(hashes), _RETAIN_BATCH):
            batch = hashes[start : start + _RETAIN_BATCH]
            self._client.retain(self._namespace(), batch, Retention(_PRIORITY, ttl), mode=mode)

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)
