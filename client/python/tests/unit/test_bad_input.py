"""Common mistakes and misconfigurations each raise a specific error that suggests a fix."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import os
import subprocess
import tempfile
import threading
from pathlib import Path

import numpy as np
import pytest
from conftest import LAYOUT, chain, eventually, local_client, page_content, write
from launcher import BINARY, Node, Nodes, copy_binary_for_anyone, run_as
from test_session import CLUSTER

import kvtier
from kvtier import check, client
from kvtier._memory import extents
from kvtier._transport import connection, target

PAGE = LAYOUT.parts[0].page_bytes


@pytest.mark.parametrize(
    ("invalid", "message"),
    [
        (np.zeros(100, np.uint8), f"100 bytes .* for a page of {PAGE}.*length"),
        (np.zeros(PAGE, np.float16), f"{2 * PAGE} bytes .float16.* check element type"),
        (np.zeros((PAGE, 2), np.uint8)[:, 0], "numpy.ascontiguousarray"),
    ],
)
def test_pages_of_wrong_size_type_and_strides(shared_node: Node, invalid: np.ndarray, message: str) -> None:
    with local_client(shared_node) as local:
        ns = local.register(LAYOUT)
        with pytest.raises(kvtier.InvalidError, match=message):
            local.write(ns, chain(600, 1), lambda block, part, page: invalid)
        assert local.lookup(ns, chain(600, 1)).usable_blocks == 0, "nothing may be stored"


def test_arrays_round_trip_with_dtype(shared_node: Node) -> None:
    hashes = chain(601, 3)
    with local_client(shared_node) as local:
        ns = local.register(LAYOUT)
        sizes = [part.page_bytes for part in LAYOUT.parts]
        local.write(
            ns, hashes, lambda block, part, page: page_content(hashes[block], part, sizes[part]).view(np.float32)
        )
        with local.fetch(ns, hashes) as lease:
            array = lease.page(2, dtype=np.float16, shape=(2, -1))
            assert np.array_equal(array.reshape(-1).view(np.uint8), page_content(hashes[2], 0, PAGE))
            for dtype, shape in ((np.dtype("V3"), None), (np.float32, (7, 7))):
                with pytest.raises(kvtier.InvalidError, match=f"a page of {PAGE} bytes.*layout"):
                    lease.page(0, dtype=dtype, shape=shape)
            del array


@pytest.mark.parametrize(
    ("variables", "listening", "want"),
    [
        ({}, "", "/tmp/kvtier-{uid}/kvtier.sock"),
        ({"KVTIER_SOCKET": "/proc/none"}, "", "/proc/none"),
        ({"XDG_RUNTIME_DIR": "{own}", "TMPDIR": "{own}"}, "", "{own}/kvtier/kvtier.sock"),
        ({"XDG_RUNTIME_DIR": "{own}/not/yet"}, "", "{own}/not/yet/kvtier/kvtier.sock"),
        ({"TMPDIR": "{longest}"}, "", "{longest}/kvtier-{uid}/kvtier.sock"),
        # Slurm jobs.
        ({"XDG_RUNTIME_DIR": "{locked}/4242", "TMPDIR": "{own}"}, "", "{own}/kvtier-{uid}/kvtier.sock"),
        ({"XDG_RUNTIME_DIR": "{longest}/too/long", "TMPDIR": "{locked}"}, "", "/tmp/kvtier-{uid}/kvtier.sock"),
        ({"TMPDIR": "{longest}x"}, "", "/tmp/kvtier-{uid}/kvtier.sock"),
        ({"XDG_RUNTIME_DIR": "{own}", "TMPDIR": "{own}"}, "{own}/kvtier-{uid}", "{own}/kvtier-{uid}/kvtier.sock"),
    ],
)
def test_default_socket_matches_cli(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], listening: str, want: str
) -> None:
    """The client and the CLI choose the same socket for a user other than root, as does a node."""
    me = os.geteuid()
    user = me or 65534
    with tempfile.TemporaryDirectory(prefix="kvt", dir="/tmp") as own, contextlib.ExitStack() as cleanup:
        os.chown(own, user, -1)
        command = copy_binary_for_anyone(own)
        longest = f"{own}/".ljust(106 - len(f"/kvtier-{user}/kvtier-fd.sock"), "x")
        names = {"own": own, "uid": user, "longest": longest, "locked": f"{own}/locked"}
        os.mkdir(f"{own}/locked")
        os.chmod(f"{own}/locked", 0o555)  # whatever the umask is
        for variable in ("XDG_RUNTIME_DIR", "TMPDIR", "KVTIER_SOCKET", "KVTIER_ADDRESS"):
            monkeypatch.delenv(variable, raising=False)
        for variable, value in {"HOME": "{own}", **variables}.items():
            monkeypatch.setenv(variable, value.format(**names))
        want = want.format(**names)

        def run(*args: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run([command, *args], capture_output=True, text=True, timeout=60, **run_as(user))

        if listening:
            node = Node(Path(own), binary=command, user=user, socket=want, listen="off")
            node.start()
            cleanup.callback(node.stop)
            assert run("status").returncode == 0
        else:
            assert f"{want}:" in run("status").stderr
            assert want in run("serve", "--print-config").stdout

        os.seteuid(user)
        cleanup.callback(os.seteuid, me)
        assert kvtier.default_socket() == want


def test_default_socket_of_root(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("KVTIER_SOCKET", raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert kvtier.default_socket() == "/run/kvtier/kvtier.sock"


def test_world_writable_socket_directory_is_rejected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    directory = tmp_path / f"kvtier-{os.geteuid()}"
    directory.mkdir()
    directory.chmod(0o777)
    with pytest.raises(kvtier.DeniedError, match="could impersonate"):
        kvtier.Client(str(directory / "kvtier.sock"))
    directory.chmod(0o700)
    with kvtier.Client(str(directory / "kvtier.sock")) as local:
        assert not local.attached


@pytest.mark.parametrize(
    ("module", "version", "advice"),
    [(client, 0, "upgrade the client"), (target, 99, "upgrade the node"), (connection, 99, "install the same release")],
)
def test_protocol_version_mismatch(
    shared_node: Node, monkeypatch: pytest.MonkeyPatch, module: object, version: int, advice: str
) -> None:
    """Both the node and the client reject an unsupported protocol version."""
    monkeypatch.setattr(module, "PROTOCOL_VERSION", version)
    monkeypatch.setattr(module, "PREVIOUS_PROTOCOL_VERSION", version, raising=False)
    with pytest.raises(kvtier.IncompatibleError, match=f"{version}.*{advice}"):
        local_client(shared_node)


def test_memory_limit_too_low_for_the_staging(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error is injected, because a real address space limit also fails unrelated allocations."""

    def raise_enomem(*_: object) -> None:
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    # Pause the reconnect thread, so that the failed connection stays current during the check.
    checked = threading.Event()
    with local_client(shared_node, staging_bytes=1 << 20) as local:
        conn = local._connection()
        ns = local.register(LAYOUT)
        publish = local._reconnector._publish
        monkeypatch.setattr(local._reconnector, "_publish", lambda *args: (checked.wait(60), publish(*args)))
        monkeypatch.setattr(extents, "map_at", raise_enomem)
        try:
            with contextlib.suppress(kvtier.UnavailableError):
                local.register(dataclasses.replace(LAYOUT, parts=(kvtier.Part("kv", 16 << 20),)))
            eventually("the larger staging area to arrive", lambda: conn.error)
            with pytest.raises(kvtier.UnavailableError, match="ulimit -v"):
                local.reserve(ns, chain(1, 1))
        finally:
            checked.set()


