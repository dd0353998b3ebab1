"""The SGLang integration. See `kvtier.sglang.storage` for usage."""

from kvtier.sglang.storage import KvtierHiCache

__all__ = ["KvtierHiCache"]
