"""Fork detection. A client cannot be used in a forked child, which lacks its threads."""

from __future__ import annotations

import ctypes
import os
from typing import Any

_forks = 0
_live: dict[int, Any] = {}  # by id, this process's objects that keep_after_fork registered


def count() -> int:
    """Return the number of forks since this package was imported."""
    return _forks


def keep_after_fork(obj: Any) -> None:
    """Keep obj alive forever in forked children.

    gRPC objects cannot be destroyed without their threads, which a child does not inherit.
    """
    _live[id(obj)] = obj


def unregister(obj: Any) -> None:
    """Undo `keep_after_fork` once obj has been closed by the process that created it."""
    _live.pop(id(obj), None)


def _after_fork_in_child() -> None:
    global _forks
    _forks += 1
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(list(_live.values())))  # a global would be freed when the child exits
    _live.clear()


os.register_at_fork(after_in_child=_after_fork_in_child)
