"""Everything that differs between the supported vLLM releases, and the startup checks for them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from vllm.v1 import kv_cache_interface

from kvtier._integration.compat import Requirements, check_engine
from kvtier.vllm import requirements
from kvtier.vllm.release import SUPPORTED_VERSIONS, current

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.attention.backend import AttentionBackend
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.kv_cache_interface import AttentionSpec, KVCacheConfig, KVCacheGroup, KVCacheGroupSpec, KVCacheSpec
    from vllm.v1.kv_offload.base import OffloadKey, ReqContext
    from vllm.v1.kv_offload.tiering.base import TransferJob
    from vllm.v1.request import Request

CONNECTOR = requirements.CONNECTOR
TIER = requirements.TIER


def check_interface(adapter: type, required: Requirements) -> None:
    """Raise IncompatibleError if the installed vLLM lacks something that the adapter uses."""
    check_engine(adapter, required, SUPPORTED_VERSIONS)


@dataclass(frozen=True)
class CacheGroup:
    """A KV cache group: layers that share a block table."""

    manager: str  # class name of its block manager, such as "SlidingWindowManager"
    policy: Any  # has that manager's parameters, such as sliding_window
    kind: str  # its name in KV events
    block_tokens: int  # on one rank
    is_context_sharded: bool  # under decode context parallelism, each rank has other tokens of a larger block
    specs: dict[str, KVCacheSpec]  # by layer, for this pipeline stage only

    @property
    def keeps_states(self) -> bool:
        """Whether a Mamba group keeps its states at block boundaries."""
        is_aligned = getattr(self.policy, "mamba_cache_mode", "") == "align"
        return is_aligned or getattr(self.policy, "enable_prefix_caching", False)


def cache_groups(kv_cache_config: KVCacheConfig) -> list[CacheGroup]:
    """Describe all of an engine's groups, in vLLM's order."""
    return [_cache_group(group) for group in kv_cache_config.kv_cache_groups]


def _cache_group(group: KVCacheGroup | KVCacheGroupSpec) -> CacheGroup:
    # Since 0.35, the allocation policy is separate from the layers' specs.
    if hasattr(group, "manager_config"):
        from vllm.v1.core.single_type_kv_cache_manager import get_kv_cache_kind

        # In 0.35, kv_cache_specs has only the layers of one pipeline stage, also in the scheduler.
        specs = getattr(group, "distinct_specs", None) or tuple(group.kv_cache_specs.values())
        kind = get_kv_cache_kind(group.manager_config, specs)
        params = group.manager_config.params
        return CacheGroup(
            group.manager_cls.__name__,
            params,
            kind.value,
            group.block_size,
            group.dcp_sharded,
            dict(group.kv_cache_specs),
        )

    from vllm.v1.kv_cache_spec_registry import KVCacheSpecRegistry

    spec = group.kv_cache_spec
    by_layer = getattr(spec, "kv_cache_specs", {})  # set if the layers differ in shape
    first_spec = next(iter(by_layer.values()), spec)
    return CacheGroup(
        KVCacheSpecRegistry.get_manager_class(first_spec).__name__,
        first_spec,
        kv_cache_interface.get_kv_cache_spec_kind(spec).value,
        spec.block_size,
        first_spec.dcp_sharded,
        {name: by_layer.get(name, spec) for name in group.layer_names},
    )


def has_non_causal_layers(vllm_config: VllmConfig, kv_cache_config: KVCacheConfig) -> bool:
    """Return whether the model attends to its prompt in both directions."""
    # Since 0.35, specs have no non_causal flag. Such models reject connectors, except for HRM-Text.
    flagged = any(getattr(group.policy, "non_causal", False) for group in cache_groups(kv_cache_config))
    return flagged or "HrmTextForCausalLM" in vllm_config.model_config.architectures


def has_extensible_cache(vllm_config: VllmConfig) -> bool:
    """Return whether vLLM creates connectors only after it has captured its CUDA graphs."""
    return bool(getattr(vllm_config.cache_config, "enable_extensible_kv_cache", False))


def hash_lookahead(vllm_config: VllmConfig) -> int:
    """Return how many tokens after a block its hash covers. Since 0.33, some do with EAGLE and MTP."""
    return int(getattr(vllm_config, "num_hash_lookahead_tokens", 0))


def refuses_hits(request: Request) -> bool:
    """Return whether vLLM would discard a connector's hit, as for a request that wants its prompt's logprobs."""
    if hasattr(request, "skip_reading_external_kv"):  # it also covers a request whose load has failed
        return bool(request.skip_reading_external_kv)
    return bool(getattr(request, "skip_reading_prefix_cache", False))


def hashes_cover_drafts() -> bool:
    """Return whether a block's hash covers every token on which a draft's entries in it depend."""
    return current() >= (0, 33)


def spread_kernel_blocks(layer: str, spec: AttentionSpec, backend: type[AttentionBackend]) -> int:
    """Return over how many kernel blocks a backend spreads a padded page that connectors see as one block.

    This follows AttentionGroup.map_kv_cache_to_kernel_blocks. In 0.32, all padding comes after the last one.
    """
    from vllm.v1.worker.utils import select_common_block_size

    is_mappable = spec.tokens_per_state > 1 or not getattr(spec, "uses_slot_mapping", True)
    if current() == (0, 32) or not is_mappable:
        return 1
    by_layer = {"layer_names": [[layer]]} if hasattr(backend, "get_supported_kernel_block_sizes_for_layers") else {}
    return int(spec.block_size // select_common_block_size(spec.block_size, [backend], [spec], **by_layer))


def cache_reply_state(manager: KVCacheManager, group: int, request: Request) -> None:
    """Make vLLM mark the state at the last block boundary of a reply, as it does since 0.35 when it frees it."""
    getattr(manager.coordinator.single_type_managers[group], "cache_blocks_on_free", lambda _: None)(request)


def tier_request_context() -> Any:
    """Return a secondary tier's default answer to on_new_request. Its type changed in 0.35."""
    from vllm.v1.kv_offload.tiering import base

    return getattr(base, "SecondaryTierRequestContext", base.RequestOffloadingContext)()


def allocate_rows(job: TransferJob) -> bool:
    """Give a load its rows in the host region, and return whether it has any. Before 0.36, vLLM does that."""
    return (not hasattr(job, "materialize") or job.materialize()) and len(job.keys) > 0


def offload_keys(req_context: ReqContext) -> list[OffloadKey]:
    """Return a request's offload keys, in the order of each group's chain."""
    if hasattr(req_context, "get_prefix_keys"):  # in 0.36, the scheduler no longer fills the private field
        return list(req_context.get_prefix_keys(None))
    return list(req_context._offload_key_positions)
