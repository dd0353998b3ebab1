"""Stores pages and reads them back, using only stubs generated from kvtier's .proto files.

    python examples/grpc_client.py HOST:PORT

docs/guides/write-a-client.md shows how to generate the stubs. The same calls work in any language that has gRPC.
"""

import hashlib
import os
import sys
from collections.abc import Iterator

import grpc
import xxhash

from kvtier.v1 import pages_pb2, pages_pb2_grpc, types_pb2

BLOCK_TOKENS = 16
PAGE_BYTES = 2 << 20
MAX_CHUNK_BYTES = 1 << 20
TIMEOUT = 60  # seconds; the node refuses a stream that has no deadline

LAYOUT = types_pb2.Layout(
    model="example/grpc",
    kv_dtype="bf16",
    attention="gqa",
    layers=32,
    engine_layout="example/1",
    tensor_parallel=1,
    pipeline_parallel=1,
    context_parallel=1,
    hash_algorithm="example/sha256",
    block_tokens=BLOCK_TOKENS,
    parts=[types_pb2.Part(name="kv", page_bytes=PAGE_BYTES, blocks_per_page=1)],
)


def block_hashes(tokens: bytes) -> list[bytes]:
    """Return a 32-byte hash for each full block. Each hash covers the block and everything before it."""
    ends = range(BLOCK_TOKENS, len(tokens) + 1, BLOCK_TOKENS)
    return [hashlib.sha256(tokens[:end]).digest() for end in ends]


def checksum(page: bytes) -> int:
    pieces = (page[start : start + 65536] for start in range(0, len(page), 65536))
    digests = b"".join(xxhash.xxh3_64_intdigest(piece).to_bytes(8, "little") for piece in pieces)
    return xxhash.xxh3_64_intdigest(digests, seed=len(page))


def write(node: pages_pb2_grpc.PagesServiceStub, namespace: bytes, hashes: list[bytes], pages: list[bytes]) -> int:
    """Store one page for each block, and return the number of blocks that the node now has."""

    def messages() -> Iterator[pages_pb2.WritePagesRequest]:
        header = pages_pb2.WritePagesHeader(namespace_id=namespace, block_hashes=b"".join(hashes))
        yield pages_pb2.WritePagesRequest(header=header)
        for block, page in enumerate(pages):
            whole_page = {"block": block, "page_bytes": len(page), "checksum": checksum(page)}
            for offset in range(0, len(page), MAX_CHUNK_BYTES):
                chunk = pages_pb2.PageChunk(offset=offset, data=page[offset : offset + MAX_CHUNK_BYTES], **whole_page)
                yield pages_pb2.WritePagesRequest(chunk=chunk)

    # The call succeeds even if a block is refused, so check the outcomes. There is one byte for each block.
    outcomes = node.WritePages(messages(), timeout=TIMEOUT).outcomes
    stored = pages_pb2.WRITE_OUTCOME_COMMITTED, pages_pb2.WRITE_OUTCOME_EXISTS, pages_pb2.WRITE_OUTCOME_DUPLICATE
    return sum(outcome in stored for outcome in outcomes)


def read(node: pages_pb2_grpc.PagesServiceStub, namespace: bytes, hashes: list[bytes]) -> list[bytes]:
    """Return the pages of the longest cached prefix."""
    request = pages_pb2.ReadPagesRequest(namespace_id=namespace, block_hashes=b"".join(hashes))
    pages = []
    page = bytearray()
    for message in node.ReadPages(request, timeout=TIMEOUT):
        if message.HasField("header"):
            continue

        # A chunk with offset 0 starts a page, or starts it again.
        chunk = message.chunk
        page[chunk.offset :] = chunk.data
        if len(page) == chunk.page_bytes:
            if checksum(bytes(page)) != chunk.checksum:
                raise ValueError(f"block {chunk.block} was damaged on its way here")
            pages.append(bytes(page))
    return pages


def main(address: str) -> None:
    with grpc.insecure_channel(address) as channel:
        node = pages_pb2_grpc.PagesServiceStub(channel)
        request = pages_pb2.RegisterNamespaceRequest(layout=LAYOUT)
        namespace = node.RegisterNamespace(request, timeout=TIMEOUT).namespace_id

        # Random bytes stand in for the tokens and for their keys and values.
        prompt = os.urandom(4 * BLOCK_TOKENS)
        hashes = block_hashes(prompt)
        pages = [os.urandom(PAGE_BYTES) for _ in hashes]
        print(f"stored {write(node, namespace, hashes, pages)} of {len(hashes)} blocks")

        next_turn = block_hashes(prompt + os.urandom(2 * BLOCK_TOKENS))
        cached = read(node, namespace, next_turn)
        if cached != pages[: len(cached)]:
            sys.exit("the pages differ from those that were stored")
        print(f"the next turn has {len(next_turn)} blocks, and read {len(cached)} of them from the cache")


if __name__ == "__main__":
    main(sys.argv[1])
