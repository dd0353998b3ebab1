"""Maps the node's extents into this process and validates slot references into them.

An extent is one shared-memory allocation of the node. A slot is the location of one page in an
extent. Its generation increases before the slot is reused, which lets a reader detect reuse.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import mmap
import os
import threading
import time
import weakref
from collections.abc import Iterator
from functools import partial

import numpy as np
import numpy.typing as npt

from kvtier._memory.fdsocket import (
    EXTENT_SEALS,
    KIND_FENCES,
    KIND_POOL,
    KIND_POOL_TABLE,
    KIND_PRESENCE,
    KIND_RAM,
    KIND_STAGING,
    KIND_WRITABLE,
    SIZE_SEALS,
    Extent,
    FDConn,
)
from kvtier._memory.pool import PoolMapping, map_at, map_pool, protect, replace_mapping
from kvtier._memory.presence import PresenceTable
from kvtier._util.interrupts import shielded
from kvtier.errors import InvalidError, KvtierError, StorageError, UnavailableError
from kvtier.types import UNIT_BYTES
from kvtier.v1 import pages_pb2 as pb

log = logging.getLogger("kvtier")

# A 32-byte slot reference (see docs/reference/formats.md). A length of 0 means that there is no page.
SLOT = np.dtype([("extent", "<u4"), ("bytes", "<u4"), ("offset", "<u8"), ("generation", "<u8"), ("sum", "<u8")])

SlotTable = npt.NDArray[np.void]
ByteArray = npt.NDArray[np.uint8]

MAX_MAPPINGS = 1 << 16  # sanity limit on extents per attachment
_HUGE_PAGE_BYTES = mmap.PAGESIZE // 8 * mmap.PAGESIZE  # what one page of page-table entries maps
_INVALID_OFFSET_BITS = np.uint64(1 << 63 | UNIT_BYTES - 1)  # set in a huge or unaligned offset


def group_by_extent(slots: SlotTable) -> tuple[SlotTable, list[int], list[int]]:
    """Group the slots that have a page, in time that does not depend on the number of extents.

    Returns:
        (used, extents, bounds), where used[bounds[i] : bounds[i + 1]] are the slots in extents[i].
    """
    used = slots if slots["bytes"].all() else slots.compress(slots["bytes"] != 0)
    ids = used["extent"]
    if not used.size:
        return used, [], [0]
    if (ids == ids[0]).all():
        return used, [int(ids[0])], [0, used.size]

    # numpy uses a radix sort for keys of up to 16 bits.
    keys = ids - ids.min()
    used = used.take(keys.astype(np.min_scalar_type(keys.max())).argsort(kind="stable"))
    ids = used["extent"]
    starts = [0, *(np.flatnonzero(ids[1:] != ids[:-1]) + 1).tolist()]
    return used, ids[starts].tolist(), [*starts, used.size]


def _alignment(extent: Extent) -> int:
    """Return the alignment at which the kernel can map the extent with huge pages."""
    transparent = _HUGE_PAGE_BYTES if extent.bytes >= _HUGE_PAGE_BYTES else mmap.PAGESIZE
    return max(transparent, os.fstat(extent.fd).st_blksize)  # a hugetlb file reports its page size


_mappings: weakref.WeakSet[Mapping] = weakref.WeakSet()


def _drop_mappings_in_child() -> None:
    """Keep a forked child from holding the node's memory, except for extents that it has arrays of."""
    for mapping in list(_mappings):
        if not mapping.viewers:
            replace_mapping(mapping.address, mapping.size, writable=mapping.writable)


os.register_at_fork(after_in_child=_drop_mappings_in_child)


