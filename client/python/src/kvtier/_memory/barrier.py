"""Orders this thread's accesses to memory that it shares with the node."""

import threading


def memory_barrier() -> None:
    """Complete earlier loads and stores before later ones, which arm64 may otherwise reorder.

    Python has no fence, but its locks use atomic instructions. On arm64, earlier accesses cannot
    pass a release, later ones cannot pass an acquire, and an acquire cannot pass an earlier release.
    """
    lock = threading.Lock()  # private, so that it never blocks, even in a finalizer
    lock.acquire()
    lock.release()
    lock.acquire()
