"""Counts what the GPU copy path costs, with the CUDA build of PyTorch on a recording CUDA runtime.

That runtime executes nothing, so each cache is also copied on host memory, where the bytes are compared.
"""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import functools
import itertools
import json
import math
import mmap
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import recording_cuda  # isort: split

import numpy as np
import pytest
import torch
from conftest import LAYOUT, chain, eventually, local_client, write
from launcher import Node, Nodes
from vllm.v1 import kv_cache_interface as kv
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.worker.extensible_kv_cache import ExtensibleKVCache, pad_kv_cache_segments
from vllm.v1.worker.utils import allocate_kv_cache

import kvtier
from kvtier import check
from kvtier._integration import blocks as blocks_module
from kvtier._integration.blocks import Blocks, DeviceCopier, new_copier, start_pinner
from kvtier._integration.cpu_copies import Cause
from kvtier._integration.pinning import PinSettings
from kvtier._integration.reshard import HeadSlice
from kvtier._memory.cuda import CudaError, Device
from kvtier._util.threads import start_pool
from kvtier.vllm.layout import CONTIGUOUS_LAYOUTS

GPU = recording_cuda.GPU
CPU = torch.device("cpu")
MIB = 1 << 20
MAP_NORESERVE = 0x4000


def attention(heads: int, head_size: int = 128) -> Any:
    return kv.AttentionSpec(block_size=16, num_kv_heads=heads, head_size=head_size, dtype=torch.bfloat16)


def latent(head_size: int, dtype: torch.dtype) -> Any:
    return kv.MLAAttentionSpec(block_size=64, num_kv_heads=1, head_size=head_size, dtype=dtype)


# Its size is not a multiple of a word.
STATE = kv.MambaSpec(block_size=16, shapes=((3, 1000), (10001,)), dtypes=(torch.bfloat16,) * 2, page_size_padded=32768)

# One rank's KV cache groups. Each is a list of (spec, number of layers).
MODELS = {
    "70B at TP=8": [[(attention(1), 80)]],
    "8B": [[(attention(8), 32)]],
    "MLA": [[(latent(576, torch.bfloat16), 61)]],
    "MLA with an indexer": [[(latent(656, torch.uint8), 61), (latent(132, torch.uint8), 61)]],
    "hybrid": [[(attention(4), 12)], [(attention(2, 256), 11)], [(STATE, 12)]],
}
CACHES = pytest.mark.parametrize(
    ("model", "layout", "extensible"), list(itertools.product(MODELS, CONTIGUOUS_LAYOUTS, (True, False)))
)


@contextlib.contextmanager
def vllm_cache(model: str, layout_name: str, extensible: bool, device: torch.device, count: int = 0) -> Iterator[Any]:
    """Allocate count blocks, or 50 GiB, with vLLM's code. Yields each group's Blocks and tensors."""
    layout = KVCacheLayout[layout_name]
    block_bytes = max(sum(spec.page_size_bytes * layers for spec, layers in group) for group in MODELS[model])
    count = count or (50 << 30) // block_bytes

    # Groups overlay each other, as in vLLM's planner.
    tensors = []
    groups = []
    for group in MODELS[model]:
        specs: dict[str, Any] = {}
        offset = 0
        for spec, layers in group:
            names = [f"{len(tensors)}.{i}" for i in range(layers)]
            page = spec.page_size_bytes
            strides = (page, block_bytes) if layout.is_block_outermost else (page * count, page)
            tensors.append(kv.KVCacheTensor(count * block_bytes, names, *strides, offset=offset))
            offset += layers * strides[0]
            specs |= dict.fromkeys(names, spec)
        groups.append(SimpleNamespace(layer_names=list(specs), kv_cache_specs=specs))
    config = SimpleNamespace(
        num_blocks=count, num_blocks_of=lambda _: count, kv_cache_tensors=tensors, kv_cache_groups=groups
    )

    with contextlib.ExitStack() as cleanup:
        if extensible and device == GPU:
            config = pad_kv_cache_segments(config, layout, 2 * MIB)
            owner = ExtensibleKVCache(config, device, layout)
            cleanup.callback(owner.free)
            owner.commit(count)
            caches = owner.committed_views(config, layout)
        else:
            caches = allocate_kv_cache(config, device, layout)
            if extensible:  # vLLM cannot do that on a CPU; DLPack also gives each layer its own storage
                caches = {name: torch.from_dlpack(cache) for name, cache in caches.items()}

        layer_bytes = [
            {name: math.prod(kv.compute_layer_kv_cache_shape_bytes(s, 1)) for name, s in group.kv_cache_specs.items()}
            for group in groups
        ]
        yield [(Blocks(layers, caches, count), [caches[name] for name in layers]) for layers in layer_bytes]


