"""Describes an SGLang host pool and copies its pages.

A host pool is SGLang's KV cache in CPU memory. Its pages are copied either by pointer, fragment by
fragment, or through a flat tensor that SGLang assembles.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any

import torch

from kvtier._memory.extents import ByteArray
from kvtier.errors import IncompatibleError, InvalidError
from kvtier.sglang.keys import Engine
from kvtier.sglang.release import Release
from kvtier.types import Layout, Part

KV = "kv"  # SGLang's name for the primary pool

_PAGE_FORMAT_VERSION = 1  # bump when the contents of a page change
_LAYOUTS = ("layer_first", "page_first", "page_first_direct", "page_head")

CopyPage = Callable[[int, ByteArray], None]  # called with the key's index and its page
Fragments = list[tuple[int, int]]  # address and length of each fragment of a page


class HostPool:
    """One host pool. A `logical` pool has no bytes of its own; its data lives in other pools."""

    def __init__(self, host: Any, name: str, config: Any, engine: Engine, by_pointer: bool) -> None:
        self.host = host
        self.name = name
        self.order = str(getattr(host, "layout", ""))
        if self.order not in _LAYOUTS or getattr(host, "stores_page_envelope", False):
            raise IncompatibleError(f"host pool layout {self.order!r}; this backend works with {', '.join(_LAYOUTS)}")
        if config.unified_suffixes is not None or config.unified_pool_plans is not None:
            raise IncompatibleError("this backend keys pages by rank: remove --hicache-storage-key-scheme unified")
        if any(kind.__name__ == "PageInterleaveHostPool" for kind in type(host).__mro__):
            raise IncompatibleError("this backend stores whole pages: remove --enable-kv-cache-sharding")

        self.page_tokens = int(host.page_size)
        self.logical = not int(getattr(host, "size_per_token", 1))
        self.by_pointer = by_pointer and not self.logical
        # Whether all ranks hold the same bytes, so that one rank stores them for all.
        self.replicated = bool(config.is_rank_replicated) and (name == KV or not _differs_per_rank(host, name))
        self.layout: Layout | None = None
        if not self.logical:
            self.layout = self._build_layout(config, engine)

    def _build_layout(self, config: Any, engine: Engine) -> Layout:
        pool = self.host
        page_bytes, access_method = self._page_size()
        tag = getattr(pool, "storage_format_tag", None)
        rank = "all" if self.replicated else f"{config.tp_rank}"
        placement = [
            f"tp{rank}of{config.tp_size}",
            f"pp{config.pp_rank}of{config.pp_size}from{getattr(pool, 'start_layer', 0)}",
            f"cp{config.attn_cp_rank}of{config.attn_cp_size}",
            f"dcp{config.dcp_rank}of{config.dcp_size}",
        ]
        auxiliary = [] if self.name == KV else [self.name, type(pool).__name__, f"page{self.page_tokens}"]
        words = [f"sglang-{Release.name()}", *auxiliary, self.order, access_method, *placement]
        return Layout(
            model=engine.model,
            aliases=engine.aliases,
            revision=engine.revision,
            kv_dtype=str(pool.dtype).removeprefix("torch."),
            attention="mla" if config.is_mla_model else "gqa",
            layers=max(int(getattr(pool, "layer_num", 0) or getattr(pool, "num_mamba_layers", 0)), 1),
            kv_heads=int(getattr(pool, "head_num", 0) or 0),
            head_dim=int(getattr(pool, "head_dim", 0) or 0),
            engine_layout="/".join([*words, *([str(tag)] if tag else [])]),
            engine_epoch=_PAGE_FORMAT_VERSION,
            tensor_parallel=max(int(config.tp_size), 1),
            pipeline_parallel=max(int(config.pp_size), 1),
            hash_algorithm=engine.hash_algorithm,
            hash_lookahead=int(engine.hashes_bigrams),
            block_tokens=self.page_tokens,
            parts=(Part("page", page_bytes),),
        )

    def _page_size(self) -> tuple[int, str]:
        """Return the page size and the access method.

        If an auxiliary pool turns out to offer no pointers, this clears by_pointer and falls back
        to flat tensors.
        """
        if self.by_pointer:
            try:
                _, sizes = self.host.get_page_buffer_meta(torch.arange(self.page_tokens))
                return sum(sizes), f"pointers/{len(sizes)}"
            except (NotImplementedError, ValueError, AttributeError):
                if self.name == KV:
                    raise
                self.by_pointer = False
        flat = self.host.get_dummy_flat_data_page()
        return flat.numel() * flat.element_size(), "flat"

    def reader(self, keys: list[str], indices: torch.Tensor) -> CopyPage:
        """Return a function that copies pages into the pool. indices has page_tokens entries per key."""
        self._check_indices(keys, indices)
        if self.by_pointer:
            fragments_by_key = self._locate_fragments(keys, indices)
            return lambda index, page: _scatter_page(page, fragments_by_key[index])

        starts = indices[:: self.page_tokens].tolist()

        def copy_to_pool(index: int, page: ByteArray) -> None:
            target = self.host.get_dummy_flat_data_page()
            copy_page_to_tensor(target, page)
            self.host.set_from_flat_data_page(starts[index], target)

        return copy_to_pool

    def writer(self, keys: list[str], indices: torch.Tensor) -> CopyPage:
        """Return a function that copies pages out of the pool."""
        self._check_indices(keys, indices)
        if self.by_pointer:
            fragments_by_key = self._locate_fragments(keys, indices)
            return lambda index, page: _gather_page(page, fragments_by_key[index])
        starts = indices[:: self.page_tokens].tolist()
        return lambda index, page: copy_tensor_to_page(page, self.host.get_data_page(starts[index], flat=True))

    def _check_indices(self, keys: list[str], indices: torch.Tensor) -> None:
        if len(indices) != len(keys) * self.page_tokens:
            raise InvalidError(
                f"{len(indices)} indices for {len(keys)} pages of {self.page_tokens} in pool {self.name}"
            )

    def _locate_fragments(self, keys: list[str], indices: torch.Tensor) -> list[Fragments]:
        """Return the fragments in the pool that make up each key's page."""
        pointers, sizes = self.host.get_page_buffer_meta(indices)
        fragments_per_page = len(pointers) // max(len(keys), 1)
        fragments = list(zip(pointers, sizes, strict=True))
        return [fragments[i * fragments_per_page : (i + 1) * fragments_per_page] for i in range(len(keys))]


