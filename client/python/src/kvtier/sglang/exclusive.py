"""Makes the node's RAM add to SGLang's cache instead of duplicating it. This is the setting `exclusive`.

A page is saved when it enters SGLang's cache, as always. From then on:

1. Rank 0 tells the node that the engine holds it. A full node evicts such pages from RAM first.
2. Shortly before SGLang would evict it, all ranks save it again. That clears the mark, and copies the page only
   if the node has evicted it.

SGLang gives a linker no notice of an eviction, so this module follows the order of use itself, and keeps enough
of the coldest tree nodes saved to cover the next allocations. A wrong guess costs a miss, and is counted.
As in `saves`, only state that is equal on all ranks chooses a save. Everything runs on the scheduler thread.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections import OrderedDict, deque
from collections.abc import Iterator
from concurrent.futures import Future, InvalidStateError
from typing import Any

from kvtier._integration.logs import log, log_failure
from kvtier.sglang import keys, metrics
from kvtier.sglang.saves import Permit, Saves
from kvtier.sglang.transfers import Transfers
from kvtier.sglang.tree import Path, Span, is_tree_node
from kvtier.types import BLOCK_HASH_BYTES

# How much of each pool is kept free or saved. One step allocates at most a prefill chunk, and a save has until
# the end of the following step.
_MARGIN_CHUNKS = 2
_MARGIN_STATES = 4  # a request takes up to three when it starts
_MARGIN_SHARE = 0.03  # of the pool, if that is more: it covers decoding, and many short requests
_UNCHUNKED_TOKENS = 16384  # SGLang's default limit on a step's prefill, which applies without chunks

# A save locks its whole path. While the node is slow, the rest of the pool must stay available to requests.
_MAX_LOCKED_SHARE = 0.25


@dataclasses.dataclass
class _Entry:
    """What is known of a tree node."""

    # Of the last request that used the tree node and allowed storing it. Without one, it is never saved again.
    permit: Permit | None = None
    # It has had its turn to be saved again since its last use, so SGLang may evict it.
    is_released: bool = False
    # It has had several children, so further requests are likely to resume after it.
    is_branch: bool = False
    # On rank 0, while the node has been told that the engine holds it: its chain's hashes, and its place in them.
    mark: tuple[bytes, Span] | None = None


@dataclasses.dataclass
class _Gate:
    """A lookup whose result SGLang gets only once it can make room for the load without losing pages."""

    found: Future[list[int]]
    result: Future[list[int]]
    deadline: float  # on the monotonic clock
    needs_settled: int | None = None  # saves that must have ended; None until all of them are queued


class ExclusiveCache:
    """Tracks which tree nodes the engine holds for the node, and saves them again in time."""

    def __init__(self, saves: Saves, transfers: Transfers, scheduler: Any, rank: int, params: Any) -> None:
        """scheduler is SGLang's, or None outside an engine. params are its CacheInitParams."""
        if params.eviction_policy not in ("lru", "joint_lru") or params.enable_session_radix_cache:
            log.warning(
                "kvtier: the setting exclusive expects SGLang to evict by last use, and loses pages otherwise: "
                "remove --radix-eviction-policy and --enable-session-radix-cache, or turn exclusive off"
            )

        self._saves = saves
        self._transfers = transfers
        self._scheduler = scheduler
        self._rank = rank
        self._chunk_tokens = params.chunked_prefill_size or 0
        if self._chunk_tokens <= 0:
            self._chunk_tokens = _UNCHUNKED_TOKENS

        # Coldest first, so a child precedes its parent. A tree node that SGLang has evicted stays until a scan
        # reaches it, which is soon, because evictions happen at the cold end.
        self._entries: OrderedDict[int, _Entry] = OrderedDict()
        self._pool_slots: dict[Any, int] = {}  # by SGLang's ComponentType
        self._scanned: dict[Any, int] | None = None  # the last scan's shortfalls; None if another scan is due
        self._locked: dict[Span, int] = {}  # by this class's saves, each until that many saves have ended
        self._last_release = 0  # `Saves.queued` after the latest save that this class has queued
        self._unmarked: deque[tuple[int, int]] = deque()  # saves that must have ended, and the end of a path
        self._gates: list[_Gate] = []  # at most one for each waiting request

    # Uses.

    def used(self, cache: Any, node: Any, permit: Permit | None = None) -> None:
        """Note that a request has used the path to a tree node. permit is None if it gives none."""
        if not is_tree_node(node):
            return
        for span in reversed(Path(cache, node).spans):
            entry = self._entries.setdefault(span.node, _Entry())
            self._entries.move_to_end(span.node)
            entry.is_released = False
            entry.is_branch |= span.children > 1
            if permit is not None:
                # One request of low value does not lower a prefix that others share.
                is_valued = entry.permit is not None and entry.permit.retention is None
                entry.permit = dataclasses.replace(permit, retention=None) if is_valued and permit.retention else permit
        self._scanned = None

    def inserted(self, cache: Any, node: int, permit: Permit | None) -> None:
        """Note that a request has computed or loaded the path to a tree node."""
        self.used(cache, node, permit)
        if self._rank == 0:  # another rank's save would clear a mark that came earlier
            self._unmarked.append((self._saves.queued, node))

    def split_load(self, cache: Any, key: Any, start: int) -> None:
        """Cut a loaded prefix into chunks, because SGLang evicts only whole tree nodes.

        With windows or states that gains nothing: a chunk without them is evicted together with the next one.

        Args:
            cache: SGLang's UnifiedRadixCache.
            key: The RadixKey of the whole prefix.
            start: The first loaded token.
        """
        if len(cache.tree_components) > 1:
            return
        step = max(self._chunk_tokens // cache.page_size, 1) * cache.page_size
        for end in range(start + step, len(key), step):
            cache.touch_prefix(key[:end])  # a match splits the tree node in which it ends
        cache.touch_prefix(key)

    def gate(self, found: Future[list[int]], timeout: float) -> Future[list[int]]:
        """Delay a lookup's hit until the pages that its load displaces are saved, for at most timeout seconds."""
        gate = _Gate(found, Future(), time.monotonic() + timeout)
        self._gates.append(gate)
        return gate.result

    # The scheduler's steps.

    def step(self, cache: Any) -> None:
        """Queue the saves that the next allocations need, and do what has waited for earlier ones. Never raises."""
        try:
            self._make_room(cache)
            while self._unmarked and self._unmarked[0][0] <= self._saves.settled:
                _, node = self._unmarked.popleft()
                self._mark(cache, node)
        except Exception as e:
            log_failure("following SGLang's cache", e)
        self._open_gates()

    def _make_room(self, cache: Any) -> None:
        prefetches = list(cache.linker.prefetches.values())
        lookup_pages = sum(len(state.hashes) for state in prefetches if state.lookup_future is not None)
        shortfalls = self._shortfalls(cache, lookup_pages)
        if shortfalls != self._scanned:
            cold = self._find_cold(cache, dict(shortfalls), self._busy_nodes(cache, prefetches))
            is_covered = self._release(cache, cold)
            self._scanned = shortfalls if is_covered else None

    def _busy_nodes(self, cache: Any, prefetches: list[Any]) -> set[int]:
        """Return the ends of the paths that SGLang cannot evict, however long ago they were last used."""
        running = self._scheduler.running_batch.reqs if self._scheduler is not None else []
        nodes = [request.last_node for request in running]
        nodes += [state.anchor_node_id for state in prefetches]
        nodes += [slot.lock.node for slot in cache.session.slots.values() if slot.lock]  # streaming sessions
        return set(filter(is_tree_node, nodes))

    def _open_gates(self) -> None:
        now = time.monotonic()
        for gate in self._gates:
            if gate.needs_settled is None and self._scanned is not None:
                gate.needs_settled = self._last_release
            if not gate.found.done():
                continue
            is_hit = bool(gate.found.result())
            has_room = gate.needs_settled is not None and gate.needs_settled <= self._saves.settled
            if has_room or not is_hit or now > gate.deadline:
                _open(gate, gate.found.result())
        self._gates = [gate for gate in self._gates if not gate.result.done()]

    def reset(self) -> None:
        """End all waits, and tell the node that the engine is about to hold nothing."""
        for gate in self._gates:
            _open(gate, [])
        self._gates.clear()
        self._unmarked.clear()
        for entry in self._entries.values():
            self._unmark(entry)
        self._entries.clear()
        self._locked.clear()
        self._scanned = None

    # Choosing what to save.

    def _shortfalls(self, cache: Any, lookup_pages: int) -> dict[Any, int]:
        """Return how many slots of each pool SGLang may soon free by eviction. Negative: it has that many to spare."""
        shortfalls = {}
        for component in cache.tree_components:
            free = cache._pool_available(component)
            size = self._pool_slots.setdefault(component, free)  # the first step finds the pools empty
            least = _MARGIN_STATES if component.name == "MAMBA" else _MARGIN_CHUNKS * self._chunk_tokens
            shortfalls[component] = max(least, int(_MARGIN_SHARE * size)) - free
            if component.name == "FULL":
                # Whether a lookup will hit is the node's answer, on which the ranks may disagree.
                shortfalls[component] += lookup_pages * cache.page_size
        return shortfalls

    def _find_cold(self, cache: Any, shortfalls: dict[Any, int], in_use: set[int]) -> list[int]:
        """Return the unreleased ones among the coldest tree nodes that cover the shortfalls, children first."""
        cold = []
        evicted = []
        busy_ends = []
        busy: set[int] = set()
        for node, entry in self._entries.items():
            if max(shortfalls.values()) <= 0:
                break
            try:
                slots = {kind: cache.tree_core.get_component_device_value(node, kind) for kind in shortfalls}
            except KeyError:
                evicted.append(node)
                continue

            if node in in_use and node not in busy:
                busy_ends.append(node)
                busy.update(span.node for span in Path(cache, node).spans)
            if node in busy:
                continue

            for kind, indices in slots.items():
                shortfalls[kind] -= 0 if indices is None else len(indices)
            if not entry.is_released:
                cold.append(node)

        for node in evicted:
            self._on_evicted(self._entries.pop(node))
        for node in busy_ends:
            self.used(cache, node)
        return cold

    def _on_evicted(self, entry: _Entry) -> None:
        """Count a tree node that SGLang has evicted before it was saved again, and protect what the node has left."""
        if entry.mark is not None:
            _, span = entry.mark
            metrics.count_unsaved_blocks(span.end - span.start)
            self._unmark(entry)

    def _release(self, cache: Any, cold: list[int]) -> bool:
        """Save tree nodes again, and with them the ancestors that SGLang evicts at the same time.

        Returns False if some must wait until earlier saves have ended.
        """
        self._locked = {span: needed for span, needed in self._locked.items() if needed > self._saves.settled}
        chosen = set(cold)
        for node in cold:
            if self._entries[node].is_released:
                continue
            path = Path(cache, node)
            if not self._may_lock(path):
                return False
            self._inherit_permits(path)
            storable = set(self._storable(path))

            leaving = [path.spans[-1]]
            for span in reversed(path.spans[:-1]):
                if span.node not in chosen and not _goes_with_child(cache, span):
                    break
                leaving.append(span)

            queued_before = self._saves.queued
            for span in reversed(leaving):  # parents first, so that the node sees no gap
                entry = self._entries[span.node]
                if not entry.is_released and entry.permit is not None and span in storable:
                    transfers = [path.attention(span.start, span), *path.resume_pages(span)]
                    self._saves.repeat(path, span, transfers, entry.permit)
                    self._last_release = self._saves.queued
                entry.is_released = True
                entry.mark = None
            if self._last_release > queued_before:
                self._locked.update(dict.fromkeys(path.spans, self._last_release))
        return True

    def _may_lock(self, path: Path) -> bool:
        """Return whether a path fits beside those that are being saved. One path is allowed, however long it is."""
        if not self._locked:
            return True
        blocks = sum(span.end - span.start for span in {*self._locked, *path.spans})
        (pool_tokens,) = (slots for component, slots in self._pool_slots.items() if component.name == "FULL")
        return bool(blocks * path.cache.page_size <= _MAX_LOCKED_SHARE * pool_tokens)

    def _inherit_permits(self, path: Path) -> None:
        """Give a path's tree nodes the permit that they had before a split.

        SGLang does not report splits. But a request that has used a child has used its parent too.
        """
        permit = None
        for span in reversed(path.spans):
            if span.node not in self._entries:
                self._entries[span.node] = _Entry()
                self._entries.move_to_end(span.node, last=False)
            entry = self._entries[span.node]
            entry.permit = entry.permit or permit
            permit = entry.permit

    def _storable(self, path: Path) -> Iterator[Span]:
        """Yield a path's tree nodes up to the first that was never saved or that holds a NaN.

        A first save passes the check for NaN only after all its ancestors have. A second one must not get around that.
        """
        clean_blocks = self._saves.clean_blocks(path.keys)
        for span in path.spans:
            if span.end > clean_blocks or not path.is_saved(span):
                return
            yield span

    # Marks.

    def _mark(self, cache: Any, node: int) -> None:
        """Tell the node that the engine holds a path, as far as the linker will save it again."""
        try:
            path = Path(cache, node)
        except KeyError:  # SGLang has evicted it already
            return

        held = []
        for span in self._storable(path):
            entry = self._entries.get(span.node)
            if entry is None or entry.permit is None or entry.is_released:
                break
            held.append((span, entry))
        if not held:
            return

        # SGLang drops a window or a state that no request has resumed at for a while, although its path is in use.
        # So the linker cannot save it again in time, and the node must keep that of a branch point.
        ranges = []
        first = 0
        resume_blocks = path.resume_blocks()
        for span, entry in held:
            if entry.is_branch and resume_blocks:
                ranges.append((first, span.end - resume_blocks))
                first = span.end
        last, _ = held[-1]
        ranges.append((first, last.end))

        try:
            hashes = keys.hash_keys(path.keys[: last.end])
            for start, end in ranges:
                if start < end:
                    self._transfers.touch(hashes[: end * BLOCK_HASH_BYTES], start, exclusive=True)
        except Exception as e:
            log_failure("marking the engine's pages", e)
            return
        for span, entry in held:
            entry.mark = hashes, span

    def _unmark(self, entry: _Entry) -> None:
        if entry.mark is not None:
            hashes, span = entry.mark
            self._transfers.touch(hashes[: span.end * BLOCK_HASH_BYTES], span.start)
            entry.mark = None


def _goes_with_child(cache: Any, span: Span) -> bool:
    """Return whether SGLang evicts a tree node together with its only child, because no request can resume there."""
    tree = cache.tree_core
    lacks_pages = any(tree.get_component_device_value(span.node, kind) is None for kind in cache.tree_components)
    return span.children == 1 and lacks_pages


def _open(gate: _Gate, lengths: list[int]) -> None:
    with contextlib.suppress(InvalidStateError):  # SGLang has cancelled the lookup
        gate.result.set_result(lengths)
