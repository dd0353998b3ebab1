"""Hooks into events that SGLang reports to neither a linker nor a storage backend.

It uses the hook registry of SGLang's plugin API. Only a hook from `wrap` can change a result.
"""

from __future__ import annotations

import functools
import inspect
import pkgutil
from collections.abc import Callable, Mapping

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
    from sglang.srt.plugins.hook_registry import HookType

    _install(target, hook, HookType.AFTER if after else HookType.BEFORE)


@functools.cache
def wrap(target: str, hook: Callable[..., object]) -> None:
    """Like `observe`, but call hook instead of the function, which becomes its first argument."""
    from sglang.srt.plugins.hook_registry import HookType

    _install(target, hook, HookType.AROUND)


def find_mismatches(expected: Mapping[str, tuple[str, ...]]) -> list[str]:
    """Describe each function, by its dotted path below sglang.srt, that lacks exactly the given parameters."""
    mismatches = []
    for target, wanted in expected.items():
        try:
            found = tuple(inspect.signature(pkgutil.resolve_name(f"sglang.srt.{target}")).parameters)
        except (ImportError, AttributeError):
            mismatches.append(f"no {target}")
            continue
        if found != wanted:
            mismatches.append(f"{target} takes ({', '.join(found)}), want ({', '.join(wanted)})")
    return mismatches


def _install(target: str, hook: Callable[..., object], kind: object) -> None:
    from sglang.srt.plugins.hook_registry import HookRegistry

    path = f"sglang.srt.{target}"
    original = pkgutil.resolve_name(path)
    HookRegistry.register(path, hook, kind)
    HookRegistry.apply_hooks()
    if pkgutil.resolve_name(path) is original:
        raise IncompatibleError(f"cannot observe {path}: disable the SGLang plugin that hooks it (SGLANG_PLUGINS)")
