"""vLLM's engine core, scheduler and connectors, with GPUs that sleep instead of computing or copying."""

from __future__ import annotations

import math
import mmap
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from cluster.engine import write_model
from cluster.workload import MAX_PROMPT_TOKENS
from engine_vllm_child import transfer_config
from engine_vllm_sim import Layer, SimulatedEngine, SimulatedWorker
from vllm import SamplingParams
from vllm.v1.request import Request, RequestStatus

from kvtier._integration import blocks
from kvtier.types import Layout
from kvtier.vllm.saves import RequestSaveState
from kvtier.vllm.worker import Worker
from load import cases, clock, gpus
from load.cases import BLOCK_TOKENS, PAGE_BYTES, RANKS, BehindBatchJob, Scenario
from load.workload import MAX_REPLY_TOKENS, Turn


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
    """Implements engines.Engine.

    Attributes:
        is_timed: Whether steps take time. They take none while the caches are being filled.
    """

    worker_class = _SleepingWorker

    def __init__(self, scenario: Scenario, directory: Path, connector: dict[str, Any] | None) -> None:
        """Start the engine. connector has the fields of vLLM's KVTransferConfig."""
        blocks.HostCopier = partial(gpus.Copier, RANKS)
        Worker._check_copies = lambda *_: None

        if connector is not None and scenario.always_loads:
            connector["kv_connector_extra_config"]["kvtier.prefill_rate"] = 1

        head_size = PAGE_BYTES // BLOCK_TOKENS // 8  # a key and a value, in float32
        max_tokens = MAX_PROMPT_TOKENS + MAX_REPLY_TOKENS
        options = {
            "kv_transfer_config": connector,
            "tensor_parallel_size": RANKS,
            "block_size": BLOCK_TOKENS,
            "num_gpu_blocks_override": cases.ENGINE_BLOCKS + 1,  # one is vLLM's null block
            "max_model_len": max_tokens,
            "max_num_seqs": 256,
            "scheduling_policy": "priority" if isinstance(scenario, BehindBatchJob) else "fcfs",
            "max_num_batched_tokens": cases.STEP_TOKENS,
            "disable_hybrid_kv_cache_manager": False,
        }
        kinds = ("full", "window") if scenario.is_hybrid else ("full",)
        layers = [Layer(kind, head_size, extra=(("block_size", BLOCK_TOKENS),), window=BLOCK_TOKENS) for kind in kinds]

        self.is_timed = True
        self.prefill_tokens = 0
        self._is_busy = False
        self._step_began = self._step_ended = 0.0
        self._unanswered: set[Request] = set()  # for which the connector had no answer in the latest step
        self._loaded: set[str] = set()  # the IDs of the requests whose load had ended before that step
        model = write_model(directory, max_tokens, RANKS, head_size)
        super().__init__(model, "", layers, kv_heads=RANKS, engine=options)
        self.core.log_stats = self.scheduler.log_stats = False
        for worker in self.workers:
            worker.engine = self
        if connector is not None:
            self._watch_lookups(self.scheduler.connector)

    def _watch_lookups(self, connector: Any) -> None:
        look_up = connector.get_num_new_matched_tokens

        def look_up_and_record(request: Request, computed_tokens: int) -> tuple[int | None, bool]:
            tokens, is_async = look_up(request, computed_tokens)
            if tokens is None:
                self._unanswered.add(request)
            return tokens, is_async

        connector.get_num_new_matched_tokens = look_up_and_record

    def submit(self, turn: Turn) -> Any:
        params = {"kvtier": {"session": turn.session}} if turn.session else None
        steps = math.ceil(turn.reply_tokens / cases.DECODE_STRIDE)
        return self.add(turn.prompt(), steps, params, priority=turn.priority)

    def load_metrics(self) -> tuple[int, float]:
        _, waiting_requests = self.scheduler.get_request_counts()
        return waiting_requests, self.scheduler.kv_cache_manager.usage

    def stage_of(self, request: Any) -> str:
        if request in self._unanswered:
            return "lookup"
        if request.status == RequestStatus.WAITING_FOR_REMOTE_KVS:
            return "queue" if request.request_id in self._loaded else "load"
        return "queue" if request.status in (RequestStatus.WAITING, RequestStatus.PREEMPTED) else "prefill"

    def has_requests(self) -> bool:
        return self.scheduler.has_requests()

    def has_first_token(self, request: Any) -> bool:
        return request.num_output_tokens > 0

    def is_finished(self, request: Any) -> bool:
        return request.is_finished()

    def forget(self, request: Any) -> None:
        """Free the tokens of a finished request. Its name stays taken."""
        self.requests[request.request_id] = None

    def finish(self, turn: Turn) -> None:
        request = self.submit(turn)
        self.drain()
        self.forget(request)

    def try_step(self) -> bool:
        # A thread always wakes up a little late. That must not add up over consecutive steps.
        now = clock.now()
        is_consecutive = self._is_busy and now - self._step_ended < gpus.TOLERATED_DELAY
        self._step_began = self._step_ended if is_consecutive else now
        self._unanswered.clear()
        self._loaded = set(self.scheduler.finished_recving_kv_req_ids)
        _, has_computed = self.core.step_fn()
        self._is_busy = has_computed and self.scheduler.has_unfinished_requests()
        return has_computed

    def step(self) -> None:
        has_computed = self.try_step()
        if not has_computed:
            clock.sleep(0.005)

    def compute(self, step: Any) -> None:
        """Wait until the GPUs would have finished a step. They hide the scheduler's CPU time, as in vLLM."""
        chunks = [
            (self.workers[-1].sequences[name].computed, tokens)
            for name, tokens in step.num_scheduled_tokens.items()
            if tokens > 1 or not self.requests[name].num_output_tokens
        ]
        decodes = len(step.num_scheduled_tokens) - len(chunks)
        self.prefill_tokens += sum(tokens for _, tokens in chunks)

        if self.is_timed:
            self._step_ended = self._step_began + gpus.step_seconds(chunks, decodes)
            clock.sleep_until(self._step_ended)

    @staticmethod
    def kvtier_connector(socket: str, token: str) -> dict[str, Any]:
        # Pages have no contents, so there is nothing to compare or to check for NaN.
        settings = {"spot_check": "off", "check_nan": False, "load_mode": "copy"}
        config = transfer_config(socket, token=token, staging_bytes=cases.ENGINE_STAGING_BYTES // RANKS, **settings)
        for timeout in ("kvtier.stall_timeout", "kvtier.fetch_timeout"):
            del config["kv_connector_extra_config"][timeout]  # the tests lengthen them
        return config

    def wait_for_layout(self) -> Layout:
        self.wait_attached()
        return self.connector_scheduler.link.layout

    def block_hashes(self, turn: Turn) -> list[bytes]:
        request = Request("", turn.prompt(), SamplingParams(), None, block_hasher=self.core.request_block_hasher)
        salt = self.connector_scheduler._weights.salt(request)
        return RequestSaveState(request, salt=salt).hashes(0, len(turn.blocks))

    def kvtier_counts(self) -> dict[str, float]:
        names = ("loads", "failed_loads", "declined_loads", "failed_fetches", "wait_seconds", "hit_tokens")
        names += ("copied_bytes", "saved_bytes", "skipped_blocks")
        return {name: self.connector_scheduler.metrics.values.get(name, 0) for name in names}
