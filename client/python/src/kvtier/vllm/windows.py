"""Chooses the window pages to save, for models with full attention beside sliding windows or chunked attention.

A hit reads the attention pages of its whole prefix, but only the window pages at its end. Those are most of what such
a model computes, so they are saved only before the points at which a later request can resume:

- Some points are known before their pages are computed: the end of a prompt, a branch point, and one shortly
  before the end of a long prompt. A handover ends with its prompt. These pages are saved with their attention pages.
- The others are wherever a request happens to be when it ends or is preempted, or when its session is flushed. Each
  request keeps its `LastWindow` for those.

Block indexes and counts refer to request.block_hashes.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvtier.vllm.layout import Group, is_hybrid

# A prefill of this length probably reads a document, which the next request may follow with another question.
LONG_PREFILL_TOKENS = 8192
QUESTION_TOKENS = 1024  # how long the first question may be


def sparse_groups(groups: Sequence[Group]) -> list[Group]:
    """Return the groups whose pages are saved only where a request can resume.

    A model without full attention has none, because only stored attention pages can reveal a branch point. Neither has
    one whose only windows are a draft's, because its hits can end anywhere.
    """
    windows = [group for group in groups if group.last_blocks and not group.recurrent]
    hits_need_windows = any(not group.is_draft_window for group in windows)
    return windows if is_hybrid(groups) and hits_need_windows else []


def window_before(point: int, group: Group, alignment: int) -> range:
    """Return the blocks whose pages a resume point needs. A spot check shortens a hit, so they reach further back."""
    hit = point - point % alignment
    spot_checked_hit = hit - alignment
    return range(spot_checked_hit - group.last_blocks, point)


def split_pages(ids: list[int], first: int, windows: Iterable[range]) -> tuple[list[int], list[int]]:
    """Divide the IDs of the blocks from `first` on into those inside one of the windows, and the rest.

    Both lists are as long as ids, and have 0 for the blocks of the other.
    """
    inside = [0] * len(ids)
    rest = list(ids)
    for window in windows:
        rows = slice(max(window.start - first, 0), max(window.stop - first, 0))
        inside[rows] = ids[rows]
        rest[rows] = [0] * len(ids[rows])
    return inside, rest


class Page(NamedTuple):
    """A window page in vLLM's cache."""

    block: int  # index of the request's block with which it ends
    group: int
    block_id: int  # in vLLM's pool


class LastWindow:
    """The pages of a request's latest window that no save has yet.

    Its owner holds a reference to each of their blocks. vLLM frees a page as soon as the next token does not read it,
    while a hit at the last page boundary still does, and it frees a preempted request's pages without notice.
    """

    def __init__(self) -> None:
        self._pages: dict[int, deque[Page]] = defaultdict(deque)  # by group, oldest first

    def slide(self, group: int, start: int, ids: list[int], first: int) -> tuple[list[int], list[int]]:
        """Let a group's window begin at block `start`, and extend it by the IDs of the blocks from `first` on.

        Returns:
            The IDs that have entered the window, and those that have left it.
        """
        pages = self._pages[group]
        left = []
        while pages and pages[0].block < start:
            left.append(pages.popleft().block_id)

        entered = [Page(i, group, block_id) for i, block_id in enumerate(ids, first) if block_id and i >= start]
        pages.extend(entered)
        return [page.block_id for page in entered], left

    def pages(self) -> list[Page]:
        """Return the pages of all groups, oldest first."""
        return sorted(page for pages in self._pages.values() for page in pages)
