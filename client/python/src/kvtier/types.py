"""Value types, enums and protocol limits, with their protobuf conversions."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np
from google.protobuf import duration_pb2

from kvtier.errors import InvalidError
from kvtier.v1 import pages_pb2, types_pb2

# This release and the one before it, as 256 times the major number plus the minor number.
PROTOCOL_VERSION = 6
PREVIOUS_PROTOCOL_VERSION = 6
BLOCK_HASH_BYTES = 32
MAX_CALL_BLOCKS = 1 << 20
MAX_CALL_PAGES = 1 << 24  # blocks times parts
MAX_MESSAGE_BYTES = 37 << 20
MAX_PARTS = 256
MAX_PAGE_BYTES = 128 << 20
MAX_ALIASES = 16
MAX_ALIAS_BYTES = 256
UNIT_BYTES = 4096  # alignment of pages in the node's memory
MAX_CHUNK_BYTES = 1 << 20  # page data per streamed message
MAX_STREAM_TIMEOUT = 600.0  # seconds

Hashes = Sequence[bytes] | bytes  # block hashes, one by one or concatenated


class Tier(enum.IntEnum):
    """The storage tier that holds a block."""

    NONE = 0
    HBM = 1
    RAM = 2
    NVME = 3
    REMOTE = 4


class Reason(enum.IntEnum):
    """The reason for a cache miss."""

    NONE = 0
    NOT_FOUND = 1
    PART_MISSING = 2
    NO_SPACE = 3
    OVER_QUOTA = 4
    TIMEOUT = 5
    CORRUPT = 6
    IDENTITY_MISMATCH = 7
    IO_ERROR = 8
    IN_FLIGHT = 9
    STOPPING = 10
    CANCELLED = 11
    ATTACHMENT_ENDED = 12
    UNREACHABLE = 13
    TOO_SLOW = 14
    UNKNOWN = 255  # sent by a newer node


class WriteOutcome(enum.IntEnum):
    """The result of writing one block."""

    NOT_REACHED = 0
    RESERVED = 1
    EXISTS = 2
    IN_FLIGHT = 3
    STAGING_FULL = 4
    NO_SPACE = 5
    OVER_QUOTA = 6
    COMMITTED = 7
    DUPLICATE = 8
    DUPLICATE_DIVERGENT = 9
    EXPIRED = 10
    NOT_DURABLE = 11
    CORRUPT = 12
    REPEATED = 13
    PURGED = 14
    UNKNOWN = 255

    @property
    def stored(self) -> bool:
        """Whether the block is now in the cache, from this write or an earlier one."""
        return self in _STORED


_STORED = frozenset(
    {
        WriteOutcome.EXISTS,
        WriteOutcome.COMMITTED,
        WriteOutcome.DUPLICATE,
        WriteOutcome.DUPLICATE_DIVERGENT,
        WriteOutcome.NOT_DURABLE,
    }
)


class ItemOutcome(enum.IntEnum):
    """The result of retain, demote or drop for one block."""

    NONE = 0
    ACCEPTED = 1
    CLIPPED = 2
    DEFERRED = 3
    REJECTED = 4
    MISSING = 5
    UNKNOWN = 255


class Mode(enum.IntEnum):
    """Whether a fetch returns the longest usable prefix or treats each block independently."""

    PREFIX = pages_pb2.FETCH_MODE_PREFIX
    SET = pages_pb2.FETCH_MODE_SET


@dataclass(frozen=True)
class Part:
    """A separately stored slice of a block, such as one tensor-parallel rank's heads."""

    name: str
    page_bytes: int
    blocks_per_page: int = 1  # blocks covered by one page, which is stored with the last of them
    last_blocks: int = 0  # sliding window: reuse needs only the last n blocks; 0 means all
    ranks: tuple[int, ...] = ()  # ranks that read this part; empty means all


