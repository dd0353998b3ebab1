"""The class that SGLang creates as its storage backend. Like the linker in `inert`, it may become the real one."""

from __future__ import annotations

import sys
from typing import Any

from kvtier._integration.settings import Options
from kvtier.errors import IncompatibleError
from kvtier.sglang.release import Release, complete_interface, find_moved_class

try:
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorage
except ImportError:
    HiCacheStorage = find_moved_class("HiCacheStorage")


class KvtierHiCache(HiCacheStorage):  # type: ignore[misc]
    """Stores nothing, and accepts any arguments. Creating it returns `storage.KvtierHiCache` if that may run."""

    def __new__(cls, *args: Any, **options: Any) -> Any:
        """Raises IncompatibleError if the settings require the cache, or if HiCache itself would give wrong hits."""
        config = args[0] if args else options.get("storage_config")
        release = Release.parse(Options(dict(getattr(config, "extra_config", None) or {}), "the extra config"))
        backend = release.create_adapter("kvtier.sglang.storage", args, options, refusal=IncompatibleError)
        return backend or super().__new__(cls)

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    # SGLang loads nothing that these two have not found.

    def batch_exists(self, *_: Any, **__: Any) -> int:
        return 0

    def batch_exists_v2(self, *_: Any, **__: Any) -> Any:
        return sys.modules[HiCacheStorage.__module__].PoolTransferResult.empty()

    def batch_set_v1(self, keys: list[str], *_: Any, **__: Any) -> list[bool]:
        return [False] * len(keys)

    def batch_set_v2(self, transfers: Any, *_: Any, **__: Any) -> dict[str, list[bool]]:
        return {transfer.name: [False] * len(transfer.keys or ()) for transfer in transfers}


complete_interface(KvtierHiCache)
