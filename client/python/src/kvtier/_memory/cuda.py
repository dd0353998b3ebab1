"""Maps, registers and copies memory with the CUDA driver API, through ctypes.

Unlike a call of the CUDA runtime, a failed driver call leaves no error for the next kernel launch.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterator
from functools import cached_property, partial
from typing import Any

_LIBRARY = "libcuda.so.1"
_POSIX_FD = 1  # CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR
_DEVICE = 1  # CU_MEM_LOCATION_TYPE_DEVICE
_READ = 1  # CU_MEM_ACCESS_FLAGS_PROT_READ
_CAPTURE_ERRORS = range(900, 908)  # the CUDA_ERROR_STREAM_CAPTURE_* codes
_RELAXED = 2  # CU_STREAM_CAPTURE_MODE_RELAXED
_READ_ONLY = 8  # CU_MEMHOSTREGISTER_READ_ONLY
_STREAM_ORDER = 1  # CU_MEMCPY_SRC_ACCESS_ORDER_STREAM
_COMPUTE_MAJOR = 75  # CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR
_HOST_POINTERS = 91  # CU_DEVICE_ATTRIBUTE_CAN_USE_HOST_POINTER_FOR_REGISTERED_MEM
HOST_PAGE_TABLES = 100  # CU_DEVICE_ATTRIBUTE_PAGEABLE_MEMORY_ACCESS_USES_HOST_PAGE_TABLES
OUT_OF_MEMORY = 2  # CUDA_ERROR_OUT_OF_MEMORY
_TIB = 1 << 40


class CudaError(Exception):
    """A CUDA driver error. code is the CUresult, or 0 if the error did not come from a driver call."""

    def __init__(self, text: str, code: int = 0) -> None:
        super().__init__(text)
        self.code = code


class _AccessDesc(ctypes.Structure):
    """The driver's CUmemAccessDesc."""

    _fields_ = (("location", ctypes.c_int), ("id", ctypes.c_int), ("flags", ctypes.c_int))


class _CopyAttributes(ctypes.Structure):
    """The driver's CUmemcpyAttributes."""

    _fields_ = (("order", ctypes.c_int), ("location_hints", ctypes.c_int * 4), ("flags", ctypes.c_uint))


# The ABI version requested for each driver function.
_VERSIONS = {
    "cuCtxPopCurrent": 4000,
    "cuCtxPushCurrent": 4000,
    "cuCtxSynchronize": 2000,
    "cuDeviceGet": 2000,
    "cuDeviceGetAttribute": 2000,
    "cuDeviceGetCount": 2000,
    "cuDeviceGetUuid": 11040,
    "cuDevicePrimaryCtxRelease": 11000,
    "cuDevicePrimaryCtxRetain": 7000,
    "cuDriverGetVersion": 2020,
    "cuMemAddressFree": 10020,
    "cuMemAddressReserve": 10020,
    "cuMemGetInfo": 3020,
    "cuMemHostRegister": 6050,
    "cuMemHostUnregister": 4000,
    "cuMemImportFromShareableHandle": 10020,
    "cuMemMap": 10020,
    "cuMemRelease": 10020,
    "cuMemSetAccess": 10020,
    "cuMemUnmap": 10020,
    "cuMemcpyAsync": 4000,
    "cuMemcpyBatchAsync": 12080,
    "cuMemcpyDtoH": 3020,
    "cuThreadExchangeStreamCaptureMode": 10010,
}


class _Driver:
    """The driver library, with the functions in _VERSIONS resolved by name."""

    def __init__(self, library: str) -> None:
        try:
            self._library = ctypes.CDLL(library or _LIBRARY)
            get_proc_address = self._library.cuGetProcAddress_v2
        except OSError as e:
            raise CudaError(f"cannot load the CUDA driver: {e}") from e
        except AttributeError as e:
            raise CudaError("the CUDA driver is older than version 525 (CUDA 12)") from e

        _check_result("cuInit", self._library.cuInit(0))
        self._calls = {}
        for name, version in _VERSIONS.items():
            pointer = ctypes.c_void_p()
            status = ctypes.c_int()
            # A missing function yields success and a null pointer.
            code = get_proc_address(
                name.encode(), ctypes.byref(pointer), version, ctypes.c_uint64(0), ctypes.byref(status)
            )
            if not code and pointer.value:
                self._calls[name] = ctypes.CFUNCTYPE(ctypes.c_int)(pointer.value)

    def __contains__(self, name: str) -> bool:
        return name in self._calls

    def __call__(self, name: str, *args: Any) -> None:
        """Call a driver function. Arguments other than 32-bit integers must be ctypes values."""
        if name not in self._calls:
            raise CudaError(f"the CUDA driver has no {name} of version {_VERSIONS[name]}")
        _check_result(name, self._calls[name](*args))


