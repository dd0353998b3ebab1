"""Counts what traffic costs with kvtier and with OffloadingConnector, and checks the published table.

vLLM's scheduler, a worker and CUDA tensors run together, on the recording CUDA runtime. The cache is
that of one rank of a 70B model at TP=8. Spot checks are off, because that runtime moves no bytes.
"""

from __future__ import annotations

import recording_cuda  # isort: split

import contextlib
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any
from unittest import mock

import engine_vllm_sim
import numpy as np
import pytest
import torch
import triton
from conftest import eventually
from engine_vllm_budgets import counting, fast_model, finish_saves  # noqa: F401  (fixtures)
from engine_vllm_copy import is_growing
from engine_vllm_scheduling import prompt, weights  # noqa: F401
from engine_vllm_sim import Layer, SimulatedEngine
from launcher import ROOT, Nodes
from vllm.v1.kv_offload.cpu import spec as offloading_spec
from vllm.v1.kv_offload.cpu.platforms import cuda as offloading_cuda
from vllm.v1.worker.utils import allocate_kv_cache

from kvtier._transport.connection import Connection

# ruff: noqa: F811

MIB = 1 << 20
RUNNING = 256
STEPS = 16  # over which a step's cost is averaged
COLUMNS = ("RPCs", "launches", "copy calls", "MiB over the bus", "MiB by a CPU")
OPTIONS = {
    "max_model_len": 8448,
    "max_num_batched_tokens": 8448,
    "max_num_seqs": RUNNING + STEPS,
    "num_gpu_blocks_override": 12_000,
    "hf_overrides": {"max_position_embeddings": 8448},
}


@pytest.fixture(autouse=True)
def cuda_tensors(monkeypatch: pytest.MonkeyPatch) -> None:
    gpu = recording_cuda.GPU
    monkeypatch.setattr(torch, "equal", lambda *_: True)  # for the connector's round trip, which moves no bytes here
    monkeypatch.setattr(engine_vllm_sim, "allocate_kv_cache", lambda cache, _, to: allocate_kv_cache(cache, gpu, to))


class Subject:
    """An engine whose transfers end within their step, so that its counts do not depend on timing."""

    def __init__(self, weights: str, socket: str = "", **options: Any) -> None:
        model = [Layer(head_size=64)] * 80  # in float32
        self.engine = SimulatedEngine(
            weights, socket, model, overlap=True, kv_heads=1, order="NHC", engine=OPTIONS | options, load_mode="copy"
        )
        (worker,) = self.engine.workers
        self._caches, worker.caches = worker.caches, {}  # so that the simulated model launches nothing
        self.counts: Counter[str] = Counter()

    def step(self) -> None:
        self.engine.step()

    def run(self, *prompts: list[int]) -> None:
        self.engine.run(*prompts, new=1)
        self.engine.clear_vllm_cache()

    def totals(self) -> Counter[str]:
        self.counts.update(recording_cuda.take_counts())
        self.counts["MiB over the bus"] = (self.counts["bytes to host"] + self.counts["bytes to device"]) / MIB
        return self.counts.copy()

    def close(self) -> None:
        self.engine.close()


class Kvtier(Subject):
    def __init__(self, weights: str, socket: str, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(weights, socket)
        self._worker = self.engine.workers[0].connector.worker
        self._calls: Counter[bytes] = Counter()
        for name in ("call", "unary"):
            monkeypatch.setattr(Connection, name, counting(getattr(Connection, name), self._calls))

        # A load that is reported during its own step lets the request run a step earlier, which moves a save into
        # or out of the measured steps. So every load is reported between its step and the next.
        self._in_step = threading.Lock()
        self._reported_loads = 0
        loader = self._worker._loader
        report = loader._report

        def report_between_steps(load: Any) -> None:
            with self._in_step:
                report(load)
                self._reported_loads += 1

        monkeypatch.setattr(loader, "_report", report_between_steps)
        monkeypatch.setattr(loader, "submit", mock.Mock(wraps=loader.submit))
        self._saved = mock.Mock(wraps=self._worker.saver._report)
        monkeypatch.setattr(self._worker.saver, "_report", self._saved)

    def step(self) -> None:
        with self._in_step:
            super().step()
        finish_saves(self.engine)
        loader = self._worker._loader
        eventually("the loads to end", lambda: self._reported_loads == loader.submit.call_count)

    def run(self, *prompts: list[int]) -> None:
        super().run(*prompts)
        matcher, client = self.engine.connector_scheduler._matcher, self._worker.link.client
        eventually("the node to build its index", lambda: matcher._peek([bytes(32)], 0, counted=False))

        def is_registered() -> bool:
            with self._worker._pinner.hold(np.array([mapping.address for mapping in client._mappings()])) as usable:
                return bool(usable.all())

        eventually("registration", is_registered)

    def totals(self) -> Counter[str]:
        self.counts["RPCs"] = self._calls.total()
        committed = sum(call.args[2] for call in self._saved.call_args_list)  # the node copies these out of staging
        self.counts["MiB by a CPU"] = (committed + self.engine.metric("buffered_bytes")) / MIB
        return super().totals()


class Offloading(Subject):
    """vLLM's own CUDA worker. Its batched copy and its Triton kernel, which need a GPU, are only counted."""

    def __init__(self, weights: str, monkeypatch: pytest.MonkeyPatch) -> None:
        def copy(sources: Any, targets: Any, sizes: Any, **_: Any) -> None:
            self.counts.update({"copy calls": 1, "bytes to host": int(sizes.sum())})

        def load(
            sources: Any, targets: Any, sizes: Any, real: Any = offloading_cuda.swap_blocks_batch, **k: Any
        ) -> None:
            real(sources, targets, sizes, **k)
            self.counts["bytes to device"] += int(sizes.sum())

        kernel = defaultdict(lambda: lambda *_, **__: self.counts.update(launches=1))  # indexed by its grid
        monkeypatch.setattr(offloading_cuda.ops, "swap_blocks_batch", copy)
        monkeypatch.setattr(offloading_cuda, "swap_blocks_batch", load)
        monkeypatch.setattr(offloading_cuda, "_swap_blocks_kernel", kernel)
        monkeypatch.setattr(offloading_cuda, "HAS_TRITON", True)
        monkeypatch.setattr(offloading_cuda, "triton", triton)
        monkeypatch.setattr(offloading_spec, "get_device_runtime", offloading_cuda.CudaRuntime)
        monkeypatch.setattr(offloading_spec.CPUOffloadingSpec, "_uses_shared_region", lambda _: False)  # no /dev/shm
        for module in ("endpoints.local", "engines.torch"):
            monkeypatch.setattr(f"vllm.v1.kv_offload.cpu.{module}.PIN_MEMORY", True)
        config = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}
        config["kv_connector_extra_config"] = {"cpu_bytes_to_use": 1280 * MIB}
        super().__init__(weights, kv_transfer_config=config)


