"""The pool of a node's device, mapped into one range of addresses (docs/engines-pool.md)."""

from __future__ import annotations

import contextlib
import ctypes
import logging
import mmap
import os
import queue
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from kvtier._cuda import CudaError, Device
from kvtier._handoff import EXTENT_SEALS, Extent, FDConn
from kvtier.errors import IncompatibleError, InvalidError, UnavailableError, VersionError
from kvtier.v1 import pages_pb2 as pb
from kvtier.v1 import types_pb2
from kvtier.words import UNIT_BYTES

log = logging.getLogger("kvtier")

_PLACES = 1024  # what the number of an extent is taken modulo: its place
_MAX_BYTES = 1 << 43  # of addresses: an entry of a block table has 31 bits
HOST = "host"  # the device that is memory of this machine
_HANDLE_FILE = b"KVTIPC1\0"  # begins what a driver without descriptors of memory hands over

_MAP_FIXED = 0x10
_mmap = ctypes.CDLL(None, use_errno=True).mmap  # Python's own chooses the address
_mmap.restype = ctypes.c_void_p
_mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)


@dataclass(frozen=True)
class Pool:
    """The device pool of a node, in which the pages of leases with `wanted=Tier.HBM` lie.

    A page is at address + 4096 * `Lease.block_table()[row]`. The range belongs to one attachment: ask for the pool
    again after a lease ended with UnavailableError.
    """

    device: str  # kind: "host" or "cuda"
    name: str  # of the device, for people
    uuid: bytes  # of the device, which has other ordinals in other processes
    ordinal: int  # of the device in this process: torch.device("cuda", ordinal)
    extent_bytes: int
    places: int  # extents that the pool has when it has grown
    address: int  # of the range, as the device sees it

    @property
    def size(self) -> int:
        """Bytes of the range, of which only what leases name is to be read."""
        return _size(self)


def _size(pool: Pool | pb.Arena) -> int:
    return (1 + pool.places) * pool.extent_bytes  # see Range


class Range(ABC):
    """The addresses of a pool, which go back when nothing made from them is left.

    The places of extents lie behind one more, so that on a GPU memory begins at the first address whichever extents
    the tenant has: whoever makes an array of the range asks the driver what lies there.
    """

    pool: Pool

    def __init__(self, arena: pb.Arena, ordinal: int, address: int) -> None:
        self.pool = Pool(
            arena.device,
            arena.device_name,
            arena.device_uuid,
            ordinal,
            arena.extent_bytes,
            arena.places,
            address,
        )
        self.address, self.size = address, self.pool.size

    def offsets(self, slots: npt.NDArray[np.void]) -> npt.NDArray[np.int64]:
        """Where the slots of a table begin in the range."""
        places = slots["extent"].astype(np.int64) % _PLACES
        return (1 + places) * self.pool.extent_bytes + slots["offset"].astype(np.int64)

    def add(self, extent: Extent) -> None:
        """Maps an extent at its place. Its descriptor stays the caller's."""
        place = extent.id % _PLACES
        if place >= self.pool.places or extent.bytes != self.pool.extent_bytes:
            raise InvalidError(
                f"extent {extent.id} of {extent.bytes} bytes in a pool of {self.pool.places} places of "
                f"{self.pool.extent_bytes}"
            )
        self._map(extent, self.address + (1 + place) * self.pool.extent_bytes)

    @abstractmethod
    def _map(self, extent: Extent, address: int) -> None: ...

    @abstractmethod
    def settle(self) -> None:
        """Waits until the device has done what this process gave it before."""

    @abstractmethod
    def after(self, then: Callable[[], None]) -> None:
        """Has then called once that is so, without waiting for it. Finalizers call it: it takes no lock."""

    @abstractmethod
    def read(self, offset: int, size: int) -> bytes:
        """A copy of what lies there."""


class HostRange(Range):
    """Memory of this machine that behaves like a device."""

    def __init__(self, arena: pb.Arena, tether: FDConn) -> None:
        self._tether = tether
        size = _size(arena)
        try:  # readable where no extent is: who prints an array of the whole range finds zeros there, and no fault
            self._memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, prot=mmap.PROT_READ)
        except OSError as e:
            raise UnavailableError(
                f"this process has no {size} bytes of addresses for the pool of the device ({e}): raise its limit "
                "(ulimit -v), or attach without device_pool"
            ) from e
        super().__init__(arena, 0, np.frombuffer(self._memory, np.uint8).ctypes.data)

    def _map(self, extent: Extent, address: int) -> None:
        extent.check(EXTENT_SEALS)
        flags = mmap.MAP_SHARED | _MAP_FIXED
        if _mmap(address, extent.bytes, mmap.PROT_READ, flags, extent.fd, 0) != address:
            raise UnavailableError(f"map extent {extent.id}: {os.strerror(ctypes.get_errno())}")
        with contextlib.suppress(OSError):
            self._memory.madvise(mmap.MADV_DONTDUMP, address - self.address, extent.bytes)

    def settle(self) -> None:
        pass

    def after(self, then: Callable[[], None]) -> None:
        then()

    def read(self, offset: int, size: int) -> bytes:
        return self._memory[offset : offset + size]


