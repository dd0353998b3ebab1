"""Turn docs/benchmarks/*.json into plots, and into the tables of docs/benchmarks.md.

    make bench-plots

A table replaces the text between "<!-- results: NAME -->" and "<!-- end -->". Without cluster.json,
that benchmark's tables are empty.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import re
import statistics
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib.pyplot as plt
from cluster import cases
from hicache import cases as sglang_cases
from load import plots as load_plots
from load import report as load_report
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from results import format_table

DOCS = Path(os.environ.get("KVTIER_DOCS", Path(__file__).parents[2] / "docs"))  # the tests work on a copy
RESULTS = DOCS / "benchmarks"
PAGE = DOCS / "benchmarks.md"

KVTIER_COLOR, OTHER_COLOR = "#2563eb", "#9ca3af"
VERDICT_COLORS = {"win": KVTIER_COLOR, "tie": OTHER_COLOR, "loss": "#dc2626"}
PLOTTED_PAGE_BYTES = 256 << 10
GB = 1e9
MIB = 1 << 20
TIE = 0.03  # prefill that differs by less is within the spread of repeated runs

Result = dict[str, Any]

THREE_SERVER_CASES = [(name, system) for name, systems in cases.THREE_SERVER_SYSTEMS.items() for system in systems]

# The scoreboard's rows: a setup, kvtier's system in it, and the scenario for each model.
VLLM_SETUPS = (
    ("3 servers, round-robin", "kvtier-ram", ("round-robin", "windowed", "recurrent")),
    ("3 servers, sticky", "kvtier-ram", ("sticky", "windowed-sticky", "recurrent-sticky")),
    ("1 server", "kvtier-ram", ("4x",)),
)
SGLANG_SETUPS = (
    ("1 engine, default", "kvtier", ("dense", "windowed", "recurrent")),
    ("1 engine, `exclusive`", "kvtier-exclusive", ("dense", "windowed", "recurrent")),
    ("1 engine and a disk", "kvtier", ("disk",)),
    ("2 engines, default", "kvtier", ("two-engines",)),
)
SCORED_MODELS = ("dense", "windowed", "recurrent")
# These scenarios get no verdict, because they did not run against the best configuration of a peer.
WITHDRAWN = {"vLLM": ("windowed", "recurrent"), "SGLang": ("two-engines", "two-engines-disk")}

# The events of `make bench-sessions`. An event's last handling is the one that the guides recommend.
EVENTS = {
    "hot-spot": ("hash", "nothing", "rebalance"),
    "scale-out": ("hash", "nothing", "rebalance"),
    "rolling-restart": ("hash", "nothing", "drain", "drain-rebalance"),
    "scale-in": ("hash", "nothing", "drain"),
}
HANDLINGS = {
    "hash": "consistent hashing",
    "nothing": "doing nothing",
    "rebalance": "rebalance",
    "drain": "drain",
    "drain-rebalance": "drain and rebalance",
}
SESSIONS_PAGE_BYTES = 4096

Measure = Callable[[Result], float]  # of one run


def prefill_over_minimum(run: Result) -> float:
    return run["prefill_tokens"] / run["minimum_tokens"]


def peer_pages(run: Result) -> float:
    return run["peer_pages"] / run["requests"]


BALANCER_FIGURES: dict[str, Measure] = {
    "Prefill over the minimum": prefill_over_minimum,
    "Disk writes per saved block": lambda run: run["written_pages"] / run["saved_pages"],
    "Pages from peers per request": peer_pages,
}
EVENT_FIGURES: dict[str, Measure] = {
    "Busiest server's share": lambda run: max(run["requests_by_server"]) / sum(run["requests_by_server"]),
    "Prefill over the minimum": prefill_over_minimum,
    "Next turn's recomputed blocks": lambda run: run["recomputed_blocks"] / run["returned"],
    "Pages from peers per request": peer_pages,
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


class Results:
    """The committed result files."""

    def __init__(self) -> None:
        self.kvtier, self.peers, self.vllm, self.sglang, self.sessions = (
            json.loads((RESULTS / f"{name}.json").read_text())
            for name in ("kvtier", "peers", "vllm", "sglang", "sessions")
        )
        self.load = load_report.read(RESULTS / "load.json")
        cluster = RESULTS / "cluster.json"
        self.cluster = json.loads(cluster.read_text()) if cluster.exists() else None
        if self.vllm["problems"]:
            raise SystemExit(f"vllm.json is not a valid comparison: {self.vllm['problems']}")

        # `kvtier-bench migrate` reports times, so convert them to rates like those of the other benchmarks.
        for run in self.kvtier["runs"]["migrate"]:
            run["bytes_per_s"], run[TCP_KEY] = run["bytes"] / run["seconds"], run["bytes"] / run["copy_seconds"]
        self.systems = {system["system"]: system for group in self.peers["groups"].values() for system in group}

    def values(self, command: str, key: str) -> list[float]:
        """Return a field of each run of a command. Dots in key select nested fields."""
        values = self.kvtier["runs"][command]
        for name in key.split("."):
            values = [value[name] for value in values]
        return values

    def ratios(self, row: Comparison) -> list[float]:
        """Return kvtier's throughput relative to the baseline in each run."""
        pairs = zip(self.values(row.command, row.key), self.values(row.command, row.baseline_key), strict=True)
        return [ours / baseline for ours, baseline in pairs]

    def rates(self, system: str, operation: str, page_bytes: int = PLOTTED_PAGE_BYTES) -> list[float]:
        """Return a system's samples in GB/s, or an empty list if the operation was not measured."""
        for transfer in self.systems[system]["transfers"]:
            if (transfer["operation"], transfer["page_bytes"]) == (operation, page_bytes):
                return [rate / GB for rate in transfer["bytes_per_s"]]
        return []

    def hit_rates(self, policy: str, key: str = "hit") -> dict[int, float]:
        """Return a policy's simulated hit rates by capacity."""
        runs = (runs[0] for command, runs in self.kvtier["runs"].items() if f"--policy {policy} " in command)
        return {run["capacity"]: run[key] for run in runs}

    def cluster_runs(self, scenario: str, system: str) -> list[Result]:
        """Return the runs of a case of `make bench-cluster`, or an empty list if it was not measured."""
        return self.cluster["cases"].get(f"{scenario}/{system}", {"runs": []})["runs"]

    def prefill(self, scenario: str, system: str) -> list[float]:
        """Return each run's prefill, divided by that with an unlimited cache."""
        return [run["prefill_tokens"] / run["minimum_tokens"] for run in self.cluster_runs(scenario, system)]

    def prefill_ratios(self, scenario: str, system: str, baseline: str) -> list[float]:
        """Return a system's prefill over the baseline's, for each window in which both have run."""
        ours, theirs = (
            {run["window"]: run["prefill_tokens"] for run in self.cluster_runs(scenario, each)}
            for each in (system, baseline)
        )
        return [ours[window] / theirs[window] for window in ours if window in theirs]

    def sglang_counts(self, scenario: str, system: str, key: str) -> dict[int, int]:
        """Return a count of a case of `make bench-sglang`, for each window in which it has run."""
        runs = self.sglang["cases"].get(f"{scenario}/{system}", {"runs": []})["runs"]
        return {run["window"]: run[key] for run in runs}

    def session_figures(self, scenario: str, handling: str, figure: Callable[[Result], float]) -> dict[int, float]:
        """Return a figure of a case of `make bench-sessions`, for each window in which it has run."""
        return {run["window"]: figure(run) for run in self.sessions["runs"].get(f"{scenario}/{handling}", [])}


