"""The connector that vLLM gets on an untested release.

It relies on as little of vLLM as possible, and imports the real connector only if that is allowed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from vllm.distributed.kv_transfer.kv_connector.v1 import base

from kvtier._integration.compat import run_without_cache
from kvtier._integration.logs import use_vllm_logger
from kvtier.errors import InvalidError
from kvtier.vllm import handover, inputs, release
from kvtier.vllm.settings import Settings

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.request import Request


class EmptyPlan(base.KVConnectorMetadata):  # type: ignore[misc]
    """The instructions for a step without transfers."""


class KvtierConnector(base.KVConnectorBase_V1, base.SupportsHMA):  # type: ignore[misc]
    """Caches nothing. With allow_untested_version, creating it returns the real connector if that fits."""

    def __new__(
        cls, vllm_config: VllmConfig, role: base.KVConnectorRole, kv_cache_config: KVCacheConfig | None = None
    ) -> Any:
        use_vllm_logger()
        settings = Settings.from_config(vllm_config)
        reason = release.untested_reason("kvtier.allow_untested_version")
        if settings.allow_untested_version:
            try:
                from kvtier.vllm import connector, identity, layout

                instance = connector.KvtierConnector(vllm_config, role, kv_cache_config)
                groups = layout.stored_groups(vllm_config, kv_cache_config)
                layout.layout_builder(vllm_config, kv_cache_config, groups, identity.content_revision(vllm_config))
                return instance
            except InvalidError:
                raise
            except Exception as e:
                reason = f"the connector does not fit vLLM {release.name()} ({e}): use {release.SUPPORTED_VERSIONS}"

        run_without_cache(reason, fatal=settings.fail_on_untested_version)
        return super().__new__(cls)

    def __init__(
        self, vllm_config: VllmConfig, role: base.KVConnectorRole, kv_cache_config: KVCacheConfig | None = None
    ) -> None:
        super().__init__(vllm_config=vllm_config, role=role, kv_cache_config=kv_cache_config)

    @property
    def requires_kv_delivery(self) -> bool:
        return False

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> Any:
        from kvtier.vllm import metrics

        return metrics.Stats(data or {})

    @classmethod
    def build_prom_metrics(cls, *args: Any, **kwargs: Any) -> Any:
        try:
            from kvtier.vllm import metrics

            return metrics.Exporter(*args, **kwargs)
        except Exception:  # the log has the warning too
            return None

    def on_new_request(self, request: Request) -> None:
        if hasattr(request, "kv_transfer_params"):
            inputs.drop_malformed_params(request)
            handover.hide_flag(request)

    def get_num_new_matched_tokens(self, *_: Any, **__: Any) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, *_: Any, **__: Any) -> EmptyPlan:
        return EmptyPlan()

    def request_finished_all_groups(self, *_: Any, **__: Any) -> tuple[bool, None]:
        return False, None


# The remaining hooks, including any that a later release adds, do nothing.
for _hook in KvtierConnector.__abstractmethods__:
    setattr(KvtierConnector, _hook, lambda *_, **__: None)
KvtierConnector.__abstractmethods__ = frozenset()
