"""Finds stored prefixes for vLLM's scheduler, which never waits for the node.

The node's presence index answers most requests at once. For the others, a background thread asks the
node, and the scheduler polls for the result. A match pins nothing: the workers' loads confirm it.

If the namespace has siblings, a prefix may be spread over them. Each block is taken from the one that
has it in the fastest tier.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from kvtier._integration.link import NodeLink
from kvtier._integration.logs import log_failure
from kvtier._util.threads import start_pool
from kvtier.errors import ExpiredError, InvalidError, KvtierError
from kvtier.prefetch import Ticket
from kvtier.types import Namespace, Prefix, Tier, decode_tiers
from kvtier.vllm.handover import Handover
from kvtier.vllm.metrics import Metrics
from kvtier.vllm.settings import Settings

_LOOKUP_THREADS = 4
_HANDOVER_POLL_INTERVAL = 0.005
_MISS = Prefix(0, 0, ())
_TIER_COST = np.array([{Tier.NONE: len(Tier), Tier.HBM: Tier.RAM}.get(tier, tier) for tier in Tier])


@dataclass(frozen=True)
class MixedPrefix(Prefix):
    """A prefix with blocks from other tensor-parallel sizes."""

    sources: tuple[int, ...]  # each usable block's size, or 0 for the engine's own


def _merge(own: Prefix, siblings: dict[int, Prefix], block_tokens: int) -> Prefix:
    """Combine the results of several sizes. The engine's own blocks win a tie, as they need no resharding."""
    tiers = np.array([np.frombuffer(bytes(found.tiers), np.uint8) for found in (own, *siblings.values())])
    chosen = _TIER_COST[tiers].argmin(axis=0)
    best = tiers[chosen, np.arange(len(chosen))]
    usable = len(best) if best.all() else int(best.argmin())
    if not chosen[:usable].any():
        return own
    sources = np.array([0, *siblings])[chosen[:usable]]
    return MixedPrefix(usable, usable * block_tokens, decode_tiers(best.tobytes()), tuple(sources.tolist()))


@dataclass(eq=False)
class Match:
    """A request's search for its longest stored prefix."""

    block_hashes: list[bytes]  # from the request's first block
    first: int  # index of the first block to look for; vLLM has the earlier ones
    handover: Handover | None  # blocks to wait for, which a prefill engine is saving
    counted: bool  # in the node's hit rate
    started: float  # monotonic time of the first poll
    prefix: Prefix | None = None  # the result, from `first` on
    future: Future[Prefix | None] | None = None
    submitted: float = 0.0  # monotonic time of the latest call to the node

    @property
    def end(self) -> int:
        """The length of the prefix in blocks, including those that vLLM has."""
        return self.first + (self.prefix or _MISS).usable_blocks

    @property
    def awaited_blocks(self) -> int:
        """The length of the prefix that the handover promises, or 0."""
        return min(self.handover.blocks, len(self.block_hashes)) if self.handover is not None else 0


@dataclass(eq=False)
class Prefetch:
    """A queued request's way into RAM, and from there into the workers' device pools.

    The prefetch thread owns the fields once it has received the object.
    """

    block_hashes: list[bytes]  # from the request's first block
    first: int  # the next block to promote; vLLM or the pools have the earlier ones
    end: int | None = None  # of the blocks to promote; None until the prefetch into RAM has started
    tickets: list[Ticket] = field(default_factory=list)  # of its promotions


