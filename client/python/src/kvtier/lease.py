"""Leases: the right to read pages, which lasts as long as anything made from it."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from kvtier import _fork
from kvtier._cuda import Memory
from kvtier._memory import Bytes, Mapping, SlotTable
from kvtier._mux import RELEASE
from kvtier._pool import HOST, Range
from kvtier._shapes import shaped, tensor
from kvtier.errors import (
    ClosedError,
    ExpiredError,
    InvalidError,
    KvtierError,
    LostError,
    UnavailableError,
    ViewsInUseError,
    again,
)
from kvtier.words import UNIT_BYTES, MissRange, Tier, part_numbers

if TYPE_CHECKING:
    import torch

    from kvtier._link import Link


class _Pin:
    """What every array made from a lease stands on: while one exists, so does the lease."""

    __slots__ = ("__array_interface__", "_hold", "_mapping")

    def __init__(self, hold: Hold, mapping: Mapping | Range, writable: bool) -> None:
        self._hold, self._mapping = hold, mapping
        self.__array_interface__ = {
            "shape": (mapping.size,),
            "typestr": "|u1",
            "data": (mapping.address, not writable),
            "version": 3,
        }

    def __del__(self) -> None:
        self._hold.view_gone()


class Hold:
    """What a lease and the arrays made from it share. It ends when neither is left, or when it is ended.

    Methods that finalizers call (view_gone, finish) take no lock: a finalizer may run inside any of ours.
    """

    def __init__(self, link: Link, lease: int, maps: dict[int, Mapping], slots: SlotTable, ttl: float) -> None:
        self.link, self.id, self.ttl = link, lease, ttl
        self.slots = slots
        self.renew_at = self.held_until = 0.0
        self.why: KvtierError | None = None  # no new view is given
        self.lost = False
        self._maps = maps
        self.pool = next((m.pool for m in maps.values()), None)  # of a device, where all its pages lie
        self._lock = threading.Lock()
        self._views: dict[tuple[int, bool], weakref.ref[Bytes | Memory]] = {}
        self._told = False  # where its pages lie: kernels may read them without an array until it is released
        self._note = RELEASE  # what the node is told at the end; empty: nothing
        self._once = [True]
        self._compared = False  # for the last time
        self._forks = _fork.count()

    def view(self, extent: int, writable: bool) -> Any:
        """Memory of which pages are slices, which pins the lease: an extent, or 0 for the whole pool of a device. It is
        an array, and on a GPU a Memory."""
        self.link.own("the lease")  # first: a thread that is not in this process may have the lock
        key = (extent, writable)
        with self._lock:
            if self.why is not None:
                raise again(self.why)
            made = self._views.get(key)
            view = made() if made is not None else None
            if view is None:
                pin = _Pin(self, self.pool or self._maps[extent], writable)
                if self.pool is None or self.pool.pool.device == HOST:
                    view = np.asarray(pin)
                else:
                    view = Memory(self.pool.address, self.pool.size, self.pool.pool.ordinal, pin)
                self._views[key] = weakref.ref(view)
            return view

    @property
    def viewed(self) -> bool:
        return any(ref() is not None for ref in list(self._views.values()))

    def tell(self) -> None:
        """Where the pages lie is told: they stay until the lease is released, or gone."""
        with self._lock:
            if self.why is not None:
                raise again(self.why)
            self._told = True

    def view_gone(self) -> None:
        if self.why is not None and not self._told and not self.viewed:
            self.finish()

    def end(self, why: KvtierError, note: str) -> None:
        """No new views from now on; the node is told with the last one that exists, or with the release of a lease
        whose pages kernels may read without one."""
        with self._lock:
            if self.why is None:
                self.why, self._note = why, note
        if not self._told and not self.viewed:
            self.finish()

    def release(self, note: str) -> bool:
        """Ends the lease, which has been compared, unless a view exists. In one step: other threads make views too."""
        with self._lock:
            if self.viewed:
                return False
            if self.why is None:
                self.why, self._note = ClosedError("the lease was released"), note
            self._compared = True
        self.finish()
        return True

    def finish(self) -> None:
        """Gives everything back, once."""
        try:
            self._once.pop()
        except IndexError:
            return
        if self._forks != _fork.count():
            return  # the parent's lease: its memory goes with this process
        pool, over = self.pool, self._over
        if self._compared:
            self.pool, self._maps, over = None, {}, partial(self.link.finished, self.id, self._note)
        if pool is None:
            over()
        else:
            pool.after(over)

    def _over(self) -> None:
        """Nothing is read any more, and Lease.check may still be asked what that was worth."""
        self._compare()
        self.pool, self._maps = None, {}
        self.link.finished(self.id, self._note)

    def __del__(self) -> None:
        self._compared = True  # nobody asks
        self.finish()

    def stale(self) -> bool:
        """A generation differs from that of its slot reference, once what was begun has been read."""
        pool = self.pool
        if pool is not None:
            pool.settle()
        self._compare()
        return self.lost

    def _compare(self) -> None:
        slots = self.slots
        for extent, mapping in list(self._maps.items()):
            mine = slots[(slots["extent"] == extent) & (slots["bytes"] != 0)]
            if (mapping.generations[mine["offset"] >> np.uint64(12)] != mine["generation"]).any():
                self.lost = True


class Lease:
    """A set of pages that may be read in place.

    The lease ends with `release`, or by itself when this object and every array made from it are gone. It is
    renewed while it is held. It can end earlier: the node asks for it back, or the attachment ends; then
    `page` raises, and arrays that exist stay readable.

    What was read can be used once `check` (or `release`, or leaving the `with` block) has not raised.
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
        adopt_token: bytes = b"",
        hold: Hold | None = None,
        own: list[Bytes | None] | None = None,
    ) -> None:
        self.usable_blocks, self.usable_tokens, self.rows = usable_blocks, usable_tokens, rows
        self.parts, self.tiers, self.adopt_token = parts, tiers, adopt_token
        self.misses = list(misses)
        self._columns = {part: i for i, part in enumerate(part_numbers(parts))}
        self._hold, self._own = hold, own
        self._released = False
        pool = hold.pool if hold is not None else None  # of a device, where all pages lie
        self._in_pool = pool is not None
        self._on_gpu = pool is not None and pool.pool.device != HOST
        if hold is not None:
            slots = hold.slots
            self._extents = slots["extent"].tolist() if pool is None else [0] * len(slots)
            self._offsets = (slots["offset"] if pool is None else pool.offsets(slots)).tolist()
            self._lengths = slots["bytes"].tolist()

    @property
    def id(self) -> int:
        """The lease's number at the node. 0: nothing is held there."""
        return self._hold.id if self._hold is not None else 0

    def __len__(self) -> int:
        return self.rows

    def _at(self, row: int, part: int) -> int:
        column = self._columns.get(part)
        if column is None or not 0 <= row < self.rows:
            raise InvalidError(f"no row {row} part {part} in a lease of {self.rows} rows, part set {self.parts:#x}")
        return row * len(self._columns) + column

    def _run(self, row: int, part: int, writable: bool) -> Any:
        """The bytes of a page: an array, or a tensor where a GPU has them. None: there is no page."""
        at = self._at(row, part)
        if self._own is not None:
            if self._released:
                raise ClosedError("the lease was released")
            return self._own[at]
        if self._hold is None or not self._lengths[at]:
            return None
        start = self._offsets[at]
        whole = self._hold.view(self._extents[at], writable)
        return (whole.tensor() if self._on_gpu else whole)[start : start + self._lengths[at]]

    def _bytes(self, row: int, part: int) -> Bytes | None:
        if self._on_gpu:
            raise InvalidError("the pages of this lease are memory of a GPU, not of numpy: take tensor(), or pool()")
        page: Bytes | None = self._run(row, part, writable=False)
        return page

    def page(
        self, row: int, part: int = 0, dtype: npt.DTypeLike | None = None, shape: Sequence[int] | None = None
    ) -> npt.NDArray[Any] | None:
        """The page of one part in one row, in place and read-only. None: there is no page there."""
        page = self._bytes(row, part)
        return shaped(page, dtype, shape) if page is not None else None

    def pages(self, part: int = 0) -> list[Bytes | None]:
        """The pages of one part, a row each."""
        return [self._bytes(row, part) for row in range(self.rows)]

    def tensor(
        self, row: int, part: int = 0, dtype: torch.dtype | None = None, shape: Sequence[int] | None = None
    ) -> torch.Tensor | None:
        """The page as a torch tensor, in place. A write faults: torch knows no read-only tensor. If pages are
        streamed it changes what others read from the lease."""
        page = self._run(row, part, writable=True)
        return tensor(page, dtype, shape) if page is not None else None

    # For kernels that read pages where they lie in the pool of a device.

    def block_table(self, part: int = 0) -> npt.NDArray[np.int32]:
        """Where the page of a part lies in the pool, a row each, in units of 4096 bytes. -1: there is no page. The
        pages stay there until the lease is released, or it and every array made from it are gone."""
        if not self.rows:
            return np.empty(0, np.int32)
        first, columns = self._at(0, part), len(self._columns)
        self._pooled().tell()
        units = np.array(self._offsets[first::columns]) // UNIT_BYTES
        return np.where(np.array(self._lengths[first::columns]), units, -1).astype(np.int32)

    def pool(self) -> Bytes | Memory:
        """The whole pool, of which the pages of this lease may be read: a read-only array, or what PyTorch, CuPy and
        Numba take where it lies on a GPU. The lease lasts as long as what was made from it."""
        whole: Bytes | Memory = self._pooled().view(0, False)
        return whole

    def pool_tensor(self, dtype: torch.dtype | None = None) -> torch.Tensor:
        """`pool` as a torch tensor, for torch.as_strided."""
        whole = self._pooled().view(0, True)
        return tensor(whole.tensor() if self._on_gpu else whole, dtype, None)

    def _pooled(self) -> Hold:
        if self._hold is None or not self._in_pool:
            raise InvalidError("the pages of this lease lie in no pool of a device: fetch them with wanted=Tier.HBM")
        self._hold.link.own("the lease")
        if self._hold.why is not None:
            raise again(self._hold.why)
        return self._hold

    @property
    def ended(self) -> KvtierError | None:
        """Why the lease gives no views any more; None: it is held."""
        return self._hold.why if self._hold is not None else None

    def check(self) -> None:
        """Raises LostError if a page of this lease was reused. Call it after the last read."""
        if self._hold is not None and self._hold.stale():
            raise LostError(f"lease {self.id}: a slot was reused while it was read")

    def release(self, wait: bool = True) -> None:
        """Ends the lease. LostError: what was read from it is not to be used. Idempotent.

        ViewsInUseError, and nothing is released, while arrays made from it exist. With wait the node is asked
        for its verdict as well, if it can be; else it is told one-way.
        """
        hold = self._hold
        if hold is None or self._released:
            self._released, self._own = True, None if hold is None else self._own
            return
        hold.link.own("the lease")
        if hold.viewed:
            raise ViewsInUseError(f"lease {self.id}: arrays made from it still exist")
        stale = hold.stale()  # raises during a capture: nothing is released
        ask = wait and hold.why is None
        if not hold.release("" if ask else RELEASE):  # another thread has made one meanwhile
            raise ViewsInUseError(f"lease {self.id}: arrays made from it still exist")
        self._released = True
        if ask:
            stale = hold.link.ask_release(hold.id) or stale
        if stale:
            hold.lost = True
            raise LostError(f"lease {self.id}: a slot was reused while it was read")

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.release(wait=False)

    def __repr__(self) -> str:
        return f"Lease({self.id}, {self.usable_blocks} blocks, {self.rows} rows)"


def revoked_error(lease: int) -> ExpiredError:
    return ExpiredError(f"lease {lease} was revoked by the node: fetch again")


def dead_error(lease: int) -> UnavailableError:
    return UnavailableError(f"lease {lease}: its attachment ended: fetch again")
