"""Tests very long and very short prompts, wide layouts and many extents."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from pathlib import Path

import numpy as np
from conftest import LAYOUT, chain, eventually, local_client, page_content, remote_client, write
from launcher import Node

import kvtier
from kvtier._memory.extents import SLOT, group_by_extent


def test_long_prompt_of_wide_layout(shared_node: Node) -> None:
    """A fetch works when its slot table needs three messages and the window parts have only their last pages."""
    blocks, window = 1900, 4

    # Part 71 uses full attention. The other parts use a sliding window.
    parts = tuple(kvtier.Part(str(i), 16, last_blocks=0 if i == 71 else window) for i in range(72))
    layout = dataclasses.replace(LAYOUT, parts=parts)
    hashes = chain(1, blocks)
    with local_client(shared_node) as local, remote_client(shared_node, read_buffer_bytes=32 * blocks) as remote:
        ns = local.register(layout)
        remote.register(layout)
        write(local, ns, hashes[:-window], parts=1 << 71)
        write(remote, ns, hashes[-window:], first_block=blocks - window)

        for client in (local, remote):
            assert client.lookup(ns, hashes).usable_blocks == blocks
            with client.fetch(ns, hashes) as lease:
                assert lease.usable_blocks == blocks
                assert lease.page(blocks - window - 1, 64) is None
                for row, part in [(blocks - window, 64), *((row, 71) for row in range(blocks))]:
                    assert (page_content(hashes[row], part, 16) == lease.page(row, part)).all()


def test_hashes_beyond_the_default_grpc_message_size(shared_node: Node) -> None:
    hashes = chain(2, 140_000)
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        write(client, ns, hashes[:3])
        assert client.fetch(ns, hashes).usable_blocks == 3
        assert client.drop(ns, hashes).count(kvtier.ItemOutcome.MISSING) == len(hashes) - 3


def test_prompt_shorter_than_a_block(shared_node: Node) -> None:
    with local_client(shared_node) as client:
        ns = client.register(LAYOUT)
        with client.fetch(ns, []) as lease:
            assert lease.usable_blocks == client.lookup(ns, []).usable_blocks == 0
        assert client.prefetch(ns, []).wait() is kvtier.Reason.NONE
        assert client.drop(ns, []) == []


def open_memory_files() -> set[str]:
    """Return this process's open descriptors of kvtier's shared-memory files."""
    found = set()
    for fd in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if "memfd:kvtier" in (target := os.readlink(fd)):
                found.add(f"{fd.name} {target}")
    return found


def test_mappings_keep_no_descriptors(shared_node: Node) -> None:
    before = open_memory_files()
    with local_client(shared_node) as client:
        eventually("the extents to be mapped", lambda: client.mapped_bytes)
        eventually("the extents' descriptors to be closed", lambda: open_memory_files() <= before)


def test_group_by_extent() -> None:
    slots = np.zeros(5000, SLOT)
    slots["extent"] = np.random.default_rng(1).choice([1, 2, 257, 65537, 1 << 31], slots.size)
    slots["offset"] = np.arange(slots.size)
    slots["bytes"][::2] = 1

    used, extents, bounds = group_by_extent(slots)
    assert extents == [1, 2, 257, 65537, 1 << 31]
    for i, extent in enumerate(extents):
        assert np.array_equal(used[bounds[i] : bounds[i + 1]], slots[::2][slots["extent"][::2] == extent])
