"""Decides whether an adapter may run on the installed SGLang."""

from __future__ import annotations

import functools
import importlib
import inspect
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import sglang

from kvtier._integration import releases
from kvtier._integration.compat import SGLANG, Requirements, check_engine, merge, run_without_cache
from kvtier._integration.settings import Options
from kvtier.errors import IncompatibleError, InvalidError

TESTED_RELEASE = releases.format_version(releases.SGLANG.newest)

_EMPTY_RESULTS: dict[str, Callable[[], Any]] = {"bool": bool, "int": int, "float": float, "list": list, "dict": dict}


class UncacheableError(IncompatibleError):
    """The engine can run, but only without the cache."""


@dataclass(frozen=True)
class Release:
    """What to do on a release that the adapters were not tested with."""

    allow_untested: bool
    fatal: bool  # stop the engine instead of running it without the cache

    @classmethod
    def parse(cls, options: Options) -> Release:
        return cls(
            allow_untested=options.choice("allow_untested_version", (False, True)),
            fatal=options.choice("fail_on_untested_version", (False, True)),
        )

    @staticmethod
    def is_tested() -> bool:
        return releases.SGLANG.includes(str(sglang.__version__))

    @classmethod
    def name(cls) -> str:
        """Return the release's part of a namespace. An untested one shares pages with no other version."""
        return TESTED_RELEASE if cls.is_tested() else f"untested-{sglang.__version__}"

    def create_adapter(
        self, module: str, args: Sequence[Any], options: dict[str, Any], refusal: type[Exception] = InvalidError
    ) -> Any:
        """Return the result of `create` in an adapter's module, or None if the engine must run without the cache.

        Args:
            module: It is imported only if the release is tested, or if the settings allow an untested one.
            args: SGLang's positional arguments.
            options: SGLang's keyword arguments.
            refusal: Like InvalidError, it stops the engine on any release.

        Raises:
            IncompatibleError: The engine cannot have the cache, although the settings require it.
        """
        try:
            self._check_version()
            return importlib.import_module(module).create(*args, **options)
        except UncacheableError as e:
            reason = str(e)
        except Exception as e:
            # Even a build that calls itself the tested release may lack a module.
            is_misfit = isinstance(e, ImportError) or not self.is_tested()
            if not is_misfit or isinstance(e, (InvalidError, refusal)):
                raise
            reason = f"the adapter does not fit SGLang {sglang.__version__} ({e}): use {releases.SGLANG}"

        run_without_cache(reason, self.fatal)
        disabled_gauge().set(1)
        return None

    def _check_version(self) -> None:
        """Raise UncacheableError if the release is untested, unless the settings allow that."""
        if not self.is_tested() and not self.allow_untested:
            raise UncacheableError(
                f"SGLang {sglang.__version__} is untested; kvtier works with {releases.SGLANG}: install that, "
                'upgrade kvtier, or set "allow_untested_version": true'
            )


def find_moved_class(name: str) -> Any:
    """Return a class from whichever module SGLang has imported it into. Raises ImportError if there is none."""
    for path, module in list(sys.modules.items()):
        if path.startswith("sglang.") and name in getattr(module, "__dict__", ()):
            return vars(module)[name]
    raise ImportError(f"SGLang {sglang.__version__} has no {name}: start it without kvtier, or use {releases.SGLANG}")


def complete_interface(inert: type[Any]) -> None:
    """Give a class whatever its base class requires and it lacks, including anything that a later release adds.

    Attributes are None. Methods accept any arguments, and return an empty value of their declared type.
    """
    for name in inspect.get_annotations(inert.__mro__[1]):
        if not hasattr(inert, name):
            setattr(inert, name, None)

    for name in inert.__abstractmethods__:
        member = getattr(inert, name)
        is_property = isinstance(member, property)
        stub = _stub_for(member.fget if is_property else member)
        setattr(inert, name, property(stub) if is_property else staticmethod(stub))
    inert.__abstractmethods__ = frozenset()


def _stub_for(function: Any) -> Callable[..., Any]:
    declared = inspect.get_annotations(function).get("return")
    text = declared if isinstance(declared, str) else getattr(declared, "__name__", "")
    kind = "" if text.endswith("None") else re.split(r"\W", text)[0].lower()
    empty = _EMPTY_RESULTS.get(kind, lambda: None)
    return lambda *_, **__: empty()


def check_interface(adapter: type, requirements: Requirements, mismatches: Sequence[str] = ()) -> None:
    """Raise UncacheableError if SGLang lacks something that an adapter uses. mismatches are those of its hooks."""
    try:
        check_engine(adapter, merge(SGLANG, requirements), str(releases.SGLANG), mismatches)
    except IncompatibleError as e:
        raise UncacheableError(str(e)) from e


@functools.cache
def disabled_gauge() -> Any:
    """Create a series that SGLang's /metrics collects from all its processes."""
    from prometheus_client import Gauge  # imported late, once SGLang has chosen the directory for that

    help_text = "1 if the engine started without a usable cache. Its log has the reason."
    return Gauge("sglang:kvtier_disabled", help_text, multiprocess_mode="max")
