"""Finds the buffers of SGLang's pools that the check for NaN can trust, and combines the ranks' findings."""

from __future__ import annotations

from typing import Any

import torch

from kvtier._integration.nans import PACKED_LATENT_BYTES, Field, Findings


def fields_by_address(params: Any) -> dict[int, Field]:
    """Return the field of each checked buffer. params are SGLang's CacheInitParams.

    Drafts, indexers, compressors and the states of convolutions are left out. Types are compared
    exactly, because a subclass may pack its values.
    """
    allocator = params.token_to_kv_pool_allocator
    cache = allocator.get_kvcache()
    fields = {}
    inner_pools = [
        getattr(cache, name) for name in ("full_kv_pool", "swa_kv_pool", "main_pool") if hasattr(cache, name)
    ]
    for pool in (cache, *inner_pools):
        buffers = []
        if type(pool).__name__ == "MHATokenToKVPool":
            buffers = [*pool.k_buffer, *pool.v_buffer]
        elif type(pool).__name__ in ("MLATokenToKVPool", "DSATokenToKVPool"):
            buffers = pool.kv_buffer
        for buffer in buffers:
            if field := _attention_field(pool, buffer):
                fields[buffer.data_ptr()] = field

    if any(slot.component == "MAMBA" for slot in params.tree_slots):
        for layer in allocator.state.pool.mamba_cache.temporal:
            if layer.numel():
                fields[layer.data_ptr()] = Field.recurrent_matrix(layer.dtype, layer[0].nbytes)
    return fields


def _attention_field(pool: Any, buffer: torch.Tensor) -> Field | None:
    size = buffer[:1].nbytes * pool.page_size
    if hasattr(pool, "kv_lora_rank") and buffer.shape[-1] != pool.kv_lora_rank + pool.qk_rope_head_dim:
        is_packed = (pool.kv_lora_rank, pool.qk_rope_head_dim, buffer[:1].nbytes) == (512, 64, PACKED_LATENT_BYTES)
        return Field.packed_latent(size) if is_packed else None
    return Field.attention(pool.dtype, size) if buffer.element_size() == pool.dtype.itemsize else None


def combine(cache: Any, findings: Findings, blocks: int) -> Findings:
    """Return the findings of all ranks for a save of that many blocks. All ranks must call this together.

    cache is SGLang's UnifiedRadixCache. The collective runs on the CPU.
    """
    size = -(-blocks // 8)
    masks = [list(mask.to_bytes(size, "little")) for mask in (findings.faulty, findings.new, findings.written)]
    combined = torch.tensor(masks, dtype=torch.uint8, device="cpu")
    cache._all_reduce_attn_groups(combined, torch.distributed.ReduceOp.BOR)
    return Findings(*(int.from_bytes(mask, "little") for mask in combined.tolist()))
