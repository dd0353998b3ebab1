"""The loads and saves that an engine gives to `Loader` and `Saver`.

A group is a set of layers that share block IDs.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field, replace

from kvtier.types import LoadKey, Retention, Tier

# By group, the engine's block ID for each of a job's hashes. 0 means that there is nothing to transfer.
BlockIDs = dict[int, list[int]]


@dataclass(frozen=True)
class Shard:
    """A rank's share of a group."""

    group: int
    ranks: tuple[int, ...]  # the ranks that hold the same bytes, as with MLA
    page_bytes: int
    layers: int
    digest: str  # of the layers' order and shapes
    head_runs: int = 1  # separate runs of bytes that one head has in one layer of a block; 0 if layers differ

    @property
    def name(self) -> str:
        """The name of the part that stores it."""
        return f"group{self.group}.rank{self.ranks[0]}.{self.digest}"


@dataclass(frozen=True)
class Turn:
    """A load's place in the queues of disks and links."""

    key: LoadKey
    source: Tier  # the slowest tier that had one of its pages when the prefix was matched


@dataclass
class LoadJob:
    """A stored prefix that every worker must make available to a request."""

    request: str
    first: int  # index of hashes[0] in the request's block hashes
    hashes: list[bytes]
    blocks: BlockIDs
    timeout: float  # seconds
    in_memory: bool  # no page was on a disk or a peer when the prefix was matched
    keeps_prefix: bool  # if a page is missing, the request can use the blocks before it
    mapping_id: int = 0  # if nonzero, the pages are mapped at virtual_blocks and nothing is copied
    mapping_timeout: float = 0  # seconds; replaces timeout for a mapping
    virtual_blocks: BlockIDs = field(default_factory=dict)
    sources: tuple[int, ...] = ()  # if any hash is resharded: each one's tensor-parallel size, or 0 for the engine's
    first_needed: dict[int, int] = field(default_factory=dict)  # by group, a block before which it needs no page
    rows: list[int] | None = None  # if blocks without pages are left out: each hash's distance from block `first`
    turn: Turn | None = None  # None for a spot check, which no request waits for
    is_transfer: bool = False  # a prefill engine has handed the prompt over, so the load is no hit
    counted: bool = True  # in the node's served tokens; False for a spot check, whose block the engine computes

    def only_rows(self, rows: list[int]) -> LoadJob:
        """Return the same load with only some of its hashes. rows ascend, and include the last one."""

        def select(blocks: BlockIDs) -> BlockIDs:
            return {group: [ids[row] for row in rows] for group, ids in blocks.items()}

        hashes = [self.hashes[row] for row in rows]
        return replace(
            self, rows=rows, hashes=hashes, blocks=select(self.blocks), virtual_blocks=select(self.virtual_blocks)
        )


@dataclass
class SaveJob:
    """Blocks to store after this step. The engine does not reuse them until every worker has reported, or `revoked`."""

    id: int
    first: int  # index of hashes[0] in the request's block hashes
    hashes: list[bytes]
    blocks: BlockIDs
    retention: Retention | None = None
    began_after: int | None = None  # `Client.latest_purge` when the request began
    parent: bytes = b""  # hash of the last block before hashes[0] that ends a step
    handover: bool = False  # a decode engine is about to read the blocks
    local: bool = field(default=False, kw_only=True)  # a priority or handover needs the blocks on this node
    discards: list[bytes] = field(default_factory=list, kw_only=True)  # hashes to drop; see `nans`
    step: int = 1  # distance from a block to its parent, if pages span several blocks
    partial_tokens: int = 0  # if nonzero, only that many of the tokens in each attention page are valid
    # Set before the engine reuses the blocks without waiting for the report. No copy that ends later is committed.
    revoked: threading.Event | None = field(default=None, kw_only=True)

    @property
    def is_revoked(self) -> bool:
        return self.revoked is not None and self.revoked.is_set()

    def parent_of(self, row: int) -> bytes:
        """Return the parent for a write that starts at hashes[row]."""
        parent_row = row - (self.first + row) % self.step - 1
        return self.hashes[parent_row] if parent_row >= 0 else self.parent
