"""Decides whether an adapter may run on the installed SGLang."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import sglang

from kvtier._integration import releases
from kvtier._integration.compat import SGLANG, Requirements, check_engine, merge, run_without_cache
from kvtier._integration.settings import Options
from kvtier.errors import IncompatibleError

TESTED_RELEASE = releases.format_version(releases.SGLANG.newest)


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

    def check_version(self) -> None:
        """Raise UncacheableError if the release is untested, unless the settings allow that."""
        if not self.is_tested() and not self.allow_untested:
            raise UncacheableError(
                f"SGLang {sglang.__version__} is untested; kvtier works with {releases.SGLANG}: install that, "
                'upgrade kvtier, or set "allow_untested_version": true'
            )

    @staticmethod
    def describe_misfit(error: Exception) -> str:
        """Explain that an adapter has failed to start, because SGLang has changed."""
        return f"the adapter does not fit SGLang {sglang.__version__} ({error}): use {releases.SGLANG}"

    def disable_cache(self, reason: str) -> None:
        """Report that the engine runs without the cache. Raises IncompatibleError if the settings require it."""
        run_without_cache(reason, self.fatal)
        disabled_gauge().set(1)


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
