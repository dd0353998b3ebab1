"""Turns the results into Markdown. Cases that have not run are left out."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from results import format_table

from load.cases import CASES, LATENCY_LIMITS, SCENARIOS, SYSTEMS, Agents, BehindBatchJob

Run = dict[str, Any]
Runs = dict[str, Run]  # by case

_COUNTS = ("Tokens computed", "Unused reads", "Failed loads", "Skipped saves")
_NOT_APPLICABLE = "–"


def read(path: Path) -> Runs:
    """Return the runs of a result file, in the order of CASES. A missing file has none."""
    runs = json.loads(path.read_text())["cases"] if path.exists() else {}
    return {case: runs[case] for case in CASES if case in runs}


def sweep(runs: Runs, system: str) -> dict[int, Run]:
    """Return a system's runs with agents, by their rising number."""
    own = [case for case in runs if case.endswith(f"/{system}") and isinstance(CASES[case], Agents)]
    return {CASES[case].agents: runs[case] for case in sorted(own, key=lambda case: CASES[case].agents)}


def capacity(points: dict[int, Run], limit: float) -> tuple[int | None, int | None]:
    """Return the last point of a sweep before the latency limit is exceeded, and the next. Either may be missing."""
    served = None
    for agents, run in points.items():
        if run["ttft_p90"] > limit:
            return served, agents
        served = agents
    return served, None


def unused_share(run: Run) -> float:
    """Return the share of the bytes that kvtier has read for the engines, but that no request has used.

    It is exact if each prompt is requested once, from a disk or a peer. Agents also hit the local RAM, so for them
    it counts discarded copies and abandoned prefetches, although not all blocks of those have been read.
    """
    slow_bytes = max(run["disk_read_bytes"], run["peer_read_bytes"])
    read_bytes = max(slow_bytes, run["copied_bytes"])
    if "agents" in run["scenario"]:
        read_bytes = run["copied_bytes"] + min(run["wasted_prefetch_bytes"], slow_bytes)
    return 1 - run["used_bytes"] / read_bytes if read_bytes else 0.0


def _counts(run: Run) -> list[str]:
    """Return the cells below _COUNTS."""
    computed = f"{run['prefill_tokens'] / run['prompt_tokens']:.0%}"
    if "loads" not in run:
        return [computed, *[_NOT_APPLICABLE] * 3]

    # The nodes' counters include what a rival has read.
    unused = _NOT_APPLICABLE if run["scenario"]["has_rival"] else f"{unused_share(run):.0%}"
    return [computed, unused, f"{run['failed_loads']:,.0f}", f"{run['skipped_blocks']:,.0f}"]


def _seconds(run: Run | None, *keys: str) -> str:
    return " / ".join(f"{run[key]:.1f}" for key in keys) if run else "not run"


def conditions_text(runs: Runs) -> str:
    def values(key: str, system: str = "") -> str:
        found = {run["conditions"].get(key) for case, run in runs.items() if f"/{system}" in case}
        return ", ".join(sorted(map(str, found - {None}))) or "none"

    lag = max((run["lag"] for run in runs.values()), default=0)
    return (
        f"Simulated on {values('date')} with build `{values('kvtier', 'kvtier')}`, on {values('cpus')} CPUs."
        f" Each case ran once.\nThe machine was behind for at most {lag:.1%} of a run."
    )


def capacity_table(runs: Runs) -> str:
    rows = []
    for system, title in SYSTEMS.items():
        if points := sweep(runs, system):
            rows.append([title, *(_format_capacity(*capacity(points, limit)) for limit in LATENCY_LIMITS)])
    return format_table(["System", *(f"Agents served with a p90 within {limit:g} s" for limit in LATENCY_LIMITS)], rows)


def _format_capacity(served: int | None, too_many: int | None) -> str:
    if served is None:
        return f"fewer than {too_many}"
    return f"{served}, but not {too_many}" if too_many else f"at least {served}"


def agents_table(runs: Runs) -> str:
    rows = []
    for system, title in SYSTEMS.items():
        for agents, run in sweep(runs, system).items():
            times = _seconds(run, "ttft_mean", "ttft_p90", "ttft_p99")
            rows.append([title, str(agents), str(run["requests"]), times, *_counts(run)])
    return format_table(["System", "Agents", "Requests", "Mean / p90 / p99, s", *_COUNTS], rows)


def hits_table(runs: Runs) -> str:
    rows = []
    for name, scenario in SCENARIOS.items():
        baseline, run = runs.get(f"{name}/none"), runs.get(f"{name}/kvtier-disk")
        if run is None or isinstance(scenario, Agents):
            continue

        rows.append([f"`{name}`", *_compare(baseline, run, "ttft_mean", "ttft_p99"), *_counts(run)])
        if "ttft_straggler" in run:
            title = "The urgent hit" if isinstance(scenario, BehindBatchJob) else "The 8k hit behind it"
            rows.append([title, *_compare(baseline, run, "ttft_straggler"), *[""] * len(_COUNTS)])
    return format_table(["Scenario", "No cache: mean / p99, s", "kvtier: mean / p99, s", "Ratio", *_COUNTS], rows)


def _compare(baseline: Run | None, run: Run, *keys: str) -> list[str]:
    """Return cells with the times of both runs, and with the ratio of the first of those times."""
    ratio = f"{run[keys[0]] / baseline[keys[0]]:.2f}" if baseline else _NOT_APPLICABLE
    return [_seconds(baseline, *keys), _seconds(run, *keys), ratio]
