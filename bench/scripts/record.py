"""Run the `kvtier-bench` commands of docs/benchmarks.md and collect their JSON output.

    make bench-record

The benchmarks take turns, so that a busy moment does not affect all runs of one of them.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path

import results

TIMEOUT_SECONDS = 600

COMMANDS = (
    "commit",
    "remote",
    "remote --tls",
    "stream",
    "migrate",
    "disk",
    "disk --page-bytes 640KiB",
    "nvme",
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kvtier", default="bin/kvtier", help="path of the kvtier binary, beside kvtier-bench")
    parser.add_argument("--runs", type=int, default=5, help="runs of each benchmark")
    parser.add_argument("--json", type=Path, required=True, help="file for the results")
    parser.add_argument("flags", nargs="*", help="further flags for kvtier-bench, after --")
    args = parser.parse_args()

    result = {"conditions": results.conditions(args.kvtier), "runs": {}}
    commands = COMMANDS * args.runs
    for number, command in enumerate(commands, 1):
        print(f"[{number}/{len(commands)}] kvtier-bench {command}", file=sys.stderr)
        words = command.split() + args.flags
        output = subprocess.check_output([f"{args.kvtier}-bench", *words, "-o=json"], timeout=TIMEOUT_SECONDS)
        result["runs"].setdefault(command, []).append(json.loads(output))
        results.write(args.json, result)  # keep partial results if the run is interrupted


if __name__ == "__main__":
    main()