# The scoreboard.


class Score(NamedTuple):
    """kvtier's prefill over that of the best peer in one scenario."""

    engine: str
    setup: str
    model: str
    peer: str
    ratios: list[float]  # by window of the trace
    build: str  # of kvtier


def score_scenario(result: Result, scenario: str, system: str, key: str) -> tuple[str, list[float]] | None:
    """Return the peer against which a system does worst and its ratios, or None if no two have run alike."""
    prefill = {
        name.partition("/")[2]: {run["window"]: run[key] for run in case["runs"]}
        for name, case in result["cases"].items()
        if name.startswith(f"{scenario}/")
    }
    ours = prefill.get(system, {})
    by_peer = {
        peer: divide_by_window(ours, theirs)
        for peer, theirs in prefill.items()
        if not peer.startswith("kvtier") and ours.keys() & theirs.keys()
    }
    return max(by_peer.items(), key=lambda item: statistics.median(item[1]), default=None)


def scoreboard(r: Results) -> list[Score]:
    """Return the rows that have been measured."""
    scores = []
    for engine, setups, result, key, titles in (
        ("vLLM", VLLM_SETUPS, r.cluster, "prefill_tokens", cases.SYSTEMS),
        ("SGLang", SGLANG_SETUPS, r.sglang, "prefill_pages", sglang_cases.SYSTEMS),
    ):
        for setup, system, scenarios in setups:
            for model, scenario in zip(SCORED_MODELS, scenarios, strict=False):
                if scenario in WITHDRAWN[engine]:
                    continue
                if scored := score_scenario(result, scenario, system, key):
                    peer, ratios = scored
                    build = result["cases"][f"{scenario}/{system}"]["runs"][0]["conditions"]["kvtier"]
                    scores.append(Score(engine, setup, model, titles[peer], ratios, build))
    return scores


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
        f"Ranges of `kvtier-bench` cover at least {len(r.kvtier['runs']['local'])} runs."
    )


