"""The time of the simulated GPUs and clients, in seconds."""

from __future__ import annotations

import time

_fake_now: float | None = None
_stretch = 1.0


def set_fake_time(moment: float) -> None:
    """Set the clock, and make sleeping advance it at once. From then on, only one thread of this process may use it."""
    global _fake_now
    _fake_now = moment


def set_stretch(factor: float) -> None:
    """Make each of the clock's seconds take so many real ones. Call it before anything reads the clock."""
    global _stretch
    _stretch = factor


def real_rate(rate: float) -> float:
    """Convert an amount per second of this clock to the amount per real second."""
    return rate / _stretch


def now() -> float:
    return time.monotonic() / _stretch if _fake_now is None else _fake_now


def sleep_until(moment: float) -> None:
    global _fake_now
    if _fake_now is None:
        time.sleep(max(moment - now(), 0) * _stretch)
    else:
        _fake_now = max(_fake_now, moment)


def sleep(seconds: float) -> None:
    sleep_until(now() + seconds)
