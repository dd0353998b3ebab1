"""The adapters' startup checks must list everything that they use of an engine.

Without site packages, mypy gives every object of an engine the type Any. So each attribute of such an
object must be in the adapter's tables, or be listed here as another library's. The engine tests, which
run the startup checks, then show that each entry exists in the class under which it is listed.

The same analysis compares docs/design/engine-interfaces.md with the code, in both directions.
"""

from __future__ import annotations

import ast
import functools
import gc
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from launcher import ROOT
from mypy import build, nodes, types
from mypy.modulefinder import BuildSource
from mypy.options import Options
from mypy.server.subexpr import get_subexpressions
from test_imports import MODULES, SRC, imported_modules, type_imports

from kvtier._integration import compat
from kvtier.vllm import requirements

ENGINES = ("vllm", "sglang", "lmcache")
# The modules that each adapter starts from, and the tables that it checks.
ADAPTERS = {
    "connector": (
        ["vllm.connector", "vllm.untested", "vllm.plugin", "vllm.inplace.plugin"],
        [requirements.CONNECTOR, requirements.SCHEDULER_HOOKS],
    ),
    "middleware": (["vllm.middleware"], [requirements.MIDDLEWARE]),
    "tier": (["vllm_tier"], [requirements.TIER]),
    "LMCache connector": (["vllm_lmcache"], [compat.LMCACHE_CONNECTOR, compat.LMCACHE, requirements.IDENTITY]),
    "LMCache": (["lmcache"], [compat.LMCACHE]),
    "SGLang linker": (["sglang.linker", "sglang.inert"], [compat.SGLANG, compat.SGLANG_LINKER]),
    "SGLang storage": (["sglang.storage", "sglang.inert_storage"], [compat.SGLANG, compat.SGLANG_STORAGE]),
}
# Names in shared modules that only another adapter uses.
ONLY_TIER = {
    "RequestOffloadingContext",
    "SecondaryTierRequestContext",
    "_offload_key_positions",
    "get_prefix_keys",
    "materialize",
}
UNUSED = {
    "connector": ONLY_TIER,
    "middleware": {"state", "engine_client"},  # Starlette's, which it checks by using them
    "LMCache connector": ONLY_TIER,
    "SGLang linker": {"_compute_prefix_hash", "is_rank_replicated"},
    "SGLang storage": {
        "prefetch",
        "_start_prefetch_load",
        "_finish_prefetch",
        "_offload_node",
        "device_hit_len",
        "hashes",
        "key",
        "cache",
        "anchor_node_id",
        "component",
        "tree_slots",
        "scheduler_recv_time",
    },
}

OTHER_LIBRARIES = {"torch", "distributed", "np", "blake3", "psutil", "msgspec", "yaml", "prometheus_client"}
NOT_CHECKED = {
    *(name for kind in (dict, list, set, str, bytes, np.ndarray) for name in dir(kind)),
    *("__name__", "__module__", "__dict__", "fget"),  # of classes, modules and properties
    *("__version__", "__path__", "name", "value"),  # of packages and enums
    "default_factory",  # msgspec's
    # PyTorch's tensors, devices, process groups and stores.
    *("as_strided", "clone", "contiguous", "copy_", "data_ptr", "device", "element_size", "index_copy_", "int"),
    *("is_contiguous", "new_zeros", "numel", "numpy", "pin_memory", "stride", "to", "type", "unflatten", "zero_"),
    *("allgather", "Event", "record"),
    *("synchronize", "rank", "compare_set", "multi_get", "wait", "dim", "named_modules", "named_parameters", "weight"),
    *("cpu", "double", "modules", "is_floating_point"),
    *("digest", "hexdigest", "labels", "inc", "set"),  # blake3 and Prometheus
    *("to_dict", "architectures", "_commit_hash", "resolved"),  # Hugging Face's, and optional if private
    *("page_table", "read_through", "weights", "prepare_step", "report_to"),  # kvtier's own, passed through vLLM
    "block_table",  # importing each attention backend to check it would need its kernels
    "close",  # SGLang calls it on a storage backend that has it
    "features",  # SGLang computes it, and its attributes are those of ServerArgs
}


def analyze(changed: dict[str, str]) -> Any:
    """Infer the types in all modules, with the source of some replaced."""
    options = Options()
    options.incremental, options.cache_dir = False, os.devnull
    options.python_executable, options.mypy_path = None, [str(SRC)]
    options.export_types = options.preserve_asts = options.ignore_missing_imports = True
    wanted = [name for name in MODULES if is_adapter(name)]
    return build.build([BuildSource(str(MODULES[name]), name, changed.get(name)) for name in wanted], options)


