"""The class that SGLang creates as its linker. It becomes the real one only if that can run.

SGLang refuses a linker that lacks an abstract method, and stops at a call whose arguments do not fit. So an engine
without the cache must not get the real linker. This module relies on as little of SGLang as possible.
"""

from __future__ import annotations

from typing import Any

from kvtier._integration.settings import Options
from kvtier.sglang.release import Release, complete_interface, find_moved_class

try:
    from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker
except ImportError:
    UnifiedCacheLinker = find_moved_class("UnifiedCacheLinker")


class KvtierLinker(UnifiedCacheLinker):  # type: ignore[misc]
    """Caches nothing, and accepts any arguments. Creating it returns `linker.KvtierLinker` if that may run."""

    # In this mode, SGLang asks the linker once for each request, and never during a forward pass.
    load_mode = "prefetch"
    prefetch_async_lookup = True
    layer_done_counter = None

    def __new__(cls, *args: Any, **options: Any) -> Any:
        """Raises IncompatibleError if the engine cannot have the cache although the settings require it."""
        release = Release.parse(Options(options.get("extra_config") or {}, "linker_extra_config"))
        return release.create_adapter("kvtier.sglang.linker", args, options) or super().__new__(cls)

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


complete_interface(KvtierLinker)
