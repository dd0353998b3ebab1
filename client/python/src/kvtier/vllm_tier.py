"""The module path to use in vLLM's offloading configuration. See `kvtier.vllm.offloading`.

It imports the tier on demand, so that an engine of an untested release can start without it.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from vllm.config import get_current_vllm_config_or_none
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole, offloading_connector

from kvtier._integration.compat import run_without_cache
from kvtier._integration.logs import use_vllm_logger
from kvtier.vllm import inputs, release
from kvtier.vllm.settings import check_placement

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.request import Request

    from kvtier.vllm.offloading import EngineRequests

_TIER = "KvtierTier"


class OffloadingConnector(offloading_connector.OffloadingConnector):  # type: ignore[misc]
    """vLLM's OffloadingConnector, extended to pass the engine's identity to KvtierTier.

    The class name must not change: vLLM looks up connectors and their metrics by name.
    """

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        check_placement(get_current_vllm_config_or_none() or vllm_config)
        self._tier_requests: list[EngineRequests] = []
        tiers = vllm_config.kv_transfer_config.kv_connector_extra_config.get("secondary_tiers", [])
        if role == KVConnectorRole.SCHEDULER:  # tiers exist only in the scheduler
            for tier in [tier for tier in tiers if tier.get("type") == _TIER]:
                if (requests := _prepare(tier, vllm_config, kv_cache_config)) is None:
                    tiers.remove(tier)
                else:
                    self._tier_requests.append(requests)
        super().__init__(vllm_config, role, kv_cache_config)

        # The configuration may still be copied or sent to other processes.
        for tier in tiers:
            if tier.get("type") == _TIER:
                tier.pop("engine", None)

    def on_new_request(self, request: Request) -> None:
        inputs.drop_malformed_params(request)
        super().on_new_request(request)

    def get_num_new_matched_tokens(self, request: Request, *args: Any, **kwargs: Any) -> Any:
        for requests in self._tier_requests:
            requests.add(request)
        return super().get_num_new_matched_tokens(request, *args, **kwargs)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> KVConnectorMetadata:
        for requests in self._tier_requests:
            requests.on_step(scheduler_output)
        return super().build_connector_meta(scheduler_output)

    @classmethod
    def build_prom_metrics(cls, *args: Any, **kwargs: Any) -> Any:
        """Add the connector's series for an untested release to vLLM's own. Called in the API server."""
        exporter = super().build_prom_metrics(*args, **kwargs)
        if not release.is_tested():
            with contextlib.suppress(Exception):  # the log has the warning too
                from kvtier.vllm import metrics

                metrics.Exporter(*args, **kwargs, only=("untested_version",))
        return exporter


def _prepare(tier: dict[str, Any], vllm_config: VllmConfig, kv_cache_config: KVCacheConfig) -> Any:
    """Complete a tier's configuration, and return its EngineRequests, or None if the engine cannot use the tier."""
    reason = release.untested_reason("allow_untested_version")
    if release.is_tested() or tier.get("allow_untested_version") is True:
        try:
            from kvtier.vllm import offloading

            return offloading.prepare_tier(tier, vllm_config, kv_cache_config)
        except Exception as e:
            if release.is_tested():
                raise
            reason = f"the tier does not fit vLLM {release.name()} ({e}): use {release.SUPPORTED_VERSIONS}"

    use_vllm_logger()
    run_without_cache(reason, fatal=tier.get("fail_on_untested_version") is True)
    return None


def __getattr__(name: str) -> Any:
    if name != _TIER:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        from kvtier.vllm.offloading import KvtierTier
    except (ImportError, AttributeError):
        if release.is_tested():
            raise

        # vLLM's API server only asks the class for its metrics.
        from vllm.v1.kv_offload.tiering.base import SecondaryTierManager

        return SecondaryTierManager
    return KvtierTier