def _differs_per_rank(host: Any, name: str) -> bool:
    """Return whether the ranks of an MLA model hold different bytes in this pool.

    A grouped-query draft pool differs too, but SGLang stores only the first rank's. Sharing it is
    safe because the target model verifies every draft.
    """
    is_grouped_query = any(kind.__name__ == "MHATokenToKVPoolHost" for kind in type(host).__mro__)
    return name == "mamba" or (is_grouped_query and not name.startswith("draft"))


def copy_page_to_tensor(target: torch.Tensor, page: ByteArray) -> None:
    flat = target.view(-1).view(torch.uint8)
    if flat.numel() != page.size:
        raise InvalidError(f"destination has {flat.numel()} bytes, the page has {page.size}")
    flat.numpy()[:] = page


def copy_tensor_to_page(page: ByteArray, value: torch.Tensor) -> None:
    flat = value.contiguous().view(-1).view(torch.uint8)
    if flat.numel() != page.size:
        raise InvalidError(f"source has {flat.numel()} bytes, the page has {page.size}")
    page[:] = flat.numpy()


def _scatter_page(page: ByteArray, fragments: Fragments) -> None:
    _check_fragments(page, fragments)
    address = page.ctypes.data
    for pointer, size in fragments:
        ctypes.memmove(pointer, address, size)
        address += size


def _gather_page(page: ByteArray, fragments: Fragments) -> None:
    _check_fragments(page, fragments)
    address = page.ctypes.data
    for pointer, size in fragments:
        ctypes.memmove(address, pointer, size)
        address += size


def _check_fragments(page: ByteArray, fragments: Fragments) -> None:
    total = sum(size for _, size in fragments)
    if total != page.size:
        raise InvalidError(f"fragments have {total} bytes, the page has {page.size}")


def leading_hits(present: list[bool]) -> int:
    """Return the number of leading True values."""
    return present.index(False) if False in present else len(present)


def restorable_lengths(present: list[bool], trailing: int) -> list[int]:
    """Return, in ascending order, the prefix lengths whose last `trailing` pages are present.

    If trailing is 0, all pages of the prefix must be present.
    """
    if not trailing:
        return list(range(1, leading_hits(present) + 1))
    lengths = []
    consecutive_hits = 0
    for length, hit in enumerate(present, 1):
        consecutive_hits = consecutive_hits + 1 if hit else 0
        if consecutive_hits >= min(trailing, length):
            lengths.append(length)
    return lengths
