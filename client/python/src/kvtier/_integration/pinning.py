"""Registers the node's memory with the CUDA driver, so that a GPU can copy pages without the CPU."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from kvtier._integration.cpu_copies import Cause, CopyReporter, NotRegisteredError
from kvtier._integration.logs import log_failure
from kvtier._integration.pin_policy import (
    DEFAULT_PAGE_TABLE_BYTES,
    LOCK_SHARE,
    LOST_NODE_LOCK_SHARE,
    Allowance,
    ExtentUse,
    Pacer,
)
from kvtier._integration.settings import Options
from kvtier._memory.cuda import HOST_PAGE_TABLES, OUT_OF_MEMORY, CudaError, Device
from kvtier._memory.extents import Mapping
from kvtier.client import Client
from kvtier.errors import KvtierError
from kvtier.types import UNIT_BYTES

_POLL_INTERVAL = 0.1  # seconds between checks for new and withdrawn extents
_RETRY_INTERVAL = 1.0  # seconds before a failed registration is tried again; it doubles with each failure
_MAX_RETRY_INTERVAL = 600.0
_HALF_LIFE = 300.0  # seconds, of the record of what loads have used
_MAX_UNCOUNTED_COPIES = 1024
_MIN_FREE_BYTES = 512 << 20  # of device memory; left for NCCL and kernel code, whatever the allowance


def register_extent(client: Client, mapping: Mapping, register: Callable[[int, int, bool], None]) -> bool:
    """Register an extent: read-only if the driver accepts that, and otherwise as writable memory.

    Either way, this process cannot write to a RAM extent afterwards.

    Args:
        client: The client that has mapped the extent.
        mapping: The extent. The caller keeps it until it has unregistered it.
        register: `Device.register`.

    Returns:
        Whether the registration is read-only.

    Raises:
        NotRegisteredError: The driver refused.
        KvtierError: The node sent no writable descriptor.
    """
    try:
        if mapping.staging:
            register(mapping.address, mapping.size, False)
            return False

        # Drivers refuse with several codes, and some despite their attribute.
        try:
            register(mapping.address, mapping.size, True)
            return True
        except CudaError as e:
            if e.code == OUT_OF_MEMORY:
                raise
            if mapping.sealed:
                reason = f"the driver refuses read-only memory ({e}) and the node seals its RAM"
                raise NotRegisteredError(Cause.SEALED, reason) from None

        with client._writable(mapping):
            register(mapping.address, mapping.size, False)
        return False
    except (CudaError, OSError) as e:
        is_full = isinstance(e, CudaError) and e.code == OUT_OF_MEMORY
        raise NotRegisteredError(Cause.DEVICE_MEMORY if is_full else Cause.DRIVER, str(e)) from None


@dataclass(frozen=True)
class PinSettings:
    """What a worker may register, and its place in its engine."""

    register_ram: bool = True  # the staging memory is registered in any case
    page_table_bytes: int = DEFAULT_PAGE_TABLE_BYTES
    page_bytes: int = UNIT_BYTES  # what a copy moves for each address
    rank: int = 0
    workers: int = 1  # of the engine, on this machine

    @classmethod
    def parse(cls, options: Options) -> PinSettings:
        """Read the keys that the adapters share. Raises InvalidError for an invalid value."""
        return cls(
            register_ram=options.choice("register_memory", (True, False)),
            page_table_bytes=int(options.number("page_table_bytes", DEFAULT_PAGE_TABLE_BYTES)),
        )


class _Extent(ExtentUse):
    """An extent, which stays mapped for as long as this object lives."""

    def __init__(self, mapping: Mapping) -> None:
        super().__init__(mapping.id, mapping.size)
        self.mapping = mapping
        self.failure: NotRegisteredError | None = None  # of the last attempt
        self.retry_at = 0.0
        self.retry_interval = _RETRY_INTERVAL


class Pinner:
    """Keeps the staging memory and the extents that loads use most registered, on a background thread.

    A registration stalls the engine, so an extent that no load has used is never registered.
    A registered extent stays mapped, so the node learns that a recalled extent is free only after
    it has been unregistered.

    Attributes:
        allowance: The device memory for page tables, and how much of it is spent.
        reporter: Has the current reason why the CPU copies loaded pages, if any.
    """

    def __init__(self, client: Client, device: Device, settings: PinSettings, reporter: CopyReporter) -> None:
        self.device = device
        self.allowance = Allowance(settings.page_table_bytes, is_free=bool(device.attribute(HOST_PAGE_TABLES)))
        self.reporter = reporter
        self._client = client
        self._settings = settings
        self._closing = threading.Event()
        self._uncounted: deque[npt.NDArray[np.int64]] = deque(maxlen=_MAX_UNCOUNTED_COPIES)  # addresses of copies

        # Used only by the thread.
        self._extents: dict[Mapping, _Extent] = {}  # those that the client has
        self._retired: list[_Extent] = []  # registered, but withdrawn from new copies
        self._has_lost_node = False  # the retired extents are of an attachment that has ended
        self._pacer = Pacer(settings.rank, settings.workers)
        self._driver_seconds = 0.0  # of the current turn
        self._halve_at = time.monotonic() + _HALF_LIFE

        # The sorted starts and ends of the ranges that copies may use. Each change replaces the array.
        self._bounds = np.empty(0, np.int64)
        self._held: list[int] = []  # the identity of the array that each running copy has used
        self._released = threading.Condition()

        self._thread = threading.Thread(target=self._run, name="kvtier-pin", daemon=True)
        self._thread.start()

    @contextlib.contextmanager
    def hold(self, addresses: npt.NDArray[np.int64]) -> Iterator[npt.NDArray[np.bool_]]:
        """Count a copy of pages, and yield which of them are registered. They remain so until the block ends."""
        self._uncounted.append(addresses)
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
        pause = 0.0
        while not self._closing.wait(pause):
            pause = min(self._poll(), _POLL_INTERVAL)

        self._retire([extent for extent in self._extents.values() if extent.is_registered])
        while self._retired:
            self._unregister(self._retired[0])
        self._extents.clear()
        self.reporter.report(None)

    def _poll(self) -> float:
        """Take in what has happened, and act on it. Returns how long to pause."""
        # Take the copies first. A later one may use an extent that has arrived after _follow_client.
        copies = [self._uncounted.popleft() for _ in range(len(self._uncounted))]
        self._follow_client()
        self._count_copies(copies)
        return self._step()

    def _follow_client(self) -> None:
        """Add the extents that the client has mapped, and retire those that it has lost."""
        mapped = set(self._client._mappings())

        # A node that is still attached never takes the staging memory back.
        if self._extents and mapped.isdisjoint(self._extents):
            self._has_lost_node = True
        elif not self._retired:
            self._has_lost_node = False

        self._extents |= {mapping: _Extent(mapping) for mapping in mapped.difference(self._extents)}
        lost = [self._extents.pop(mapping) for mapping in self._extents.keys() - mapped]
        self._retire([extent for extent in lost if extent.is_registered])

    def _count_copies(self, copies: list[npt.NDArray[np.int64]]) -> None:
        """Credit the addresses of copies to their extents."""
        if (now := time.monotonic()) >= self._halve_at:
            self._halve_at = now + _HALF_LIFE
            for extent in self._extents.values():
                extent.loaded_bytes /= 2
        if not copies:
            return

        addresses = np.sort(np.concatenate(copies))
        ranges = np.array([(m.address, m.address + m.size) for m in self._extents], np.int64).reshape(-1, 2)
        counts = np.diff(np.searchsorted(addresses, ranges)).ravel()
        for extent, pages in zip(self._extents.values(), counts.tolist(), strict=True):
            extent.loaded_bytes += pages * self._settings.page_bytes

    def _step(self) -> float:
        """Make the most urgent call to the driver if it is this worker's turn. Returns how long to pause."""
        now = time.monotonic()
        pending = [extent for extent in self._extents.values() if not extent.is_registered]
        wanted = (e for e in pending if e.mapping.staging or (e.loaded_bytes and self._settings.register_ram))
        ready = (e for e in wanted if e.retry_at <= now)
        best = max(ready, key=lambda e: (e.mapping.staging, e.heat, -e.id), default=None)
        over_allowance = False
        share = LOCK_SHARE
        extent: _Extent | None

        # Saves need the staging memory. Then the node's recalls come first, which also free some allowance.
        if best is not None and best.mapping.staging:
            extent, call = best, self._register
        elif self._retired:
            extent, call = self._retired[0], self._unregister
            share = LOST_NODE_LOCK_SHARE if self._has_lost_node else LOCK_SHARE
        elif best is not None and (victims := self._victims(best)) == []:
            extent, call = best, self._register
        elif best is not None and victims:
            self._retire(victims)
            return 0
        else:
            extent, over_allowance = None, best is not None
        self.reporter.report(self._problem(pending, over_allowance, now))
        if extent is None:
            return _POLL_INTERVAL

        if (wait := self._pacer.turn(now, extent.size, share) - now) > 0:
            return wait
        self._driver_seconds = 0.0
        call(extent)
        self._pacer.record(time.monotonic(), self._driver_seconds, extent.size, share)
        return 0

    def _victims(self, candidate: _Extent) -> list[_Extent] | None:
        registered = [e for m, e in self._extents.items() if e.is_registered and not m.staging]
        return self.allowance.victims(candidate, registered)

    def _problem(self, pending: list[_Extent], over_allowance: bool, now: float) -> NotRegisteredError | None:
        """Return why loads of the pending extents stay on the CPU, if they do."""
        for extent in pending:
            awaits_allowance = over_allowance and extent.retry_at <= now
            if extent.failure is not None and not awaits_allowance:
                return extent.failure

        # An extent counts until its last loads have faded to less than a page.
        if not any(e.loaded_bytes >= self._settings.page_bytes and not e.mapping.staging for e in pending):
            return None
        if not self._settings.register_ram:
            return NotRegisteredError(Cause.DISABLED, "registration is turned off")
        if not over_allowance and self.reporter.cause is not Cause.PAGE_TABLES:
            return None
        needed = self.allowance.estimate(sum(mapping.size for mapping in self._extents))
        reason = f"page_table_bytes is {self.allowance.limit}, but all of the node's memory so far needs {needed}"
        return NotRegisteredError(Cause.PAGE_TABLES, reason)

    @contextlib.contextmanager
    def _in_driver(self) -> Iterator[None]:
        start = time.monotonic()
        try:
            yield
        finally:
            self._driver_seconds += time.monotonic() - start

    def _register(self, extent: _Extent) -> None:
        """Try to register an extent. After a failure, it is tried again later."""
        measured = 0

        def register(address: int, size: int, read_only: bool) -> None:
            nonlocal measured
            with self._in_driver():
                free = self.device.free_bytes()
                is_exempt = extent.mapping.staging or self.allowance.is_free
                if free - self.allowance.estimate(size) < _MIN_FREE_BYTES and not is_exempt:
                    raise NotRegisteredError(Cause.DEVICE_MEMORY, f"only {free >> 20} MiB of device memory is free")
                self.device.register(address, size, read_only)
                with contextlib.suppress(CudaError):  # the registration must be recorded in any case
                    measured = free - self.device.free_bytes()

        try:
            register_extent(self._client, extent.mapping, register)
        except NotRegisteredError as e:
            extent.failure = NotRegisteredError(e.cause, e.reason)  # without the traceback, which holds the mapping
            if e.cause is Cause.SEALED:  # seals are permanent
                extent.retry_interval = math.inf
        except KvtierError as e:
            log_failure("getting writable memory for the GPU driver", str(e))
        else:
            extent.failure, extent.retry_interval = None, _RETRY_INTERVAL
            self.allowance.charge(extent, measured)
            self._publish()
            return
        extent.retry_at = time.monotonic() + extent.retry_interval
        extent.retry_interval = min(2 * extent.retry_interval, _MAX_RETRY_INTERVAL)

    def _retire(self, extents: list[_Extent]) -> None:
        """Withdraw registered extents from new copies."""
        if extents:
            self._retired += [extent for extent in extents if extent not in self._retired]
            self._publish()

    def _unregister(self, extent: _Extent) -> None:
        """Wait for the running copies, and unregister a retired extent."""
        with self._released:
            self._released.wait_for(lambda: all(held == id(self._bounds) for held in self._held))
        try:
            with self._in_driver():
                self.device.unregister(extent.mapping.address)
        except CudaError as e:
            log_failure("unregistering the node's memory", str(e))
        self.allowance.refund(extent)
        self._retired.remove(extent)

    def _publish(self) -> None:
        retired = set(self._retired)
        usable = (m for m, extent in self._extents.items() if extent.is_registered and extent not in retired)
        self._bounds = np.sort(np.array([bound for m in usable for bound in (m.address, m.address + m.size)], np.int64))

    def close(self) -> None:
        """Unregister everything, after running copies have finished. Idempotent."""
        if not self._closing.is_set():
            self._closing.set()
            self._thread.join()
            self.device.close()
