"""Maps the node's device pool into one contiguous address range (see docs/guides/device-pool.md).

The device pool is the memory of the node's HBM tier. It arrives as equally sized extents, each of
which has a fixed position in the range, so that kernels can address any page from one base.
"""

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

from kvtier._memory.cuda import CudaError, Device
from kvtier._memory.fdsocket import EXTENT_SEALS, Extent, FDConn
from kvtier.errors import IncompatibleError, InvalidError, UnavailableError, VersionError
from kvtier.types import UNIT_BYTES
from kvtier.v1 import pages_pb2 as pb
from kvtier.v1 import types_pb2

log = logging.getLogger("kvtier")

_MAX_POOL_EXTENTS = 1024  # an extent's index in the pool is its ID modulo this
_MAX_BYTES = 1 << 43  # a block table entry is a 31-bit count of 4 KiB units
HOST = "host"  # a device emulated in host memory
_LEGACY_IPC_MAGIC = b"KVTIPC1\0"  # prefix of a legacy CUDA IPC handle

_MAP_FIXED = 0x10
_libc = ctypes.CDLL(None, use_errno=True)
_mmap = _libc.mmap  # the mmap module cannot map at a fixed address
_mmap.restype = ctypes.c_void_p
_mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)


def map_at(address: int, extent: Extent, protection: int) -> None:
    """Map an extent over address space that the caller has reserved. Raises OSError."""
    if _mmap(address, extent.bytes, protection, mmap.MAP_SHARED | _MAP_FIXED, extent.fd, 0) != address:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))


def protect(address: int, size: int, protection: int) -> None:
    """Change the protection of a mapping. Raises OSError."""
    if _libc.mprotect(ctypes.c_void_p(address), ctypes.c_size_t(size), protection):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))


def replace_mapping(address: int, size: int, writable: bool) -> None:
    """Replace a mapping with private memory, which is inaccessible unless writable."""
    protection = mmap.PROT_READ | mmap.PROT_WRITE if writable else 0
    _mmap(address, size, protection, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED, -1, 0)


@dataclass(frozen=True)
class Pool:
    """The node's device pool, which holds pages fetched with `target_tier=Tier.HBM`.

    A page starts at `address + 4096 * lease.block_table()[row]`. The address is valid for one
    attachment: call `Client.pool` again after a lease ends with UnavailableError.
    """

    device: str  # kind: "host" or "cuda"
    name: str  # human-readable device name
    uuid: bytes  # identifies the device across processes
    ordinal: int  # device index in this process, as in torch.device("cuda", ordinal)
    extent_bytes: int
    max_extents: int  # extent count at full size
    address: int  # device address of the start of the range

    @property
    def size(self) -> int:
        """The size of the address range in bytes. Only leased pages may be read."""
        return _range_bytes(self.max_extents, self.extent_bytes)


def _range_bytes(max_extents: int, extent_bytes: int) -> int:
    return (1 + max_extents) * extent_bytes  # PoolMapping explains the extra extent


class PoolMapping(ABC):
    """The address range of a pool, freed when the last array over it is collected.

    The range starts with one extra extent. Array libraries query the CUDA driver about an array's
    first address, so it must be mapped no matter which extents the tenant owns.
    """

    pool: Pool

    def __init__(self, arena: pb.Arena, ordinal: int, address: int) -> None:
        self.pool = Pool(
            arena.device,
            arena.device_name,
            arena.device_uuid,
            ordinal,
            arena.extent_bytes,
            arena.max_extents,
            address,
        )
        self.address = address
        self.size = self.pool.size

    def offsets(self, slots: npt.NDArray[np.void]) -> npt.NDArray[np.int64]:
        """Return the byte offset of each slot within the range."""
        indexes = slots["extent"].astype(np.int64) % _MAX_POOL_EXTENTS
        return (1 + indexes) * self.pool.extent_bytes + slots["offset"].astype(np.int64)

    def add(self, extent: Extent) -> None:
        """Map an extent at its position. The caller keeps ownership of its descriptor."""
        index = extent.id % _MAX_POOL_EXTENTS
        if index >= self.pool.max_extents or extent.bytes != self.pool.extent_bytes:
            raise InvalidError(
                f"extent {extent.id} of {extent.bytes} bytes does not fit a pool of {self.pool.max_extents} "
                f"extents of {self.pool.extent_bytes} bytes"
            )
        self._map(extent, self.address + (1 + index) * self.pool.extent_bytes)

    def remove(self, extent: int, on_unmapped: Callable[[], None]) -> None:
        """Unmap an extent and call on_unmapped, possibly later. Its position can then be reused."""
        self._unmap(self.address + (1 + extent % _MAX_POOL_EXTENTS) * self.pool.extent_bytes, on_unmapped)

    @abstractmethod
    def _map(self, extent: Extent, address: int) -> None: ...

    @abstractmethod
    def _unmap(self, address: int, on_unmapped: Callable[[], None]) -> None: ...

    @abstractmethod
    def synchronize(self) -> None:
        """Wait for all work that this process has queued on the device."""

    @abstractmethod
    def after_sync(self, callback: Callable[[], None]) -> None:
        """Run callback once queued work has finished. Takes no lock, so finalizers may call it."""

    @abstractmethod
    def read(self, offset: int, size: int) -> bytes:
        """Copy bytes out of the pool."""


