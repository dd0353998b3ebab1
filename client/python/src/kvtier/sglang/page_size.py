"""Warns of a page size that harms the cache or the model, and names the flags that change it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from kvtier._integration.logs import log

_MIN_EFFICIENT_TOKENS = 16
_MINIMAX_TOKENS = 128  # the block of its sparse attention
_PAGED_TREE_BACKENDS = ("flashinfer", "fa3", "triton")  # these can verify a tree of draft tokens in larger pages


def check_page_size(tokens: int, device_pool: Any = None) -> None:
    """Log a warning if the engine should use another page size.

    Args:
        tokens: The size of the pages that the adapter stores.
        device_pool: SGLang's KV cache, if the adapter knows it.
    """
    if type(device_pool).__name__.startswith("MiniMax") and tokens != _MINIMAX_TOKENS:
        log.warning("kvtier: MiniMax-M3's fast sparse attention needs other pages: use --page-size %d", _MINIMAX_TOKENS)
    elif tokens < _MIN_EFFICIENT_TOKENS:
        log.warning("kvtier: each page of %d tokens is a separate block: %s", tokens, _cure())


def _cure() -> str:
    """Say how to get larger pages. SGLang overrides or refuses --page-size alone in several cases."""
    from sglang.srt.runtime_context import get_context

    try:
        args, given = get_context().resolved_server_args_dict(), get_context().server_args
    except ValueError:  # not running inside an engine
        return "use --page-size 64"

    if args["uses_mamba_radix_cache"] and not _can_page_states(given):
        return "SGLang keeps this model's recurrent states only with such pages"

    was_overridden = (given.page_size or 1) >= _MIN_EFFICIENT_TOKENS
    flags = [] if was_overridden else ["--page-size 64"]
    if args["uses_mamba_radix_cache"]:
        flags += _flags_for_states(args, given)
    if backend := _backend_for_draft(args, given, was_overridden):
        flags.append(f"--attention-backend {backend}")
    return f"use {' '.join(flags)}" if flags else "SGLang has overridden --page-size for this model"


def _can_page_states(given: Any) -> bool:
    """Return whether the model can keep recurrent states with pages of several tokens, given the right flags."""
    from sglang.srt.arg_groups.model_override_base import model_config_of
    from sglang.srt.arg_groups.overrides import supports_mamba_cache_extra_buffer

    best_settings = SimpleNamespace(linear_attn_backend="triton")
    return bool(supports_mamba_cache_extra_buffer(best_settings, model_config_of(given).hf_config))


def _flags_for_states(args: dict[str, Any], given: Any) -> list[str]:
    """Return the flags that a model with recurrent states lacks. args are resolved, and given is the command line."""
    flags = []
    if args["linear_attn_backend"] != "triton":
        flags.append("--linear-attn-backend triton")

    # Without a draft, SGLang chooses Qwen3.5's page size before it has resolved the strategy "auto".
    strategy = args["mamba_radix_cache_strategy"] if args["speculative_algorithm"] else given.mamba_radix_cache_strategy
    if not strategy.startswith("extra_buffer"):
        flags.append("--mamba-radix-cache-strategy extra_buffer")
    return flags


def _backend_for_draft(args: dict[str, Any], given: Any, was_overridden: bool) -> str:
    """Return the attention backend that the command line must name for a draft to have larger pages, or ""."""
    algorithm, backend = args["speculative_algorithm"], args["attention_backend"]
    if not algorithm:
        return ""
    if (args["speculative_eagle_topk"] or 1) > 1:
        usable = ("flashinfer",) if algorithm == "NGRAM" else _PAGED_TREE_BACKENDS
        if given.attention_backend in usable:
            return ""
        return str(backend) if backend in usable else "flashinfer"

    # On Blackwell, a hybrid with a draft and a given page size falls back to Triton with pages of one token.
    if was_overridden and args["uses_mamba_radix_cache"] and not given.attention_backend:
        return "trtllm_mha"
    return ""
