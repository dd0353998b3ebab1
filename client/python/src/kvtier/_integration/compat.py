"""Startup checks that an installed engine has the classes and fields that the adapters use.

A renamed field would otherwise fail in a running engine, or go unnoticed. For example, two users
would share pages if the salt were missing from their keys.
"""

from __future__ import annotations

import dis
import functools
import importlib
import inspect
import logging
import pkgutil
import re
import sys
from collections.abc import Sequence
from types import CodeType
from typing import Any

from kvtier._integration.releases import Version, is_unknown, parse_version
from kvtier.errors import IncompatibleError

log = logging.getLogger("kvtier")

# Maps "module:class", or "module:" for the module itself, to the attributes used. A class or attribute
# that only some releases have ends with its bounds, as in "name>=0.35<0.36".
# test_engine_interfaces.py keeps the tables complete.
Requirements = dict[str, tuple[str, ...]]

SGLANG: Requirements = {
    "sglang.srt.runtime_context:": ("get_context", "get_parallel", "get_exec", "get_disagg"),
    "sglang.srt.runtime_context:ParallelContext": ("dp_rank",),
    "sglang.srt.runtime_context:RuntimeContext": ("overrides_log", "resolved_server_args_dict", "server_args"),
    "sglang.srt.speculative.spec_info:SpeculativeAlgorithm": ("from_string", "is_eagle"),
    "sglang.srt.server_args:ServerArgs": (
        *("weight_version", "model_path", "revision", "download_dir", "load_format", "context_length"),
        *("dtype", "quantization", "modelopt_quant", "quantization_param_path", "kv_cache_dtype"),
        *("json_model_override_args", "enable_lora", "lora_paths", "mamba_ssm_dtype", "mm_process_config"),
        *("served_model_name", "model_impl", "speculative_algorithm", "device", "tp_size", "dp_size"),
        *("pp_size", "nnodes", "page_size", "attention_backend", "linear_attn_backend", "speculative_eagle_topk"),
        *("mamba_radix_cache_strategy", "uses_mamba_radix_cache", "resolved_dict"),
        *("enable_return_routed_experts", "enable_return_indexer_topk", "dllm_algorithm"),
        *("enable_nvidia_megakernel", "enable_amd_monokernel", "enable_hierarchical_cache", "dcp_size"),
        *("elastic_ep_backend", "enable_memory_saver", "enable_weights_cpu_backup", "disaggregation_mode"),
        *("speculative_draft_model_path", "speculative_draft_model_revision"),
        *("speculative_draft_kv_cache_dtype", "speculative_draft_model_quantization"),
        *("speculative_draft_load_format", "model_loader_extra_config", "modelexpress_config", "weight_cache_mode"),
        *("remote_instance_weight_loader_seed_instance_ip", "remote_instance_weight_loader_seed_instance_service_port"),
        *("uno_lora_path", "kt_weight_path", "modelopt_checkpoint_restore_path"),
        *("decrypted_config_file", "decrypted_draft_config_file", "disaggregation_decode_enable_offload_kvcache"),
    ),
    "sglang.srt.arg_groups.model_override_base:model_config_of": (),
    "sglang.srt.arg_groups.model_override_base:ResolvedView": (),
    "sglang.srt.arg_groups.overrides:collect_model_override_declarations": (),
    "sglang.srt.arg_groups.overrides:declare_resolution": ("_resolved_overrides",),
    "sglang.srt.environ:envs": (),
    "sglang.srt.environ:EnvField": ("default", "get"),
    "sglang.srt.mem_cache.platform_kv_cache_dtype:registered_kv_cache_storage_dtype": (),
    "sglang.srt.arg_groups.overrides:supports_mamba_cache_extra_buffer": (),
    "sglang.srt.configs.model_config:ModelConfig": ("hf_config",),
    "sglang.srt.mem_cache.registry:create_unified_radix_cache": (),
    "sglang.srt.lora.lora_registry:LoRARef": ("deterministic_id", "lora_name", "lora_path"),
    "sglang.srt.model_loader.loader:loaded_checkpoint_files": (),
    "sglang.srt.plugins.hook_registry:HookRegistry": ("register", "apply_hooks"),
    "sglang.srt.plugins.hook_registry:HookType": ("BEFORE", "AFTER", "AROUND"),
    "sglang.srt.managers.scheduler:Scheduler": (
        *("tp_worker", "draft_worker", "weight_updater", "attach_hicache_storage_wrapped", "forward_ct", "tree_cache"),
    ),
    "sglang.srt.managers.tp_worker:TpModelWorker": ("weight_update_runners",),
    "sglang.srt.model_executor.model_runner:ModelRunner": ("model",),
    "sglang.srt.managers.scheduler_components.pause_state:PauseState": ("resume",),
    "sglang.srt.managers.scheduler_components.flush_wrapper:SchedulerFlushWrapper": ("handle",),
    "sglang.srt.managers.scheduler_components.weight_updater:SchedulerWeightUpdaterManager": (
        *("_observe_weight_load", "resume_memory_occupation", "offload_tags"),
    ),
    "sglang.srt.managers.scheduler_components.weight_updater:_import_static_state": (),
    "sglang.srt.model_executor.model_runner_components.weight_updater:WeightUpdater": (
        *("begin_weight_update", "end_weight_update"),
    ),
    "sglang.srt.model_executor.weight_checker:WeightChecker": ("_reset_tensors",),
    "sglang.srt.mem_cache.unified_radix_cache:UnifiedRadixCache": (
        *("_checkpoint_into_tree", "tree_core", "page_size", "_all_reduce_attn_groups"),
    ),
    "sglang.srt.mem_cache.unified_cache.unified_tree_core:UnifiedTreeCore": (
        *("get_prefix_hash_values", "get_hash_values", "is_eagle"),
    ),
    "sglang.srt.mem_cache.radix_cache:RadixKey": ("from_req", "page_aligned"),
    "sglang.srt.mem_cache.utils:get_storage_hash_str": (),
    "sglang.srt.managers.req:Req": (
        *("full_untruncated_fill_ids", "last_node", "session_id", "sampling_params", "time_stats", "rid"),
        "routing_key",
    ),
    "sglang.srt.sampling.sampling_params:SamplingParams": ("custom_params",),
}
SGLANG_LINKER: Requirements = {
    "sglang.srt.server_args:ServerArgs": ("enable_int8_mamba_checkpoint",),
    "sglang.srt.configs.model_config:ModelConfig": ("get_total_num_kv_heads", "get_swa_num_kv_heads"),
    "sglang.srt.model_executor.model_runner:ModelRunner": ("model_config", "token_to_kv_pool"),
    "sglang.srt.speculative.base_spec_worker:BaseSpecWorker": ("_draft_model_runners",),
    "sglang.srt.runtime_context:ParallelContext": ("dcp_enabled", "attn_dcp_size"),
    "sglang.srt.managers.scheduler_components.request_list:IndexedReqList": ("_items",),
    "sglang.srt.mem_cache.kv.plan:TreeSlot": ("component", "window"),
    "sglang.srt.mem_cache.allocator.base:BaseTokenToKVPoolAllocator": ("get_kvcache", "state"),
    "sglang.srt.mem_cache.hicache_storage:PoolName": ("KV", "SWA"),
    "sglang.srt.mem_cache.memory_pool:KVCache": (
        *("dtype", "page_size", "layer_num", "start_layer", "follows_target_swa_ids"),
    ),
    "sglang.srt.mem_cache.memory_pool:MHATokenToKVPool": (
        "head_num",
        "head_dim",
        "kv_cache_layout",
        "k_buffer",
        "v_buffer",
    ),
    "sglang.srt.mem_cache.memory_pool:MLATokenToKVPool": ("kv_buffer", "kv_lora_rank", "qk_rope_head_dim"),
    "sglang.srt.mem_cache.memory_pool:MambaPool": ("mamba_cache",),
    "sglang.srt.mem_cache.memory_pool:MambaPool.State": ("temporal",),
    "sglang.srt.mem_cache.memory_pool:MiniMaxSparseKVPool": ("main_pool", "index_kv_pool", "index_k_pool"),
    "sglang.srt.mem_cache.memory_pool:MHATokenToKOnlyPool": ("head_num", "k_buffer"),
    "sglang.srt.mem_cache.kv.state_storage:StateStorage": ("pool",),
    "sglang.srt.mem_cache.memory_pool:HybridLinearKVPool": ("full_kv_pool",),
    "sglang.srt.mem_cache.swa_memory_pool:SWAKVPool": ("full_kv_pool", "swa_kv_pool"),
    "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler:DevicePoolGroup": ("entries", "rank_replicated"),
    "sglang.srt.mem_cache.unified_cache.unified_cache_linker:TransferReady": ("synchronize_indices",),
    "sglang.srt.mem_cache.unified_cache.unified_cache_linker": ("device_module",),
    "sglang.srt.mem_cache.unified_cache.unified_cache_linker:_ExternalCachePrefetch": (
        *("anchor_node_id", "req", "key", "hashes", "device_hit_len", "lookup_future", "discard"),
    ),
    "sglang.srt.mem_cache.unified_cache.unified_cache_linker:_PendingOffload": (
        *("lock_node_id", "lock_params", "publish_node_ids", "queued_at"),
    ),
    "sglang.srt.mem_cache.cache_init_params:CacheInitParams": (
        *("token_to_kv_pool_allocator", "page_size", "is_eagle", "tree_slots"),
        *("tp_cache_group", "attn_tp_cache_group", "attn_cp_size"),
        *("chunked_prefill_size",),
        *("mtp_draft_device_pools", "sidecar_draft_device_pools", "mtp_draft_mamba_pools"),
    ),
    "sglang.srt.mem_cache.hicache_storage:PoolTransfer": ("name", "keys", "device_indices"),
    "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler:DevicePoolEntry": (
        *("name", "indices_from_pool", "device_pool", "kv_buffer", "buffer_meta", "placement", "tp_replicated"),
        "dcp_sharded",
    ),
    "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler:_mamba_device_pool_entry": (),
    "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler:_mha_device_pool_entry": (),
    "sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler:resolve_hybrid_device_pool_group": (),
    "sglang.srt.mem_cache.unified_cache.unified_cache_linker:UnifiedCacheLinker": (
        *("load_mode", "prefetch_async_lookup", "record_transfer_ready", "publishes_inserted_kv"),
        "prefetch_policy",
        *("submit_lookup", "select_prefetch_path", "prefetch", "lookup", "load", "offload", "reset", "close"),
        *("start_layer_wise_loading", "finish_layer_wise_loading", "cancel_queued_load"),
        *("num_completed_offloads", "pop_completed_offload"),
    ),
    "sglang.srt.mem_cache.unified_cache.unified_cache_linker:UnifiedCacheLinkerWrapper": (
        *("cache", "prefetch", "_start_prefetch_load", "_offload_node", "cache_linker", "commit_completed_offloads"),
        *("_finish_prefetch", "check_prefetch_events", "prefetches", "pending_offloads", "next_offload_seq"),
        *("pending_publications", "_finish_publications", "_windows", "release_request"),
    ),
    "sglang.srt.mem_cache.unified_radix_cache:UnifiedRadixCache": (
        *("linker", "components", "tree_components", "insert", "touch_prefix", "root_node_handle"),
        *("inc_lock_ref", "dec_lock_ref", "match_prefix", "check_hicache_events", "_commit_linker_offloads"),
        *("_evict", "_evict_device_leaf"),
    ),
    "sglang.srt.mem_cache.unified_cache.unified_tree_core:UnifiedTreeCore": (
        *("collect_path_info", "collect_full_device_indices", "get_parent_node_id", "get_component_device_value"),
        "build_external_linker_offload_transfers",
    ),
    "sglang.srt.mem_cache.unified_cache.unified_tree_core_interface:TreePathNodeInfo": (
        *("node_id", "path_start", "path_end", "num_children"),
    ),
    "sglang.srt.mem_cache.unified_cache.components.swa:SWAComponent": ("sliding_window_size", "window_sub_pool"),
    "sglang.srt.mem_cache.base_prefix_cache:InsertParams": ("key", "session_id"),
    "sglang.srt.mem_cache.base_prefix_cache:InsertResult": ("last_device_node", "prefix_len"),
    "sglang.srt.mem_cache.base_prefix_cache:IncLockRefResult": ("to_dec_params",),
    "sglang.srt.environ:envs": ("SGLANG_RADIX_FORCE_MISS",),
    "sglang.srt.mem_cache.common:": ("storage_prefetch_end",),
    "sglang.srt.mem_cache.base_prefix_cache:MatchPrefixParams": ("req",),
    "sglang.srt.mem_cache.base_prefix_cache:MatchResult": (
        *("device_prefix_len", "last_device_node", "host_hit_length", "_replace"),
    ),
    "sglang.srt.mem_cache.prefill_budget:PrefillBudget": ("reserve", "has_state_slots", "prepare_state_slots"),
    "sglang.srt.managers.scheduler_components.prefill_admission:AddReqResult": (
        *("CONTINUE", "NO_TOKEN", "OTHER", "UNSCHEDULABLE"),
    ),
    "sglang.srt.managers.scheduler_components.prefill_admission:_PrefillAdmission": ("is_chunked",),
    "sglang.srt.managers.scheduler_components.prefill_admission:PrefillAdder": (
        *("_select_prefill_admission", "_swa_new_tokens", "tree_cache", "memory_budget", "can_run_list"),
        *("running_batch", "rem_chunk_tokens", "kv_awaiting_transfer"),
    ),
    "sglang.srt.disaggregation.prefill:PrefillBootstrapQueue": ("queue", "room_waiters"),
    "sglang.srt.managers.req:Req": (
        *("positional_embed_overrides", "refresh_fill_ids", "_compute_max_prefix_len"),
        *("linker_offload_skip_prefix_len", "cache_request_handle", "owner_list", "priority", "finished"),
        *("beam_group", "resumable_by_reprefill", "prefix_len", "extend_end", "origin_input_ids", "output_ids"),
        *("host_hit_length", "bidir_prefix_len", "lora_id", "is_retracted"),
    ),
    "sglang.srt.mem_cache.unified_cache.linker_factory:get_startup_linker_config": (),
    "sglang.srt.runtime_context:get_schedule": (),
    "sglang.srt.arg_groups.fields.schedule:Schedule": ("launches_before_result",),
    "sglang.srt.managers.scheduler:Scheduler": (
        *("running_batch", "last_batch", "chunked_req", "waiting_queue", "pause_state", "get_num_allocatable_reqs"),
        *("enable_priority_scheduling", "schedule_low_priority_values_first", "_drop_unadmitted_match"),
        *("enable_lora", "can_schedule_lora_req", "max_total_num_tokens", "disagg_prefill_bootstrap_queue"),
        "process_paused_linker_io",
    ),
    "sglang.srt.managers.scheduler_components.pause_state:PauseState": ("paused",),
    "sglang.srt.managers.schedule_batch:ScheduleBatch": (
        *("reqs", "tree_cache", "forward_mode", "extend_num_tokens", "check_decode_mem", "batch_is_full"),
        *("prefix_lens", "extend_lens"),
    ),
    "sglang.srt.model_executor.forward_batch_info:ForwardMode": ("is_extend",),
    "sglang.srt.observability.req_time_stats:SchedulerReqTimeStats": ("scheduler_recv_time",),
}
SGLANG_STORAGE: Requirements = {
    "sglang.srt.runtime_context:ParallelContext": ("attn_tp_rank",),
    "sglang.srt.disaggregation.decode_kvcache_offload_manager:DecodeKVCacheOffloadManager": ("_compute_prefix_hash",),
    "sglang.srt.mem_cache.hicache_storage:HiCacheStorage": (
        *("mem_pool_host", "register_mem_pool_host", "register_mem_host_pool_v2", "clear", "get", "set", "exists"),
        *("batch_exists", "batch_get", "batch_set", "batch_get_v1", "batch_set_v1"),
        *("batch_exists_v2", "batch_get_v2", "batch_set_v2", "requires_rank_local_backup"),
    ),
    "sglang.srt.mem_cache.hicache_storage:HiCacheStorageExtraInfo": ("prefix_keys",),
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
        "empty",
    ),
    "sglang.srt.mem_cache.pool_host.base:HostKVCache": (
        *("clear", "stores_page_envelope", "storage_format_tag", "layout", "dtype", "page_size", "size_per_token"),
        *("start_layer", "get_data_page", "get_dummy_flat_data_page", "set_from_flat_data_page"),
    ),
    "sglang.srt.mem_cache.pool_host.mha:MHATokenToKVPoolHost": (
        "get_page_buffer_meta",
        "head_num",
        "head_dim",
        "layer_num",
    ),
    "sglang.srt.mem_cache.pool_host.mamba:MambaPoolHost": ("num_mamba_layers",),
}
LMCACHE: Requirements = {
    "lmcache.v1.distributed.api:ObjectKey": (
        *("chunk_hash", "model_name", "kv_rank", "object_group_id", "cache_salt", "extra_attributes"),
    ),
    "lmcache.v1.distributed.api:MemoryLayoutDesc": ("shapes", "dtypes"),
    "lmcache.v1.distributed.api:MemoryResidency": ("REMOTE",),
    "lmcache.v1.distributed.api:MemorySegment": ("STORAGE",),
    "lmcache.v1.distributed.api:MemoryTags": (),
    "lmcache.v1.distributed.internal_api:L2StoreResult": (),
    "lmcache.v1.platform.event_notifier:create_event_notifier": (),
    "lmcache.v1.platform.event_notifier:EventNotifier": ("fileno", "notify", "close"),
    "lmcache.lmcache_native:Bitmap": ("set", "test"),
    "lmcache.v1.memory_management:MemoryObj": ("get_shapes", "get_dtypes", "get_size", "byte_array"),
    "lmcache.v1.distributed.l2_adapters.base:L2AdapterInterface": (
        *("_notify_keys_stored", "_notify_keys_accessed", "_notify_keys_deleted", "get_memory_tags", "report_status"),
        *("submit_store_task", "pop_completed_store_tasks", "get_store_event_fd", "delete", "close"),
        *("submit_lookup_and_lock_task", "query_lookup_and_lock_result", "get_lookup_and_lock_event_fd"),
        *("submit_load_task", "query_load_result", "get_load_event_fd", "submit_unlock"),
    ),
}
LMCACHE_CONNECTOR: Requirements = {
    "lmcache.integration.vllm.lmcache_mp_connector:LMCacheMPConnector": (
        *("_get_or_create_request_tracker", "request_trackers", "on_new_request", "get_num_new_matched_tokens"),
        *("build_connector_meta", "shutdown"),
    ),
    "lmcache.integration.vllm.lmcache_mp_metadata:LMCacheMPRequestTracker": ("request_configs", "cache_salt"),
}


