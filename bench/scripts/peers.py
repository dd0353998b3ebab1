"""Compare kvtier with Redis, Mooncake Store and LMCache, from one Python thread.

    make bench-peers

A sample puts 64 MiB of new pages from the caller's buffer, or gets them back into another. Every byte
is verified outside the timed part. Each system is shown at the faster of two call sizes. Pages stay in
RAM, and CPU time includes the servers. Only kvtier computes checksums. Mooncake is built for RDMA,
which is not measured.

Mooncake listens on all addresses, so everything runs in a network namespace that has only loopback.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import multiprocessing
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import results
import stores
from stores import BUFFER_BYTES, MIB, require

PAGE_SIZES = (32 << 10, 256 << 10, 2 * MIB)
CALL_SIZES = (2 * MIB, BUFFER_BYTES)
LOOKUP_KEYS = 512
LOOKUP_PAGE_BYTES = 4096
LOOKUP_REPEATS = 100
SETTLE_SECONDS = 0.06  # lets kvtier report its lookups to the node, which counts as their CPU time
CALL_TIMEOUT_SECONDS = 300

WORKER_ENVIRONMENT = {
    # Otherwise glibc maps and unmaps each large value, and clients that return bytes measure page faults.
    "MALLOC_MMAP_THRESHOLD_": str(32 * MIB),
    "MALLOC_TRIM_THRESHOLD_": str(stores.CAPACITY_BYTES),
    "OMP_NUM_THREADS": "1",
}

StoreFactory = Callable[[], stores.Store]


def systems(binary: str) -> dict[str, dict[str, StoreFactory]]:
    """Return the systems by group. The systems of a group run at the same time and take turns."""
    return {
        "same host": {
            "memcpy": stores.Memcpy,
            "kvtier": partial(stores.Kvtier, binary, "local"),
            "kvtier-registered": partial(stores.Kvtier, binary, "registered"),
            "kvtier-rpc": partial(stores.Kvtier, binary, "rpc"),
            "mooncake-daemon": partial(stores.Mooncake, "daemon"),
            "mooncake-in-process": partial(stores.Mooncake, "embedded"),
            "lmcache-in-process": stores.LMCache,
            "redis-unix": partial(stores.Redis, unix=True),
        },
        "TCP on loopback": {
            "kvtier-peer": partial(stores.Kvtier, binary, "peer"),
            "kvtier-peer-tls": partial(stores.Kvtier, binary, "peer", tls=True),
            "kvtier-stream": partial(stores.Kvtier, binary, "stream"),
            "mooncake-tcp": partial(stores.Mooncake, "tcp"),
            "redis-tcp": partial(stores.Redis, unix=False),
        },
    }


class Sample(NamedTuple):
    seconds: float
    cpu_seconds: float


class Sampler:
    """Times one store's calls and verifies what it returns. It runs in the store's process."""

    def __init__(self, store: stores.Store) -> None:
        self._store = store
        self._random = np.random.default_rng()
        self._words = store.source.view(np.uint64)
        self._words[:] = self._random.bit_generator.random_raw(len(self._words))

        self._lookup_keys = [store.new_key() for _ in range(LOOKUP_KEYS)]
        store.set_page_bytes(LOOKUP_PAGE_BYTES)
        store.put(self._lookup_keys, store.source.reshape(-1, LOOKUP_PAGE_BYTES)[:LOOKUP_KEYS])
        self._wait_until_visible(self._lookup_keys)

    def _wait_until_visible(self, keys: list[Any]) -> None:
        stores.wait_for("the stored pages", lambda: self._store.lookup(keys) == len(keys))

    def _time(
        self, operation: Callable[[list[Any], stores.Pages], None], pages: stores.Pages, call_bytes: int
    ) -> Sample:
        """Time operation over all pages, in calls of call_bytes each."""
        step = call_bytes // pages.shape[1]
        cpu, start = self._store.cpu_seconds(), time.perf_counter()
        for first in range(0, len(pages), step):
            operation(self._keys[first : first + step], pages[first : first + step])
        return Sample(time.perf_counter() - start, self._store.cpu_seconds() - cpu)

    def version(self) -> str:
        return self._store.version

    def put(self, page_bytes: int, call_bytes: int) -> Sample | None:
        """Store new pages. Return None if the store's put time is not comparable with the others'."""
        # Change every word, so that data from an earlier sample fails verification.
        self._words += np.uint64(1)
        pages = self._store.source.reshape(-1, page_bytes)
        self._keys = [self._store.new_key() for _ in pages]
        self._store.set_page_bytes(page_bytes)

        sample = self._time(self._store.put, pages, call_bytes)
        self._wait_until_visible(self._keys)
        return sample if self._store.reports_put else None

    def get(self, page_bytes: int, call_bytes: int) -> Sample:
        """Read, verify and remove the pages of the last put."""
        sample = self._time(self._store.get, self._store.destination.reshape(-1, page_bytes), call_bytes)
        require(np.array_equal(self._words, self._store.destination.view(np.uint64)), "get returned wrong bytes")
        self._store.remove(self._keys)
        return sample

    def lookup(self) -> Sample:
        """Return the median time and the mean CPU time of looking up LOOKUP_KEYS stored keys."""
        self._store.set_page_bytes(LOOKUP_PAGE_BYTES)
        seconds = []
        cpu = self._store.cpu_seconds()
        for _ in range(LOOKUP_REPEATS):
            start = time.perf_counter()
            found = self._store.lookup(self._lookup_keys)
            seconds.append(time.perf_counter() - start)
            require(found == LOOKUP_KEYS, f"lookup found {found} of {LOOKUP_KEYS} keys")
        time.sleep(SETTLE_SECONDS)
        return Sample(statistics.median(seconds), (self._store.cpu_seconds() - cpu) / LOOKUP_REPEATS)


def serve(pipe: Connection, open_store: StoreFactory, log: Path) -> None:
    """Run Sampler methods for the parent process. The output of the store and its servers goes to log."""
    stores.die_with_parent()
    os.setsid()
    os.chdir(log.parent)
    with log.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)

    try:
        sampler = Sampler(open_store())
        while True:
            method, arguments = pipe.recv()
            pipe.send(getattr(sampler, method)(*arguments))
    except Exception:
        traceback.print_exc()
        os._exit(1)  # some libraries' threads would delay a normal exit


class Worker:
    """The process of one system."""

    def __init__(self, name: str, open_store: StoreFactory, directory: Path) -> None:
        self.name = name
        self._log = directory / name / "log"
        self._log.parent.mkdir()

        context = multiprocessing.get_context("spawn")
        self._pipe, child_pipe = context.Pipe()
        self._process = context.Process(target=serve, args=(child_pipe, open_store, self._log))
        self._process.start()
        child_pipe.close()

    def call(self, method: str, *arguments: int) -> Any:
        """Call a method of the Sampler. Exit with the end of its log if it fails."""
        with contextlib.suppress(EOFError, ConnectionError):
            self._pipe.send((method, arguments))
            if self._pipe.poll(CALL_TIMEOUT_SECONDS):
                return self._pipe.recv()
        sys.exit(f"{self.name}: {method} failed or timed out:\n{self._log.read_text()[-3000:]}")

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.kill()
        self._process.join()


def measure(workers: list[Worker], rounds: int) -> list[dict[str, Any]]:
    """Run a warm-up round and the measured ones, and return one result per system."""
    versions = {worker.name: worker.call("version") for worker in workers}
    lookups = defaultdict(list)
    samples = defaultdict(lambda: defaultdict(list))  # by system, operation and page size, then by call size

    for number in range(rounds + 1):
        print(f"round {number} of {rounds}" if number else "warming up", file=sys.stderr)
        first = number % len(workers)
        order = workers[first:] + workers[:first]
        for worker in order:
            lookups[worker.name].append(worker.call("lookup"))

        # Every system finishes its put before any starts its get, so that none reads from the CPU cache.
        for page, call, operation, worker in itertools.product(PAGE_SIZES, CALL_SIZES, ("put", "get"), order):
            sample = worker.call(operation, page, call)
            if sample and number > 0:
                samples[worker.name, operation, page][call].append(sample)

    return [
        {
            "system": name,
            "version": version,
            "lookup512_us": [round(sample.seconds * 1e6, 1) for sample in lookups[name][1:]],
            "lookup512_cpu_us": [round(sample.cpu_seconds * 1e6, 1) for sample in lookups[name][1:]],
            "transfers": [
                {"operation": operation, "page_bytes": page, **fastest_call_size(by_call)}
                for (system, operation, page), by_call in samples.items()
                if system == name
            ],
        }
        for name, version in versions.items()
    ]


def fastest_call_size(by_call: dict[int, list[Sample]]) -> dict[str, Any]:
    """Summarize the samples of the call size with the lowest median time."""
    call = min(by_call, key=lambda size: statistics.median(sample.seconds for sample in by_call[size]))
    cpu_seconds = statistics.median(sample.cpu_seconds for sample in by_call[call])
    return {
        "call_bytes": call,
        "bytes_per_s": [round(BUFFER_BYTES / sample.seconds) for sample in by_call[call]],
        "cpu_s_per_gb": round(cpu_seconds / BUFFER_BYTES * 1e9, 3),
    }


def print_table(group: str, measured: list[dict[str, Any]]) -> None:
    print(f"\n{group}: median GB/s (lowest-highest), CPU s/GB; plaintext unless named otherwise")
    print(f"{'':28}" + "".join(f"{f'{page >> 10} KiB pages':26}" for page in PAGE_SIZES))
    for operation, system in itertools.product(("put", "get"), measured):
        cells = []
        for transfer in system["transfers"]:
            if transfer["operation"] == operation:
                rates = [rate / 1e9 for rate in transfer["bytes_per_s"]]
                spread = f"({min(rates):.1f}-{max(rates):.1f})"
                cells.append(f"{statistics.median(rates):.2f} {spread}, {transfer['cpu_s_per_gb']:.2f}")
        if cells:
            print(f"{operation:7}{system['system']:21}" + "".join(f"{cell:26}" for cell in cells))

    for system in measured:
        micros, cpu_micros = lookup_costs(system)
        print(f"lookup {system['system']:21}{micros:.0f} us, {cpu_micros:.0f} CPU us for 512 keys")

    by_name = {system["system"]: system for system in measured}
    for title, costs, name, baseline in (
        ("lookup time / CPU", lookup_costs, "kvtier", "redis-unix"),
        ("lookup time / CPU", lookup_costs, "kvtier-rpc", "redis-unix"),
        ("put CPU by page size", put_costs, "kvtier-registered", "mooncake-daemon"),
    ):
        if name in by_name and baseline in by_name:
            ratios = np.divide(costs(by_name[name]), costs(by_name[baseline]))
            print(f"{title}, {name} against {baseline}: " + " / ".join(f"{ratio:.2f}" for ratio in ratios))
    sys.stdout.flush()


def lookup_costs(system: dict[str, Any]) -> list[float]:
    return [statistics.median(system[key]) for key in ("lookup512_us", "lookup512_cpu_us")]


def put_costs(system: dict[str, Any]) -> list[float]:
    return [transfer["cpu_s_per_gb"] for transfer in system["transfers"] if transfer["operation"] == "put"]


def enter_network_namespace() -> None:
    """Restart this program in a new network namespace. Exit if that is not possible."""
    for program in ("unshare", "ip"):
        if not shutil.which(program):
            sys.exit(f"cannot create a network namespace: {program} is not installed")

    unshare = ["unshare", "--net"] if os.geteuid() == 0 else ["unshare", "--net", "--map-root-user"]
    probe = subprocess.run([*unshare, "ip", "link", "set", "lo", "up"], capture_output=True, text=True)
    if probe.returncode != 0:
        sys.exit(f"cannot create a network namespace: {probe.stderr.strip()}\nRun as root or allow user namespaces.")

    # Neither a proxy nor the user's kvtier settings apply to the temporary servers.
    inherited = {k: v for k, v in os.environ.items() if not (k.startswith("KVTIER_") or k.lower().endswith("_proxy"))}
    os.execvpe("unshare", [*unshare, sys.executable, *sys.argv, "--in-namespace"], inherited | WORKER_ENVIRONMENT)


def bring_up_loopback() -> None:
    """Enable loopback, after checking that no other interface can carry traffic."""
    active = subprocess.check_output(["ip", "-oneline", "link", "show", "up"], text=True)
    if active:
        sys.exit(f"not in a new network namespace: it has {[name for _, name in socket.if_nameindex()]}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def main() -> None:
    names = [name for group in systems("").values() for name in group]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kvtier", type=os.path.abspath, default="bin/kvtier", help="path of the kvtier binary")
    parser.add_argument("--rounds", type=int, default=7, help="samples per measurement")
    parser.add_argument("--only", nargs="+", choices=names, default=names, help="systems to measure")
    parser.add_argument("--json", type=Path, help="file for the results")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")

    if not args.in_namespace:
        enter_network_namespace()
    bring_up_loopback()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # runs the cleanup below

    result = {"conditions": results.conditions(args.kvtier), "sample_bytes": BUFFER_BYTES, "groups": {}}
    for group, factories in systems(args.kvtier).items():
        with tempfile.TemporaryDirectory(prefix="peers") as directory, contextlib.ExitStack() as cleanup:
            workers = []
            for name in filter(args.only.__contains__, factories):
                workers.append(Worker(name, factories[name], Path(directory)))
                cleanup.callback(workers[-1].close)
                print(f"started {name} {workers[-1].call('version')}", file=sys.stderr)

            if workers:
                result["groups"][group] = measure(workers, args.rounds)
                print_table(group, result["groups"][group])
    results.write(args.json, result)


if __name__ == "__main__":
    main()
