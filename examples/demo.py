"""Helpers for the engine demos: temporary nodes and a table of times to first token."""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from model import NAME

import kvtier

WAIT_SECONDS = 120.0

# The demos' servers are all on this machine, but urlopen would send their requests to http_proxy.
open_local = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def new_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the arguments common to all demos."""
    result = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    result.add_argument("model", nargs="?", default="", help=f"model name or directory (default: {NAME})")
    result.add_argument("--kvtier", default="bin/kvtier", help="path of the kvtier binary")
    result.add_argument("--tokens", type=int, default=2048, help="prompt length in tokens")
    result.add_argument("--rounds", type=int, default=3, help="repetitions per measurement; the median is shown")
    return result


class Node:
    """A kvtier daemon that joins the cluster at the peer address `join`, or starts a new one."""

    def __init__(self, binary: str, directory: Path, name: str, join: str = "", ram: str = "1GiB") -> None:
        node_dir = directory / name
        node_dir.mkdir(exist_ok=True)
        self.socket = str(node_dir / "k.sock")
        self.name = name
        self.peer_address = ""
        self.http = ""
        self._args = [
            binary,
            "serve",
            f"--name={name}",
            f"--join={join}" if join else "--bootstrap",
            f"--socket={self.socket}",
            f"--dir={node_dir / 'data'}",
            "--listen=127.0.0.1:0",
            "--peer-listen=127.0.0.1:0",
            "--gossip-listen=127.0.0.1:0",
            f"--ram={ram}",
            "--nvme=1GiB",
            "--http-listen=127.0.0.1:0",
            "--log-level=error",
            # CPU engines keep every core busy, which must not look like a failed node.
            "--election-timeout=4s",
            "--peer-timeout=20s",
        ]
        self._process: subprocess.Popen[str] | None = None

    def start(self) -> None:
        """Start the daemon, wait for its ready line and record the addresses that it reports."""
        env = {k: v for k, v in os.environ.items() if not k.startswith("KVTIER_")}
        self._process = subprocess.Popen(self._args, stdout=subprocess.PIPE, text=True, env=env)
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line.startswith("ready"):
            sys.exit(f"the node did not start: {line}")
        fields = dict(word.split("=", 1) for word in line.split() if "=" in word)
        self.peer_address = fields["peers"]
        self.http = fields["http"]

    def claims_of(self, other: Node) -> int:
        """Return how many runs of blocks this node's directory replica lists for another node, or 0 if unknown."""
        command = [self._args[0], "nodes", f"--socket={self.socket}", "--output=json"]
        process = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS)
        nodes = json.loads(process.stdout)["nodes"] if process.returncode == 0 else []
        return sum(int(node["claims"]) for node in nodes if node["name"] == other.name)

    def kill(self) -> None:
        """End the daemon as a crash does."""
        if self._process is not None:
            self._process.kill()
        self.stop()

    def stop(self) -> None:
        """Shut down gracefully, which flushes dirty pages to disk."""
        if self._process is not None:
            self._process.terminate()
            self._process.wait(60)
            self._process = None


def wait_until(what: str, done: Callable[[], bool], seconds: float = WAIT_SECONDS) -> None:
    """Poll until done() is true. On timeout, exit with an error that names what."""
    deadline = time.monotonic() + seconds
    while not done():
        if time.monotonic() > deadline:
            sys.exit(f"timed out after {seconds:.0f} s waiting for {what}")
        time.sleep(0.05)


def wait_for_blocks(client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes]) -> None:
    """Wait until the node can locate all of the blocks."""
    wait_until("the blocks", lambda: client.lookup(ns, hashes).usable_blocks == len(hashes))


class Result(NamedTuple):
    """The outcome of one generation."""

    tokens: list[int]
    hit: int  # prompt tokens served from the cache
    seconds: float  # time to first token


class Table:
    """Times to first token, compared with recomputing the same prompt."""

    def __init__(self, baseline: list[Result]) -> None:
        """Start the table with the results of runs without a cache."""
        self._want_tokens = baseline[0].tokens
        self._rows: list[tuple[str, int, float, bool]] = []
        self._problems: list[str] = []
        self.add("baseline: recompute, no cache", baseline, 0)

    def add(self, name: str, results: list[Result], want_hit: int) -> None:
        """Add a row with the median of results, and record a problem if tokens or hits are unexpected."""
        hit = min(got.hit for got in results)
        seconds = statistics.median(got.seconds for got in results)
        same_tokens = all(got.tokens == self._want_tokens for got in results)
        self._rows.append((name, hit, seconds, same_tokens))
        if not same_tokens:
            self._problems.append(f"{name}: the generated tokens differ from those without a cache")
        if hit != want_hit:
            self._problems.append(f"{name}: {hit} tokens hit the cache, want {want_hit}")

    def show(self, title: str) -> None:
        """Print the table. Exit with an error if the output changed or an expected hit was missing."""
        print(f"\n{title}\n")
        print(f"{'':33} {'tokens hit':>10} {'first token':>12} {'vs baseline':>13}  same tokens")
        for name, hit, seconds, same_tokens in self._rows:
            ratio = seconds / self._rows[0][2]
            print(f"{name:33} {hit:10} {seconds * 1000:9.1f} ms {ratio:12.3f}x  {'yes' if same_tokens else 'NO'}")
        sys.stdout.flush()
        if self._problems:
            sys.exit("\n".join(self._problems))
