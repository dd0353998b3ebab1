"""Lets concurrent requests share one copy of a loaded prefix.

vLLM shares blocks through its prefix cache, which a load's blocks enter only once the load has ended. A request that
is admitted before then gets blocks of its own, and keeps them while it decodes. Eight samples of a prompt would take
eight times its memory, and the batch would be smaller than after a miss. Two things prevent that:

1. A request waits for a running load that brings a good part of its hit; see `SharedLoads`. vLLM then finds those
   blocks in its own cache. The request takes nothing from the load itself, so it does not depend on its success.
2. With sliding windows or recurrent states, vLLM uses cached attention pages only if it also has the window or state at
   their end. If it has not, the request's own load reuses them; see `reuse_cached_pages`.

Block indexes and counts refer to request.block_hashes.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from vllm.v1.request import RequestStatus

from kvtier._integration.admission import prefill_work
from kvtier._integration.prefill import PrefillRate
from kvtier.vllm.engine_hooks import Allocation
from kvtier.vllm.layout import Group, alignment, is_hybrid
from kvtier.vllm.metrics import Metrics

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.request import Request

_MIN_SHARE = 1 / 8  # of both loads, that they must have in common
_MAX_WAITS = 4  # per admission; enough for a system prompt, a document, a question and one failed load


@dataclass(frozen=True)
class Hit:
    """The blocks [first, end) of a request, which it is loading or could load."""

    request: Request
    hashes: Sequence[bytes]  # salted, from the request's first block
    first: int
    end: int
    in_memory: bool  # none of them is on a disk or a peer
    rank: int  # lower for a more urgent request
    queue_timeout: float = 0  # seconds for which its running load may wait in the node's queues


@dataclass
class _Wait:
    """A queued request's latest wait."""

    awaited: list[Request]  # whose loads it has waited for; this wait is for the last
    counted_until: float  # monotonic time up to which it is in the metric wait_seconds
    deadline: float  # after which the request decides for itself whether to load or to compute
    own_pages: int  # of vLLM's blocks, that the request will need beside the shared ones

    def is_over(self, now: float) -> bool:
        return now >= self.deadline or not _is_loading(self.awaited[-1])


