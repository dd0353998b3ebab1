"""Checks that each GPU copies from a node's RAM by DMA. It needs no engine."""

import contextlib
import ctypes
import os
import time
from pathlib import Path

import numpy as np

import kvtier
from kvtier._integration.pinning import register_extent
from kvtier._memory.cuda import CudaError, Device

PAGE_BYTES = 2 << 20
LAYOUT = kvtier.Layout(
    model="kvtier/gpu-check",
    kv_dtype="uint8",
    attention="mha",
    layers=1,
    engine_layout="kvtier/gpu-check",
    hash_algorithm="kvtier/random",
    block_tokens=1,
    parts=(kvtier.Part("bytes", PAGE_BYTES),),
)

# Values of CUdevice_attribute.
ATTRIBUTES = {
    "compute_capability_major": 75,
    "compute_capability_minor": 76,
    "pageable_memory_access": 88,
    "can_use_host_pointer_for_registered_mem": 91,
    "host_register_supported": 99,
    "pageable_memory_access_uses_host_page_tables": 100,
    "read_only_host_register_supported": 113,
}


def warm_up(socket, ram_bytes):
    """Fill the node and empty it again, so that an engine finds all of its RAM allocated. Returns its size."""
    with kvtier.Client(socket, stall_timeout=30) as client:
        client.wait_ready(60)
        ns = client.register(LAYOUT)
        prompts = [[os.urandom(32) for _ in range(8)] for _ in range(ram_bytes // (8 * PAGE_BYTES))]
        for hashes in prompts:
            client.write(ns, hashes, lambda block, part, page: None, timeout=60)
        for hashes in prompts:
            client.drop(ns, hashes)

        if client.mapped_bytes < ram_bytes // 2:  # the node keeps some for staging
            raise MemoryError(f"the node has got only {client.mapped_bytes >> 20} MiB: lower --ram")
        return client.mapped_bytes


def check_dma(socket, gpus, library):
    """Register RAM with each GPU as a worker does, and as it does after a refusal of read-only memory."""
    module = Path("/proc/driver/nvidia/version")
    result = {"checks": {}, "kernel": os.uname().release, "module": module.read_text() if module.exists() else None}
    for ordinal in range(gpus):
        with contextlib.closing(Device(ordinal=ordinal, library=library)) as device:
            found = result[f"gpu{ordinal}"] = {"cuda_version": device.driver_version}
            found |= {name: device.attribute(number) for name, number in ATTRIBUTES.items()}
            for way in ("default", "writable"):
                try:
                    with kvtier.Client(socket, stall_timeout=30) as client:
                        checks, found[way] = copy_page(client, device, try_read_only=way == "default")
                except Exception as e:  # the attributes may explain it
                    checks = {str(e): False}
                result["checks"] |= {f"gpu{ordinal}, {way}: {name}": passed for name, passed in checks.items()}
    return result


def copy_page(client, device, try_read_only):
    """Copy a page that the node stores after the registration. Returns the checks and the measurements."""
    client.wait_ready(60)
    ns = client.register(LAYOUT)

    def register(address, size, read_only):
        if read_only and not try_read_only:
            raise CudaError("not tried")
        device.register(address, size, read_only)

    with new_page(client, ns) as (address, _):
        (extent,) = (m for m in client._mappings() if m.address <= address < m.address + m.size)
    free_bytes, start = device.free_bytes(), time.perf_counter()
    measured = {
        "registered_read_only": register_extent(client, extent, register),
        "register_seconds": time.perf_counter() - start,
        "registered_bytes": extent.size,
        "page_table_bytes": free_bytes - device.free_bytes(),
    }

    with contextlib.ExitStack() as cleanup:
        cleanup.callback(device.unregister, extent.address)
        target, stream, non_blocking = ctypes.c_uint64(), ctypes.c_void_p(), 1
        call(device, "cuMemAlloc_v2", ctypes.byref(target), ctypes.c_size_t(PAGE_BYTES))
        cleanup.callback(call, device, "cuMemFree_v2", target)
        call(device, "cuStreamCreate", ctypes.byref(stream), non_blocking)
        cleanup.callback(call, device, "cuStreamDestroy_v2", stream)

        address, content = cleanup.enter_context(new_page(client, ns))
        device.copy(*np.array([[target.value], [address], [PAGE_BYTES]], np.int64), stream.value)
        device.synchronize()

        # The driver also copies unregistered memory, with the CPU. For that, this call fails.
        pointer = ctypes.byref(ctypes.c_uint64())
        call(device, "cuMemHostGetDevicePointer_v2", pointer, ctypes.c_void_p(extent.address), 0)

        end = extent.address + extent.size
        checks = {
            "write_permission_removed": f"{extent.address:x}-{end:x} r--s" in Path("/proc/self/maps").read_text(),
            "page_is_registered": extent.address <= address < end,
            "bytes_match": device.read(target.value, PAGE_BYTES) == content,
        }
    return checks, measured


@contextlib.contextmanager
def new_page(client, ns):
    """Store a random page until the block ends, and yield its address and bytes."""
    hashes, content = [os.urandom(32)], os.urandom(PAGE_BYTES)
    client.write(ns, hashes, lambda *_: np.frombuffer(content, np.uint8), timeout=60, raise_on_failure=True)
    with client.fetch(ns, hashes) as lease:
        yield int(lease.addresses()[0]), content
    client.drop(ns, hashes)


def call(device, name, *args):
    """Call a driver function that the client has no use for."""
    with device._use_context() as driver:
        if code := getattr(driver._library, name)(*args):
            raise CudaError(f"{name}: CUDA error {code}", code)