def is_adapter(module: str) -> bool:
    return module.startswith(tuple(f"kvtier.{engine}" for engine in ENGINES))


@functools.cache
def reachable(module: str) -> set[str]:
    """Return a module and the adapters' modules that it imports, directly or not."""
    imported = {name for name in imported_modules(MODULES[module]) if is_adapter(name)}
    imported.discard("kvtier.vllm.inplace.plugin")  # always registered, but inactive without the connector
    return {module}.union(*map(reachable, imported))


def untyped_attributes(result: Any, module: str) -> Iterator[nodes.MemberExpr]:
    """Yield the attributes that a module uses of objects that mypy knows nothing about."""
    for node in get_subexpressions(result.files[module]):
        if not isinstance(node, nodes.MemberExpr) or root_name(node) in OTHER_LIBRARIES:
            continue
        owner = types.get_proper_type(result.types.get(node.expr))
        for option in map(types.get_proper_type, owner.items if isinstance(owner, types.UnionType) else [owner]):
            has_engine_base = isinstance(option, types.Instance) and option.type.fallback_to_any
            if isinstance(option, types.AnyType) or (has_engine_base and not option.type.get(node.name)):
                yield node


def root_name(node: Any) -> str:
    """Return "a" for a.b().c."""
    while isinstance(node, nodes.MemberExpr | nodes.CallExpr):
        node = node.expr if isinstance(node, nodes.MemberExpr) else node.callee
    return node.name if isinstance(node, nodes.NameExpr) else ""


def named_in_other_ways(source: str) -> Iterator[str]:
    """Yield the names in strings, late imports and overrides. A missing import at the top fails by itself."""
    tree = ast.parse(source)
    not_late = [*tree.body, *type_imports(tree)]  # engine_vllm_types.py checks the latter
    for node in ast.walk(tree):
        match node:
            case ast.Call(
                ast.Name("getattr" | "hasattr" | "setattr" | "_locals" | "_observe"), [owner, ast.Constant(name), *_]
            ):
                if ast.unparse(owner).partition(".")[0] not in OTHER_LIBRARIES:
                    yield name
            case ast.Call(ast.Name("observe" | "wrap" | "_wrapper_locals"), [target, *_]):  # SGLang's functions
                yield re.findall(r"\w+", ast.unparse(target))[-1]
            case ast.For(iter=ast.Tuple(items)) if re.search(r"(attr|_observe)\(", ast.unparse(node)):
                yield from (item.value for item in items if isinstance(item, ast.Constant))
            case ast.Subscript(ast.Name("args"), ast.Constant(str(name))):  # SGLang's settings
                yield name
            case ast.Assign([ast.Name(name)], ast.Tuple() as value) if name.endswith("_SETTINGS"):
                yield from (item.value for item in ast.walk(value) if isinstance(item, ast.Constant))
            case ast.ImportFrom(module, names) if module.partition(".")[0] in ENGINES and node not in not_late:
                yield from (alias.name for alias in names)
            case ast.ClassDef(bases=[base, *_]) if is_engine_class(tree, base):
                methods = (item.name for item in node.body if isinstance(item, ast.FunctionDef))
                yield from (name for name in methods if not name.startswith("_"))


def is_engine_class(tree: ast.Module, base: ast.expr) -> bool:
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    names = {a.asname or a.name for node in imports if node.module.partition(".")[0] in ENGINES for a in node.names}
    return ast.unparse(base).partition(".")[0] in names


@functools.cache
def used_names(result: Any, module: str, source: str) -> set[str]:
    return {*(node.name for node in untyped_attributes(result, module)), *named_in_other_ways(source)}


def unlisted(result: Any, adapter: str, changed: dict[str, str]) -> set[str]:
    """Return "module: name" for everything that an adapter uses and its tables lack."""
    roots, tables = ADAPTERS[adapter]
    listed = NOT_CHECKED | UNUSED.get(adapter, set()) | set(re.findall(r"\w+", repr(tables)))
    found = set()
    for module in set().union(*(reachable(f"kvtier.{root}") for root in roots)):
        source = changed.get(module) or MODULES[module].read_text()
        found |= {f"{module}: {name}" for name in used_names(result, module, source) - listed}
    return found


# Added to the analysis as a negative control. mypy runs only once, because it takes seconds.
PLANTED = """
def planted(group: Any, known: CacheGroup) -> Any:
    from vllm.v1.core import late_import
    for spec in known.specs.values():
        return group.new_field, spec.manager, getattr(group, "by_string", None), known.keeps_states
"""
PLANTED_NAMES = {f"kvtier.vllm.compat: {name}" for name in ("late_import", "new_field", "manager", "by_string")}
CHANGED = {"kvtier.vllm.compat": MODULES["kvtier.vllm.compat"].read_text() + PLANTED}


