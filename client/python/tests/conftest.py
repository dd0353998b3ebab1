"""Shared fixtures and helpers. Tests run against real daemons, which are stopped on teardown."""

from __future__ import annotations

import json
import logging
import os
import re
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import numpy as np
import pytest
from launcher import SUPPORT, Node, Nodes

import kvtier
from kvtier._transport.connection import Connection
from kvtier.types import unpack_hashes
from kvtier.v1 import pages_pb2

# The test models are tiny. Extra threads only add synchronization, which makes them ten times
# slower on a busy machine.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# vLLM caches what it knows of each architecture. Two releases that share the cache invalidate each other's entries.
os.environ.setdefault("VLLM_CACHE_ROOT", str(Path(sys.prefix, "vllm-cache")))

# Child processes import this file and the support code, and so do engines whose configuration names a test's module.
_paths = os.environ.get("PYTHONPATH"), str(SUPPORT), str(SUPPORT.parent)
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, _paths))

# Unlike Go, urllib sends requests for loopback addresses to a configured proxy.
_direct_hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
if _direct_hosts != "*":
    os.environ["no_proxy"] = ",".join(filter(None, ["127.0.0.1", "localhost", _direct_hosts]))

# By default, Hypothesis fails a test whose examples run slowly.
hypothesis.settings.register_profile("untimed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.load_profile("untimed")


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    factory = Nodes()
    yield factory
    factory.close()


@pytest.fixture
def freezable_node(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node for tests with a short stall timeout. Only `freeze` trips a breaker; a busy machine does not."""
    node = nodes(listen="127.0.0.1:0", nvme="128MiB")
    in_flight = Connection._in_flight
    monkeypatch.setattr(Connection, "_in_flight", lambda conn: in_flight(conn) if node.frozen else 0)
    return node


@pytest.fixture
def tenant_node(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node with the tenants "chat" and "batch". KVTIER_TOKEN selects "chat"."""
    config = tmp_path / "config.yaml"
    tenants = [{"name": name, "tokens": [{"secret": name * 10}]} for name in ("chat", "batch")]
    config.write_text(json.dumps({"tenants": tenants}))
    monkeypatch.setenv("KVTIER_TOKEN", "chat" * 10)
    return nodes(config=str(config))


@pytest.fixture
def parents(monkeypatch: pytest.MonkeyPatch) -> dict[bytes, bytes]:
    """The parent that this process's reservations have named for each block, in order; b"" if none."""
    named: dict[bytes, bytes] = {}
    unary = Connection.unary

    def record(conn: Connection, method: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        reserve = request.next if isinstance(request, pages_pb2.CommitRequest) else request
        if isinstance(reserve, pages_pb2.ReserveRequest):
            hashes = unpack_hashes(reserve.block_hashes)
            named.update(zip(hashes, [reserve.parent_hash, *hashes], strict=False))
        return unary(conn, method, request, *args, **kwargs)

    monkeypatch.setattr(Connection, "unary", record)
    return named


def chain_lengths(parents: dict[bytes, bytes]) -> list[int]:
    """Return the length of each chain in the result of the `parents` fixture, shortest first."""

    def length(block: bytes) -> int:
        return 1 + length(parents[block]) if block in parents else 0

    return sorted(length(block) for block in parents.keys() - parents.values())


@pytest.fixture
def failures(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[str]]:
    """Returns the operations that the adapters have warned about since the test began."""
    monkeypatch.setattr("kvtier._integration.logs._last_warning", {})
    caplog.set_level(logging.WARNING, "kvtier")
    return lambda: [line.partition(" failed: ")[0] for line in caplog.messages if " failed: " in line]


@pytest.fixture(scope="module")
def shared_node() -> Iterator[Node]:
    """A node shared by a module's tests, which must use distinct block hashes."""
    factory = Nodes()
    yield factory(listen="127.0.0.1:0", http_listen="127.0.0.1:0", nvme="256MiB")
    factory.close()


LAYOUT = kvtier.Layout(
    model="test/model",
    dtype="bf16",
    kv_dtype="bf16",
    attention="gqa",
    layers=2,
    kv_heads=2,
    head_dim=64,
    engine_layout="test/LBNHC",
    hash_algorithm="test/counter",
    block_tokens=16,
    parts=(kvtier.Part("kv", 16 << 10), kvtier.Part("index", 4096)),
)


def eventually(description: str, condition: Callable[[], object], timeout: float = 60.0) -> None:
    """Wait until condition() is true. The timeout only guards against hangs."""
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            pytest.fail(f"timed out waiting for: {description}")
        time.sleep(0.01)


def local_client(node: Node, **overrides: object) -> kvtier.Client:
    """Connect over the socket, with timeouts long enough for a heavily loaded machine."""
    settings: dict[str, object] = {"stall_timeout": 20.0, "call_timeout": 20.0, "dial_timeout": 20.0, **overrides}
    return kvtier.Client(node.socket, **settings)  # type: ignore[arg-type]


def remote_client(node: Node, **overrides: object) -> kvtier.Client:
    """Connect over TCP, with timeouts long enough for a heavily loaded machine."""
    settings: dict[str, object] = {"stall_timeout": 20.0, "call_timeout": 20.0, "dial_timeout": 20.0, **overrides}
    return kvtier.Client(address=node.address, **settings)  # type: ignore[arg-type]


def lease_count(node: Node) -> int:
    """Return the node's lease count, including leases of disconnected clients."""
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/metrics") as response:
        match = re.search(r"^kvtier_server_leases (\d+)$", response.read().decode(), re.MULTILINE)
    assert match is not None
    return int(match[1])


def token_counts(node: Node, model: str) -> tuple[int, int]:
    """Return a model's hit tokens and requested tokens."""
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/metrics") as response:
        text = response.read().decode()

    def total(name: str) -> int:
        pattern = rf'^kvtier_cache_{name}_tokens_total{{model="{re.escape(model)}".* (\d+)$'
        return sum(map(int, re.findall(pattern, text, re.MULTILINE)))

    return total("hit"), total("requested")


def query_errors(node: Node, model: str) -> str:
    """Return the errors that a token query reports for a model's engines."""
    body = json.dumps({"model": model, "token_ids": [1] * 64}).encode()
    url = f"http://127.0.0.1:{node.http_port}/query"
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})) as reply:
            return "".join(match.get("error", "") for match in json.load(reply)["default"].values())
    except urllib.error.HTTPError as refused:
        with refused:
            return refused.read().decode()


