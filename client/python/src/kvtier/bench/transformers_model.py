"""Measures the cost of a miss and the benefit of a hit with transformers."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import Any

import torch
import transformers

from kvtier.client import Client
from kvtier.transformers.cache import PrefixCache

_BLOCK_TOKENS = 128


def small_model(**overrides: Any) -> Any:
    """Build an 8-layer Llama with deterministic random weights and the given config overrides."""
    torch.manual_seed(0)
    config = {
        "vocab_size": 512,
        "hidden_size": 512,
        "intermediate_size": 1408,
        "num_hidden_layers": 8,
        "num_attention_heads": 8,
        "num_key_value_heads": 2,
        "head_dim": 64,
        "max_position_embeddings": 16384,
        "initializer_range": 0.2,
    }
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**{**config, **overrides})).eval()


def _time(action: Callable[[], object]) -> float:
    start = time.perf_counter()
    action()
    return time.perf_counter() - start


def measure(client: Client, tokens: int, rounds: int) -> dict[str, float]:
    """Measure the time to first token for a recompute, a miss, a hit and a hit's lower bound."""
    model = small_model()
    prefix_cache = PrefixCache(client, model, block_tokens=_BLOCK_TOKENS, salt=str(time.time_ns()).encode())
    ids = torch.randint(1, 500, (1, tokens + 1), generator=torch.Generator().manual_seed(1))

    def generate_first_token(cache: Any) -> None:
        with torch.no_grad():
            cached_tokens = cache.get_seq_length()
            model(input_ids=ids[:, cached_tokens:], past_key_values=cache, use_cache=True, logits_to_keep=1)

    def recompute() -> None:
        generate_first_token(transformers.DynamicCache())

    def restore_and_generate() -> None:
        generate_first_token(prefix_cache.restore(ids).cache)

    recompute()
    recompute_time = statistics.median(_time(recompute) for _ in range(rounds))
    # Time the failed restore on its own. The difference of two full prefills would be mostly noise.
    miss_time = statistics.median(_time(lambda: prefix_cache.restore(ids)) for _ in range(rounds * 10))

    # Store the prompt, then time hits.
    hit = prefix_cache.restore(ids)
    generate_first_token(hit.cache)
    prefix_cache.save(ids, hit.cache)
    hit_times = [_time(restore_and_generate) for _ in range(rounds * 3)]

    full_cache = prefix_cache.restore(ids).cache
    layers = [(layer.keys, layer.values) for layer in full_cache.layers]

    def lower_bound() -> None:
        """Copy the cache once and compute one token."""
        cache = transformers.DynamicCache()
        for index, (keys, values) in enumerate(layers):
            cache.update(keys, values, index)
        generate_first_token(cache)

    lower_bound_times = [_time(lower_bound) for _ in range(rounds * 3)]
    return {
        "recompute": recompute_time,
        "miss_overhead": 1 + miss_time / recompute_time,
        "warm": statistics.median(hit_times),
        "lower_bound": statistics.median(lower_bound_times),
        "mib": sum(p.page_bytes for p in prefix_cache.layout.parts) * (tokens // _BLOCK_TOKENS) / 2**20,
    }
