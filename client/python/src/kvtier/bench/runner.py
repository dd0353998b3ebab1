"""Benchmark the Python client on one node, comparing each result with a baseline from the same run.

Absolute times depend on the machine and its load, so compare the ratios.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import mmap
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np
import xxhash

from kvtier._memory.extents import ByteArray
from kvtier._transport.target import Target
from kvtier.client import Client
from kvtier.errors import KvtierError
from kvtier.hostrows import HostRows
from kvtier.types import Layout, Namespace, Part
from kvtier.v1 import pages_pb2 as pb
from kvtier.v1.pages_pb2_grpc import PagesServiceStub

_FETCH_PAGES = 64
_CHECKSUM_CHUNK_BYTES = 64 << 10


@contextlib.contextmanager
def _temporary_node(binary: str) -> Iterator[str]:
    """Run a node in a temporary directory and yield its socket path."""
    with tempfile.TemporaryDirectory(prefix="kvt") as directory:
        socket = str(Path(directory) / "k.sock")
        args = [
            binary,
            "serve",
            f"--socket={socket}",
            "--nvme=0",
            "--dir=",  # the default directory may belong to a cluster member
            "--ram=2GiB",
            "--http-listen=off",
            "--log-level=error",
        ]
        env = {k: v for k, v in os.environ.items() if not k.startswith("KVTIER_")}

        try:
            process = subprocess.Popen(args, stdout=subprocess.PIPE, text=True, env=env)
        except OSError as e:
            sys.exit(f"{binary}: {e.strerror}: pass the binary with --kvtier, or a running node with --socket")

        with process:
            assert process.stdout is not None
            try:
                if not process.stdout.readline().startswith("ready"):
                    sys.exit(f"{binary} serve did not start")
                yield socket
            finally:
                process.terminate()
                process.wait(60)


def _layout(page_bytes: int) -> Layout:
    return Layout(
        model="kvtier/bench",
        kv_dtype="uint8",
        attention="mha",
        layers=1,
        engine_layout="kvtier/bench",
        hash_algorithm="kvtier/random",
        block_tokens=16,
        parts=(Part("kv", page_bytes),),
    )


_missed_targets: list[str] = []


def _percentile(samples: list[float], quantile: float) -> float:
    return sorted(samples)[int(len(samples) * quantile)]


def _time_alternating(a: Callable[[], object], b: Callable[[], object], rounds: int) -> tuple[list[float], list[float]]:
    """Time two functions alternately, so that changes in machine load affect both.

    An extra tenth of the rounds runs first as a warm-up and is not recorded.
    """
    timings: tuple[list[float], list[float]] = ([], [])
    for i in range(-rounds // 10, rounds):
        for samples, action in zip(timings, (a, b), strict=True):
            start = time.perf_counter()
            action()
            if i >= 0:
                samples.append(time.perf_counter() - start)
    return timings


def bench_fetch(client: Client, ns: Namespace, hashes: Sequence[bytes], rounds: int) -> None:
    """Compare fetching and releasing resident pages with an empty gRPC call."""
    channel = Target(socket=client.socket).channel()
    stub = PagesServiceStub(channel)

    def empty_call() -> None:
        stub.Ping(pb.PingRequest())

    def fetch_and_release() -> None:
        lease = client.fetch(ns, hashes)
        assert lease.usable_blocks == len(hashes)
        lease.release(wait=False)

    call_times, fetch_times = _time_alternating(empty_call, fetch_and_release, rounds)
    channel.close()
    baseline = statistics.median(call_times)
    measured = statistics.median(fetch_times)
    _report(
        "fetch of 64 local pages, p50",
        f"{measured * 1e6:.0f} us",
        f"{measured / baseline:.2f} x",
        "an empty grpcio call",
        target=2.0,
        at_most=True,
    )
    _report(
        "  p95",
        f"{_percentile(fetch_times, 0.95) * 1e6:.0f} us",
        "",
        f"empty call, {_percentile(call_times, 0.95) * 1e6:.0f} us",
    )


def bench_views(client: Client, ns: Namespace, hashes: Sequence[bytes], rounds: int) -> None:
    """Measure the cost of creating an array over a page."""
    samples = []
    with client.fetch(ns, hashes) as lease:
        for _ in range(rounds):
            start = time.perf_counter()
            arrays = [lease.page(block) for block in range(len(hashes))]
            samples.append((time.perf_counter() - start) / len(hashes))
            del arrays
    micros_per_page = statistics.median(samples) * 1e6
    _report(
        "view creation",
        f"{micros_per_page:.2f} us a page",
        f"{micros_per_page / 5:.2f} x",
        "5 us",
        target=1.0,
        at_most=True,
    )


def _copy_and_checksum(destinations: ByteArray, pages: ByteArray) -> None:
    """Copy each page and hash it while it is still in the CPU cache."""
    for destination, page in zip(destinations, pages, strict=True):
        destination[:] = page
        view = memoryview(destination)
        for offset in range(0, destination.size, _CHECKSUM_CHUNK_BYTES):
            xxhash.xxh3_64_intdigest(view[offset : offset + _CHECKSUM_CHUNK_BYTES])


def bench_store(client: Client, page_bytes: int, pages: int, rounds: int) -> None:
    """Compare a write with two copies and one XXH3 pass on a single thread."""
    ns = client.register(_layout(page_bytes))
    source = np.frombuffer(os.urandom(page_bytes), np.uint8)
    staging, ram_tier = np.empty((2, pages, page_bytes), np.uint8)
    staging.fill(1)
    ram_tier.fill(1)
    stored_hashes: list[bytes] = []

    def fill(block: int, part: int, page: ByteArray) -> None:
        page[:] = source

    def write() -> None:
        stored_hashes[:] = [os.urandom(32) for _ in range(pages)]
        outcomes = client.write(ns, stored_hashes, fill)
        assert all(o.stored for o in outcomes), outcomes

    def drop() -> None:
        if stored_hashes:
            client.drop(ns, stored_hashes)

    def baseline() -> None:
        drop()  # the previous round's blocks, so that write() is not timed dropping them
        start = time.perf_counter()
        for i in range(pages):  # the engine's copy into staging
            staging[i] = source
        _copy_and_checksum(ram_tier, staging)  # the node's copy into the RAM tier
        baseline_times.append(time.perf_counter() - start)

    baseline_times: list[float] = []
    _, write_times = _time_alternating(baseline, write, rounds)
    drop()
    baseline_time = statistics.median(baseline_times[-rounds:])  # without the warm-up
    measured = statistics.median(write_times)
    speed = page_bytes * pages / measured / 1e9
    _report(
        f"store, {pages} pages of {page_bytes >> 10} KiB",
        f"{speed:.2f} GB/s",
        f"{baseline_time / measured:.2f} x",
        "2 memcpy and XXH3",
        target=0.8,
    )


def bench_host_rows(socket: str, page_bytes: int, pages: int, rounds: int) -> None:
    """Compare the node's direct access to an engine's memory with one copy and one XXH3 pass.

    HostRows shares a memory file with the node, as an engine shares its KV cache in host memory. The
    file is divided into equal rows, each of which holds one page here.
    """
    fd = os.memfd_create("kvtier-bench-rows")
    os.posix_fallocate(fd, 0, pages * page_bytes)
    with (
        mmap.mmap(fd, 0) as memory,
        Client(socket, engine="kvtier.bench", stall_timeout=2.0, fences=True) as client,
    ):
        client.wait_ready(10)
        ns = client.register(_layout(page_bytes))
        host = HostRows(client, fd, page_bytes, pages)
        os.close(fd)

        rows = np.frombuffer(memory, np.uint8).reshape(pages, page_bytes)
        rows[:] = np.frombuffer(os.urandom(page_bytes), np.uint8)
        baseline_copy = np.ones((pages, page_bytes), np.uint8)
        hashes: list[bytes] = []
        store_times = []
        baselines = []

        for i in range(-2, rounds):  # the first two rounds warm up
            if hashes:
                client.drop(ns, hashes)
            hashes = [os.urandom(32) for _ in range(pages)]
            start = time.perf_counter()
            outcomes = host.store(ns, hashes, range(pages))
            committed = time.perf_counter()
            _copy_and_checksum(baseline_copy, rows)
            if i >= 0:
                baselines.append(time.perf_counter() - committed)
                store_times.append(committed - start)

            assert all(o.stored for o in outcomes), outcomes

        client.drop(ns, hashes)
        host.close()
        del rows

    measured = statistics.median(store_times)
    _report(
        f"store, {pages} host rows of {page_bytes >> 10} KiB",
        f"{page_bytes * pages / measured / 1e9:.2f} GB/s",
        f"{statistics.median(baselines) / measured:.2f} x",
        "1 memcpy and XXH3",
    )


def bench_transformers(client: Client, tokens: int, rounds: int) -> None:
    """Compare a miss and a hit with recomputation in transformers."""
    if importlib.util.find_spec("torch") is None or importlib.util.find_spec("transformers") is None:
        print("transformers: not measured, torch and transformers are not installed")
        return

    from kvtier.bench import transformers_model

    result = transformers_model.measure(client, tokens, rounds)
    hit_seconds = result["warm"]
    lower_bound = result["lower_bound"]
    recompute = result["recompute"]
    _report(
        "miss overhead, transformers",
        f"{result['miss_overhead']:.3f} x",
        f"{result['miss_overhead']:.3f} x",
        "first token without kvtier",
        target=1.02,
        at_most=True,
    )
    _report(
        f"prefix of {tokens} tokens ({result['mib']:.0f} MiB)",
        f"{hit_seconds * 1e3:.0f} ms",
        f"{recompute / hit_seconds:.1f} x faster",
        f"recompute, {recompute * 1e3:.0f} ms",
    )
    _report(
        "  copy the KV cache, compute 1 token",
        f"{lower_bound * 1e3:.0f} ms",
        f"{recompute / lower_bound:.1f} x faster",
        "lower bound for a hit",
    )


def bench_vllm(socket: str, tokens: int, rounds: int, model: str) -> None:
    """Compare vLLM with the connector against stock vLLM."""
    if importlib.util.find_spec("vllm") is None:
        print("the vLLM connector: not measured, vLLM is not installed")
        return

    from kvtier.bench import vllm_engine

    for kind, result in vllm_engine.measure(socket, tokens, rounds, model).items():
        _report(
            f"vLLM {kind}, {tokens} tokens",
            f"{result.connector * 1e3:.1f} ms",
            f"{result.ratio:.3f} x",
            f"stock vLLM: {result.stock * 1e3:.1f} ms",
            target=vllm_engine.TARGETS[kind],
            at_most=True,
        )
        print("  95% interval, {} rounds    {:.3f} to {:.3f} x".format(rounds, *result.interval), flush=True)


def _report(
    label: str, measured: str, ratio: str, baseline: str, target: float | None = None, at_most: bool = False
) -> None:
    """Print one result, and record it in _missed_targets if it misses its target.

    The ratio must be at least target, or with at_most, no more than target.
    """
    verdict = ""
    if target is not None:
        value = float(ratio.split()[0])
        sign, reached = ("<=", value <= target) if at_most else (">=", value >= target)
        verdict = f"{'ok  ' if reached else 'MISS'} {sign} {target}"
        if not reached:
            _missed_targets.append(label)
    print(f"{label:38} {measured:>16}  {ratio:>13} {baseline:28} {verdict}", flush=True)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m kvtier.bench", description=__doc__)
    parser.add_argument("--socket", default="", help="socket of a running node (default: start a temporary node)")
    parser.add_argument("--kvtier", default="kvtier", help="path of the kvtier binary for the temporary node")
    parser.add_argument(
        "--rounds", type=int, default=2000, help="iterations of the shortest benchmark; the others scale with it"
    )
    parser.add_argument("--tokens", type=int, default=4096, help="prompt length for the model benchmarks; 0 skips them")
    parser.add_argument("--vllm-model", default="", help="model for the vLLM benchmark (default: a small random one)")
    args = parser.parse_args(argv)

    try:
        with contextlib.nullcontext(args.socket) if args.socket else _temporary_node(args.kvtier) as socket:
            _run(socket, args)
    except KvtierError as e:
        sys.exit(f"benchmark failed: {e}")
    return 1 if _missed_targets else 0


def _run(socket: str, args: argparse.Namespace) -> None:
    with Client(socket, engine="kvtier.bench", stall_timeout=2.0) as client:
        client.wait_ready(10)
        ns = client.register(_layout(64 << 10))
        hashes = [os.urandom(32) for _ in range(_FETCH_PAGES)]

        def fill(block: int, part: int, page: ByteArray) -> None:
            page.fill(block)

        client.write(ns, hashes, fill)
        bench_fetch(client, ns, hashes, args.rounds)
        bench_views(client, ns, hashes, max(args.rounds // 10, 1))
        bench_store(client, page_bytes=256 << 10, pages=128, rounds=max(args.rounds // 100, 2))
        client.drop(ns, hashes)
        bench_host_rows(socket, page_bytes=256 << 10, pages=128, rounds=max(args.rounds // 100, 2))
        if args.tokens:
            bench_transformers(client, args.tokens, max(args.rounds // 400, 1))
    if args.tokens:
        bench_vllm(socket, min(args.tokens, 1024), max(args.rounds // 50, 4), args.vllm_model)
