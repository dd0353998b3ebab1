"""Turn docs/benchmarks/*.json into plots, and into the tables of docs/benchmarks.md.

    make bench-plots

A table replaces the text between "<!-- results: NAME -->" and "<!-- end -->".
"""

from __future__ import annotations

import json
import os
import re
import statistics
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib.pyplot as plt
from cluster import cases
from hicache import cases as sglang_cases
from load import plots as load_plots
from load import report as load_report
from matplotlib.figure import Figure
from results import format_table

DOCS = Path(os.environ.get("KVTIER_DOCS", Path(__file__).parents[2] / "docs"))  # the tests work on a copy
RESULTS = DOCS / "benchmarks"
PAGE = DOCS / "benchmarks.md"

KVTIER_COLOR, OTHER_COLOR = "#2563eb", "#9ca3af"
VERDICT_COLORS = {"win": KVTIER_COLOR, "tie": OTHER_COLOR, "loss": "#dc2626"}
GB = 1e9
MIB = 1 << 20
TIE = 0.03  # prefill that differs by less is within the spread of repeated runs

Result = dict[str, Any]

FULL, WINDOWED, RECURRENT = "full attention", "windowed", "recurrent"


class Setup(NamedTuple):
    """A row of the scoreboard."""

    engine: str
    title: str
    model: str
    scenario: str
    system: str | None = None  # of kvtier; by default, the best one that has run


SETUPS = (
    Setup("vLLM", "3 servers, round-robin", FULL, "round-robin"),
    Setup("vLLM", "3 servers, round-robin", WINDOWED, "windowed"),
    Setup("vLLM", "3 servers, round-robin", RECURRENT, "recurrent"),
    Setup("vLLM", "3 servers, round-robin, tool loops", RECURRENT, "tool-loops-round-robin"),
    Setup("vLLM", "3 servers, round-robin, disks", FULL, "round-robin-disks"),
    Setup("vLLM", "3 servers, sticky", FULL, "sticky"),
    Setup("vLLM", "1 server", FULL, "one-server", "kvtier-ram"),
    Setup("vLLM", "1 server, `--policy lru`", FULL, "one-server", "kvtier-lru"),
    Setup("vLLM", "1 server, chat", FULL, "chat"),
    Setup("vLLM", "1 server, beside a batch job", FULL, "batch-job"),
    Setup("vLLM", "1 server, tool loops", RECURRENT, "tool-loops"),
    Setup("vLLM", "1 server, full disks", FULL, "full-disks"),
    Setup("vLLM", "1 server, no more RAM than GPU cache", FULL, "small-ram"),
    Setup("SGLang", "1 engine", FULL, "dense"),
    Setup("SGLang", "1 engine", WINDOWED, "windowed"),
    Setup("SGLang", "1 engine", RECURRENT, "recurrent"),
    Setup("SGLang", "1 engine, a disk", FULL, "disk"),
    Setup("SGLang", "2 engines, 1 server", FULL, "two-engines"),
    Setup("SGLang", "3 servers", FULL, "three-nodes"),
)

# The columns of the tables of prefill: each scenario's heading.
THREE_SERVERS = {
    "round-robin": "Round-robin",
    "sticky": "Sticky",
    "windowed": "Windowed",
    "recurrent": "Recurrent",
    "tool-loops-round-robin": "Tool loops",
    "round-robin-disks": "Disks",
}
ONE_SERVER = {
    "one-server": "RAM only",
    "chat": "Chat",
    "batch-job": "Batch job",
    "tool-loops": "Tool loops",
    "small-ram": "Small RAM",
    "full-disks": "Full disks",
}
SGLANG_ALONE = {"dense": "Full attention", "windowed": "Windowed", "recurrent": "Recurrent", "disk": "With a disk"}

# The events of `make bench-sessions`, each with the handling that the guides recommend.
EVENTS = {"hot-spot": "rebalance", "scale-out": "rebalance", "rolling-restart": "drain-rebalance", "scale-in": "drain"}
HANDLINGS = {
    "hash": "consistent hashing",
    "nothing": "doing nothing",
    "rebalance": "rebalance",
    "drain": "drain",
    "drain-rebalance": "drain and rebalance",
}
SESSIONS_PAGE_BYTES = 4096

Measure = Callable[[Result], float]  # of one run


EVENT_FIGURES: dict[str, Measure] = {
    "Busiest server's share": lambda run: max(run["requests_by_server"]) / sum(run["requests_by_server"]),
    "Prefill": lambda run: run["prefill_tokens"] / run["minimum_tokens"],
}

