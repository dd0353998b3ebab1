"""LMCache's connector for vLLM, extended with what `kvtier.lmcache` cannot learn in LMCache's server.

    --kv-transfer-config '{"kv_connector": "LMCacheMPConnector", "kv_connector_module_path": "kvtier.vllm_lmcache",
      "kv_role": "kv_both"}'

It registers the engine for routing, and adds two entries to each request's configs, which LMCache
passes to the adapter with every key: the model's names, and when the request began.
"""

from __future__ import annotations

import weakref
from typing import Any

from lmcache.integration.vllm import lmcache_mp_connector
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole

from kvtier._integration.compat import LMCACHE_CONNECTOR, check_engine
from kvtier._integration.logs import use_vllm_logger
from kvtier._integration.settings import CommonSettings, Options
from kvtier.client import Client
from kvtier.errors import InvalidError
from kvtier.lmcache import BEGAN_AFTER, MODEL_NAMES, SUPPORTED_VERSIONS
from kvtier.types import EngineInstance
from kvtier.vllm import identity


class LMCacheMPConnector(lmcache_mp_connector.LMCacheMPConnector):  # type: ignore[misc]
    """The class name must not change: vLLM looks up connectors and their metrics by name."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any = None) -> None:
        check_engine(type(self), LMCACHE_CONNECTOR, SUPPORTED_VERSIONS)
        extra_config = vllm_config.kv_transfer_config.kv_connector_extra_config or {}
        options = Options(extra_config, "kv_connector_extra_config", prefix="kvtier.")
        settings = CommonSettings.parse(options)
        url = options.engine_url()
        options.reject_unknown()
        if settings.salt:
            raise InvalidError("kvtier.salt has no effect here: set salt in the LMCache server's adapter_params")

        super().__init__(vllm_config, role, kv_cache_config)
        self._client: Client | None = None
        if role != KVConnectorRole.SCHEDULER:
            return

        use_vllm_logger()
        model, aliases = identity.checkpoint_name(vllm_config.model_config), identity.aliases(vllm_config.model_config)
        instance = None
        if url:
            dp_rank = vllm_config.parallel_config.data_parallel_index
            instance = EngineInstance(url.partition("://")[2], model, url, 0, dp_rank, aliases, type="LMCache")
        self._client = settings.connect("vllm-lmcache", staging_bytes=4096, instance=instance)
        self._latest_purge = self._client.latest_purge
        self._model_names = [model, *aliases]
        self._began_after: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()

    def on_new_request(self, request: Any) -> None:
        self._began_after.setdefault(request, self._latest_purge())
        super().on_new_request(request)

    def _get_or_create_request_tracker(self, request: Any) -> Any:
        """Add the entries. LMCache replaces a request's tracker after a preemption."""
        tracker = super()._get_or_create_request_tracker(request)
        ours = {MODEL_NAMES: self._model_names, BEGAN_AFTER: self._began_after.get(request, 0)}
        tracker.request_configs = (tracker.request_configs or {}) | ours
        return tracker

    def shutdown(self) -> None:
        super().shutdown()
        if self._client is not None:
            self._client.close()
