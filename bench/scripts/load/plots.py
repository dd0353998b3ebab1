"""Print the tables of a result file, and draw its plot beside it: python -m load.plots FILE."""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib.pyplot as plt

from load import report
from load.cases import MIXED, SYSTEMS

COLORS = {"none": "#6b7280", "kvtier-disk": "#2563eb"}


def draw(runs: report.Runs, directory: Path) -> None:
    """Plot the mixed hits against their load, if any have run."""
    curves: dict[str, dict[float, float]] = {}  # by system, the seconds at each load
    for case, seeds in runs.items():
        name, _, system = case.partition("/")
        if name in MIXED:
            curves.setdefault(system, {})[MIXED[name].load] = seeds[0]["ttft_mean"]
    if not curves:
        return

    figure, axes = plt.subplots(figsize=(8, 4.2), layout="constrained")
    for system, points in curves.items():
        axes.plot(list(points), list(points.values()), "o-", color=COLORS[system], label=SYSTEMS[system])
    axes.set(
        title="Hits of mixed lengths on four engines (simulated GPUs and disks)",
        xlabel="Load, relative to the disks' read rate",
        ylabel="Time to first token, mean (s)",
        yscale="log",
        xticks=sorted({load for points in curves.values() for load in points}),
    )
    axes.yaxis.set_major_formatter("{x:g}")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="upper left", bbox_to_anchor=(1, 1))

    path = directory / "load-hits.png"
    figure.savefig(path, dpi=110)
    print(f"wrote {path}")


def main() -> None:
    path = Path(sys.argv[1])
    runs = report.read(path)
    for table in (report.hits_table(runs), report.agents_table(runs), report.stages_table(runs)):
        has_rows = len(table.splitlines()) > 2
        if has_rows:
            print(f"\n{table}\n")
    draw(runs, path.parent)


if __name__ == "__main__":
    main()