def format_median(values: Sequence[float], digits: int = 2) -> str:
    return f"{statistics.median(values):,.{digits}f}" if values else "not run"


def format_runs(values: Sequence[float]) -> str:
    """Format the median and the range of a case's runs, and their number if some are missing."""
    if not values:
        return "not run"
    incomplete = f"; {len(values)} of {len(cases.WINDOWS)} runs" if len(values) < len(cases.WINDOWS) else ""
    return f"{format_median(values)} ({format_range(values, 2)}{incomplete})"


def case_title(scenario: str, system: str) -> str:
    return f"{scenario.capitalize()}: {cases.SYSTEMS[system]}"


def format_verdict(ratios: Sequence[float]) -> str:
    return verdict_of(ratios).replace("loss", "**loss**") if ratios else ""


def scoreboard_table(r: Results) -> str:
    rows = [
        (f"{s.engine}, {s.setup}", s.model, s.peer, format_runs(s.ratios), format_verdict(s.ratios), f"`{s.build}`")
        for s in scoreboard(r)
    ]
    return format_table(("Setup", "Model", "Best peer", "Prefill over the peer's", "Verdict", "Build"), rows)


def replay_conditions_text(result: Result, scenarios: Container[str]) -> str:
    measured = {name: case for name, case in result["cases"].items() if name.partition("/")[0] in scenarios}
    if not measured:
        return ""

    runs = [(name, run["conditions"]) for name, case in measured.items() for run in case["runs"]]
    machines = [machine for _, machine in runs]
    dates = " and ".join(sorted({machine["date"] for machine in machines}))
    builds = " and ".join(sorted({f"`{machine['kvtier']}`" for name, machine in runs if "/kvtier" in name}))
    versions = ", ".join(sorted({machine["peer"] for machine in machines if "peer" in machine}))
    loads = format_range((machine["load_average"] for machine in machines), 1)
    is_shared = any(machine["load_average"] > 2 * machine["cpus"] for machine in machines)
    return (
        f"Measured on {dates} with {result['workload']} and build {builds}, against\n{versions}.\n"
        f"The machine had {machines[0]['cpus']} CPUs, and a load average of {loads} before the runs."
        + ("\nOther jobs shared it during some of them." if is_shared else "")
    )


def prefill_table(r: Results, scenarios: Iterable[str], plot: str) -> str:
    def cell(scenario: str, system: str) -> str:
        return format_runs(r.prefill(scenario, system)) if f"{scenario}/{system}" in cases.CASES else ""

    if not any(r.prefill(scenario, system) for scenario in scenarios for system in cases.SYSTEMS):
        return "These cases have not run with the current method."

    rows = [(title, *(cell(scenario, system) for scenario in scenarios)) for system, title in cases.SYSTEMS.items()]
    header = ("Prefill over the minimum", *(name.capitalize() for name in scenarios))
    table = format_table(header, (row for row in rows if any(row[1:])))
    return f"![Prefill of each system on {plot.replace('-', ' ')}](benchmarks/{plot}.png)\n\n{table}"


