"""The vLLM types that annotations name must exist.

Nothing else would notice a wrong one: imports under TYPE_CHECKING never run, and mypy runs without vLLM.
"""

from __future__ import annotations

import ast
import pkgutil
from collections.abc import Iterator

import pytest
from test_imports import MODULES

from kvtier.vllm import release

# vLLM 0.35 replaced one class with the other, and compat.py accepts both.
OTHER_RELEASES_GROUP = "KVCacheGroupSpec" if release.current() >= (0, 35) else "KVCacheGroup"


def annotated_types(source: str) -> Iterator[str]:
    """Yield the full name of everything from vLLM in a module's annotations."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module.partition(".")[0] == "vllm":
            imported |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}

    annotations = [getattr(node, field, None) for node in nodes for field in ("annotation", "returns")]
    for annotation in filter(None, annotations):
        for part in ast.walk(annotation):
            match part:
                case ast.Name(name) if name in imported:
                    yield imported[name]
                case ast.Attribute(ast.Name(module), name) if module in imported:
                    yield f"{imported[module]}.{name}"


TYPES = {name for path in MODULES.values() for name in annotated_types(path.read_text())}


def test_types_are_found() -> None:
    assert {"vllm.v1.request.Request", "vllm.v1.kv_offload.base.LookupResult"} <= TYPES


@pytest.mark.parametrize("name", sorted(TYPES - {f"vllm.v1.kv_cache_interface.{OTHER_RELEASES_GROUP}"}))
def test_type_exists(name: str) -> None:
    pkgutil.resolve_name(name)
