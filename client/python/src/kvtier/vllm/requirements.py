"""What the adapters use of vLLM, for their startup checks. test_engine_interfaces.py keeps these complete."""

from __future__ import annotations

from kvtier._integration.compat import Requirements, merge

_BASE = "vllm.distributed.kv_transfer.kv_connector.v1.base"
_MANAGERS = "vllm.v1.core.single_type_kv_cache_manager"
_SPECS = "vllm.v1.kv_cache_interface"

# The engine's identity, which all three adapters describe.
_CONFIG: Requirements = {
    "vllm.config:VllmConfig": (
        *("model_config", "cache_config", "parallel_config", "load_config", "lora_config", "attention_config"),
        *("speculative_config", "kv_transfer_config", "num_hash_lookahead_tokens>=0.33", "additional_config"),
        *("device_config", "ec_transfer_config", "offload_config", "instance_id", "_resolve_mm_embedding_inputs"),
    ),
    "vllm.renderers.online_renderer:>=0.36": ("_has_prompt_token_id_reuse_connector",),
    "vllm.renderers.base:BaseRenderer>=0.36": ("config",),
    "vllm.config:ModelConfig": (
        *("model", "model_weights", "served_model_name", "revision", "seed", "architectures", "hf_config", "dtype"),
        *("quantization", "quantization_config", "model_class_overrides", "multimodal_config"),
        *("max_model_len", "original_max_model_len", "get_and_verify_max_len", "is_prefix_caching_supported"),
        *("try_get_generation_config", "override_generation_config", "is_moe", "code_revision", "model_impl"),
        *("is_hybrid", "is_attention_free"),
    ),
    "vllm.envs:": ("environment_variables",),
    "vllm.config:CacheConfig": ("enable_prefix_caching", "enable_extensible_kv_cache>=0.34"),
    "vllm.config:ParallelConfig": ("data_parallel_index", "data_parallel_size", "enable_eplb"),
    "vllm.config:LoadConfig": ("load_format", "model_loader_extra_config", "download_dir"),
    "vllm.config:OffloadConfig": ("prefetch",),
    "vllm.config:PrefetchOffloadConfig": ("offload_group_size",),
    "vllm.config:DeviceConfig": ("device_type",),
    "vllm.config:LoRAConfig": (
        "lora_dtype",
        "target_modules",
        "enable_tower_connector_lora",
        "enable_embedding_modules>=0.35",
    ),
    "vllm.config:MultiModalConfig": ("mm_processor_cache_gb",),
    "vllm.config:SpeculativeConfig": ("method", "draft_model_config", "draft_load_config", "kv_cache_dtype"),
    "vllm.config:KVTransferConfig": ("kv_connector", "kv_connector_extra_config", "kv_role"),
    "vllm.platforms:current_platform": ("device_name", "get_device_capability"),
    f"{_BASE}:KVConnectorRole": ("SCHEDULER",),
    "vllm.v1.request:Request": (
        *("request_id", "cache_salt", "lora_request", "mm_features", "prompt_embeds", "kv_transfer_params"),
        *("skip_reading_prefix_cache<0.33", "skip_reading_external_kv>=0.36"),  # the releases between have either
    ),
    # The KV cache's groups, which 0.35 has reorganized.
    f"{_SPECS}:KVCacheConfig": ("kv_cache_groups",),
    f"{_SPECS}:KVCacheSpec": ("block_size", "dcp_sharded"),
    f"{_SPECS}:": ("get_kv_cache_spec_kind<0.35",),
    f"{_SPECS}:KVCacheGroupSpec<0.35": ("kv_cache_spec", "layer_names"),
    f"{_SPECS}:UniformTypeKVCacheSpecs<0.35": ("kv_cache_specs",),
    f"{_SPECS}:FullAttentionSpec<0.35": ("non_causal",),
    f"{_SPECS}:MambaSpec<0.35": ("mamba_cache_mode",),
    "vllm.v1.kv_cache_spec_registry:KVCacheSpecRegistry<0.35": ("get_manager_class",),
    f"{_SPECS}:KVCacheGroup>=0.35": (
        *("manager_config", "manager_cls", "block_size", "dcp_sharded", "kv_cache_specs", "distinct_specs<0.36"),
    ),
    f"{_SPECS}:ManagerConfig>=0.35": ("params",),
    f"{_MANAGERS}:": ("get_kv_cache_kind>=0.35",),
    f"{_MANAGERS}:MambaManager.Params>=0.35": ("enable_prefix_caching",),
    f"{_SPECS}:AttentionSpec": ("tokens_per_state", "uses_slot_mapping>=0.36"),
    "vllm.v1.worker.utils:": ("select_common_block_size",),
    "vllm.v1.attention.backend:AttentionBackend": ("get_supported_kernel_block_sizes_for_layers>=0.36",),
    f"{_MANAGERS}:MambaManager": ("cache_blocks_on_free>=0.35",),
    "vllm.v1.core.kv_cache_manager:KVCacheManager": ("coordinator",),
    "vllm.v1.core.kv_cache_coordinator:KVCacheCoordinator": ("single_type_managers", "find_longest_cache_hit"),
}