def verdicts_table(r: Results, scenarios: Iterable[str]) -> str:
    def row(scenario: str, system: str, baseline: str) -> tuple[str, ...]:
        ratios = r.prefill_ratios(scenario, system, baseline)
        return case_title(scenario, system), cases.SYSTEMS[baseline], format_runs(ratios), format_verdict(ratios)

    rows = [
        row(scenario, system, baseline)
        for scenario in scenarios
        if scenario not in WITHDRAWN["vLLM"]
        for system, baseline in itertools.permutations(cases.THREE_SERVER_SYSTEMS[scenario], 2)
        if system.startswith("kvtier") and not baseline.startswith("kvtier")
    ]
    return format_table(("", "Baseline", "Prefill over the baseline's", "Verdict"), rows)


def traffic_table(r: Results) -> str:
    def row(scenario: str, system: str) -> tuple[str, ...]:
        runs = r.cluster_runs(scenario, system)
        return (
            case_title(scenario, system),
            *(format_median([run[key] / MIB for run in runs], 0) for key in ("saved_bytes", "peer_read_bytes")),
            format_median([run.get("disk_written_bytes", 0) / run["saved_bytes"] for run in runs]),
            format_median([run["failed_loads"] for run in runs], 0),
            format_median([run.get("audit_tokens", 0) / run["minimum_tokens"] for run in runs], 3),
        )

    pools = ("kvtier", "mooncake")
    rows = [row(scenario, system) for scenario, system in THREE_SERVER_CASES if system.startswith(pools)]
    transfers = ("Saved, MiB", "Read from peers, MiB", "Disk writes per saved block", "Failed loads")
    return format_table(("", *transfers, "Audits over the minimum"), rows)


def memory_table(r: Results) -> str:
    def row(system: str) -> tuple[str, ...]:
        runs = r.cluster_runs("round-robin", system)
        return (
            cases.SYSTEMS[system],
            *(format_median([run.get(key, 0) / MIB for run in runs], 1) for key in keys),
        )

    keys = ("held_bytes_after_warm_up", "held_bytes", "extra_ram_bytes", "staging_bytes")
    held = ("Pages in the last tier after the warm-up", "At the end")
    header = ("Round-robin, MiB on all servers", *held, "RAM before the disks", "Staging")
    return format_table(header, map(row, ("kvtier-disk", "kvtier-ram", "mooncake-tight")))


def sglang_table(title: str, columns: dict[str, Callable[[str], str]]) -> str:
    """Format a table from each column's function of a scenario of `make bench-sglang`. Empty rows are left out."""
    rows = [(name.capitalize(), *(cell(name) for cell in columns.values())) for name in sglang_cases.SCENARIOS]
    return format_table((title, *columns), [row for row in rows if set(row[1:]) != {"not run"}])


def by_sglang_system(cell: Callable[[str, str], str]) -> dict[str, Callable[[str], str]]:
    return {title: functools.partial(cell, system=system) for system, title in sglang_cases.SYSTEMS.items()}


def divide_by_window(dividends: Mapping[int, float], divisors: Mapping[int, float]) -> list[float]:
    return [dividends[window] / divisors[window] for window in dividends if window in divisors]


def sglang_prefill_table(r: Results) -> str:
    def cell(scenario: str, system: str) -> str:
        prefill, minimum = (r.sglang_counts(scenario, system, key) for key in ("prefill_pages", "minimum_pages"))
        return format_runs(divide_by_window(prefill, minimum))

    return sglang_table("Prefill over the minimum", by_sglang_system(cell))


def sglang_verdicts_table(r: Results) -> str:
    def cell(scenario: str, system: str, baseline: str) -> str:
        if scenario in WITHDRAWN["SGLang"]:
            return "withdrawn"
        ours, theirs = (r.sglang_counts(scenario, each, "prefill_pages") for each in (system, baseline))
        ratios = divide_by_window(ours, theirs)
        return f"{format_runs(ratios)} {format_verdict(ratios)}".strip()

    pairs = (("kvtier", "write_through"), ("kvtier", "write_back"), ("kvtier-exclusive", "write_back"))
    columns = {
        f"{sglang_cases.SYSTEMS[system]} over `{baseline}`": functools.partial(cell, system=system, baseline=baseline)
        for system, baseline in pairs
    }
    return sglang_table("Prefill", columns)


