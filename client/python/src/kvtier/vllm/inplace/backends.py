"""Subclasses of vLLM's attention backends that read through a PageTable."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

import torch
from vllm.v1.kv_cache_layout import KVCacheLayout

from kvtier.types import UNIT_BYTES
from kvtier.vllm.inplace.table import PageTable

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.attention.backend import AttentionBackend, AttentionLayer


class TranslatedReads:
    """A mixin for a backend's AttentionImpl that reads the KV cache with a 4096-byte block stride.

    It changes nothing until `read_through` is called.
    """

    page_table: PageTable | None = None
    _unit_strided_cache: torch.Tensor

    def read_through(self, table: PageTable, cache: torch.Tensor) -> None:
        """Make this layer read `cache`, its KV cache tensor, through the offsets in `table`."""
        self.page_table = table
        self._unit_strided_cache = cache.as_strided(
            cache.shape, (UNIT_BYTES // cache.element_size(), *cache.stride()[1:])
        )

    def forward(
        self,
        layer: AttentionLayer,
        query: torch.Tensor,
        key: torch.Tensor,
        value: torch.Tensor,
        kv_cache: torch.Tensor,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        # This only reads. vLLM writes in a separate call, with its own tensor and slot mapping.
        cache = kv_cache if self.page_table is None else self._unit_strided_cache
        return super().forward(layer, query, key, value, cache, *args, **kwargs)  # type: ignore[misc]


class _TranslatedTables:
    """A mixin for a backend's AttentionMetadataBuilder that replaces block IDs with PageTable entries."""

    supports_update_block_table = False  # update_block_table would skip the translation in build
    vllm_config: VllmConfig
    layer_names: list[str]
    _translated: torch.Tensor | None = None  # allocated once, because CUDA graphs capture its address

    def build(self, *args: Any, **kwargs: Any) -> Any:
        metadata = super().build(*args, **kwargs)  # type: ignore[misc]
        table = self.vllm_config.compilation_config.static_forward_context[self.layer_names[0]].impl.page_table
        if table is None:
            return metadata

        ids = metadata.block_table
        if self._translated is None:
            max_graph_rows = self.vllm_config.compilation_config.max_cudagraph_capture_size or 0
            rows = max(self.vllm_config.scheduler_config.max_num_seqs, max_graph_rows, len(ids))
            self._translated = ids.new_zeros(rows * ids.stride(0))
        metadata.block_table = self._translated[: ids.numel()].view(ids.shape)
        table.translate(ids, metadata.block_table)
        return metadata


@functools.cache
def make_in_place_backend(base_backend: type[AttentionBackend]) -> type:
    """Derive an in-place backend from CPU_ATTN or TRITON_ATTN."""
    impl = type("InPlaceImpl", (TranslatedReads, base_backend.get_impl_cls()), {})
    builder = type("InPlaceMetadataBuilder", (_TranslatedTables, base_backend.get_builder_cls()), {})

    class InPlaceBackend(base_backend):  # type: ignore[misc]
        @staticmethod
        def get_impl_cls() -> type:
            return impl

        @staticmethod
        def get_builder_cls() -> type:
            return builder

        @classmethod
        def supported_kv_cache_layouts(cls) -> Any:
            # The CPU kernels accept any block stride, but their backend lists only LBHNC.
            layouts = base_backend.supported_kv_cache_layouts()
            return layouts and (*layouts, KVCacheLayout.BLHNC)

    return InPlaceBackend
