"""Fork detection. A client cannot be used in a forked child, which lacks its threads."""

from __future__ import annotations

import os
from typing import Any

_forks = 0
_inherited: list[Any] = []  # the parent's objects, never freed in this process
_live: list[Any] = []  # this process's objects, registered by keep_after_fork


def count() -> int:
    """Return the number of forks since this package was imported."""
    return _forks


def keep_after_fork(obj: Any) -> None:
    """Keep obj alive forever in forked children.

    gRPC objects cannot be destroyed without their threads, which a child does not inherit.
    """
    _live.append(obj)


def unregister(obj: Any) -> None:
    """Undo `keep_after_fork` once obj has been closed by the process that created it."""
    for i, candidate in enumerate(_live):
        if candidate is obj:
            del _live[i]
            return


def _after_fork_in_child() -> None:
    global _forks
    _forks += 1
    _inherited.extend(_live)
    _live.clear()


os.register_at_fork(after_in_child=_after_fork_in_child)