@pytest.fixture(scope="module")
def result() -> Any:
    # mypy leaves millions of objects, which would make every later collection take seconds. It also changes
    # the thresholds.
    thresholds = gc.get_threshold()
    gc.collect()
    gc.disable()
    try:
        return analyze(CHANGED)
    finally:
        gc.freeze()
        gc.set_threshold(*thresholds)
        gc.enable()


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_tables_are_complete(result: Any, adapter: str) -> None:
    uses_vllm = ADAPTERS[adapter][0][0].startswith("vllm") and adapter != "middleware"
    differences = unlisted(result, adapter, CHANGED) ^ (PLANTED_NAMES if uses_vllm else set())
    assert not differences, "add these to the tables:\n" + "\n".join(sorted(differences))


# The page on private interfaces.

PAGE = (ROOT / "docs/design/engine-interfaces.md").read_text()
HOOKING_CALLS = {
    "observe": 0,
    "wrap": 0,
    "_wrapper_locals": 0,
    "_observe": 1,
    "_locals": 1,
    "setattr": 1,
}  # the target's position


class Row(NamedTuple):
    """A row of the page: the names in its first column, and the files that it cites."""

    names: set[str]
    files: list[Path]


def rows_of(page: str) -> Iterator[Row]:
    for line in page.splitlines():
        if not line.startswith("| "):
            continue
        use, _, place, _ = line.strip("| ").split(" | ")
        paths = re.findall("`(.*?)`", place)
        if use == "Use":
            folder = SRC.joinpath("kvtier", *paths)
        else:
            names = re.findall(r"\w+", " ".join(re.findall("`(.*?)`", use)))
            yield Row(set(names), [Path(os.path.normpath(folder / path)) for path in paths])


@functools.cache
def syntax_of(path: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse(path.read_text())))


@functools.cache
def words_in_code(path: Path) -> set[str]:
    """Return a file's identifiers, and the parts of its strings that have no spaces. Prose does not count."""
    texts = [value for node in syntax_of(path) for _, value in ast.iter_fields(node) if isinstance(value, str)]
    return {word for text in texts if " " not in text for word in re.findall(r"\w+", text)}


def stale_entries(page: str) -> set[str]:
    """Return what the page claims, and the code that it cites does not have."""
    stale = set()
    for row in rows_of(page):
        words = {path: words_in_code(path) for path in row.files}
        stale |= row.names.difference(*words.values())
        stale |= {f"{path.name} uses none of {sorted(row.names)}" for path in row.files if not row.names & words[path]}
    return stale


def is_private(name: str) -> bool:
    return re.fullmatch(r"_[A-Za-z]\w*", name) is not None


@functools.cache
def own_names() -> set[str]:
    """Return the functions, variables and attributes that kvtier defines."""
    names = set()
    for node in (node for path in MODULES.values() for node in syntax_of(path)):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.Name(name, ast.Store()):
                names.add(name)
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                names.add(name)
    return names


def hook_targets(node: ast.AST) -> list[str]:
    """Return the functions that a call hooks or finds on the stack, or that a loop of such calls does."""
    match node:
        case ast.Call(ast.Name(function), arguments) if function in HOOKING_CALLS:
            target = arguments[HOOKING_CALLS[function]]
            is_variable = isinstance(target, ast.Name) and not target.id.isupper()
            return [] if is_variable else re.findall(r"\w+", ast.unparse(target))[-1:]
        case ast.For(iter=ast.Tuple(items) | ast.List(items)) if re.search(r"(observe|setattr)\(", ast.unparse(node)):
            return [item.value for item in items if isinstance(item, ast.Constant)]
        case ast.For(iter=ast.Name(table)) if table.isupper() and re.search(r"(observe|setattr)\(", ast.unparse(node)):
            return [table]
    return []


def private_modules(node: ast.AST) -> list[str]:
    """Return the private parts of the path of an engine's module that a statement imports."""
    match node:
        case ast.alias(path) | ast.ImportFrom(str(path)) if path.partition(".")[0] in (*ENGINES, "transformers"):
            return list(filter(is_private, path.split(".")))
    return []


def is_write(use: ast.expr_context) -> bool:
    return isinstance(use, ast.Store | ast.Del)


