"""Pages in the pool of a node's device, where engines read them in place."""

from __future__ import annotations

import gc
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from conftest import LAYOUT, ROOT, Node, Nodes, chain, content, far, leases, patient, right, write
from test_client import eventually

import kvtier
from kvtier import Tier, _handoff


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    made = Nodes()
    yield made(listen="127.0.0.1:0", http_listen="127.0.0.1:0", hbm="64MiB", device="host")
    made.close()


@pytest.fixture
def client(node: Node) -> Iterator[kvtier.Client]:
    with patient(node, device_pool=True) as made:
        yield made


def up(client: kvtier.Client, ns: kvtier.Namespace, names: list[bytes], **more: object) -> kvtier.Lease:
    return client.fetch(ns, names, wanted=Tier.HBM, timeout=10, **more)  # type: ignore[arg-type]


def test_pages_are_read_where_they_lie(client: kvtier.Client) -> None:
    ns, names = client.register(LAYOUT), chain(1, 20)
    write(client, ns, names)
    pool = client.pool()
    assert (pool.device, pool.ordinal, len(pool.uuid)) == ("host", 0, 16)
    assert pool.size == (1 + pool.places) * pool.extent_bytes
    for come_from in (Tier.RAM, Tier.HBM):
        with up(client, ns, names) as lease:
            assert (lease.usable_blocks, set(lease.tiers)) == (20, {come_from})
            right(lease, names)
            whole = lease.pool()
            assert (whole.ctypes.data, whole.size) == (pool.address, pool.size)
            for part, size in enumerate((16 << 10, 4096)):
                table = lease.block_table(part)
                assert (table.dtype, table.shape) == (np.int32, (20,))
                for name, unit in zip(names, table.astype(np.int64), strict=True):
                    assert np.array_equal(whole[4096 * unit :][:size], content(name, part, size))
            with pytest.raises(ValueError, match="read-only"):
                whole[0] = 1
            del whole


def test_blocks_without_pages(client: kvtier.Client) -> None:
    ns, names = client.register(LAYOUT), chain(2, 3)
    write(client, ns, names)
    with up(client, ns, [names[2], chain(99, 1)[0], names[0]], mode=kvtier.Mode.SET) as lease:
        table = lease.block_table(1)
        assert table[1] == -1
        assert min(table[0], table[2]) >= 0
        assert lease.page(1) is None
    assert up(client, ns, chain(98, 2)).block_table().size == 0


def test_the_lease_lasts_as_long_as_what_was_made_from_it(node: Node, client: kvtier.Client) -> None:
    ns, names = client.register(LAYOUT), chain(3, 4)
    write(client, ns, names)
    eventually("leases of other tests end", lambda: leases(node) == 0)
    for view in (lambda lease: lease.page(2)[100:200], lambda lease: lease.pool()[:10]):
        lease = up(client, ns, names)
        held = view(lease)
        with pytest.raises(kvtier.ViewsInUseError):
            lease.release()
        del lease
        gc.collect()
        client.renew()
        assert leases(node) == 1, "an array made from it still exists"
        del held
        eventually("the lease ends with the last array", lambda: leases(node) == 0)
    lease = up(client, ns, names)
    lease.release()
    lease.release()
    for use in (lease.page, lease.pool, lease.block_table):
        with pytest.raises(kvtier.ClosedError):
            use(0) if use == lease.page else use()


def test_a_block_table_holds_the_pages_until_the_release(node: Node, client: kvtier.Client) -> None:
    """Kernels read by it and by the address of the pool, of which the lease sees nothing."""
    ns, names = client.register(LAYOUT), chain(7, 4)
    write(client, ns, names)
    eventually("leases of other tests end", lambda: leases(node) == 0)
    for release in (True, False):
        read, unread = up(client, ns, names), up(client, ns, names)
        read.block_table()
        page = read.page(0)
        client._up()._revoke([read.id, unread.id])
        del page
        client.renew()
        assert leases(node) == 1, "the node was told that nobody reads"
        with pytest.raises(kvtier.ExpiredError):
            read.block_table()
        if release:
            read.release()
        del read
        eventually("the lease ends", lambda: leases(node) == 0)