def _check_result(name: str, code: int) -> None:
    if code:
        raise CudaError(f"{name}: CUDA error {code}", code)


def relax_capture_mode() -> None:
    """Keep this thread's CUDA calls, including PyTorch's, from invalidating another thread's graph capture.

    Raises:
        CudaError: NVIDIA's driver is missing or has refused.
    """
    _Driver("")("cuThreadExchangeStreamCaptureMode", ctypes.byref(ctypes.c_int(_RELAXED)))


class Device:
    """A CUDA device in its primary context, which PyTorch also uses. Thread-safe."""

    def __init__(self, uuid: bytes = b"", ordinal: int = 0, library: str = "") -> None:
        """Open the device with the given UUID, or by ordinal if uuid is empty."""
        self._driver = _Driver(library)
        self.ordinal = self._find_ordinal(uuid) if uuid else ordinal
        self._handle = ctypes.c_int()
        self._context = ctypes.c_void_p()
        self._driver("cuDeviceGet", ctypes.byref(self._handle), self.ordinal)
        with self._relaxed_capture_mode():
            self._driver("cuDevicePrimaryCtxRetain", ctypes.byref(self._context), self._handle)

    def _find_ordinal(self, uuid: bytes) -> int:
        count = ctypes.c_int()
        handle = ctypes.c_int()
        device_uuid = ctypes.create_string_buffer(16)
        self._driver("cuDeviceGetCount", ctypes.byref(count))
        for ordinal in range(count.value):
            self._driver("cuDeviceGet", ctypes.byref(handle), ordinal)
            self._driver("cuDeviceGetUuid", device_uuid, handle)
            if device_uuid.raw == uuid:
                return ordinal
        raise CudaError(f"device {uuid.hex()} is not among the {count.value} visible devices")

    @contextlib.contextmanager
    def _use_context(self) -> Iterator[_Driver]:
        """Make the device's context current on this thread, then restore the engine's context."""
        self._driver("cuCtxPushCurrent", self._context)
        try:
            with self._relaxed_capture_mode():
                yield self._driver
        finally:
            self._driver("cuCtxPopCurrent", ctypes.byref(ctypes.c_void_p()))

    @contextlib.contextmanager
    def _relaxed_capture_mode(self) -> Iterator[None]:
        """Use relaxed capture mode, so that memory calls do not invalidate any thread's graph capture."""
        mode = ctypes.c_int(_RELAXED)
        swap = partial(self._driver, "cuThreadExchangeStreamCaptureMode", ctypes.byref(mode))
        with contextlib.ExitStack() as cleanup:
            with contextlib.suppress(CudaError):  # the driver may refuse a thread that has no context yet
                swap()
                cleanup.callback(swap)
            yield

    def reserve(self, size: int, near: int = 0) -> int:
        """Reserve size bytes of device address space, within 4 TiB of near if possible. Returns the start."""
        # The driver ignores a hint whose range is taken, so try several.
        hints = [(near // _TIB + step) * _TIB for step in (-1, 2, -2, 3)] if near else []
        for hint in hints:
            if hint > 0:
                with contextlib.suppress(CudaError):  # the hint may lie outside the address space
                    address = self._reserve_at(hint, size)
                    if abs(address - near) <= 4 * _TIB:
                        return address
                    self.free(address, size)
        return self._reserve_at(0, size)

    def _reserve_at(self, hint: int, size: int) -> int:
        address = ctypes.c_uint64()
        zero = ctypes.c_uint64(0)
        with self._use_context() as driver:
            driver(
                "cuMemAddressReserve", ctypes.byref(address), ctypes.c_size_t(size), zero, ctypes.c_uint64(hint), zero
            )
        return address.value

    def map(self, fd: int, address: int, size: int) -> None:
        """Map the memory behind fd read-only into reserved address space."""
        handle = ctypes.c_uint64()
        pointer = ctypes.c_uint64(address)
        length = ctypes.c_size_t(size)
        access = _AccessDesc(_DEVICE, self._handle.value, _READ)
        with self._use_context() as driver:
            driver("cuMemImportFromShareableHandle", ctypes.byref(handle), ctypes.c_void_p(fd), _POSIX_FD)
            try:
                driver("cuMemMap", pointer, length, ctypes.c_size_t(0), handle, ctypes.c_uint64(0))
            finally:
                driver("cuMemRelease", handle)  # the mapping keeps the allocation alive
            try:
                driver("cuMemSetAccess", pointer, length, ctypes.byref(access), ctypes.c_size_t(1))
            except CudaError:
                driver("cuMemUnmap", pointer, length)
                raise

    def unmap(self, address: int, size: int) -> None:
        with self._use_context() as driver:
            driver("cuMemUnmap", ctypes.c_uint64(address), ctypes.c_size_t(size))

    def free(self, address: int, size: int) -> None:
        """Free reserved address space that has no mappings left."""
        with self._use_context() as driver:
            driver("cuMemAddressFree", ctypes.c_uint64(address), ctypes.c_size_t(size))

    def read(self, address: int, size: int) -> bytes:
        """Copy device memory to the host."""
        buffer = ctypes.create_string_buffer(size)
        with self._use_context() as driver:
            driver("cuMemcpyDtoH", buffer, ctypes.c_uint64(address), ctypes.c_size_t(size))
        return buffer.raw

    def free_bytes(self) -> int:
        """Return how much of the device's memory is free."""
        free = ctypes.c_size_t()
        with self._use_context() as driver:
            driver("cuMemGetInfo", ctypes.byref(free), ctypes.byref(ctypes.c_size_t()))
        return free.value

    def register(self, address: int, size: int, read_only: bool) -> None:
        """Page-lock host memory, so that the device can copy from it, and to it unless it is read-only."""
        with self._use_context() as driver:
            driver("cuMemHostRegister", ctypes.c_void_p(address), ctypes.c_size_t(size), _READ_ONLY if read_only else 0)

    def unregister(self, address: int) -> None:
        with self._use_context() as driver:
            driver("cuMemHostUnregister", ctypes.c_void_p(address))

    def attribute(self, number: int) -> int:
        """Return a CUdevice_attribute."""
        value = ctypes.c_int()
        self._driver("cuDeviceGetAttribute", ctypes.byref(value), number, self._handle)
        return value.value

    @property
    def driver_version(self) -> int:
        """The newest CUDA version that the driver supports, such as 12080."""
        version = ctypes.c_int()
        self._driver("cuDriverGetVersion", ctypes.byref(version))
        return version.value

    @cached_property
    def copies_batches(self) -> bool:
        """Whether `copy` makes a single call to the driver, which needs CUDA 12.8.

        Version 580 drivers (CUDA 13.0) are reported to hang in that call on Blackwell. It also hands
        host addresses to the device untranslated, which is a fatal fault where they differ, as on WSL2.
        """
        may_hang = self.attribute(_COMPUTE_MAJOR) >= 10 and self.driver_version <= 13000
        return "cuMemcpyBatchAsync" in self._driver and bool(self.attribute(_HOST_POINTERS)) and not may_hang

    def copy(self, targets: Any, sources: Any, sizes: Any, stream: int) -> None:
        """Queue copies on a stream: in one call if the driver can, or else one by one.

        targets, sources and sizes are contiguous numpy arrays of 64-bit integers.
        """
        handle = ctypes.c_void_p(stream)
        with self._use_context() as driver:
            if not self.copies_batches:
                for copy in zip(targets.tolist(), sources.tolist(), sizes.tolist(), strict=True):
                    driver("cuMemcpyAsync", *map(ctypes.c_uint64, copy), handle)
                return

            # One set of attributes applies from the first copy on.
            attributes = ctypes.byref(_CopyAttributes(_STREAM_ORDER)), ctypes.byref(ctypes.c_size_t(0))
            lists = targets.ctypes, sources.ctypes, sizes.ctypes, ctypes.c_size_t(len(sizes))
            failed_index = ctypes.byref(ctypes.c_size_t())
            driver("cuMemcpyBatchAsync", *lists, *attributes, ctypes.c_size_t(1), failed_index, handle)

    def synchronize(self) -> None:
        """Wait for all queued work.

        Device failures are ignored: a failed device has stopped reading pages, which is all that
        callers wait for.

        Raises:
            CudaError: A graph capture was in progress and is now invalid.
        """
        try:
            with self._use_context() as driver:
                driver("cuCtxSynchronize")
        except CudaError as e:
            if e.code in _CAPTURE_ERRORS:
                raise

    def close(self) -> None:
        with self._relaxed_capture_mode():
            self._driver("cuDevicePrimaryCtxRelease", self._handle)


class Memory:
    """Device memory exposed to PyTorch, CuPy and Numba through __cuda_array_interface__.

    Arrays created from it keep this object, and therefore its owner, alive.
    """

    def __init__(self, address: int, size: int, ordinal: int, owner: object = None) -> None:
        self.address = address
        self.size = size
        self.ordinal = ordinal
        self.owner = owner
        # PyTorch rejects the read-only flag. The mapping is read-only regardless, so writes fault.
        self.__cuda_array_interface__ = {"shape": (size,), "typestr": "|u1", "data": (address, False), "version": 3}

    def tensor(self) -> Any:
        """Return the memory as a torch.uint8 tensor without copying."""
        import torch

        return torch.as_tensor(self, device=torch.device("cuda", self.ordinal))
