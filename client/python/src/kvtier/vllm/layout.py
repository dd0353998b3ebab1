"""Maps vLLM's KV cache groups and ranks to the parts of a namespace.

A page is one block of one group on one rank: the block's bytes in each layer, concatenated. Only a
worker knows the layers of its pipeline stage, so each describes its shards in the engine's first
step. The scheduler combines them into the layout and sends that back.

Block indexes refer to request.block_hashes, so they count hash blocks of hash_block_size tokens. A
group whose blocks are n times larger has a page at every n-th index.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import blake3
from vllm.platforms import current_platform
from vllm.v1.kv_cache_interface import compute_layer_kv_cache_shape_bytes

from kvtier._integration.checkpoint import media_suffix
from kvtier._integration.jobs import Shard
from kvtier.errors import IncompatibleError
from kvtier.types import MAX_PARTS, Layout, Part
from kvtier.vllm import compat, identity, release
from kvtier.vllm.settings import Settings

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.kv_cache_utils import KVCacheBlock
    from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheSpec

_PAGE_FORMAT_VERSION = 2  # bump when the arrangement of a page changes

# The layouts in which each layer's block is contiguous. Their last three letters give its order.
CONTIGUOUS_LAYOUTS = ("LBHNC", "LBNHC", "BLHNC", "BLNHC")

_WINDOW_MANAGERS = ("SlidingWindowManager", "DFlashSlidingWindowManager")


@dataclass(frozen=True)
class Group:
    """A KV cache group that the connector stores."""

    index: int  # among vLLM's groups
    kind: str  # vLLM's name, such as "full_attention"
    span: int  # hash blocks per block of this group
    last_blocks: int  # trailing hash blocks that a prefix needs; 0 means all
    window: int | None  # sliding window in tokens
    specs: dict[str, KVCacheSpec]  # by layer; exact only in a worker
    order: str  # of heads (H), tokens (N) and contents (C) in a layer's block
    is_draft_window: bool = False  # as in DFlash and DSpark, only the window at the end of a prompt is read
    padded: dict[str, int] = field(default_factory=dict)  # kernel blocks per page, by layer that uses its padding

    @property
    def recurrent(self) -> bool:
        """Whether a block holds the state after its last token, instead of an entry per token."""
        return self.kind == "mamba"

    @property
    def layer_bytes(self) -> dict[str, int]:
        """Each layer's bytes per block. Padding counts only if kernels use it."""
        sizes = {name: math.prod(compute_layer_kv_cache_shape_bytes(spec, 1)) for name, spec in self.specs.items()}
        return sizes | {name: self.specs[name].page_size_bytes for name in self.padded}

    def block_ids(self, table: Sequence[KVCacheBlock], first: int, end: int) -> list[int]:
        """For each hash block in [first, end), return the ID of the group's block that ends with it, or 0."""
        ids = [0] * (end - first)
        for index in range(first // self.span, min(end // self.span, len(table))):
            ids[(index + 1) * self.span - 1 - first] = table[index].block_id
        return ids


@dataclass(frozen=True, kw_only=True)
class WorkerShard(Shard):
    """A shard, with what the scheduler needs to decide who can share it."""

    kv_heads: int  # of all ranks together; 0 if it is not known how they are divided
    backends: frozenset[str]  # of its layers; "" stands for any format other than plain attention
    first_layer: str = ""  # tells the shards of one group apart
    token_shapes: tuple[tuple[int, ...], ...] = ()  # see TokenOrder.shapes; empty if they are not known


def alignment(groups: Sequence[Group]) -> int:
    """Return the distance between page boundaries that all groups have in common, in hash blocks."""
    return math.lcm(*(group.span for group in groups))


def is_hybrid(groups: Sequence[Group]) -> bool:
    """Return whether a model has full attention beside windows or recurrent states."""
    return any(group.last_blocks for group in groups) and not all(group.last_blocks for group in groups)


def chain_step(groups: Sequence[Group]) -> int:
    """Return the distance from a block to its parent, as the node's Layout.ChainStep does."""
    if full_spans := [group.span for group in groups if not group.last_blocks]:
        return min(full_spans)  # most blocks have no window page
    common = alignment(groups)
    return min((group.span for group in groups if not 0 < group.last_blocks < common), default=common)


def stored_groups(vllm_config: VllmConfig, kv_cache_config: KVCacheConfig) -> list[Group]:
    """Return the groups to store. Raises IncompatibleError for unsupported configurations."""
    identity.check_causal(vllm_config, kv_cache_config)
    parallel = vllm_config.parallel_config
    if (size := parallel.prefill_context_parallel_size) != 1:
        raise IncompatibleError(f"prefill_context_parallel_size is {size}; this connector works with 1")
    if parallel.distributed_executor_backend == "external_launcher" and parallel.world_size > 1:
        raise IncompatibleError("external_launcher runs a scheduler per rank, whose hits would differ: use mp or ray")
    if vllm_config.model_config.runner_type == "pooling" and parallel.pipeline_parallel_size > 1:
        raise IncompatibleError("vLLM can drop the reports of a pooling model's pipeline stages: use a single stage")
    if kv_cache_config.kv_cache_layout not in CONTIGUOUS_LAYOUTS:
        advice = f"set VLLM_KV_CACHE_LAYOUT to one of {', '.join(CONTIGUOUS_LAYOUTS)}"
        if current_platform.is_rocm():
            # With its shuffled cache, AITER's attention accepts a contiguous layout, and then crashes in decoding.
            advice = "unset VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT and VLLM_KV_CACHE_LAYOUT"
        raise IncompatibleError(f"KV cache layout is {kv_cache_config.kv_cache_layout}: {advice}")
    if kv_cache_config.host_group_ids:
        raise IncompatibleError("this connector does not support HiSparse")

    # Keep the groups that vLLM can reuse after a prefix hit.
    groups = []
    for index, group in enumerate(compat.cache_groups(kv_cache_config)):
        if group.manager == "MambaManager" and not group.keeps_states:
            raise IncompatibleError("vLLM keeps no reusable state for this model: add --enable-prefix-caching")
        if index not in kv_cache_config.prefix_cacheable_group_ids:
            continue  # vLLM rebuilds these after any prefix hit

        block_tokens = group.block_tokens * _context_shards(group, parallel.decode_context_parallel_size)
        span = block_tokens // kv_cache_config.hash_block_size
        last_blocks = -(-_trailing_tokens_needed(group) // block_tokens) * span
        window = group.policy.sliding_window if group.manager in _WINDOW_MANAGERS else None
        order, is_draft_window = kv_cache_config.kv_cache_layout[2:], group.manager == "DFlashSlidingWindowManager"
        groups.append(Group(index, group.kind, span, last_blocks, window, group.specs, order, is_draft_window))

    ranks = parallel.tensor_parallel_size * parallel.pipeline_parallel_size
    if not groups:
        raise IncompatibleError("the model has no KV cache")
    if len(groups) * ranks > MAX_PARTS:
        raise IncompatibleError(
            f"{len(groups)} groups on {ranks} ranks exceed the {MAX_PARTS} parts of a namespace: use kvtier.vllm_tier"
        )
    return groups


def _context_shards(group: compat.CacheGroup, context_parallel: int) -> int:
    """Return over how many ranks the tokens of a group's block are spread."""
    if context_parallel == 1 or not group.is_context_sharded:
        return 1

    # vLLM describes how ranks divide a block only for these.
    if any(spec.tokens_per_state != 1 or spec.kv_quant_mode.is_per_token_head for spec in group.specs.values()):
        raise IncompatibleError(
            "with decode context parallelism, this connector supports neither compressed attention nor "
            "per-token scales: use kvtier.vllm_tier"
        )
    return context_parallel


def _trailing_tokens_needed(group: compat.CacheGroup) -> int:
    """Return how many tokens at the end of a prefix the group can need, or 0 for all."""
    match group.manager:
        case "FullAttentionManager":
            return 0
        case manager if manager in _WINDOW_MANAGERS:
            return max(int(group.policy.sliding_window - 1 + group.policy.extra_retained_tokens), 1)
        case "ChunkedLocalAttentionManager":
            return int(group.policy.attention_chunk_size)
        case "MambaManager":
            return 1
    raise IncompatibleError(
        f"a KV cache group uses {group.manager}; this connector works with full, latent, sliding-window and "
        "chunked local attention, and with Mamba or linear attention states"
    )


LayoutBuilder = Callable[[Sequence[WorkerShard]], Layout]


def layout_builder(
    vllm_config: VllmConfig, kv_cache_config: KVCacheConfig, groups: Sequence[Group], revision: str
) -> LayoutBuilder:
    """Return a function that builds the layout from all ranks' shards. revision identifies the weights."""
    model = vllm_config.model_config
    cache = vllm_config.cache_config
    parallel = vllm_config.parallel_config
    algorithm, seed = identity.hash_settings(cache.prefix_caching_hash_algo)
    attention_by_kind = {"full_attention": "gqa", "mla_attention": "mla", "mamba": "ssm"}
    attention_types = {attention_by_kind.get(group.kind, "window") for group in groups}
    spec = next((spec for group in groups if not group.recurrent for spec in group.specs.values()), None)

    # Only the order inside a block is named, so that copying and in-place engines share pages.
    arrangement = f"{groups[0].order}/{current_platform.device_name}"  # device_type is "cuda" on AMD GPUs too
    if parallel.decode_context_parallel_size > 1:
        arrangement += f"/interleave{parallel.cp_kv_cache_interleave_size}"
    base_layout = Layout(
        model=identity.model_name(model),
        revision=revision,
        dtype=str(model.dtype).removeprefix("torch."),
        kv_dtype=str(getattr(spec, "dtype", model.dtype)).removeprefix("torch.") + f"/{cache.cache_dtype}",
        attention=attention_types.pop() if len(attention_types) == 1 else "hybrid",
        layers=0,
        kv_heads=getattr(spec, "num_kv_heads", 0),
        head_dim=getattr(spec, "head_size", 0),
        engine_layout=arrangement,
        engine_epoch=_PAGE_FORMAT_VERSION,
        tensor_parallel=parallel.tensor_parallel_size,
        pipeline_parallel=parallel.pipeline_parallel_size,
        context_parallel=parallel.decode_context_parallel_size,
        isa=identity.cpu_isa() if vllm_config.device_config.device_type == "cpu" else "",
        hash_algorithm=algorithm + media_suffix(json.dumps(model.hf_config.to_dict(), default=str)),
        hash_seed=seed,
        block_tokens=kv_cache_config.hash_block_size,
        parts=(),
        hash_lookahead=compat.hash_lookahead(vllm_config),
        reshard_obstacle=_reshard_obstacle(vllm_config, kv_cache_config, groups),
        aliases=identity.aliases(model),
    )

    # A draft model has cache-writing code of its own.
    architectures = [] if identity.draft_model(vllm_config) else model.architectures
    return functools.partial(_add_parts, base_layout, {group.index: group for group in groups}, architectures)


def _reshard_obstacle(vllm_config: VllmConfig, kv_cache_config: KVCacheConfig, groups: Sequence[Group]) -> str:
    """Return why the configuration rules out sharing across tensor-parallel sizes, or ""."""
    is_plain = len(kv_cache_config.kv_cache_groups) == 1 and groups[0].kind in ("full_attention", "mla_attention")
    obstacles = {
        "kvtier.reshard is false": not Settings.from_config(vllm_config).reshard,
        "the vLLM release is untested": not release.is_tested(),
        "context parallelism is in use": vllm_config.parallel_config.decode_context_parallel_size > 1,
        "the model has layers other than full attention or MLA": not is_plain,
    }
    return next((reason for reason, applies in obstacles.items() if applies), "")


def parts_of(layout: Layout, groups: Iterable[int]) -> int:
    """Return the mask of the parts of all ranks for the groups with the given indexes; see `Shard.name`."""
    prefixes = tuple(f"group{index}." for index in groups)
    return sum(1 << i for i, part in enumerate(layout.parts) if part.name.startswith(prefixes))


def largest_block_bytes(layout: Layout, groups: Iterable[Group]) -> int:
    """Return the most bytes that the node stores for one block of vLLM's pool, which any group may use."""
    masks = [parts_of(layout, [group.index]) for group in groups]
    return max(sum(part.page_bytes for i, part in enumerate(layout.parts) if mask >> i & 1) for mask in masks)


def _add_parts(
    layout: Layout, groups: Mapping[int, Group], architectures: Sequence[str], shards: Sequence[WorkerShard]
) -> Layout:
    """Complete a layout with one part per distinct shard."""
    distinct = sorted(set(shards), key=lambda shard: (shard.group, shard.ranks, shard.first_layer))
    if len({(shard.first_layer, shard.group, shard.ranks) for shard in distinct}) < len(distinct):
        raise IncompatibleError("ranks that should hold the same KV heads have different scales or backends")
    parts = [
        Part(shard.name, shard.page_bytes, groups[shard.group].span, groups[shard.group].last_blocks, shard.ranks)
        for shard in distinct
    ]

    # Count each layer once, on the first tensor-parallel rank of its pipeline stage.
    layers = sum(shard.layers for shard in distinct if shard.ranks[0] % layout.tensor_parallel == 0)
    name = release.format_name({backend for shard in distinct for backend in shard.backends}, architectures)
    layout = dataclasses.replace(
        layout, layers=layers, parts=tuple(parts), engine_layout=f"vllm-{name}/{layout.engine_layout}"
    )
    return layout if layout.reshard_obstacle else _allow_resharding(layout, distinct)


def _allow_resharding(layout: Layout, shards: Sequence[WorkerShard]) -> Layout:
    """Give a layout its reshard_format, or else the obstacle that its shards have."""
    kv_heads = {shard.kv_heads if shard.head_runs else 0 for shard in shards}
    if len(kv_heads) != 1 or 0 in kv_heads:
        obstacle = "the attention backend, the KV cache type or the division of heads is not a listed one"
        return dataclasses.replace(layout, reshard_obstacle=obstacle)

    digests = sorted({(shard.ranks[0] // layout.tensor_parallel, shard.digest) for shard in shards})
    if len(digests) != len(dict(digests)):
        return dataclasses.replace(layout, reshard_obstacle="the ranks have different KV cache scales")
    return dataclasses.replace(
        layout, kv_heads=kv_heads.pop(), reshard_format=blake3.blake3(repr(digests).encode()).hexdigest(16)
    )