VLLM_MODES = {
    "none": "No connector",
    "offloading_cpu": "vLLM's offloading, CPU tier",
    "offloading_file": "vLLM's offloading, CPU and file tiers",
    "lmcache": "LMCache server",
    "copy": "kvtier, copying (as on a GPU)",
    "in_place": "kvtier, in place",
}
VLLM_SCENARIOS = {"overflow": "Cache overflows", "shared": "Second engine", "restart": "Engine restarted"}


class Comparison(NamedTuple):
    """A `kvtier-bench` command, with the JSON keys of its throughput and of its baseline's."""

    title: str
    baseline: str
    command: str
    key: str
    baseline_key: str


MEMCPY_KEY = "memcpy_checksum_bytes_per_s"
TCP_KEY = "tcp_verified_bytes_per_s"
COMPARISONS = (
    Comparison("Commit alone, 256 KiB", "memcpy and XXH3", "commit", "commit_bytes_per_s", MEMCPY_KEY),
    Comparison("Whole put, 256 KiB", "memcpy and XXH3", "commit", "put_bytes_per_s", MEMCPY_KEY),
    Comparison("Fetch from disk, 32 KiB", "`O_DIRECT` file", "disk", "bytes_per_s", "raw_bytes_per_s"),
    Comparison(
        "Fetch from disk, 640 KiB", "`O_DIRECT` file", "disk --page-bytes 640KiB", "bytes_per_s", "raw_bytes_per_s"
    ),
    Comparison("Disk tier write, 256 KiB", "`O_DIRECT` file", "nvme", "write_bytes_per_s", "raw_write_bytes_per_s"),
    Comparison("Node to node, plaintext", "TCP and XXH3", "remote", "bytes_per_s", TCP_KEY),
    Comparison("Node to node, TLS", "`crypto/tls`", "remote --tls", "bytes_per_s", TCP_KEY),
    Comparison("Streamed client, plaintext", "TCP and XXH3", "stream", "bytes_per_s", TCP_KEY),
    Comparison("Migration, plaintext", "TCP and XXH3", "migrate", "bytes_per_s", TCP_KEY),
)


class Replays:
    """The results of `make bench-cluster` or `make bench-sglang`."""

    def __init__(self, name: str, titles: dict[str, str], unit: str) -> None:
        """Read a result file, whose counts of prefill are in the unit, "tokens" or "pages"."""
        self.result = json.loads((RESULTS / f"{name}.json").read_text())
        self.titles = titles  # by system
        self._unit = unit

    def runs(self, scenario: str, system: str) -> list[Result]:
        """Return the runs of a case, or an empty list if it was not measured."""
        return self.result["cases"].get(f"{scenario}/{system}", {"runs": []})["runs"]

    def prefill(self, scenario: str, system: str) -> dict[int, float]:
        """Return a case's prefill over that with an unlimited cache, by window."""
        runs = self.runs(scenario, system)
        return {run["window"]: run[f"prefill_{self._unit}"] / run[f"minimum_{self._unit}"] for run in runs}

    def ratios(self, scenario: str, system: str, baseline: str) -> list[float]:
        """Return a system's prefill over the baseline's, for each window in which both have run."""
        return divide_by_window(self.prefill(scenario, system), self.prefill(scenario, baseline))


class Results:
    """The committed result files."""

    def __init__(self) -> None:
        self.kvtier, self.peers, self.vllm, self.sessions = (
            json.loads((RESULTS / f"{name}.json").read_text()) for name in ("kvtier", "peers", "vllm", "sessions")
        )
        self.load = load_report.read(RESULTS / "load.json")
        self.cluster = Replays("cluster", cases.SYSTEMS, "tokens")
        self.sglang = Replays("sglang", sglang_cases.SYSTEMS, "pages")
        if self.vllm["problems"]:
            raise SystemExit(f"vllm.json is not a valid comparison: {self.vllm['problems']}")

        # `kvtier-bench migrate` reports times, so convert them to rates like those of the other benchmarks.
        for run in self.kvtier["runs"]["migrate"]:
            run["bytes_per_s"], run[TCP_KEY] = run["bytes"] / run["seconds"], run["bytes"] / run["copy_seconds"]
        self.systems = {system["system"]: system for group in self.peers["groups"].values() for system in group}

    def values(self, command: str, key: str) -> list[float]:
        """Return a field of each run of a command."""
        return [run[key] for run in self.kvtier["runs"][command]]

    def ratios(self, row: Comparison) -> list[float]:
        """Return kvtier's throughput relative to the baseline in each run."""
        pairs = zip(self.values(row.command, row.key), self.values(row.command, row.baseline_key), strict=True)
        return [ours / baseline for ours, baseline in pairs]

    def rates(self, system: str, operation: str, page_bytes: int) -> list[float]:
        """Return a system's samples in GB/s, or an empty list if the operation was not measured."""
        for transfer in self.systems[system]["transfers"]:
            if (transfer["operation"], transfer["page_bytes"]) == (operation, page_bytes):
                return [rate / GB for rate in transfer["bytes_per_s"]]
        return []

    def session_figures(self, scenario: str, handling: str, figure: Callable[[Result], float]) -> dict[int, float]:
        """Return a figure of a case of `make bench-sessions`, for each window in which it has run."""
        return {run["window"]: figure(run) for run in self.sessions["runs"].get(f"{scenario}/{handling}", [])}


