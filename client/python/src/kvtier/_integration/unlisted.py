"""Keeps engines apart whose settings may compute different pages.

Engines have hundreds of settings and variables, and each release adds more. So every one that is not at its
default counts towards the namespace, unless it is listed as harmless: by the adapter's harmless.txt, or by the
user. A name that is missing from the list costs hits, but never a correct answer.

This module imports neither PyTorch nor an engine.
"""

from __future__ import annotations

import functools
import json
import logging
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import blake3

log = logging.getLogger("kvtier")

HARMLESS_VARIABLE = "KVTIER_HARMLESS_SETTINGS"

# The limits of Hello.setting_digests.
_MAX_REPORTED = 128
_MAX_NAME_BYTES = 96

_SOURCE_SUFFIXES = (".py", ".cu", ".cuh", ".cpp", ".h", ".hpp", ".hip")  # kernels that are compiled at run time, too
# One pattern for each kind of quote, because a pattern that begins with a literal is several times faster.
_QUOTED_NAMES = (re.compile(rb'"([A-Z][A-Z0-9_]+)"'), re.compile(rb"'([A-Z][A-Z0-9_]+)'"))
# What surrounds a variable's name in getenv("A"), environ["A"], get_bool_env_var("A"), A_ENV = "A" and
# "A" in os.environ.
_BEFORE_A_READ = re.compile(rb"(?i)env[\w.]*(\(|\[| = \(?)\s*$")
_AFTER_A_READ = re.compile(rb"\s+(not )?in os\.environ")
_IS_SET_CALL = re.compile(rb"envs\.(\w+)\.is_set\(")
_CONTEXT_BYTES = 80


def without_listed(settings: Mapping[str, Any], harmless_file: Path) -> dict[str, Any]:
    """Return the settings that a file does not list as harmless.

    The file has entries separated by white space, and comments that begin with "#". An entry is a name, a
    prefix followed by "*", or "name=value" if only that value is harmless.
    """
    entries = set(re.sub("#.*", "", harmless_file.read_text()).split())
    prefixes = tuple(entry.removesuffix("*") for entry in entries if entry.endswith("*"))
    return {
        name: value
        for name, value in settings.items()
        if entries.isdisjoint((name, f"{name}={value}")) and not name.startswith(prefixes)
    }


def without_declared(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that the user has not declared harmless."""
    declared = declared_harmless()
    return {name: value for name, value in settings.items() if name not in declared}


def declared_harmless() -> set[str]:
    """Return the names that the user has declared harmless. "--attention-backend" stands for attention_backend."""
    words = os.environ.get(HARMLESS_VARIABLE, "").replace(",", " ").split()
    return {word.removeprefix("--").replace("-", "_") for word in words}


def revision_part(settings: Mapping[str, Any]) -> str:
    """Return what the settings add to a layout's revision."""
    return f"settings-{digest(settings)}" if settings else ""


def announce(settings: Mapping[str, Any]) -> dict[str, int]:
    """Log the names of the settings that count, and return the `setting_digests` of the engine's Client.

    Values may be secrets, so neither the log nor the node gets them.
    """
    names = sorted(settings)
    if names:
        log.info("kvtier: pages are shared only with engines that have the same %s", ", ".join(names))
    if declared := declared_harmless():
        log.info("kvtier: %s declares that no page depends on %s", HARMLESS_VARIABLE, ", ".join(sorted(declared)))

    # The node refuses a longer report. What is left out here still counts towards the namespace.
    valid_names = [name for name in names if re.fullmatch(rf"\w{{1,{_MAX_NAME_BYTES}}}", name, re.ASCII)]
    return {name: int(digest(settings[name])[:8], 16) for name in valid_names[:_MAX_REPORTED]}


def digest(value: Any) -> str:
    """Return 32 hexadecimal digits that are equal in all processes for equal values."""
    return blake3.blake3(json.dumps(value, sort_keys=True, default=_encode).encode()).hexdigest(16)


def _encode(value: Any) -> Any:
    if isinstance(value, set | frozenset):
        return sorted(map(repr, value))  # their order differs between processes
    return repr(value)


def hardware() -> dict[str, str]:
    """Return the properties of this process's GPU that count like settings.

    On ROCm, the architecture selects the FP8 format, and whether index keys are stored rotated.
    """
    import torch

    if not torch.version.hip or not torch.cuda.is_available():
        return {}
    target = torch.cuda.get_device_properties(torch.cuda.current_device()).gcnArchName  # "gfx942:sramecc+:xnack-"
    return {"gpu_architecture": target.partition(":")[0]}


@dataclass(frozen=True)
class EngineSource:
    """The installed source of an engine, which reads many variables that the engine does not declare.

    Searching it keeps out the variables of Kubernetes, of images and of users, which often have the engine's
    prefix and differ between replicas.
    """

    roots: tuple[str, ...]  # the package's __path__
    prefixes: tuple[str, ...]  # a quoted name with one of these is a variable, wherever it appears
    skipped: tuple[str, ...]  # files and folders directly under a root

    @functools.cached_property
    def variables(self) -> frozenset[str]:
        """The variables that the source reads by name, or of which it asks whether they are set.

        For these, even the declared default may act differently from no value at all. The first access reads
        the whole source, which takes about a second.
        """
        return frozenset(name for file in self._files() for name in self._variables_in(file.read_bytes()))

    def _files(self) -> Iterator[Path]:
        for root in self.roots:
            for folder, subfolders, files in os.walk(root):
                skipped = ("__pycache__", *self.skipped) if folder == root else ("__pycache__",)
                subfolders[:] = [name for name in subfolders if name not in skipped]
                paths = (Path(folder, name) for name in files if name.endswith(_SOURCE_SUFFIXES))
                yield from (path for path in paths if path.name not in skipped and path.is_file())

    def _variables_in(self, source: bytes) -> Iterator[str]:
        yield from (name.decode() for name in _IS_SET_CALL.findall(source))
        for pattern in _QUOTED_NAMES:
            for quoted in pattern.finditer(source):
                name = quoted[1].decode()
                before = source[max(quoted.start() - _CONTEXT_BYTES, 0) : quoted.start()]
                is_read = _BEFORE_A_READ.search(before) or _AFTER_A_READ.match(source, quoted.end())
                if is_read or name.startswith(self.prefixes):
                    yield name
