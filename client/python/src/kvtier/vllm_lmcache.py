"""LMCache's connector for vLLM, extended with what `kvtier.lmcache` cannot learn in LMCache's server.

    --kv-transfer-config '{"kv_connector": "LMCacheMPConnector", "kv_connector_module_path": "kvtier.vllm_lmcache",
      "kv_role": "kv_both"}'

It registers the engine for routing, and adds two entries to each request's configs, which LMCache
passes to the adapter with every key: the model's names, and when the request began. LMCache's keys name
the model only by its path, so it also extends each request's cache salt with the identity of its weights.
"""

from __future__ import annotations

import os
import weakref
from typing import TYPE_CHECKING, Any

import blake3
from lmcache.integration.vllm import lmcache_mp_connector
from vllm.config import get_current_vllm_config_or_none
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole

from kvtier._integration.checkpoint import served_part
from kvtier._integration.compat import LMCACHE_CONNECTOR, check_engine
from kvtier._integration.logs import use_vllm_logger
from kvtier._integration.settings import CommonSettings, Options
from kvtier.client import Client
from kvtier.errors import InvalidError
from kvtier.lmcache import BEGAN_AFTER, MODEL_NAMES, SUPPORTED_VERSIONS
from kvtier.types import EngineInstance
from kvtier.vllm import compat, identity, requirements
from kvtier.vllm.inputs import drop_malformed_params
from kvtier.vllm.settings import check_placement
from kvtier.vllm.weights import WeightTracker

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.request import Request


class LMCacheMPConnector(lmcache_mp_connector.LMCacheMPConnector):  # type: ignore[misc]
    """The class name must not change: vLLM looks up connectors and their metrics by name."""

    def __init__(
        self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig | None = None
    ) -> None:
        check_engine(type(self), LMCACHE_CONNECTOR, SUPPORTED_VERSIONS)
        compat.check_interface(type(self), requirements.IDENTITY)
        extra_config = vllm_config.kv_transfer_config.kv_connector_extra_config or {}
        options = Options(extra_config, "kv_connector_extra_config", prefix="kvtier.")
        settings = CommonSettings.parse(options)
        url = options.engine_url()
        options.reject_unknown()
        check_placement(get_current_vllm_config_or_none() or vllm_config)
        for key in ("salt", "fetch_timeout", "staging_bytes", "prefill_rate"):
            if options.is_set(key):
                raise InvalidError(f"kvtier.{key} has no effect here: set {key} in the LMCache server's adapter_params")

        super().__init__(vllm_config, role, kv_cache_config)
        self._client: Client | None = None
        if role != KVConnectorRole.SCHEDULER:
            return

        use_vllm_logger()
        self._weights = WeightTracker(vllm_config, is_only_cache=False)
        model, aliases = identity.model_name(vllm_config.model_config), identity.aliases(vllm_config.model_config)
        instance = None
        if url:
            dp_rank = vllm_config.parallel_config.data_parallel_index
            instance = EngineInstance(url.partition("://")[2], model, url, 0, dp_rank, aliases, type="LMCache")
        self._client = settings.connect("vllm-lmcache", staging_bytes=4096, instance=instance)
        self._weights.report_to(self._client)
        self._latest_purge = self._client.latest_purge
        self._model_names = [model, *aliases]
        self._began_after: weakref.WeakKeyDictionary[Request, int] = weakref.WeakKeyDictionary()

    def on_new_request(self, request: Request) -> None:
        drop_malformed_params(request)
        self._began_after.setdefault(request, self._latest_purge())
        if self._weights.is_identified(request):  # LMCache may start its lookup early
            super().on_new_request(request)

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> Any:
        self._weights.identify(request)
        return super().get_num_new_matched_tokens(request, num_computed_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> KVConnectorMetadata:
        # A request that runs has finished its lookup, whose locks need the salt that it began with.
        for request in self._weights.prepare_step(scheduler_output):
            if (tracker := self.request_trackers.get(request.request_id)) is not None:
                tracker.cache_salt = self._cache_salt(request)
        return super().build_connector_meta(scheduler_output)

    def _cache_salt(self, request: Request) -> str:
        """Return a salt that covers the request's own and its weights, within LMCache's limit of 128 characters."""
        salt = self._weights.salt(request)
        lora = request.lora_request
        revision = self._weights.revision + served_part(self._model_names[0])  # LMCache's keys have only the path
        inputs = (request.cache_salt, revision, os.urandom(16) if salt is None else salt)
        adapter = lora and (lora.lora_name, lora.lora_path)  # a private salt does not tell adapters apart
        return blake3.blake3(repr((inputs, adapter)).encode()).hexdigest(16)

    def _get_or_create_request_tracker(self, request: Request) -> Any:
        """Add the entries. LMCache replaces a request's tracker after a preemption."""
        previous = self.request_trackers.get(request.request_id)
        tracker = super()._get_or_create_request_tracker(request)
        if tracker is not previous:
            tracker.cache_salt = self._cache_salt(request)
        ours = {MODEL_NAMES: self._model_names, BEGAN_AFTER: self._began_after.get(request, 0)}
        tracker.request_configs = (tracker.request_configs or {}) | ours
        return tracker

    def shutdown(self) -> None:
        super().shutdown()
        if self._client is not None:
            self._client.close()
