"""Does on the CPU what HiCache's kernels do: copy rows between a device pool and a host pool.

A device pool has one buffer for each layer, as does a layer_first host pool. A row of a page_first
host pool holds that row of all layers.
"""

from __future__ import annotations

import ctypes
from typing import Any

import sglang_cuda  # noqa: F401  # isort: split
import torch
from sglang.srt.mem_cache import memory_pool_host
from sglang.srt.mem_cache.pool_host import dsa, mamba, mha, mla


def install() -> None:
    """Replace the kernels of the pools for latent, compressed and grouped-query attention, indexers and states."""
    for module in (dsa, mha, mla, memory_pool_host):
        module.can_use_hicache_jit_kernel = module.can_use_write_back_jit_kernel = lambda *_, **__: False
    for module in (dsa, mla, memory_pool_host):
        module.transfer_kv_per_layer_mla = _copy_layer
        module.transfer_kv_per_layer_mla_pf_lf = _load_layer
        module.transfer_kv_all_layer_mla_lf_pf = _back_up
    mamba.transfer_kv_mamba_pf_lf = _load_layer
    mamba.transfer_kv_mamba_lf_pf = lambda src_ptrs, **rest: _back_up(src_ptrs, **rest)
    mha.transfer_kv_per_layer_pf_lf = _load_keys_and_values
    mha.transfer_kv_all_layer_lf_pf = _back_up_keys_and_values


def _copy_layer(src: Any, dst: Any, src_indices: Any, dst_indices: Any, item_size: int) -> None:
    _load_layer(src, dst, src_indices, dst_indices, 0, item_size, item_size)


def _load_layer(
    src: torch.Tensor,
    dst: torch.Tensor,
    src_indices: torch.Tensor,
    dst_indices: torch.Tensor,
    layer_id: int,
    item_size: int,
    src_layout_dim: int,
) -> None:
    layer = src.data_ptr() + layer_id * item_size
    for host_row, device_row in zip(src_indices.tolist(), dst_indices.tolist(), strict=True):
        ctypes.memmove(dst.data_ptr() + device_row * item_size, layer + host_row * src_layout_dim, item_size)


def _back_up(
    src_layers: torch.Tensor,
    dst: torch.Tensor,
    src_indices: torch.Tensor,
    dst_indices: torch.Tensor,
    item_size: int,
    dst_layout_dim: int,
    num_layers: int,
) -> None:
    """src_layers holds the address of each layer's buffer."""
    for layer_id, source in enumerate(src_layers.tolist()[:num_layers]):
        layer = dst.data_ptr() + layer_id * item_size
        for device_row, host_row in zip(src_indices.tolist(), dst_indices.tolist(), strict=True):
            ctypes.memmove(layer + host_row * dst_layout_dim, source + device_row * item_size, item_size)


def _load_keys_and_values(src_k: Any, dst_k: Any, src_v: Any, dst_v: Any, **rest: Any) -> None:
    _load_layer(src_k, dst_k, **rest)
    _load_layer(src_v, dst_v, **rest)


def _back_up_keys_and_values(src_k_layers: Any, dst_k: Any, src_v_layers: Any, dst_v: Any, **rest: Any) -> None:
    _back_up(src_k_layers, dst_k, **rest)
    _back_up(src_v_layers, dst_v, **rest)
