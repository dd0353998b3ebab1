"""Fetches prefixes for vLLM's scheduler, which polls for the results and never waits for the node."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

from kvtier._integration.logs import log_failure
from kvtier._util.threads import start_pool
from kvtier.errors import ExpiredError, KvtierError
from kvtier.lease import Lease
from kvtier.types import Reason
from kvtier.vllm.handover import Handover
from kvtier.vllm.link import NodeLink
from kvtier.vllm.metrics import Metrics
from kvtier.vllm.settings import Settings

# vLLM polls every queued request while the first ones wait. This limits how many requests run a fetch
# or pin its result. Each fetch has a thread, so a hit in RAM does not queue behind a disk read.
MAX_FETCHES = 16
_HANDOVER_POLL_INTERVAL = 0.005
# Miss reasons that indicate a failure, as opposed to blocks that were never stored.
_FAILURE_REASONS = (
    Reason.NO_SPACE,
    Reason.OVER_QUOTA,
    Reason.TIMEOUT,
    Reason.CORRUPT,
    Reason.IO_ERROR,
    Reason.UNREACHABLE,
)


@dataclass(eq=False)
class Fetch:
    """A request's search for its longest stored prefix."""

    block_hashes: list[bytes]  # from the request's first block
    first: int  # index of the first block to fetch; vLLM has the earlier ones
    handover: Handover | None  # blocks to wait for, which a prefill engine is saving
    started: float  # monotonic time of the first poll
    done: bool = False
    lease: Lease | None = None  # set once the fetch is done, unless it found nothing
    future: Future[Lease | None] | None = None
    submitted: float = 0.0  # monotonic time of the latest attempt

    @property
    def end(self) -> int:
        """The length of the prefix in blocks, including those that vLLM has."""
        return self.first + (self.lease.usable_blocks if self.lease is not None else 0)


class Fetcher:
    """Runs fetches and prefetches on background threads. Called only from the scheduler thread."""

    def __init__(self, link: NodeLink, settings: Settings, metrics: Metrics) -> None:
        self._link = link
        self._settings = settings
        self._metrics = metrics
        self._threads = start_pool(MAX_FETCHES, "kvtier-fetch")
        self._prefetcher = start_pool(1, "kvtier-prefetch")
        self._prefetching: Future[None] | None = None
        self._active: set[Fetch] = set()  # running, or pinning pages for a request that is still queued

    def poll(self, fetch: Fetch) -> bool:
        """Advance a fetch and return whether it is done. A failure makes it a miss."""
        if fetch.done:
            return True

        now = time.monotonic()
        try:
            if fetch.future is not None:
                self._collect(fetch, fetch.future, now)
            if fetch.future is None and not fetch.done:
                self._submit(fetch, now)
        except Exception as e:
            self._metrics.add("failed_fetches")
            log_failure("fetch", e)
            self.release(fetch)

        if fetch.done:
            self._metrics.add("wait_seconds", now - fetch.started)
        return fetch.done

    def _submit(self, fetch: Fetch, now: float) -> None:
        """Start an attempt, unless too many fetches are active or the last attempt was too recent."""
        self._link.client.wait_ready(0)  # raises without waiting if the node is down or hung
        if len(self._active) >= MAX_FETCHES or now < fetch.submitted + _HANDOVER_POLL_INTERVAL:
            return

        fetch.submitted = now
        fetch.future = self._threads.submit(self._run, fetch, now + self._settings.common.fetch_timeout)
        self._active.add(fetch)

    def _run(self, fetch: Fetch, deadline: float) -> Lease | None:
        """Lease the prefix for the workers. Returns None until the prefill engine's blocks are stored."""
        client = self._link.client
        ns = self._link.namespace()

        # In prefill/decode disaggregation, wait up to handover_timeout for the prefill engine's
        # blocks to be stored.
        handover_hashes = fetch.block_hashes[: fetch.handover.blocks] if fetch.handover is not None else []
        may_wait = time.monotonic() < fetch.started + self._settings.handover_timeout
        must_check = len(handover_hashes) > fetch.first and may_wait
        if must_check and client.lookup(ns, handover_hashes, counted=False).usable_blocks < len(handover_hashes):
            return None

        # A group fetch pins all parts. The scheduler reads no pages, so it asks for only one part to
        # keep the slot table in the response small.
        timeout = max(deadline - time.monotonic(), 0)
        return client.fetch(
            ns,
            fetch.block_hashes[fetch.first :],
            first_block=fetch.first,
            parts=1,
            for_group=True,
            force_load=bool(handover_hashes),
            timeout=timeout,
        )

    def _collect(self, fetch: Fetch, future: Future[Lease | None], now: float) -> None:
        """Take an attempt's result if it is ready. Raises ExpiredError if it is overdue."""
        if not future.done():
            if now > fetch.submitted + self._settings.common.fetch_timeout + self._settings.common.stall_timeout:
                raise ExpiredError("the node did not answer within fetch_timeout")
            return

        fetch.future = None
        lease = fetch.lease = future.result()

        # The handover has not arrived, so `poll` will start another attempt.
        if lease is None:
            self._active.discard(fetch)
            return

        fetch.done = True
        if cause := next((miss.reason for miss in lease.misses if miss.reason in _FAILURE_REASONS), None):
            self._metrics.add("failed_fetches")
            log_failure("fetch", f"a stored prefix was cut short at block {fetch.end}: {cause.name}")
        if fetch.handover is not None and fetch.end < min(fetch.handover.blocks, len(fetch.block_hashes)):
            self._metrics.add("failed_handovers")
            log_failure(
                "handover",
                f"{fetch.end} of {fetch.handover.blocks} blocks arrived from node {fetch.handover.node}: check that "
                "it is in this cluster and has space, or raise kvtier.handover_timeout",
            )
        if not lease.usable_blocks:
            self.release(fetch)

    def admit(self, fetch: Fetch) -> None:
        """Stop counting a fetch against MAX_FETCHES, because vLLM has allocated blocks for it."""
        self._active.discard(fetch)

    def release(self, fetch: Fetch) -> None:
        """End a fetch and unpin its pages. Leases that workers have adopted are not affected."""
        # A running attempt cannot be cancelled, so unpin its result when it arrives.
        if fetch.future is not None and not fetch.future.cancel():
            fetch.future.add_done_callback(
                lambda attempt: self._unpin(None if attempt.exception() else attempt.result())
            )
        self._unpin(fetch.lease)
        fetch.future = fetch.lease = None
        fetch.done = True
        self._active.discard(fetch)

    def _unpin(self, lease: Lease | None) -> None:
        if lease is None or not lease.adopt_token:
            return
        try:
            self._link.client.drop_decision(lease.adopt_token)
            lease.release(wait=False)
        except KvtierError as e:
            log_failure("release", e)

    def prefetch(self, take_prompts: Callable[[], list[list[bytes]]]) -> None:
        """Ask the node to load prompts (lists of block hashes) into RAM, unless a prefetch call is running."""
        idle = self._prefetching is None or self._prefetching.done()
        if idle and self._link.client.attached and (prompts := take_prompts()):
            self._prefetching = self._prefetcher.submit(self._prefetch, prompts)

    def _prefetch(self, prompts: list[list[bytes]]) -> None:
        try:
            for block_hashes in filter(None, prompts):
                self._link.client.prefetch(self._link.namespace(), block_hashes)
        except Exception as e:
            log_failure("prefetch", e)

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)
        self._prefetcher.shutdown(cancel_futures=True)