def sglang_bytes_table(r: Results, title: str, keys: Sequence[str], digits: int) -> str:
    def cell(scenario: str, system: str) -> str:
        runs = [r.sglang_counts(scenario, system, key).values() for key in keys]
        medians = [format_median([size / MIB for size in sizes], digits) for sizes in runs if any(sizes)]
        return " + ".join(medians) or "not run"

    return sglang_table(title, by_sglang_system(cell))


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


def session_cells(r: Results, scenario: str, handling: str, figures: Iterable[Measure]) -> list[str]:
    return [format_runs(list(r.session_figures(scenario, handling, figure).values())) for figure in figures]


def session_ratios(r: Results, scenario: str, handling: str, baseline: str, figure: Measure) -> list[float]:
    return divide_by_window(*(r.session_figures(scenario, each, figure) for each in (handling, baseline)))


def session_ids_table(r: Results) -> str:
    def rows(scenario: str, title: str) -> list[tuple[str, ...]]:
        ratio = format_runs(session_ratios(r, scenario, "ids", "no-ids", prefill_over_minimum))
        return [
            (f"{title}, without IDs", *session_cells(r, scenario, "no-ids", BALANCER_FIGURES.values()), ""),
            (f"{title}, with IDs", *session_cells(r, scenario, "ids", BALANCER_FIGURES.values()), ratio),
        ]

    header = ("Round-robin", *BALANCER_FIGURES, "Prefill over that without IDs")
    return format_table(header, rows("round-robin", "RAM only") + rows("large-disks", "Large disks"))


def event_title(event: str, handling: str) -> str:
    return f"{event.capitalize()}: {HANDLINGS[handling]}"


def events_table(r: Results) -> str:
    rows = [
        (event_title(event, handling), *session_cells(r, event, handling, EVENT_FIGURES.values()))
        for event, handlings in EVENTS.items()
        for handling in handlings
    ]
    return format_table(("", *EVENT_FIGURES), rows)


def event_verdicts_table(r: Results) -> str:
    def row(event: str, handling: str, baseline: str) -> tuple[str, ...]:
        ratios = (session_ratios(r, event, handling, baseline, figure) for figure in EVENT_FIGURES.values())
        cells = (f"{format_runs(each)} {format_verdict(each)}".strip() for each in ratios)
        return event_title(event, handling), HANDLINGS[baseline].capitalize(), *cells

    rows = [
        row(event, handlings[-1], baseline) for event, handlings in EVENTS.items() for baseline in ("nothing", "hash")
    ]
    return format_table(("Over the baseline's", "Baseline", *EVENT_FIGURES), rows)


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


def latency_table(r: Results) -> str:
    def value_range(command: str, key: str, digits: int = 0) -> str:
        return format_range(r.values(command, key), digits)

    rows = (
        (
            "Fetch 64 pages of 64 KiB, no byte read, p50",
            f"{value_range('local', 'fetch64_us.p50')} µs",
            f"{value_range('local', 'empty_call_us.p50')} µs for an empty call",
        ),
        ("The same, copying every byte, p50", f"{value_range('local', 'fetch_copy64_us.p50')} µs", ""),
        (
            "Longest append gap in a migration, p99",
            f"{value_range('migrate', 'pause_ms')} ms",
            f"{value_range('migrate', 'calm_ms')} ms without one",
        ),
        ("Write amplification, first fill, 32 KiB pages", value_range("disk", "write_amplification", 2), ""),
    )
    return format_table(("Measurement", "Result", "Baseline"), rows)


def replay_text(r: Results) -> str:
    (run,) = next(runs for command, runs in r.kvtier["runs"].items() if command.startswith("replay"))
    return (
        f"A real node with 32 MiB of RAM and 4 KiB pages hit {run['hit']:.1%} of the blocks, "
        f"against {run['best_hit']:.1%}\nfor an unlimited cache."
    )