# What `plugin`, `weights` and `loaded` use, in every adapter that runs inside vLLM.
_WEIGHTS: Requirements = {
    "vllm.distributed.kv_transfer.kv_connector.factory:KVConnectorFactory": ("register_connector",),
    "vllm.v1.engine.core:EngineCore": (
        *("_initialize_kv_caches", "vllm_config", "model_executor", "scheduler", "collective_rpc"),
        *("reset_prefix_cache", "reset_encoder_cache", "resume_scheduler", "wake_up", "set_weight_version"),
        *("add_lora", "remove_lora"),
    ),
    "vllm.v1.executor.abstract:Executor": ("collective_rpc", "is_sleeping"),
    "vllm.v1.worker.worker_base:WorkerWrapperBase": ("init_device",),
    "vllm.v1.worker.worker_base:WorkerBase": ("get_model", "add_lora", "model_runner"),
    "vllm.v1.worker.gpu_worker:Worker": ("get_draft_model",),
    "vllm.v1.worker.lora_model_runner_mixin:LoRAModelRunnerMixin": ("lora_manager",),
    "vllm.lora.worker_manager:WorkerLoRAManager": ("_adapter_manager",),
    "vllm.model_executor.layers.utils:": ("dispatch_cpu_unquantized_gemm",),
    "vllm.model_executor.layers.linear:LinearBase": ("quant_method",),
    "vllm.model_executor.parameter:SharedWeightParameter": ("partitions",),
    "vllm.v1.core.sched.output:SchedulerOutput": ("num_scheduled_tokens", "scheduled_new_reqs", "finished_req_ids"),
    "vllm.v1.core.sched.output:NewRequestData": ("req_id",),
    "vllm.v1.core.sched.scheduler:Scheduler": ("requests", "running"),
    "vllm.lora.request:LoRARequest": ("lora_int_id", "lora_name", "lora_path", "load_inplace"),
    "vllm.lora.model_manager:LoRAModelManager": ("list_adapters",),
    "vllm.lora.lora_model:LoRAModel": ("loras",),
    "vllm.lora.lora_weights:LoRALayerWeights": ("lora_a", "lora_b", "scaling"),
}

_METRICS: Requirements = {
    "vllm.distributed.kv_transfer.kv_connector.v1.metrics:KVConnectorStats": (
        *("data", "reset", "aggregate", "reduce", "is_empty"),
    ),
    "vllm.distributed.kv_transfer.kv_connector.v1.metrics:KVConnectorPromMetrics": (
        *("observe", "per_engine_labelvalues", "_counter_cls", "_gauge_cls", "_labelnames"),
    ),
}

