"""A vLLM KV connector that loads cached prefixes instead of prefilling them.

    vllm serve MODEL --kv-transfer-config '{"kv_connector": "KvtierConnector",
      "kv_connector_module_path": "kvtier.vllm", "kv_role": "kv_both", "kv_load_failure_policy": "recompute"}'

This module adapts vLLM's hooks to `Scheduler` and `Worker`. Those call the node only from background
threads, which turn every error into a miss. See docs/design/vllm-connector.md.
"""

from __future__ import annotations

import contextlib
import weakref
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from vllm.config import get_current_vllm_config_or_none
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.v1.metrics.cache_hit_source import CacheHitSource

from kvtier._integration.logs import log_failure, use_vllm_logger
from kvtier.errors import IncompatibleError
from kvtier.types import Tier
from kvtier.vllm import compat, handover, inputs, metrics
from kvtier.vllm.inplace import support
from kvtier.vllm.inplace.table import AlignedAllocation
from kvtier.vllm.layout import stored_groups
from kvtier.vllm.messages import StepPlan, StepReport
from kvtier.vllm.scheduler import Scheduler
from kvtier.vllm.settings import Settings, check_placement
from kvtier.vllm.worker import Worker

if TYPE_CHECKING:
    import torch
    from vllm.config import KVTransferConfig, VllmConfig
    from vllm.distributed.kv_events import KVCacheEvent
    from vllm.forward_context import ForwardContext
    from vllm.v1.attention.backend import AttentionMetadata
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks, KVCacheManager
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.outputs import KVConnectorOutput
    from vllm.v1.request import Request

_HIT_SOURCES = {Tier.NVME: CacheHitSource.DISK, Tier.REMOTE: CacheHitSource.P2P}  # otherwise HOST

_workers_in_process: weakref.WeakSet[Worker] = weakref.WeakSet()


