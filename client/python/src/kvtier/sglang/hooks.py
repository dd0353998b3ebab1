"""Observes events that SGLang reports to neither a linker nor a storage backend.

It uses the hook registry of SGLang's plugin API. No hook changes an argument or a result.
"""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Callable

from kvtier.errors import IncompatibleError


@functools.cache
def observe(target: str, hook: Callable[..., None], after: bool = False) -> None:
    """Call hook whenever SGLang calls a function. Repeating this has no effect.

    Args:
        target: The function's dotted path below sglang.srt.
        hook: Gets the function's arguments.
        after: Call hook once the function has returned, with its result as the first argument.

    Raises:
        IncompatibleError: SGLang did not install the hook.
    """
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    path = f"sglang.srt.{target}"
    original = pkgutil.resolve_name(path)
    HookRegistry.register(path, hook, HookType.AFTER if after else HookType.BEFORE)
    HookRegistry.apply_hooks()
    if pkgutil.resolve_name(path) is original:
        raise IncompatibleError(f"cannot observe {path}: disable the SGLang plugin that hooks it (SGLANG_PLUGINS)")
