"""The SGLang integration. See `kvtier.sglang.linker` for usage, and `storage` for what the linker refuses."""

import importlib
from typing import Any

_MODULES = {"KvtierLinker": "inert", "KvtierHiCache": "inert_storage"}


def __getattr__(name: str) -> Any:
    """Import an adapter on first use, so that it does not need the other one's SGLang interface."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
