"""Identifies what a model's KV cache depends on besides tokens: config, weights and adapters."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from typing import Any

import blake3
import torch

from kvtier._integration.checkpoint import canonicalize_config

_SAMPLES = 512  # elements sampled per weight
# Config keys that do not affect the computed keys and values.
_IGNORED_CONFIG_KEYS = (
    "_name_or_path",
    "transformers_version",
    "dtype",
    "torch_dtype",
    "architectures",
    "use_cache",
    "_commit_hash",
)
_CACHE_SAFE_HOOK_MODULES = ("transformers", "accelerate", "torch")  # their hooks only move or collect tensors
_PEFT_ATTRIBUTES = ("_disable_adapters", "_active_adapter", "merged_adapters", "scaling")


def fingerprint(model: Any) -> str:
    """Hash the model's config, runtime settings and a sample of every weight."""
    digest = blake3.blake3()
    config = {k: v for k, v in model.config.to_dict().items() if k not in _IGNORED_CONFIG_KEYS}
    canonicalize_config(config, model.config.name_or_path)
    digest.update(json.dumps(config, sort_keys=True, default=str).encode())
    for name, weight in sorted(_weights(model), key=lambda named: named[0]):
        flat = weight.detach().reshape(-1)
        step = max(flat.numel() // _SAMPLES, 1)
        sample = flat[::step][:_SAMPLES].cpu().contiguous().view(torch.uint8).numpy()
        digest.update(f"{name} {tuple(weight.shape)} {weight.dtype} ".encode())
        digest.update(sample.tobytes())

    for table in (module.weight for module in model.modules() if isinstance(module, torch.nn.Embedding)):
        # Cover every row: training may change only a few tokens.
        column = table.detach()[:, table.shape[1] // 2]
        digest.update(column.cpu().contiguous().view(torch.uint8).numpy().tobytes())
    digest.update(_runtime_settings(model).encode())
    return digest.hexdigest(16)


def _weights(model: Any) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield parameters and persistent buffers. Quantized layers keep their weights in buffers."""
    yield from model.named_parameters()
    for path, module in model.named_modules():
        for name, buffer in module._buffers.items():
            if buffer is not None and name not in module._non_persistent_buffers_set:
                yield f"{path}.{name}", buffer


def max_cacheable_tokens(config: Any) -> int:
    """Return the longest prompt whose keys do not depend on its length.

    Beyond it, some RoPE variants rescale the keys of all tokens.
    """
    return min(_rope_limits(config.to_dict(), sys.maxsize), default=sys.maxsize)


def _rope_limits(config: dict[str, Any], trained_length: int) -> Iterator[int]:
    """Yield the limit of each length-dependent RoPE section. A config may have one per layer type."""
    keys = ("original_max_position_embeddings", "max_position_embeddings")
    trained_length = min(trained_length, *(int(config.get(name) or sys.maxsize) for name in keys))
    kind = str(config.get("rope_type", config.get("type")))
    if "dynamic" in kind:
        yield trained_length - 1  # at exactly this length, the scaling of an earlier, longer prompt persists
    elif kind in ("longrope", "su"):
        yield trained_length

    for value in config.values():
        if isinstance(value, dict):
            yield from _rope_limits(value, trained_length)


def _runtime_settings(model: Any) -> str:
    """Describe the adapter state and the dtypes of non-persistent buffers.

    `model.to(dtype)` rounds those buffers, whereas loading the model in that dtype does not.
    """
    adapters = [
        [getattr(layer, name, None) for name in _PEFT_ATTRIBUTES]
        for layer in model.modules()
        if _is_adapter_layer(layer)
    ]
    buffers = [
        (path, name, str(module._buffers[name].dtype))
        for path, module in model.named_modules()
        for name in sorted(module._non_persistent_buffers_set)
        if module._buffers.get(name) is not None
    ]
    return repr((adapters, buffers))


def has_custom_hooks(model: Any) -> bool:
    """Return whether hooks, such as steering vectors, may change the output of a layer."""
    return any(
        str(getattr(hook, "__module__", "")).partition(".")[0] not in _CACHE_SAFE_HOOK_MODULES
        for module in model.modules()
        for hook in (*module._forward_pre_hooks.values(), *module._forward_hooks.values())
    )


def _is_adapter_layer(layer: Any) -> bool:
    return "_disable_adapters" in vars(layer) or hasattr(type(layer), "_disable_adapters")


class ChangeDetector:
    """Detects modifications of a model. A check takes a few milliseconds per thousand weights."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._identities, self._runtime_settings = self._snapshot()
        by_dtype_and_device: dict[tuple[torch.dtype, torch.device], list[torch.Tensor]] = {}
        for _, weight in _weights(model):
            # Keep a view of one element, to catch writes that bypass the version counter.
            if weight.numel():
                middle = weight.detach()[tuple(size // 2 for size in weight.shape)]
                by_dtype_and_device.setdefault((weight.dtype, weight.device), []).append(middle)
        self._sample_views = list(by_dtype_and_device.values())
        self._sample_values = self._read_samples()

    def _snapshot(self) -> tuple[list[tuple[int, int, int]], str]:
        """Return each weight's identity, address and version counter, and the runtime settings."""
        identities = [(id(w), w.data_ptr(), 0 if w.is_inference() else w._version) for _, w in _weights(self._model)]
        return identities, _runtime_settings(self._model)

    def _read_samples(self) -> list[bytes]:
        """Read the sampled elements, with one transfer per dtype and device."""
        return [torch.stack(views).cpu().view(torch.uint8).numpy().tobytes() for views in self._sample_views]

    def changed(self) -> bool:
        return (
            self._snapshot() != (self._identities, self._runtime_settings)
            or self._read_samples() != self._sample_values
        )
