"""Compare kvtier's linker with HiCache by the prompt tokens that SGLang computes. It measures no time.

    make bench-sglang
    make bench-sglang BENCHFLAGS="--window 2 'dense/kvtier*'"

The requests come from agent_trace.jsonl.gz in KVTIER_TRACES, or else from the generated agent workload.
A case has three runs, each of which replays another window of them.
Runs are added to the result file, so an interrupted command continues where it stopped. A run is repeated
if its scenario, SGLang's release or, for kvtier, the build has changed. Use --again after uncommitted changes.
Commands that run at the same time need different result files.
"""

from __future__ import annotations

from hicache import replay  # isort: split

import argparse
import dataclasses
import fnmatch
import gc
import importlib.metadata
import itertools
import json
import os
import signal
import sys
import tempfile
from pathlib import Path
from typing import Any

import agent_trace
import mooncake_pool
import results

from hicache import workload
from hicache.cases import CASES, MIB, WINDOWS, Scenario, is_kvtier, uses_mooncake


def children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def releases_of(case: str) -> str:
    """Return the packages and versions that a case measures, apart from kvtier."""
    packages = ["sglang", mooncake_pool.PACKAGE] if uses_mooncake(case.partition("/")[2]) else ["sglang"]
    return ", ".join(f"{package} {importlib.metadata.version(package)}" for package in packages)


def measure(case: str, scenario: Scenario, window: int, trace: list[dict[str, Any]], kvtier: str) -> dict[str, Any]:
    """Run a case, and return its counts and conditions."""
    conditions = results.conditions(kvtier) | {"peer": releases_of(case)}
    started = children_cpu_seconds()
    counts = replay.run(case.partition("/")[2], scenario, workload.build(trace, scenario, window), kvtier)
    cpu_seconds = round(children_cpu_seconds() - started)

    print(
        f"{case}, window {window}: prefill {counts['prefill_pages'] / counts['minimum_pages']:.3f} times the minimum, "
        f"{counts['saved_bytes'] / MIB:.0f} MiB saved, in {cpu_seconds} s of CPU: {counts}"
    )
    return {"window": window, **counts, "cpu_seconds": cpu_seconds, "conditions": conditions}


def is_current(case: str, run: dict[str, Any], build: str) -> bool:
    """Return whether a run has measured the software that is installed now."""
    is_other_build = is_kvtier(case.partition("/")[2]) and run["conditions"]["kvtier"] != build
    return run["conditions"]["peer"] == releases_of(case) and not is_other_build


def record(cases: list[str], windows: list[int], rows: int | None, again: bool, kvtier: str, path: Path) -> None:
    """Measure each case in those of the windows that the result file lacks."""
    source, name = agent_trace.find_workload()
    result = json.loads(path.read_text()) if path.exists() else {"workload": name, "cases": {}}
    if result["workload"] != name:
        sys.exit(f"{path} has results for {result['workload']}, not {name}; check KVTIER_TRACES, or remove the file")
    results.write(path, result)  # fails before the first run if the file cannot be written
    print(f"replaying {name}")
    trace, build = workload.read_trace(kvtier, source), results.conditions(kvtier)["kvtier"]
    gc.freeze()  # or every engine's collector would copy and scan the trace and SGLang's modules

    for window, case in itertools.product(windows, cases):
        scenario = dataclasses.replace(CASES[case], rows=rows, warm_up=rows // 10) if rows else CASES[case]
        settings = dataclasses.asdict(scenario)
        old = result["cases"].get(case)
        kept = old["runs"] if old and old["scenario"] == settings else []
        runs = {run["window"]: run for run in kept if is_current(case, run, build)}
        if again or window not in runs:
            runs[window] = measure(case, scenario, window, trace, kvtier)
            result["cases"][case] = {"scenario": settings, "runs": [runs[each] for each in sorted(runs)]}
            results.write(path, result)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, epilog="cases:\n  " + "\n  ".join(CASES), formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("patterns", nargs="*", default=["*"], help="cases to run, with wildcards (default: all)")
    parser.add_argument("--kvtier", default="bin/kvtier", help="path of the kvtier binary, beside kvtier-bench")
    parser.add_argument("--json", type=Path, default=Path("bin/results/sglang.json"), help="file for the results")
    parser.add_argument("--window", type=int, choices=WINDOWS, help="run only this window (default: all)")
    parser.add_argument("--rows", type=int, help="shorten each window to this many rows of the trace")
    parser.add_argument("--again", action="store_true", help="repeat the selected runs even if the file has them")
    args = parser.parse_args()
    for pattern in args.patterns:
        if not fnmatch.filter(CASES, pattern):
            parser.error(f"no case matches {pattern}; --help lists them")
    if args.rows is not None and args.rows < 1:
        parser.error("--rows must be at least 1")

    tempfile.tempdir = "/dev/shm"  # the disks are in memory too, so that their speed does not matter
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that a run's files leave /dev/shm
    sys.stdout.reconfigure(line_buffering=True)
    cases = dict.fromkeys(case for pattern in args.patterns for case in fnmatch.filter(CASES, pattern))
    record(list(cases), [args.window] if args.window else list(WINDOWS), args.rows, args.again, args.kvtier, args.json)


if __name__ == "__main__":
    main()
