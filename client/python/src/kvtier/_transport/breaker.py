"""The circuit breaker that detects a hung node, as a pure state machine."""

from __future__ import annotations

import enum

STALL_TICKS = 5  # silent ticks before the breaker opens
PING_TICKS = 2  # silent ticks before the node is pinged


class BreakerAction(enum.Enum):
    """What the caller of `tick` must do: probe the node, fail calls (TRIP) or resume them (RESET)."""

    NONE = "none"
    PING = "ping"
    TRIP = "trip"
    RESET = "reset"


class CircuitBreaker:
    """Opens when calls are in flight and the node sends nothing for STALL_TICKS intervals.

    A tick is silent if no response has arrived since the previous one. Late ticks are not counted.
    They mean that this process was descheduled or waiting for the GIL, and a node on the same
    machine may not have had a chance to run either.
    """

    def __init__(self, interval: float) -> None:
        self.interval = interval
        self.open = False
        self._last_tick: float | None = None
        self._responses = 0
        self._silent_ticks = 0

    def tick(self, now: float, in_flight: int, responses: int) -> BreakerAction:
        """Advance the breaker, given the calls in flight and the total responses received so far."""
        if self._last_tick is not None and now - self._last_tick < self.interval * 0.75:
            return BreakerAction.NONE  # early wake-up, not a tick
        on_time = self._last_tick is not None and now - self._last_tick < 2 * self.interval
        self._last_tick = now
        if responses != self._responses:
            self._responses = responses
            self._silent_ticks = 0
            if self.open:
                self.open = False
                return BreakerAction.RESET
            return BreakerAction.NONE

        if self.open:
            return BreakerAction.NONE
        if not in_flight:
            self._silent_ticks = 0
            return BreakerAction.NONE

        if not on_time:
            return BreakerAction.NONE
        self._silent_ticks += 1
        if self._silent_ticks == STALL_TICKS:
            self.open = True
            return BreakerAction.TRIP
        return BreakerAction.PING if self._silent_ticks == PING_TICKS else BreakerAction.NONE

    def pause(self) -> None:
        """Reset the timing state before the watchdog goes idle."""
        self._last_tick = None
        self._silent_ticks = 0
