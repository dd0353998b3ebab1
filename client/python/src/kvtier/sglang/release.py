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
    def name() -> str:
        """Return the release's part of a namespace. An untested one shares pages with no other version."""
        version = str(sglang.__version__)
        return TESTED_RELEASE if releases.SGLANG.includes(version) else f"untested-{version}"

    def is_usable(self, adapter: type, requirements: Requirements, mismatches: Sequence[str] = ()) -> bool:
        """Return whether the adapter may cache, and otherwise log why not. mismatches are those of its hooks.

        Raises:
            IncompatibleError: It may not, and the settings require the cache.
        """
        problems = list(mismatches)
        if self.name() != TESTED_RELEASE and not self.allow_untested:
            problems.append("this release is untested (set allow_untested_version to try it)")
        try:
            check_engine(adapter, merge(SGLANG, requirements), str(releases.SGLANG), problems)
        except IncompatibleError as e:
            self.disable_cache(str(e))
            return False
        return True

    def disable_cache(self, reason: str) -> None:
        """Report that the engine runs without the cache. Raises IncompatibleError if the settings require it."""
        run_without_cache(reason, self.fatal)
        disabled_gauge().set(1)


@functools.cache
def disabled_gauge() -> Any:
    """Create a series that SGLang's /metrics collects from all its processes."""
    from prometheus_client import Gauge  # imported late, once SGLang has chosen the directory for that

    help_text = "1 if the engine started without a usable cache. Its log has the reason."
    return Gauge("sglang:kvtier_disabled", help_text, multiprocess_mode="max")
