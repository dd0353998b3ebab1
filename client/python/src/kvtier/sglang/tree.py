"""Reads SGLang's radix tree, to save pages that SGLang does not offer to a linker.

A tree node is a run of blocks. It has full-attention pages for all of them, and may have window pages
and a recurrent state. A split gives the earlier blocks a new ID, and the later ones keep the old one.
The tree is equal on all ranks, so nothing here depends on the rank.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch


class Transfer(NamedTuple):
    """The fields of SGLang's PoolTransfer that a save reads."""

    name: str  # of the pool
    keys: list[str]
    device_indices: Any


@dataclass(frozen=True)
class Span:
    """A tree node, and the positions of its blocks in their chain."""

    node: int
    start: int
    end: int
    children: int


class Path:
    """The tree nodes from the root, which is left out, down to one node. Valid until the tree changes.

    Raises:
        KeyError: SGLang has evicted the node.
    """

    def __init__(self, cache: Any, node: int) -> None:
        self.cache = cache  # SGLang's UnifiedRadixCache
        self._node = node
        page = cache.page_size
        (infos,) = cache.tree_core.collect_path_info([node])
        self.spans = [Span(i.node_id, i.path_start // page, i.path_end // page, i.num_children) for i in infos]

    @functools.cached_property
    def keys(self) -> list[str]:
        tree = self.cache.tree_core
        return [*tree.get_prefix_hash_values(self._node), *tree.get_hash_values(self._node)]

    def is_saved(self, span: Span) -> bool:
        """Return whether all ranks have loaded or saved a tree node, or have queued its save."""
        return self.cache.tree_core.build_external_linker_offload_transfers(span.node) is None

    def attention(self, first: int, last: Span) -> Transfer:
        """Return the full-attention pages from a position to the end of a tree node."""
        earlier = [span.node for span in self.spans if span.end <= first]
        until = earlier[-1] if earlier else self.cache.root_node_handle()
        slots = self.cache.tree_core.collect_full_device_indices(last.node, until)
        count = last.end - first
        return Transfer("kv", self.keys[first : last.end], slots[-count * self.cache.page_size :])

    def resume_pages(self, last: Span) -> list[Transfer]:
        """Return the window and the state with which a request resumes after a tree node.

        The list is empty if the model has neither, or if SGLang lacks a part of them there.
        """
        transfers = []
        for component in self.cache.tree_components:
            if component.name == "SWA":
                transfers.append(self._window(component, last))
            elif component.name == "MAMBA":
                transfers.append(self._state(component, last))
        present = [transfer for transfer in transfers if transfer is not None]
        return present if len(present) == len(transfers) else []

    def resume_blocks(self) -> int:
        """Return how many of a prefix's last blocks hold its window or its state. 0: the model has neither."""
        blocks = 0
        for component in self.cache.tree_components:
            if component.name == "SWA":
                blocks = max(blocks, self._window_pages(component))
            elif component.name == "MAMBA":
                blocks = max(blocks, 1)
        return blocks

    def _window_pages(self, component: Any) -> int:
        return int(-(-self.cache.components[component].sliding_window_size // self.cache.page_size))

    def _state(self, component: Any, last: Span) -> Transfer | None:
        slot = self.cache.tree_core.get_component_device_value(last.node, component)
        return None if slot is None else Transfer("mamba", [self.keys[last.end - 1]], slot)

    def _window(self, component: Any, last: Span) -> Transfer | None:
        # A window can reach into earlier tree nodes. A lock on the last one covers those pages too, but no others.
        page = self.cache.page_size
        first = max(last.end - self._window_pages(component), 0)

        pieces = []
        for span in self.spans:
            is_in_window = first < span.end <= last.end
            if not is_in_window:
                continue
            needed = (span.end - max(span.start, first)) * page
            slots = self.cache.tree_core.get_component_device_value(span.node, component)
            if slots is None or len(slots) < needed:
                return None
            pieces.append(slots[-needed:])
        return Transfer("swa", self.keys[first : last.end], torch.cat(pieces))


def is_tree_node(node: Any) -> bool:
    """Return whether a request's last_node is in the tree. A streaming session has a stand-in instead."""
    return isinstance(node, int)


def saved_tokens(cache: Any, node: int) -> int:
    """Return the length of the path to a tree node, without the tree nodes at its end that have not been saved."""
    path = Path(cache, node)
    last_saved = next((span for span in reversed(path.spans) if path.is_saved(span)), None)
    return int(last_saved.end * cache.page_size) if last_saved is not None else 0


def lock(cache: Any, node: int) -> Callable[[], None]:
    """Keep SGLang from evicting the path to a tree node. Returns what unlocks it."""
    return functools.partial(cache.dec_lock_ref, node, cache.inc_lock_ref(node).to_dec_params())


def queue_offload(cache: Any) -> None:
    """Make SGLang expect one more offload from the linker.

    SGLang then compares the ranks' results, polls while it is paused, and neither flushes nor releases its
    memory until the offload has ended. It does none of that for `publish_inserted_kv`.

    The entry holds the root, because SGLang identifies an offload by the tree node that it holds, and may
    queue one of its own for the same pages.
    """
    from sglang.srt.mem_cache.unified_cache.unified_cache_linker import _PendingOffload

    root = cache.root_node_handle()
    root_lock = cache.inc_lock_ref(root).to_dec_params()
    cache.linker.pending_offloads.append(_PendingOffload(root, root_lock, [], time.perf_counter()))
    cache.linker.next_offload_seq += 1
