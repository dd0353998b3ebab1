"""Decides whether an engine can read pages in place, without copying them into its KV cache.

The checks return the reason why it cannot, worded to follow "because" in a log or error message.
"""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import torch
from vllm.platforms import current_platform

from kvtier._integration.blocks import Blocks
from kvtier.types import UNIT_BYTES
from kvtier.vllm import compat, identity, release
from kvtier.vllm.inplace.backends import TranslatedReads
from kvtier.vllm.layout import Group
from kvtier.vllm.settings import Settings

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.model_executor.layers.attention_layer_base import AttentionLayerBase


def is_requested(vllm_config: VllmConfig) -> bool:
    """Return whether vLLM should be set up for in-place reads, before its KV cache exists."""
    return not config_unsupported_reason(vllm_config, Settings.from_config(vllm_config))


def block_major_layout(vllm_config: VllmConfig) -> str:
    """Return the block-major layout that keeps the platform's default order inside a block."""
    return "BLHNC" if vllm_config.device_config.device_type == "cpu" else "BLNHC"


def unverified_platform(vllm_config: VllmConfig) -> str:
    """Describe the platform, such as "on GPU hardware", if no engine test covers it. Otherwise ""."""
    if vllm_config.device_config.device_type != "cpu":
        return "on GPU hardware"
    if release.current() != release.OLDEST:
        return f"with the CPU kernels of vLLM {release.name()}"
    uses_amx = identity.cpu_isa().endswith("/amx") and vllm_config.model_config.dtype is torch.bfloat16
    if platform.machine() != "x86_64" or uses_amx:
        return f"with the CPU kernels for {identity.cpu_isa()}"
    return ""


def config_unsupported_reason(vllm_config: VllmConfig, settings: Settings) -> str:
    """Return why the engine's configuration does not support in-place reads, or "" if it does."""
    if settings.load_mode == "copy":
        return "kvtier.load_mode is copy"
    if not release.is_tested():
        return "this vLLM release is untested"
    if settings.load_mode == "auto" and (where := unverified_platform(vllm_config)):
        return f"in-place attention is unverified {where}"

    # Most of these features index vLLM's own tensors by block ID, which a virtual block ID would overrun.
    model = vllm_config.model_config
    cache = vllm_config.cache_config
    unsupported = {
        "it needs a CPU or an NVIDIA GPU": not (current_platform.is_cpu() or current_platform.is_cuda()),
        "MultiConnector is in use": vllm_config.kv_transfer_config.kv_connector == "MultiConnector",
        "the model uses latent attention": model.use_mla,
        "the model has recurrent layers": model.is_hybrid or model.is_attention_free,
        "the model uses chunked local attention": model.attention_chunk_size,
        "speculative decoding is enabled": vllm_config.speculative_config is not None,
        "the KV cache is quantized": cache.cache_dtype not in ("auto", "float16", "bfloat16"),
        "context parallelism is enabled": vllm_config.parallel_config.decode_context_parallel_size > 1,
        "sleep mode is enabled": model.enable_sleep_mode,
        "microbatching is enabled": vllm_config.parallel_config.use_ubatching,
        "the KV cache is extensible: add --no-enable-extensible-kv-cache": compat.has_extensible_cache(vllm_config),
    }
    return next((reason for reason, applies in unsupported.items() if applies), "")


def cache_unsupported_reason(
    groups: Sequence[Group], blocks: Sequence[Blocks], layers: Mapping[str, AttentionLayerBase]
) -> str:
    """Return why a worker's KV cache or attention layers do not support in-place reads, or "" if they do."""
    if any(group.kind not in ("full_attention", "sliding_window") or group.span != 1 for group in groups):
        return "it needs full or sliding-window attention with one block size"
    if len({spec.dtype for group in groups for spec in group.specs.values()}) != 1:
        return "it needs a KV cache of one precision"

    caching_layers = [layer for layer in layers.values() if hasattr(layer, "kv_cache")]
    if not caching_layers or not all(
        isinstance(getattr(layer, "impl", None), TranslatedReads) for layer in caching_layers
    ):
        return (
            "kvtier's attention backend is not in use: install the package with pip, allow kvtier in VLLM_PLUGINS, "
            "and on a GPU add --attention-backend TRITON_ATTN"
        )

    # One table serves all groups, so a block must start at the same address in each.
    views = [view for group_blocks in blocks for view in group_blocks.views]
    bases_and_strides = {(view.data_ptr(), view.stride(0)) for view in views}
    if len(bases_and_strides) != 1 or not all(view[0].is_contiguous() for view in views):
        return "the KV cache layout does not keep a block's layers together: unset VLLM_KV_CACHE_LAYOUT"
    if any(value % UNIT_BYTES for value in bases_and_strides.pop()):
        return f"blocks are not aligned to {UNIT_BYTES} bytes: use a larger --block-size"
    return ""