class Rank:
    """A worker's client, pinner and copier."""

    def __init__(self, node: Node, settings: PinSettings | None = None, **options: Any) -> None:
        self.client = local_client(node, **{"staging_bytes": 48 * MIB} | options)
        self.causes: Counter[Cause] = Counter()  # the engine's metric
        self.pinner = start_pinner(self.client, GPU, settings or PinSettings(), lambda c, n: self.causes.update({c: n}))
        self.buffered: list[int] = []
        self.copier = new_copier(GPU, 0, self.pinner, self.buffered.append)

    def wait_until_registered(self) -> None:
        """Have all of the node's memory registered. `hold` counts as a load."""

        def is_registered() -> bool:
            with self.pinner.hold(np.array([mapping.address for mapping in self.client._mappings()])):
                pass
            return not self.unregistered() and 0 < self.client.mapped_bytes == recording_cuda.registered_bytes()

        eventually("registration", is_registered)

    def unregistered(self) -> set[int]:
        """Return the IDs of the extents that copies may not use. Unlike `hold`, this counts as no load."""
        return {mapping.id for mapping in self.client._mappings() if mapping.address not in self.pinner._bounds[::2]}

    def save(self, blocks: Blocks, count: int) -> kvtier.Lease:
        """Save new blocks with the copier and return a lease on them."""
        ns = self.client.register(dataclasses.replace(LAYOUT, parts=(kvtier.Part("kv", blocks.page_bytes),)))
        hashes = chain(next(CHAINS), count)
        with self.client.reserve(ns, hashes, timeout=20) as reservation:
            self.copier.save(blocks, scattered(blocks, count), reservation.addresses())
            reservation.commit()
        return self.client.fetch(ns, hashes)

    def close(self) -> None:
        self.copier.close()
        self.pinner.close()
        self.client.close()


CHAINS = itertools.count()


def scattered(blocks: Blocks, count: int) -> Any:
    return 1 + np.random.default_rng(count).choice(blocks.count - 1, count, replace=False)


@pytest.fixture(scope="module")
def shared_node() -> Iterator[Node]:
    with contextlib.closing(Nodes()) as nodes:
        yield nodes(ram="768MiB")  # a client's staging memory is limited to a share of it


@pytest.fixture
def new_rank(nodes: Nodes) -> Iterator[Callable[..., Rank]]:
    recording_cuda.configure()
    with contextlib.ExitStack() as stack:
        yield lambda *args, **options: stack.enter_context(contextlib.closing(Rank(*args, **options)))
    assert recording_cuda.registered_bytes() == 0
    recording_cuda.take_counts()


@pytest.fixture
def blocks() -> Iterator[Blocks]:
    with vllm_cache("70B at TP=8", "LBNHC", True, GPU) as groups:
        yield groups[0][0]


def assert_within_budget(direction: str, size: int) -> None:
    counts = recording_cuda.take_counts()
    assert 0 < counts["launches"] + counts["copy calls"] <= 4 * max(size / (16 * MIB), 1), counts
    assert counts[direction] >= size, counts
    assert counts["pageable bytes"] == counts["device synchronizations"] == 0, counts