_CONNECTOR: Requirements = {
    f"{_BASE}:": ("KVConnectorMetadata", "KVConnectorWorkerMetadata", "KVConnectorTransferResults"),
    f"{_BASE}:KVConnectorBase_V1": (
        *("role", "_vllm_config", "_kv_cache_config", "_get_connector_metadata", "requires_kv_delivery", "shutdown"),
        *("supports_transfer_polling>=0.35", "get_required_kvcache_layout", "bind_kv_cache_manager", "on_new_request"),
        *("build_kv_connector_stats", "build_prom_metrics", "get_kv_connector_stats", "get_num_new_matched_tokens"),
        *("update_state_after_alloc", "get_external_cache_hit_sources", "build_connector_meta", "reset_cache"),
        *("update_connector_output", "has_pending_block_frees", "has_pending_push_work", "take_events"),
        *("request_finished", "get_mem_pool_context", "register_kv_caches", "start_load_kv", "wait_for_layer_load"),
        *("save_kv_layer", "wait_for_save", "get_transfer_results", "build_connector_worker_meta"),
        *("get_block_ids_with_load_errors", "unregister_kv_caches>=0.33", "get_loaded_kv_cache_group_ids"),
    ),
    f"{_BASE}:SupportsHMA": ("request_finished_all_groups",),
    "vllm.v1.metrics.cache_hit_source:CacheHitSource": ("HOST", "DISK", "P2P", "DEVICE"),
    # Configuration.
    "vllm.config:": ("get_current_vllm_config_or_none",),
    "vllm.config:VllmConfig": ("scheduler_config", "compilation_config", "kv_events_config"),
    "vllm.config:ModelConfig": (
        *("runner_type", "hf_text_config", "model_arch_config", "get_total_num_kv_heads", "attention_chunk_size"),
        *("enable_sleep_mode", "is_attention_free", "is_hybrid", "use_mla", "get_total_num_hidden_layers"),
    ),
    "vllm.config:CacheConfig": ("cache_dtype", "prefix_caching_hash_algo", "block_size"),
    "vllm.config:ParallelConfig": (
        *("tensor_parallel_size", "pipeline_parallel_size", "world_size", "distributed_executor_backend"),
        *("decode_context_parallel_size", "prefill_context_parallel_size", "cp_kv_cache_interleave_size"),
        *("data_parallel_rank_local", "data_parallel_size_local"),
        "use_ubatching",
    ),
    "vllm.config:SpeculativeConfig": ("draft_tensor_parallel_size",),
    "vllm.config:SchedulerConfig": ("max_num_seqs", "max_num_batched_tokens", "get_scheduler_cls", "policy"),
    "vllm.config:CompilationConfig": ("static_forward_context", "max_cudagraph_capture_size"),
    "vllm.config:KVEventsConfig": ("enable_kv_cache_events",),
    "vllm.config:KVTransferConfig": ("engine_id", "kv_load_failure_policy"),
    "vllm.envs:": ("VLLM_SSM_CONV_STATE_LAYOUT",),
    "vllm.platforms:current_platform": ("is_cpu", "is_cuda", "is_rocm", "fp8_dtype"),
    "vllm.distributed.parallel_state:": ("get_pp_group", "get_tensor_model_parallel_rank"),
    "vllm.distributed.parallel_state:GroupCoordinator": ("rank_in_group",),
    # Scheduling.
    "vllm.v1.core.sched.output:SchedulerOutput": (
        *("scheduled_new_reqs", "kv_connector_block_state", "preempted_req_ids", "has_sync_kv_loads"),
    ),
    "vllm.v1.core.sched.output:KVConnectorBlockState": ("boundary_state_offloads",),
    "vllm.v1.outputs:KVConnectorOutput": ("finished_recving", "failed_recving", "kv_connector_worker_meta"),
    "vllm.v1.request:Request": (
        *("num_tokens", "num_prompt_tokens", "num_computed_tokens", "num_in_flight_tokens"),
        *("num_output_tokens", "num_preemptions", "max_tokens", "all_token_ids", "block_hashes"),
        *("session_id", "kv_hints", "sampling_params", "prefill_stats"),
        *("shared_prefix_boundary", "status", "is_finished", "priority"),
    ),
    "vllm.v1.request:RequestStatus": ("PREEMPTED", "WAITING_FOR_REMOTE_KVS"),
    "vllm.sampling_params:SamplingParams": ("extra_args",),
    "vllm.v1.metrics.stats:PrefillStats": ("set", "num_local_cached_tokens"),
    "vllm.lora.request:LoRARequest": ("adapter_id", "name"),
    "vllm.v1.core.kv_cache_manager:KVCacheManager": (
        *("get_blocks", "block_pool", "mamba_shared_prefix_checkpoint"),
        *("enable_caching", "create_kv_cache_blocks"),
    ),
    "vllm.v1.core.kv_cache_coordinator:HybridKVCacheCoordinator": ("find_longest_cache_hit_per_group",),
    "vllm.v1.core.kv_cache_coordinator:KVCacheCoordinator": ("enable_partial_hash_hits",),
    "vllm.v1.core.kv_cache_manager:KVCacheBlocks": ("blocks",),
    f"{_MANAGERS}:SingleTypeKVCacheManager": (*("req_to_blocks", "get_num_skipped_tokens", "remove_skipped_blocks"),),
    "vllm.v1.core.block_pool:BlockPool": ("blocks", "num_gpu_blocks", "touch", "free_blocks", "evict_blocks"),
    "vllm.v1.core.kv_cache_utils:KVCacheBlock": ("block_id", "ref_cnt", "block_hash_num_tokens", "is_null"),
    "vllm.v1.core.kv_cache_utils:": (
        *("generate_block_hash_extra_keys", "maybe_convert_block_hash", "to_event_extra_keys"),
    ),
    "vllm.distributed.kv_events:": ("BlockStored", "BlockRemoved"),
    # The KV cache's layout.
    f"{_SPECS}:KVCacheConfig": (
        *("prefix_cacheable_group_ids", "host_group_ids", "hash_block_size", "kv_cache_layout", "num_blocks"),
    ),
    f"{_SPECS}:AttentionSpec": (
        *("dtype", "num_kv_heads", "head_size", "head_size_v", "num_head_slots", "state_content_bytes"),
        *("tokens_per_state", "kv_quant_mode", "max_tp_shards", "page_size_bytes", "num_states"),
    ),
    f"{_SPECS}:MLAAttentionSpec": ("cache_role", "cache_dtype_str", "model_version"),
    f"{_SPECS}:MambaSpec": ("shapes", "dtypes", "mamba_type"),
    f"{_SPECS}:KVQuantMode": ("is_per_token_head",),
    f"{_SPECS}:SlidingWindowSpec<0.35": ("sliding_window", "extra_retained_tokens"),
    f"{_SPECS}:ChunkedLocalAttentionSpec<0.35": ("attention_chunk_size",),
    f"{_MANAGERS}:SlidingWindowManager.Params>=0.35": ("sliding_window", "extra_retained_tokens"),
    f"{_MANAGERS}:ChunkedLocalAttentionManager.Params>=0.35": ("attention_chunk_size",),
    "vllm.model_executor.layers.attention.attention:Attention": (*("get_attn_backend", "impl", "kv_cache"),),
    "vllm.model_executor.layers.attention.attention:set_default_quant_scales": ("_k_scale", "_v_scale"),
    # In-place reads.
    "vllm.v1.kv_cache_layout:KVCacheLayout": ("BLHNC",),
    "vllm.v1.attention.backend:AttentionBackend": (
        *("get_name", "get_impl_cls", "get_builder_cls", "supported_kv_cache_layouts"),
    ),
    "vllm.v1.attention.backend:AttentionImpl": ("forward",),
    "vllm.v1.attention.backend:AttentionMetadataBuilder": ("build", "vllm_config", "layer_names"),
    "vllm.v1.attention.backends.registry:": ("register_backend",),
    "vllm.v1.attention.backends.registry:AttentionBackendEnum": ("is_overridden",),
    "vllm.utils.import_utils:": ("resolve_obj_by_qualname",),
}