class HostPoolMapping(PoolMapping):
    """A pool on a device that is emulated in host memory."""

    def __init__(self, arena: pb.Arena, fd_conn: FDConn) -> None:
        self._fd_conn = fd_conn
        size = _range_bytes(arena.max_extents, arena.extent_bytes)
        try:  # gaps read as zeros, so printing an array over the whole range does not fault
            self._memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, prot=mmap.PROT_READ)
        except OSError as e:
            raise UnavailableError(
                f"cannot reserve {size} bytes of address space for the device pool ({e}): raise the limit (ulimit -v)"
            ) from e
        super().__init__(arena, 0, np.frombuffer(self._memory, np.uint8).ctypes.data)

    def _map(self, extent: Extent, address: int) -> None:
        extent.check(EXTENT_SEALS)
        try:
            map_at(address, extent, mmap.PROT_READ)
        except OSError as e:
            raise UnavailableError(f"map extent {extent.id}: {e.strerror}") from e
        with contextlib.suppress(OSError):
            self._memory.madvise(mmap.MADV_DONTDUMP, address - self.address, extent.bytes)

    def _unmap(self, address: int, on_unmapped: Callable[[], None]) -> None:
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED
        if _mmap(address, self.pool.extent_bytes, mmap.PROT_READ, flags, -1, 0) == address:
            on_unmapped()

    def synchronize(self) -> None:
        pass

    def after_sync(self, callback: Callable[[], None]) -> None:
        callback()

    def read(self, offset: int, size: int) -> bytes:
        return self._memory[offset : offset + size]