@functools.cache
def intrusions(result: Any, module: str) -> set[str]:
    """Return the private names of other packages that a module uses, and the engine's names that it hooks or writes."""
    names, written = set(), set()
    for node in syntax_of(MODULES[module]):
        names.update(hook_targets(node), private_modules(node))
        match node:
            case ast.Attribute(_, name, use) | ast.Subscript(ast.Attribute(_, name), _, use) if is_write(use):
                written.add((name, node.lineno, node.col_offset))
            case ast.Attribute(_, "f_locals") if module != "kvtier.sglang.callers":  # whose rows name the frames
                names.add("f_locals")
            case ast.Attribute(_, name) | ast.alias(name) | ast.Call(ast.Name("getattr"), [_, ast.Constant(name), *_]):
                if is_private(name) and name not in own_names():
                    names.add(name)

    if is_adapter(module):
        names.update(filter(is_private, used_names(result, module, MODULES[module].read_text())))
        of_engine = {(node.name, node.line, node.column) for node in untyped_attributes(result, module)}
        names.update(name for name, _, _ in of_engine & written)
    return names


def missing_entries(result: Any, page: str) -> set[str]:
    """Return what the code uses of an engine's internals, and the page does not list under that file."""
    rows = list(rows_of(page))
    missing = set()
    for module, path in MODULES.items():
        if is_adapter(module) or module.startswith(("kvtier._integration", "kvtier.transformers")):
            listed = [row.names for row in rows if path in row.files]
            missing |= {f"{module}: {name}" for name in intrusions(result, module).difference(*listed)}

    # The tables also have the names that the analysis cannot see, such as overridden methods.
    attributes = [names for _, tables in ADAPTERS.values() for table in tables for names in table.values()]
    required = set(filter(is_private, re.findall(r"\w+", repr(attributes))))
    required.update(re.findall(r"'(\w+)", repr(list(requirements.SCHEDULER_HOOKS.values()))))
    return missing | required.difference(*(row.names for row in rows))


def test_page_lists_only_what_the_code_uses() -> None:
    stale = stale_entries(PAGE)
    assert not stale, "correct these in engine-interfaces.md:\n" + "\n".join(sorted(stale))
    assert "allocate_slots" in stale_entries(PAGE.replace("`engine_hooks.py`", "`shared_loads.py`"))


def test_page_lists_every_intrusion(result: Any) -> None:
    missing = missing_entries(result, PAGE)
    assert not missing, "add these to engine-interfaces.md:\n" + "\n".join(sorted(missing))


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("vllm.engine_hooks", "allocate_slots"),  # replaced
        ("vllm.engine_hooks", "_inflight_prefills"),  # private
        ("vllm.weights", "wake_up"),  # wrapped in a loop
        ("sglang.linker", "commit_completed_offloads"),  # hooked
        ("sglang.tree", "next_offload_seq"),  # written
        ("transformers.cache", "_attn_implementation"),  # private, outside the startup checks
    ],
)
def test_omission_from_the_page_is_found(result: Any, module: str, name: str) -> None:
    assert f"kvtier.{module}: {name}" in missing_entries(result, PAGE.replace(name, "other"))


@pytest.mark.parametrize(
    ("code", "name"),
    [
        ("from vllm._custom_ops import swap_blocks", "_custom_ops"),
        ("import vllm._C", "_C"),
        ("for name in ['step']: setattr(core, name, None)", "step"),
        ("for name in METHODS: setattr(core, name, None)", "METHODS"),
        ("setattr(core, METHOD, None)", "METHOD"),
        ("inspect.currentframe().f_back.f_locals", "f_locals"),
    ],
)
def test_new_intrusion_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, name: str) -> None:
    own_names()  # before the module is added
    (tmp_path / "planted.py").write_text(code)
    monkeypatch.setitem(MODULES, "kvtier.planted", tmp_path / "planted.py")
    assert intrusions.__wrapped__(None, "kvtier.planted") == {name}


class Example:
    annotated: int

    def load(self, other: Any) -> None:
        self.assigned = other.only_read


class Child(Example):
    pass


__version__ = "0.35.1+cpu"  # this module stands for an engine


@pytest.mark.parametrize(
    ("entry", "attribute", "problem"),
    [
        ("Child", "annotated", ""),
        ("Child", "assigned", ""),
        ("Child", "only_read", "no only_read in Child"),
        ("Child", "gone>=0.35<0.36", "no gone in Child"),
        ("Child", "gone>=0.36", ""),
        ("Child", "gone<0.35", ""),
        ("Gone<0.35", "load", ""),
        ("Gone>=0.35", "load", f"no {__name__}.Gone"),
        ("", "gone", f"no gone in {__name__}"),
    ],
)
def test_startup_check(entry: str, attribute: str, problem: str) -> None:
    assert "".join(compat.find_missing({f"{__name__}:{entry}": (attribute,)})) == problem
