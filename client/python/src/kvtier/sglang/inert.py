"""The class that SGLang creates as its linker. It becomes the real one only if that can run.

SGLang refuses a linker that lacks an abstract method, and stops at a call whose arguments do not fit. So an engine
without the cache must not get the real linker. This module relies on as little of SGLang as possible.
"""

from __future__ import annotations

import importlib
from typing import Any

from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker

from kvtier._integration.settings import Options
from kvtier.errors import InvalidError
from kvtier.sglang.release import Release, UncacheableError


class KvtierLinker(UnifiedCacheLinker):  # type: ignore[misc]
    """Caches nothing, and accepts any arguments. Creating it returns `linker.KvtierLinker` if that may run."""

    # In this mode, SGLang asks the linker once for each request, and never during a forward pass.
    load_mode = "prefetch"
    prefetch_async_lookup = True
    layer_done_counter = None

    def __new__(cls, *args: Any, **options: Any) -> Any:
        """Raises IncompatibleError if the engine cannot have the cache although the settings require it."""
        release = Release.parse(Options(options.get("extra_config") or {}, "linker_extra_config"))
        try:
            release.check_version()
            return importlib.import_module("kvtier.sglang.linker").create(*args, **options)
        except UncacheableError as e:
            reason = str(e)
        except ImportError as e:  # even a build that calls itself the tested release may lack a module
            reason = release.describe_misfit(e)
        except Exception as e:
            if release.is_tested() or isinstance(e, InvalidError):
                raise
            reason = release.describe_misfit(e)
        release.disable_cache(reason)
        return super().__new__(cls)

    def __init__(self, *_: Any, **__: Any) -> None:
        self.pools: dict[Any, Any] = {}  # SGLang transfers only the pools named here

    def submit_lookup(self, *_: Any, **__: Any) -> None:
        return None

    def lookup(self, *_: Any, **__: Any) -> list[int]:
        return []

    def start_layer_wise_loading(self, *_: Any, **__: Any) -> int:
        return -1

    def finish_layer_wise_loading(self, *_: Any, **__: Any) -> bool:
        return True

    def num_completed_offloads(self, *_: Any, **__: Any) -> int:
        return 0


# The remaining abstract methods, including any that a later release adds, do nothing. None declines a load or a save.
for _method in KvtierLinker.__abstractmethods__:
    setattr(KvtierLinker, _method, lambda *_, **__: None)
KvtierLinker.__abstractmethods__ = frozenset()
