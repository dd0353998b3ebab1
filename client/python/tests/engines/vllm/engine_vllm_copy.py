"""Tests the connector's copies on host tensors, including the code that serves a GPU."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import subprocess
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from conftest import LAYOUT, chain, eventually, local_client
from launcher import BINARY, Node, Nodes
from vllm.v1 import kv_cache_interface as interface
from vllm.v1.kv_cache_layout import KVCacheLayout

import kvtier
from kvtier._integration import blocks as blocks_module
from kvtier._integration.blocks import Blocks, Copier, DeviceCopier, HostCopier
from kvtier._integration.jobs import SaveJob, Shard
from kvtier._integration.link import NodeLink
from kvtier._integration.saver import Saver
from kvtier._transport.connection import Connection
from kvtier.vllm.inplace.table import PageTable
from kvtier.vllm.layout import CONTIGUOUS_LAYOUTS

CPU = torch.device("cpu")
COMPLETED_EVENT = SimpleNamespace(synchronize=lambda: None)


def numbered_blocks(layers: int, count: int, size: int) -> Blocks:
    """Return a KV cache of count blocks, size bytes per layer, in which every word is distinct."""
    memory = torch.arange(layers * count * size // 8).view(layers, count, -1)
    caches = {str(i): layer for i, layer in enumerate(memory)}
    return Blocks(dict.fromkeys(caches, size), caches, count)


class Rank:
    """A worker's Saver with its own client and namespace."""

    def __init__(self, node: Node, blocks: Blocks, copier: Copier, **options: Any) -> None:
        self.client = local_client(node, **options)
        self.ns = self.client.register(dataclasses.replace(LAYOUT, parts=(kvtier.Part("kv", blocks.page_bytes),)))
        self._failure_masks: list[int] = []
        link: Any = SimpleNamespace(client=self.client, namespace=lambda: self.ns, part=lambda _: 0)
        self.saver = Saver(
            link,
            0,
            {Shard(0, (0,), blocks.page_bytes, 1, ""): blocks},
            copier,
            lambda _, failed, __: self._failure_masks.append(failed),
        )

    def save(self, hashes: list[bytes], ids: Any, computed: Any = COMPLETED_EVENT) -> None:
        self.saver.submit([SaveJob(1, 0, hashes, {0: list(ids)})], computed)

    def wait_for_failure_masks(self) -> list[int]:
        """Wait for the jobs and return each one's mask of unsaved blocks."""
        self.saver.wait_for_jobs()
        return self._failure_masks

    def close(self) -> None:
        self.saver.close()
        self.client.close()


@pytest.fixture
def new_rank(nodes: Nodes) -> Iterator[Callable[..., Rank]]:
    with contextlib.ExitStack() as stack:
        yield lambda *args, **options: stack.enter_context(contextlib.closing(Rank(*args, **options)))


def vllm_caches(name: str, kernel_block: int = 32) -> tuple[dict[str, torch.Tensor], int]:
    """Return vLLM's own views of three layers of nine blocks, and a layer's bytes per block."""
    spec = interface.AttentionSpec(block_size=32, num_kv_heads=2, head_size=5, dtype=torch.float16)
    layer_bytes = spec.page_size_bytes
    strides = interface.compute_layout_strides(spec, 9, 3, KVCacheLayout[name], None)
    memory = torch.randint(100, (27 * layer_bytes,), dtype=torch.int8)
    tensor = interface.KVCacheTensor(len(memory), list("abc"), strides[0], strides[1])
    views = interface.create_kv_cache_views(memory, spec, 9, KVCacheLayout[name], tensor, kernel_block)
    return dict(zip("abc", views, strict=True)), layer_bytes


