"""Thread pool helpers."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

_SETUP_TIMEOUT = 120.0  # seconds


def start_pool(threads: int, name: str, setup: Callable[[], None] = lambda: None) -> ThreadPoolExecutor:
    """Create an executor, start all of its threads immediately, and call setup once on each.

    ThreadPoolExecutor starts threads lazily, so hitting a thread limit would otherwise raise from a
    later submit() and crash the engine. Its own initializer reports a failure just as late.

    Raises:
        Exception: Whatever setup has raised, or TimeoutError if it does not return.
    """
    executor = ThreadPoolExecutor(threads, thread_name_prefix=name)
    all_started = threading.Barrier(threads)

    def start() -> None:
        all_started.wait()  # so that no thread takes two of these tasks
        setup()

    try:
        for started in [executor.submit(start) for _ in range(threads)]:
            started.result(_SETUP_TIMEOUT)
    except BaseException:
        all_started.abort()
        executor.shutdown(wait=False)
        raise
    return executor
