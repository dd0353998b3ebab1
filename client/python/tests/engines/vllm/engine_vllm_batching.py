"""The budget for vLLM's batching: the steps that each kind of traffic takes, beside vLLM's own offloading.

The scheduler and both connectors' scheduler sides are real, and so are kvtier's workers and its node. The model
computes nothing. Transfer times are assumed, and equal for both: loads share one link that is ten times as fast as the
prefill, and a save takes one step, unless a row says otherwise. Run pytest with -s to see the counts.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
from engine_vllm_child import BLOCK
from engine_vllm_runner import RunnerWorker
from engine_vllm_stepped import Rig, SteppedEngine, Task, rig
from launcher import Nodes
from vllm.distributed.kv_transfer.kv_connector.v1 import simple_cpu_offload_connector
from vllm.v1.simple_kv_offload.metadata import SimpleCPUOffloadWorkerMetadata

__all__ = ["rig"]

MAX_STEP_RATIO = 1.10
ENGINE = {"num_gpu_blocks_override": 401, "max_model_len": 4096, "max_num_batched_tokens": 512}
SIMPLE_CPU = {
    "kv_connector": "SimpleCPUOffloadConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"num_cpu_blocks": 10_000},
}


@dataclass(frozen=True)
class Arrival:
    prompt: list[int]
    reply_tokens: int
    step: int = 0


@dataclass(frozen=True)
class Workload:
    arrivals: list[Arrival]  # in order
    stored: list[list[int]] = field(default_factory=list)  # prompts that the cache has, but not the engine
    load_rate: float = 160  # blocks per step
    save_steps: int = 1
    places: int = 32  # in the engine's batch
    model: str = "dense"


class Workloads(random.Random):
    """Generates the rows. Lengths are in blocks for prompts, and in tokens for replies."""

    def text(self, blocks: float) -> list[int]:
        return self.choices(range(500), k=int(blocks * BLOCK))

    def documents(self, count: int, blocks: float, system_blocks: int = 0) -> list[list[int]]:
        system = self.text(system_blocks)
        return [system + self.text(blocks) for _ in range(count)]

    def parallel_samples(self, prompts: int = 4, system_blocks: int = 0, blocks: float = 60.2) -> Workload:
        stored = self.documents(prompts, blocks, system_blocks)
        return Workload([Arrival(prompt, 100) for prompt in stored for _ in range(8)], stored)

    def long_hits(self) -> Workload:
        stored = self.documents(24, 60)
        return Workload([Arrival(prompt + self.text(1.5), self.randint(30, 150)) for prompt in stored], stored)

    def misses_behind_slow_loads(self) -> Workload:
        stored = self.documents(8, 98)
        hits = [Arrival(prompt + self.text(1), 10) for prompt in stored]
        return Workload(hits + [Arrival(self.text(2.5), 30, step) for step in range(24)], stored, load_rate=16)

    def no_reuse(self, save_steps: int = 1) -> Workload:
        arrivals = [Arrival(self.text(self.uniform(10, 50)), self.randint(5, 100)) for _ in range(80)]
        return Workload(arrivals, save_steps=save_steps)

    def pinned_by_saves(self) -> Workload:
        decoding = [Arrival(self.text(self.uniform(2, 4)), 250) for _ in range(12)]
        return Workload(decoding + [Arrival(self.text(self.uniform(10, 40)), 1) for _ in range(100)], save_steps=40)

    def long_replies(self) -> Workload:
        return Workload([Arrival(self.text(4.5), self.randint(400, 900)) for _ in range(40)])

    def short_prompts(self) -> Workload:
        system = self.text(1)
        prompts = [self.choice([[], system]) + self.text(self.uniform(0.1, 1.5)) for _ in range(200)]
        return Workload([Arrival(prompt, self.randint(1, 20), i // 2) for i, prompt in enumerate(prompts)], [system])

    def retrieval(self) -> Workload:
        stored = self.documents(40, 30, system_blocks=2)
        chosen = self.choices(stored, [1 / rank for rank in range(1, 41)], k=150)
        return Workload([Arrival(prompt + self.text(1.5), self.randint(20, 60)) for prompt in chosen], stored)

    def full_batch(self) -> Workload:
        stored = self.documents(160, 4)
        return Workload([Arrival(prompt + self.text(0.5), self.randint(100, 200)) for prompt in stored], stored)


def with_windows(workload: Workload) -> Workload:
    return replace(workload, model="three windows")


ROWS: dict[str, Callable[[Workloads], Workload]] = {
    "parallel samples": Workloads.parallel_samples,
    "parallel samples, one common block": lambda w: w.parallel_samples(system_blocks=1),
    "parallel samples, long system prompt": lambda w: w.parallel_samples(system_blocks=20),
    "parallel samples, more than the cache": lambda w: w.parallel_samples(prompts=12),
    "parallel samples, more than the batch": lambda w: w.parallel_samples(prompts=16, blocks=30.2),
    "parallel samples, 256 places": lambda w: replace(w.parallel_samples(prompts=12), places=256),
    "long hits, 3.6 times the cache": Workloads.long_hits,
    "short misses behind slow loads": Workloads.misses_behind_slow_loads,
    "no reuse": Workloads.no_reuse,
    "no reuse, 20-step saves": lambda w: w.no_reuse(save_steps=20),
    "finished requests pinned for 40 steps": Workloads.pinned_by_saves,
    "long replies": Workloads.long_replies,
    "very short prompts": Workloads.short_prompts,
    "RAG, 40 documents": Workloads.retrieval,
    "more hits than batch places": Workloads.full_batch,
    "windows, parallel samples": lambda w: with_windows(w.parallel_samples()),
    "windows, no reuse": lambda w: with_windows(w.no_reuse()),
    "windows, 5-step saves": lambda w: with_windows(w.no_reuse(save_steps=5)),
    "windows, 20-step saves": lambda w: with_windows(w.no_reuse(save_steps=20)),
    "windows, long replies": lambda w: with_windows(w.long_replies()),
}


class Link:
    """Decides in which step a transfer ends."""

    def __init__(self, rig: Rig, workload: Workload) -> None:
        self._rig = rig
        self._workload = workload
        self._busy_until = 0.0
        self._task_ends: dict[Task, float] = {}

    def load_end(self, start: int, blocks: int) -> float:
        self._busy_until = max(self._busy_until, start) + blocks / self._workload.load_rate
        return self._busy_until

    def save_end(self, start: int) -> float:
        return start + self._workload.save_steps

    def is_due(self, task: Task) -> bool:
        """Time one of kvtier's tasks."""
        if task.pool == "kvtier-computed":
            return self._rig.steps >= self.save_end(task.submitted)
        if task.load is not None and task not in self._task_ends:
            blocks = sum(block != 0 for ids in task.load.blocks.values() for block in ids)
            self._task_ends[task] = self.load_end(task.submitted, blocks)
        return self._rig.steps >= self._task_ends.get(task, 0)


