"""A condition variable that asyncio code can also wait on."""

from __future__ import annotations

import threading
from collections.abc import Callable


class ObservableCondition(threading.Condition):
    """A Condition whose notify_all also calls `listeners`.

    Listeners run with the lock held and must not block or raise.
    """

    def __init__(self) -> None:
        super().__init__()
        self.listeners: list[Callable[[], None]] = []

    def notify_all(self) -> None:
        super().notify_all()
        for listener in self.listeners:
            listener()
