"""The attention backends that the plugin registers, before vLLM has a configuration.

They are therefore attributes of this module, which are resolved when vLLM builds a model. An engine
that does not read in place gets vLLM's own classes.
"""

from __future__ import annotations

from typing import Any

from kvtier.vllm import release

_BACKENDS = ("CPU_ATTN", "TRITON_ATTN")


def register_backends() -> None:
    """Register the backends, unless another plugin has replaced them."""
    if not release.is_tested():
        return

    from vllm.v1.attention.backends.registry import AttentionBackendEnum, register_backend

    for name in _BACKENDS:
        if not AttentionBackendEnum[name].is_overridden():
            register_backend(AttentionBackendEnum[name], f"{__name__}.{name}")


def __getattr__(name: str) -> Any:
    if name not in _BACKENDS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    from vllm.config import get_current_vllm_config_or_none
    from vllm.utils.import_utils import resolve_obj_by_qualname
    from vllm.v1.attention.backends.registry import AttentionBackendEnum

    base_backend = resolve_obj_by_qualname(AttentionBackendEnum[name].value)
    config = get_current_vllm_config_or_none()
    if config is None or getattr(config.kv_transfer_config, "kv_connector", None) != "KvtierConnector":
        return base_backend

    from kvtier.vllm.inplace import backends, support

    return backends.make_in_place_backend(base_backend) if support.is_requested(config) else base_backend