class KvtierConnector(base.KVConnectorBase_V1, base.SupportsHMA):  # type: ignore[misc]
    """Implements KVConnectorBase_V1. vLLM creates one instance in the scheduler and one per worker."""

    scheduler: Scheduler  # set by bind_kv_cache_manager
    worker: Worker  # set by register_kv_caches

    def __new__(cls, *_: Any, **__: Any) -> KvtierConnector:
        compat.check_interface(cls, compat.CONNECTOR)
        instance: KvtierConnector = super().__new__(cls)
        return instance

    def __init__(self, vllm_config: VllmConfig, role: base.KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config=vllm_config, role=role, kv_cache_config=kv_cache_config)
        use_vllm_logger()
        self._settings = Settings.from_config(vllm_config)

        # Inside a MultiConnector, vllm_config is a copy. Only workers can see the original.
        top_level_config = get_current_vllm_config_or_none() or vllm_config
        check_placement(top_level_config)
        top_level = top_level_config.kv_transfer_config
        _require_recompute_policy(vllm_config.kv_transfer_config, top_level)
        self._connectors = tuple(handover.connector_names(top_level.kv_connector, top_level.kv_connector_extra_config))
        self._in_place_unsupported_reason = support.config_unsupported_reason(top_level_config, self._settings)
        self._groups = stored_groups(vllm_config, kv_cache_config)
        if len(self._groups) < len(kv_cache_config.kv_cache_groups):
            self._in_place_unsupported_reason = "vLLM recomputes a part of this model's KV cache after a hit"
        self._cleanup = contextlib.ExitStack()

    @property
    def requires_kv_delivery(self) -> bool:
        """False: a dropped save only causes a cache miss. Even a P/D decode instance just recomputes."""
        return False

    @property
    def supports_transfer_polling(self) -> bool:
        """True: vLLM may ask for finished loads while a step runs, which saves a hit one step."""
        return True

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: VllmConfig) -> str | None:
        return support.block_major_layout(vllm_config) if support.is_requested(vllm_config) else None

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> metrics.Stats:
        return metrics.Stats(data or {})

    @classmethod
    def build_prom_metrics(cls, *args: Any, **kwargs: Any) -> metrics.Exporter:
        return metrics.Exporter(*args, **kwargs)

    def get_kv_connector_stats(self) -> metrics.Stats | None:
        return self.scheduler.take_stats() if self.role is base.KVConnectorRole.SCHEDULER else None

    def shutdown(self) -> None:
        self._cleanup.close()

    # Scheduler side.

    def bind_kv_cache_manager(self, kv_cache_manager: KVCacheManager) -> None:
        self.scheduler = Scheduler(self._vllm_config, self._kv_cache_config, self._settings, kv_cache_manager)
        self._cleanup.callback(self.scheduler.close)

    def on_new_request(self, request: Request) -> None:
        inputs.drop_malformed_params(request)
        handover.hide_flag(request)
        try:
            self.scheduler.on_new_request(request)
        except Exception as e:  # this must not stop the engine
            log_failure("preparing a request", e)

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int | None, bool]:
        tokens = self.scheduler.match_tokens(request, num_computed_tokens)
        return tokens, bool(tokens)

    def get_loaded_kv_cache_group_ids(self, request: Request) -> tuple[int, ...]:
        """vLLM asks this before it allocates blocks for a load. A MultiConnector asks only the child that will load."""
        self.scheduler.on_chosen(request)
        return tuple(super().get_loaded_kv_cache_group_ids(request))

    def update_state_after_alloc(self, request: Request, blocks: KVCacheBlocks, num_external_tokens: int) -> None:
        self.scheduler.on_allocated(request, num_external_tokens)

    def get_external_cache_hit_sources(self, request: Request, num_external_tokens: int) -> dict[CacheHitSource, int]:
        sources: Counter[CacheHitSource] = Counter()
        if num_external_tokens:
            for tier, tokens in self.scheduler.hit_tiers(request).items():
                sources[_HIT_SOURCES.get(tier, CacheHitSource.HOST)] += tokens

            # The rest are attention pages that vLLM had itself. It requires a source for each accepted token.
            if (reused := num_external_tokens - sources.total()) > 0:
                sources[CacheHitSource.DEVICE] = reused
        return dict(sources)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> StepPlan:
        return self.scheduler.plan_step(scheduler_output)

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        self.scheduler.on_step_output(connector_output)

    def has_pending_push_work(self) -> bool:
        return self.scheduler.needs_step()

    def has_pending_block_frees(self) -> bool:
        return self.scheduler.will_free_blocks()

    def reset_cache(self) -> bool:
        """Prepare for new weights or for sleep. Stored pages stay valid if the weights turn out to be unchanged."""
        # vLLM's sleep mode resets, then unmaps the KV cache. An engine that runs in the caller's
        # process does not wait for pending saves before that, so wait for them here.
        for worker in _workers_in_process:
            worker.wait_for_jobs()
        self.scheduler.reset()
        return True

    def take_events(self) -> Iterable[KVCacheEvent]:
        event_publisher = self.scheduler.event_publisher
        return event_publisher.take_events() if event_publisher is not None else ()

    def request_finished(
        self, request: Request, block_ids: list[int] | tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        return False, self.scheduler.on_finished(request)

    request_finished_all_groups = request_finished

    # Worker side.

    def get_mem_pool_context(self) -> AlignedAllocation | None:
        return None if self._in_place_unsupported_reason else AlignedAllocation()

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        block_count = self._kv_cache_config.num_blocks
        self.worker = Worker(
            self._vllm_config,
            self._settings,
            self._groups,
            kv_caches,
            block_count,
            self._in_place_unsupported_reason,
            self._connectors,
        )
        self._cleanup.callback(self.worker.close)
        _workers_in_process.add(self.worker)
        self._cleanup.callback(_workers_in_process.discard, self.worker)

    def unregister_kv_caches(self) -> None:
        """Finish the saves, because sleep mode is about to unmap their blocks."""
        self.worker.wait_for_jobs()

    def start_load_kv(self, forward_context: ForwardContext, **kwargs: Any) -> None:
        self.worker.start_loads(self._get_connector_metadata())

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Do nothing: a request is scheduled only after its load has finished."""

    def save_kv_layer(
        self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: AttentionMetadata, **kwargs: Any
    ) -> None:
        """Do nothing: all layers are saved together after the step."""

    def wait_for_save(self) -> None:
        self.worker.finish_step()

    def get_transfer_results(self, finished_req_ids: set[str]) -> base.KVConnectorTransferResults:
        finished, failed = self.worker.take_finished_loads()
        return base.KVConnectorTransferResults(finished_recving=finished, failed_recving=failed)

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self.worker.take_missing_blocks()

    def build_connector_worker_meta(self) -> StepReport | None:
        return self.worker.take_report()


def _require_recompute_policy(*transfer_configs: KVTransferConfig) -> None:
    """Raise IncompatibleError unless every transfer config recomputes after a failed load."""
    if any(config.kv_load_failure_policy != "recompute" for config in transfer_configs):
        raise IncompatibleError(
            'set "kv_load_failure_policy": "recompute", also on any enclosing connector: with '
            '"fail", a lost page fails the request'
        )
