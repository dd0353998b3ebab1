"""Finds the bytes that SGLang's kernels read for a prefix, through the pools' own accessors.

Nothing here uses an adapter's description of the pools or of the ranks that hold the same bytes.
"""

from __future__ import annotations

import functools
import zlib
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from sglang_engine import Engine  # isort: split

import torch
from sglang.srt.managers.req import Req
from sglang.srt.runtime_context import get_parallel
from sglang.srt.sampling.sampling_params import SamplingParams

_NOISE_BYTES = 32 << 20
_COMPRESSOR_TOKENS = 8  # at the end of a page, whose states DeepSeek-V4 needs to continue


@functools.cache
def noise() -> torch.Tensor:
    """Return bytes that are not zero, and are finite in every type. Call it before forking, to share them."""
    return torch.randint(1, 60, (_NOISE_BYTES,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True)
class Cell:
    """The rows that a prefix has in one buffer of one rank."""

    name: str  # equal on exactly those ranks that compute the same bytes
    kind: str  # "token", "window" or "state"
    buffer: torch.Tensor
    rows: torch.Tensor

    @property
    def bytes(self) -> torch.Tensor:
        return self.buffer.view(torch.uint8).flatten(1)

    @property
    def size(self) -> int:
        return len(self.rows) * self.bytes.shape[1]

    def computed(self, prompt: Sequence[int]) -> torch.Tensor:
        """Return what the model computes for the rows. A window gets the last rows of its whole prefix."""
        end = _NOISE_BYTES - zlib.crc32(f"{self.name} {prompt[0]}".encode()) % (_NOISE_BYTES // 2)
        return noise()[end - self.size : end].view(len(self.rows), -1)


def cells_of_batch(engine: Engine, batch: Any, tokens: int) -> list[Cell]:
    """Return what a forward pass writes for the first tokens of its only request."""
    state = torch.as_tensor(batch.mamba_track_indices).long() if engine.scheduler.is_hybrid_ssm else None
    return list(_cells(engine, batch.out_cache_loc[:tokens], state, tokens))


def cached_cells(engine: Engine, prompt: Sequence[int]) -> list[Cell]:
    """Return what SGLang's own cache holds of a prompt."""
    request = Req("probe", "", array("q", prompt), SamplingParams())
    request.init_next_round_input(engine.cache, cow_mamba=False)
    state = None
    for component in engine.cache.components:
        if component.is_mamba:
            state = engine.cache.tree_core.get_component_device_value(request.last_node, component)
    window = -(-(engine.scheduler.sliding_window_size or 0) // 64) * 64
    return list(_cells(engine, engine.cache.path_device_indices(request.last_node), state, window))


def _cells(engine: Engine, slots: torch.Tensor, state: Any, window: int) -> Iterator[Cell]:
    scheduler = engine.scheduler
    recent = None
    if scheduler.is_hybrid_swa:
        recent = engine.allocator.translate_loc_from_full_to_swa(slots[-window:]).long()

    drafts = scheduler.draft_worker._draft_model_runners() if scheduler.draft_worker else ()
    for number, runner in enumerate((scheduler.tp_worker.model_runner, *drafts)):
        pool = runner.token_to_kv_pool
        if type(pool).__name__.startswith(("DeepSeekV4", "Ernie5_5")):
            yield from _compressed_cells(f"model{number}", pool, slots, recent, engine.cache.page_size)
        else:
            yield from _attention_cells(f"model{number}", pool, runner.model_config, slots, recent)

    if state is not None:
        states, stage, rank = engine.allocator.state.pool.mamba_cache, get_parallel().pp_rank, _attention_rank()
        for kind, layers in enumerate((states.temporal, *states.conv)):
            for layer, buffer in enumerate(layers):
                yield Cell(f"state{kind} stage{stage} layer{layer} rank{rank}", "state", buffer, state)

        # Qwen3.8-Flash-Next keeps further states for its per-layer embeddings.
        convolutions, ngrams = engine.allocator.state.short_conv_pool, engine.allocator.state.ngram_pool
        if convolutions.enabled:
            for number, buffer in enumerate((*convolutions.conv_state, ngrams.context)):
                yield Cell(f"side state{number} stage{stage} rank{rank}", "state", buffer, state)


def _attention_rank() -> int:
    return int(get_parallel().attn_tp_rank)


def _attention_cells(model: str, cache: Any, config: Any, slots: torch.Tensor, recent: Any) -> Iterator[Cell]:
    parallel = get_parallel()
    total_heads = {
        "full_kv_pool": config.get_total_num_kv_heads(),
        "main_pool": config.get_total_num_kv_heads(),
        "swa_kv_pool": config.get_swa_num_kv_heads(1),
        "index_k_pool": 1,
        "index_kv_pool": 1,
    }
    pools = {name: getattr(cache, name) for name in total_heads if getattr(cache, name, None)}
    for pool_name, pool in (pools or {"main_pool": cache}).items():
        kind, rows = ("window", recent) if pool_name == "swa_kv_pool" else ("token", slots)
        if not hasattr(pool, "kv_lora_rank"):
            share = f"head{_attention_rank() * total_heads[pool_name] // parallel.attn_tp_size}"
        elif pool.rows_are_dcp_collapsed:
            share, turns = f"turn{parallel.attn_dcp_rank}", parallel.attn_dcp_size
            rows = rows[parallel.attn_dcp_rank :: turns] // turns
        else:
            share = "latent"

        for layer, role, buffer in _layers(pool):
            name = f"{model} {pool_name} stage{parallel.pp_rank} layer{layer} {role} {share}"
            yield Cell(name, kind, buffer, rows[:: pool.page_size] // pool.page_size if role == "index" else rows)

    if ratio := getattr(cache, "qsa_compress_ratio", 0):  # an index key stands for that many tokens
        for layer in cache.full_attention_layer_id_mapping:
            name = f"{model} layer{layer} index rank{_attention_rank()}"
            yield Cell(name, "token", cache.get_qsa_compressed_k_buffer(layer), slots[::ratio] // ratio)


def _layers(pool: Any) -> Iterator[tuple[int, str, torch.Tensor]]:
    for layer in range(pool.start_layer, pool.start_layer + pool.layer_num):
        if hasattr(pool, "_is_layer_owned"):  # the accessors of such a pool broadcast a layer from its owner
            if pool._is_layer_owned(layer):
                yield layer, "keys", pool.kv_buffer[layer]
                if len(index := pool.index_k_with_scale_buffer[layer]):
                    yield layer, "index", index
            continue

        buffers = {"keys": pool.get_key_buffer(layer)}
        if getattr(pool, "v_buffer", None):
            buffers["values"] = pool.get_value_buffer(layer)
        if hasattr(pool, "get_index_k_with_scale_buffer"):
            buffers["index"] = pool.get_index_k_with_scale_buffer(layer)
        yield from ((layer, role, buffer) for role, buffer in buffers.items() if len(buffer))


def _compressed_cells(model: str, pool: Any, slots: torch.Tensor, recent: torch.Tensor, page: int) -> Iterator[Cell]:
    """Yield the cells of DeepSeek-V4, V4.1 or ERNIE 5.5, whose rows are pages. All ranks compute the same bytes."""

    def pages(indices: torch.Tensor, size: int) -> torch.Tensor:
        return (indices // size).unique_consecutive()

    if latent := getattr(pool, "mla_kv_pool", None):  # ERNIE's layers that have no window
        for layer, role, buffer in _layers(latent):
            rows = pages(slots, latent.page_size) if role == "index" else slots
            yield Cell(f"{model} layer{layer} {role}", "token", buffer, rows)

    for layer in pool.swa_layer_ids():
        name, ratio = f"{model} layer{layer}", pool.layer_mapping[layer].compress_ratio
        rows = pages(recent, pool.get_swa_key_page_size())
        yield Cell(f"{name} window", "window", pool.get_swa_key_buffer_radix(layer), rows)
        reads_earlier_layer = ratio in (1, 2) and pool.source_layer_of(layer) != layer
        if not ratio or reads_earlier_layer:
            continue

        rows = pages(slots // ratio, pool.get_extra_key_page_size(layer))
        yield Cell(f"{name} compressed", "token", pool.get_extra_key_buffer(layer), rows)
        if ratio <= 4:
            rows = pages(slots // ratio, pool.get_index_k_page_size(ratio))
            yield Cell(f"{name} index", "token", pool.get_index_k_with_scale_buffer(layer), rows)
        if ratio != 4:
            continue

        last = recent.view(-1, min(page, len(recent)))[:, -_COMPRESSOR_TOKENS:].flatten()
        compressors = (pool.get_attention_compress_states(layer), pool.get_indexer_compress_states(layer))
        for number, states in enumerate(compressors):
            rows = states.translate_from_swa_loc_to_state_loc(last)
            yield Cell(f"{name} compressor{number}", "window", states.kv_score_buffer.kv_score, rows)
