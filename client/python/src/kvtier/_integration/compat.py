"""Startup checks that an installed engine has the classes and fields that the adapters use.

A renamed field would otherwise fail in a running engine, or go unnoticed. For example, two users
would share pages if the salt were missing from their keys.
"""

from __future__ import annotations

import dataclasses
import importlib
import inspect
import logging
from collections.abc import Sequence

from kvtier.errors import IncompatibleError

log = logging.getLogger("kvtier")

Requirements = dict[str, tuple[str, ...]]  # "module:class" to the attributes used

SGLANG: Requirements = {
    "sglang.srt.runtime_context:get_context": (),
    "sglang.srt.runtime_context:RuntimeContext": ("overrides_log", "resolved_server_args_dict", "server_args"),
    "sglang.srt.speculative.spec_info:SpeculativeAlgorithm": ("from_string", "is_eagle"),
    "sglang.srt.server_args:ServerArgs": (
        *("weight_version", "model_path", "revision", "download_dir", "load_format", "context_length"),
        *("dtype", "quantization", "modelopt_quant", "quantization_param_path", "kv_cache_dtype"),
        *("json_model_override_args", "enable_lora", "lora_paths", "mamba_ssm_dtype", "mm_process_config"),
        *("served_model_name", "model_impl", "speculative_algorithm", "device", "tp_size"),
        *("elastic_ep_backend", "enable_memory_saver", "enable_weights_cpu_backup"),
        *("speculative_draft_model_path", "speculative_draft_model_revision"),
        *("speculative_draft_kv_cache_dtype", "speculative_draft_model_quantization"),
    ),
    "sglang.srt.model_loader.loader:loaded_checkpoint_files": (),
    "sglang.srt.plugins.hook_registry:HookRegistry": ("register", "apply_hooks"),
    "sglang.srt.managers.scheduler_components.weight_updater:SchedulerWeightUpdaterManager": ("_observe_weight_load",),
    "sglang.srt.managers.scheduler_components.weight_updater:_import_static_state": (),
    "sglang.srt.model_executor.model_runner_components.weight_updater:WeightUpdater": (
        *("begin_weight_update", "end_weight_update"),
    ),
    "sglang.srt.model_executor.weight_checker:WeightChecker": ("_reset_tensors",),
    "sglang.srt.mem_cache.unified_radix_cache:UnifiedRadixCache": ("_checkpoint_into_tree",),
}
SGLANG_LINKER: Requirements = {
    "sglang.srt.arg_groups.model_override_base:model_config_of": (),
    "sglang.srt.mem_cache.cache_init_params:CacheInitParams": (
        *("token_to_kv_pool_allocator", "page_size", "is_eagle", "tree_slots"),
        *("tp_cache_group", "attn_tp_cache_group", "attn_cp_size"),
        *("mtp_draft_device_pools", "sidecar_draft_device_pools", "mtp_draft_mamba_pools"),
    ),
    "sglang.srt.mem_cache.hicache_storage:PoolTransfer": ("name", "keys", "device_indices"),
    "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler:DevicePoolEntry": (
        *("name", "indices_from_pool", "device_pool", "kv_buffer", "buffer_meta", "placement", "tp_replicated"),
    ),
    "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler:_mamba_device_pool_entry": (),
    "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler:_mha_device_pool_entry": (),
    "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler:resolve_hybrid_device_pool_group": (),
    "sglang.srt.mem_cache.unified_cache.unified_cache_linker:UnifiedCacheLinker": (
        *("load_mode", "prefetch_async_lookup", "record_transfer_ready"),
        *("submit_lookup", "select_prefetch_path", "prefetch"),
    ),
    "sglang.srt.mem_cache.unified_cache.unified_cache_linker:UnifiedCacheLinkerWrapper": (
        *("cache", "prefetch", "_start_prefetch_load", "_offload_node"),
    ),
    "sglang.srt.observability.req_time_stats:SchedulerReqTimeStats": ("scheduler_recv_time",),
}
SGLANG_STORAGE: Requirements = {
    "sglang.srt.disaggregation.decode_kvcache_offload_manager:DecodeKVCacheOffloadManager": ("_compute_prefix_hash",),
    "sglang.srt.managers.req:Req": ("full_untruncated_fill_ids",),
    "sglang.srt.mem_cache.hicache_storage:HiCacheStorageConfig": (
        *("model_name", "extra_config", "is_mla_model", "is_rank_replicated", "is_storage_writer"),
        *("unified_suffixes", "unified_pool_plans"),
        *("tp_rank", "tp_size", "pp_rank", "pp_size", "attn_cp_rank", "attn_cp_size", "dcp_rank", "dcp_size"),
    ),
    "sglang.srt.mem_cache.hicache_storage:PoolName": ("KV",),
    "sglang.srt.mem_cache.hicache_storage:PoolTransfer": ("name", "keys", "host_indices", "hit_policy"),
    "sglang.srt.mem_cache.hicache_storage:PoolTransferResult": (
        "kv_hit_pages",
        "extra_pool_hit_pages",
        "restorable_prefix_pages",
    ),
    "sglang.srt.mem_cache.pool_host.base:HostKVCache": (
        *("clear", "stores_page_envelope", "storage_format_tag", "layout", "dtype", "page_size", "size_per_token"),
        *("start_layer", "get_data_page", "get_dummy_flat_data_page", "set_from_flat_data_page"),
    ),
    "sglang.srt.mem_cache.pool_host.mha:MHATokenToKVPoolHost": ("get_page_buffer_meta",),
}
LMCACHE: Requirements = {
    "lmcache.v1.distributed.api:ObjectKey": (
        *("chunk_hash", "model_name", "kv_rank", "object_group_id", "cache_salt", "extra_attributes"),
    ),
    "lmcache.v1.distributed.api:MemoryLayoutDesc": ("shapes", "dtypes"),
    "lmcache.v1.memory_management:MemoryObj": ("get_shapes", "get_dtypes", "get_size", "byte_array"),
    "lmcache.v1.distributed.l2_adapters.base:L2AdapterInterface": (
        "_notify_keys_stored",
        "_notify_keys_accessed",
        "_notify_keys_deleted",
    ),
}
LMCACHE_CONNECTOR: Requirements = {
    "lmcache.integration.vllm.lmcache_mp_connector:LMCacheMPConnector": ("_get_or_create_request_tracker",),
    "lmcache.integration.vllm.lmcache_mp_metadata:LMCacheMPRequestTracker": ("request_configs",),
}


