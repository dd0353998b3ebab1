"""Keeps signal handlers from interrupting code that cannot survive it.

A handler runs on the main thread between any two bytecodes, and may raise, as with Ctrl-C. That can
leave a threading.Condition locked forever, in this package or inside gRPC.
"""

from __future__ import annotations

import _thread
import functools
import os
import queue
import sys
import threading
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

# A job is a call, and a queue for its result and its exception.
_Job = tuple[Callable[[], Any], "queue.SimpleQueue[tuple[Any, BaseException | None]]"]

_idle_helpers: list[queue.SimpleQueue[_Job]] = []  # one, plus one per call that was abandoned while it ran
os.register_at_fork(after_in_child=_idle_helpers.clear)


def shielded(function: Callable[P, T]) -> Callable[P, T]:
    """Make calls from the main thread run on a helper thread.

    An interrupt ends only the wait. The call completes, and its result is dropped, so whatever the
    result holds needs a finalizer.
    """

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        helper = _take_helper() if threading.get_ident() == threading.main_thread().ident else None
        if helper is None:
            return function(*args, **kwargs)

        outcome: queue.SimpleQueue[tuple[T, BaseException | None]] = queue.SimpleQueue()
        helper.put((functools.partial(function, *args, **kwargs), outcome))
        result, error = outcome.get()
        if error is None:
            return result
        try:
            raise error
        finally:
            del error  # its traceback refers to this frame

    return call


def _take_helper() -> queue.SimpleQueue[_Job] | None:
    """Return the queue of an idle helper thread, or None if no thread can run."""
    if sys.is_finalizing():
        return None
    if _idle_helpers:
        return _idle_helpers.pop()

    jobs: queue.SimpleQueue[_Job] = queue.SimpleQueue()
    try:
        _thread.start_new_thread(_serve, (jobs,))  # threading.Thread.start waits on a Condition
    except RuntimeError:
        return None
    return jobs


def _serve(jobs: queue.SimpleQueue[_Job]) -> None:
    while True:
        function, outcome = jobs.get()
        done: list[tuple[Any, BaseException | None]] = []
        try:
            done.append((function(), None))
        except BaseException as e:
            done.append((None, e))

        # Keep no reference, so that the caller decides when the arguments and the result are freed.
        del function
        _idle_helpers.append(jobs)
        outcome.put(done.pop())
        del outcome