@dataclass(frozen=True)
class Layout:
    """Describes the contents of pages. Layouts that differ in any field but aliases are separate namespaces."""

    model: str
    kv_dtype: str
    attention: str  # mha, gqa, mqa, mla, window, ssm or hybrid
    layers: int
    engine_layout: str
    hash_algorithm: str
    block_tokens: int
    parts: tuple[Part, ...]
    revision: str = ""
    dtype: str = ""
    kv_heads: int = 0
    head_dim: int = 0
    engine_epoch: int = 0
    tensor_parallel: int = 1
    pipeline_parallel: int = 1
    context_parallel: int = 1
    isa: str = ""
    hash_seed: str = ""
    hash_lookahead: int = 0  # tokens after a block that its hash covers too
    reshard_format: str = ""  # if set, layouts that differ only in tensor_parallel and parts are siblings
    reshard_obstacle: str = ""  # why reshard_format is empty
    aliases: tuple[str, ...] = field(default=(), compare=False, repr=False)  # other names of the model

    @property
    def all_parts(self) -> int:
        """The set of all parts, as a bit mask."""
        return (1 << len(self.parts)) - 1

    @property
    def max_call_blocks(self) -> int:
        """The maximum number of blocks in one call."""
        return min(MAX_CALL_PAGES // len(self.parts), MAX_CALL_BLOCKS)

    def parts_of_ranks(self, ranks: Sequence[int]) -> int:
        """Return the mask of parts read by any of the ranks, or all parts if ranks is empty."""
        if not ranks:
            return self.all_parts
        return sum(1 << i for i, p in enumerate(self.parts) if not p.ranks or set(p.ranks) & set(ranks))

    def pages_at(self, block: int, parts: int) -> int:
        """Return the subset of the parts mask that has a page at the given chain position."""
        return sum(
            1 << i for i, p in enumerate(self.parts) if parts >> i & 1 and (block + 1) % max(p.blocks_per_page, 1) == 0
        )

    def usable_prefix(self, first: int, blocks: int, parts: int, present_parts: Callable[[int], int]) -> int:
        """Compute the longest reusable prefix.

        A sliding-window part needs different pages for each prefix length, so a missing page rules
        out some lengths but not necessarily longer ones.

        Args:
            first: Chain position of the first block.
            blocks: Number of blocks to consider.
            parts: Mask of the required parts.
            present_parts: Maps a block index, relative to first, to the mask of its stored parts.

        Returns:
            The prefix length in blocks.
        """
        # A prefix must end where every part has a page, which is at each multiple of step.
        step = math.lcm(*(max(self.parts[part].blocks_per_page, 1) for part in part_numbers(parts)))
        usable = min_prefix = 0  # min_prefix is the shortest prefix whose windows skip all missing pages
        for block in range(blocks):
            position = first + block
            missing = self.pages_at(position, parts) & ~present_parts(block)
            for part in part_numbers(missing) if missing else ():
                window_blocks = self.parts[part].last_blocks
                if not window_blocks:  # every longer prefix would need this page too
                    return usable
                min_prefix = max(min_prefix, block + window_blocks + 1)
            if (position + 1) % step == 0 and block + 1 >= min_prefix:
                usable = block + 1
        return usable

    def to_proto(self) -> types_pb2.Layout:
        """Return the protobuf form."""
        out = types_pb2.Layout(
            model=self.model,
            revision=self.revision,
            dtype=self.dtype,
            kv_dtype=self.kv_dtype,
            attention=self.attention,
            layers=self.layers,
            kv_heads=self.kv_heads,
            head_dim=self.head_dim,
            engine_layout=self.engine_layout,
            engine_epoch=self.engine_epoch,
            tensor_parallel=self.tensor_parallel,
            pipeline_parallel=self.pipeline_parallel,
            context_parallel=self.context_parallel,
            isa=self.isa,
            hash_algorithm=self.hash_algorithm,
            hash_seed=self.hash_seed,
            block_tokens=self.block_tokens,
            hash_lookahead=self.hash_lookahead,
            reshard_format=self.reshard_format,
            reshard_obstacle=self.reshard_obstacle,
        )

        for part in self.parts:
            out.parts.add(
                name=part.name,
                page_bytes=part.page_bytes,
                blocks_per_page=part.blocks_per_page,
                last_blocks=part.last_blocks,
                ranks=part.ranks,
            )
        return out


@dataclass(frozen=True)
class Namespace:
    """A layout and salt registered for this client's tenant. Returned by `Client.register`."""

    id: bytes
    layout: Layout
    salt: bytes = b""

    def __repr__(self) -> str:
        return f"Namespace({self.id[:6].hex()}, {self.layout.model})"


@dataclass(frozen=True)
class MissRange:
    """A run of consecutive blocks that missed for the same reason."""

    block: int
    count: int
    reason: Reason


@dataclass(frozen=True)
class Prefix:
    """The result of `Client.lookup` or `Client.peek`. It describes the blocks from first_block on."""

    usable_blocks: int
    usable_tokens: int
    tiers: tuple[Tier, ...]  # one per block; NONE means not stored


@dataclass(frozen=True)
class Prompt:
    """Describes the request behind a counted lookup, for recorded traces and for the eviction of window pages."""

    engine_blocks: int  # leading blocks in the engine's own cache; earlier lookups have found those up to first_block
    resume_data: pages_pb2.ResumeData = pages_pb2.RESUME_DATA_UNSPECIFIED
    transfer: bool = False  # a prefill engine has served the request, so a trace must not record it again


@dataclass(frozen=True)
class LoadKey:
    """Identifies the reads of one hit, and their turn among the tenant's. All ranks use the same key."""

    id: int  # 64 random bits, not 0
    due: float  # in Unix seconds, normally the request's arrival plus the hit's prefill time; the earliest goes first

    def to_proto(self) -> pages_pb2.Load:
        return pages_pb2.Load(id=self.id, due_unix_micros=int(self.due * 1e6))


@dataclass(frozen=True)
class Admission:
    """The result of `Client.admit_load`."""

    declined: bool  # the engine should compute the blocks after admitted_blocks
    admitted_blocks: int  # if declined, only the leading blocks that are in memory
    forecast: float  # the predicted wait for the whole hit, in seconds


class RetainMode(enum.IntEnum):
    """How `Client.retain` treats the retention that a block already has."""

    REPLACE = 0
    RAISE = 1  # keep a higher priority, or the same one for longer
    RELEASE = 2  # end the given priority if it has a TTL, and keep any other


LOW_VALUE = -1  # the priority below the default


@dataclass(frozen=True)
class Retention:
    """An eviction hint for blocks.

    Priority -1 marks blocks as low-value until their first hit: they are evicted before all others, and
    not written to disk. It ignores the TTL, and blocks that have had a hit or have a priority.
    """

    priority: int  # -1 (evict first) to 100; 0 is the default
    ttl: float = 0.0  # seconds until the priority expires; 0 means never
    refresh_on_hit: bool = False

    def to_proto(self) -> pages_pb2.Retention:
        if not LOW_VALUE <= self.priority <= 100:
            raise InvalidError(f"retention priority {self.priority}, want -1 to 100")
        if self.priority == LOW_VALUE:
            return pages_pb2.Retention(low_value=True)
        return pages_pb2.Retention(
            priority=self.priority, ttl=to_duration(self.ttl), refresh_on_hit=self.refresh_on_hit
        )


def enum_value(e: enum.IntEnum) -> Any:
    """Convert an enum for use in a protobuf field, whose generated type is distinct."""
    return int(e)


def to_duration(seconds: float | None) -> duration_pb2.Duration | None:
    """Convert seconds to a protobuf Duration. None and 0 leave the field unset."""
    if not seconds:
        return None
    if not 0 < seconds < 1e9:
        raise InvalidError(f"duration is {seconds} s, want at least 0 and less than 1e9")
    out = duration_pb2.Duration()
    out.FromNanoseconds(max(int(seconds * 1e9), 1))  # 0 would mean a TTL that never ends
    return out


def from_duration(d: duration_pb2.Duration) -> float:
    """Convert a protobuf Duration to seconds."""
    return d.seconds + d.nanos / 1e9


def pack_hashes(hashes: Hashes) -> bytes:
    """Concatenate block hashes for a request, unless they are packed already.

    Raises:
        InvalidError: There are no hashes or too many, or a hash has the wrong length.
    """
    if not hashes:
        raise InvalidError("no block hashes given")

    if isinstance(hashes, bytes):
        if len(hashes) % BLOCK_HASH_BYTES:
            raise InvalidError(f"packed block hashes have {len(hashes)} bytes, want a multiple of {BLOCK_HASH_BYTES}")
    elif list(map(len, hashes)).count(BLOCK_HASH_BYTES) == len(hashes):
        hashes = b"".join(hashes)
    else:
        index = next(i for i, h in enumerate(hashes) if len(h) != BLOCK_HASH_BYTES)
        raise InvalidError(
            f"block hash {index} has {len(hashes[index])} bytes, want {BLOCK_HASH_BYTES}: see kvtier.hashing.block_hash"
        )

    if (blocks := count_blocks(hashes)) > MAX_CALL_BLOCKS:
        raise InvalidError(f"{blocks} blocks in one call, at most {MAX_CALL_BLOCKS} allowed: split the request")
    return hashes


def unpack_hashes(packed: bytes) -> list[bytes]:
    """Split packed block hashes."""
    return [packed[start : start + BLOCK_HASH_BYTES] for start in range(0, len(packed), BLOCK_HASH_BYTES)]


def count_blocks(hashes: Hashes) -> int:
    """Return the number of block hashes."""
    return len(hashes) // BLOCK_HASH_BYTES if isinstance(hashes, bytes) else len(hashes)


# The enum member for each byte value. Indexing these decodes a long result without a call per block.
_TIERS = np.array([Tier._value2member_map_.get(value, Tier.NONE) for value in range(256)], object)
_WRITE_OUTCOMES = np.array(
    [WriteOutcome._value2member_map_.get(value, WriteOutcome.UNKNOWN) for value in range(256)], object
)


def decode_tiers(values: bytes) -> tuple[Tier, ...]:
    if values and values == values[:1] * len(values):
        return (_TIERS[values[0]],) * len(values)
    return tuple(_TIERS.take(np.frombuffer(values, np.uint8)).tolist())


def decode_reason(value: int) -> Reason:
    return Reason(value) if value in Reason._value2member_map_ else Reason.UNKNOWN


def decode_write_outcomes(values: Iterable[int]) -> list[WriteOutcome]:
    outcomes: list[WriteOutcome] = _WRITE_OUTCOMES.take(np.frombuffer(bytes(values), np.uint8)).tolist()
    return outcomes


def decode_item_outcomes(values: Iterable[int]) -> list[ItemOutcome]:
    known = ItemOutcome._value2member_map_
    return [ItemOutcome(o) if o in known else ItemOutcome.UNKNOWN for o in values]


def decode_misses(ranges: Iterable[pages_pb2.MissRange]) -> list[MissRange]:
    return [MissRange(miss.block, miss.count, decode_reason(miss.reason)) for miss in ranges]


def part_numbers(parts: int) -> list[int]:
    """Return the part numbers in a mask, in ascending order."""
    return [i for i in range(parts.bit_length()) if parts >> i & 1]


def encode_parts(parts: int) -> list[int]:
    """Convert a part mask to its wire form: 64-bit words, lowest first."""
    if not 0 <= parts < 1 << MAX_PARTS:
        raise InvalidError(f"invalid part mask {parts:#x}: a layout has at most {MAX_PARTS} parts")
    return [parts >> shift & (1 << 64) - 1 for shift in range(0, parts.bit_length(), 64)]


def decode_parts(words: Sequence[int]) -> int:
    """Convert the wire form of a part mask to an integer."""
    return sum(word << 64 * i for i, word in enumerate(words))


@dataclass(frozen=True)
class EngineInstance:
    """An engine that routers can send requests to."""

    id: str  # its name in the router API, shared by its data-parallel ranks
    model: str  # as in its Layout
    url: str  # http://host:port or https://host:port
    block_size: int = 0  # in tokens; 0 matches any
    dp_rank: int = 0
    aliases: tuple[str, ...] = ()  # other names under which it serves the model
    type: str = ""  # "LMCache" if it loads only through LMCache

    def to_proto(self) -> types_pb2.EngineInstance:
        """Return the protobuf form."""
        return types_pb2.EngineInstance(**asdict(self))