@pytest.mark.parametrize(("layout", "kernel_block"), [*((name, 32) for name in CONTIGUOUS_LAYOUTS), ("LBNHC", 16)])
@pytest.mark.parametrize("order", ["abc", "cab"])
def test_host_and_device_copies_agree(
    monkeypatch: pytest.MonkeyPatch, layout: str, kernel_block: int, order: str
) -> None:
    monkeypatch.setattr(blocks_module, "BATCH_BYTES", 2 * 4096)
    copiers: list[Copier] = [HostCopier(), DeviceCopier(CPU, 4096)]
    saved_ids = np.array([1, 2, 3, 7, 5])
    loaded_ids = np.array([8, 2, 3, 4, 1])
    for save_copier, load_copier in (copiers, copiers[::-1]):
        staging = np.zeros(8 * 4096, np.uint8)
        addresses = staging.ctypes.data + 4096 * np.array([0, 1, 4, 5, 2])
        source, layer_bytes = vllm_caches(layout, kernel_block)
        target, _ = vllm_caches(layout, kernel_block)
        want = {name: cache.clone().unflatten(0, (9, -1)) for name, cache in target.items()}

        save_copier.save(Blocks(dict.fromkeys(order, layer_bytes), source, 9), saved_ids, addresses)
        load_copier.load(Blocks(dict.fromkeys(order, layer_bytes), target, 9), loaded_ids, addresses)
        for name in order:
            want[name][loaded_ids] = source[name].unflatten(0, (9, -1))[saved_ids]
            assert torch.equal(target[name], want[name].flatten(0, 1))


@pytest.mark.parametrize(
    ("layout", "layer", "extra"), [("LHBNC", "a", 0), ("BHLNC", "a", 0), ("LBHNC", "a", 8), ("LBHNC", "x", 0)]
)
def test_unknown_tensors_are_refused(layout: str, layer: str, extra: int) -> None:
    caches, layer_bytes = vllm_caches(layout)
    with pytest.raises(kvtier.IncompatibleError, match="KV cache"):
        Blocks({layer: layer_bytes + extra}, caches, 9)


def is_growing(node: Node) -> bool:
    """Return whether the node is still allocating its RAM tier."""
    return b"growing" in subprocess.check_output([BINARY, "tiers"], env={"KVTIER_SOCKET": node.socket})


def test_long_prefill_is_saved_whole_in_few_calls(nodes: Nodes, new_rank: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """One rank of Llama-70B at TP=8 saves two steps of 8,192 tokens, each five times the default staging."""
    blocks = numbered_blocks(layers=80, count=513, size=8192)
    node = nodes(ram="1GiB")
    eventually("the node to allocate its memory", lambda: not is_growing(node), 120)
    rank = new_rank(node, blocks, DeviceCopier(CPU, blocks.slot_bytes))
    calls = []

    # Count the torch calls that copy data.
    for owner, name in ((torch, "index_select"), (torch.Tensor, "copy_")):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, real=real, **k: (calls.append(1), real(*a, **k))[1])

    # The model thread submits both steps before the device has finished the first.
    hashes = chain(1, 1024)
    computed = threading.Event()
    for step in (hashes[:512], hashes[512:]):
        rank.save(step, range(1, 513), SimpleNamespace(synchronize=lambda: computed.wait(120)))
    assert rank.client.lookup(rank.ns, hashes).usable_blocks == 0
    computed.set()

    assert rank.wait_for_failure_masks() == [0, 0]
    assert len(calls) <= 128
    with rank.client.fetch(rank.ns, hashes) as lease:
        assert lease.usable_blocks == 1024
        assert all(np.array_equal(lease.page(i), blocks.views[0][i % 512 + 1].flatten()) for i in range(0, 1024, 7))


def test_failed_copy_stores_nothing_and_later_jobs_succeed(nodes: Nodes, new_rank: Any) -> None:
    rank = new_rank(nodes(), numbered_blocks(2, 8, 4096), HostCopier())
    rank.save(chain(1, 2), [1, 8])  # block 8 is out of range
    rank.save(chain(1, 2), [1, 2], SimpleNamespace(synchronize=lambda: 1 / 0))  # the device event raises
    rank.save(chain(2, 3), [1, 0, 3])  # ID 0 means that there is nothing to save
    assert rank.wait_for_failure_masks() == [0b11, 0b11, 0]
    assert [bool(tier) for tier in rank.client.lookup(rank.ns, chain(1, 2) + chain(2, 3)).tiers] == [0, 0, 1, 0, 1]