def chain(number: int, blocks: int) -> list[bytes]:
    """Return deterministic block hashes, distinct for each chain number."""
    return [number.to_bytes(8, "little") + i.to_bytes(8, "little") + bytes(16) for i in range(blocks)]


def page_content(name: bytes, part: int, size: int) -> np.ndarray:
    """Return the expected contents of a page."""
    seed = int.from_bytes(name[:8], "little") * 1_000_003 + int.from_bytes(name[8:16], "little") * 97 + part
    words = np.arange(-(-size // 8), dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15) + np.uint64(seed * 7919 + 1)
    return words.view(np.uint8)[:size]


def write(
    client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes], **overrides: object
) -> list[kvtier.WriteOutcome]:
    """Write the blocks with their `page_content`, and raise unless all of them are stored."""

    def fill(block: int, part: int, page: np.ndarray) -> None:
        page[:] = page_content(hashes[block], part, page.size)

    return client.write(ns, hashes, fill, raise_on_failure=True, **overrides)  # type: ignore[arg-type]


def assert_pages(lease: kvtier.Lease, hashes: list[bytes], parts: int = 2) -> None:
    """Assert that every page of the lease has the expected contents."""
    for row in range(lease.rows):
        for part in range(parts):
            page = lease.page(row, part)
            assert page is not None, (row, part)
            assert np.array_equal(page, page_content(hashes[row], part, page.size)), (row, part)


def seeds() -> range:
    """Return the seeds of a randomized test. KVTIER_SEEDS has one, or a range such as 100-199."""
    first, _, last = (os.environ.get("KVTIER_SEEDS") or "0-29").partition("-")
    return range(int(first), int(last or first) + 1)
