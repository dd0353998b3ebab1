"""Measure the time to first token under load. GPUs, disks and links are simulated, and kvtier runs in real time.

    make bench-load
    make bench-load BENCHFLAGS="mixed-0.9 'slow-*' agents-sticky/kvtier-disk"

A case is named SCENARIO/SYSTEM, and a scenario alone selects all its systems. The default is the bursts, and the agents
behind the scoring router. They replay agent_trace.jsonl.gz in KVTIER_TRACES, or else the generated agent workload.
Each run replaces that of the same case and seed in the result file. A run that the machine could not keep up with is
left out, and makes the command fail. Commands that run at the same time need different result files.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import fnmatch
import gc
import json
import multiprocessing
import signal
import sys
import traceback
from concurrent import futures
from pathlib import Path
from typing import Any

import agent_trace
import results
from cluster import child
from cluster.workload import read_trace

from load import replay, workload
from load.cases import CASES, DEFAULT_CASES, ENGINES, SCENARIOS, SYSTEMS, TINY, Agents
from load.engines import import_engine

MAX_LAG = 0.02  # the share of a run that the machine may have lost
START_INTERVAL = 5  # seconds between runs, because filling the caches takes a whole core


def select(pattern: str) -> list[str]:
    return fnmatch.filter(CASES, pattern if "/" in pattern else f"{pattern}/*")


class Recorder:
    """Runs cases side by side, and keeps their results.

    Attributes:
        failed: The cases that have no result.
    """

    def __init__(self, args: argparse.Namespace, has_agents: bool) -> None:
        self.failed: list[str] = []
        self._args = args
        self._result = json.loads(args.json.read_text()) if args.json.exists() else {"cases": {}}
        results.write(args.json, self._result)  # fails before the first run if the file cannot be written
        source, self._trace_name = agent_trace.find_workload()
        self._trace = read_trace(args.kvtier, source) if has_agents else []
        self._running: dict[futures.Future[Any], tuple[str, dict[str, Any], contextlib.ExitStack]] = {}
        gc.freeze()

    def run(self, cases: list[str], seeds: list[int]) -> None:
        waiting = [(case, seed) for seed in seeds for case in cases]
        while waiting or self._running:
            if waiting and len(self._running) < self._args.jobs:
                self._start(*waiting.pop(0))
            for run in futures.wait(self._running, START_INTERVAL, futures.FIRST_COMPLETED).done:
                self._finish(run)

    def _start(self, case: str, seed: int) -> None:
        scenario, system, binary = CASES[case], case.partition("/")[2], self._args.throttled
        conditions = results.conditions(binary) | {"seed": seed}
        if system.startswith("kvtier"):
            conditions["stretch"] = self._args.stretch
        if isinstance(scenario, Agents):
            conditions["workload"] = self._trace_name
        clients = workload.build(scenario, seed, self._trace)

        process = contextlib.ExitStack()
        run = process.enter_context(child.start(replay.run, system, scenario, clients, binary, self._args.stretch))
        self._running[run] = case, {"scenario": dataclasses.asdict(scenario), "conditions": conditions}, process

    def _finish(self, run: futures.Future[Any]) -> None:
        case, description, process = self._running.pop(run)
        seed = str(description["conditions"]["seed"])
        runs_by_seed = self._result["cases"].setdefault(case, {})
        try:
            with process:
                figures = run.result()
            print(f"{case}, seed {seed}: {figures}")
            check(case, figures)
            runs_by_seed[seed] = figures | description
        except Exception:  # the other runs go on, and the command fails after them
            print(f"{case} failed with seed {seed}:\n{traceback.format_exc()}", file=sys.stderr)
            self.failed.append(case)
            runs_by_seed.pop(seed, None)
        results.write(self._args.json, self._result)

    def close(self) -> None:
        """End the runs that an interruption has left."""
        for each in multiprocessing.active_children():
            each.kill()
        for _, _, process in self._running.values():
            process.close()


def check(case: str, figures: dict[str, float]) -> None:
    """Raise RuntimeError if a run must not be reported."""
    scenario = CASES[case]
    if scenario in TINY.values():
        # A rehearsal may run on a busy machine, but must show that the engines find the stored prompts.
        hits = sum(figures.get(name, 0) for name in ("loads", "failed_loads", "declined_loads"))
        if "/kvtier" in case and not hits:
            raise RuntimeError("no engine has found a stored prompt")
    elif figures["lag"] > MAX_LAG:
        raise RuntimeError(
            f"the machine was behind for {figures['lag']:.1%} of the run, want at most {MAX_LAG:.0%}; "
            "repeat it with fewer --jobs, with --stretch, or on a less busy machine"
        )


def main() -> None:
    epilog = "\n  ".join(["scenarios:", *SCENARIOS]) + "\n  ".join(["\nsystems:", *SYSTEMS])
    parser = argparse.ArgumentParser(description=__doc__, epilog=epilog, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("patterns", nargs="*", default=DEFAULT_CASES, help="cases to run, with wildcards")
    parser.add_argument("--engine", choices=ENGINES, required=True, help="skip the other's cases; make runs both")
    parser.add_argument("--kvtier", default="bin/kvtier", help="path of the kvtier binary, beside kvtier-bench")
    parser.add_argument("--throttled", default="bin/throttled/kvtier", help="path of the build that the nodes run")
    parser.add_argument("--json", type=Path, default=Path("bin/results/load.json"), help="file for the results")
    parser.add_argument("--jobs", type=int, default=3, help="cases that run at the same time (default: 3)")
    parser.add_argument(
        "--seed", type=int, action="append", help="selects the arrivals and the agents; may be repeated (default: 1)"
    )
    parser.add_argument(
        "--stretch", type=float, default=1, help="real seconds for each simulated one, on a slow machine (default: 1)"
    )
    args = parser.parse_args()
    for pattern in args.patterns:
        if not select(pattern):
            parser.error(f"no case matches {pattern}; --help lists them")
    if args.jobs < 1:
        parser.error("--jobs must be at least 1")
    if args.stretch < 1:
        parser.error("--stretch must be at least 1")

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the runs' files leave /dev/shm
    sys.stdout.reconfigure(line_buffering=True)
    cases = list(dict.fromkeys(case for pattern in args.patterns for case in select(pattern)))
    cases = [case for case in cases if CASES[case].engine == args.engine]
    if cases:
        import_engine(args.engine)  # once, instead of in every run

    has_agents = any(isinstance(CASES[case], Agents) for case in cases)
    with contextlib.closing(Recorder(args, has_agents)) as recorder:
        recorder.run(cases, args.seed or [1])
    if recorder.failed:
        sys.exit(f"these cases have no result: {' '.join(recorder.failed)}")


if __name__ == "__main__":
    main()