def check_engine(adapter: type, required: Requirements, supported: str, other_problems: Sequence[str] = ()) -> None:
    """Raise IncompatibleError if adapter lacks an abstract method or the engine lacks a requirement.

    `supported` names the engine and its supported versions, such as "LMCache 0.5.7".
    `other_problems` lists incompatibilities that the caller has already found.
    """
    unimplemented = [f"{name} is not implemented" for name in sorted(getattr(adapter, "__abstractmethods__", ()))]
    problems = [*unimplemented, *find_missing(required), *other_problems]
    if problems:
        version = _engine_version(next(iter(required)))
        raise IncompatibleError(
            f"{supported.split()[0]} {version} is incompatible with {adapter.__name__}: "
            f"{', '.join(problems)}; this adapter works with {supported}"
        )


def run_without_cache(reason: str, fatal: bool) -> None:
    """Announce that an engine of an untested release gets no cache. Raises IncompatibleError if that is fatal."""
    if fatal:
        raise IncompatibleError(reason)
    log.error("running WITHOUT the cache: %s", reason)


def merge(*tables: Requirements) -> Requirements:
    merged: Requirements = {}
    for table in tables:
        for path, attributes in table.items():
            merged[path] = merged.get(path, ()) + attributes
    return merged


def _engine_version(path: str) -> str:
    return str(importlib.import_module(re.split("[.:]", path)[0]).__version__)