class SimpleCPUWorker:
    """Replaces the worker of SimpleCPU offloading, which needs a GPU. It only reports when its transfers end."""

    def __init__(self, rig: Rig, link: Link) -> None:
        self._rig = rig
        self._link = link
        self._loads: deque[tuple[float, list[Any]]] = deque()
        self._saves: deque[tuple[float, list[Any]]] = deque()

    def __getattr__(self, _: str) -> Any:
        return lambda *_, **__: None

    def bind_connector_metadata(self, plan: Any) -> None:
        if plan.load_event >= 0:
            end = self._link.load_end(self._rig.steps, len(plan.load_gpu_blocks))
            self._loads.append((end, plan.load_event_to_reqs[plan.load_event]))
        if plan.store_event >= 0:
            self._saves.append((self._link.save_end(self._rig.steps), [plan.store_event]))

    def _take_ended(self, transfers: deque[tuple[float, list[Any]]]) -> list[Any]:
        ended = []
        while transfers and transfers[0][0] <= self._rig.steps:
            ended += transfers.popleft()[1]
        return ended

    def get_finished(self, *_: Any) -> tuple[None, set[str] | None]:
        return None, set(self._take_ended(self._loads)) or None

    def build_connector_worker_meta(self) -> Any:
        saved = dict.fromkeys(self._take_ended(self._saves), 1)
        return SimpleCPUOffloadWorkerMetadata(saved) if saved else None


class SamplingWorker(RunnerWorker):
    """Samples tokens, but neither reads nor writes the KV cache."""

    def _run_layers(self, *_: Any) -> int:
        return 0


def count_steps(engine: SteppedEngine, workload: Workload) -> int:
    """Return the steps in which the model runs. While it waits for transfers alone, vLLM only polls."""
    engine.store(*([*prompt, 1] for prompt in workload.stored))
    began = engine.rig.steps
    engine.model_steps = 0
    for i, arrival in enumerate(workload.arrivals):
        engine.step(began + arrival.step - engine.rig.steps)
        engine.send(arrival.prompt, arrival.reply_tokens, sample=i)
    engine.drain()
    return engine.model_steps


@pytest.mark.parametrize("row", ROWS)
def test_steps_are_within_the_budget(rig: Rig, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, row: str) -> None:
    workload = ROWS[row](Workloads(row))
    node = nodes()
    link = Link(rig, workload)
    rig.is_due = link.is_due
    monkeypatch.setattr(
        simple_cpu_offload_connector, "SimpleCPUOffloadWorker", lambda *_, **__: SimpleCPUWorker(rig, link)
    )

    def run(**options: Any) -> int:
        options |= ENGINE | {"max_num_seqs": workload.places}
        return count_steps(rig.start(node, workload.model, worker=SamplingWorker, **options), workload)

    steps = {"kvtier": run(), "SimpleCPU": run(kv_transfer_config=SIMPLE_CPU)}
    if row.startswith("parallel samples"):
        steps["no connector"] = run(kv_transfer_config=None)
    print(f"\n{row}: {steps}")

    assert steps["kvtier"] <= MAX_STEP_RATIO * steps["SimpleCPU"]
    if "no connector" in steps:
        assert steps["kvtier"] <= steps["no connector"]


@pytest.mark.parametrize(("model", "unit", "steps"), [("dense", None, 0), ("qwen", None, 0), ("qwen", 8, 1)])
def test_miss_waits_only_with_partial_blocks(rig: Rig, nodes: Nodes, model: str, unit: int | None, steps: int) -> None:
    engine = rig.start(nodes(), model, prefix_match_unit=unit)
    engine.store([1] * 100)
    began = rig.steps
    request = engine.send([2] * 100)
    engine.step_until(lambda: request.num_computed_tokens)
    assert rig.steps - began == 1 + steps
