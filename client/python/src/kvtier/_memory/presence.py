"""Answers lookups from the tenant's presence table, which the node keeps in shared memory.

docs/reference/formats.md specifies the table. An entry describes a group of up to 12 parts of one
block, so a set of parts is an array of one mask per group here, and a chain has one row per block.

Of remote blocks, the table lists only the runs, and has a Bloom filter of the blocks inside peers' runs. If one
of those could change an answer, the node must give it.
"""

from __future__ import annotations

import math
import operator
import struct

import numpy as np
import numpy.typing as npt

from kvtier.types import BLOCK_HASH_BYTES, Namespace, Tier, part_numbers

Words = npt.NDArray[np.uint64]

RUN_BLOCKS = 32  # runs are cut at multiples of this position

_BUCKET_SLOTS = 8
_GROUP_PARTS = 12
_GROUP_MASK = (1 << _GROUP_PARTS) - 1
_ON_DEVICES = 1 << 2 * _GROUP_PARTS
_VALUE_MASK = 2 * _ON_DEVICES - 1
_REMOTE_GROUP = 32
_FILTER_DIVISOR = 4
_GROUP_STEP = 0x9E3779B97F4A7C15
_MIX = 0xBF58476D1CE4E5B9
_WORD_MASK = (1 << 64) - 1
_MULTIPLIERS = [pow(_MIX, power, 1 << 64) for power in range(1, 9)]
_HASH_WORDS = struct.Struct("<8I")
_BUCKET = struct.Struct(f"<{_BUCKET_SLOTS}Q")
_IN_RAM = bytes([Tier.RAM])

# As operands, arrays are faster than Python integers.
_MULTIPLIER_COLUMN = np.array(_MULTIPLIERS, np.uint64)[:, None]
_HALF_BITS = np.array(32, np.uint64)
_MIX_WORD = np.array(_MIX, np.uint64)
_MAX_VALUE = np.array(_VALUE_MASK, np.uint64)
_FINGERPRINT_MASK = np.array(_WORD_MASK - _VALUE_MASK, np.uint64)
_PROBE_SHIFTS = np.arange(58, 22, -6, dtype=np.uint64)

# Words of the header.
_VERSION, _PEERS, _NAMESPACES, _FILTER_FULL = 0, 1, 2, 3