# The scoreboard.


class Score(NamedTuple):
    """kvtier's prefill over that of an alternative. Ratios are by window of the trace."""

    setup: Setup
    alternative: str  # the title of the best one
    ratios: list[float]  # of each side's best configuration
    note: str  # kvtier's best configuration, unless that is its default


def score(replays: Replays, setup: Setup) -> Score | None:
    """Compare kvtier's best system with the alternative against which it does worst, unless either has not run."""
    measured = [system for system in replays.titles if replays.runs(setup.scenario, system)]
    others = [system for system in measured if not system.startswith("kvtier")]
    ours = [system for system in measured if system not in others and setup.system in (None, system)]  # default first
    if not ours:
        return None
    best = min(ours, key=lambda system: statistics.median(replays.ratios(setup.scenario, system, ours[0]) or [1]))

    by_alternative = {system: replays.ratios(setup.scenario, best, system) for system in others}
    comparable = [system for system, ratios in by_alternative.items() if ratios]
    if not comparable:
        return None
    alternative = max(comparable, key=lambda system: statistics.median(by_alternative[system]))

    return Score(
        setup=setup,
        alternative=replays.titles[alternative],
        ratios=by_alternative[alternative],
        note=replays.titles[best].removeprefix("kvtier") if best != ours[0] else "",
    )


def scoreboard(r: Results) -> list[Score]:
    """Return the rows that have been measured."""
    scores = (score(r.cluster if setup.engine == "vLLM" else r.sglang, setup) for setup in SETUPS)
    return [each for each in scores if each]


def verdict_of(ratios: Sequence[float]) -> str:
    """Judge kvtier by its prefill over a baseline's, in each window."""
    ratio = statistics.median(ratios)
    if abs(ratio - 1) < TIE:
        return "tie"
    return "win" if ratio < 1 else "loss"


# Tables.


def format_range(values: Iterable[float], digits: int, unit: float = 1) -> str:
    """Format the lowest and the highest value."""
    ordered = sorted(values)
    low, high = (f"{value / unit:,.{digits}f}" for value in (ordered[0], ordered[-1]))
    return low if low == high else f"{low}–{high}"


def conditions_text(r: Results) -> str:
    machine = r.kvtier["conditions"]
    return (
        f"Measured on {machine['date']} with build `{machine['kvtier']}`, on {machine['cpus']} CPUs ({machine['cpu']})"
        f" and {machine['memory_bytes'] / 2**30:.0f} GiB of RAM.\n"
        f"The load average at the start was {machine['load_average']:.1f}.\n"
        f"Ranges of `kvtier-bench` cover at least {len(r.kvtier['runs']['commit'])} runs."
    )


def format_runs(values: Sequence[float]) -> str:
    """Format the median and the range of a case's runs, and their number if some are missing."""
    if not values:
        return "not run"
    incomplete = f"; {len(values)} of {len(cases.WINDOWS)} runs" if len(values) < len(cases.WINDOWS) else ""
    return f"{statistics.median(values):.2f} ({format_range(values, 2)}{incomplete})"


def format_verdict(ratios: Sequence[float]) -> str:
    return verdict_of(ratios).replace("loss", "**loss**") if ratios else ""


def scoreboard_table(r: Results) -> str:
    rows = [
        (
            f"{s.setup.engine}, {s.setup.title}{s.note}",
            s.setup.model,
            s.alternative,
            format_runs(s.ratios),
            format_verdict(s.ratios),
        )
        for s in scoreboard(r)
    ]
    return format_table(("Setup", "Model", "Best alternative", "Relative prefill", "Verdict"), rows)


