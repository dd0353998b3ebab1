"""Names partial blocks, with which the hit of a recurrent hybrid can end inside an attention page.

A partial block holds the unfinished attention page and the recurrent states at a prompt's last hash
boundary. It is stored as a leaf at the position of the page's last block. Its hash depends on its exact
length, because a state is valid at one position only. ADR 38 has the reasons.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import blake3

from kvtier.types import BLOCK_HASH_BYTES
from kvtier.vllm import compat, identity, release
from kvtier.vllm.layout import Group, WorkerShard, alignment

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.kv_cache_manager import KVCacheManager

_SUFFIX = b"\0partial"  # by which a node recognizes the hash; see docs/reference/formats.md


def obstacle(
    vllm_config: VllmConfig, manager: KVCacheManager, groups: Sequence[Group], shards: Sequence[WorkerShard]
) -> str:
    """Return why a recurrent model gets no partial blocks, or "". manager is vLLM's KVCacheManager."""
    attention = [group for group in groups if not group.recurrent]
    indexes = {group.index for group in attention}
    has_unhashed_draft = identity.draft_model(vllm_config) is not None and not compat.hashes_cover_drafts()
    obstacles = {
        "the vLLM release is untested": not release.is_tested(),
        "a layer has a sliding window": any(group.last_blocks for group in attention),
        "the model's pages span different tokens": {group.span for group in attention} != {alignment(groups)},
        "vLLM recomputes a part of the KV cache": len(groups) < len(manager.coordinator.single_type_managers),
        "this release's hashes do not cover what a draft reads": has_unhashed_draft,
        "the order of tokens in a page is unknown": any(s.group in indexes and not s.token_shapes for s in shards),
        "--prefix-match-unit is not set below the block size": not manager.coordinator.enable_partial_hash_hits,
    }
    return next((reason for reason, applies in obstacles.items() if applies), "")


def leaf_hash(block_hash: bytes, tokens: int) -> bytes:
    """Return the hash of the partial block after `tokens` tokens. block_hash covers the last of them."""
    digest = blake3.blake3(block_hash + tokens.to_bytes(8, "little"))
    return digest.digest(BLOCK_HASH_BYTES - len(_SUFFIX)) + _SUFFIX


def chain(hashes: Sequence[bytes], tokens: int, block_tokens: int, span: int) -> list[bytes]:
    """Return the hashes that load a prefix of `tokens`, which ends inside a page of `span` blocks.

    The positions between the last whole page and the partial block need no page, so any distinct hashes do.
    """
    last = (tokens - 1) // block_tokens
    padding = [i.to_bytes(BLOCK_HASH_BYTES, "little") for i in range(1, span)]
    return [*hashes[: last // span * span], *padding, leaf_hash(hashes[last], tokens)]


def candidates(hashes: Sequence[bytes], first: int, end: int, block_tokens: int, span: int) -> dict[int, bytes]:
    """Return the hashes of the possible partial blocks by their length, from `end` blocks down to first + 1."""
    lengths = (length for length in range(min(end, len(hashes)), max(first, 0), -1) if length % span)
    return {length: leaf_hash(hashes[length - 1], length * block_tokens) for length in lengths}