# What `engine_hooks` uses. Without one of these, the connector runs without the cache instead of refusing to start.
SCHEDULER_HOOKS: Requirements = {
    "vllm.v1.core.kv_cache_manager:KVCacheManager": ("allocate_slots", "reset_prefix_cache", "free"),
    "vllm.v1.core.sched.scheduler:Scheduler": (
        *("connector", "waiting", "kv_holding_waiting", "has_finished_requests", "_handle_blocked_waiting_request"),
        *("_inflight_prefills", "_unreserve_parked>=0.34", "_set_kv_fetch_stage", "finished_recving_kv_req_ids"),
    ),
    "vllm.v1.core.sched.request_queue:RequestQueue": ("remove_requests", "prepend_request"),
    "vllm.v1.request:RequestStatus": ("WAITING_FOR_STREAMING_REQ",),
}

_TIER: Requirements = {
    "vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector:OffloadingConnector": (
        *("build_prom_metrics", "build_connector_meta", "get_num_new_matched_tokens", "on_new_request"),
    ),
    "vllm.v1.kv_offload.tiering.base:": ("RequestOffloadingContext", "SecondaryTierRequestContext>=0.35"),
    "vllm.v1.kv_offload.tiering.base:SecondaryTierManager": (
        *("on_new_request", "on_request_finished", "on_schedule_end", "lookup", "submit_load", "submit_store"),
        *("get_finished_jobs", "drain_jobs", "has_pending_work", "take_events", "shutdown", "_primary_kv_view"),
    ),
    "vllm.v1.kv_offload.tiering.base:TransferJob": (
        "job_id",
        "keys",
        "chunk_ids",
        "is_promotion",
        "req_context",
        "materialize>=0.36",
    ),
    "vllm.v1.kv_offload.tiering.base:JobResult": (
        *("job_id", "success", "successful_keys", "transfer_time", "transfer_bytes"),
    ),
    "vllm.config:VllmConfig": ("scheduler_config",),
    "vllm.config:SchedulerConfig": ("max_num_batched_tokens",),
    "vllm.config:ParallelConfig": ("data_parallel_rank_local",),
    f"{_SPECS}:KVCacheConfig": ("num_blocks",),
    "vllm.v1.request:Request": ("num_tokens", "num_computed_tokens", "num_in_flight_tokens", "is_finished"),
    "vllm.v1.kv_offload.base:": ("Locality", "get_offload_group_idx"),
    "vllm.v1.kv_offload.base:ReqContext": ("req_id", "_offload_key_positions<0.36", "get_prefix_keys>=0.36"),
    "vllm.v1.kv_offload.base:LookupResult": ("HIT", "MISS", "RETRY"),
    "vllm.v1.kv_offload.base:Medium": ("STORAGE",),
    "vllm.v1.kv_offload.base:OffloadingEvent": (
        *("keys", "medium", "removed", "locality", "ownership", "removal_expected"),
    ),
    "vllm.v1.kv_offload.base:OffloadingSpec": ("config", "kv_events_config"),
    "vllm.v1.kv_offload.base:OffloadingKVEventsConfig": ("enable_kv_cache_events",),
    "vllm.v1.kv_offload.config:OffloadingConfig": (
        *("model", "cache", "parallel", "groups", "worker_kv_bytes_per_block"),
        *("kv_cache_layout", "canonical_layout", "replicated_layout"),
    ),
    "vllm.v1.kv_offload.config:OffloadingModelConfig": ("dtype",),
    "vllm.v1.kv_offload.config:OffloadingCacheConfig": ("tokens_per_hash", "blocks_per_chunk"),
    "vllm.v1.kv_offload.config:OffloadingParallelConfig": ("tp_size", "pp_size", "pcp_size", "dcp_size", "world_size"),
    "vllm.v1.kv_offload.config:OffloadingGroupConfig": ("group_id", "layer_names", "tokens_per_block"),
}

MIDDLEWARE: Requirements = {
    "vllm.v1.engine.async_llm:AsyncLLM": ("generate", "vllm_config", "engine_core"),
    "vllm.v1.engine.core_client:AsyncMPClient": ("call_utility_all_async",),
    "vllm.config:VllmConfig": ("kv_transfer_config",),
    "vllm.sampling_params:SamplingParams": ("n", "extra_args"),
    "vllm.outputs:RequestOutput": (
        *("finished", "prompt_token_ids", "num_cached_tokens", "num_cache_creation_tokens", "kv_transfer_params"),
    ),
}

IDENTITY = merge(_CONFIG, _WEIGHTS)
CONNECTOR = merge(IDENTITY, _METRICS, _CONNECTOR)
TIER = merge(IDENTITY, _METRICS, _TIER)
