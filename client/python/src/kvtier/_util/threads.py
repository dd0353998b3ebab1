"""Thread pool helpers."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor


def start_pool(threads: int, name: str) -> ThreadPoolExecutor:
    """Create an executor and start all of its threads immediately.

    ThreadPoolExecutor starts threads lazily, so hitting a thread limit would otherwise raise from a
    later submit() and crash the engine.
    """
    executor = ThreadPoolExecutor(threads, thread_name_prefix=name)
    all_started = threading.Barrier(threads + 1)
    try:
        for _ in range(threads):
            executor.submit(all_started.wait)
        all_started.wait()
    except BaseException:
        all_started.abort()
        executor.shutdown()
        raise
    return executor
