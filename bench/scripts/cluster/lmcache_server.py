"""LMCache's server, with one pass of its eviction loop before each write.

It normally evicts once a second, in which a replay would fill the whole cache several times.
"""

import runpy
import threading
from typing import Any
from unittest import mock

from lmcache.v1.distributed.storage_controllers import eviction_controller
from lmcache.v1.distributed.storage_manager import StorageManager

controllers: list[Any] = []
lock = threading.Lock()
reserve_write = StorageManager.reserve_write


def evict_and_reserve(*args: Any, **kwargs: Any) -> Any:
    (controller,) = controllers
    one_pass = mock.patch.object(controller._stop_flag, "is_set", iter((False, True)).__next__)
    with lock, one_pass, mock.patch.object(eviction_controller, "time", no_sleep):
        controller.eviction_loop()
    return reserve_write(*args, **kwargs)


no_sleep = mock.Mock(wraps=eviction_controller.time, sleep=lambda _: None)
eviction_controller.L1EvictionController.start = lambda controller: controllers.append(controller)
StorageManager.reserve_write = evict_and_reserve
runpy.run_module("lmcache.cli.main", run_name="__main__")