def find_missing(required: Requirements) -> list[str]:
    """Describe each required class or attribute that the installed engine lacks."""
    missing = []
    for entry, attributes in required.items():
        installed = _engine_version(entry)
        version = (sys.maxsize,) if is_unknown(installed) else parse_version(installed)  # taken to be recent
        if not (path := _name_in_release(entry, version)):
            continue
        try:
            owner = pkgutil.resolve_name(path)
        except (ImportError, AttributeError):
            missing.append(f"no {path.rstrip(':').replace(':', '.')}")
            continue
        names = filter(None, (_name_in_release(attribute, version) for attribute in attributes))
        label = path.rstrip(":").rpartition(":")[2]
        missing += [f"no {name} in {label}" for name in names if not _has_attribute(owner, name)]
    return missing


def _name_in_release(entry: str, version: Version) -> str:
    """Return an entry without its bounds, or "" if they exclude this version."""
    name, *bounds = re.split("(>=|<)", entry)
    for operator, bound in zip(bounds[::2], bounds[1::2], strict=True):
        if (version >= parse_version(bound)) != (operator == ">="):
            return ""
    return name


def _has_attribute(owner: Any, name: str) -> bool:
    """Return whether an object has an attribute, or a class or function gives it to objects."""
    if hasattr(owner, name):
        return True
    if inspect.isfunction(owner):
        return _sets_attribute(owner, name)
    return any(
        name in inspect.get_annotations(cls) or any(_sets_attribute(member, name) for member in vars(cls).values())
        for cls in getattr(owner, "__mro__", ())
    )


def _sets_attribute(function: Any, name: str) -> bool:
    """Return whether a function assigns an attribute, or registers it as a PyTorch buffer."""
    if not inspect.isfunction(function):
        return False
    code = inspect.unwrap(function).__code__
    if "register_buffer" in code.co_names and name in code.co_consts:
        return True
    return name in code.co_names and name in _assigned_attributes(code)


@functools.cache
def _assigned_attributes(code: CodeType) -> frozenset[str]:
    """Return the attributes that code assigns. Disassembling is slow, and a constructor is asked about many names."""
    return frozenset(step.argval for step in dis.get_instructions(code) if step.opname == "STORE_ATTR")
