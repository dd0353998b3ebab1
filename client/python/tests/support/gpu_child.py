"""GPU scenarios, run in a subprocess against the stub CUDA driver (gpu/cuda/testdata/stub).

The stub's device memory is ordinary process memory, so tests can read it directly.
"""

from __future__ import annotations

import ctypes
import sys
import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest
from conftest import LAYOUT, chain, eventually, page_content, write

import kvtier
import kvtier._memory.pool as device_pool
from kvtier import Tier, check
from kvtier._memory.cuda import Device, Memory

DRIVER = ctypes.CDLL("libcuda.so.1")

# CUresult codes. DRIVER.stub_fail(function, n, code) makes the function's nth call from now fail.
OUT_OF_MEMORY = 2
CAPTURE_UNSUPPORTED = 900
CAPTURE_INVALIDATED = 901


def stub_counter(counter: str) -> int:
    """Return one of the stub driver's counters, such as the number of calls to a function."""
    DRIVER.stub_count.restype = ctypes.c_long
    return DRIVER.stub_count(counter.encode())


def device_bytes(memory: Memory, **_: object) -> np.ndarray:
    """View device memory after querying the driver about its first address, as torch.as_tensor does."""
    device = Device()
    base = ctypes.c_uint64()
    size = ctypes.c_size_t()
    with device._use_context():
        begin = ctypes.c_uint64(memory.address)
        assert DRIVER.cuMemGetAddressRange_v2(ctypes.byref(base), ctypes.byref(size), begin) == 0, "nothing is mapped"
    device.close()
    return np.asarray(SimpleNamespace(__array_interface__=memory.__cuda_array_interface__, memory=memory))


def check_read_in_place(client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes]) -> None:
    """Pages are readable through the block table and as tensors, but not as numpy arrays."""
    pool = client.pool()
    assert (pool.device, pool.name, pool.uuid[0], pool.ordinal) == ("cuda", "Stub GPU 0", 0x40, 0)
    with client.fetch(ns, hashes, target_tier=Tier.HBM, timeout=10) as lease:
        assert lease.usable_blocks == len(hashes)
        for part, size in enumerate((16 << 10, 4096)):
            for row, unit in enumerate(lease.block_table(part).tolist()):
                page = page_content(hashes[row], part, size)
                assert ctypes.string_at(pool.address + 4096 * unit, size) == page.tobytes()
                assert np.array_equal(lease.tensor(row, part), page)
        with pytest.raises(kvtier.InvalidError, match="in GPU memory"):
            lease.page(0)
        assert lease.pool_tensor().size == pool.size


def check_kernel_outlives_last_tensor(client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes]) -> None:
    """Pages stay leased until queued device work has finished."""
    scratch = np.zeros(1024, np.uint64)
    device = Device()
    stream = ctypes.c_void_p()
    with device._use_context():
        address = ctypes.c_uint64(scratch.ctypes.data)
        assert DRIVER.cuMemHostRegister_v2(address, ctypes.c_size_t(scratch.nbytes), 0) == 0
        assert DRIVER.cuStreamCreate(ctypes.byref(stream), 1) == 0
        lease = client.fetch(ns, hashes, target_tier=Tier.HBM, timeout=10)
        page = lease.tensor(0)

        # Queue device work that does not finish while the stream is stalled.
        DRIVER.stub_set(b"stall", ctypes.c_long(stream.value or 0))
        assert DRIVER.cuMemsetD8Async(address, 0, ctypes.c_size_t(8), stream) == 0

        del lease, page
        time.sleep(0.1)
        assert set(client.drop(ns, hashes)) == {kvtier.ItemOutcome.DEFERRED}, (
            "the pages must stay leased while the device reads them"
        )
        DRIVER.stub_set(b"stall", ctypes.c_long(0))
        eventually("the lease to end", lambda: not client._reconnector.conn.leases)
        assert DRIVER.cuStreamDestroy_v2(stream) == 0
        assert DRIVER.cuMemHostUnregister(address) == 0
    device.close()


def check_releases_wait_for_capture(client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes]) -> None:
    """Nothing synchronizes the device during a capture, and leases are released afterwards."""
    own_lease, dropped_lease, thread_lease = (
        client.fetch(ns, hashes, target_tier=Tier.HBM, timeout=10) for _ in range(3)
    )
    syncs_before = stub_counter("cuCtxSynchronize")
    release_thread = threading.Thread(target=thread_lease.release)
    with client.capturing():
        del dropped_lease
        release_thread.start()
        for lease_method in (own_lease.check, own_lease.release):
            with pytest.raises(kvtier.InvalidError, match=r"after the Client\.capturing"):
                lease_method()
        time.sleep(0.1)
        assert (stub_counter("cuCtxSynchronize"), len(client._reconnector.conn.leases)) == (syncs_before, 3)

    release_thread.join()
    own_lease.release()
    eventually("the leases to end", lambda: not client._reconnector.conn.leases)


