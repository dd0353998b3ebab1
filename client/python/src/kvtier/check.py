"""Check that the installed engines are supported, and that this process can write to a kvtier node and read back.

With --engine, check instead that a running engine answers after a hit from kvtier as after one in its own cache.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.metadata
import os
import re
import resource
import shutil
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from kvtier._hitcheck import command
from kvtier._integration import releases
from kvtier._integration.cpu_copies import Cause, NotRegisteredError
from kvtier._integration.pin_policy import DEFAULT_PAGE_TABLE_BYTES, Allowance
from kvtier._integration.pinning import register_extent
from kvtier._memory.cuda import HOST_PAGE_TABLES, CudaError, Device
from kvtier._memory.extents import ByteArray
from kvtier._transport.target import cluster_tls, default_socket
from kvtier.client import Client
from kvtier.errors import InvalidError, KvtierError, NoSpaceError
from kvtier.types import Layout, Namespace, Part, Tier

# Seconds. The client's defaults suit an engine, which would rather miss than wait 50 ms for a busy node. This
# command would report such a node as broken.
_TIMEOUT = 30.0
_REDIAL_TIMEOUT = 2.0  # after the first attempt to connect has failed

_LAYOUT = Layout(
    model="kvtier/check",
    kv_dtype="uint8",
    attention="mha",
    layers=1,
    engine_layout="kvtier/check",
    hash_algorithm="kvtier/random",
    block_tokens=1,
    parts=(Part("bytes", 4096),),
)


@dataclass
class _Steps:
    """Runs steps and prints their results, skipping all steps after the first failure."""

    failed: list[str] = field(default_factory=list)

    def step(self, name: str, action: Callable[[], str]) -> bool:
        if self.failed:
            return False
        try:
            print(f"ok    {name}: {action()}")
        except (KvtierError, OSError, ImportError) as e:
            print(f"FAIL  {name}: {e}")
            self.failed.append(name)
        return not self.failed


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m kvtier.check", description=__doc__)
    parser.add_argument("--socket", default="", help=f"socket of the node on this machine (default {default_socket()})")
    parser.add_argument("--address", default="", help="host:port of a node on another machine")
    parser.add_argument("--token", default="", help="bearer token; also KVTIER_TOKEN")
    parser.add_argument(
        "--tls-ca", default="", help="PEM file of the CA that signed the node's certificate; also KVTIER_TLS_CA"
    )
    parser.add_argument("--tls-cert", default="", help="PEM file of the client certificate")
    parser.add_argument("--tls-key", default="", help="PEM file of the client certificate's private key")
    parser.add_argument(
        "--tls-name", default="", help="name in the node's certificate, if not the --address host; also KVTIER_TLS_NAME"
    )
    parser.add_argument(
        "--host-pool",
        default="",
        help="check that /dev/shm can hold a vLLM host pool (cpu_bytes_to_use) of this size, e.g. 8GiB",
    )
    command.add_arguments(parser)
    args = parser.parse_args(argv)

    if args.engine is not None:
        if args.socket or args.address or args.host_pool:
            parser.error("--engine calls only the engine: run the check of the node or the host pool separately")
        return command.run(args)

    # Check the engines and this machine's limits first, then the node.
    unsupported = _check_engines()
    steps = _Steps()
    _check_file_limit()
    if args.host_pool:
        steps.step("host pool", lambda: host_pool(args.host_pool))

    clients: list[Client] = []
    socket = "" if args.address else args.socket or default_socket()

    def connect(device_pool: bool = False) -> Client:
        files = {"tls_ca": args.tls_ca, "tls_cert": args.tls_cert, "tls_key": args.tls_key}
        client = Client(
            socket,
            address=args.address,
            tls=cluster_tls(files) if args.address else None,
            tls_name=args.tls_name,
            token=args.token,
            engine="kvtier.check",
            staging_bytes=1 << 20,
            device_pool=device_pool,
            stall_timeout=_TIMEOUT,
            call_timeout=_TIMEOUT,
            dial_timeout=_TIMEOUT,
        )
        clients.append(client)
        client.wait_ready(_REDIAL_TIMEOUT)
        return client

    def attach() -> str:
        return f"{socket or args.address}, tenant {connect().tenant or 'assigned by the node'}"

    try:
        steps.step("attach", attach)
        if clients:
            _check_round_trip(steps, clients[0])
        if socket and not steps.failed:
            _check_dma(clients[0])
            _check_device_pool(lambda: connect(device_pool=True))
    finally:
        for client in clients:
            client.close()
    failed = unsupported + steps.failed
    print(f"kvtier check failed at step: {', '.join(failed)}" if failed else "kvtier is ready to use")
    return 1 if failed else 0


def _check_engines() -> list[str]:
    """Print the installed engines, without importing them. Returns the names of the unsupported ones."""
    installed = []
    for engine in releases.ALL:
        for distribution in engine.distributions:
            with contextlib.suppress(importlib.metadata.PackageNotFoundError):
                installed.append((engine, distribution, importlib.metadata.version(distribution)))
    if not installed:
        print("      engines: none is installed in this Python environment")

    unsupported = []
    has_server = any(engine in (releases.VLLM, releases.SGLANG) for engine, _, _ in installed)
    for engine, distribution, version in installed:
        found = f"{engine.engine}: {distribution} {version}"
        if engine.includes(version):
            print(f"ok    {found}")
        elif engine is releases.TRANSFORMERS and has_server:  # the server chooses its version
            print(f"WARN  {found}: kvtier.transformers works with {engine}; the other adapters are not affected")
        elif releases.is_unknown(version) and not engine.override:
            print(f"WARN  {found} is untested; kvtier works with {engine}, and runs if the interface is the same")
        elif releases.is_unknown(version):  # pip would replace the user's own build
            print(f"FAIL  {found} is untested; kvtier works with {engine}: set {engine.override} to use this build")
            unsupported.append(engine.engine)
        else:
            remedy = f"run pip install '{distribution}{engine.specifier}', or upgrade kvtier"
            if engine.override:
                remedy += f", or set {engine.override} to try this untested release"
            print(f"FAIL  {found} is not supported; kvtier works with {engine}: {remedy}")
            unsupported.append(engine.engine)
    return unsupported


def host_pool(size: str, path: str = "/dev/shm") -> str:
    """Check that shared memory can hold the host pool of vLLM's offloading connector."""
    match = re.fullmatch(r"(\d+)\s*([KMGT]i?B?)?", size.strip(), re.IGNORECASE)
    if match is None:
        raise InvalidError(f"--host-pool is {size!r}, want a size such as 8GiB")

    # "G" and "GiB" are binary units; "GB" is decimal.
    unit = (match[2] or "").upper()
    base = 1024 if "I" in unit or len(unit) == 1 else 1000
    exponent = " KMGT".index(unit[:1] or " ")
    wanted_bytes = int(match[1]) * base**exponent
    free_bytes = shutil.disk_usage(path).free
    if wanted_bytes > free_bytes:
        raise NoSpaceError(
            f"{path} has {free_bytes >> 20} MiB free but vLLM's host pool needs {wanted_bytes >> 20} MiB: enlarge "
            "it (docker run --shm-size, or an emptyDir with medium: Memory), or lower "
            "cpu_bytes_to_use"
        )
    return f"{wanted_bytes >> 20} MiB fit into {path}"


