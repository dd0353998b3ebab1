"""Tests reading pages in place from the node's device pool."""

from __future__ import annotations

import gc
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from conftest import (
    LAYOUT,
    assert_pages,
    chain,
    eventually,
    lease_count,
    local_client,
    page_content,
    remote_client,
    write,
)
from launcher import BINARY, ROOT, SUPPORT, Node, Nodes

import kvtier
from kvtier import Tier
from kvtier._memory import fdsocket


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    factory = Nodes()
    yield factory(listen="127.0.0.1:0", http_listen="127.0.0.1:0", hbm="64MiB", device="host")
    factory.close()


@pytest.fixture
def client(node: Node) -> Iterator[kvtier.Client]:
    with local_client(node, device_pool=True) as connected:
        yield connected


def fetch_to_hbm(client: kvtier.Client, ns: kvtier.Namespace, hashes: list[bytes], **overrides: object) -> kvtier.Lease:
    return client.fetch(ns, hashes, target_tier=Tier.HBM, timeout=10, **overrides)  # type: ignore[arg-type]


def test_pages_are_read_in_place(client: kvtier.Client) -> None:
    ns = client.register(LAYOUT)
    hashes = chain(1, 20)
    write(client, ns, hashes)
    pool = client.pool()
    assert (pool.device, pool.ordinal, len(pool.uuid)) == ("host", 0, 16)
    assert pool.size == (1 + pool.max_extents) * pool.extent_bytes

    for source_tier in (Tier.RAM, Tier.HBM):
        with fetch_to_hbm(client, ns, hashes) as lease:
            assert (lease.usable_blocks, set(lease.tiers)) == (20, {source_tier})
            assert_pages(lease, hashes)
            memory = lease.pool()
            assert (memory.ctypes.data, memory.size) == (pool.address, pool.size)

            for part, size in enumerate((16 << 10, 4096)):
                table = lease.block_table(part)
                assert (table.dtype, table.shape) == (np.int32, (20,))
                for block_hash, unit in zip(hashes, table.astype(np.int64), strict=True):
                    assert np.array_equal(memory[4096 * unit :][:size], page_content(block_hash, part, size))

            with pytest.raises(ValueError, match="read-only"):
                memory[0] = 1
            del memory


def test_blocks_without_pages(client: kvtier.Client) -> None:
    ns = client.register(LAYOUT)
    hashes = chain(2, 3)
    write(client, ns, hashes)
    with fetch_to_hbm(client, ns, [hashes[2], chain(99, 1)[0], hashes[0]], mode=kvtier.Mode.SET) as lease:
        table = lease.block_table(1)
        assert table[1] == -1
        assert min(table[0], table[2]) >= 0
        assert lease.page(1) is None
    assert fetch_to_hbm(client, ns, chain(98, 2)).block_table().size == 0


def test_views_keep_lease_alive(node: Node, client: kvtier.Client) -> None:
    ns = client.register(LAYOUT)
    hashes = chain(3, 4)
    write(client, ns, hashes)
    eventually("leases of other tests to end", lambda: lease_count(node) == 0)
    for make_view in (lambda lease: lease.page(2)[100:200], lambda lease: lease.pool()[:10]):
        lease = fetch_to_hbm(client, ns, hashes)
        array = make_view(lease)
        with pytest.raises(kvtier.ViewsInUseError):
            lease.release()
        del lease
        gc.collect()
        client.renew()
        assert lease_count(node) == 1, "the lease must stay held while an array made from it exists"
        del array
        eventually("the lease to end with the last array", lambda: lease_count(node) == 0)

    lease = fetch_to_hbm(client, ns, hashes)
    lease.release()
    lease.release()
    for lease_method in (lease.page, lease.pool, lease.block_table):
        with pytest.raises(kvtier.ClosedError):
            lease_method(0) if lease_method == lease.page else lease_method()


def test_block_table_pins_pages_until_release(node: Node, client: kvtier.Client) -> None:
    """Kernels read through the table and the pool address, which the lease cannot observe."""
    ns = client.register(LAYOUT)
    hashes = chain(7, 4)
    write(client, ns, hashes)
    eventually("leases of other tests to end", lambda: lease_count(node) == 0)
    for release in (True, False):
        with_table = fetch_to_hbm(client, ns, hashes)
        without_table = fetch_to_hbm(client, ns, hashes)
        with_table.block_table()
        page = with_table.page(0)
        client._connection()._revoke([with_table.id, without_table.id])
        del page
        client.renew()
        assert lease_count(node) == 1, "only the lease without a block table may be released"

        with pytest.raises(kvtier.ExpiredError):
            with_table.block_table()
        if release:
            with_table.release()
        del with_table
        eventually("the lease to end", lambda: lease_count(node) == 0)


