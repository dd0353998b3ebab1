"""Writing many blocks in as many rounds as the staging needs."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from kvtier._memory import Bytes
from kvtier._shapes import put
from kvtier.reservation import Reservation
from kvtier.errors import ExpiredError, NoSpaceError, OverQuotaError, UnavailableError
from kvtier.words import Namespace, Retention, WriteOutcome, part_numbers

if TYPE_CHECKING:
    from kvtier.client import Client

# Blocks of one round: asking for many more than the staging takes would send their names over and over.
_ASK_FIRST, _ASK_LEAST = 1024, 32

# Staging is this process's own: the wait for it is for other writers here, which say when they are done. Whoever holds
# it may wait for this very call, so without a timeout it ends once nobody has given any back for so long.
_STAGING_POLL = 0.02
_HELD_SECONDS = 5.0

_ROOM_SECONDS = 1.0  # that a node may take to make room, at most; what it takes if it is told nothing
_DISK_SECONDS = 600.0  # the most that it can be told: for blocks in its memory to be on disk too

_FULL = (WriteOutcome.NO_SPACE, WriteOutcome.OVER_QUOTA)
_WHY = {
    WriteOutcome.NO_SPACE: NoSpaceError,
    WriteOutcome.OVER_QUOTA: OverQuotaError,
    WriteOutcome.EXPIRED: ExpiredError,
}
_UNDECIDED = (WriteOutcome.STAGING_FULL, WriteOutcome.NOT_REACHED, *_FULL)


class Writer:
    def __init__(
        self,
        client: Client,
        ns: Namespace,
        names: Sequence[bytes],
        fill: Callable[[int, int, Bytes], Any],
        *,
        first: int = 0,
        parts: int = 0,
        durable: bool = False,
        retention: Retention | None = None,
        timeout: float | None = None,
        require: bool = False,
    ) -> None:
        self._client, self._ns, self._names, self._fill = client, ns, names, fill
        self._first, self._parts, self._durable, self._retention = first, parts, durable, retention
        self._require = require
        self._deadline = None if timeout is None else time.monotonic() + timeout
        self._outcomes = [WriteOutcome.NOT_REACHED] * len(names)
        self._next = 0  # first block that is not decided
        self._ask = _ASK_FIRST
        self._freed = (-1, 0.0)  # what had been given back of the staging when the wait for it began, and when that was
        self._stopped = False

    def stop(self) -> None:
        """Nobody waits for the blocks any more. What fill reads from now on may be other bytes: it is not committed."""
        self._stopped = True

    def run(self) -> list[WriteOutcome]:
        while self._next < len(self._names):
            self._round()
            if self._next < len(self._names) and self._outcomes[self._next] in _FULL:
                break
        if self._require:
            require(self._outcomes)
        return self._outcomes

    def _left(self) -> float | None:
        """Seconds until the deadline, None if there is none. ExpiredError: it has passed, or the writer was stopped."""
        if self._stopped:
            raise ExpiredError("write: nobody waits for it any more")
        if self._deadline is None:
            return None
        left = self._deadline - time.monotonic()
        if left <= 0:
            raise ExpiredError(f"write: {self._next} of {len(self._names)} blocks were written in time")
        return left

    def _round(self) -> None:
        """Writes the leading blocks that have staging, or waits for some."""
        left = self._left()
        names = self._names[self._next : self._next + self._ask]
        with self._client.reserve(
            self._ns,
            names,
            first=self._first + self._next,
            parts=self._parts,
            timeout=self._patience(left),
            durable=self._durable,
            call_timeout=left,
        ) as reservation:
            decided = len(reservation.outcomes)
            for i, outcome in enumerate(reservation.outcomes):
                if outcome in _UNDECIDED:
                    decided = i
                    break
            for i in range(min(decided + 1, len(reservation.outcomes))):
                if reservation.outcomes[i] is not WriteOutcome.GRANTED and (i < decided or reservation.outcomes[i] in _FULL):
                    self._outcomes[self._next + i] = reservation.outcomes[i]
            if reservation.rows:
                try:
                    self._write(reservation)
                except ExpiredError:
                    reservation.abort(wait=False)  # there is no time left to wait for its end
                    raise
            elif not decided:
                if reservation.outcomes[0] not in _FULL:
                    self._wait(reservation)
                return
        self._next += decided
        self._ask = max(2 * decided, _ASK_LEAST)

    def _patience(self, left: float | None) -> float:
        """Seconds that the node may take to answer a Reserve."""
        return min(self._client.times.call if left is None else left, _DISK_SECONDS if self._durable else _ROOM_SECONDS)

    def _write(self, reservation: Reservation) -> None:
        parts = part_numbers(reservation.parts)
        for row, block in enumerate(reservation.blocks):
            for part in parts:
                page = reservation.page(row, part)
                if page is None:
                    continue
                self._left()  # raises where nobody waits any more
                value = self._fill(self._next + block, part, page)
                if value is not None:
                    put(page, value, f"block {self._next + block} part {part}")
        outcomes = reservation.commit(durable=self._durable, retention=self._retention, timeout=self._left())
        for block, outcome in zip(reservation.blocks, outcomes, strict=True):
            self._outcomes[self._next + block] = outcome

    def _wait(self, reservation: Reservation) -> None:
        """Waits until another reservation of this client gives staging back."""
        link = reservation.link
        with link.lock:
            alone = not link.reservations and not link.reserving
            link.freed.wait(_STAGING_POLL)
            if alone and not link.reservations and not link.reserving:
                raise NoSpaceError("the staging has no room for one block: raise staging_bytes")
            given, now = link.given, time.monotonic()
        if given != self._freed[0]:
            self._freed = given, now
        elif self._deadline is None and now - self._freed[1] > _HELD_SECONDS:
            raise NoSpaceError(
                f"write: open reservations hold all of the staging, and gave nothing back for {_HELD_SECONDS:g} s: commit "
                "or abort them first, raise staging_bytes, or give write a timeout to wait for them"
            )


def require(outcomes: Sequence[WriteOutcome]) -> None:
    """Raises what kept the first block that is not stored from it."""
    for i, outcome in enumerate(outcomes):
        if not outcome.stored:
            kind = _WHY.get(outcome, UnavailableError)
            raise kind(f"write: {i} of {len(outcomes)} blocks are stored, the next one was answered {outcome.name}")
