"""Smoke test of the installed wheel against a real node. Usage: python installed_wheel.py KVTIER_BINARY"""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

import numpy as np
from launcher import Nodes

import kvtier
from kvtier import check
from kvtier.hashing import hash_tokens

LAYOUT = kvtier.Layout(
    model="wheel/model",
    kv_dtype="float16",
    attention="gqa",
    layers=1,
    engine_layout="wheel/1",
    hash_algorithm="vllm/sha256_cbor",
    hash_seed="vllm-none-hash",
    block_tokens=16,
    parts=(kvtier.Part("kv", 8192),),
)


def check_clients(socket: str, address: str) -> None:
    """Write four blocks and read them back with the local and remote clients."""
    hashes = hash_tokens(list(range(64)), 16)
    with kvtier.Client(socket, stall_timeout=30, dial_timeout=30) as client:
        ns = client.register(LAYOUT)
        outcomes = client.write(ns, hashes, lambda block, part, page: page.fill(block + 1))
        assert all(outcome.stored for outcome in outcomes), outcomes
        with client.fetch(ns, hashes) as lease:
            assert [int(lease.page(row)[0]) for row in range(lease.usable_blocks)] == [1, 2, 3, 4]

    with kvtier.Client(address=address, stall_timeout=30, dial_timeout=30) as remote_client:
        ns = remote_client.register(LAYOUT)
        assert np.array_equal(remote_client.fetch(ns, hashes).page(3), np.full(8192, 4, np.uint8))


def main(binary: str) -> None:
    installed = Path(kvtier.__file__).resolve()
    assert installed.is_relative_to(Path(sys.prefix).resolve()), f"{installed} is not the wheel of {sys.prefix}"
    assert (installed.parent / "py.typed").exists()
    with contextlib.closing(Nodes()) as nodes:
        node = nodes(binary=binary, listen="127.0.0.1:0")
        assert check.main(["--socket", node.socket]) == 0
        check_clients(node.socket, node.address)
    print(f"kvtier {installed} works with {binary}")


if __name__ == "__main__":
    main(sys.argv[1])
