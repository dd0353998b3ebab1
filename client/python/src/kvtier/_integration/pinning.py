"""Registers the node's memory with the CUDA driver, so that a GPU can copy pages without the CPU."""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from kvtier._integration.logs import log_failure
from kvtier._memory.cuda import CudaError, Device
from kvtier._memory.extents import Mapping
from kvtier.client import Client

_POLL_INTERVAL = 0.1  # seconds between checks for new and withdrawn extents
# A registration holds a driver lock that stalls the engine's launches. The pause after it is this
# many times as long.
_PAUSE_FACTOR = 4
# Registered memory needs page tables on the device. This much is left for NCCL and kernel code.
_MIN_FREE_BYTES = 512 << 20


class Pinner:
    """Keeps a client's extents registered, one at a time, on a background thread.

    A registered extent stays mapped, so the node learns that a recalled extent is free only after
    it has been unregistered.
    """

    def __init__(self, client: Client, device: Device, register_ram: bool = True) -> None:
        """Start the thread. The staging memory is registered even if register_ram is false."""
        self.device = device
        self._client = client
        self._register_ram = register_ram
        self._registered: set[Mapping] = set()  # used only by the thread, like _refused
        self._refused: weakref.WeakSet[Mapping] = weakref.WeakSet()
        self._closing = threading.Event()

        # The sorted starts and ends of the ranges that copies may use. Each change replaces the array.
        self._bounds = np.empty(0, np.int64)
        self._held: list[int] = []  # the identity of the array that each running copy has used
        self._released = threading.Condition()

        self._thread = threading.Thread(target=self._run, name="kvtier-pin", daemon=True)
        self._thread.start()

    @contextlib.contextmanager
    def hold(self, addresses: npt.NDArray[np.int64]) -> Iterator[npt.NDArray[np.bool_]]:
        """Yield which addresses are registered. They remain so until the block ends."""
        with self._released:
            bounds = self._bounds
            self._held.append(id(bounds))
        try:
            yield np.searchsorted(bounds, addresses, side="right") % 2 == 1
        finally:
            with self._released:
                self._held.remove(id(bounds))
                self._released.notify()

    def _run(self) -> None:
        next_registration = 0.0
        pause = 0.0
        while not self._closing.wait(pause):
            self._unregister(self._registered.difference(self._client._mappings()))
            start = time.monotonic()
            if start >= next_registration:
                attempted = self._register_next()
                end = time.monotonic()
                next_registration = end + (_PAUSE_FACTOR * (end - start) if attempted else _POLL_INTERVAL)
            pause = min(next_registration - time.monotonic(), _POLL_INTERVAL)
        self._unregister(set(self._registered))

    def _register_next(self) -> bool:
        """Try to register one more extent, starting with the staging memory. Returns whether it tried."""
        pending = set(self._client._mappings()).difference(self._registered, self._refused)
        mapping = max(pending, key=lambda m: (m.staging, -m.id), default=None)
        if mapping is None or not (mapping.staging or self._register_ram):
            return False

        try:
            if not mapping.staging and (free := self.device.free_bytes()) < _MIN_FREE_BYTES:
                log_failure(
                    "registering the node's memory",
                    f"only {free >> 20} MiB of device memory is free, so the CPU copies the pages of "
                    f"{len(pending)} extents: lower the engine's GPU memory utilization",
                )
                return False
            self.device.register(mapping.address, mapping.size, read_only=not mapping.staging)
        except CudaError as e:  # some drivers do not support read-only memory
            log_failure("registering the node's memory", f"{e}, so the CPU copies the pages of extent {mapping.id}")
            self._refused.add(mapping)
        else:
            self._registered.add(mapping)
            self._publish()
        return True

    def _unregister(self, mappings: set[Mapping]) -> None:
        """Withdraw extents from new copies, wait for the running ones, and unregister the extents."""
        if not mappings:
            return
        self._registered -= mappings
        self._publish()
        with self._released:
            self._released.wait_for(lambda: all(held == id(self._bounds) for held in self._held))

        while mappings:
            mapping = mappings.pop()
            try:
                self.device.unregister(mapping.address)
            except CudaError as e:
                log_failure("unregistering the node's memory", str(e))

    def _publish(self) -> None:
        bounds = [bound for m in self._registered for bound in (m.address, m.address + m.size)]
        self._bounds = np.sort(np.array(bounds, np.int64))

    def close(self) -> None:
        """Unregister everything, after running copies have finished. Idempotent."""
        if not self._closing.is_set():
            self._closing.set()
            self._thread.join()
            self.device.close()
