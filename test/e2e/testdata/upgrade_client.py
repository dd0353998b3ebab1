"""Load one node through a Python client and a session that are never reopened. It runs with either release's package.

    upgrade_client.py SOCKET NAME OTHER_NAME

Each round stores a durable block, appends it to the session, and verifies all earlier blocks and one of the other
client's. It prints "ok" after each round, and repeats one that fails while a node restarts. A wrong page ends it.
"""

import hashlib
import itertools
import sys
import time

import kvtier

PAGE_BYTES = 4096
ROUND_SECONDS = 0.5

# This is sessionNamespace of the Go tests, which reopen the session at the end.
LAYOUT = kvtier.Layout(
    model="kvtier/corruption",
    dtype="bfloat16",
    kv_dtype="bfloat16",
    attention="gqa",
    layers=32,
    kv_heads=8,
    head_dim=128,
    engine_layout="kvtier/bench",
    hash_algorithm="kvtier/trace",
    block_tokens=16,
    parts=(kvtier.Part("kv0", page_bytes=PAGE_BYTES),),
)


class RoundError(Exception):
    """The node answered, but not as it does when the cluster is healthy."""


def block_hash(name: str, number: int) -> bytes:
    return hashlib.sha256(f"{name} {number}".encode()).digest()


def content(block: bytes) -> bytes:
    return hashlib.shake_128(block).digest(PAGE_BYTES)


def store(client: kvtier.Client, ns: kvtier.Namespace, block: bytes) -> None:
    def fill(_block: int, _part: int, page: memoryview) -> None:
        page[:] = memoryview(content(block))

    client.write(ns, [block], fill, durable=True, raise_on_failure=True)


def verify(client: kvtier.Client, ns: kvtier.Namespace, blocks: list[bytes]) -> None:
    with client.fetch(ns, blocks, mode=kvtier.Mode.SET, timeout=5) as lease:
        pages = [None if page is None else page.tobytes() for page in lease.pages()]
    if missing := len(blocks) - sum(page is not None for page in pages):
        raise RoundError(f"{missing} of {len(blocks)} blocks are missing")
    if pages != [content(block) for block in blocks]:
        sys.exit("read a wrong page")


def main(socket: str, name: str, other_name: str) -> None:
    # The setup is not retried, and on a busy machine a node can be silent for longer than the default of 48 ms.
    client = kvtier.Client(socket, stall_timeout=5)
    ns = client.register(LAYOUT)
    session = kvtier.Session(client, name, ns)

    chain = []
    for number in itertools.count():
        chain.append(block_hash(name, number))
        session.append(number, chain[-1:])
        while True:
            time.sleep(ROUND_SECONDS)
            try:
                store(client, ns, chain[-1])
                verify(client, ns, [*chain, block_hash(other_name, number)])
                session.wait(5)
                break
            except (kvtier.KvtierError, RoundError) as e:
                print(repr(e), flush=True)
        print("ok", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
