"""Keeps vLLM's inputs for trusted callers closed on an engine that uses kvtier only as a cache.

vLLM takes an engine with a KV connector for a decode instance behind a trusted proxy. It then lets requests carry
serialized embeddings, and token IDs that bypass the chat template.
"""

from __future__ import annotations

import copy
import functools
import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.renderers.base import BaseRenderer
    from vllm.v1.request import Request

log = logging.getLogger("kvtier")


def drop_malformed_params(request: Request) -> None:
    """Remove kv_transfer_params that are not an object, as a client can send them in vllm_xargs or extra_args.

    vLLM's scheduler and other connectors would raise, which stops the engine. Without a connector, nothing reads them.
    """
    if not isinstance(request.kv_transfer_params, dict):
        request.kv_transfer_params = None


def keep_closed() -> None:
    """Hide kvtier from vLLM's decisions about these inputs. Call it once, before a VllmConfig is created."""
    try:
        from vllm.config import VllmConfig

        resolve = VllmConfig._resolve_mm_embedding_inputs
    except (ImportError, AttributeError) as e:
        log.warning("kvtier: with a KV connector, this vLLM release may accept inputs for trusted callers: %s", e)
        return

    @functools.wraps(resolve)
    def resolve_without_cache(config: VllmConfig, *args: Any, **kwargs: Any) -> Any:
        if _has_only_cache(config):
            _keep_token_ids_closed()

            # The copy shares the model's configuration, which receives the result.
            config = copy.copy(config)
            config.kv_transfer_config = None
        return resolve(config, *args, **kwargs)

    VllmConfig._resolve_mm_embedding_inputs = resolve_without_cache


@functools.cache
def _keep_token_ids_closed() -> None:
    """Hide kvtier from the renderer. That is imported only now, so that other engines do not pay for it."""
    try:
        from vllm.renderers import online_renderer

        has_connector = online_renderer._has_prompt_token_id_reuse_connector
    except (ImportError, AttributeError):
        return  # in older releases, this input does not depend on the connector

    def has_other_connector(renderer: BaseRenderer) -> bool:
        return not _has_only_cache(renderer.config) and has_connector(renderer)

    online_renderer._has_prompt_token_id_reuse_connector = has_other_connector


def _has_only_cache(vllm_config: VllmConfig) -> bool:
    transfer = vllm_config.kv_transfer_config
    return transfer is not None and _is_cache(vars(transfer))


def _is_cache(transfer: Mapping[str, Any]) -> bool:
    """Return whether a --kv-transfer-config has only kvtier's connectors, all in the role kv_both."""
    if transfer.get("kv_role") != "kv_both":
        return False
    if transfer.get("kv_connector") == "MultiConnector":
        enclosed = (transfer.get("kv_connector_extra_config") or {}).get("connectors", ())
        return bool(enclosed) and all(map(_is_cache, enclosed))
    module = transfer.get("kv_connector_module_path") or ""
    return transfer.get("kv_connector") == "KvtierConnector" or module.startswith("kvtier.")
