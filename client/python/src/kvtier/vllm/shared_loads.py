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

from kvtier.vllm.layout import Group, alignment
from kvtier.vllm.metrics import Metrics
from kvtier.vllm.prefill import PrefillRate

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


@dataclass
class _Wait:
    """A queued request's latest wait."""

    awaited: Request
    counted_until: float  # monotonic time up to which it is in the metric wait_seconds
    deadline: float  # by then, the request could have computed the shared blocks
    own_pages: int  # of vLLM's blocks, that the request will need beside the shared ones
    count: int  # of its waits, including this one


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
        if wait is None or not _is_loading(wait.awaited):
            wait = self._begin_wait(hit, running_loads, now, earlier_waits=wait.count if wait else 0)
        if wait is None or now >= wait.deadline:
            return False

        self._metrics.add("wait_seconds", now - wait.counted_until)
        wait.counted_until = now
        self._passed[request_id] = wait
        return True

    def _begin_wait(self, hit: Hit, running_loads: Iterable[Hit], now: float, earlier_waits: int) -> _Wait | None:
        """Choose the load that reaches furthest into a hit, if any is worth waiting for."""
        if earlier_waits == _MAX_WAITS:
            return None
        candidates = ((self._shared_end(hit, load), load) for load in running_loads if _is_loading(load.request))
        end, load = max(candidates, key=lambda candidate: candidate[0], default=(0, hit))
        if not end:
            return None

        # vLLM caches a window only at a prompt's end, and at one more place that a connector may choose. For recurrent
        # models, the scheduler needs that place for the states that it saves.
        if end == load.end and not self._is_recurrent:
            load.request.shared_prefix_boundary = max(load.request.shared_prefix_boundary, end * self._block_tokens)

        if not earlier_waits:
            self._metrics.add("shared_loads")
        timeout = self._prefill.load_timeout((end - hit.first) * self._block_tokens)
        wait = _Wait(load.request, now, now + timeout, self._own_pages(hit.request, end), earlier_waits + 1)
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
        return 0 if is_small_gain or is_long_wait or is_slower else end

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


def reuse_cached_pages(
    manager: KVCacheManager, groups: Sequence[Group], request: Request, first: int, end: int, block_tokens: int
) -> int:
    """Replace a load's first attention blocks with those that vLLM has cached, and return where the load now begins.

    vLLM must have just allocated blocks for the load of [first, end). The load always keeps its windows and states, and
    the attention pages beside them, so a prompt still hits if vLLM has all of its attention pages. If that load
    fails, vLLM starts over, as for any model with several groups.
    """
    full_groups = [group for group in groups if not group.last_blocks]
    is_hybrid = 0 < len(full_groups) < len(groups)  # otherwise vLLM's own hit has covered all that can be shared
    if not is_hybrid or not manager.enable_caching:
        return first

    # A state belongs to the last page, even if the hit ends inside it.
    common = alignment(groups)
    limit = end - max(common, *(group.last_blocks for group in groups))
    if limit <= first:
        return first

    coordinator = manager.coordinator
    cached, cached_tokens = coordinator.find_longest_cache_hit_per_group(request.block_hashes, limit * block_tokens)
    new_first = min(limit, *(int(cached_tokens[group.index]) // block_tokens for group in full_groups))
    new_first -= new_first % common
    if new_first <= first:
        return first

    # vLLM would cache any block that it has allocated, so the load may skip none of a window.
    for group in groups:
        table = coordinator.single_type_managers[group.index].req_to_blocks[request.request_id]
        if group.last_blocks and any(group.block_ids(table, first, new_first)):
            return first

    for group in full_groups:
        group_manager = coordinator.single_type_managers[group.index]
        table = group_manager.req_to_blocks[request.request_id]
        pages = slice(first // group.span, new_first // group.span)
        manager.block_pool.touch(cached[group.index][pages])
        manager.block_pool.free_blocks(table[pages])
        table[pages] = cached[group.index][pages]
        group_manager.num_cached_block[request.request_id] = pages.stop  # so that vLLM does not cache them again
    return new_first
