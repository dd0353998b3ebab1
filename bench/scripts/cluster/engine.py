"""vLLM's engine core, scheduler and connectors, with a model that only stamps blocks and checks the stamps."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from engine_vllm_child import BLOCK
from engine_vllm_sim import Layer, SimulatedEngine, SimulatedWorker, WrongPageError, managers, specs

from cluster import tool_loops, workload
from cluster.cases import MODELS, Scenario


class _Layer(Layer):
    """A layer whose recurrent state, if it has one, is as large as a page of attention."""

    def config(self, kv_heads: int) -> Any:
        if self.kind != "mamba":
            return super().config(kv_heads)
        state = {"block_size": BLOCK, "shapes": ((BLOCK, 2 * self.head_size),), "dtypes": (torch.float32,)}
        return managers.MambaManager.layer_config(specs.MambaSpec(**state), enable_prefix_caching=True)


class _StampingWorker(SimulatedWorker):
    """Writes a digest of the layer and of the prefix into the first and the last word of each page."""

    computed_tokens = 0

    def initialize_from_config(self, configs: list[Any]) -> None:
        super().initialize_from_config(configs)
        self._stamped_words = {}
        for name, cache in self.caches.items():
            words = cache.view(torch.int32).numpy().view(np.uint32)  # block, head, token, word
            self._stamped_words[name] = words[:, 0, 0, 0], words[:, -1, -1, -1]

    def receive(self, step: Any) -> Any:
        return step  # as with vLLM's executor for one GPU; a copy would double the time of a run

    def execute(self, step: Any, prompts: Callable[[str], Sequence[int]]) -> Any:
        for name in step.finished_req_ids:
            self.sequences.pop(name, None)
        self.computed_tokens += step.total_num_scheduled_tokens
        return super().execute(step, prompts)

    def _attend(self, name: str, table: list[int], digests: list[int], computed: int, end: int) -> None:
        # A page is stamped for its last token. Attention pages get their stamp once they are whole, whereas a
        # recurrent layer reads one state and writes one, wherever the step ends.
        layer = self.layers[name]
        if layer.kind == "mamba":
            read = range(layer.first_read(computed), computed)
            written = range(end - 1, end)
        else:
            read = _block_ends(layer.first_read(computed), computed)
            written = _block_ends(computed, end)

        def blocks_and_stamps(tokens: range) -> tuple[list[int], np.ndarray]:
            first = tokens.start // BLOCK
            stamps = np.array(digests[tokens.start : tokens.stop : BLOCK], np.uint32) ^ zlib.crc32(name.encode())

            # Spot checks compare pages as floats, so a stamp must be a finite one.
            return table[first : first + len(tokens)], stamps & 0x807FFFFF | 0x3F800000

        blocks, stamps = blocks_and_stamps(read)
        if not all(np.array_equal(words[blocks], stamps) for words in self._stamped_words[name]):
            raise WrongPageError(f"a prefix of {computed} tokens has a wrong page in {name} ({layer.kind})")

        if written:
            blocks, stamps = blocks_and_stamps(written)
            for words in self._stamped_words[name]:
                words[blocks] = stamps


def _block_ends(start: int, stop: int) -> range:
    """Return those tokens of a range that are the last of their block."""
    return range(start // BLOCK * BLOCK + BLOCK - 1, stop, BLOCK)


def write_model(directory: Path, max_tokens: int, heads: int, head_size: int) -> str:
    """Write the configuration of a model without weights below directory, and return the model's path."""
    model = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "max_position_embeddings": max_tokens}
    model |= {"num_hidden_layers": 1, "num_attention_heads": heads, "hidden_size": heads * head_size}
    (directory / "model").mkdir(exist_ok=True)
    (directory / "model" / "config.json").write_text(json.dumps(model))
    return str(directory / "model")


class Engine(SimulatedEngine):
    """One server's engine. Any step raises WrongPageError if a hit has a wrong block."""

    worker_class = _StampingWorker

    def __init__(self, scenario: Scenario, directory: Path, connector: dict[str, Any]) -> None:
        """Start the engine. connector has the fields of vLLM's KVTransferConfig that select and configure it."""
        head_size = scenario.page_bytes // BLOCK // 8  # a key and a value, in float32
        max_prompt = tool_loops.MAX_SEQUENCE_TOKENS if scenario.tool_loops else workload.MAX_PROMPT_TOKENS
        max_tokens = max_prompt // workload.scale_of(scenario) + 2 * BLOCK
        model = write_model(directory, max_tokens, 1, head_size)

        options = {
            "kv_transfer_config": {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"} | connector,
            "num_gpu_blocks_override": scenario.engine_blocks + 1,  # one is vLLM's null block
            "max_model_len": max_tokens,
            "max_num_seqs": scenario.in_flight * scenario.servers,
            "max_num_batched_tokens": MODELS[scenario.model].step_blocks * BLOCK,
        }
        layers = [_Layer(kind, head_size, window=BLOCK) for kind in MODELS[scenario.model].layers]
        if match_tokens := MODELS[scenario.model].match_tokens:
            options["prefix_match_unit"] = match_tokens // workload.scale_of(scenario)
        if len(layers) > 1:
            options["disable_hybrid_kv_cache_manager"] = False  # or vLLM may treat windows as full attention

        self.wait_for_transfers: Callable[[], None] = lambda: None  # a system may replace it
        self._decoded_tokens = 0
        super().__init__(model, "", layers, kv_heads=1, engine=options)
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