@pytest.mark.parametrize("staged_rows", [1, 5])
@pytest.mark.parametrize("fault", ["copy", "request", "response", "next reserve"])
def test_saves_survive_a_fault_at_any_point(
    shared_node: Node, new_rank: Any, monkeypatch: pytest.MonkeyPatch, fault: str, staged_rows: int
) -> None:
    """Jobs that share calls report no block that is missing, store no wrong page and free their staging memory."""
    blocks, copier = numbered_blocks(1, 13, 4096), HostCopier()
    rank = new_rank(shared_node, blocks, copier, staging_bytes=staged_rows * 4096)
    spans = list(itertools.pairwise([0, 8, 9, 12]))
    countdown = 0

    def strikes(point: str) -> bool:
        nonlocal countdown
        if point != fault:
            return False
        countdown -= 1
        return countdown == 0

    def save(*args: Any, real: Any = copier.save) -> None:
        if strikes("copy"):
            raise RuntimeError("injected")
        real(*args)

    def unary(
        conn: Connection, method: Any, request: Any, operation: str, *args: Any, real: Any = Connection.unary
    ) -> Any:
        if operation == "commit" and request.HasField("next") and strikes("next reserve"):
            request.next.parent_hash = b"too short"
        if strikes("request"):
            raise kvtier.UnavailableError("injected")
        response = real(conn, method, request, operation, *args)
        if strikes("response"):
            raise kvtier.UnavailableError("injected")
        return response

    def is_staging_free() -> bool:
        with rank.client.reserve(rank.ns, chain(0, staged_rows)) as reservation:
            return reservation.rows == staged_rows

    monkeypatch.setattr(copier, "save", save)
    monkeypatch.setattr(Connection, "unary", unary)
    for nth in range(1, 6):
        countdown = nth
        hashes = [os.urandom(32) for _ in range(12)]
        jobs = [SaveJob(1, first, hashes[first:end], {0: list(range(first + 1, end + 1))}) for first, end in spans]
        rank.saver.submit(jobs, COMPLETED_EVENT)
        masks = rank.wait_for_failure_masks()[len(jobs) * (nth - 1) :]
        failed = sum(mask << job.first for mask, job in zip(masks, jobs, strict=True))
        assert bool(failed) == (fault != "next reserve")
        for i, block in enumerate(hashes):
            with rank.client.fetch(rank.ns, [block], first_block=i) as lease:
                if lease.usable_blocks:
                    assert np.array_equal(lease.page(0), blocks.views[0][i + 1].flatten())
                else:
                    assert failed >> i & 1
        eventually("the staging memory to be free", is_staging_free)


