"""Check the hand-written Go and Python bindings of the CUDA driver against NVIDIA's headers.

Usage: abi_check.py INCLUDE_DIR

It checks that each function exists at the requested version and gets the right number of arguments,
that each constant has the value of the name in its comment, and the layouts of the structs.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# The layouts that the structs in mem.go, copy.go, ipc.go and cuda.py assume.
LAYOUTS = {
    "sizeof(CUipcMemHandle)": 64,
    "sizeof(CUmemAllocationProp)": 32,
    "offsetof(CUmemAllocationProp, location)": 8,
    "sizeof(CUmemAccessDesc)": 12,
    "offsetof(CUmemAccessDesc, flags)": 8,
    "sizeof(CUmemcpyAttributes)": 24,
    "offsetof(CUmemcpyAttributes, flags)": 20,
}

Call = tuple[str, int, int | None]  # function, ABI version and, if known, the number of arguments


def go_calls(source: str) -> Iterator[Call]:
    """Yield every entry point in the Go bindings, and every call of one."""
    entries = {key: (name, int(v)) for key, name, v in re.findall(r'(\w+): +\{"(cu\w+)", (\d+),', source)}
    yield from ((*entry, None) for entry in entries.values())

    code = re.sub(r"//.*", "", source)
    for call in re.finditer(r"\.call\(\s*(\w+)", code):
        if call[1] not in entries or call[1] == "ipcOpenMemHandle":  # it passes a struct as several words
            continue
        depth, commas, i = 1, 0, call.end()
        while depth:
            depth += (code[i] in "([") - (code[i] in ")]")
            commas += code[i] == "," and depth == 1 and not code[i + 1 :].lstrip().startswith(")")
            i += 1
        yield (*entries[call[1]], commas)


def python_calls(source: str) -> Iterator[Call]:
    """Yield every entry point in the Python bindings, and every call of one."""
    versions = {name: int(v) for name, v in re.findall(r'"(cu\w+)": (\d+),', source)}
    yield from ((*entry, None) for entry in versions.items())

    for node in ast.walk(ast.parse(source)):
        name = getattr(node.args[0], "value", None) if isinstance(node, ast.Call) and node.args else None
        if name in versions and not any(isinstance(arg, ast.Starred) for arg in node.args):
            yield name, versions[name], len(node.args) - 1


def main(include: Path) -> None:
    go = "".join(p.read_text() for p in ROOT.glob("gpu/cuda/*.go") if not p.name.endswith("_test.go"))
    python = (ROOT / "client/python/src/kvtier/_memory/cuda.py").read_text()
    typedefs = (include / "cudaTypedefs.h").read_text()
    problems = []

    calls = [*go_calls(go), *python_calls(python)]
    for name, version, count in calls:
        typedef = re.search(rf"\*PFN_{name}_v{version}\)\((.*?)\);", typedefs, re.S)
        if typedef is None:
            problems.append(f"{name} has no version {version}")
        elif count not in (None, 0 if typedef[1] == "void" else typedef[1].count(",") + 1):
            problems.append(f"{name} is called with {count} arguments, but takes ({typedef[1]})")

    constants = re.findall(r"= (\w+) +(?://|#) (CU(?:DA)?_\w+)$", go + python, re.M)
    facts = [*constants, *((value, name) for name, value in LAYOUTS.items())]
    source = "#include <cuda.h>\n#include <stddef.h>\n"
    source += "".join(f'_Static_assert({name} == {value}, "{name}");\n' for value, name in facts)
    if subprocess.run(["gcc", "-fsyntax-only", f"-I{include}", "-xc", "-"], input=source, text=True).returncode:
        problems.append("a constant or layout differs from cuda.h")
    if not calls or not constants:
        problems.append("found no bindings to check")

    print(f"checked {len(calls)} entry points and calls, and {len(facts)} constants and layouts")
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