def replay_conditions_text(replays: Replays) -> str:
    runs = [(name, run["conditions"]) for name, case in replays.result["cases"].items() for run in case["runs"]]
    machines = [machine for _, machine in runs]
    dates = " and ".join(sorted({machine["date"] for machine in machines}))
    builds = " and ".join(sorted({f"`{machine['kvtier']}`" for name, machine in runs if "/kvtier" in name}))
    packages = (machine.get(key, "").split(", ") for machine in machines for key in ("engine", "peer"))
    versions = ", ".join(sorted(set().union(*packages) - {""}))
    loads = format_range((machine["load_average"] for machine in machines), 1)
    is_shared = any(machine["load_average"] > 2 * machine["cpus"] for machine in machines)
    own_workloads = (case["workload"] for case in replays.result["cases"].values() if "workload" in case)
    workloads = ", ".join(dict.fromkeys([replays.result["workload"], *own_workloads]))
    return (
        f"Measured on {dates} with {workloads} and build {builds}, using\n{versions}.\n"
        f"The machine had {machines[0]['cpus']} CPUs, and a load average of {loads} before the runs."
        + ("\nOther jobs shared it during some of them." if is_shared else "")
    )


def prefill_table(replays: Replays, columns: dict[str, str]) -> str:
    """Format the prefill of each scenario and system that has run. Empty rows and columns are left out."""

    def cell(scenario: str, system: str) -> str:
        prefill = replays.prefill(scenario, system)
        return format_runs(list(prefill.values())) if prefill else ""

    scenarios = [name for name in columns if any(replays.runs(name, system) for system in replays.titles)]
    rows = [(heading, *(cell(name, system) for name in scenarios)) for system, heading in replays.titles.items()]
    header = ("Prefill over the minimum", *(columns[name] for name in scenarios))
    return format_table(header, [row for row in rows if any(row[1:])])


def divide_by_window(dividends: Mapping[int, float], divisors: Mapping[int, float]) -> list[float]:
    return [dividends[window] / divisors[window] for window in dividends if window in divisors]


def sessions_conditions_text(r: Results) -> str:
    runs = [run for case in r.sessions["runs"].values() for run in case]
    dates = " and ".join(sorted({run["date"] for run in runs}))
    builds = " and ".join(sorted({f"`{run['kvtier']}`" for run in runs}))
    size = r.sessions["size"]
    return (
        f"Measured on {dates} with {size['copies']} copies of {r.sessions['workload']} and build {builds}.\n"
        f"After a warm-up of {size['warm_up']:,} requests, a run counts {size['minutes']} minutes, "
        f"or {format_range((run['requests'] for run in runs), 0)} requests.\n"
        f"A node's RAM holds {size['ram_mib'] * MIB // SESSIONS_PAGE_BYTES:,} blocks of 2,048 tokens, "
        f"and an engine's cache {size['engine_blocks']}."
    )


def session_ratios(r: Results, scenario: str, handling: str, baseline: str, figure: Measure) -> list[float]:
    return divide_by_window(*(r.session_figures(scenario, each, figure) for each in (handling, baseline)))


def event_title(event: str, handling: str) -> str:
    return f"{event.capitalize()}: {HANDLINGS[handling]}"


def event_verdicts_table(r: Results) -> str:
    def row(event: str, handling: str, baseline: str) -> tuple[str, ...]:
        ratios = (session_ratios(r, event, handling, baseline, figure) for figure in EVENT_FIGURES.values())
        cells = (f"{format_runs(each)} {format_verdict(each)}".strip() for each in ratios)
        return event_title(event, handling), HANDLINGS[baseline].capitalize(), *cells

    rows = [row(event, handling, baseline) for event, handling in EVENTS.items() for baseline in ("nothing", "hash")]
    return format_table(("Event and action", "Compared with", *EVENT_FIGURES), rows)


def vllm_table(r: Results) -> str:
    def saved(scenario: Result) -> str:
        return f"{scenario['cached_tokens'] / scenario['prompt_tokens']:.0%}"

    rows = [
        (VLLM_MODES[mode], *(saved(result[name]) for name in VLLM_SCENARIOS))
        for mode, result in r.vllm["modes"].items()
    ]
    return format_table(("Prefill tokens saved", *VLLM_SCENARIOS.values()), rows)


def peers_table(r: Results) -> str:
    def medians(system: str, operation: str) -> str:
        samples = [r.rates(system, operation, page) for page in (32 << 10, 256 << 10, 2 << 20)]
        return " / ".join(f"{statistics.median(rates):.1f}" for rates in samples if rates)

    rows = [
        (f"`{name}`", medians(name, "put"), medians(name, "get"), f"{statistics.median(system['lookup512_us']):,.0f}")
        for name, system in r.systems.items()
    ]
    versions = ", ".join(
        f"{label} {r.systems[name]['version'].split(',')[0]}"
        for label, name in (("Mooncake", "mooncake-tcp"), ("LMCache", "lmcache-in-process"), ("Redis", "redis-tcp"))
    )
    rounds = len(r.systems["kvtier"]["lookup512_us"])
    caption = f"Medians of {rounds} rounds, for pages of 32 KiB / 256 KiB / 2 MiB.\n{versions}."
    return f"{caption}\n\n{format_table(('System', 'Put, GB/s', 'Get, GB/s', 'Lookup of 512 keys, µs'), rows)}"


