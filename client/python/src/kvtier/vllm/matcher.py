"""Finds stored prefixes for vLLM's scheduler, which never waits for the node.

The node's presence index answers most requests at once. For the others, a background thread asks the
node, and the scheduler polls for the result. A match pins nothing: the workers' loads confirm it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

from kvtier._integration.link import NodeLink
from kvtier._integration.logs import log_failure
from kvtier._util.threads import start_pool
from kvtier.errors import ExpiredError, InvalidError
from kvtier.types import Prefix, Tier
from kvtier.vllm.handover import Handover
from kvtier.vllm.metrics import Metrics
from kvtier.vllm.settings import Settings

_LOOKUP_THREADS = 4
_HANDOVER_POLL_INTERVAL = 0.005
_MISS = Prefix(0, 0, ())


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

    def register(self) -> None:
        """Register the namespace in the background, so that the first request can use the index."""
        self._threads.submit(self._link.namespace)  # after a failure, the first lookup tries again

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
        if (ns := self._link.registered) is not None and match.handover is None:
            found = self._link.client.peek(ns, match.block_hashes, first_block=match.first, counted=False)
            match.prefix = found or match.prefix

    def _start(self, match: Match, now: float) -> None:
        """Answer from the index, or else ask the node unless the last call was too recent."""
        client, ns = self._link.client, self._link.registered
        client.wait_ready(0)  # raises without waiting if the node is down or hung
        if ns is not None and match.awaited_blocks <= match.first:
            match.prefix = client.peek(ns, match.block_hashes, first_block=match.first, counted=match.counted)
        if match.prefix is None and now >= match.submitted + _HANDOVER_POLL_INTERVAL:
            match.submitted = now
            match.future = self._threads.submit(self._ask_node, match)

    def _ask_node(self, match: Match) -> Prefix | None:
        """Look the prefix up. Returns None while a handover's blocks are missing, for up to handover_timeout."""
        client, ns = self._link.client, self._link.namespace()
        if match.awaited_blocks > match.first and time.monotonic() < match.started + self._settings.handover_timeout:
            awaited = match.block_hashes[: match.awaited_blocks]
            found = client.lookup(ns, awaited, first_block=match.first, counted=False, ask_node=True)
            if match.first + found.usable_blocks < len(awaited):
                return None
        return client.lookup(ns, match.block_hashes, first_block=match.first, counted=match.counted, ask_node=True)

    def _collect(self, match: Match, future: Future[Prefix | None], now: float) -> None:
        """Take the node's answer if it has arrived. Raises ExpiredError if it is overdue."""
        common = self._settings.common
        if future.done():
            match.future = None
            match.prefix = future.result()
        elif now > match.submitted + common.fetch_timeout + common.stall_timeout:
            future.cancel()
            raise ExpiredError("the node did not answer within fetch_timeout")

    def prefetch(self, take_prompts: Callable[[], list[list[bytes]]]) -> None:
        """Ask the node to load prompts (lists of block hashes), unless a prefetch call is running."""
        idle = self._prefetching is None or self._prefetching.done()
        if idle and self._link.client.attached and (prompts := take_prompts()):
            self._prefetching = self._prefetcher.submit(self._prefetch, prompts)

    def _prefetch(self, prompts: list[list[bytes]]) -> None:
        """Prefetch stored prompts into the workers' device pools. What does not fit there goes to RAM."""
        client = self._link.client
        try:
            for block_hashes in filter(None, prompts):
                ns = self._link.namespace()
                found = client.peek(ns, block_hashes, counted=False)
                if found is not None and not found.usable_blocks:
                    continue

                if client.attachment != self._attachment_without_hbm:
                    try:
                        client.prefetch(ns, block_hashes, tier=Tier.HBM)
                    except InvalidError:
                        self._attachment_without_hbm = client.attachment
                client.prefetch(ns, block_hashes)
        except Exception as e:
            log_failure("prefetch", e)

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)
        self._prefetcher.shutdown(cancel_futures=True)
