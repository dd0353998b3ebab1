"""The import graph must be acyclic, including TYPE_CHECKING and function-level imports."""

from __future__ import annotations

import ast
import graphlib
from collections.abc import Iterator
from pathlib import Path

import pytest

SRC = Path(__file__).parents[2] / "src"
MODULES = {
    ".".join(path.relative_to(SRC).with_suffix("").parts).removesuffix(".__init__"): path for path in SRC.rglob("*.py")
}


def imported_modules(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, f"{path}: use absolute imports"
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                yield submodule if submodule in MODULES else str(node.module)


def type_imports(tree: ast.Module) -> Iterator[ast.ImportFrom]:
    """Yield a module's imports under TYPE_CHECKING, which never run."""
    for node in tree.body:
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            yield from (statement for statement in node.body if isinstance(statement, ast.ImportFrom))


@pytest.mark.parametrize("depth", [None, 2], ids=["modules", "subpackages"])
def test_no_import_cycles(depth: int | None) -> None:
    def graph_node(module: str) -> str:
        return ".".join(module.split(".")[:depth])

    graph: graphlib.TopologicalSorter[str] = graphlib.TopologicalSorter()
    for module, path in MODULES.items():
        dependencies = {graph_node(name) for name in imported_modules(path) if name in MODULES}
        graph.add(graph_node(module), *dependencies - {graph_node(module)})

    assert "kvtier.client" in list(graph.static_order())  # raises CycleError