class SharedLoads:
    """Decides which requests wait for another's load. Used only on the scheduler thread."""

    def __init__(self, groups: Sequence[Group], block_tokens: int, prefill: PrefillRate, metrics: Metrics) -> None:
        self._groups = groups
        self._has_full_attention = not all(group.last_blocks for group in groups)
        self._is_recurrent = any(group.recurrent for group in groups)
        self._block_tokens = block_tokens
        self._prefill = prefill
        self._metrics = metrics
        self._waits: dict[str, _Wait] = {}  # by request, until it is admitted or ends
        self._passed: dict[str, _Wait] = {}  # those that vLLM has skipped in the step that it is scheduling

    def must_wait(self, hit: Hit, running_loads: Iterable[Hit], now: float) -> bool:
        """Return whether vLLM should skip a request in this step, instead of starting its load."""
        request_id = hit.request.request_id
        wait = self._waits.get(request_id)
        if wait is None or wait.is_over(now):
            # After a failed or overdue load, the first of its waiters starts a new one, and the others wait for that.
            wait = self._begin_wait(hit, running_loads, now, earlier=wait.awaited if wait else [])
        if wait is None:
            return False

        self._metrics.add("wait_seconds", now - wait.counted_until)
        wait.counted_until = now
        self._passed[request_id] = wait
        return True

    def _begin_wait(self, hit: Hit, running_loads: Iterable[Hit], now: float, earlier: list[Request]) -> _Wait | None:
        """Choose the load that reaches furthest into a hit, if any is worth waiting for."""
        if len(earlier) == _MAX_WAITS:
            return None
        loads = (load for load in running_loads if _is_loading(load.request) and load.request not in earlier)
        candidates = ((self._shared_end(hit, load), load) for load in loads)
        end, load = max(candidates, key=lambda candidate: candidate[0], default=(0, hit))
        if not end:
            return None

        # vLLM caches a window only at a prompt's end, and at one more place that a connector may choose. For recurrent
        # models, the scheduler needs that place for the states that it saves.
        if end == load.end and not self._is_recurrent:
            load.request.shared_prefix_boundary = max(load.request.shared_prefix_boundary, end * self._block_tokens)

        if not earlier:
            self._metrics.add("shared_loads")
        timeout = self._prefill.load_timeout(prefill_work(hit.first * self._block_tokens, end * self._block_tokens))
        if load.end - end < _MIN_SHARE * (load.end - load.first):  # a second load would queue for the same pages
            timeout = max(timeout, load.queue_timeout)
        wait = _Wait([*earlier, load.request], now, now + timeout, self._own_pages(hit.request, end))
        self._waits[hit.request.request_id] = wait
        return wait

    def _shared_end(self, hit: Hit, load: Hit) -> int:
        """Return the end of the blocks that a load brings for a hit, or 0 if they are not worth waiting for."""
        first = max(hit.first, load.first)
        limit = min(hit.end, load.end)
        if first >= limit or hit.hashes[first] != load.hashes[first]:
            return 0

        # A hash covers its whole prefix, so two chains never agree again after they differ.
        end = bisect.bisect_left(range(limit), True, lo=first, key=lambda i: hit.hashes[i] != load.hashes[i])

        # Windows and states serve only a hit that ends in the same place.
        if not self._has_full_attention and not end == hit.end == load.end:
            return 0

        is_small_gain = end - first < _MIN_SHARE * (hit.end - first)
        is_long_wait = end - first < _MIN_SHARE * (load.end - load.first)
        is_slower = hit.in_memory and not load.in_memory and end < load.end
        is_due_later = load.rank > hit.rank and not load.in_memory  # the request's own load would overtake it
        return 0 if is_small_gain or is_long_wait or is_slower or is_due_later else end

    def _own_pages(self, request: Request, shared_end: int) -> int:
        """Estimate how many of vLLM's blocks a request needs for the rest of its prompt and its first new block."""
        rest = int(request.num_tokens) // self._block_tokens - shared_end
        return sum(min(rest, group.last_blocks or rest) // group.span + 2 for group in self._groups)

    @property
    def reserved_places(self) -> int:
        """The places in the batch for the waiting requests that vLLM has skipped in this step."""
        return len(self._passed)

    @property
    def reserved_pages(self) -> int:
        """The number of vLLM's blocks that those requests will need."""
        return sum(wait.own_pages for wait in self._passed.values())

    def forget(self, request: Request) -> None:
        """End the waits of a request that vLLM has admitted, or that has ended."""
        self._waits.pop(request.request_id, None)
        self._passed.pop(request.request_id, None)

    def end_step(self) -> None:
        self._passed.clear()


def _is_loading(request: Request) -> bool:
    """A request leaves this status when it is aborted, or when vLLM has cached whatever its load has brought."""
    return bool(request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)


def cached_attention_tokens(manager: KVCacheManager, groups: Sequence[Group], request: Request) -> int:
    """Return how far vLLM has the attention pages that `reuse_cached_pages` could use."""
    if not is_hybrid(groups) or not manager.enable_caching:
        return 0
    _, tokens = manager.coordinator.find_longest_cache_hit_per_group(request.block_hashes, request.num_tokens - 1)
    return int(min(tokens[group.index] for group in groups if not group.last_blocks))


def reuse_cached_pages(
    manager: KVCacheManager, groups: Sequence[Group], block_tokens: int, request: Request, allocation: Allocation
) -> int:
    """Turn the start of a load into a hit in vLLM's own cache, as far as that has the attention pages.

    The load always keeps its windows and states, and the attention pages beside them, so a prompt still hits if vLLM
    has all of its attention pages. If that load fails, vLLM starts over, as for any model with several groups.

    Args:
        allocation: The arguments with which vLLM calls `allocate_slots` for the load. They are changed.

    Returns:
        The number of blocks by which the load is shorter.
    """
    if not is_hybrid(groups) or not manager.enable_caching:
        return 0  # vLLM's own hit has covered all that can be shared
    full_groups = [group.index for group in groups if not group.last_blocks]

    # Stop before the first window or state, both as the node serves it and as vLLM allocates blocks for it.
    own_tokens = allocation.num_new_computed_tokens
    hit_tokens = own_tokens + allocation.num_external_computed_tokens
    limit = hit_tokens
    for group in groups:
        if group.last_blocks:
            skipped = manager.coordinator.single_type_managers[group.index].get_num_skipped_tokens(hit_tokens)
            limit = min(limit, skipped, hit_tokens - group.last_blocks * block_tokens)
    if limit <= own_tokens:
        return 0

    cached, cached_tokens = manager.coordinator.find_longest_cache_hit_per_group(request.block_hashes, limit)
    end = min(limit, *(cached_tokens[index] for index in full_groups)) // block_tokens
    end -= end % alignment(groups)
    reused = int(end - own_tokens // block_tokens)
    if reused <= 0:
        return 0

    tables = list(allocation.new_computed_blocks.blocks)
    for group in groups:
        if not group.last_blocks:
            tables[group.index] = cached[group.index][: end // group.span]
    allocation.new_computed_blocks = manager.create_kv_cache_blocks(tuple(tables))
    allocation.num_new_computed_tokens += reused * block_tokens
    allocation.num_external_computed_tokens -= reused * block_tokens
    return reused