def summary_table(r: Results) -> str:
    def rates(operation: str, *systems: str) -> str:
        """Return the range of the medians of a product's modes."""
        return format_range((statistics.median(r.rates(system, operation)) for system in systems), 1)

    def versus_peers(operation: str, system: str) -> tuple[str, str]:
        return (
            f"{rates(operation, system)} GB/s",
            f"Mooncake {rates(operation, 'mooncake-daemon', 'mooncake-in-process')}, "
            f"LMCache {rates(operation, 'lmcache-in-process')}, Redis {rates(operation, 'redis-unix')}",
        )

    def versus_baseline(title: str, baseline: str) -> tuple[str, str]:
        row = next(row for row in COMPARISONS if row.title == title)
        return (
            f"{format_range(r.values(row.command, row.key), 1, GB)} GB/s",
            f"kvtier is {format_range(r.ratios(row), 2)}× as fast as {baseline}",
        )

    blocks = 5859
    rows = (
        ("Local get from Python, 256 KiB pages, every byte copied", *versus_peers("get", "kvtier")),
        (
            "Local put from Python, 256 KiB pages, through staging, as in the vLLM connector and the SGLang linker",
            *versus_peers("put", "kvtier"),
        ),
        (
            "The same from a registered buffer, which only the vLLM offloading tier uses",
            *versus_peers("put", "kvtier-registered"),
        ),
        ("Fetch from disk, 32 KiB pages, Go client", *versus_baseline("Fetch from disk, 32 KiB", "an `O_DIRECT` read")),
        ("Node to node with TLS, loopback, 2 connections", *versus_baseline("Node to node, TLS", "plain `crypto/tls`")),
        (
            f"Simulated hit rate on a conversation trace, {blocks:,} blocks",
            f"{r.hit_rates('default')[blocks]:.1%}",
            f"LRU {r.hit_rates('lru_rev')[blocks]:.1%}, optimum {r.hit_rates('default', 'best_hit')[blocks]:.1%}",
        ),
    )
    return format_table(("Measurement", "kvtier", "Baseline"), rows)


CLUSTER_TABLES: dict[str, Callable[[Results], str]] = {
    "scoreboard": scoreboard_table,
    "cluster_conditions": lambda r: replay_conditions_text(r.cluster, cases.DENSE | cases.ONE_SERVER),
    "three_servers": lambda r: prefill_table(r, cases.DENSE, "three-servers"),
    "one_server": lambda r: prefill_table(r, cases.ONE_SERVER, "one-server"),
    "verdicts": lambda r: verdicts_table(r, cases.DENSE),
    "hybrid_conditions": lambda r: replay_conditions_text(r.cluster, cases.HYBRID),
    "hybrid_models": lambda r: prefill_table(r, cases.HYBRID, "hybrid-models"),
    "hybrid_verdicts": lambda r: verdicts_table(r, cases.HYBRID),
    "traffic": traffic_table,
    "memory": memory_table,
}
TABLES = CLUSTER_TABLES | {
    "conditions": conditions_text,
    "sglang_conditions": lambda r: replay_conditions_text(r.sglang, sglang_cases.SCENARIOS),
    "sglang_prefill": sglang_prefill_table,
    "sglang_verdicts": sglang_verdicts_table,
    "sglang_saved": lambda r: sglang_bytes_table(r, "Saved, MiB", ["saved_bytes"], 0),
    "sglang_memory": lambda r: sglang_bytes_table(r, "Pages in RAM + on disk, MiB", ["ram_bytes", "disk_bytes"], 1),
    "load_conditions": lambda r: load_report.conditions_text(r.load),
    "load_capacity": lambda r: load_report.capacity_table(r.load),
    "load_agents": lambda r: load_report.agents_table(r.load),
    "load_hits": lambda r: load_report.hits_table(r.load),
    "sessions_conditions": sessions_conditions_text,
    "session_ids": session_ids_table,
    "events": events_table,
    "event_verdicts": event_verdicts_table,
    "vllm": vllm_table,
    "peers": peers_table,
    "baselines": baselines_table,
    "latency": latency_table,
    "replay": replay_text,
    "summary": summary_table,
}


