"""vLLM's engine core, scheduler and connectors, with a model that only stamps blocks and checks the stamps."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from engine_vllm_child import BLOCK
from engine_vllm_sim import Layer, SimulatedEngine, SimulatedWorker, WrongPageError

from cluster import workload
from cluster.cases import Scenario

STEP_BLOCKS = 8  # the most that an engine computes in one step: 16,384 tokens of the trace


class _StampingWorker(SimulatedWorker):
    """Writes the digest of a block's prefix into the first and the last word of its page."""

    computed_tokens = 0

    def initialize_from_config(self, configs: list[Any]) -> None:
        super().initialize_from_config(configs)
        (cache,) = self.caches.values()
        self._words = cache.view(torch.int32).numpy().view(np.uint32)  # block, head, token, word

    def receive(self, step: Any) -> Any:
        return step  # as with vLLM's executor for one GPU; a copy would double the time of a run

    def execute(self, step: Any, prompts: Callable[[str], Sequence[int]]) -> Any:
        for name in step.finished_req_ids:
            self.sequences.pop(name, None)
        return super().execute(step, prompts)

    def _attend(self, name: str, table: list[int], digests: list[int], computed: int, end: int) -> None:
        # Audits compare pages as floats, so a stamp must be a finite one.
        stamps = np.array(digests[BLOCK - 1 : end : BLOCK], np.uint32) & 0x807FFFFF | 0x3F800000
        blocks, cached = np.array(table[: len(stamps)], np.int64), computed // BLOCK
        for words in (self._words[:, 0, 0, 0], self._words[:, -1, -1, -1]):
            if not np.array_equal(words[blocks[:cached]], stamps[:cached]):
                raise WrongPageError(f"a hit of {cached} blocks has a wrong one")
            words[blocks[cached:]] = stamps[cached:]
        self.computed_tokens += end - computed


class Engine(SimulatedEngine):
    """One server's engine. Any step raises WrongPageError if a hit has a wrong block."""

    worker_class = _StampingWorker

    def __init__(self, scenario: Scenario, directory: Path, connector: dict[str, Any]) -> None:
        """Start the engine. connector has the fields of vLLM's KVTransferConfig that select and configure it."""
        head_size = scenario.page_bytes // BLOCK // 8  # a key and a value, in float32
        max_tokens = workload.MAX_PROMPT_TOKENS // workload.SCALE + 2 * BLOCK
        model = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "max_position_embeddings": max_tokens}
        model |= {"num_hidden_layers": 1, "num_attention_heads": 1, "hidden_size": head_size}
        (directory / "model").mkdir(exist_ok=True)
        (directory / "model" / "config.json").write_text(json.dumps(model))

        options = {
            "kv_transfer_config": {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"} | connector,
            "num_gpu_blocks_override": scenario.engine_blocks + 1,  # one is vLLM's null block
            "max_model_len": max_tokens,
            "max_num_seqs": scenario.in_flight * scenario.servers,
            "max_num_batched_tokens": STEP_BLOCKS * BLOCK,
        }
        self.wait_for_transfers: Callable[[], None] = lambda: None  # a system may replace it
        self._decoded_tokens = 0
        super().__init__(str(directory / "model"), "", [Layer(head_size=head_size)], kv_heads=1, engine=options)
        self.core.log_stats = self.scheduler.log_stats = False

    @property
    def prefill_tokens(self) -> int:
        """The tokens computed, apart from decode steps. It is exact once all requests have finished."""
        return self.workers[0].computed_tokens - self._decoded_tokens

    def submit(self, request: workload.Request, index: int) -> Any:
        """Add a request of the workload, and return vLLM's."""
        self._decoded_tokens += request.reply_tokens - 1  # the last token is sampled, but never computed
        return self.add(request.prompt(index), request.reply_tokens)

    def step(self) -> None:
        self.core.step_fn()
        self.wait_for_transfers()
