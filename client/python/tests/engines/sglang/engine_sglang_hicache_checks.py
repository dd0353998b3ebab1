"""Fails when an SGLang release adds a check that names HiCache, but not linkers.

Such a check may guard state that no offloading copies, and a linker would then give wrong hits.
"""

from __future__ import annotations

import ast
import importlib.util
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from launcher import ROOT

REVIEWED = ROOT / "client/python/tests/testdata/sglang_hicache_checks.txt"
OWN_OFFLOADING = re.compile(r"""[."'](enable_hierarchical_cache|enable_lmcache)\b""")


def checks_in(node: ast.AST, function: str = "module") -> Iterator[str]:
    """Yield the enclosing function of each whole expression that reads such a setting, but not a linker's."""
    if isinstance(node, ast.expr):
        code = ast.unparse(node)
        if OWN_OFFLOADING.search(code) and "external_linker" not in code:
            yield function
        return
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = node.name
    for child in ast.iter_child_nodes(node):
        yield from checks_in(child, function)


def installed_checks() -> set[str]:
    """Return "file:function count" for each function that has any."""
    root = Path(importlib.util.find_spec("sglang").submodule_search_locations[0], "srt")
    counts: Counter[str] = Counter()
    for file in root.rglob("*.py"):
        source = file.read_text(encoding="utf-8")
        if OWN_OFFLOADING.search(source):
            counts.update(f"{file.relative_to(root)}:{function}" for function in checks_in(ast.parse(source)))
    return {f"{place} {count}" for place, count in counts.items()}


def test_every_check_for_hicache_is_reviewed() -> None:
    reviewed = {line for line in REVIEWED.read_text().splitlines() if line and not line.startswith("#")}
    assert installed_checks() == reviewed, f"review them for sglang/side_state.py, and update {REVIEWED.name}"


@pytest.mark.parametrize(
    ("body", "count"),
    [
        ("assert not cfg.enable_hierarchical_cache", 1),
        ("assert not getattr(cfg, 'enable_hierarchical_cache')", 1),
        ("assert not (cfg.enable_hierarchical_cache or cfg.enable_unified_cache_external_linker)", 0),
        ("assert not cfg.enable_hierarchical_cache; print(cfg.enable_unified_cache_external_linker)", 1),
    ],
)
def test_search_finds_a_check_for_hicache(body: str, count: int) -> None:
    assert list(checks_in(ast.parse(f"def check(cfg): {body}"))) == ["check"] * count