def groups_of_all_caches() -> Iterator[Blocks]:
    for model, layout, extensible in CACHES.args[1]:
        print(model, layout, extensible)  # shown after a failure
        with vllm_cache(model, layout, extensible, GPU) as groups:
            yield from (blocks for blocks, _ in groups)


@pytest.mark.parametrize("read_only", [True, False], ids=["read-only accepted", "read-only refused"])
def test_copy_budgets(shared_node: Node, new_rank: Any, read_only: bool) -> None:
    recording_cuda.configure(read_only=read_only)
    rank = new_rank(shared_node)
    with contextlib.closing(groups_of_all_caches()) as groups:
        for blocks in groups:
            for count in (1, 40 * MIB // blocks.slot_bytes):
                size = count * blocks.page_bytes
                ids = scattered(blocks, count)
                rank.wait_until_registered()
                recording_cuda.take_counts()
                with rank.save(blocks, count) as lease:
                    assert_within_budget("bytes to host", size)
                    rank.wait_until_registered()
                    rank.copier.load(blocks, ids, lease.addresses())
                    assert_within_budget("bytes to device", size)

                pool = torch.empty(2 * count, blocks.slot_bytes, dtype=torch.uint8, device=GPU)
                rank.copier.load(
                    blocks, ids, pool.data_ptr() + 2 * np.arange(count) * blocks.slot_bytes, on_device=True
                )
                assert_within_budget("bytes within device", size)
    assert not rank.buffered
    assert not rank.causes

    # Only a refused worker has writable descriptors, and none keeps write permission.
    extents = [mapping for mapping in rank.client._mappings() if not mapping.staging]
    assert {mapping.may_write for mapping in extents} == {not read_only}
    maps = Path("/proc/self/maps").read_text()
    assert all(f"{m.address:x}-{m.address + m.size:x} r--s" in maps for m in extents)


@CACHES
def test_copies_move_the_right_bytes(
    monkeypatch: pytest.MonkeyPatch, model: str, layout: str, extensible: bool
) -> None:
    def run_address_lists(targets: Any, sources: Any, sizes: Any, stream: int) -> None:
        for copy in zip(targets.tolist(), sources.tolist(), sizes.tolist(), strict=True):
            ctypes.memmove(*copy)

    # The first four slots are registered. Each half of a copy takes two batches.
    slots = np.array([0, 1, 6, 7, 3, 4, 2, 8])
    saved_ids = np.array([1, 2, 3, 8, 7, 5, 4, 6])
    loaded_ids = np.array([9, 2, 3, 4, 1, 8, 7, 5])
    pinner: Any = SimpleNamespace(
        hold=lambda _: contextlib.nullcontext(slots < 4), device=SimpleNamespace(copy=run_address_lists)
    )
    monkeypatch.setattr(torch.cpu.Stream, "cuda_stream", 0, raising=False)

    with vllm_cache(model, layout, extensible, CPU, count=10) as groups:
        for blocks, layers in groups:
            monkeypatch.setattr(blocks_module, "BATCH_BYTES", 3 * blocks.page_bytes)

            def pages(layers: Any = layers) -> Any:
                """Return each block's bytes, which lie in a page in their order in memory."""
                rows = (layer.as_strided((10, layer[0].numel()), (layer.stride(0), 1)) for layer in layers)
                return [row.view(torch.uint8).numpy() for row in rows]

            random = np.random.default_rng(0)
            for rows in pages():
                rows[:] = random.integers(256, size=rows.shape, dtype=np.uint8)
            want = np.hstack(pages())
            memory = np.zeros((9, blocks.slot_bytes), np.uint8)
            want_memory = memory.copy()
            want_memory[slots, : blocks.page_bytes] = want[saved_ids]
            want[loaded_ids] = want[saved_ids]

            addresses = memory.ctypes.data + slots * blocks.slot_bytes
            with contextlib.closing(DeviceCopier(CPU, 0, pinner)) as copier:
                copier.save(blocks, saved_ids, addresses)
                copier.load(blocks, loaded_ids, addresses)
            assert np.array_equal(memory, want_memory)
            assert np.array_equal(np.hstack(pages()), want)


@pytest.mark.parametrize("register_ram", [True, False])
def test_python_calls_do_not_grow_per_block(shared_node: Node, new_rank: Any, register_ram: bool) -> None:
    """The pages are so small that 8,192 of them fit one batch."""
    recording_cuda.configure(expands_batches=False)
    rank = new_rank(shared_node, PinSettings(register_ram))
    blocks = Blocks({"layer": 2048}, {"layer": torch.empty(9000, 2048, dtype=torch.uint8, device=GPU)}, 9000)
    calls = []
    with rank.save(blocks, 8192) as lease:
        if register_ram:
            rank.wait_until_registered()
        for count in (512, 512, 8192):  # the first load allocates buffers
            events: list[str] = []
            arguments = blocks, scattered(blocks, count), lease.addresses()[:count]
            sys.setprofile(lambda _, event, __, events=events: events.append(event))
            rank.copier.load(*arguments)
            sys.setprofile(None)
            calls.append(len(events))
    assert calls[2] <= 2 * calls[1]


# By cause: the driver's configuration, the worker's settings, and what every report must name.
CPU_COPIES = {
    Cause.SEALED: ({"read_only": False}, {}, "writable-memory"),
    Cause.PAGE_TABLES: ({}, {"page_table_bytes": 0}, "page_table_bytes"),
    Cause.DEVICE_MEMORY: ({"free_bytes": 500 * MIB}, {}, "--gpu-memory-utilization"),
    Cause.DRIVER: ({"read_only": False, "writable": False}, {}, "no setting"),
    Cause.DISABLED: ({}, {"register_ram": False}, "register_memory"),
}


@pytest.mark.parametrize("cause", Cause, ids=lambda cause: cause.label)
def test_cpu_copies_are_explained(
    shared_node: Node, nodes: Nodes, new_rank: Any, blocks: Blocks, caplog: Any, capsys: Any, cause: Cause
) -> None:
    driver, settings, cure = CPU_COPIES[cause]
    recording_cuda.configure(**driver)
    node = nodes(ram="512MiB", seal_memory="true") if cause is Cause.SEALED else shared_node
    rank = new_rank(node, PinSettings(**settings))
    with rank.save(blocks, 60) as lease:
        recording_cuda.take_counts()
        rank.buffered.clear()
        rank.copier.load(blocks, scattered(blocks, 60), lease.addresses())
        assert_within_budget("bytes to device", 60 * blocks.page_bytes)
    assert sum(rank.buffered) == 60 * blocks.page_bytes

    eventually("the node's status to give the cure", lambda: cure in node.status())
    assert +rank.causes == {cause: 1}
    assert [cure in message for message in caplog.messages] == [True]
    if cause in (Cause.SEALED, Cause.DRIVER):
        check.main(["--socket", node.socket])
        assert any(line.startswith("WARN  DMA") and cure in line for line in capsys.readouterr().out.splitlines())

    if cause is Cause.DEVICE_MEMORY:
        recording_cuda.configure()
        rank.wait_until_registered()
        eventually("the warning to end", lambda: cure not in node.status())
        assert not +rank.causes


def test_only_a_tenant_with_writable_memory_gets_dma(nodes: Nodes, new_rank: Any, tmp_path: Path, capsys: Any) -> None:
    config = tmp_path / "config.yaml"
    tenants = [{"name": name, "tokens": [{"secret": name * 20}], "writable-memory": name == "a"} for name in "ab"]
    config.write_text(json.dumps({"tenants": tenants}))
    node = nodes(ram="64MiB", config=str(config))
    recording_cuda.configure(read_only=False)
    for name, verdict in (("a", "ok    DMA"), ("b", "WARN  DMA")):
        check.main(["--socket", node.socket, "--token", name * 20])
        assert verdict in capsys.readouterr().out


@pytest.mark.parametrize("table_entry_bytes", [8, 16])
def test_page_tables_go_to_the_extents_that_loads_use(
    nodes: Nodes, new_rank: Any, caplog: Any, table_entry_bytes: int
) -> None:
    """The allowance covers the staging memory and two extents, also if the driver takes twice the estimate."""
    node = nodes(ram="64MiB")
    extent_bytes, page_bytes = 8 * MIB, MIB
    with local_client(node, staging_bytes=4 * MIB) as writer:
        ns = writer.register(dataclasses.replace(LAYOUT, parts=(kvtier.Part("kv", page_bytes),)))
        hashes = chain(next(CHAINS), 35)
        write(writer, ns, hashes, timeout=20)

    recording_cuda.configure(table_entry_bytes=table_entry_bytes, read_only=False)
    limit = (2 * extent_bytes + 6 * MIB) // 4096 * table_entry_bytes
    rank = new_rank(node, PinSettings(page_table_bytes=limit, page_bytes=page_bytes), staging_bytes=MIB)
    blocks = Blocks({"layer": page_bytes}, {"layer": torch.empty(64, page_bytes, dtype=torch.uint8, device=GPU)}, 64)
    with rank.client.fetch(rank.client.register(ns.layout), hashes) as lease:
        addresses = lease.addresses()
        pages = {
            m.id: addresses[(m.address <= addresses) & (addresses < m.address + m.size)]
            for m in rank.client._mappings()
        }
        ram = {m.id for m in rank.client._mappings() if not m.staging}
        *cold, warm, hot = extents = sorted(extent for extent in pages if len(pages[extent]))

        def load(*used: int, times: int = 1) -> None:
            for extent in used * times:
                rank.copier.load(blocks, scattered(blocks, len(pages[extent])), pages[extent])
                assert recording_cuda.table_bytes() <= limit

        def await_registered(*wanted: int) -> None:
            eventually("registration", lambda: set(extents) - rank.unregistered() == set(wanted))

        eventually("the staging memory", lambda: rank.unregistered() == ram)
        load(warm, hot)
        await_registered(warm, hot)

        # A scan replaces nothing.
        recording_cuda.take_counts()
        load(*extents, times=8)
        eventually("a warning", lambda: rank.causes[Cause.PAGE_TABLES] and not rank.pinner._uncounted)
        assert "raise page_table_bytes" in caplog.text

        load(hot)
        load(cold[0], times=16)
        await_registered(cold[0], hot)
        counts = recording_cuda.take_counts()
        assert (counts["unregistrations"], counts["writable registrations"]) == (1, 1)


def test_host_page_tables_need_no_allowance(shared_node: Node, new_rank: Any, blocks: Blocks) -> None:
    recording_cuda.configure(host_page_tables=True, free_bytes=MIB)
    rank = new_rank(shared_node, PinSettings(page_table_bytes=0))
    rank.save(blocks, 8).release()
    rank.wait_until_registered()
    assert not rank.causes


SINGLE_COPIES = {"old driver": {"version": 12040}, "no host pointers": {"host_pointers": False}}


@pytest.mark.parametrize("driver", [{}, *SINGLE_COPIES.values()], ids=["batch calls", *SINGLE_COPIES])
@pytest.mark.parametrize(
    ("layers", "layer_bytes"),
    [(80, 8192), (80, 32768), (16, 8192), (16, 2048), (2, 2048)],
    ids=["70B at TP=8", "70B at TP=2", "128 KiB", "32 KiB", "4 KiB"],
)
def test_long_copies_keep_the_queue_short_and_busy(driver: dict[str, Any], layers: int, layer_bytes: int) -> None:
    """128k tokens lie in pages of which none are adjacent. The runtime rejects a 513th queued operation."""
    pages = 8192
    cache = torch.empty(layers, pages + 1, layer_bytes, dtype=torch.uint8, device=GPU)
    caches = {str(i): torch.from_dlpack(layer) for i, layer in enumerate(cache)}  # each has its own storage
    blocks = Blocks(dict.fromkeys(caches, layer_bytes), caches, pages + 1)
    memory = mmap.mmap(-1, 4 * pages * blocks.page_bytes, flags=mmap.MAP_PRIVATE | MAP_NORESERVE)  # never touched
    start = np.frombuffer(memory, np.uint8).ctypes.data
    ids, addresses = np.arange(1, pages + 1), start + 4 * blocks.page_bytes * np.arange(pages)
    heads = HeadSlice(2 * blocks.page_bytes, 1, 2, slice(1, 2), 1, slice(0, 1))

    recording_cuda.configure(**driver, expands_batches=blocks.page_bytes >= 32 << 10)
    with contextlib.ExitStack() as cleanup:
        device = cleanup.enter_context(contextlib.closing(Device(ordinal=GPU.index)))
        pinner: Any = SimpleNamespace(device=device, hold=lambda a: contextlib.nullcontext(np.ones(len(a), bool)))
        copier = cleanup.enter_context(contextlib.closing(DeviceCopier(GPU, blocks.slot_bytes, pinner)))
        thread = cleanup.enter_context(blocks_module.start_device_pool(1, "copies", GPU))
        device.register(start, len(memory), read_only=False)
        cleanup.callback(device.unregister, start)

        recording_cuda.take_counts()
        load_heads = functools.partial(copier.load_heads, heads=heads)  # it takes a kernel for each layer
        for copy, count in ((copier.save, pages), (copier.load, pages), (load_heads, pages // 16)):
            thread.submit(copy, blocks, ids[:count], addresses[:count]).result()
            counts = recording_cuda.take_counts()
            assert counts["bytes to host"] + counts["bytes to device"] >= count * blocks.page_bytes
            assert counts["pageable bytes"] == 0
            if copy is not load_heads:  # whose kernels alone fill the queue
                assert counts["waits that leave no copy queued"] == 1


@pytest.mark.parametrize("driver", SINGLE_COPIES)
def test_some_drivers_copy_run_by_run(shared_node: Node, new_rank: Any, blocks: Blocks, driver: str) -> None:
    recording_cuda.configure(**SINGLE_COPIES[driver])
    rank = new_rank(shared_node)
    with rank.save(blocks, 8) as lease:
        rank.wait_until_registered()
        recording_cuda.take_counts()
        rank.copier.load(blocks, scattered(blocks, 4), lease.addresses()[::2])
    assert recording_cuda.take_counts()["copy calls"] == 1 + 4


def test_restart_unregisters_memory_after_its_copies(nodes: Nodes, new_rank: Any, blocks: Blocks) -> None:
    node = nodes()
    rank = new_rank(node)
    lease = rank.save(blocks, 8)
    addresses = lease.addresses()
    rank.wait_until_registered()
    registered = recording_cuda.registered_bytes()

    def is_withdrawn() -> bool:
        with rank.pinner.hold(addresses) as usable:
            return not usable.any()

    with rank.pinner.hold(addresses):  # a running copy
        node.kill()
        eventually("new copies to avoid the old memory", is_withdrawn)
        assert recording_cuda.registered_bytes() == registered
    eventually("unregistration", lambda: recording_cuda.registered_bytes() == 0)
    lease.release()

    node.start()
    rank.client.wait_ready(60)
    rank.save(blocks, 8).release()
    rank.wait_until_registered()


def test_recalled_memory_is_unregistered(nodes: Nodes, new_rank: Any, tmp_path: Path) -> None:
    """The second tenant gets its share only if the first unregisters and unmaps some extents."""
    config = tmp_path / "config.yaml"
    config.write_text(json.dumps({"tenants": [{"name": name, "tokens": [{"secret": name * 20}]} for name in "ab"]}))
    node = nodes(ram="64MiB", config=str(config))
    layout = dataclasses.replace(LAYOUT, parts=(kvtier.Part("kv", 128 << 10),))

    def has_grown(client: kvtier.Client, size: int) -> bool:
        write(client, client.register(layout), chain(next(CHAINS), 4))
        return client.mapped_bytes >= size

    rank = new_rank(node, token="a" * 20, staging_bytes=MIB)
    eventually("the first tenant to borrow memory", lambda: has_grown(rank.client, 36 * MIB))
    rank.wait_until_registered()
    with local_client(node, token="b" * 20, staging_bytes=MIB) as other:
        eventually("the second tenant to get its share", lambda: has_grown(other, 22 * MIB))
    rank.wait_until_registered()
    assert rank.client.mapped_bytes < 36 * MIB


def test_pool_is_reserved_near_the_kv_cache() -> None:
    device = Device(ordinal=GPU.index)
    for near in (0x302000000, 50 << 40, 50 << 40):  # the last finds its first choice taken
        assert abs(device.reserve(1 << 30, near) - near) <= 4 << 40


def test_recording_driver_rejects_misuse() -> None:
    recording_cuda.configure()
    device = Device(ordinal=GPU.index)
    stream = torch.cuda.Stream()
    memory = np.frombuffer(mmap.mmap(-1, 16384, prot=mmap.PROT_READ), np.uint8)
    buffer = torch.empty(8192, dtype=torch.uint8, device=GPU)
    host, gpu = memory.ctypes.data, buffer.data_ptr()

    def copy(targets: list[int], sources: list[int]) -> None:
        device.copy(np.array(targets), np.array(sources), np.full(len(targets), 4096), stream.cuda_stream)

    device.register(host, 8192, read_only=True)
    copy([gpu], [host])
    for reason, misuse in {
        "writable registration": lambda: device.register(host + 8192, 4096, read_only=False),
        "overlapping registration": lambda: device.register(host + 4096, 8192, read_only=True),
        "copy of unregistered": lambda: copy([gpu], [host + 4097]),
        "copy to read-only": lambda: copy([host], [gpu]),
        "overlapping copies": lambda: copy([gpu, gpu + 8], [host, host]),
        "during a copy": lambda: device.unregister(host),
    }.items():
        with pytest.raises(CudaError):
            misuse()
        with pytest.raises(AssertionError, match=reason):
            recording_cuda.take_counts()

    recording_cuda.configure(host_pointers=False)  # after the device has chosen batch calls
    with pytest.raises(CudaError):
        copy([gpu], [host])
    with pytest.raises(AssertionError, match="host address in a batch"):
        recording_cuda.take_counts()
    stream.synchronize()
    device.unregister(host)


@pytest.mark.parametrize(
    ("setup", "reason"),
    [(lambda: None, "without a device"), (lambda: torch.cuda.set_device(GPU), "global capture mode")],
    ids=["no device", "device only"],
)
def test_recording_runtime_rejects_unprepared_threads(setup: Callable[[], None], reason: str) -> None:
    event = blocks_module.record_event(GPU)
    with start_pool(1, "unprepared", setup) as thread, pytest.raises(RuntimeError):
        thread.submit(event.synchronize).result()
    with pytest.raises(AssertionError, match=reason):
        recording_cuda.take_counts()


def test_device_threads_work_without_the_driver(monkeypatch: pytest.MonkeyPatch, caplog: Any) -> None:
    monkeypatch.setattr("kvtier._memory.cuda._LIBRARY", "missing.so")
    with blocks_module.start_device_pool(2, "bound", GPU) as threads:
        assert threads.submit(torch.cuda.current_device).result() == GPU.index
    assert "cannot load the CUDA driver" in caplog.text