def measure(subject: Subject) -> dict[str, list[float]]:
    """Return the columns of each row of the table."""
    engine, rows = subject.engine, {}

    @contextlib.contextmanager
    def measured(row: str, steps: int = 1) -> Iterator[None]:
        before = subject.totals()
        yield
        counts = subject.totals() - before
        assert counts["pageable bytes"] == counts["device synchronizations"] == 0
        rows[row] = [round(counts[column] / steps, 1) for column in COLUMNS]

    def arrive(seeds: range, tokens: int = 65) -> list[Any]:
        """Add one request in each step."""
        requests = []
        for seed in seeds:
            requests.append(engine.add(prompt(65, seed) + prompt(tokens - 65), new=RUNNING))
            subject.step()
        return requests

    subject.run(*(prompt(65, seed) for seed in range(1, 5 + STEPS)))
    for row, cached in (("Save 8,192 tokens", 0), ("Load 8,192 tokens", 8192)):
        with measured(row):
            subject.run(prompt(8195))
        assert engine.first_computed[str(len(engine.requests) - 1)] == cached

    arrive(range(1000, 1000 + RUNNING + 4))
    with measured("Step in which a miss arrives", STEPS):
        arrive(range(2000, 2000 + STEPS))
    assert len(engine.scheduler.running) == RUNNING

    hits = arrive(range(1, 5), tokens=129)
    with measured("Step in which a hit arrives", STEPS):
        arrive(range(5, 5 + STEPS), tokens=129)
    assert {engine.first_computed[request.request_id] for request in hits} == {64}
    return rows


def published(side: int) -> dict[str, list[float]]:
    """Return the table's numbers for kvtier (0) or OffloadingConnector (1)."""
    text = (ROOT / "docs/design/vllm-connector.md").read_text()
    lines = text[text.index("| kvtier / `OffloadingConnector` |") :].partition("\n\n")[0].splitlines()[2:]
    rows = (line.strip("| ").split(" | ") for line in lines)
    return {name: [float(cell.split(" / ")[side]) for cell in cells] for name, *cells in rows}


@pytest.mark.parametrize("read_only", [True, False], ids=["read-only accepted", "read-only refused"])
def test_kvtier_costs_what_is_published(
    weights: str, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, read_only: bool
) -> None:
    recording_cuda.configure(read_only=read_only)
    node = nodes(ram="2GiB")  # a smaller one allows less than the default staging memory
    eventually("the node to allocate its memory", lambda: not is_growing(node), 120)
    with contextlib.closing(Kvtier(weights, node.socket, monkeypatch)) as subject:
        assert measure(subject) == published(0)
        assert recording_cuda.table_bytes() > 0
    assert recording_cuda.table_bytes() == 0


def test_worker_uses_only_its_own_gpu(weights: str, nodes: Nodes) -> None:
    """A save, a spot check, a load from RAM and one from disk each run on other threads."""
    recording_cuda.configure()
    node = nodes(nvme="64MiB")
    engine = SimulatedEngine(weights, node.socket, overlap=True, load_mode="copy", spot_check="report")
    with contextlib.closing(engine):
        assert recording_cuda.take_counts()["bytes to host"] > 0, "the round trip loads the kernels before serving"
        (worker,) = engine.workers
        _caches, worker.caches = worker.caches, {}
        assert engine.run(prompt(100), prompt(100, 1)) + engine.run(prompt(100)) == [0, 0, 80]
        assert engine.metric("spot_checks") == 1

        # No bytes move here, so a spot check compares whatever its buffer held, and that decides whether the same
        # page is spot-checked again. A page that has had no spot check always gets one.
        node.stop()
        node.start()
        engine.wait_attached()
        assert engine.run(prompt(100, 1)) == [80]
    recording_cuda.take_counts()


def test_offloading_costs_what_is_published(weights: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(Offloading(weights, monkeypatch)) as subject:
        assert measure(subject) == published(1)