def test_views_outlive_the_node(nodes: Nodes) -> None:
    node = nodes(hbm="32MiB", device="host")
    with local_client(node, device_pool=True) as client:
        ns = client.register(LAYOUT)
        hashes = chain(4, 4)
        write(client, ns, hashes)
        lease = fetch_to_hbm(client, ns, hashes)
        page = lease.page(3)
        node.kill()
        eventually("the disconnect", lambda: not client.attached)
        assert np.array_equal(page, page_content(hashes[3], 0, page.size))

        node.start()
        client.wait_ready(20)
        write(client, ns, hashes)
        with fetch_to_hbm(client, ns, hashes) as new_lease:
            assert_pages(new_lease, hashes)
        assert np.array_equal(page, page_content(hashes[3], 0, page.size))


def test_closed_client_releases_device_leases(node: Node) -> None:
    """The client sends a done frame on the fd socket, or the node would hold its pages until process exit."""
    with local_client(node) as other:
        ns = other.register(LAYOUT)
        hashes = chain(5, 4)
        write(other, ns, hashes)
        eventually("leases of other tests to end", lambda: lease_count(node) == 0)
        client = local_client(node, device_pool=True)
        client.register(LAYOUT)
        page = fetch_to_hbm(client, ns, hashes).page(1)
        client.close()
        assert lease_count(node) == 1
        assert np.array_equal(page, page_content(hashes[1], 0, page.size))
        del page
        eventually("the lease to end", lambda: lease_count(node) == 0)


def test_forked_child_does_not_release_parent_leases(tmp_path: Path) -> None:
    """A child must not send the done frame, because the parent's device may still be reading the pages."""
    path = str(tmp_path / "fd.sock")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen()
        fd_conn = fdsocket.FDConn(path, bytes(16), 5)
        fd_conn.device = True
        node_socket, _ = listener.accept()

    with node_socket:
        node_socket.settimeout(5)
        assert node_socket.recv(64) == fdsocket.frame(fdsocket._HELLO, bytes(16))

        # Finalizing the connection in a child must send nothing.
        child = os.fork()
        if child == 0:
            fd_conn.__del__()
            os._exit(0)

        os.waitpid(child, 0)

        node_socket.settimeout(0)
        with pytest.raises(BlockingIOError):
            node_socket.recv(64)

        # In the parent, it sends the done frame and closes the socket.
        node_socket.settimeout(5)
        del fd_conn
        assert [node_socket.recv(64), node_socket.recv(64)] == [fdsocket.frame(fdsocket._DONE, b""), b""]


def test_invalid_pool_requests(node: Node, client: kvtier.Client, shared_node: Node) -> None:
    ns = client.register(LAYOUT)
    hashes = chain(6, 2)
    write(client, ns, hashes)
    with client.fetch(ns, hashes) as lease, pytest.raises(kvtier.InvalidError, match="with target_tier="):
        lease.block_table()

    with local_client(node) as without_pool:
        with pytest.raises(kvtier.InvalidError, match="device_pool"):
            fetch_to_hbm(without_pool, ns, hashes)
        with pytest.raises(kvtier.InvalidError, match="device_pool=True"):
            without_pool.pool()

    with local_client(shared_node, device_pool=True) as no_hbm:  # everything else works without an HBM tier
        ns = no_hbm.register(LAYOUT)
        with pytest.raises(kvtier.InvalidError, match="no HBM tier"):
            fetch_to_hbm(no_hbm, ns, hashes)
        with pytest.raises(kvtier.InvalidError, match="--hbm"):
            no_hbm.pool()
        write(no_hbm, ns, hashes)

    with pytest.raises(kvtier.InvalidError, match="local clients"):
        remote_client(node, device_pool=True)
    with remote_client(node) as streamed, pytest.raises(kvtier.InvalidError, match="local clients"):
        fetch_to_hbm(streamed, streamed.register(LAYOUT), hashes)


def check_works_without_pool(client: kvtier.Client, reason: str, caplog: pytest.LogCaptureFixture) -> None:
    ns = client.register(LAYOUT)
    hashes = chain(7, 2)
    write(client, ns, hashes)
    conn = client._connection()
    for call in (lambda: fetch_to_hbm(client, ns, hashes), client.pool):
        with pytest.raises(kvtier.InvalidError, match=reason):
            call()
    with client.fetch(ns, hashes) as lease:
        assert lease.rows == 2
    assert client._connection() is conn
    assert caplog.text.count(reason) == 1


