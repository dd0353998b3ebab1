"""Extents of the node mapped into this process, and the slot references that point into them."""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import threading
import time

import numpy as np
import numpy.typing as npt

from kvtier._handoff import (
    EXTENT_SEALS,
    KIND_FENCES,
    KIND_POOL,
    KIND_POOL_TABLE,
    KIND_RAM,
    KIND_STAGING,
    STAGING_SEALS,
    Extent,
    FDConn,
)
from kvtier._pool import Range
from kvtier.errors import InvalidError, StorageError, UnavailableError
from kvtier.words import UNIT_BYTES

# A slot reference, 32 bytes (docs/formats.md). bytes 0: there is no page here.
SLOT = np.dtype([("extent", "<u4"), ("bytes", "<u4"), ("offset", "<u8"), ("generation", "<u8"), ("sum", "<u8")])

SlotTable = npt.NDArray[np.void]
Bytes = npt.NDArray[np.uint8]

MAX_MAPPINGS = 1 << 16  # a node that announces more is not believed
EXTENT_WAIT = 1.0  # seconds that a descriptor may come later than the slot that names it


class Mapping:
    """One extent, mapped until the last reference to this object or to an array of it is gone."""

    pool: Range | None = None  # that it lies in

    def __init__(self, extent: Extent, tether: FDConn | None) -> None:
        """Maps extent, whose descriptor stays the caller's."""
        self.id = extent.id
        self.staging = extent.kind == KIND_STAGING
        shared = extent.kind in (KIND_RAM, KIND_POOL_TABLE)
        self.tether = tether if shared else None
        extent.check(EXTENT_SEALS if shared else STAGING_SEALS)
        protection = mmap.PROT_READ if shared else mmap.PROT_READ | mmap.PROT_WRITE
        try:
            memory = mmap.mmap(extent.fd, extent.bytes, flags=mmap.MAP_SHARED, prot=protection)
        except OSError as e:
            if e.errno != errno.ENOMEM:
                raise StorageError(f"map extent {extent.id} of {extent.bytes} bytes: {e}") from e
            raise UnavailableError(
                f"this process may not map {extent.bytes} more bytes of {'staging' if self.staging else 'pages'}: "
                "raise its limit of address space (ulimit -v), or ask for less (staging_bytes)"
            ) from e
        with contextlib.suppress(OSError):
            memory.madvise(mmap.MADV_DONTDUMP)
        self.bytes: Bytes = np.frombuffer(memory, np.uint8)  # keeps the mapping
        self.size = extent.bytes
        self.address = self.bytes.ctypes.data
        self.first = 0  # offset of the first slot
        if shared:
            units = extent.bytes // UNIT_BYTES
            self.generations = self.bytes[: units * 8].view("<u8")
            self.first = -(-units * 8 // UNIT_BYTES) * UNIT_BYTES


class Placed(Mapping):
    """One extent of a device pool, at its place in the range."""

    def __init__(self, extent: Extent, table: Mapping | None, pool: Range | None) -> None:
        """table has the generations of its slots, one a unit."""
        if pool is None or table is None or table.size * UNIT_BYTES < extent.bytes * 8:
            raise InvalidError(f"extent {extent.id} of a device pool without its table, or nobody asked for it")
        pool.add(extent)
        self.id, self.size, self.pool = extent.id, extent.bytes, pool
        self.staging, self.first = False, 0
        self.generations = table.bytes.view("<u8")


class ExtentSet:
    """The mappings of one attachment. Leases and reservations hold those they use themselves."""

    def __init__(self, tether: FDConn, pool: Range | None) -> None:
        self._tether: FDConn | None = tether
        self.pool = pool  # None: not asked for, or the node has none
        self._tables: dict[int, Mapping] = {}  # that came before their extents
        self._by_id: dict[int, Mapping] = {}
        self._fences: npt.NDArray[np.uint64] | None = None
        self._changed = threading.Condition()

    def add(self, extents: list[Extent]) -> None:
        """Maps received extents and closes their descriptors, whatever happens."""
        try:
            for extent in extents:
                if extent.kind == KIND_POOL:
                    mapping: Mapping = Placed(extent, self._tables.pop(extent.id, None), self.pool)
                else:
                    mapping = Mapping(extent, self._tether)
                if extent.kind == KIND_POOL_TABLE:
                    self._tables[extent.id] = mapping
                    continue
                with self._changed:
                    if self._tether is None:
                        return
                    if extent.kind == KIND_FENCES:
                        self._fences = mapping.bytes.view("<u8")
                        self._changed.notify_all()
                        continue
                    if extent.id in self._by_id or len(self._by_id) >= MAX_MAPPINGS:
                        raise InvalidError(f"extent {extent.id} announced twice, or more than {MAX_MAPPINGS}")
                    self._by_id[extent.id] = mapping
                    self._changed.notify_all()
        finally:
            for extent in extents:
                os.close(extent.fd)

    def retire(self) -> None:
        """Forgets the mappings; those in use go with their last user."""
        with self._changed:
            self._tether = self.pool = None
            self._by_id, self._tables = {}, {}
            self._changed.notify_all()

    def __len__(self) -> int:
        return len(self._by_id)

    @property
    def mapped_bytes(self) -> int:
        return sum(m.size for m in list(self._by_id.values()))

    def fences(self) -> npt.NDArray[np.uint64]:
        """The fences of the attachment, which may still be on their way."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._fences is not None or self._tether is None, EXTENT_WAIT):
                raise InvalidError("the node sent no fences")
            if self._fences is None:
                raise UnavailableError("the attachment ended")
            return self._fences

    def _await(self, extent: int) -> Mapping:
        deadline = time.monotonic() + EXTENT_WAIT
        with self._changed:
            while True:
                found = self._by_id.get(extent)
                if found is not None:
                    return found
                if self._tether is None:
                    raise UnavailableError("the attachment ended")
                left = deadline - time.monotonic()
                if left <= 0 or not self._changed.wait(left):
                    raise InvalidError(f"slot in extent {extent}, whose descriptor did not come")

    def resolve(self, slots: SlotTable, staging: bool) -> dict[int, Mapping]:
        """The mappings that a table of slot references uses, by extent.

        The table is not trusted: each slot with a page must lie inside a mapping of the right kind, aligned,
        behind the generation table.
        """
        used = slots[slots["bytes"] != 0]
        if used.size and (used["extent"] == used["extent"][0]).all():
            extents = [int(used["extent"][0])]
        else:
            extents = np.unique(used["extent"]).tolist()
        out: dict[int, Mapping] = {}
        for extent in extents:
            mapping = self._by_id.get(extent) or self._await(extent)
            if mapping.staging != staging:
                raise InvalidError(f"slot in extent {extent}, which is of the wrong kind")
            mine = used if len(extents) == 1 else used[used["extent"] == extent]
            offset, length, size = mine["offset"], mine["bytes"], np.uint64(mapping.size)
            if (
                (offset % np.uint64(UNIT_BYTES)).any()
                or (offset < np.uint64(mapping.first)).any()
                or (offset > size).any()
                or (length > size - offset).any()
            ):
                raise InvalidError(f"slot outside extent {extent} of {mapping.size} bytes, or not aligned")
            out[extent] = mapping
        if len({mapping.pool for mapping in out.values()}) > 1:
            raise InvalidError("one lease of slots in RAM and on a device")
        return out