class Query:
    """What the lookups of some parts in one namespace have in common."""

    def __init__(self, ns: Namespace, parts: int) -> None:
        self.max_blocks = ns.layout.max_call_blocks
        groups = range(-(-len(ns.layout.parts) // _GROUP_PARTS))
        seed = int.from_bytes(ns.id[:8], "little")
        self.seed = np.array(seed, np.uint64)
        self.local_offsets = np.array([seed + group * _GROUP_STEP & _WORD_MASK for group in groups], np.uint64)
        self.remote_offset = np.array([seed + _REMOTE_GROUP * _GROUP_STEP & _WORD_MASK], np.uint64)

        # Parts of the same window and blocks per page are needed at the same positions.
        self.kinds: dict[tuple[int, int], Words] = {}
        self.essential: tuple[int, int] | None = None  # key offset and bit of a part that every block needs
        for number in part_numbers(parts):
            part = ns.layout.parts[number]
            kind = (part.last_blocks, max(part.blocks_per_page, 1))
            group, bit = divmod(number, _GROUP_PARTS)
            self.kinds.setdefault(kind, np.zeros(len(groups), np.uint64))[group] |= np.uint64(1 << bit)
            if kind == (0, 1):
                self.essential = (int(self.local_offsets[group]), 1 << bit)
        self._step = math.lcm(*(per_page for _, per_page in self.kinds))

        # The values of a block that is in RAM, if every block needs every part.
        self.row_in_ram = b""
        if list(self.kinds) == [(0, 1)] and parts == ns.layout.all_parts:
            self.row_in_ram = (self.kinds[0, 1] | self.kinds[0, 1] << _GROUP_PARTS).tobytes()

    def pages(self, first: int, blocks: int, usable: int = 0) -> Words:
        """Return the parts that have a page in each block, less those that a prefix of usable blocks skips."""
        pages = np.zeros((blocks, len(self.local_offsets)), np.uint64)
        for (window, per_page), mask in self.kinds.items():
            start = max(usable - window, 0) if window else 0
            pages[start + (-first - start - 1) % per_page :: per_page] |= mask
        return pages

    def usable_prefix(self, first: int, missing: Words) -> int:
        """Return what `Layout.usable_prefix` does, given each block's missing pages."""
        lengths = np.arange(1, len(missing) + 1)
        possible = (first + lengths) % self._step == 0
        for (window, _), mask in self.kinds.items():
            # A missing page rules out each prefix whose window contains it.
            last_gap = np.maximum.accumulate(lengths * (missing & mask).any(axis=1))
            possible &= last_gap <= (np.maximum(lengths - window, 0) if window else 0)
        return int((lengths * possible).max())


class PresenceTable:
    """A mapped presence table."""

    def __init__(self, memory: npt.NDArray[np.uint8]) -> None:
        words = memory.view("<u8")
        self._header = memory[: _BUCKET.size].data.cast("Q")
        split = len(words) - len(words) // _FILTER_DIVISOR
        self._filter = words[split:]
        self._buckets = words[_BUCKET_SLOTS:split].reshape(-1, _BUCKET_SLOTS)
        self._bucket_count = np.array([len(self._buckets)], np.uint64)
        self._bucket_bytes = memory[_BUCKET.size :].data

    @property
    def namespace_version(self) -> int:
        """A counter that changes when one of the tenant's namespaces may have a new sibling."""
        return self._header[_NAMESPACES]

    def lookup(
        self, query: Query, hashes: bytes, first: int, preceding: bytes, prefix_only: bool, is_chain: bool
    ) -> tuple[int, bytes] | None:
        """Return the usable prefix and each block's tier, or None if only the node can tell.

        hashes start at chain position first. With is_chain, preceding holds the earlier hashes of that
        block's run. Without it, hashes may be any blocks in any order. With prefix_only, which needs
        is_chain, tiers beyond the prefix may be NONE.
        """
        version, peers = self._header[_VERSION], self._header[_PEERS]
        if not version or len(hashes) > query.max_blocks * BLOCK_HASH_BYTES:
            return None

        result: tuple[int, bytes] | None
        if prefix_only and not (peers and preceding) and self._lacks_first_block(query, hashes, peers):
            result = 0, bytes(len(hashes) // BLOCK_HASH_BYTES)
        else:
            result = self._lookup_all(query, hashes, first, preceding if peers else b"", peers, prefix_only, is_chain)
        return result if self._header[_VERSION] == version else None

    def _lacks_first_block(self, query: Query, hashes: bytes, peers: int) -> bool:
        """Recognize the most common miss. For one block, plain integers are much faster than numpy."""
        if query.essential is None:
            return False

        digest = sum(map(operator.mul, _HASH_WORDS.unpack_from(hashes), _MULTIPLIERS))
        probes = [query.essential, (int(query.remote_offset[0]), _VALUE_MASK)] if peers else [query.essential]
        for offset, bits in probes:
            key = digest + offset & _WORD_MASK
            mixed = (key ^ key >> 32) * _MIX & _WORD_MASK
            for half in (mixed & 0xFFFFFFFF, mixed >> 32):
                for entry in _BUCKET.unpack_from(self._bucket_bytes, (half * len(self._buckets) >> 32) * _BUCKET.size):
                    if entry & bits and entry ^ key <= _VALUE_MASK:
                        return False
        return True

    def _lookup_all(
        self, query: Query, hashes: bytes, first: int, preceding: bytes, peers: int, prefix_only: bool, is_chain: bool
    ) -> tuple[int, bytes] | None:
        chain = np.frombuffer(preceding + hashes, "<u4").reshape(-1, len(_MULTIPLIERS)) @ _MULTIPLIER_COLUMN
        digests = chain[len(preceding) // BLOCK_HASH_BYTES :]
        blocks = len(digests)
        local = self._values(digests + query.local_offsets)

        # In the most common hit, some leading blocks are complete and in RAM, and no node has the rest.
        if row := query.row_in_ram:
            found = local.tobytes()
            hits = int(np.count_nonzero(local)) // local.shape[1]
            is_local_prefix = found == (row * hits).ljust(len(found), b"\0")
            if is_local_prefix:
                if peers and hits < blocks and self._may_be_remote(query, chain, blocks - hits, is_chain).any():
                    return None
                return hits, (_IN_RAM * hits).ljust(blocks, b"\0")

        missing = query.pages(first, blocks) & ~local
        usable = query.usable_prefix(first, missing)
        needed = query.pages(first, blocks, usable)
        if peers and missing.any() and (remote := self._may_be_remote(query, chain, blocks, is_chain)).any():
            extends_prefix = query.usable_prefix(first, missing * ~remote[:, None]) > usable
            changes_tiers = not prefix_only and missing[usable:][remote[usable:]].any()
            if extends_prefix or changes_tiers:
                return None

        # A block's tier is the fastest one that has all of its needed parts, and at least one part.
        memory = local >> _GROUP_PARTS
        tiers = np.zeros(blocks, np.uint8)
        devices = memory * (local >= _ON_DEVICES)
        for tier, parts in ((Tier.NVME, local), (Tier.RAM, memory), (Tier.HBM, devices)):
            tiers[(parts & _GROUP_MASK).any(axis=1) & ~(needed & ~parts).any(axis=1)] = tier
        return usable, tiers.tobytes()

    def _may_be_remote(self, query: Query, digests: Words, last: int, is_chain: bool) -> npt.NDArray[np.bool_]:
        """Return for each of a chain's last blocks whether a remote run may list it."""
        reaches = self._values(digests[-last - RUN_BLOCKS :] + query.remote_offset).ravel()
        covered = np.zeros(len(reaches), np.bool_)
        for anchor in reaches.nonzero()[0].tolist():
            covered[anchor : anchor + int(reaches[anchor])] = True

        # Other lists may lack the anchor of a block's run.
        return covered[-last:] if is_chain else covered[-last:] | self._in_filter(digests[-last:, 0] + query.seed)

    def _in_filter(self, digests: Words) -> npt.NDArray[np.bool_]:
        """Return for each block whether it may be inside a peer's run."""
        if self._header[_FILTER_FULL]:
            return np.ones(len(digests), np.bool_)

        first = (digests & 0xFFFFFFFF) * _MIX_WORD
        second = (first ^ first >> _HALF_BITS) * _MIX_WORD
        words = self._filter.take(((first >> _HALF_BITS) * len(self._filter) >> _HALF_BITS).view(np.int64))
        probes = words[:, None] >> (second[:, None] >> _PROBE_SHIFTS & 63)
        return np.asarray((probes & 1).all(axis=1))

    def _values(self, keys: Words) -> Words:
        """Return the value of each key, or 0 if it has no entry."""
        flat = keys.ravel()
        halves = ((flat ^ flat >> _HALF_BITS) * _MIX_WORD).view("<u4")
        indexes = (halves * self._bucket_count >> _HALF_BITS).view(np.int64)
        entries = self._buckets.take(indexes, axis=0).ravel()

        # Only the value remains of an entry whose fingerprint matches.
        entries ^= (flat & _FINGERPRINT_MASK).repeat(2 * _BUCKET_SLOTS)
        (matches,) = (entries <= _MAX_VALUE).nonzero()
        values = np.zeros(len(flat), np.uint64)
        values[matches // (2 * _BUCKET_SLOTS)] = entries[matches]
        return values.reshape(keys.shape)