def _check_file_limit() -> None:
    """Warn about a low open file limit. Extents arrive with up to 64 descriptors at a time."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < 256:
        print(
            f"WARN  open files: the limit of {soft} may be too low for a large node: run ulimit -n {min(hard, 65536)}"
        )


def _check_round_trip(steps: _Steps, client: Client) -> None:
    """Register a namespace, write a random page, read it back and drop it."""
    block_hash = os.urandom(32)
    page = np.frombuffer(os.urandom(4096), np.uint8)
    namespaces: list[Namespace] = []

    def register() -> str:
        namespaces.append(client.register(_LAYOUT))
        return namespaces[0].id[:6].hex()

    def write() -> str:
        def fill(block: int, part: int, into: ByteArray) -> None:
            into[:] = page

        return client.write(namespaces[0], [block_hash], fill)[0].name.lower()

    def fetch() -> str:
        with client.fetch(namespaces[0], [block_hash]) as lease:
            got = lease.page(0) if lease.rows else None
            if got is None or not np.array_equal(got, page):
                raise KvtierError(f"cannot read back the test page: {lease.misses}")
            del got
        return "streamed, verified" if client.streamed else f"in place; {client.mapped_bytes >> 20} MiB mapped"

    steps.step("register", register)
    steps.step("write", write)
    steps.step("fetch", fetch)
    if namespaces:
        with contextlib.suppress(KvtierError):  # an earlier step has reported the failure
            client.drop(namespaces[0], [block_hash])


def _check_dma(client: Client) -> None:
    """Register a RAM extent with the first GPU, as a worker does. Loads work without that, so problems are warnings."""
    try:
        device = Device()
    except CudaError as e:
        print(f"      DMA: not checked, because no NVIDIA GPU is usable here ({e})")
        return

    extents = [mapping for mapping in client._mappings() if not mapping.staging]
    needed = 0
    try:
        needed = Allowance(0, is_free=bool(device.attribute(HOST_PAGE_TABLES))).estimate(client.mapped_bytes)
        if not extents:
            raise KvtierError("the node has taken its memory back: run the check again")
        read_only = register_extent(client, extents[0], device.register)
        device.unregister(extents[0].address)
        how = "read-only" if read_only else "as writable memory, because it refuses read-only memory"
        print(f"ok    DMA: the driver (CUDA {device.driver_version}) registers the node's RAM {how}")
    except (NotRegisteredError, KvtierError, CudaError) as e:
        print(f"WARN  DMA: {e}")
    finally:
        device.close()

    if needed > DEFAULT_PAGE_TABLE_BYTES:
        print(
            f"WARN  DMA: the node's RAM needs {needed} bytes of page tables on each GPU, so by default the CPU "
            f"copies the pages that are used least: {Cause.PAGE_TABLES.cure}"
        )


def _check_device_pool(attach: Callable[[], Client]) -> None:
    """Check the device pool. It is optional, so problems are only warnings."""
    try:
        client = attach()
        extents = client._connection().extents
        assert extents is not None
        try:
            mapping = extents.require_pool()
        except InvalidError as e:  # the client has logged a warning, unless the node has no HBM tier
            print(f"      {e}")
            return

        # Write a random page, promote it to HBM and compare the bytes on the device.
        block_hash = os.urandom(32)
        page = os.urandom(4096)
        ns = client.register(_LAYOUT)
        client.write(ns, [block_hash], lambda block, part, into: np.frombuffer(page, np.uint8), raise_on_failure=True)
        try:
            with client.fetch(ns, [block_hash], target_tier=Tier.HBM, timeout=client.timeouts.call) as lease:
                if not lease.rows:
                    raise KvtierError(f"cannot promote the test page to HBM: {lease.misses}")
                if mapping.read(4096 * int(lease.block_table()[0]), len(page)) != page:
                    raise KvtierError("the page on the device differs from the one written")
        finally:
            client.drop(ns, [block_hash])
        pool = client.pool()
        capacity = pool.max_extents * pool.extent_bytes
        print(f"ok    device pool: {pool.device}, {pool.name}; capacity {capacity >> 20} MiB, read in place")
    except (KvtierError, OSError) as e:
        print(f"WARN  device pool: {e}")


if __name__ == "__main__":
    sys.exit(main())
