"""Print the tables of a result file, and draw its plots beside it: python -m load.plots FILE."""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib.pyplot as plt
from matplotlib.axes import Axes

from load import report
from load.cases import LATENCY_LIMITS, MIXED, SYSTEMS

COLORS = {
    "none": "#6b7280",
    "offloading": "#d97706",
    "offloading-lazy": "#92400e",
    "kvtier-ram": "#7dabf8",
    "kvtier-disk": "#2563eb",
}

Curves = dict[str, dict[float, float]]  # by system, the seconds at each load


def _plot(curves: Curves, **labels: str) -> Axes:
    _, axes = plt.subplots(figsize=(8, 4.2), layout="constrained")
    for system, points in curves.items():
        if points:
            axes.plot(list(points), list(points.values()), "o-", color=COLORS[system], label=SYSTEMS[system])
    axes.set(yscale="log", xticks=sorted({load for points in curves.values() for load in points}), **labels)
    axes.yaxis.set_major_formatter("{x:g}")
    axes.spines[["top", "right"]].set_visible(False)
    return axes


def _plot_agents(runs: report.Runs) -> Axes | None:
    curves = {system: {n: run["ttft_p90"] for n, run in report.sweep(runs, system).items()} for system in SYSTEMS}
    if not any(curves.values()):
        return None

    axes = _plot(
        curves,
        title="Coding agents on three servers (simulated GPUs, disks and links)",
        xlabel="Agents",
        ylabel="Time to first token, p90 (s)",
    )
    for limit in LATENCY_LIMITS:
        axes.axhline(limit, color="black", linestyle=":", linewidth=0.8)
        axes.text(0.01, limit, f"{limit:g} s", transform=axes.get_yaxis_transform(), va="bottom")
    return axes


def _plot_hits(runs: report.Runs) -> Axes | None:
    curves: Curves = {}
    for case, run in runs.items():
        name, _, system = case.partition("/")
        if name in MIXED:
            curves.setdefault(system, {})[MIXED[name].load] = run["ttft_mean"]
    if not curves:
        return None

    return _plot(
        curves,
        title="Hits of mixed lengths on four engines (simulated GPUs and disks)",
        xlabel="Load, relative to the disks' read rate",
        ylabel="Time to first token, mean (s)",
    )


def draw(runs: report.Runs, directory: Path) -> None:
    """Write the plots for which there are runs."""
    for name, axes in (("load-agents.png", _plot_agents(runs)), ("load-hits.png", _plot_hits(runs))):
        if axes is not None:
            axes.legend(frameon=False, loc="upper left", bbox_to_anchor=(1, 1))
            axes.figure.savefig(directory / name, dpi=110)
            print(f"wrote {directory / name}")


def main() -> None:
    path = Path(sys.argv[1])
    runs = report.read(path)
    for table in (report.hits_table(runs), report.agents_table(runs), report.capacity_table(runs)):
        has_rows = len(table.splitlines()) > 2
        if has_rows:
            print(f"\n{table}\n")
    draw(runs, path.parent)


if __name__ == "__main__":
    main()
