"""vLLM's engine core, scheduler and connectors, with GPUs that sleep instead of computing or copying."""

from __future__ import annotations

import math
import mmap
import os
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from cluster.engine import write_model
from cluster.workload import MAX_PROMPT_TOKENS
from engine_vllm_sim import Layer, SimulatedEngine, SimulatedWorker

from load import cases, clock
from load.cases import BLOCK_TOKENS, PAGE_BYTES, RANKS, Scenario
from load.workload import MAX_REPLY_TOKENS, Turn

# A simulated device has work for about this long, so it idles if the machine delays a thread by more.
TOLERATED_DELAY = 0.02


class Bus:
    """One direction between RAM and one rank's GPUs. It runs one copy at a time."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._busy_until = 0.0

    def enqueue(self, pages: int) -> float:
        """Add a copy, and return the monotonic time at which it ends."""
        with self._lock:
            start = max(self._busy_until, clock.now())
            self._busy_until = start + pages * PAGE_BYTES / (cases.COPY_RATE / RANKS)
            return self._busy_until


def _sparse_zeros(size: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Like torch.zeros, but the tensor takes no memory until it is used."""
    with open(os.memfd_create("kv-cache"), "r+b") as file:
        file.truncate(size * dtype.itemsize)
        return torch.frombuffer(mmap.mmap(file.fileno(), 0), dtype=dtype)


class _SleepingWorker(SimulatedWorker):
    """A rank that calls its connector, and never touches its KV cache."""

    engine: Engine

    def determine_available_memory(self) -> int:
        return (cases.ENGINE_BLOCKS + 1) * PAGE_BYTES

    def initialize_from_config(self, configs: list[Any]) -> None:
        with mock.patch("torch.zeros", _sparse_zeros):
            super().initialize_from_config(configs)

    def _place(self, name: str, spec: Any) -> None:
        return None

    def receive(self, step: Any) -> Any:
        return step  # a copy would take more CPU time than the rest of a step

    def execute(self, step: Any, prompts: Callable[[str], Sequence[int]]) -> Any:
        for name in step.finished_req_ids:
            self.sequences.pop(name, None)
        step.new_block_ids_to_zero = None
        output = super().execute(step, lambda name: ())

        # A real rank launches its kernels, calls the connector, and then waits for its GPU. Here the ranks take
        # turns, so the last one waits for all.
        if self.rank == RANKS - 1 and step.num_scheduled_tokens:
            self.engine.compute(step)
        return output

    def _forward(self, step: Any, name: str) -> list[int]:
        end = self.sequences[name].computed + step.num_scheduled_tokens[name]
        return [0] if end >= self.engine.requests[name].num_tokens else []


class Engine(SimulatedEngine):
    """An engine whose steps take as long as their tokens would on GPUs.

    Attributes:
        is_timed: Whether they do. Otherwise they take no time, which is for filling the caches.
        prefill_tokens: The prompt tokens that it has computed.
    """

    worker_class = _SleepingWorker

    def __init__(self, scenario: Scenario, directory: Path, connector: dict[str, Any] | None) -> None:
        """Start the engine. connector has the fields of vLLM's KVTransferConfig."""
        head_size = PAGE_BYTES // BLOCK_TOKENS // 8  # a key and a value, in float32
        max_tokens = MAX_PROMPT_TOKENS + MAX_REPLY_TOKENS
        options = {
            "kv_transfer_config": connector,
            "tensor_parallel_size": RANKS,
            "block_size": BLOCK_TOKENS,
            "num_gpu_blocks_override": cases.ENGINE_BLOCKS + 1,  # one is vLLM's null block
            "max_model_len": max_tokens,
            "max_num_seqs": 256,
            "max_num_batched_tokens": cases.STEP_TOKENS,
            "disable_hybrid_kv_cache_manager": False,
        }
        kinds = ("full", "window") if scenario.is_hybrid else ("full",)
        layers = [Layer(kind, head_size, extra=(("block_size", BLOCK_TOKENS),), window=BLOCK_TOKENS) for kind in kinds]

        self.is_timed = True
        self.prefill_tokens = 0
        self._is_busy = False
        self._step_began = self._step_ended = 0.0
        model = write_model(directory, max_tokens, RANKS, head_size)
        super().__init__(model, "", layers, kv_heads=RANKS, engine=options)
        self.core.log_stats = self.scheduler.log_stats = False
        for worker in self.workers:
            worker.engine = self

    def submit(self, turn: Turn) -> Any:
        """Add a request of the workload, and return vLLM's."""
        return self.add(turn.prompt(), math.ceil(turn.reply_tokens / cases.DECODE_STRIDE))

    def forget(self, request: Any) -> None:
        """Free the tokens of a finished request. Its name stays taken."""
        self.requests[request.request_id] = None

    def finish(self, turn: Turn) -> None:
        """Run one request on an idle engine, and wait for its saves."""
        request = self.submit(turn)
        self.drain()
        self.forget(request)

    def try_step(self) -> bool:
        """Run a step, and return whether it has computed anything."""
        # A thread always wakes up a little late. That must not add up over consecutive steps.
        now = clock.now()
        is_consecutive = self._is_busy and now - self._step_ended < TOLERATED_DELAY
        self._step_began = self._step_ended if is_consecutive else now
        _, has_computed = self.core.step_fn()
        self._is_busy = has_computed and self.scheduler.has_unfinished_requests()
        return has_computed

    def step(self) -> None:
        has_computed = self.try_step()
        if not has_computed:
            clock.sleep(0.005)

    def compute(self, step: Any) -> None:
        """Wait until the GPUs would have finished a step. They hide the scheduler's CPU time, as in vLLM."""
        scheduled = step.num_scheduled_tokens.items()
        decodes = sum(tokens == 1 and self.requests[name].num_output_tokens > 0 for name, tokens in scheduled)
        prefill_tokens = step.total_num_scheduled_tokens - decodes
        self.prefill_tokens += prefill_tokens

        # A small batch is limited by the GPUs' memory bandwidth, and a large one by their arithmetic.
        passes = cases.DECODE_STRIDE if decodes else 1
        seconds = max(passes / cases.DECODE_RATE, (prefill_tokens + passes * decodes) / cases.PREFILL_RATE)
        if self.is_timed:
            self._step_ended = self._step_began + seconds
            clock.sleep_until(self._step_ended)