class _Captures:
    """Keeps the captures of CUDA graphs in this process and its waits for devices apart: the driver ends a capture
    when any thread waits."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._threads: list[int] = []  # that capture
        self._waits = 0

    @contextlib.contextmanager
    def one(self) -> Iterator[None]:
        """Is a capture, on this thread."""
        thread = threading.get_ident()
        with self._changed:
            self._threads.append(thread)  # no wait begins from now on
        try:
            with self._changed:
                self._changed.wait_for(lambda: not self._waits)
            yield
        finally:
            with self._changed:
                self._threads.remove(thread)
                self._changed.notify_all()

    @contextlib.contextmanager
    def none(self) -> Iterator[None]:
        """Begins when no thread captures. InvalidError: this one does."""
        with self._changed:
            if threading.get_ident() in self._threads:
                raise InvalidError(
                    "a lease on a GPU is neither checked nor released by the thread that captures a CUDA graph: do it "
                    "after the block of Client.capturing()"
                )
            self._changed.wait_for(lambda: not self._threads)
            self._waits += 1
        try:
            yield
        finally:
            with self._changed:
                self._waits -= 1
                self._changed.notify_all()


CAPTURES = _Captures()
_BROKEN = (
    "the capture of a CUDA graph was broken, as the end or check of a lease waits for the device (%s): capture inside "
    "`with client.capturing():`"
)
_PAUSES = (0, 0.1, 1, 10, 60)  # seconds before each try to wait for a device: one may break another capture
_AGAIN = 60.0  # seconds after which all of them are tried again


class CudaRange(Range):
    """Memory of a GPU, imported by its driver.

    Kernels read on when Python has dropped the last tensor. So leases end, and memory and tether go back, on a thread
    that first waits for the device.
    """

    def __init__(self, arena: pb.Arena, tether: FDConn) -> None:
        size = _size(arena)
        try:
            self._device = Device(arena.device_uuid)
            try:
                address = self._device.reserve(size)
            except CudaError:
                self._device.close()
                raise
        except CudaError as e:
            raise IncompatibleError(
                f"the node's pool lies on {arena.device_name}, which this process cannot use: {e}: give it the NVIDIA "
                "driver and that device (in a container: NVIDIA's toolkit does), or attach without device_pool"
            ) from e
        super().__init__(arena, self._device.ordinal, address)
        self._mapped: list[int] = []
        self._ended: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        work = (self._device, self._ended, self._mapped, self.pool, tether)
        threading.Thread(target=_settle, args=work, name="kvtier-device", daemon=True).start()

    def _map(self, extent: Extent, address: int) -> None:
        with contextlib.suppress(OSError):
            if os.pread(extent.fd, len(_HANDLE_FILE), 0) == _HANDLE_FILE:
                raise IncompatibleError(
                    f"the driver of {self.pool.name} hands its memory over by older handles, which this client does "
                    "not open: attach without device_pool, or use the Go client"
                )
        for at in (address,) if self._mapped else (self.address, address):
            try:
                self._device.map(extent.fd, at, extent.bytes)
            except CudaError as e:
                raise UnavailableError(f"map extent {extent.id} of the device pool: {e}") from e
            self._mapped.append(at)

    def settle(self) -> None:
        with CAPTURES.none():
            try:
                self._device.settle()
            except CudaError as e:
                raise InvalidError(_BROKEN % e) from e

    def after(self, then: Callable[[], None]) -> None:
        self._ended.put(then)

    def read(self, offset: int, size: int) -> bytes:
        return self._device.read(self.address + offset, size)

    def __del__(self) -> None:
        with contextlib.suppress(AttributeError):  # it was not made
            self._ended.put(None)


def _settle(
    device: Device,
    ended: queue.SimpleQueue[Callable[[], None] | None],
    mapped: list[int],
    pool: Pool,
    tether: FDConn,  # held until nothing of it is mapped
) -> None:
    """The thread of a CudaRange, which ends with it."""
    batch: list[Callable[[], None] | None] = []
    while True:
        with contextlib.suppress(queue.Empty):
            batch.append(ended.get(timeout=_AGAIN if batch else None))
        while not ended.empty():
            batch.append(ended.get())
        if not _settled(device):
            continue  # a capture does not end: the node keeps the pages meanwhile
        while batch:
            then = batch.pop(0)
            if then is not None:
                then()
                continue
            # Of a device that failed nothing is left to give back.
            with contextlib.suppress(CudaError), CAPTURES.none():
                for address in mapped:
                    device.unmap(address, pool.extent_bytes)
                device.free(pool.address, pool.size)
                device.close()
            return


def _settled(device: Device) -> bool:
    for pause in _PAUSES:
        time.sleep(pause)
        try:
            with CAPTURES.none():
                device.settle()
            return True
        except CudaError as e:
            log.warning(_BROKEN, e)
    return False


def open_range(arenas: Any, tether: FDConn) -> Range | None:
    """Room for the pool that a node announced. None: it has no HBM tier."""
    for arena in arenas:
        if arena.tier != types_pb2.TIER_HBM:
            continue
        fits = 0 < arena.places <= _PLACES and 0 < _size(arena) <= _MAX_BYTES
        if not fits or arena.extent_bytes % UNIT_BYTES:
            raise VersionError(f"a device pool of {arena.places} extents of {arena.extent_bytes} bytes")
        tether.device = True
        return HostRange(arena, tether) if arena.device == HOST else CudaRange(arena, tether)
    return None
