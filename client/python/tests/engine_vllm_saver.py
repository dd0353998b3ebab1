"""Tests the vLLM worker's save pipeline against a real node, with plain tensors as the KV cache."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from conftest import Node, Nodes, chain, eventually, local_client

import kvtier
import kvtier.vllm.worker as connector_worker
from kvtier.vllm.blocks import Blocks, TorchBlocks
from kvtier.vllm.config import Group
from kvtier.vllm.saver import Saver
from kvtier.vllm.scheduler import LoadJob, SaveJob

BLOCKS = 20
SIZE = 4096
GROUPS = [Group(("a0", "a1", "a2"), SIZE, 0), Group(("b0", "b1"), SIZE, 64)]
LAYERS = [name for group in GROUPS for name in group.layers]
LAYOUT = kvtier.Layout(
    model="saver",
    kv_dtype="float32",
    attention="hybrid",
    layers=5,
    engine_layout="test",
    hash_algorithm="test/counter",
    block_tokens=16,
    parts=(kvtier.Part("group0", 3 * SIZE), kvtier.Part("group1", 2 * SIZE, last_blocks=4)),
)


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    created = Nodes()
    yield created(nvme="0", ram="256MiB")
    created.close()


seeds = itertools.count(1)


def fresh_hashes(blocks: int) -> list[bytes]:
    """Return block hashes that no other test has used."""
    return chain(next(seeds), blocks)


class Engine:
    def __init__(self, node: Node, staging: int = 8 << 20, early: bool = True, blocks: type[Blocks] = Blocks) -> None:
        self.client = local_client(node, staging_bytes=staging)
        self.ns = self.client.register(LAYOUT)
        self.results: dict[int, tuple[int, int]] = {}
        self.caches = {name: torch.zeros(BLOCKS, SIZE // 4) for name in LAYERS}
        self.saver = Saver(self.client, lambda: self.ns, blocks(GROUPS, self.caches), [0, 1], early)

    def compute(self, name: str, seed: int) -> None:
        """Fill a layer's cache, as a forward pass would."""
        self.caches[name].copy_(torch.randn(BLOCKS, SIZE // 4, generator=torch.Generator().manual_seed(seed)))

    def want(self, block: int, group: int) -> np.ndarray:
        return np.concatenate([self.caches[name][block].numpy().view(np.uint8) for name in GROUPS[group].layers])

    def pages_match(self, hashes: list[bytes], blocks: tuple[list[int], ...]) -> bool:
        with self.client.fetch(self.ns, hashes, mode=kvtier.Mode.SET) as lease:
            return lease.rows == len(hashes) and all(
                page is not None and np.array_equal(page, self.want(blocks[g][row], g))
                for row in range(len(hashes))
                for g in range(2)
                for page in [lease.page(row, g)]
            )

    def wait_for_save(self, number: int) -> tuple[int, int]:
        def reported() -> bool:
            self.results.update(self.saver.take_results())
            return number in self.results

        eventually("the save ends", reported)
        return self.results[number]

    def wait_for_copier(self) -> None:
        """Wait until the copier thread has drained its queue."""
        self.saver._copier.submit(lambda: None).result()

    def close(self) -> None:
        self.saver.close()
        self.client.close()


COPY_PATHS = [Blocks, TorchBlocks]
by_both = pytest.mark.parametrize("blocks", COPY_PATHS)


@pytest.fixture(params=COPY_PATHS)
def engine(node: Node, request: pytest.FixtureRequest) -> Iterator[Engine]:
    created = Engine(node, blocks=request.param)
    yield created
    created.close()


def test_layers_are_copied_while_the_next_is_computed(engine: Engine) -> None:
    hashes = fresh_hashes(6)
    blocks = (list(range(1, 7)), list(range(11, 17)))
    jobs = [SaveJob(hashes, 0, blocks, id=7)]
    for i, name in enumerate(LAYERS):
        engine.compute(name, i)
        engine.saver.on_layer_computed(name, jobs)
    engine.wait_for_copier()
    engine.saver.save(jobs)
    assert engine.wait_for_save(7) == (1, 0b111111)
    assert engine.pages_match(hashes, blocks)
    assert engine.saver.early_layers == 5


def test_layer_is_copied_when_reported(engine: Engine) -> None:
    """Changes made after a layer is reported do not reach the page, which proves an early copy."""
    hashes = fresh_hashes(4)
    blocks = ([1, 2, 3, 4], [5, 6, 7, 8])
    jobs = [SaveJob(hashes, 0, blocks, id=1)]
    for i, name in enumerate(LAYERS):
        engine.compute(name, i)

    engine.saver.on_layer_computed("a1", jobs)
    engine.wait_for_copier()
    engine.compute("a1", 100)
    engine.saver.save(jobs)
    engine.wait_for_save(1)
    assert not engine.pages_match(hashes, blocks)
    engine.compute("a1", 1)
    assert engine.pages_match(hashes, blocks)


@pytest.mark.parametrize("reported", [[], ["a0"], ["b1", "a2", "a2", "unknown"]])
def test_unreported_layers_are_copied_at_end_of_step(engine: Engine, reported: list[str]) -> None:
    hashes = fresh_hashes(4)
    blocks = ([1, 2, 3, 4], [5, 6, 7, 8])
    jobs = [SaveJob(hashes, 0, blocks, id=1)]
    for i, name in enumerate(LAYERS):
        engine.compute(name, i)
    for name in reported:
        engine.saver.on_layer_computed(name, jobs)
    engine.saver.save(jobs)
    assert engine.wait_for_save(1) == (1, 0b1111)
    assert engine.pages_match(hashes, blocks)


@by_both
def test_overwrite_waits_for_copy(node: Node, blocks: type[Blocks]) -> None:
    """Without a spare core, copying starts after the step and the next write must wait for it."""
    engine = Engine(node, early=False, blocks=blocks)
    try:
        hashes = fresh_hashes(4)
        block_ids = ([1, 2, 3, 4], [5, 6, 7, 8])
        jobs = [SaveJob(hashes, 0, block_ids, id=1)]
        for i, name in enumerate(LAYERS):
            engine.compute(name, i)
            engine.saver.on_layer_computed(name, jobs)
        assert not engine.saver.early_layers
        late = threading.Event()
        engine.saver._copier.submit(late.wait, 20)
        engine.saver.save(jobs)
        engine.saver.wait_until_writable({9, 10})  # unrelated blocks do not wait

        def write() -> None:
            engine.saver.wait_until_writable({10, 7})
            for name in LAYERS:
                engine.compute(name, 100)

        writer = threading.Thread(target=write)
        writer.start()
        writer.join(0.1)
        assert writer.is_alive()
        late.set()
        writer.join(20)
        assert engine.wait_for_save(1) == (1, 0b1111)
        assert not engine.pages_match(hashes, block_ids), "control: the blocks were overwritten"
        for i, name in enumerate(LAYERS):
            engine.compute(name, i)
        assert engine.pages_match(hashes, block_ids), "the copy must precede the overwrite"
    finally:
        engine.close()


@by_both
def test_save_larger_than_staging(node: Node, blocks: type[Blocks]) -> None:
    """The remainder is copied after the step, as commits free staging space."""
    engine = Engine(node, staging=1 << 20, blocks=blocks)  # about 50 blocks
    try:
        for i, name in enumerate(LAYERS):
            engine.compute(name, i)
        hashes = fresh_hashes(200)
        block_ids = ([1 + i % 19 for i in range(200)], [1 + (3 * i) % 19 for i in range(200)])
        jobs = [SaveJob(hashes[:120], 0, tuple(g[:120] for g in block_ids), id=1)]
        jobs.append(SaveJob(hashes[120:], 120, tuple(g[120:] for g in block_ids), id=2))
        for name in LAYERS:
            engine.saver.on_layer_computed(name, jobs)
        engine.saver.save(jobs)
        stored = engine.wait_for_save(1)[1].bit_count() + engine.wait_for_save(2)[1].bit_count()
        assert stored + engine.saver.skipped_blocks == 200
        assert stored == 200 or engine.saver.skipped_blocks, "skipped blocks must be counted"
        assert engine.pages_match(hashes[:20], tuple(g[:20] for g in block_ids))
    finally:
        engine.close()


def test_full_node_does_not_delay_step(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node with a slow disk uses the whole reserve timeout, so that timeout must be short."""
    engine = Engine(nodes(ram="32MiB", nvme="0"), staging=1 << 20)
    try:
        held = []
        size = LAYOUT.parts[0].page_bytes + LAYOUT.parts[1].page_bytes
        for block_ids in range(0, 2 * (32 << 20) // size, 256):
            hashes = chain(30 + block_ids, 256)
            engine.client.write(engine.ns, hashes, lambda block, part, page: page.fill(1))
            held.append(engine.client.fetch(engine.ns, hashes, mode=kvtier.Mode.SET))  # leased pages cannot be evicted
        given = []
        real = engine.client.reserve

        def reserve(*args: Any, timeout: float = 0.0, **overrides: Any) -> Any:
            given.append(timeout or 1.0)
            return real(*args, timeout=timeout, **overrides)

        monkeypatch.setattr(engine.client, "reserve", reserve)
        jobs = [SaveJob([name], 0, ([1], [1]), id=i + 1) for i, name in enumerate(chain(29, 100))]
        for step in range(0, 100, 20):
            engine.saver.save(jobs[step : step + 20])
        engine.saver.wait_until_writable(None)
        assert 0 < sum(given) < 0.1, "reserve timeouts must stay short"
        assert engine.saver.skipped_blocks == 100
        assert [engine.wait_for_save(job.id) for job in jobs] == [(1, 0)] * 100
        for lease in held:
            lease.release()
        engine.saver.save([SaveJob(chain(28, 1), 0, ([1], [1]), id=101)])
        assert engine.wait_for_save(101) == (1, 1), "control: there is room again"
    finally:
        engine.close()


def test_blocks_missing_from_a_group_are_skipped(engine: Engine) -> None:
    hashes = fresh_hashes(6)
    blocks = ([1, 2, 3, 4, 5, 6], [0, 0, 7, 0, 8, 9])
    jobs = [SaveJob(hashes, 0, blocks, id=1)]
    engine.saver.on_layer_computed("a0", jobs)
    engine.saver.save(jobs)
    assert engine.wait_for_save(1) == (1, 0b110100)
    again = [SaveJob(hashes, 0, ([1, 2, 3, 4, 5, 6], [1, 2, 3, 4, 5, 6]), id=2)]
    engine.saver.save(again)
    assert engine.wait_for_save(2) == (1, 0b111111), "existing blocks count as stored"


def test_invalid_block_id_fails_only_its_save(engine: Engine) -> None:
    hashes = fresh_hashes(2)
    jobs = [SaveJob(hashes, 0, ([1, BLOCKS], [1, 2]), id=1), SaveJob(fresh_hashes(1), 0, ([3], [3]), id=2)]
    engine.saver.on_layer_computed("a0", jobs)
    engine.saver.save(jobs)
    assert engine.wait_for_save(1) == (1, 0)
    assert engine.wait_for_save(2) == (1, 1), "the other save succeeds"
    assert engine.client.lookup(engine.ns, hashes).usable_blocks == 0


def test_unfinished_step_does_not_affect_next(engine: Engine) -> None:
    one = fresh_hashes(2)
    two = fresh_hashes(2)
    for i, name in enumerate(LAYERS):
        engine.compute(name, i)
    engine.saver.on_layer_computed("a0", [SaveJob(one, 0, ([1, 2], [1, 2]), id=1)])
    jobs = [SaveJob(two, 0, ([3, 4], [3, 4]), id=2)]
    engine.saver.on_layer_computed("a1", jobs)
    engine.saver.save(jobs)
    assert engine.wait_for_save(2) == (1, 0b11)
    assert engine.pages_match(two, ([3, 4], [3, 4]))
    assert engine.client.lookup(engine.ns, one).usable_blocks == 0


def test_node_is_killed(nodes: Nodes) -> None:
    own = nodes()
    engine = Engine(own)
    try:
        jobs = [SaveJob(fresh_hashes(4), 0, ([1, 2, 3, 4], [1, 2, 3, 4]), id=1)]
        engine.saver.on_layer_computed("a0", jobs)
        engine.wait_for_copier()
        own.kill()
        engine.saver.on_layer_computed("a1", jobs)
        engine.saver.save(jobs)
        assert engine.wait_for_save(1) == (1, 0), "the save finishes with nothing stored"
        jobs = [SaveJob(fresh_hashes(4), 0, ([1, 2, 3, 4], [1, 2, 3, 4]), id=2)]
        engine.saver.on_layer_computed("a0", jobs)
        engine.saver.save(jobs)
        assert engine.wait_for_save(2) == (1, 0)
    finally:
        engine.close()


def test_node_killed_during_many_commits(nodes: Nodes) -> None:
    """Commit errors never reach vLLM's thread."""
    own = nodes()
    engine = Engine(own)
    try:
        hashes = fresh_hashes(64)
        jobs = [SaveJob([name], 0, ([1], [1]), id=i + 1) for i, name in enumerate(hashes)]
        engine.saver.on_layer_computed("a0", jobs[:32])
        engine.wait_for_copier()
        killer = threading.Timer(0.002, own.kill)
        killer.start()
        engine.saver.save(jobs[:32])
        while killer.is_alive() or engine.client.attached:
            engine.saver.save(jobs[32:])
        killer.join()
        engine.saver.save(jobs[32:])
        for job in jobs:
            engine.wait_for_save(job.id)
    finally:
        engine.close()


def test_failed_copy_is_not_stored(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    hashes = fresh_hashes(2)
    jobs = [SaveJob(hashes, 0, ([1, 2], [1, 2]), id=1)]
    real = engine.saver._blocks.save_layer
    calls = []

    def copy(*args: int) -> None:
        calls.append(args)
        if len(calls) == 2:
            raise OSError("no such memory")
        real(*args)

    monkeypatch.setattr(engine.saver._blocks, "save_layer", copy)
    engine.saver.on_layer_computed("a0", jobs)
    engine.saver.save(jobs)
    assert engine.wait_for_save(1) == (1, 0)
    assert engine.client.lookup(engine.ns, hashes).usable_blocks == 0
    engine.saver.save([SaveJob(hashes, 0, ([1, 2], [1, 2]), id=2)])
    assert engine.wait_for_save(2) == (1, 0b11), "the failed save must free its staging space"


def strided_cache(shape: tuple[int, ...], order: tuple[int, ...], gap: int) -> torch.Tensor:
    """Create random blocks with the given dimension order and a gap after each block."""
    strides = [0] * len(shape)
    end = 1
    for dim in reversed(order):
        strides[dim] = end
        end = end * shape[dim] + (gap if dim == order[1] else 0)
    memory = torch.randn(end, generator=torch.Generator().manual_seed(end))
    return torch.as_strided(memory, shape, strides)


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (0, 2, 1, 3), (0, 3, 2, 1)])
@pytest.mark.parametrize("gap", [0, 1000])
def test_address_and_torch_copies_agree(order: tuple[int, ...], gap: int) -> None:
    """Both produce the same pages and leave the gaps between blocks untouched."""
    groups = [Group(("a", "b"), 2 * 16 * 32 * 4, 0)]
    size = 2 * groups[0].block_bytes
    caches = {name: strided_cache((6, 2, 16, 32), order, gap) for name in "ab"}
    pages = np.zeros((2, 2, size), np.uint8)
    for way, kind in enumerate(COPY_PATHS):
        blocks = kind(groups, caches)
        with blocks.copying(blocks.record_event()):
            for row, block in enumerate((5, 2)):
                for layer in range(2):
                    blocks.save_layer(0, layer, block, pages[way, row].ctypes.data)

    assert pages.any(axis=2).all()
    assert np.array_equal(pages[0], pages[1])
    filled = []
    for kind in COPY_PATHS:
        memory = {name: torch.full((cache.untyped_storage().nbytes() // 4,), 7.0) for name, cache in caches.items()}
        into = {name: torch.as_strided(memory[name], cache.shape, cache.stride()) for name, cache in caches.items()}
        blocks = kind(groups, into)
        with blocks.copying(blocks.record_event()):
            blocks.load(0, 3, pages[0, 0].ctypes.data)
        for name, cache in caches.items():
            assert torch.equal(into[name][3], cache[5])
            assert (memory[name] != 7).sum() == cache[5].numel(), "nothing else is written to"
        filled.append(memory)
    assert all(torch.equal(filled[0][name], filled[1][name]) for name in "ab")


class Device:
    """A fake torch device module whose streams stay busy until the test releases them."""

    def __init__(self) -> None:
        self.done = threading.Event()
        self.calls: list[str] = []
        device = self
        main = object()

        class Stream:
            def __init__(self, _: torch.device) -> None:
                pass

            def wait_event(self, event: Event) -> None:
                device.calls.append("the copies wait for the engine" if event.stream is main else "?")

        class Event:
            def record(self, stream: object) -> None:
                self.stream = stream

            def synchronize(self) -> None:
                assert isinstance(self.stream, Stream), "only copies are waited for"
                device.calls.append("waited for the copies")
                assert device.done.wait(20)

        self.Stream = Stream
        self.Event = Event
        self.stream = contextlib.nullcontext
        self.current_stream = lambda _: main


def test_commit_and_overwrite_wait_for_device_copy(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    device = Device()
    monkeypatch.setattr(torch, "get_device_module", lambda _: device)
    engine = Engine(node, early=False, blocks=TorchBlocks)
    try:
        hashes = fresh_hashes(2)
        engine.saver.save([SaveJob(hashes, 0, ([1, 2], [3, 4]), id=1)])
        writer = threading.Thread(target=engine.saver.wait_until_writable, args=({4},))
        writer.start()
        eventually("the copies are waited for", lambda: len(device.calls) == 2)
        writer.join(0.1)
        assert writer.is_alive()
        assert engine.client.lookup(engine.ns, hashes).usable_blocks == 0
        assert not engine.saver.take_results()
        device.done.set()
        writer.join(20)
        assert engine.wait_for_save(1) == (1, 0b11)
        assert device.calls == ["the copies wait for the engine", "waited for the copies"]
    finally:
        device.done.set()
        engine.close()


def test_device_failure_stores_nothing(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    device = Device()
    monkeypatch.setattr(torch, "get_device_module", lambda _: device)
    engine = Engine(node, blocks=TorchBlocks)

    def fail(_: object) -> None:
        raise RuntimeError("an illegal memory access was encountered")

    try:
        monkeypatch.setattr(device.Event, "synchronize", fail)
        hashes = fresh_hashes(2)
        jobs = [SaveJob(hashes, 0, ([1, 2], [3, 4]), id=1)]
        engine.saver.on_layer_computed("a0", jobs)
        engine.saver.save(jobs)
        assert engine.wait_for_save(1) == (1, 0)
        assert engine.client.lookup(engine.ns, hashes).usable_blocks == 0
    finally:
        engine.close()


@by_both
def test_worker_loads_saved_blocks(node: Node, monkeypatch: pytest.MonkeyPatch, blocks: type[Blocks]) -> None:
    """Either copy path loads the pages, and a load is reported only after its copies finish."""
    engine = Engine(node, blocks=TorchBlocks if blocks is Blocks else Blocks)
    monkeypatch.setattr(connector_worker, "wrap_kv_caches", blocks)
    group = {"group": "both", "group_secret": bytes(32), "staging_bytes": 1 << 20}
    scheduler = local_client(node, **group)
    worker = connector_worker.Worker(local_client(node, **group), LAYOUT, b"", GROUPS, 0, 1)

    try:
        for i, name in enumerate(LAYERS):
            engine.compute(name, i)
        hashes = fresh_hashes(3)
        block_ids = ([1, 2, 3], [5, 6, 7])
        engine.saver.save([SaveJob(hashes, 0, block_ids, id=1)])
        assert engine.wait_for_save(1) == (1, 0b111)
        caches = {name: torch.zeros(BLOCKS, SIZE // 4) for name in LAYERS}
        worker.register(caches)
        decision = scheduler.fetch(scheduler.register(LAYOUT), hashes, for_group=True)
        worker.load([LoadJob("request", decision.adopt_token, 0, ([9, 8, 7], [1, 2, 3]))])
        reported: set[str] = set()
        eventually("the load ends", lambda: reported.update(worker.take_finished_loads()[0]) or "request" in reported)
        assert not worker.failed_loads
        for group, into in zip(GROUPS, ([9, 8, 7], [1, 2, 3]), strict=True):
            saved = block_ids[GROUPS.index(group)]
            for name in group.layers:
                assert torch.equal(caches[name][into], engine.caches[name][saved])
    finally:
        worker.close()
        scheduler.close()
        engine.close()
