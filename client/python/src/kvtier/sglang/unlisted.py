"""Finds SGLang's settings and variables that count towards the namespace. See _integration/unlisted.py."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import msgspec
import sglang

from kvtier._integration.unlisted import EngineSource, hardware, without_declared, without_listed

HARMLESS_FILE = Path(__file__).with_name("harmless.txt")

# The skipped parts are other programs, which a language model's scheduler does not run.
SOURCE = EngineSource(
    tuple(sglang.__path__), prefixes=("SGLANG_", "SGL_"), skipped=("benchmark", "lang", "multimodal_gen", "test")
)


def find(server_args: Any) -> dict[str, Any]:
    """Return the values that may change a page, by name.

    Args:
        server_args: SGLang's ServerArgs. It holds what the user has given. What SGLang derives from that would
            separate prefill from decode engines, and replicas on different GPUs.
    """
    found = {"sglang_version": str(sglang.__version__)}  # another build of a release can have other defaults
    found |= hardware() | _variables()
    for name, default in defaults(server_args).items():
        value = getattr(server_args, name)
        if value != default:
            found[name] = value
    return without_declared(without_listed(found, HARMLESS_FILE))


def defaults(server_args: Any) -> dict[str, Any]:
    """Return the default of each field of SGLang's ServerArgs."""
    return {
        field.name: field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        for field in msgspec.structs.fields(server_args)
    }


def _variables() -> dict[str, Any]:
    """Return the variables that SGLang reads, unless they act as if they were not set."""
    from sglang.srt.environ import EnvField, envs

    found = {}
    for name, text in os.environ.copy().items():
        declaration = getattr(envs, name, None)
        is_read_by_name = name in SOURCE.variables
        if not isinstance(declaration, EnvField):
            if is_read_by_name:
                found[name] = text
            continue

        # Parsing makes "1" equal to "true", and reads a JSON value from the file that the variable names.
        try:
            value = declaration.get()
        except ValueError:
            value = text

        # A default that depends on the machine is a function, and so differs from every value.
        if is_read_by_name or value != declaration.default:
            found[name] = value
    return found