class _CaptureGuard:
    """Makes CUDA graph captures and device synchronization mutually exclusive.

    The driver invalidates a capture if any thread synchronizes the device.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._capturing_threads: list[int] = []  # threads that are capturing
        self._active_syncs = 0  # synchronizations in progress

    @contextlib.contextmanager
    def capturing(self) -> Iterator[None]:
        """Mark this thread as capturing, after running synchronizations have finished."""
        thread = threading.get_ident()
        with self._changed:
            self._capturing_threads.append(thread)  # blocks new synchronizations

        try:
            with self._changed:
                self._changed.wait_for(lambda: not self._active_syncs)
            yield
        finally:
            with self._changed:
                self._capturing_threads.remove(thread)
                self._changed.notify_all()

    @contextlib.contextmanager
    def not_capturing(self) -> Iterator[None]:
        """Wait until no thread is capturing. Raises InvalidError if the calling thread is."""
        with self._changed:
            if threading.get_ident() in self._capturing_threads:
                raise InvalidError(
                    "cannot check or release a GPU lease while capturing a CUDA graph: do it after the "
                    "Client.capturing() block"
                )
            self._changed.wait_for(lambda: not self._capturing_threads)
            self._active_syncs += 1

        try:
            yield
        finally:
            with self._changed:
                self._active_syncs -= 1
                self._changed.notify_all()


CAPTURES = _CaptureGuard()
_CAPTURE_INVALIDATED = (
    "checking or releasing a lease synchronized the device and invalidated a CUDA graph "
    "capture (%s): capture inside `with client.capturing():`"
)
_SYNC_RETRY_DELAYS = (0, 0.1, 1, 10, 60)  # seconds; back off because each try can invalidate a capture
_SYNC_RETRY_INTERVAL = 60.0  # seconds between rounds of retries


class _CudaExtents:
    """The extents that are mapped in a GPU pool's range. Methods raise CudaError.

    One of them is also mapped at the start of the range; see PoolMapping. The descriptors are kept
    so that another can take its place when it is recalled.
    """

    def __init__(self, device: Device, pool: Pool) -> None:
        self._device = device
        self._pool = pool
        self._lock = threading.Lock()
        self._fds: dict[int, int] = {}  # by address
        self._aliased: int | None = None  # address of the extent that is mapped twice

    def map(self, fd: int, address: int) -> None:
        """Map an extent. The caller keeps ownership of fd."""
        with self._lock:
            self._device.map(fd, address, self._pool.extent_bytes)
            try:
                self._fds[address] = os.dup(fd)
                self._ensure_alias()
            except (CudaError, OSError):
                if address in self._fds:
                    os.close(self._fds.pop(address))
                self._device.unmap(address, self._pool.extent_bytes)
                raise

    def unmap(self, address: int) -> None:
        with self._lock:
            self._unmap(address)
            self._ensure_alias()

    def unmap_all(self) -> None:
        with self._lock:
            for address in list(self._fds):
                self._unmap(address)

    def _unmap(self, address: int) -> None:
        os.close(self._fds.pop(address))
        self._device.unmap(address, self._pool.extent_bytes)
        if address == self._aliased:
            self._aliased = None
            self._device.unmap(self._pool.address, self._pool.extent_bytes)

    def _ensure_alias(self) -> None:
        if self._aliased is None and self._fds:
            address, fd = next(iter(self._fds.items()))
            self._device.map(fd, self._pool.address, self._pool.extent_bytes)
            self._aliased = address


class CudaPoolMapping(PoolMapping):
    """A pool in GPU memory.

    Kernels may still be running when Python drops the last tensor. A background thread therefore
    synchronizes the device before it releases leases, unmaps memory or closes the fd socket.
    """

    def __init__(self, arena: pb.Arena, fd_conn: FDConn, near: int) -> None:
        size = _range_bytes(arena.max_extents, arena.extent_bytes)
        try:
            self._device = Device(arena.device_uuid)
            try:
                address = self._device.reserve(size, near)
            except CudaError:
                self._device.close()
                raise
        except CudaError as e:
            raise IncompatibleError(
                f"the node's pool is on {arena.device_name}, which this process cannot use: {e}: expose "
                "the NVIDIA driver and the device (in a container, use the NVIDIA Container Toolkit)"
            ) from e

        super().__init__(arena, self._device.ordinal, address)
        self._extents = _CudaExtents(self._device, self.pool)
        self._callbacks: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        args = (self._device, self._callbacks, self._extents, self.pool, fd_conn)
        threading.Thread(target=_release_loop, args=args, name="kvtier-device", daemon=True).start()

    def _map(self, extent: Extent, address: int) -> None:
        with contextlib.suppress(OSError):
            if os.pread(extent.fd, len(_LEGACY_IPC_MAGIC), 0) == _LEGACY_IPC_MAGIC:
                raise IncompatibleError(
                    f"the driver of {self.pool.name} only exports legacy IPC handles, which this client does "
                    "not support"
                )

        try:
            self._extents.map(extent.fd, address)
        except CudaError as e:
            raise UnavailableError(f"map extent {extent.id} of the device pool: {e}") from e

    def _unmap(self, address: int, on_unmapped: Callable[[], None]) -> None:
        extents = self._extents  # the callback must not keep self alive

        def unmap() -> None:
            with contextlib.suppress(CudaError):  # the extent then stays charged to the tenant
                with CAPTURES.not_capturing():
                    extents.unmap(address)
                on_unmapped()

        self.after_sync(unmap)

    def synchronize(self) -> None:
        with CAPTURES.not_capturing():
            try:
                self._device.synchronize()
            except CudaError as e:
                raise InvalidError(_CAPTURE_INVALIDATED % e) from e

    def after_sync(self, callback: Callable[[], None]) -> None:
        self._callbacks.put(callback)

    def read(self, offset: int, size: int) -> bytes:
        return self._device.read(self.address + offset, size)

    def __del__(self) -> None:
        with contextlib.suppress(AttributeError):  # __init__ failed
            self._callbacks.put(None)


def _release_loop(
    device: Device,
    callbacks: queue.SimpleQueue[Callable[[], None] | None],
    extents: _CudaExtents,
    pool: Pool,
    fd_conn: FDConn,  # kept open until everything is unmapped
) -> None:
    """Run queued callbacks after synchronizing. A None entry unmaps the pool and ends the loop."""
    batch: list[Callable[[], None] | None] = []
    while True:
        with contextlib.suppress(queue.Empty):
            batch.append(callbacks.get(timeout=_SYNC_RETRY_INTERVAL if batch else None))
        while not callbacks.empty():
            batch.append(callbacks.get())

        if not _try_synchronize(device):
            continue  # a capture is still running; keep the pages leased and retry
        while batch:
            callback = batch.pop(0)
            if callback is not None:
                callback()
                continue
            # Errors mean that the device has failed and there is nothing left to free.
            with contextlib.suppress(CudaError), CAPTURES.not_capturing():
                extents.unmap_all()
                device.free(pool.address, pool.size)
                device.close()
            return


def _try_synchronize(device: Device) -> bool:
    """Synchronize the device, with retries. Returns False if a graph capture failed every attempt."""
    for delay in _SYNC_RETRY_DELAYS:
        time.sleep(delay)
        try:
            with CAPTURES.not_capturing():
                device.synchronize()
            return True
        except CudaError as e:
            log.warning(_CAPTURE_INVALIDATED, e)
    return False


def map_pool(arenas: Any, fd_conn: FDConn, near: int) -> PoolMapping | None:
    """Reserve address space for the node's device pool, near a GPU address. Returns None without an HBM tier."""
    for arena in arenas:
        if arena.tier != types_pb2.TIER_HBM:
            continue
        fd_conn.device = True  # the node expects a done frame even if the pool cannot be mapped
        size_supported = (
            0 < arena.max_extents <= _MAX_POOL_EXTENTS
            and 0 < _range_bytes(arena.max_extents, arena.extent_bytes) <= _MAX_BYTES
        )
        if not size_supported or arena.extent_bytes % UNIT_BYTES:
            raise VersionError(f"unsupported device pool: {arena.max_extents} extents of {arena.extent_bytes} bytes")
        return HostPoolMapping(arena, fd_conn) if arena.device == HOST else CudaPoolMapping(arena, fd_conn, near)
    return None