def baselines_table(r: Results) -> str:
    rows = [
        (
            row.title,
            f"`{row.command}`",
            format_range(r.values(row.command, row.key), 1, GB),
            f"{format_range(r.values(row.command, row.baseline_key), 1, GB)}, {row.baseline}",
            format_range(r.ratios(row), 2),
        )
        for row in COMPARISONS
    ]
    return format_table(("Measurement", "`kvtier-bench`", "GB/s", "Baseline, GB/s", "Ratio"), rows)


TABLES: dict[str, Callable[[Results], str]] = {
    "scoreboard": scoreboard_table,
    "cluster_conditions": lambda r: replay_conditions_text(r.cluster),
    "three_servers": lambda r: prefill_table(r.cluster, THREE_SERVERS),
    "one_server": lambda r: prefill_table(r.cluster, ONE_SERVER),
    "conditions": conditions_text,
    "sglang_conditions": lambda r: replay_conditions_text(r.sglang),
    "sglang_alone": lambda r: prefill_table(r.sglang, SGLANG_ALONE),
    "agents_conditions": lambda r: load_report.conditions_text(r.load, of_agents=True),
    "load_agents": lambda r: load_report.agents_table(r.load),
    "load_conditions": lambda r: load_report.conditions_text(r.load, of_agents=False),
    "sessions_conditions": sessions_conditions_text,
    "event_verdicts": event_verdicts_table,
    "vllm": vllm_table,
    "peers": peers_table,
    "baselines": baselines_table,
}


# Plots.


def plot_scoreboard(r: Results) -> Figure:
    """Draw bars from 1 on a logarithmic axis, so that a win and a loss by the same factor are equally long."""
    figure, axes = plt.subplots(figsize=(12, 6))
    scores = scoreboard(r)
    for row, each in enumerate(scores):
        median, verdict = statistics.median(each.ratios), verdict_of(each.ratios)
        axes.barh(row, median - 1, left=1, color=VERDICT_COLORS[verdict])
        axes.hlines(row, min(each.ratios), max(each.ratios), color="black", linewidth=1)
        end = (max(1, *each.ratios), row)
        axes.annotate(f"{median:.2f} {verdict}", end, xytext=(5, 0), textcoords="offset points", va="center")
        if row and each.setup.engine != scores[row - 1].setup.engine:
            axes.axhline(row - 0.5, color=OTHER_COLOR, linewidth=0.5)

    rows = range(len(scores))
    axes.set_yticks(
        rows, [f"{s.setup.engine}, {s.setup.title}{s.note}: {s.setup.model}".replace("`", "") for s in scores]
    )
    axes.secondary_yaxis("right").set_yticks(rows, [f"vs. {s.alternative}".replace("`", "") for s in scores])
    axes.set(xscale="log", xlim=(0.5, 2), ylim=(len(scores) - 0.5, -0.5))
    axes.set_xticks((0.5, 0.75, 1, 1.5, 2), ("0.5", "0.75", "1", "1.5", "2"))
    axes.minorticks_off()
    axes.axvline(1, color="black", linewidth=1)
    figure.suptitle("kvtier's prefill, relative to the best alternative with the same cache size (lower is better)")
    figure.supxlabel("Token counts, not times; no GPU. Median and range of three runs.", fontsize=10)
    return figure


def main() -> None:
    results = Results()
    scored = [each.setup for each in scoreboard(results)]
    for setup in SETUPS:
        if setup not in scored:
            print(f'the scoreboard lacks "{setup.engine}, {setup.title}": run {setup.scenario}/*', file=sys.stderr)

    plt.rcParams.update({"axes.spines.top": False, "axes.spines.right": False, "figure.constrained_layout.use": True})
    plot_scoreboard(results).savefig(RESULTS / "scoreboard.png", dpi=110)
    load_plots.draw(results.load, RESULTS)

    def render_table(marker: re.Match[str]) -> str:
        return f"<!-- results: {marker[1]} -->\n\n{TABLES[marker[1]](results)}\n\n<!-- end -->"

    PAGE.write_text(re.sub(r"<!-- results: (\w+) -->.*?<!-- end -->", render_table, PAGE.read_text(), flags=re.S))


if __name__ == "__main__":
    main()
