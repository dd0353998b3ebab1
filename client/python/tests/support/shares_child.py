"""Two tenants take turns filling a node, until each has its share of RAM and HBM.

Run as a subprocess, so that it can load the stub CUDA driver.
"""

from __future__ import annotations

import dataclasses
import itertools
import re
import sys
import urllib.request

from conftest import LAYOUT, chain, eventually, page_content, write

import kvtier

MIB = 1 << 20
PAGE_BYTES = 128 << 10
CHAINS = itertools.count()


def write_and_verify(client: kvtier.Client, ns: kvtier.Namespace) -> None:
    """Write new blocks and verify them in the device pool."""
    hashes = chain(next(CHAINS), 4)
    write(client, ns, hashes)
    with client.fetch(ns, hashes, target_tier=kvtier.Tier.HBM, timeout=20) as lease:
        pool = client._reconnector.conn.extents.pool
        for row, unit in enumerate(lease.block_table().tolist() if lease.rows else []):
            assert pool.read(4096 * unit, PAGE_BYTES) == page_content(hashes[row], 0, PAGE_BYTES).tobytes()


def main(socket: str, metrics_address: str, *tokens: str) -> None:
    def smallest_share(tier: str) -> float:
        with urllib.request.urlopen(f"http://{metrics_address}/metrics") as response:
            pattern = rf'^kvtier_tenant_bytes{{tenant="\w+",tier="{tier}"}} (\S+)$'
            return min(map(float, re.findall(pattern, response.read().decode(), re.MULTILINE)))

    tenants: list[tuple[kvtier.Client, kvtier.Namespace]] = []

    def write_and_check_shares(ram: int, hbm: int) -> bool:
        """Write as every tenant, and return whether each then has at least these MiB of RAM and HBM."""
        for tenant in tenants:
            write_and_verify(*tenant)
        return smallest_share("ram") >= ram * MIB and smallest_share("hbm") >= hbm * MIB

    # The first tenant takes most of the memory. The second gets its share only if the first unmaps
    # some.
    layout = dataclasses.replace(LAYOUT, parts=(kvtier.Part("kv", PAGE_BYTES),))
    for token, (ram, hbm) in zip(tokens, [(20, 24), (10, 12)], strict=True):
        client = kvtier.Client(socket, token=token, device_pool=True, stall_timeout=20, call_timeout=20)
        tenants.append((client, client.register(layout)))
        eventually(
            f"{ram} MiB of RAM and {hbm} MiB of HBM each", lambda ram=ram, hbm=hbm: write_and_check_shares(ram, hbm)
        )

    for client, _ in tenants:
        # Array libraries need the start of the range to stay mapped.
        client._reconnector.conn.extents.pool.read(0, 1)
        client.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