def test_unknown_device_works_from_ram(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    with local_client(node, device_pool=True, device="GPU-4041") as client:
        check_works_without_pool(client, "is not among this node's devices", caplog)


def test_unmappable_extent_works_from_ram(
    node: Node, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise kvtier.UnavailableError("import refused")

    monkeypatch.setattr("kvtier._memory.pool.HostPoolMapping._map", fail)
    with local_client(node, device_pool=True) as client:
        check_works_without_pool(client, "import refused", caplog)


@pytest.fixture
def stub_driver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make child processes load the stub driver in place of NVIDIA's."""
    library = tmp_path / "libcuda.so.1"
    if prebuilt := os.environ.get("KVTIER_CUDA_STUB"):
        library.symlink_to(Path(prebuilt).resolve())
    else:
        subprocess.run([ROOT / "gpu/cuda/testdata/stub/build.sh", library, ROOT / "gpu/cuda/kernels"], check=True)

    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))


@pytest.mark.e2e
@pytest.mark.usefixtures("stub_driver")
def test_several_cuda_devices(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_STUB_DEVICES", "3")
    node = nodes(hbm="32MiB", device="all")
    child = [sys.executable, SUPPORT / "ranks_child.py", node.socket, "3"]
    result = subprocess.run(child, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines() == [f"Stub GPU {rank}" for rank in range(3)]

    # A page prefetched to the wrong device would have been promoted a second time.
    tiers = subprocess.check_output([BINARY, "tiers", f"--socket={node.socket}", "--output=json"], timeout=60)
    assert [int(device["pages"]) for device in json.loads(tiers)["tiers"][0]["devices"]] == [1, 1, 1]


@pytest.mark.e2e
@pytest.mark.usefixtures("stub_driver")
def test_node_starts_on_a_full_gpu(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first process leaves enough for an extent of 8 MiB, but not for the margin too."""
    monkeypatch.setenv("CUDA_STUB_MACHINE", str(tmp_path))
    monkeypatch.setenv("CUDA_STUB_MEMORY", str(256 << 20))
    with (tmp_path / f"0.{os.getpid()}").open("w") as used_by_this_process:
        used_by_this_process.truncate(240 << 20)
    with local_client(nodes(hbm="64MiB", device="all"), device_pool=True) as client:
        check_works_without_pool(client, "leave more memory free", caplog)


@pytest.mark.e2e
@pytest.mark.usefixtures("stub_driver")
def test_cuda_pool(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "config.yaml"
    token = "b" * 40
    config.write_text(
        f"tenants:\n  - name: a\n    uids: [{os.getuid()}]\n  - name: b\n    tokens: [{{secret: {token}}}]\n"
    )
    node = nodes(hbm="64MiB", device="cuda:0", config=str(config))

    with local_client(node, device_pool=True) as no_driver:
        check_works_without_pool(no_driver, "Stub GPU 0, which this process cannot use", caplog)
    child = [sys.executable, SUPPORT / "gpu_child.py", node.socket, token]
    monkeypatch.setenv("CUDA_STUB_CPU", "1")  # numpy stands in for kernels
    result = subprocess.run(child, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
    assert "device pool: cuda, Stub GPU 0" in result.stdout


@pytest.mark.parametrize("device", ["host", pytest.param("cuda:0", marks=pytest.mark.e2e)])
def test_recalled_memory_is_unmapped(nodes: Nodes, tmp_path: Path, request: pytest.FixtureRequest, device: str) -> None:
    """Both tenants stay attached, so the second gets its share only if the first unmaps RAM and HBM."""
    if device != "host":
        request.getfixturevalue("stub_driver")
    tokens = ["a" * 20, "b" * 20]
    config = tmp_path / "config.yaml"
    config.write_text("tenants:\n" + "".join(f"  - {{name: {t[0]}, tokens: [{{secret: {t}}}]}}\n" for t in tokens))
    node = nodes(ram="32MiB", hbm="32MiB", device=device, config=str(config), metrics_listen="127.0.0.1:0")

    child = [sys.executable, SUPPORT / "shares_child.py", node.socket, node.metrics, *tokens]
    result = subprocess.run(child, capture_output=True, text=True, timeout=180)
    assert result.returncode == 0, result.stderr
