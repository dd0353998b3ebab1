"""Finds a rank's KV heads in the pages of another tensor-parallel size.

Heads are dealt to the ranks in order. With more ranks than heads, consecutive ranks hold the same
head, and store it once. A latent (MLA) cache counts as one head.

A reshardable layout has one group of layers. Its kv_heads is the model's total, and its parts are
named by `Shard.name`.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass

from kvtier._integration.jobs import Shard
from kvtier.types import MAX_PARTS, Layout, Part


@dataclass(frozen=True)
class HeadSlice:
    """The heads that a page of another size contributes to a block.

    Each layer of a page or a block is an array of shape (runs, heads, bytes).
    """

    page_bytes: int  # of the source page
    runs: int
    source_heads: int
    source: slice
    target_heads: int
    target: slice


def can_split(kv_heads: int, size: int) -> bool:
    """Return whether the heads can be dealt evenly to `size` ranks."""
    return kv_heads % size == 0 or size % kv_heads == 0


def heads_of_rank(kv_heads: int, size: int, rank: int) -> range:
    """Return the heads that a rank holds. The rank may be of any pipeline stage."""
    first = rank % size * kv_heads // size
    return range(first, first + max(kv_heads // size, 1))


def sibling_layout(layout: Layout, size: int) -> Layout | None:
    """Return the layout that the same engine has with another tensor-parallel size, if it can run so."""
    if not can_split(layout.kv_heads, size):
        return None

    own_heads = len(heads_of_rank(layout.kv_heads, layout.tensor_parallel, 0))
    heads = len(heads_of_rank(layout.kv_heads, size, 0))
    replicas = max(size // layout.kv_heads, 1)
    parts = []
    for own in layout.parts:
        stage, rank = divmod(own.ranks[0], layout.tensor_parallel)
        if rank == 0:
            for first in range(stage * size, (stage + 1) * size, replicas):
                ranks = tuple(range(first, first + replicas))
                shard = Shard(0, ranks, own.page_bytes // own_heads * heads, 0, own.name.rpartition(".")[2])
                parts.append(Part(shard.name, shard.page_bytes, ranks=ranks))
    return dataclasses.replace(layout, tensor_parallel=size, parts=tuple(parts)) if len(parts) <= MAX_PARTS else None


def head_slices(layout: Layout, shard: Shard, sibling: Layout) -> dict[int, HeadSlice]:
    """Return the parts of sibling that hold the heads of one of layout's shards, by part number."""
    stage = shard.ranks[0] // layout.tensor_parallel
    wanted = heads_of_rank(layout.kv_heads, layout.tensor_parallel, shard.ranks[0])
    slices = {}
    for number, part in enumerate(sibling.parts):
        held = heads_of_rank(layout.kv_heads, sibling.tensor_parallel, part.ranks[0])
        first, end = max(wanted.start, held.start), min(wanted.stop, held.stop)
        if first < end and part.ranks[0] // sibling.tensor_parallel == stage:
            slices[number] = HeadSlice(
                part.page_bytes,
                shard.head_runs,
                len(held),
                slice(first - held.start, end - held.start),
                len(wanted),
                slice(first - wanted.start, end - wanted.start),
            )
    return slices
