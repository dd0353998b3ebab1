"""Finds the fields of vLLM's pages that the check for NaN can trust.

vLLM's groups share their memory, so a byte that the model has not written can hold anything. A
format is therefore checked only if it is listed here.
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING

import torch
from vllm.platforms import current_platform

from kvtier._integration.nans import PACKED_LATENT_BYTES, Field, PageCheck
from kvtier.vllm import identity, release, shards
from kvtier.vllm.layout import Group

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import AttentionSpec, MambaSpec

# Models also use attention specs for compressors and ring buffers, which have backends of their own.
_ATTENTION_BACKENDS = re.compile(r"CPU_ATTN|FLASH_ATTN|FLASHINFER|TRITON_ATTN|FLEX_ATTENTION|MINIMAX_M3_SPARSE$|.*MLA")

# By kind of recurrent layer, its number of states. The last is the matrix. A convolution's state is not
# checked, because a prefill leaves its columns for speculative tokens unwritten.
_STATE_COUNTS = {"LINEAR": 1, "MAMBA1": 2, "MAMBA2": 2, "GDN_ATTN": 2}


def page_check(vllm_config: VllmConfig, group: Group) -> PageCheck:
    """Return the check for a worker's layers of a group."""
    return PageCheck((size, _field(vllm_config, group, name, size)) for name, size in group.layer_bytes.items())


def _field(vllm_config: VllmConfig, group: Group, name: str, size: int) -> Field | None:
    if not release.is_tested() or _is_draft(vllm_config, name):
        return None
    if group.recurrent:
        return _recurrent_field(group.specs[name], size)
    backend = shards._backend(vllm_config.compilation_config.static_forward_context.get(name))
    return _attention_field(group.specs[name], size, backend, vllm_config.cache_config.cache_dtype)


def _is_draft(vllm_config: VllmConfig, name: str) -> bool:
    """Return whether a layer is a draft model's. It may skip tokens, and its faults cannot change the output."""
    if identity.draft_model(vllm_config) is None:
        return False
    number = re.search(r"\.(\d+)\.", name)
    follows_target = number is not None and int(number[1]) >= vllm_config.model_config.get_total_num_hidden_layers()
    return follows_target or "draft" in name or "mtp" in name


def _recurrent_field(spec: MambaSpec, size: int) -> Field | None:
    if type(spec).__name__ != "MambaSpec" or len(spec.shapes) != _STATE_COUNTS.get(spec.mamba_type.name):
        return None
    sizes = [math.prod(shape) * dtype.itemsize for shape, dtype in zip(spec.shapes, spec.dtypes, strict=False)]
    dtype = spec.dtypes[len(sizes) - 1]
    return Field.recurrent_matrix(dtype, sizes[-1], sum(sizes[:-1])) if sum(sizes) == size else None


def _attention_field(spec: AttentionSpec, size: int, backend: str, cache_dtype: str) -> Field | None:
    is_listed = type(spec).__name__ in (*shards._PLAIN_SPECS, "MLAAttentionSpec") and _ATTENTION_BACKENDS.match(backend)
    is_special = getattr(spec, "cache_role", None) == "indexer" or getattr(spec, "model_version", None)
    if not is_listed or is_special or spec.tokens_per_state != 1:
        return None
    if getattr(spec, "cache_dtype_str", None) == "fp8_ds_mla":
        has_rope = spec.head_size == 512 + 64
        return Field.packed_latent(size) if has_rope and size == spec.block_size * PACKED_LATENT_BYTES else None

    # An FP8 cache is declared as bytes.
    dtype = spec.dtype
    is_fp8 = spec.kv_quant_mode.name == "FP8_PER_TENSOR" and cache_dtype in ("fp8", "fp8_e4m3", "fp8_e5m2")
    if is_fp8 and backend != "CPU_ATTN":
        dtype = torch.float8_e5m2 if cache_dtype == "fp8_e5m2" else current_platform.fp8_dtype()
    elif spec.kv_quant_mode.name != "NONE":
        return None
    is_dense = size == spec.block_size * spec.num_kv_heads * (spec.head_size + spec.head_size_v) * dtype.itemsize
    return Field.attention(dtype, size) if is_dense else None