def check_undeclared_capture(client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes]) -> None:
    """A capture outside `Client.capturing` fails synchronization, and pages stay leased until one succeeds."""
    lease = client.fetch(ns, hashes, target_tier=Tier.HBM, timeout=10)
    for lease_method in (lease.check, lease.release):
        DRIVER.stub_fail(b"cuCtxSynchronize", ctypes.c_long(1), CAPTURE_UNSUPPORTED)
        with pytest.raises(kvtier.InvalidError, match=r"error 900.*client\.capturing"):
            lease_method()

    # The background release retries after a failed synchronization.
    DRIVER.stub_fail(b"cuCtxSynchronize", ctypes.c_long(1), CAPTURE_INVALIDATED)
    before = stub_counter("cuCtxSynchronize")
    del lease, lease_method
    eventually("the lease to end", lambda: not client._reconnector.conn.leases)
    assert stub_counter("cuCtxSynchronize") == before + 2

    with pytest.MonkeyPatch.context() as patch:  # the capture outlasts all retries
        patch.setattr(device_pool, "_SYNC_RETRY_DELAYS", (0,))
        DRIVER.stub_fail(b"cuCtxSynchronize", ctypes.c_long(1), CAPTURE_UNSUPPORTED)
        client.fetch(ns, hashes, target_tier=Tier.HBM, timeout=10)
        eventually("the only sync attempt", lambda: stub_counter("cuCtxSynchronize") == before + 3)
        time.sleep(0.1)
        assert len(client._reconnector.conn.leases) == 1, "the device may still be reading"
        client.fetch(ns, hashes, target_tier=Tier.HBM, timeout=10)
        eventually("both leases to end", lambda: not client._reconnector.conn.leases)


def check_mapping_during_capture(socket: str, token: str, hashes: list[bytes]) -> None:
    """Mapping on the watchdog thread does not invalidate the capture."""
    with kvtier.Client(socket, token=token, stall_timeout=20, call_timeout=20) as writer:
        write(writer, writer.register(LAYOUT), hashes)
    before = stub_counter("cuMemMap")
    with device_pool.CAPTURES.capturing():
        DRIVER.stub_set(b"capture", ctypes.c_long(1))
        client = kvtier.Client(socket, token=token, device_pool=True, stall_timeout=20, call_timeout=20)
        lease = client.fetch(client.register(LAYOUT), hashes, target_tier=Tier.HBM, timeout=10)
        DRIVER.stub_set(b"capture", ctypes.c_long(0))

    assert stub_counter("cuMemMap") > before
    assert stub_counter("broken captures") == 0
    assert np.array_equal(lease.tensor(0), page_content(hashes[0], 0, 16 << 10))
    lease.release()
    client.close()


def check_mapping_failure(socket: str, ns: kvtier.Namespace, hashes: list[bytes]) -> None:
    """After a driver failure while mapping, a client works from RAM. `main` checks for leaks."""
    for call, nth in (("cuMemAddressReserve", 1), ("cuMemSetAccess", 2)):
        DRIVER.stub_fail(call.encode(), ctypes.c_long(nth), OUT_OF_MEMORY)
        with kvtier.Client(socket, device_pool=True, stall_timeout=20, call_timeout=20) as client:
            with pytest.raises(kvtier.InvalidError, match=f"{call}: CUDA error 2"):
                client.fetch(ns, hashes, target_tier=Tier.HBM, timeout=10)
            with client.fetch(ns, hashes) as lease:
                assert lease.rows == len(hashes)


def main(socket: str, other_token: str) -> None:
    # Replace torch with the few functions that leases call, so that this runs without PyTorch.
    sys.modules["torch"] = SimpleNamespace(  # type: ignore[assignment]
        as_tensor=device_bytes, device=lambda *name: name, from_numpy=lambda array: array
    )
    hashes = chain(1, 6)
    with kvtier.Client(socket, device_pool=True, stall_timeout=20, call_timeout=20) as client:
        ns = client.register(LAYOUT)
        write(client, ns, hashes)
        check_read_in_place(client, ns, hashes)
        check_mapping_failure(socket, ns, hashes)
        check_releases_wait_for_capture(client, ns, hashes)
        check_undeclared_capture(client, ns, hashes)
        check_mapping_during_capture(socket, other_token, hashes)

        with kvtier.Client(socket, token=other_token, device_pool=True, stall_timeout=20, call_timeout=20) as other:
            other_ns = other.register(LAYOUT)  # its extents have different pool indexes
            write(other, other_ns, hashes)
            check_read_in_place(other, other_ns, hashes)
        check_kernel_outlives_last_tensor(client, ns, hashes)

    # All clients are closed, so every driver resource must have been freed.
    for counter in ("ranges", "reserved", "handles", "contexts"):
        eventually(f"no {counter} left", lambda counter=counter: stub_counter(counter) == 0)
    assert check.main(["--socket", socket]) == 0


if __name__ == "__main__":
    main(*sys.argv[1:])