def check_engine(adapter: type, required: Requirements, supported: str, other_problems: Sequence[str] = ()) -> None:
    """Raise IncompatibleError if adapter lacks an abstract method or the engine lacks a requirement.

    `supported` names the engine and its supported versions, such as "LMCache 0.5.7".
    `other_problems` lists incompatibilities that the caller has already found.
    """
    unimplemented = [f"{name} is not implemented" for name in sorted(getattr(adapter, "__abstractmethods__", ()))]
    problems = [*unimplemented, *_find_missing(required), *other_problems]
    if problems:
        version = importlib.import_module(next(iter(required)).partition(".")[0]).__version__
        raise IncompatibleError(
            f"{supported.split()[0]} {version} is incompatible with {adapter.__name__}: "
            f"{', '.join(problems)}; this adapter works with {supported}"
        )


def run_without_cache(reason: str, fatal: bool) -> None:
    """Announce that an engine of an untested release gets no cache. Raises IncompatibleError if that is fatal."""
    if fatal:
        raise IncompatibleError(reason)
    log.error("running WITHOUT the cache: %s", reason)


def _find_missing(required: Requirements) -> list[str]:
    """Describe each required class or attribute that the installed engine lacks."""
    missing = []
    for path, attributes in required.items():
        module, _, name = path.partition(":")
        try:
            cls = getattr(importlib.import_module(module), name)
        except (ImportError, AttributeError):
            missing.append(f"no {module}.{name}")
            continue
        missing += [f"no {field} in {name}" for field in attributes if not _has_attribute(cls, field)]
    return missing


def _has_attribute(cls: type, name: str) -> bool:
    """Return whether name is a class attribute, a dataclass field or a name that __init__ uses."""
    if hasattr(cls, name):
        return True
    if dataclasses.is_dataclass(cls):
        return name in {field.name for field in dataclasses.fields(cls)}
    code = getattr(inspect.unwrap(cls.__init__), "__code__", None)  # type: ignore[misc]
    return code is not None and name in code.co_names  # assigned in __init__
