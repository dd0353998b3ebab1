"""python -m kvtier.check: whether this process can attach, map, write and fetch, and how to mend what is missing."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import resource
import shutil
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from kvtier._memory import Bytes
from kvtier._rpc import cluster_tls, default_socket
from kvtier.client import Client
from kvtier.errors import InvalidError, KvtierError, NoSpaceError
from kvtier.words import Layout, Namespace, Part, Tier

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
    """Each step prints what it found; the first that fails ends the check."""

    failed: list[str] = field(default_factory=list)

    def step(self, name: str, do: Callable[[], str]) -> bool:
        if self.failed:
            return False
        try:
            print(f"ok    {name}: {do()}")
        except (KvtierError, OSError, ImportError) as e:
            print(f"FAIL  {name}: {e}")
            self.failed.append(name)
        return not self.failed


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m kvtier.check", description=__doc__)
    parser.add_argument("--socket", default="", help=f"socket of the node on this machine (default {default_socket()})")
    parser.add_argument("--address", default="", help="host:port of a node on another machine")
    parser.add_argument("--token", default=os.environ.get("KVTIER_TOKEN", ""), help="bearer token; also KVTIER_TOKEN")
    parser.add_argument(
        "--tls-ca", default="", help="PEM file of who signed the certificate at --address; also KVTIER_CA"
    )
    parser.add_argument("--tls-cert", default="", help="PEM file of the certificate to show there")
    parser.add_argument("--tls-key", default="", help="PEM file of its key")
    parser.add_argument(
        "--host-pool", default="", help="size of vLLM's host pool (cpu_bytes_to_use), as 8GiB: is there room for it?"
    )
    args = parser.parse_args(argv)
    steps = _Steps()
    _limits()
    if args.host_pool:
        steps.step("host pool", lambda: host_pool(args.host_pool))
    made: list[Client] = []
    socket = "" if args.address else args.socket or default_socket()

    def connect(device_pool: bool = False) -> Client:
        files = {"tls_ca": args.tls_ca, "tls_cert": args.tls_cert, "tls_key": args.tls_key}
        client = Client(
            socket,
            address=args.address,
            tls=cluster_tls(files) if args.address else None,
            token=args.token,
            engine="kvtier.check",
            staging_bytes=1 << 20,
            device_pool=device_pool,
        )
        made.append(client)
        client.wait_ready(client.times.dial)
        return client

    def attach() -> str:
        return f"{socket or args.address}, tenant {connect().tenant or 'as the node decides'}"

    try:
        steps.step("attach", attach)
        if made:
            _use(steps, made[0])
        if socket and not steps.failed:
            _device(lambda: connect(device_pool=True))
    finally:
        for client in made:
            client.close()
    print("kvtier can be used from here" if not steps.failed else f"kvtier cannot be used from here: {steps.failed[0]}")
    return 1 if steps.failed else 0


def host_pool(size: str, path: str = "/dev/shm") -> str:
    """Whether vLLM's offloading finds room for its region, which lies in shared memory."""
    match = re.fullmatch(r"(\d+)\s*([KMGT]i?B?)?", size.strip(), re.IGNORECASE)
    if match is None:
        raise InvalidError(f"--host-pool is {size!r}, want a size as 8GiB")
    unit = (match[2] or "").upper()
    wanted = int(match[1]) * (1024 if "I" in unit or len(unit) == 1 else 1000) ** " KMGT".index(unit[:1] or " ")
    free = shutil.disk_usage(path).free
    if wanted > free:
        raise NoSpaceError(
            f"{path} has {free >> 20} MiB free and vLLM's region takes {wanted >> 20} MiB: mount it larger (docker run "
            "--shm-size, an emptyDir of medium Memory), or lower cpu_bytes_to_use"
        )
    return f"{wanted >> 20} MiB fit into {path}"


def _limits() -> None:
    """Each extent takes a descriptor or two."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < 1024:
        print(
            f"WARN  open files: the limit is {soft}; a large node hands over many extents: ulimit -n {min(hard, 65536)}"
        )


def _use(steps: _Steps, client: Client) -> None:
    name, page = os.urandom(32), np.frombuffer(os.urandom(4096), np.uint8)
    spaces: list[Namespace] = []

    def register() -> str:
        spaces.append(client.register(_LAYOUT))
        return spaces[0].id[:6].hex()

    def write() -> str:
        def fill(block: int, part: int, into: Bytes) -> None:
            into[:] = page

        return client.write(spaces[0], [name], fill)[0].name.lower()

    def fetch() -> str:
        with client.fetch(spaces[0], [name]) as lease:
            got = lease.page(0) if lease.rows else None
            if got is None or not np.array_equal(got, page):
                raise KvtierError(f"the page that was written is not found: {lease.misses}")
            del got
        return "streamed, verified" if client.streamed else f"in place; {client.mapped_bytes >> 20} MiB mapped"

    steps.step("register", register)
    steps.step("write", write)
    steps.step("fetch", fetch)
    if spaces:
        with contextlib.suppress(KvtierError):  # the node has gone: a step has said so
            client.drop(spaces[0], [name])


def _device(attach: Callable[[], Client]) -> None:
    """Engines without a device do without its pool: what is wrong there fails nothing."""
    try:
        client = attach()
        link = client._up()
        if link.extents is None or link.extents.pool is None:
            print("      device pool: the node has no HBM tier (kvtier serve --hbm)")
            return
        name, page = os.urandom(32), os.urandom(4096)
        ns = client.register(_LAYOUT)
        client.write(ns, [name], lambda block, part, into: np.frombuffer(page, np.uint8), require=True)
        try:
            with client.fetch(ns, [name], wanted=Tier.HBM, timeout=client.times.call) as lease:
                if not lease.rows:
                    raise KvtierError(f"the page that was written does not come up: {lease.misses}")
                if link.extents.pool.read(4096 * int(lease.block_table()[0]), len(page)) != page:
                    raise KvtierError("the device holds other bytes than were written")
        finally:
            client.drop(ns, [name])
        pool = client.pool()
        room = pool.places * pool.extent_bytes
        print(f"ok    device pool: {pool.device}, {pool.name}; room for {room >> 20} MiB, read in place")
    except (KvtierError, OSError) as e:
        print(f"WARN  device pool: {e}")


if __name__ == "__main__":
    sys.exit(main())