class Mapping:
    """A mapped extent. It is unmapped when this object and all arrays over it are collected."""

    pool: PoolMapping | None = None  # set for extents of a device pool

    def __init__(self, extent: Extent, fd_conn: FDConn | None) -> None:
        """Map the extent. The caller keeps ownership of its descriptor."""
        self.id = extent.id
        self.staging = extent.kind == KIND_STAGING
        read_only = extent.kind in (KIND_RAM, KIND_POOL_TABLE, KIND_PRESENCE)
        self.fd_conn = fd_conn if read_only else None
        seals = extent.check(EXTENT_SEALS if read_only and extent.kind != KIND_RAM else SIZE_SEALS)
        self.sealed = seals & EXTENT_SEALS == EXTENT_SEALS  # against writes
        self.may_write = False  # it was mapped again from a writable descriptor
        protection = mmap.PROT_READ if read_only else mmap.PROT_READ | mmap.PROT_WRITE

        # The mmap module keeps a descriptor for every file that it maps, and a large node has more
        # extents than the usual limit. So mmap only reserves the address range, and map_at
        # maps the file over it.
        try:
            alignment = _alignment(extent)
            memory = mmap.mmap(-1, extent.bytes + alignment, flags=mmap.MAP_PRIVATE, prot=protection)
            reserved = np.frombuffer(memory, np.uint8)
            start = -reserved.ctypes.data % alignment
            map_at(reserved.ctypes.data + start, extent, protection)
        except OSError as e:
            if e.errno != errno.ENOMEM:
                raise StorageError(f"map extent {extent.id} of {extent.bytes} bytes: {e}") from e
            raise UnavailableError(
                f"cannot map {extent.bytes} more bytes of {'staging' if self.staging else 'pages'}: raise "
                "the address space limit (ulimit -v) or lower staging_bytes"
            ) from e

        self._memory = memory
        self._exclude_from_dumps()
        self.bytes: ByteArray = reserved[start : start + extent.bytes]  # keeps the mmap alive
        self.size = extent.bytes
        self.address = self.bytes.ctypes.data
        self.first_slot = 0  # offset of the first slot
        self.writable = not read_only
        self.viewers: weakref.WeakSet[object] = weakref.WeakSet()  # base objects of the arrays of leases
        _mappings.add(self)

        # A RAM extent starts with a table of generations, 8 bytes per 4 KiB unit.
        if read_only:
            units = extent.bytes // UNIT_BYTES
            self.generations = self.bytes[: units * 8].view("<u8")
            self.first_slot = -(-units * 8 // UNIT_BYTES) * UNIT_BYTES

    def _exclude_from_dumps(self) -> None:
        with contextlib.suppress(OSError):
            self._memory.madvise(mmap.MADV_DONTDUMP)

    def map_again(self, writable: Extent) -> None:
        """Map the same memory in place from a writable descriptor, still without write permission."""
        if writable.bytes != self.size or self.pool is not None or self.staging:
            raise InvalidError(f"the writable descriptor of extent {self.id} is of other memory")
        writable.check(SIZE_SEALS)
        if not self.may_write:  # otherwise it answers a repeated request
            map_at(self.address, writable, mmap.PROT_READ)
            self._exclude_from_dumps()
            self.may_write = True


class PoolExtent(Mapping):
    """An extent of a device pool, mapped at its fixed position in the pool's address range."""

    def __init__(self, extent: Extent, table: Mapping | None, pool: PoolMapping) -> None:
        """Map the extent into pool. table holds its generations, one per unit."""
        if table is None or table.size * UNIT_BYTES < extent.bytes * 8:
            raise InvalidError(f"device pool extent {extent.id} has no generation table")
        pool.add(extent)
        self.id = extent.id
        self.size = extent.bytes
        self.pool = pool
        self.staging = False
        self.first_slot = 0
        self.generations = table.bytes.view("<u8")


def slot_addresses(slots: SlotTable, maps: dict[int, Mapping]) -> npt.NDArray[np.int64]:
    """Return each slot's address in this process, or 0 if it is empty. maps comes from `ExtentSet.resolve`."""
    has_page = slots["bytes"] != 0
    pool = next((mapping.pool for mapping in maps.values()), None)
    if pool is not None:
        return np.where(has_page, pool.address + pool.offsets(slots), 0)

    extents = sorted(maps)
    starts = np.array([*(maps[extent].address for extent in extents), 0], np.int64)
    return np.where(has_page, starts[np.searchsorted(extents, slots["extent"])] + slots["offset"].astype(np.int64), 0)


class ExtentSet:
    """The mappings of one attachment. Leases and reservations keep their own references."""

    def __init__(self, fd_conn: FDConn, timeout: float) -> None:
        self._timeout = timeout  # seconds; a descriptor can arrive after the response that refers to it
        self._fd_conn: FDConn | None = fd_conn
        self.pool: PoolMapping | None = None  # None if it cannot be used
        self._no_pool_reason = "this client was created without device_pool=True"
        self._skipped: set[int] = set()  # pool extents that were received but not mapped
        self._tables: dict[int, Mapping] = {}  # generation tables waiting for their extents
        self._by_id: dict[int, Mapping] = {}
        self._fences: npt.NDArray[np.uint64] | None = None
        self.presence: PresenceTable | None = None
        self._tables_in_use: dict[int, Mapping] = {}  # by kind, so that a forked child drops them too
        self._changed = threading.Condition()

    def open_pool(self, welcome: pb.Welcome, near: int) -> None:
        """Reserve the device pool's address range, if the node offers a pool and this process can use it."""
        assert self._fd_conn is not None
        self._no_pool_reason = "the node has no HBM tier (kvtier serve --hbm)"
        if welcome.pool_error:
            self._give_up_pool(welcome.pool_error)
            return
        try:
            self.pool = map_pool(welcome.arenas, self._fd_conn, near)
        except KvtierError as e:
            self._give_up_pool(str(e))

    def _give_up_pool(self, reason: str) -> None:
        """Work from RAM for the rest of the attachment. Leases in the pool stay readable."""
        log.warning("cannot use the node's HBM tier; reading from RAM instead: %s", reason)
        self._no_pool_reason = reason
        self.pool = None

    def require_pool(self) -> PoolMapping:
        """Return the device pool, or raise InvalidError with the reason why there is none."""
        pool = self.pool
        if pool is not None:
            return pool
        if self._fd_conn is None:
            raise UnavailableError("the attachment ended")
        raise InvalidError(f"no device pool is mapped: {self._no_pool_reason}")

    def _map_pool_extent(self, extent: Extent) -> Mapping | None:
        """Map an extent of the device pool, or skip it if the pool cannot be used."""
        table = self._tables.pop(extent.id, None)
        pool = self.pool
        if pool is not None:
            try:
                return PoolExtent(extent, table, pool)
            except (KvtierError, OSError) as e:
                self._give_up_pool(str(e))

        with self._changed:
            self._skipped.add(extent.id)
            self._changed.notify_all()
        return None

    def add(self, extents: list[Extent]) -> None:
        """Map received extents. Their descriptors are closed even on failure."""
        try:
            for extent in extents:
                if extent.kind == KIND_WRITABLE:
                    self._add_writable(extent)
                    continue

                mapping = self._map_pool_extent(extent) if extent.kind == KIND_POOL else Mapping(extent, self._fd_conn)
                if mapping is None:
                    continue
                if extent.kind == KIND_POOL_TABLE:
                    self._tables[extent.id] = mapping
                    continue

                with self._changed:
                    if self._fd_conn is None:
                        return
                    if extent.kind in (KIND_PRESENCE, KIND_FENCES):
                        self._tables_in_use[extent.kind] = mapping
                    if extent.kind == KIND_PRESENCE:
                        self.presence = PresenceTable(mapping.bytes)
                        continue
                    if extent.kind == KIND_FENCES:
                        self._fences = mapping.bytes.view("<u8")
                        self._changed.notify_all()
                        continue
                    if extent.id in self._by_id or len(self._by_id) >= MAX_MAPPINGS:
                        raise InvalidError(f"extent {extent.id} is a duplicate or exceeds the limit of {MAX_MAPPINGS}")
                    self._by_id[extent.id] = mapping
                    self._changed.notify_all()
        finally:
            for extent in extents:
                os.close(extent.fd)

    def _add_writable(self, extent: Extent) -> None:
        if (mapping := self._by_id.get(extent.id)) is not None:
            mapping.map_again(extent)
            with self._changed:
                self._changed.notify_all()

    @contextlib.contextmanager
    def writable(self, mapping: Mapping) -> Iterator[None]:
        """Give a RAM extent that is not sealed write permission, until the block ends.

        Raises:
            UnavailableError: The node sent no writable descriptor in time, or has withdrawn the extent.
            OSError: The kernel refused.
        """
        fd_conn = self._fd_conn
        if fd_conn is not None and not mapping.may_write:
            fd_conn.send_want_writable(mapping.id)
        with self._changed:
            self._changed.wait_for(
                lambda: mapping.may_write or self._by_id.get(mapping.id) is not mapping, self._timeout
            )
        if not mapping.may_write:
            raise UnavailableError(f"the node sent no writable descriptor of extent {mapping.id}")

        protect(mapping.address, mapping.size, mmap.PROT_READ | mmap.PROT_WRITE)
        try:
            yield
        finally:
            protect(mapping.address, mapping.size, mmap.PROT_READ)

    def remove(self, extent: int) -> None:
        """Unmap an extent that the node has recalled (asked to have back), and notify the node.

        The node recalls only extents to which no lease refers. A RAM extent that is registered with a
        GPU stays mapped until it has been unregistered.
        """
        with self._changed:
            fd_conn = self._fd_conn
            mapping = self._by_id.pop(extent, None)
            skipped = extent in self._skipped
            self._skipped.discard(extent)
            self._changed.notify_all()
        if fd_conn is None or (mapping is None and not skipped):
            return

        if mapping is None:
            fd_conn.send_unmapped(extent)
        elif (pool := mapping.pool) is None:
            weakref.finalize(mapping, fd_conn.send_unmapped, extent).atexit = False
        else:
            del mapping  # unmaps the generation table
            pool.remove(extent, partial(fd_conn.send_unmapped, extent))

    def retire(self) -> None:
        """Drop all mappings. Those still in use are unmapped when their last user is collected."""
        with self._changed:
            self._fd_conn = self.pool = self.presence = None
            self._by_id = {}
            self._tables = {}
            self._tables_in_use = {}
            self._changed.notify_all()

    def __len__(self) -> int:
        return len(self._by_id)

    def host_mappings(self) -> list[Mapping]:
        """Return the RAM extents and the staging memory."""
        return [mapping for mapping in list(self._by_id.values()) if mapping.pool is None]

    @property
    def mapped_bytes(self) -> int:
        return sum(m.size for m in list(self._by_id.values()))

    @shielded
    def fences(self) -> npt.NDArray[np.uint64]:
        """Return the attachment's fence counters, waiting briefly for them to arrive."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._fences is not None or self._fd_conn is None, self._timeout):
                raise InvalidError("the node sent no fences")
            if self._fences is None:
                raise UnavailableError("the attachment ended")
            return self._fences

    @shielded
    def _wait_for_extent(self, extent: int) -> Mapping:
        deadline = time.monotonic() + self._timeout
        with self._changed:
            while True:
                mapping = self._by_id.get(extent)
                if mapping is not None:
                    return mapping
                if self._fd_conn is None:
                    raise UnavailableError("the attachment ended")
                if extent in self._skipped:
                    self.require_pool()  # raises
                remaining = deadline - time.monotonic()
                if remaining <= 0 or not self._changed.wait(remaining):
                    raise InvalidError(f"timed out waiting for the descriptor of extent {extent}")

    def resolve(self, slots: SlotTable, staging: bool) -> dict[int, Mapping]:
        """Validate slot references and return the mappings that they use, by extent ID.

        Each non-empty slot must be aligned and lie inside a mapping of the right kind, past its
        generation table.
        """
        used, extents, bounds = group_by_extent(slots)
        mappings = {extent: self._by_id.get(extent) or self._wait_for_extent(extent) for extent in extents}
        if not mappings:
            return mappings

        offsets = used["offset"]
        if (offsets & _INVALID_OFFSET_BITS).any():
            raise InvalidError("slot outside its extent, or not aligned")

        # Checking the lowest start and the highest end in each extent covers all of its slots.
        starts = np.minimum.reduceat(offsets, bounds[:-1]).tolist()
        ends = np.maximum.reduceat(offsets + used["bytes"], bounds[:-1]).tolist()
        for (extent, mapping), start, end in zip(mappings.items(), starts, ends, strict=True):
            if mapping.staging != staging:
                raise InvalidError(f"slot in extent {extent}, which is of the wrong kind")
            if start < mapping.first_slot or end > mapping.size:
                raise InvalidError(f"slot outside extent {extent} of {mapping.size} bytes")

        if len({mapping.pool for mapping in mappings.values()}) > 1:
            raise InvalidError("lease mixes RAM and device slots")
        return mappings