# Plots.


def draw_bars(axes: Axes, title: str, samples: dict[str, list[float]], digits: int, all_kvtier: bool = False) -> None:
    """Draw each median as a bar, with a line from the lowest to the highest sample."""
    for position, (name, values) in enumerate(samples.items()):
        if not values:
            continue
        median = statistics.median(values)
        axes.barh(position, median, color=KVTIER_COLOR if all_kvtier or "kvtier" in name else OTHER_COLOR)
        axes.hlines(position, min(values), max(values), color="black", linewidth=1)
        label = f"{median:.{digits}f}"
        axes.annotate(label, (max(values), position), xytext=(4, 0), textcoords="offset points", va="center")

    axes.set_yticks(range(len(samples)), list(samples))
    axes.set_ylim(len(samples) - 0.5, -0.5)
    axes.set_title(title, loc="left", fontsize=10)
    axes.margins(x=0.15)


def plot_peers(r: Results) -> Figure:
    groups = r.peers["groups"]
    heights = [len(group) for group in groups.values()]
    figure, rows = plt.subplots(len(groups), 3, figsize=(10, 5.5), sharey="row", height_ratios=heights)
    for (group, systems), (put, get, lookup) in zip(groups.items(), rows, strict=True):
        names = [system["system"] for system in systems]
        draw_bars(put, "Put, 256 KiB pages, GB/s", {name: r.rates(name, "put") for name in names}, 1)
        draw_bars(get, "Get, 256 KiB pages, GB/s", {name: r.rates(name, "get") for name in names}, 1)
        millis = {name: [micros / 1000 for micros in r.systems[name]["lookup512_us"]] for name in names}
        draw_bars(lookup, "Lookup, ms (lower is better)", millis, 2)
        put.set_ylabel(group, fontweight="bold")
    return figure


def plot_baselines(r: Results) -> Figure:
    figure, axes = plt.subplots(figsize=(8, 3.0))
    ratios = {row.title: r.ratios(row) for row in COMPARISONS}
    draw_bars(axes, "Throughput relative to the baseline (higher is better)", ratios, 2, all_kvtier=True)
    axes.axvline(1, color=OTHER_COLOR, linestyle=":", zorder=0)
    return figure


def plot_hit_rate(r: Results) -> Figure:
    figure, axes = plt.subplots(figsize=(8, 3.4))
    for label, rates, color, style in (
        ("Offline optimum", r.hit_rates("default", "best_hit"), "black", ":"),
        ("kvtier's default policy", r.hit_rates("default"), KVTIER_COLOR, "-"),
        ("LRU, tail first", r.hit_rates("lru_rev"), OTHER_COLOR, "-"),
    ):
        axes.plot(list(rates), [100 * rate for rate in rates.values()], style, color=color, marker="o", label=label)
    axes.set(xscale="log", xlabel="Capacity in blocks of 512 tokens", ylabel="Block hit rate, %", ylim=(0, None))
    axes.legend(frameon=False)
    return figure