def test_saves_copy_during_a_commit(shared_node: Node, new_rank: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commit then fails, but the staging memory stays reserved until that copy has ended."""
    copier = HostCopier()
    rank = new_rank(shared_node, numbered_blocks(1, 3, 4096), copier, staging_bytes=2 * 4096)
    overlap, calls = threading.Barrier(2, timeout=60), []

    def unary(
        conn: Connection, method: Any, request: Any, operation: str, *args: Any, real: Any = Connection.unary
    ) -> Any:
        calls.append(operation)
        if calls == ["reserve", "commit"]:
            overlap.wait()
            raise kvtier.UnavailableError("injected")
        return real(conn, method, request, operation, *args)

    monkeypatch.setattr(copier, "save", lambda _, ids, __: ids[0] == 2 and overlap.wait())
    monkeypatch.setattr(Connection, "unary", unary)
    rank.save(chain(1, 2), [1, 2])
    assert rank.wait_for_failure_masks() == [0b01]
    assert calls == ["reserve", "commit", "commit", "abort"]


def test_full_node_refuses_the_rest_of_a_job(nodes: Nodes, new_rank: Any) -> None:
    rank = new_rank(nodes(), numbered_blocks(1, 2, 4 << 20), HostCopier())

    # Fill the node with leased pages, which cannot be evicted.
    leases = []
    for block in chain(1, 64):
        rank.save([block], [1])
        rank.wait_for_failure_masks()
        leases.append(rank.client.fetch(rank.ns, [block]))
    rank.save(chain(1, 1) + chain(2, 2), [1, 1, 1])
    assert rank.wait_for_failure_masks()[-1] == 0b110


def test_page_table_rejects_unaddressable_pages() -> None:
    blocks = numbered_blocks(1, 4, 8192)
    base = blocks.views[0].data_ptr()
    table = PageTable([blocks], 2 * 8192)
    lease = kvtier.Lease(parts=0)

    # Two pages that are too far from the KV cache, then two block IDs that are not virtual.
    for block, distance in ((4, 1 << 43), (4, -(1 << 43) - 4096), (3, 0), (6, 0)):
        with pytest.raises(kvtier.InvalidError):
            table.map(1, lease, [(np.array([block]), np.array([base + distance]))])

    # The lowest offset that fits is accepted. Block 4 stays unmapped, so it points to block 0.
    table.map(1, lease, [(np.array([5]), np.array([base - (1 << 43)]))])
    out = torch.empty(3, dtype=torch.int32)
    table.translate(torch.tensor([3, 4, 5]), out)
    assert out.tolist() == [6, 0, -(1 << 31)]


@pytest.mark.parametrize(
    ("attention", "state"),
    [(16 * 832 * 4096, 16 * 3207168), (15 * 2112 * 2048, 15 * 4268032)],
    ids=["Qwen3.5-27B", "Qwen3.5-397B"],
)
def test_every_data_parallel_rank_saves_large_states(nodes: Nodes, attention: int, state: int) -> None:
    """Pages, default staging and the staging pool have 1/64 of their size with --ram 16GiB."""
    node = nodes(ram="128MiB", staging="1MiB")
    sizes = [state // 64] * 3 + [attention // 64]
    shards = {Shard(group, (0,), size, 1, ""): numbered_blocks(1, 6, size) for group, size in enumerate(sizes)}
    parts = tuple(kvtier.Part(shard.name, shard.page_bytes, last_blocks=int(shard.group < 3)) for shard in shards)
    ids = {0: [0, 1], 1: [0, 2], 2: [0, 3], 3: [4, 5]}

    def staging_bytes(link: NodeLink) -> int:
        return sum(mapping.size for mapping in link.client._mappings() if mapping.staging)

    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(local_client(node, staging_bytes=size)) for size in [4096] * 8 + [0] * 8]
        links = [NodeLink(client, b"", dataclasses.replace(LAYOUT, parts=parts)) for client in clients]
        (ns,) = {link.namespace() for link in links}
        schedulers, workers = links[:8], links[8:]

        failure_masks: list[int] = []
        for number, link in enumerate(workers):
            saver = Saver(link, 0, shards, HostCopier(), lambda _, failed, __: failure_masks.append(failed))
            saver.submit([SaveJob(1, 0, chain(number, 2), ids)], COMPLETED_EVENT)
            saver.close()
            with link.client.fetch(ns, chain(number, 2)) as lease:
                assert lease.usable_blocks == 2
                for group, blocks in enumerate(shards.values()):
                    assert np.array_equal(lease.page(1, group), blocks.views[0][ids[group][1], 0])

        assert failure_masks == [0] * 8
        assert {staging_bytes(link) for link in schedulers} == {4096}
        assert staging_bytes(workers[-1]) == 1 << 20, "a save must not need its staging to grow"
