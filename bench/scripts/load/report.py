"""Turns the results into Markdown. Cases that have not run are left out."""

from __future__ import annotations

import json
import statistics
from pathlib import Path
from typing import Any

from results import format_table

from load.cases import AGENTS, CASES, GB, ROUTERS, SCENARIOS, STAGES, SYSTEMS, Agents, BehindBatchJob

Run = dict[str, Any]
Runs = dict[str, list[Run]]  # by case, in the order of their seeds

_COUNTS = ("Tokens computed", "Unused reads", "Failed loads", "Skipped saves")
_NOT_APPLICABLE = "–"


def read(path: Path) -> Runs:
    """Return the runs of a result file, in the order of CASES. A missing file has none."""
    cases = json.loads(path.read_text())["cases"] if path.exists() else {}
    return {case: [cases[case][seed] for seed in sorted(cases[case], key=int)] for case in CASES if cases.get(case)}


def first_run(runs: Runs, case: str) -> Run | None:
    return runs[case][0] if case in runs else None


def unused_share(run: Run) -> float:
    """Return the share of the bytes that kvtier has read for the engines, but that no request has used.

    It assumes that each prompt is requested once, from a disk or a peer.
    """
    read_bytes = max(run["disk_read_bytes"], run["peer_read_bytes"], run["copied_bytes"])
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


def conditions_text(runs: Runs, of_agents: bool) -> str:
    """Describe the runs with agents, or else all others."""
    selected = [(case, run) for case in runs for run in runs[case] if isinstance(CASES[case], Agents) == of_agents]

    def values(key: str, system: str = "") -> str:
        found = {run["conditions"].get(key) for case, run in selected if f"/{system}" in case}
        return ", ".join(sorted(map(str, found - {None}))) or "none"

    lag = max((run["lag"] for _, run in selected), default=0)
    stretch = max((run["conditions"].get("stretch", 1) for _, run in selected), default=1)
    return (
        f"Simulated on {values('date')} with build `{values('kvtier', 'kvtier')}`, on {values('cpus')} CPUs.\n"
        + (f"In kvtier's runs, a simulated second took up to {stretch:g} real ones.\n" if stretch > 1 else "")
        + f"The machine was behind for at most {lag:.1%} of a run."
    )


def _agent_cases(runs: Runs) -> list[tuple[str, list[str]]]:
    """Return each case with agents that has run, and the cells that name its router and its system."""
    cases = []
    for case in runs:
        name, _, system = case.partition("/")
        if name in AGENTS:
            scenario = AGENTS[name]
            links = f", {scenario.link_rate / GB:g} GB/s links" if system.startswith("kvtier") else ""
            title = f"kvtier{links}" if links else SYSTEMS[system]
            cases.append((case, [ROUTERS[scenario.router], title]))
    return sorted(cases, key=lambda entry: list(ROUTERS).index(CASES[entry[0]].router))


def agents_table(runs: Runs) -> str:
    """Give the median of each figure over the seeds, and the range of the p90."""
    rows = []
    for case, titles in _agent_cases(runs):
        seeds = runs[case]
        p90s = [run["ttft_p90"] for run in seeds]
        p90 = f"{statistics.median(p90s):.1f}" + (f" ({min(p90s):.1f}–{max(p90s):.1f})" if len(seeds) > 1 else "")
        mean = statistics.median(run["ttft_mean"] for run in seeds)
        computed = statistics.median(run["prefill_tokens"] / run["prompt_tokens"] for run in seeds)
        moved = statistics.median(run["moved_requests"] / run["requests"] for run in seeds)
        requests = statistics.median(run["requests"] for run in seeds)
        rows.append(
            [*titles, str(len(seeds)), p90, f"{mean:.1f}", f"{requests:.0f}", f"{computed:.1%}", f"{moved:.0%}"]
        )
    header = ["Router", "Cache", "Seeds", "p90, s", "Mean, s", "Requests", "Tokens computed", "Turns moved"]
    return format_table(header, rows)


def stages_table(runs: Runs) -> str:
    """Give the mean seconds that the slowest tenth of the requests spend in each stage, over all seeds."""
    rows = []
    for case, titles in _agent_cases(runs):
        seconds = (statistics.mean(run[f"slow_{stage}_seconds"] for run in runs[case]) for stage in STAGES)
        rows.append([*titles, *(f"{each:.1f}" for each in seconds)])
    return format_table(["Router", "Cache", *STAGES.values()], rows)


def hits_table(runs: Runs) -> str:
    rows = []
    for name, scenario in SCENARIOS.items():
        baseline, run = first_run(runs, f"{name}/none"), first_run(runs, f"{name}/kvtier-disk")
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