def test_staging_larger_than_node_memory(nodes: Nodes) -> None:
    node = nodes(ram="64MiB")
    clients = []
    try:
        # Attach clients until the node has no memory left for another staging area.
        for _ in range(64):
            clients.append(local_client(node, staging_bytes=16 << 20))
            if not clients[-1].attached:
                break
        with pytest.raises(kvtier.UnavailableError, match=r"staging_bytes.*--ram"):
            clients[-1].register(LAYOUT)
    finally:
        for local in clients:
            local.close()


def test_shared_memory_too_small_for_the_host_pool(capsys: pytest.CaptureFixture[str], shared_node: Node) -> None:
    assert check.main(["--socket", shared_node.socket, "--host-pool", "1MiB"]) == 0
    assert check.main(["--socket", shared_node.socket, "--host-pool", "900TiB"]) == 1
    assert "lower cpu_bytes_to_use" in capsys.readouterr().out
    with pytest.raises(kvtier.NoSpaceError, match="--shm-size"):
        check.host_pool("900TiB")
    with pytest.raises(kvtier.InvalidError, match="8GiB"):
        check.host_pool("much")


def test_node_full(nodes: Nodes) -> None:
    node = nodes(ram="32MiB")
    with local_client(node, staging_bytes=1 << 20) as local:
        ns = local.register(LAYOUT)
        leases: list[kvtier.Lease] = []

        def fill_node() -> None:
            """Fill the node with leased pages, which cannot be evicted."""
            for number in range(700, 800):
                hashes = chain(number, 64)
                local.write(ns, hashes, lambda block, part, page: page.fill(1), raise_on_failure=True)
                leases.append(local.fetch(ns, hashes))

        with pytest.raises(kvtier.NoSpaceError, match=r"NO_SPACE.*--ram"):
            fill_node()
        assert len(leases) > 3
        for lease in leases:
            lease.release()
        write(local, ns, chain(900, 64))


@pytest.mark.e2e
def test_node_draining(nodes: Nodes) -> None:
    first = nodes(name="first", bootstrap="true", **CLUSTER)
    nodes(name="second", join=first.peers, **CLUSTER)
    with local_client(first) as local:
        ns = local.register(LAYOUT)

        def try_drain() -> bool:
            result = subprocess.run(
                [str(BINARY), "drain", "first", "--socket", first.socket], capture_output=True, text=True, timeout=60
            )
            return result.returncode == 0

        eventually("the drain", try_drain)
        with pytest.raises(kvtier.UnavailableError, match=r"being drained.*open it at another node"):
            kvtier.Session(local, "late", ns)
        write(local, ns, chain(1, 4))
        assert local.fetch(ns, chain(1, 4)).usable_blocks == 4, "a draining node still serves its engines"


@pytest.mark.parametrize("invalid", [True, "ca.pem", b"-----BEGIN"])
def test_tls_argument_of_wrong_type(invalid: object) -> None:
    with pytest.raises(kvtier.InvalidError, match="ssl_channel_credentials"):
        kvtier.Client(address="127.0.0.1:1", tls=invalid)


def test_token_is_trimmed_and_checked(tenant_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVTIER_TOKEN", "chat" * 10 + "\n")
    with local_client(tenant_node) as c:
        assert c.tenant == "chat"

    for token in ("two\nlines", "caf\u00e9"):
        with pytest.raises(kvtier.InvalidError, match="printable ASCII"):
            kvtier.Client(tenant_node.socket, token=token)