class Matcher:
    """Runs lookups and prefetches. Called only from the scheduler thread."""

    def __init__(self, link: NodeLink, settings: Settings, metrics: Metrics) -> None:
        self._link = link
        self._settings = settings
        self._metrics = metrics
        self._threads = start_pool(_LOOKUP_THREADS, "kvtier-lookup")
        self._prefetcher = start_pool(1, "kvtier-prefetch")
        self._prefetching: Future[None] | None = None
        self._attachment_without_hbm = b""  # owned by the prefetch thread
        self._pool_is_full = False  # the same while it runs; set when a promotion is refused
        self._space_freed = False  # since the last prefetch call began

        # The client's namespace_version, and the siblings as of then. Lookup threads replace the pair.
        self._siblings: tuple[object, list[Namespace]] = (None, [])

    def register(self) -> None:
        """Register the namespace in the background, so that the first request can use the index."""
        self._threads.submit(self._find_siblings)  # after a failure, the first lookup tries again

    def _find_siblings(self) -> list[Namespace]:
        """Return the namespace's siblings. It asks the node if they may have changed."""
        client, ns = self._link.client, self._link.namespace()
        if (known := self._known_siblings(ns)) is not None:
            return known

        sizes, version = client.sibling_sizes(ns)
        siblings = [sibling for size in sizes if (sibling := self._link.sibling(size))]
        self._siblings = version, siblings
        return siblings

    def _known_siblings(self, ns: Namespace) -> list[Namespace] | None:
        """Return the namespace's siblings, or None if only the node can tell."""
        version, siblings = self._siblings
        is_current = not ns.layout.reshard_format or (version and version == self._link.client.namespace_version)
        return siblings if is_current else None

    def _peek(self, hashes: list[bytes], first: int, counted: bool) -> Prefix | None:
        """Answer from the index, or return None if only the node can tell."""
        client, ns = self._link.client, self._link.registered
        if ns is None or (siblings := self._known_siblings(ns)) is None:
            return None
        if not siblings:
            return client.peek(ns, hashes, first_block=first, counted=counted)
        return self._search(partial(client.peek, all_tiers=True), [ns, *siblings], hashes, first, counted)

    def _look_up(self, hashes: list[bytes], first: int, counted: bool) -> Prefix | None:
        """Ask the node."""
        client, ns = self._link.client, self._link.namespace()
        if not (siblings := self._find_siblings()):
            return client.lookup(ns, hashes, first_block=first, counted=counted, ask_node=True)
        return self._search(partial(client.lookup, ask_node=True), [ns, *siblings], hashes, first, counted)

    def _search(
        self,
        lookup: Callable[..., Prefix | None],
        family: list[Namespace],
        hashes: list[bytes],
        first: int,
        counted: bool,
    ) -> Prefix | None:
        """Combine the lookups in the engine's own namespace, which comes first, and in its siblings."""
        results = [found for ns in family if (found := lookup(ns, hashes, first_block=first, counted=False))]
        if len(results) < len(family):
            return None
        by_size = {ns.layout.tensor_parallel: found for ns, found in zip(family[1:], results[1:], strict=True)}
        merged = _merge(results[0], by_size, family[0].layout.block_tokens)

        # A block that a sibling serves is not a miss.
        if counted:
            lookup(family[0], hashes, first_block=first + merged.usable_blocks * isinstance(merged, MixedPrefix))
        return merged

    def stored_at_other_sizes(self, hashes: Callable[[], list[bytes]]) -> int:
        """Return the length of a stored prefix that has blocks of other sizes, or 0. Never asks the node."""
        found = self._peek(hashes(), 0, counted=False) if self._siblings[1] else None
        return found.usable_blocks if isinstance(found, MixedPrefix) else 0

    def has_prefix(self, match: Match, end: int) -> bool:
        """Return whether the index shows that a match's first `end` blocks can be loaded. Never asks the node."""
        found = self._peek(match.block_hashes[:end], match.first, counted=False)
        return found is not None and match.first + found.usable_blocks == end

    def poll(self, match: Match) -> bool:
        """Advance a match that has no result, and return whether it now has one. A failure makes it a miss."""
        now = time.monotonic()
        try:
            if match.future is not None:
                self._collect(match, match.future, now)
            if match.future is None and match.prefix is None:
                self._start(match, now)
        except Exception as e:
            self._metrics.add("failed_fetches")
            log_failure("lookup", e)
            match.prefix = _MISS
        if match.prefix is None:
            return False

        self._metrics.add("wait_seconds", now - match.started)
        if match.handover is not None and match.end < match.awaited_blocks:
            self._metrics.add("failed_handovers")
            log_failure(
                "handover",
                f"{match.end} of {match.handover.blocks} blocks arrived from node {match.handover.node}: check that "
                "it is in this cluster and has space, or raise kvtier.handover_timeout",
            )
        return True

    def refresh(self, match: Match) -> None:
        """Update a match's result if the index can. Asking the node would cost the request its turn."""
        if match.handover is None:
            match.prefix = self._peek(match.block_hashes, match.first, counted=False) or match.prefix

    def _start(self, match: Match, now: float) -> None:
        """Answer from the index, or else ask the node unless the last call was too recent."""
        self._link.client.wait_ready(0)  # raises without waiting if the node is down or hung
        if match.awaited_blocks <= match.first:
            match.prefix = self._peek(match.block_hashes, match.first, match.counted)
        if match.prefix is None and now >= match.submitted + _HANDOVER_POLL_INTERVAL:
            match.submitted = now
            match.future = self._threads.submit(self._ask_node, match)

    def _ask_node(self, match: Match) -> Prefix | None:
        """Look the prefix up. Returns None while a handover's blocks are missing, for up to handover_timeout."""
        if match.awaited_blocks > match.first and time.monotonic() < match.started + self._settings.handover_timeout:
            awaited = match.block_hashes[: match.awaited_blocks]
            found = self._look_up(awaited, match.first, counted=False) or _MISS
            if match.first + found.usable_blocks < len(awaited):
                return None
        return self._look_up(match.block_hashes, match.first, match.counted)

    def _collect(self, match: Match, future: Future[Prefix | None], now: float) -> None:
        """Take the node's answer if it has arrived. Raises ExpiredError if it is overdue."""
        common = self._settings.common
        if future.done():
            match.future = None
            match.prefix = future.result()
        elif now > match.submitted + common.fetch_timeout + common.stall_timeout:
            future.cancel()
            raise ExpiredError("the node did not answer within fetch_timeout")

    def prefetch(self, queued: Callable[[], list[Prefetch]]) -> None:
        """Advance the prefetches of the queued requests, in order, unless an earlier call is still running."""
        is_idle = self._prefetching is None or self._prefetching.done()
        if not (is_idle and self._link.client.attached):
            return

        self._pool_is_full &= not self._space_freed
        self._space_freed = False
        due = [p for p in queued() if p.end is None or (p.first < p.end and not self._pool_is_full)]
        if due:
            self._prefetching = self._prefetcher.submit(self._prefetch, due)

    def on_space_freed(self) -> None:
        """Let promotions continue. Called when a request no longer needs its pages in the pools."""
        self._space_freed = True

    def cancel(self, prefetch: Prefetch) -> None:
        """Release the pages of a request that will not load them."""
        if prefetch.end != 0 or prefetch.tickets:
            self._prefetcher.submit(self._cancel, prefetch)
            self.on_space_freed()

    def _cancel(self, prefetch: Prefetch) -> None:
        with contextlib.suppress(KvtierError):  # the node releases them when the prefetch expires
            for ticket in prefetch.tickets:
                ticket.cancel()

    def _prefetch(self, prefetches: list[Prefetch]) -> None:
        try:
            for prefetch in prefetches:
                if prefetch.end is None:
                    self._prefetch_to_ram(prefetch)
                if not self._pool_is_full:
                    self._promote(prefetch)
        except Exception as e:
            for prefetch in prefetches:
                prefetch.end = 0
            log_failure("prefetch", e)

    def _prefetch_to_ram(self, prefetch: Prefetch) -> None:
        """Start loading a stored prompt, and find out how much of it can be promoted."""
        hashes, ns = prefetch.block_hashes, self._link.namespace()
        self._find_siblings()
        found = self._peek(hashes, 0, counted=False) if hashes else _MISS
        prefetch.end = len(hashes) if found is None else found.usable_blocks
        if isinstance(found, MixedPrefix):
            prefetch.end = 0  # resharding reads from RAM
            self._prefetch_runs(hashes, found)
        elif prefetch.end:
            self._link.client.prefetch(ns, hashes)  # vLLM may evict its own blocks while the request waits

    def _promote(self, prefetch: Prefetch) -> None:
        """Move as much of a prompt into the workers' device pools as they have space for."""
        client = self._link.client
        if client.attachment == self._attachment_without_hbm:
            prefetch.end = 0
        if not prefetch.end or prefetch.first >= prefetch.end:
            return

        hashes = prefetch.block_hashes[prefetch.first : prefetch.end]
        try:
            ticket = client.prefetch(self._link.namespace(), hashes, first_block=prefetch.first, tier=Tier.HBM)
        except InvalidError:
            self._attachment_without_hbm = client.attachment
            return
        prefetch.tickets.append(ticket)
        prefetch.first = prefetch.end - ticket.refused
        self._pool_is_full = ticket.refused > 0

    def _prefetch_runs(self, hashes: list[bytes], found: MixedPrefix) -> None:
        """Prefetch each run of blocks that is on a disk or a peer into RAM, at its own size."""
        first = 0
        for size, run in itertools.groupby(found.sources):
            end = first + len(list(run))
            ns = self._link.sibling(size) if size else self._link.namespace()
            if ns is not None and max(found.tiers[first:end]) > Tier.RAM:
                self._link.client.prefetch(ns, hashes[first:end], first_block=first)
            first = end

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)
        self._prefetcher.shutdown(cancel_futures=True)
