"""The time of the simulated GPUs and clients, in seconds."""

from __future__ import annotations

import time

_fake_now: float | None = None


def use_fake_time() -> None:
    """Make sleeping advance the clock at once. From then on, only one thread of this process may use it."""
    global _fake_now
    _fake_now = 0.0


def now() -> float:
    return time.monotonic() if _fake_now is None else _fake_now


def sleep_until(moment: float) -> None:
    global _fake_now
    if _fake_now is None:
        time.sleep(max(moment - time.monotonic(), 0))
    else:
        _fake_now = max(_fake_now, moment)


def sleep(seconds: float) -> None:
    sleep_until(now() + seconds)
