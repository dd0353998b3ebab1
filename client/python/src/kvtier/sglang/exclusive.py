"""Makes the node's RAM add to SGLang's cache instead of duplicating it. This is the setting `exclusive`.

A page is saved when it enters SGLang's cache, as always. From then on:

1. Rank 0 tells the node that the engine holds it. A full node evicts such pages from RAM first.
2. When SGLang evicts it, all ranks save it again, and wait for that, as HiCache's write_back does. The save clears
   the mark, and copies the page only if the node has evicted it.

As in `saves`, only state that is equal on all ranks chooses a save. Everything runs on the scheduler thread.
"""

from __future__ import annotations

import dataclasses
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent import futures
from concurrent.futures import Future
from typing import Any

from kvtier._integration.logs import log_failure, logging_failure
from kvtier.sglang import keys, metrics
from kvtier.sglang.saves import Permit, Saves
from kvtier.sglang.transfers import Transfers
from kvtier.sglang.tree import Path, Span, is_tree_node
from kvtier.types import BLOCK_HASH_BYTES

# The seconds that all evictions of one step may wait for the node. The margin to 0.5 s covers late wake-ups.
_MAX_STEP_WAIT = 0.45

_UNCHUNKED_TOKENS = 16384  # SGLang's default limit on a step's prefill, which applies without chunks
_MIN_SWEPT_ENTRIES = 1024


@dataclasses.dataclass
class _Entry:
    """What is known of a tree node."""

    # Of the last request that used the tree node and allowed storing it. Without one, it is never saved again.
    permit: Permit | None = None
    # It has had several children, so further requests are likely to resume after it.
    is_branch: bool = False
    # On rank 0, while the node has been told that the engine holds it: its chain's hashes, and its place in them.
    mark: tuple[bytes, Span] | None = None


@dataclasses.dataclass(frozen=True)
class _Leaving:
    """A tree node that SGLang is evicting, and its save."""

    entry: _Entry
    span: Span
    result: Future[bool]


class ExclusiveCache:
    """Tracks which tree nodes the engine holds for the node, and saves them again when SGLang evicts them."""

    def __init__(
        self, saves: Saves, transfers: Transfers, rank: int, params: Any, record_ready: Callable[[], Any]
    ) -> None:
        """params are SGLang's CacheInitParams. record_ready is as for Saves."""
        self._saves = saves
        self._transfers = transfers
        self._rank = rank
        self._record_ready = record_ready
        self._chunk_tokens = params.chunked_prefill_size or 0
        if self._chunk_tokens <= 0:
            self._chunk_tokens = _UNCHUNKED_TOKENS

        self._entries: dict[int, _Entry] = {}  # by tree node
        self._sweep_at = _MIN_SWEPT_ENTRIES
        self._unmarked: deque[tuple[int, int]] = deque()  # saves that must have ended, and the end of a path

        # Only during an eviction: its saves, and what revokes them.
        self._leaving: list[_Leaving] = []
        self._revoked: threading.Event | None = None
        self._step_wait = 0.0  # the seconds that this step has waited for the node

    # Uses.

    def inserted(self, cache: Any, node: Any, permit: Permit | None) -> None:
        """Note that a request has computed or loaded the path to a tree node. permit is None if it gives none."""
        if not is_tree_node(node):
            return
        for span in Path(cache, node).spans:
            entry = self._entries.setdefault(span.node, _Entry())
            entry.is_branch |= span.children > 1
            if permit is not None:
                # One request of low value does not lower a prefix that others share.
                is_valued = entry.permit is not None and entry.permit.retention is None
                entry.permit = dataclasses.replace(permit, retention=None) if is_valued and permit.retention else permit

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

    # The scheduler's steps.

    def begin_step(self) -> None:
        self._step_wait = 0.0

    def step(self, cache: Any) -> None:
        """Mark the paths whose saves have ended."""
        if len(self._entries) >= self._sweep_at:
            self._sweep(cache)
        while self._unmarked and self._unmarked[0][0] <= self._saves.settled:
            _, node = self._unmarked.popleft()
            self._mark(cache, node)

    def _sweep(self, cache: Any) -> None:
        """Forget the tree nodes that SGLang has removed without evicting them as a leaf."""
        for node in list(self._entries):
            try:
                cache.tree_core.get_parent_node_id(node)
            except KeyError:
                self._unmark(self._entries.pop(node))
        self._sweep_at = max(2 * len(self._entries), _MIN_SWEPT_ENTRIES)

    def reset(self) -> None:
        """Tell the node that the engine is about to hold nothing."""
        self._unmarked.clear()
        for entry in self._entries.values():
            self._unmark(entry)
        self._entries.clear()

    # Evictions.

    def evict(self, run_eviction: Callable[[], Any]) -> Any:
        """Run one of SGLang's evictions, and return its result once no save can read the slots that it has freed."""
        if self._revoked is not None:  # SGLang has called itself
            return run_eviction()

        self._revoked = revoked = threading.Event()
        try:
            result = run_eviction()
            with logging_failure("saving evicted pages"):
                self._wait_for_saves()
        finally:
            revoked.set()
            self._revoked = None
            leaving, self._leaving = self._leaving, []

        with logging_failure("saving evicted pages"):
            for each in leaving:
                if not (each.result.done() and each.result.result()):
                    metrics.count_unsaved_blocks(each.span.end - each.span.start)
                    self._unmark(each.entry)  # the node may still have a part of it
        return result

    def _wait_for_saves(self) -> None:
        if not self._leaving:
            return

        # The saves begin after the running forward pass. That says nothing about the node, so it is not limited.
        began = time.monotonic()
        self._record_ready().synchronize()

        ready = time.monotonic()
        timeout = max(_MAX_STEP_WAIT - self._step_wait, 0)
        late = futures.wait([each.result for each in self._leaving], timeout).not_done
        ended = time.monotonic()

        self._step_wait += ended - ready
        if self._rank == 0:
            metrics.count_eviction_wait(ended - began)
        if late:
            log_failure(
                "saving evicted pages", f"the node has held up a step for {_MAX_STEP_WAIT:g} s, so they are lost"
            )

    def on_leaf_evicted(self, cache: Any, node: int) -> None:
        """Start saving a leaf that SGLang is about to evict, and the ancestors that go with it."""
        if self._revoked is None:  # nothing would wait for the saves
            return

        path = Path(cache, node)
        self._inherit_permits(path)
        storable = set(self._storable(path))
        leaving = [path.spans[-1]]
        for span in reversed(path.spans[:-1]):
            if not _goes_with_child(cache, span):
                break
            leaving.append(span)

        for span in reversed(leaving):  # parents first, so that the node sees no gap
            entry = self._entries.pop(span.node)
            if entry.permit is not None and span in storable:
                result = self._saves.save_evicted(path, span, entry.permit, self._revoked)
                self._leaving.append(_Leaving(entry, span, result))

    def _inherit_permits(self, path: Path) -> None:
        """Give a path's tree nodes the permit that they had before a split.

        SGLang does not report splits. But a request that has used a child has used its parent too.
        """
        permit = None
        for span in reversed(path.spans):
            entry = self._entries.setdefault(span.node, _Entry())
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
            if entry is None or entry.permit is None:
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
