"""Leases, which keep pages pinned for as long as any array refers to them.

`Lease` is the public handle. `LeaseState` is shared by the handle and every array made from it, and
releases the pages when the last of them is gone. To detect a reused slot, it compares the slot's
generation counter in shared memory with the value that the node granted.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from kvtier._memory.arrays import as_array, as_tensor
from kvtier._memory.barrier import memory_barrier
from kvtier._memory.cuda import Memory
from kvtier._memory.extents import ByteArray, Mapping, SlotTable, group_by_extent, slot_addresses
from kvtier._memory.pool import HOST, PoolMapping
from kvtier._transport.connection import Connection
from kvtier._transport.mux import RELEASE
from kvtier._util import fork
from kvtier.errors import (
    ClosedError,
    InvalidError,
    KvtierError,
    LostError,
    ViewsInUseError,
    copy_error,
)
from kvtier.types import UNIT_BYTES, MissRange, Tier, part_numbers

if TYPE_CHECKING:
    import torch


class _ViewOwner:
    """The base object of every array made from a lease. It keeps the lease alive."""

    __slots__ = ("__array_interface__", "__weakref__", "_mapping", "_state")

    def __init__(self, state: LeaseState, mapping: Mapping | PoolMapping, writable: bool) -> None:
        self._state = state
        self._mapping = mapping
        if isinstance(mapping, Mapping):
            mapping.viewers.add(self)
        self.__array_interface__ = {
            "shape": (mapping.size,),
            "typestr": "|u1",
            "data": (mapping.address, not writable),
            "version": 3,
        }

    def __del__(self) -> None:
        self._state.on_view_collected()


class LeaseState:
    """State shared by a Lease and its arrays.

    `on_view_collected` and `finish` take no lock: finalizers call them, and a finalizer can run
    while its thread holds any lock.
    """

    # Finalizers can run after the interpreter has cleared this module's globals.
    _is_exiting = staticmethod(sys.is_finalizing)

    def __init__(self, conn: Connection, lease_id: int, maps: dict[int, Mapping], slots: SlotTable, ttl: float) -> None:
        self.conn = conn
        self._client = conn.client()
        self.id = lease_id
        self.ttl = ttl
        self.slots = slots
        self.renew_at = self.renew_until = 0.0
        self.end_reason: KvtierError | None = None  # once set, no new views are created
        self.lost = False
        self._maps = maps
        self.pool = next((m.pool for m in maps.values()), None)  # set if the pages are on a device
        self._lock = threading.Lock()
        self._views: dict[tuple[int, bool], weakref.ref[ByteArray | Memory]] = {}
        self._table_exported = False  # kernels may read through a block table, without any array
        self._notification = RELEASE  # sent to the node at the end, unless empty

        # list.pop is atomic, which makes this a lock-free once flag.
        self._once = [True]
        self._final_check_done = False
        self._fork_count = fork.count()

    def view(self, extent: int, writable: bool) -> Any:
        """Return a view that pins the lease: an extent, or the whole device pool if extent is 0.

        The view is a numpy array, or a Memory on a GPU.
        """
        self.conn.check_not_forked("the lease")  # before locking: a forked child may have inherited a held lock
        key = (extent, writable)
        with self._lock:
            if self.end_reason is not None:
                raise copy_error(self.end_reason)
            ref = self._views.get(key)
            view = ref() if ref is not None else None
            if view is None:
                owner = _ViewOwner(self, self.pool or self._maps[extent], writable)
                if self.pool is None or self.pool.pool.device == HOST:
                    view = np.asarray(owner)
                else:
                    view = Memory(self.pool.address, self.pool.size, self.pool.pool.ordinal, owner)
                self._views[key] = weakref.ref(view)
            return view

    @property
    def has_views(self) -> bool:
        return any(ref() is not None for ref in list(self._views.values()))

    @property
    def is_checked(self) -> bool:
        """Whether `release` has ended the lease."""
        return self._final_check_done

    def mark_table_exported(self) -> None:
        """Keep the pages pinned until the lease is released or collected, even if it is revoked."""
        with self._lock:
            if self.end_reason is not None:
                raise copy_error(self.end_reason)
            self._table_exported = True

    def addresses(self, slots: slice) -> npt.NDArray[np.int64]:
        """Return the addresses of some slots, which then stay pinned as after `mark_table_exported`."""
        self.conn.check_not_forked("the lease")
        self.mark_table_exported()
        return slot_addresses(self.slots[slots], self._maps)

    def on_view_collected(self) -> None:
        """Release an ended lease once its last view is gone."""
        if self.end_reason is not None and not self._table_exported and not self.has_views:
            self.finish()

    def end(self, reason: KvtierError, notification: str) -> None:
        """Stop creating views. The node is notified once nothing can read the pages any more."""
        with self._lock:
            if self.end_reason is None:
                self.end_reason = reason
                self._notification = notification
        if not self._table_exported and not self.has_views:
            self.finish()

    def release(self, notification: str, device_idle: bool) -> bool:
        """End an already checked lease. Returns False, atomically, if a view still exists."""
        with self._lock:
            if self.has_views:
                return False
            if self.end_reason is None:
                self.end_reason = ClosedError("the lease was released")
                self._notification = notification
            self._final_check_done = True
        self.finish(device_idle)
        return True

    def finish(self, device_idle: bool = False) -> None:
        """Release the pages once the device is idle. Only the first call has an effect."""
        try:
            self._once.pop()
        except IndexError:
            return

        if self._is_exiting() or self._fork_count != fork.count():
            return  # the lease ends with this process, or belongs to its parent

        # The generations must be checked after the device's last read, unless the caller has
        # already checked them or nobody is left to ask for the result.
        pool = self.pool
        on_synced = self._check_and_release
        if self._final_check_done:
            self.pool = None
            self._maps = {}
            self._client = None
            on_synced = partial(self.conn.forget_lease, self.id, self._notification)

        if pool is None or device_idle:
            on_synced()
        else:
            pool.after_sync(on_synced)

    def _check_and_release(self) -> None:
        """Record the final generation check for a later `Lease.check`, then release."""
        self._check_generations()
        self.pool = None
        self._maps = {}
        self.conn.forget_lease(self.id, self._notification)

    def __del__(self) -> None:
        if not hasattr(self, "_fork_count"):  # __init__ was interrupted, and fetch releases the lease
            return
        self._final_check_done = True  # no Lease is left to read the result
        self.finish()

    def is_stale(self, device_idle: bool = False) -> bool:
        """Wait for device reads unless device_idle, then return whether any slot has been reused."""
        pool = self.pool
        if pool is not None and not device_idle:
            pool.synchronize()
        self._check_generations()
        return self.lost

    def _check_generations(self) -> None:
        """Set `lost` if any slot's generation has changed since the lease was granted."""
        maps = self._maps
        if not maps:
            return

        used, extents, bounds = group_by_extent(self.slots)
        units = used["offset"].astype(np.intp) // UNIT_BYTES
        memory_barrier()  # finish reading the pages first
        current_generations = [
            maps[extent].generations[units[bounds[i] : bounds[i + 1]]] for i, extent in enumerate(extents)
        ]
        if (np.concatenate(current_generations) != used["generation"]).any():
            self.lost = True


