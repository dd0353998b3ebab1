"""Convert the coding-agent sessions of kv-cache-tester into the public agent trace.

    python3 bench/scripts/agent_trace.py CLONE "$KVTIER_TRACES"

It writes nothing unless the result has the published digest. See docs/benchmark-methods.md.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FILE_NAME = "agent_trace.jsonl.gz"
COMMIT = "94f6046dfd9c0c8bc0cdb24a5aa6579bac8669bf"
SHA256 = "24c3af1d68d9075663b8f871539f89abbf44b5d285aacf4366c4784541aa23c4"  # of the uncompressed trace

LEFT_OUT = (285, 405, 429)  # large files that the published figures have never included
SESSIONS = [f"{number:04}" for number in range(3, 740, 6) if number not in LEFT_OUT]
START_INTERVAL_SECONDS = 60
MAX_SESSION_SECONDS = 4 * 3600
HASHES_PER_BLOCK = 8  # the source has a hash for every 64 tokens


def find_workload() -> tuple[str, str]:
    """Return the --trace that a benchmark replays, and a name that identifies its requests."""
    public = Path(os.environ.get("KVTIER_TRACES", ""), FILE_NAME)
    if not public.parent.is_dir():
        sys.exit(f"KVTIER_TRACES names {public.parent}, which is not a directory")
    if "KVTIER_TRACES" not in os.environ or not public.is_file():
        return "agent", "the generated agent workload"
    digest = hashlib.sha256(gzip.decompress(public.read_bytes())).hexdigest()
    return str(public), "the public agent trace" if digest == SHA256 else f"a trace with SHA-256 {digest}"


def flatten(requests: list[dict[str, Any]], start: float = 0) -> Iterator[tuple[float, dict[str, Any]]]:
    """Yield each request with its second in the session. A subagent's times count from its own entry."""
    for request in requests:
        if "requests" in request:
            yield from flatten(request["requests"], start + request["t"])
        else:
            yield start + request["t"], request


def convert(clone: Path) -> bytes:
    """Return the trace as JSON Lines. Raises OSError if a session's file cannot be read."""
    arrivals = []
    for index, session in enumerate(SESSIONS):
        requests = json.loads((clone / "traces" / f"trace_{session}.json").read_bytes())["requests"]
        for second, request in flatten(requests):
            if request["hash_ids"] and second <= MAX_SESSION_SECONDS:
                arrivals.append((int((index * START_INTERVAL_SECONDS + second) * 1000), session, request))
    arrivals.sort(key=lambda arrival: arrival[0])

    lines = []
    ids: dict[tuple[Any, ...], int] = {}
    for millisecond, session, request in arrivals:
        # The source's hashes are private to a session, so the session is the root of each chain.
        hashes, chain = request["hash_ids"], [session]
        for at in range(0, len(hashes), HASHES_PER_BLOCK):
            chain.append(ids.setdefault((chain[-1], *hashes[at : at + HASHES_PER_BLOCK]), len(ids)))
        row = {
            "timestamp": millisecond - arrivals[0][0],
            "input_length": request["in"],
            "output_length": request["out"],
            "hash_ids": chain[1:],
            "session": session,
        }
        lines.append(json.dumps(row) + "\n")
    return "".join(lines).encode()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clone", type=Path, help="a clone of https://github.com/callanjfox/kv-cache-tester")
    parser.add_argument("directory", type=Path, help=f"where to write {FILE_NAME}")
    args = parser.parse_args()

    advice = f"{args.clone} must be an unchanged clone of kv-cache-tester, with commit {COMMIT} checked out"
    try:
        trace = convert(args.clone)
    except (OSError, ValueError, KeyError) as error:
        sys.exit(f"cannot read the sessions: {error}; {advice}")
    if (digest := hashlib.sha256(trace).hexdigest()) != SHA256:
        sys.exit(f"the trace has SHA-256 {digest}, want {SHA256}; {advice}")

    args.directory.mkdir(parents=True, exist_ok=True)
    (args.directory / FILE_NAME).write_bytes(gzip.compress(trace, compresslevel=6, mtime=0))
    print(f"wrote {args.directory / FILE_NAME}; uncompressed, it has SHA-256 {digest}")


if __name__ == "__main__":
    main()