def plot_three_servers(r: Results, names: Iterable[str], height: float) -> Figure:
    # The windows differ more than the systems, so a case that lacks one must not stand beside a complete one.
    scenarios = {}
    for scenario in names:
        systems = cases.THREE_SERVER_SYSTEMS[scenario]
        samples = {cases.SYSTEMS[system]: r.prefill(scenario, system) for system in systems}
        most_runs = max(map(len, samples.values()))
        comparable = {title: runs for title, runs in samples.items() if runs and len(runs) == most_runs}
        if len(comparable) > 1:
            scenarios[scenario] = comparable

    figure = plt.figure(figsize=(10, height))
    for position, (scenario, samples) in enumerate(scenarios.items(), 1):
        axes = figure.add_subplot((len(scenarios) + 1) // 2, 2, position)
        draw_bars(axes, scenario.capitalize(), samples, 2)
        axes.axvline(1, color="black", linestyle=":", linewidth=1)
        axes.margins(x=0.3)
    figure.supxlabel("Prefill over the minimum (lower is better)", fontsize=10)
    return figure


def plot_one_server(r: Results) -> Figure:
    figure, axes = plt.subplots(figsize=(8, 3.8))
    sizes = {name: each.blocks // each.engine_blocks for name, each in cases.ONE_SERVER.items()}
    colors = (KVTIER_COLOR, "#d97706", "black", "#059669")
    for system, color, marker in zip(cases.ONE_SERVER_SYSTEMS, colors, "os^D", strict=True):
        points = {size: statistics.median(runs) for name, size in sizes.items() if (runs := r.prefill(name, system))}
        axes.plot(list(points), list(points.values()), color=color, marker=marker, label=cases.SYSTEMS[system])
    axes.set(xlabel="Size of the tier, in multiples of the engine's cache", xticks=list(sizes.values()), yscale="log")
    axes.set_ylabel("Prefill over the minimum\n(lower is better)")
    axes.set_yticks((1, 2, 4, 8, 16), ("1", "2", "4", "8", "16"))
    axes.minorticks_off()
    axes.legend(frameon=False)
    return figure


def plot_scoreboard(r: Results) -> Figure:
    """Draw bars from 1 on a logarithmic axis, so that a win and a loss by the same factor are equally long."""
    figure, axes = plt.subplots(figsize=(10, 5.2))
    scores = scoreboard(r)
    for row, score in enumerate(scores):
        median, verdict = statistics.median(score.ratios), verdict_of(score.ratios)
        axes.barh(row, median - 1, left=1, color=VERDICT_COLORS[verdict])
        axes.hlines(row, min(score.ratios), max(score.ratios), color="black", linewidth=1)
        end = (max(1, *score.ratios), row)
        axes.annotate(f"{median:.2f} {verdict}", end, xytext=(5, 0), textcoords="offset points", va="center")
        if row and score.setup != scores[row - 1].setup:
            axes.axhline(row - 0.5, color=OTHER_COLOR, linewidth=0.5)

    rows = range(len(scores))
    axes.set_yticks(rows, [f"{s.engine}, {s.setup}: {s.model}".replace("`", "") for s in scores])
    axes.secondary_yaxis("right").set_yticks(rows, [f"vs. {s.peer}".replace("`", "") for s in scores])
    axes.set(xscale="log", xlim=(0.5, 4.2), ylim=(len(scores) - 0.5, -0.5))
    axes.set_xticks((0.5, 0.75, 1, 1.5, 2, 3), ("0.5", "0.75", "1", "1.5", "2", "3"))
    axes.minorticks_off()
    axes.axvline(1, color="black", linewidth=1)
    figure.suptitle("kvtier's prefill over the best peer's, at equal bytes of pages (lower is better)")
    caption = (
        "Token counts, not time; no GPU. Median and range of three parts of an agent trace.\n"
        "SGLang had twelve concurrent clients."
    )
    figure.supxlabel(caption, fontsize=10)
    return figure


CLUSTER_PLOTS = {
    "scoreboard": plot_scoreboard,
    "three-servers": lambda r: plot_three_servers(r, cases.DENSE, height=5.5),
    "hybrid-models": lambda r: plot_three_servers(r, cases.HYBRID, height=3.2),
    "one-server": plot_one_server,
}
PLOTS = {"peers": plot_peers, "baselines": plot_baselines, "hit-rate": plot_hit_rate}


def main() -> None:
    results = Results()
    plt.rcParams.update({"axes.spines.top": False, "axes.spines.right": False, "figure.constrained_layout.use": True})
    plots = PLOTS | CLUSTER_PLOTS if results.cluster else PLOTS
    for name, plot in plots.items():
        plot(results).savefig(RESULTS / f"{name}.png", dpi=110)
    load_plots.draw(results.load, RESULTS)

    def render_table(marker: re.Match[str]) -> str:
        if marker[1] in CLUSTER_TABLES and not results.cluster:
            return f"<!-- results: {marker[1]} -->\n<!-- end -->"
        return f"<!-- results: {marker[1]} -->\n\n{TABLES[marker[1]](results)}\n\n<!-- end -->"

    PAGE.write_text(re.sub(r"<!-- results: (\w+) -->.*?<!-- end -->", render_table, PAGE.read_text(), flags=re.DOTALL))


if __name__ == "__main__":
    main()