class Lease:
    """A set of pages that can be read in place.

    A lease is renewed automatically. It ends on `release`, or when it and all arrays made from it
    are garbage collected. If the node revokes it or the attachment ends, `page` raises but existing
    arrays stay readable.

    Trust what was read only after `check`, `release` or the end of the `with` block has succeeded.

    Attributes:
        usable_blocks: Length of the reusable prefix, or the number of hits in SET mode.
        usable_tokens: Length of the reusable prefix in tokens.
        rows: Number of rows. Row i holds block i of the request.
        parts: Mask of the leased parts.
        tiers: The tier in which each row was found.
        misses: The blocks that missed, with reasons.
    """

    def __init__(
        self,
        *,
        parts: int,
        usable_blocks: int = 0,
        usable_tokens: int = 0,
        rows: int = 0,
        tiers: tuple[Tier, ...] = (),
        misses: Sequence[MissRange] = (),
        state: LeaseState | None = None,
        private_pages: list[ByteArray | None] | None = None,
    ) -> None:
        self.usable_blocks = usable_blocks
        self.usable_tokens = usable_tokens
        self.rows = rows
        self.parts = parts
        self.tiers = tiers
        self.misses = list(misses)
        self._columns = {part: i for i, part in enumerate(part_numbers(parts))}
        self._state = state
        self._private_pages = private_pages
        self._released = False
        pool = state.pool if state is not None else None
        self._in_pool = pool is not None
        self._on_gpu = pool is not None and pool.pool.device != HOST
        if state is not None:
            slots = state.slots
            # A memoryview yields Python integers, like a list, without converting the whole table.
            self._extents = (slots["extent"] if pool is None else np.zeros(len(slots), np.uint8)).copy().data
            self._offsets = (slots["offset"].copy() if pool is None else pool.offsets(slots)).data
            self._lengths = slots["bytes"].copy().data

    @property
    def id(self) -> int:
        """The node's ID for the lease, or 0 if nothing is pinned on the node."""
        return self._state.id if self._state is not None else 0

    def __len__(self) -> int:
        return self.rows

    def _slot_index(self, row: int, part: int) -> int:
        column = self._columns.get(part)
        if column is None or not 0 <= row < self.rows:
            raise InvalidError(f"no row {row} part {part} in a lease of {self.rows} rows, part mask {self.parts:#x}")
        return row * len(self._columns) + column

    def _page_memory(self, row: int, part: int, writable: bool) -> Any:
        """Return a page as a byte array, or as a byte tensor on a GPU. None if there is no page."""
        index = self._slot_index(row, part)
        if self._private_pages is not None:
            if self._released:
                raise ClosedError("the lease was released")
            return self._private_pages[index]

        if self._state is None or not self._lengths[index]:
            return None
        start = self._offsets[index]
        base = self._state.view(self._extents[index], writable)
        return (base.tensor() if self._on_gpu else base)[start : start + self._lengths[index]]

    def _page_array(self, row: int, part: int) -> ByteArray | None:
        if self._on_gpu:
            raise InvalidError("this lease is in GPU memory, which numpy cannot view: use tensor() or pool()")
        page: ByteArray | None = self._page_memory(row, part, writable=False)
        return page

    def page(
        self, row: int, part: int = 0, dtype: npt.DTypeLike | None = None, shape: Sequence[int] | None = None
    ) -> npt.NDArray[Any] | None:
        """Return a read-only view of a page without copying.

        Args:
            row: Row index, less than `rows`.
            part: Part number.
            dtype: Element type of the view. Defaults to uint8.
            shape: Shape of the view. Defaults to one dimension.

        Returns:
            The page, or None if the row has no page for this part.

        Raises:
            InvalidError: An argument does not fit the lease, or the pages are on a GPU.
            ClosedError: The lease was released.
            ExpiredError: The node revoked the lease.
            UnavailableError: The attachment ended.
        """
        page = self._page_array(row, part)
        return as_array(page, dtype, shape) if page is not None else None

    def pages(self, part: int = 0) -> list[ByteArray | None]:
        """Return `page(row, part)` for every row."""
        return [self._page_array(row, part) for row in range(self.rows)]

    def tensor(
        self, row: int, part: int = 0, dtype: torch.dtype | None = None, shape: Sequence[int] | None = None
    ) -> torch.Tensor | None:
        """Return a page as a torch tensor without copying. Like `page`, but also works on a GPU.

        torch has no read-only tensors. Writing to the tensor faults, or on a remote client modifies
        the lease's private copy.
        """
        page = self._page_memory(row, part, writable=True)
        return as_tensor(page, dtype, shape) if page is not None else None

    def addresses(self, part: int = 0) -> npt.NDArray[np.int64]:
        """Return the address of each row's page, for kernels and batched copies.

        The pages then stay readable until the lease is released or collected, even if it is revoked.

        Args:
            part: Part number.

        Returns:
            One host or device address per row, or 0 where there is no page.

        Raises:
            InvalidError: The client is remote, or part is not in the lease.
        """
        if not self.rows:
            return np.empty(0, np.int64)
        if self._state is None:
            raise InvalidError("addresses needs a local node: create the client with socket=")
        return self._state.addresses(slice(self._slot_index(0, part), None, len(self._columns)))

    # Access for kernels that read directly from the device pool.

    def block_table(self, part: int = 0) -> npt.NDArray[np.int32]:
        """Return the position of each row's page in the device pool.

        The pages then stay pinned until the lease is released or collected, even if it is revoked.

        Args:
            part: Part number.

        Returns:
            One offset per row in units of 4096 bytes, or -1 where there is no page.

        Raises:
            InvalidError: The lease was not fetched with target_tier=Tier.HBM.
        """
        if not self.rows:
            return np.empty(0, np.int32)
        first = self._slot_index(0, part)
        columns = len(self._columns)
        self._pool_state().mark_table_exported()
        units = np.array(self._offsets[first::columns]) // UNIT_BYTES
        return np.where(np.array(self._lengths[first::columns]), units, -1).astype(np.int32)

    def pool(self) -> ByteArray | Memory:
        """Return a view of the whole device pool that keeps the lease alive.

        The caller must read only the pages of this lease.

        Returns:
            A read-only numpy array, or on a GPU an object with __cuda_array_interface__.

        Raises:
            InvalidError: The lease was not fetched with target_tier=Tier.HBM.
        """
        base: ByteArray | Memory = self._pool_state().view(0, writable=False)
        return base

    def pool_tensor(self, dtype: torch.dtype | None = None) -> torch.Tensor:
        """Return `pool()` as a torch tensor of the given dtype, for use with torch.as_strided."""
        base = self._pool_state().view(0, writable=True)
        return as_tensor(base.tensor() if self._on_gpu else base, dtype, None)

    def _pool_state(self) -> LeaseState:
        if self._state is None or not self._in_pool:
            raise InvalidError("this lease is not in a device pool: fetch with target_tier=Tier.HBM")
        self._state.conn.check_not_forked("the lease")
        if self._state.end_reason is not None:
            raise copy_error(self._state.end_reason)
        return self._state

    @property
    def ended(self) -> KvtierError | None:
        """The reason why the lease ended, or None while it is held."""
        return self._state.end_reason if self._state is not None else None

    def check(self) -> None:
        """Verify that the pages were intact. Call this after the last read.

        Raises:
            LostError: A slot was reused. Discard what was read.
        """
        if self._state is not None:
            self._state.conn.check_not_forked("the lease")
        if self._state is not None and self._state.is_stale():
            raise LostError(f"lease {self.id}: a slot was reused while it was read")

    def release(self, wait: bool = True, device_idle: bool = False) -> None:
        """Check and end the lease. Idempotent.

        Args:
            wait: Also wait for the node to confirm that the pages were intact, if it is reachable.
            device_idle: The caller has waited for every kernel that reads these pages. Otherwise,
                releasing pages on a GPU waits for all work on that device.

        Raises:
            LostError: A slot was reused. Discard what was read.
            ViewsInUseError: Arrays made from the lease still exist. Nothing was released.
        """
        state = self._state
        if state is None or self._released:
            self._released = True
            self._private_pages = None if state is None else self._private_pages
            return

        state.conn.check_not_forked("the lease")
        if state.has_views:
            raise ViewsInUseError(f"lease {self.id}: arrays made from it still exist")

        stale = state.is_stale(device_idle)  # raises during a graph capture, before anything is released

        # When waiting, release_lease below notifies the node, so the state must not notify it too.
        wait_for_node = wait and state.end_reason is None
        try:
            if not state.release("" if wait_for_node else RELEASE, device_idle):  # another thread has created a view
                raise ViewsInUseError(f"lease {self.id}: arrays made from it still exist")

            self._released = True
            if wait_for_node:
                stale = state.conn.release_lease(state.id) or stale
        except BaseException:
            if state.is_checked:  # interrupted, and nothing reads the pages any more
                state.conn.abandon(state.id)
            raise

        if stale:
            state.lost = True
            raise LostError(f"lease {self.id}: a slot was reused while it was read")

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.release(wait=False)

    def __repr__(self) -> str:
        return f"Lease({self.id}, {self.usable_blocks} blocks, {self.rows} rows)"