def test_views_outlive_the_node(nodes: Nodes) -> None:
    node = nodes(hbm="32MiB", device="host")
    with patient(node, device_pool=True) as client:
        ns, names = client.register(LAYOUT), chain(4, 4)
        write(client, ns, names)
        lease = up(client, ns, names)
        page = lease.page(3)
        node.kill()
        eventually("the end is seen", lambda: not client.attached)
        assert np.array_equal(page, content(names[3], 0, page.size))
        node.start()
        client.wait_ready(20)
        write(client, ns, names)
        with up(client, ns, names) as again:
            right(again, names)
        assert np.array_equal(page, content(names[3], 0, page.size))


def test_what_a_closed_client_held_goes_back(node: Node) -> None:
    """Not only at the end of the process, for which a node waits whose memory a device may read."""
    with patient(node) as other:
        ns, names = other.register(LAYOUT), chain(5, 4)
        write(other, ns, names)
        eventually("leases of other tests end", lambda: leases(node) == 0)
        client = patient(node, device_pool=True)
        client.register(LAYOUT)
        page = up(client, ns, names).page(1)
        client.close()
        assert leases(node) == 1
        assert np.array_equal(page, content(names[1], 0, page.size))
        del page
        eventually("the lease ends", lambda: leases(node) == 0)


def test_a_fork_does_not_speak_for_its_parent(tmp_path: Path) -> None:
    """What a child lets go of its parent's device may read on."""
    path = str(tmp_path / "fd.sock")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen()
        tether = _handoff.FDConn(path, bytes(16), 5)
        tether.device = True
        node, _ = listener.accept()
    with node:
        node.settimeout(5)
        assert node.recv(64) == _handoff.frame(1, bytes(16))
        child = os.fork()
        if child == 0:
            tether.__del__()
            os._exit(0)
        os.waitpid(child, 0)
        node.settimeout(0)
        with pytest.raises(BlockingIOError):
            node.recv(64)
        node.settimeout(5)
        del tether
        assert [node.recv(64), node.recv(64)] == [_handoff.frame(4, b""), b""]


def test_refusals(node: Node, client: kvtier.Client, shared_node: Node) -> None:
    ns, names = client.register(LAYOUT), chain(6, 2)
    write(client, ns, names)
    with client.fetch(ns, names) as lease, pytest.raises(kvtier.InvalidError, match="with wanted="):
        lease.block_table()
    with pytest.raises(kvtier.InvalidError, match="writes pages in RAM"):
        client.reserve(ns, names, tier=Tier.HBM)
    with patient(node) as plain:
        with pytest.raises(kvtier.InvalidError, match="device_pool"):
            up(plain, ns, names)
        with pytest.raises(kvtier.InvalidError, match="device_pool=True"):
            plain.pool()
    with patient(shared_node, device_pool=True) as without:  # a node without the tier serves all else
        ns = without.register(LAYOUT)
        with pytest.raises(kvtier.InvalidError, match="none"):
            up(without, ns, names)
        with pytest.raises(kvtier.InvalidError, match="--hbm"):
            without.pool()
        write(without, ns, names)
    with pytest.raises(kvtier.InvalidError, match="on its machine"):
        far(node, device_pool=True)
    with far(node) as streamed, pytest.raises(kvtier.InvalidError, match="on its machine"):
        up(streamed, streamed.register(LAYOUT), names)


def test_pool_of_a_gpu(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the driver without a GPU: node and engine find it as they would find NVIDIA's."""
    stub = ROOT / "gpu/cuda/testdata/stub/build.sh"
    subprocess.run([stub, tmp_path / "libcuda.so.1", ROOT / "gpu/cuda/kernels"], check=True)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    config, token = tmp_path / "config.yaml", "b" * 40
    config.write_text(
        f"tenants:\n  - name: a\n    uids: [{os.getuid()}]\n  - name: b\n    tokens: [{{secret: {token}}}]\n"
    )
    node = nodes(hbm="64MiB", device="cuda:0", config=str(config))
    with pytest.raises(kvtier.IncompatibleError, match="Stub GPU 0, which this process cannot use"):
        patient(node, device_pool=True)
    child = [sys.executable, Path(__file__).with_name("gpu_child.py"), node.socket, token]
    done = subprocess.run(child, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert "device pool: cuda, Stub GPU 0" in done.stdout
