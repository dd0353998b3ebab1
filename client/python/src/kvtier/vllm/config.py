"""Derives the connector's settings and the namespace layout from vLLM's configuration.

The scheduler and the workers compute the layout independently and must get the same result.
"""

from __future__ import annotations

import json
import logging
import os
import platform
from collections.abc import Iterator
from dataclasses import dataclass, fields
from typing import Any

import blake3
import torch
from vllm.platforms import current_platform

from kvtier._integration.checkpoint import checkpoint_digest
from kvtier._transport.target import cluster_tls, parse_endpoint
from kvtier.errors import IncompatibleError, InvalidError
from kvtier.hashing import VLLM_DEFAULT_SEED
from kvtier.types import MAX_PARTS, Layout, Part
from kvtier.vllm.salts import lora_settings

log = logging.getLogger("kvtier")

SUPPORTED_VERSIONS = "vLLM 0.32"

_EPOCH = 1  # bump when the order of layers in a page changes
_LLAMA4_TUNING_THRESHOLD = 32768  # vLLM enables attention temperature tuning above this length
_BLOCK_SHAPE_FIELDS = (
    "num_kv_heads",
    "head_size",
    "head_size_v",
    "num_head_slots",
    "state_content_bytes",
    "kv_quant_mode",
)

# Layouts in which each layer's block is contiguous.
_CONTIGUOUS_LAYOUTS = (
    "LBHNC",
    "LBNHC",
    "BLHNC",
    "BLNHC",
    "HND",
    "NHD",
)
# Multimodal settings that do not affect the KV cache or are covered by vLLM's hashes. All other
# settings, including ones added by future releases, are part of the namespace.
_IGNORED_MEDIA_FIELDS = frozenset(
    (
        *("language_model_only", "limit_per_prompt", "enable_mm_embeds", "interleave_mm_strings", "mm_encoder_only"),
        *("mm_processor_cache_gb", "mm_processor_cache_type", "mm_shm_cache_max_object_size_mb", "mm_hasher_algorithm"),
        *("mm_encoder_tp_mode", "mm_encoder_attn_backend", "mm_tensor_ipc", "mm_ipc_gpu_memory_gb"),
        *("mm_encoder_fp8_scale_save_path", "mm_encoder_fp8_scale_save_margin"),
        *("skip_mm_profiling", "allow_missing_mm_embeddings"),
    )
)


@dataclass(frozen=True)
class Group:
    """One KV cache group: layers that share block tables."""

    layers: tuple[str, ...]
    block_bytes: int  # per layer and rank
    window: int  # sliding window in tokens; 0 for full attention


@dataclass(frozen=True)
class Settings:
    """The keys of kv_connector_extra_config."""

    socket: str
    token: str
    salt: bytes
    stall_timeout: float
    fetch_timeout: float
    staging_bytes: int
    prefill_rate: float
    cluster_tls: Any  # grpc.ChannelCredentials for other nodes, or None

    @classmethod
    def from_config(cls, vllm_config: Any) -> Settings:
        extra = dict(vllm_config.kv_transfer_config.kv_connector_extra_config or {})
        options = {k.removeprefix("kvtier."): v for k, v in extra.items() if k.startswith("kvtier.")}
        out = cls(
            socket=parse_endpoint(str(options.pop("endpoint", ""))),
            token=str(options.pop("token", os.environ.get("KVTIER_TOKEN", ""))),
            salt=str(options.pop("salt", "")).encode(),
            stall_timeout=float(options.pop("stall_timeout", 0.25)),
            fetch_timeout=float(options.pop("fetch_timeout", 2.0)),
            staging_bytes=int(options.pop("staging_bytes", 0)),
            prefill_rate=float(options.pop("prefill_rate", 0)),
            cluster_tls=cluster_tls(options),
        )
        if options:
            raise InvalidError(
                f"unknown keys {sorted('kvtier.' + k for k in options)} in kv_connector_extra_config; valid "
                "keys are endpoint, token, salt, stall_timeout, fetch_timeout, staging_bytes, "
                "prefill_rate, tls_ca, tls_cert and tls_key, each prefixed with 'kvtier.'"
            )
        return out


def check_causal(vllm_config: Any, kv_cache_config: Any) -> None:
    """Raise IncompatibleError if a block's contents depend on later tokens."""
    non_causal = any(getattr(group.kv_cache_spec, "non_causal", False) for group in kv_cache_config.kv_cache_groups)
    if non_causal or not vllm_config.model_config.is_prefix_caching_supported:
        raise IncompatibleError(
            "this model does not support prefix caching (MEAN or CLS pooling, or non-causal "
            "attention): start it without this connector"
        )


def kv_cache_groups(vllm_config: Any, kv_cache_config: Any) -> list[Group]:
    """Return the KV cache groups. Raises IncompatibleError for unsupported configurations."""
    parallel = vllm_config.parallel_config
    check_causal(vllm_config, kv_cache_config)
    for name in ("pipeline_parallel_size", "decode_context_parallel_size", "prefill_context_parallel_size"):
        size = getattr(parallel, name, 1)
        if size != 1:
            raise IncompatibleError(f"{name} is {size}; this connector works with 1")

    layout = getattr(kv_cache_config, "kv_cache_layout", None) or getattr(
        vllm_config.cache_config, "kv_cache_layout", None
    )
    if layout not in (None, *_CONTIGUOUS_LAYOUTS):
        raise IncompatibleError(f"KV cache layout {layout}; this connector works with {', '.join(_CONTIGUOUS_LAYOUTS)}")

    block = vllm_config.cache_config.block_size
    unit = getattr(kv_cache_config, "hash_block_size", None) or block
    out = []
    for group in kv_cache_config.kv_cache_groups:
        spec = group.kv_cache_spec
        kind = type(spec).__name__
        if kind not in ("FullAttentionSpec", "SlidingWindowSpec"):
            raise IncompatibleError(
                f"KV cache group of {kind}; this connector works with full and sliding-window attention"
            )
        if spec.block_size != unit:
            raise IncompatibleError(
                f"a group has {spec.block_size} tokens per block but hashes cover {unit}: use a single block size"
            )
        window = int(getattr(spec, "sliding_window", None) or 0) if kind == "SlidingWindowSpec" else 0
        out.append(Group(tuple(group.layer_names), int(spec.page_size_bytes), window))
    # vLLM zeroes such blocks before it reports which ones a step writes.
    if getattr(kv_cache_config, "needs_kv_cache_zeroing", False):
        raise IncompatibleError("the KV cache mixes several precisions; this connector supports only one")
    if not out:
        raise IncompatibleError("the model has no KV cache")
    if len(out) * parallel.tensor_parallel_size > MAX_PARTS:
        raise IncompatibleError(
            f"{len(out)} groups on {parallel.tensor_parallel_size} ranks exceed the limit of {MAX_PARTS} parts"
        )
    return out


def part_number(group: int, rank: int, ranks: int) -> int:
    """Return the part that stores a group on a rank."""
    return group * ranks + rank


def layout(vllm_config: Any, kv_cache_config: Any) -> Layout:
    """Build the namespace layout, covering everything that affects the bytes of a page."""
    cache_groups = kv_cache_groups(vllm_config, kv_cache_config)
    model = vllm_config.model_config
    cache = vllm_config.cache_config
    ranks = vllm_config.parallel_config.tensor_parallel_size
    spec = kv_cache_config.kv_cache_groups[0].kv_cache_spec
    block = _block_tokens(vllm_config, kv_cache_config)
    algorithm, seed = _hash_settings(cache.prefix_caching_hash_algo)
    parts = [
        Part(
            f"group{g}.rank{rank}",
            group.block_bytes * len(group.layers),
            last_blocks=-(-max(group.window - 1, 1) // block) if group.window else 0,
            ranks=(rank,) if ranks > 1 else (),
        )
        for g, group in enumerate(cache_groups)
        for rank in range(ranks)
    ]
    order = _dimension_order(vllm_config, kv_cache_config) or "default"
    platform = current_platform.device_name  # device_type is "cuda" on AMD GPUs too
    device = str(getattr(vllm_config.device_config, "device_type", "unknown"))
    return Layout(
        model=_checkpoint_name(model),
        revision=_content_revision(vllm_config),
        dtype=str(model.dtype).removeprefix("torch."),
        kv_dtype=str(getattr(spec, "dtype", cache.cache_dtype)).removeprefix("torch.") + f"/{cache.cache_dtype}",
        attention="hybrid"
        if any(g.window for g in cache_groups) and len(cache_groups) > 1
        else "window"
        if cache_groups[0].window
        else "gqa",
        layers=sum(len(g.layers) for g in cache_groups),
        kv_heads=int(getattr(spec, "num_kv_heads", 0)),
        head_dim=int(getattr(spec, "head_size", 0)),
        engine_layout=f"vllm-{vllm_release()}/{order}/{platform}/{_layers_digest(cache_groups, kv_cache_config)}",
        engine_epoch=_EPOCH,
        tensor_parallel=ranks,
        isa=_isa() if device == "cpu" else "",
        hash_algorithm=algorithm,
        hash_seed=seed,
        block_tokens=block,
        parts=tuple(parts),
    )


def engine_identity(vllm_config: Any, kv_cache_config: Any) -> dict[str, str]:
    """Return the namespace inputs that an offloading tier needs but vLLM does not pass to it."""
    lora = lora_settings(vllm_config)
    # Determines the attention backend.
    device = current_platform.device_name, current_platform.get_device_capability()
    specs = [group.kv_cache_spec for group in kv_cache_config.kv_cache_groups]
    block_format = "\n".join(map(repr, (device, vllm_config.attention_config, lora, *specs)))
    return {
        "model": _checkpoint_name(vllm_config.model_config),
        "revision": _content_revision(vllm_config),
        "blocks": blake3.blake3(block_format.encode()).hexdigest(16),
    }


def _content_revision(vllm_config: Any) -> str:
    """Combine the checkpoint's revision with a fingerprint of its contents and settings."""
    return "+".join(filter(None, (_revision(vllm_config.model_config), _fingerprint(vllm_config))))


def _checkpoint_name(model: Any) -> str:
    """Return the checkpoint's name, path or URL. For a URL, model.model is a stub directory."""
    return str(getattr(model, "model_weights", "") or model.model)


def _revision(model: Any) -> str | None:
    """Return the resolved hub commit if known, otherwise the revision name, such as "main"."""
    commit = getattr(model.revision, "resolved", None) or getattr(model.hf_config, "_commit_hash", None)
    return str(commit) if commit else model.revision


def _dimension_order(vllm_config: Any, kv_cache_config: Any) -> str | None:
    """Return vLLM's name for the dimension order of its KV cache."""
    configured = getattr(kv_cache_config, "kv_cache_layout", None)
    return configured or getattr(vllm_config.cache_config, "kv_cache_layout", None)


def _block_tokens(vllm_config: Any, kv_cache_config: Any) -> int:
    """Return the number of tokens covered by one block hash."""
    return int(getattr(kv_cache_config, "hash_block_size", None) or vllm_config.cache_config.block_size)


def vllm_release() -> str:
    """Return vLLM's major and minor version. Releases may change a layout without renaming it."""
    import vllm

    return ".".join(vllm.__version__.split(".")[:2])


def _layers_digest(cache_groups: list[Group], kv_cache_config: Any) -> str:
    """Hash each group's layer order and block shape. Backends can arrange equal-sized blocks
    differently.
    """
    specs = [group.kv_cache_spec for group in kv_cache_config.kv_cache_groups]
    inner = [" ".join(str(getattr(spec, name)) for name in _BLOCK_SHAPE_FIELDS) for spec in specs]
    layers = "\n\n".join("\n".join((shape, *g.layers)) for shape, g in zip(inner, cache_groups, strict=True))
    return blake3.blake3(layers.encode()).hexdigest(8)


def _hash_settings(algorithm: str) -> tuple[str, str]:
    """Return the block hash algorithm and seed. Raises IncompatibleError if the seed is random."""
    seed = os.environ.get("PYTHONHASHSEED")
    if algorithm.startswith("xxhash") and seed is None:
        raise IncompatibleError(
            f"--prefix-caching-hash-algo {algorithm} without PYTHONHASHSEED gives different hashes in "
            "each process: set the same PYTHONHASHSEED on every engine, or use sha256_cbor"
        )
    name = f"vllm/{algorithm}"
    if not algorithm.endswith("_cbor"):  # these hash pickled data, which depends on the interpreter
        name += f"/{platform.python_implementation()}-{'.'.join(platform.python_version_tuple()[:2])}"
    return name, seed if seed is not None else VLLM_DEFAULT_SEED


def _isa() -> str:
    amx = getattr(torch.cpu, "_is_amx_tile_supported", lambda: False)()
    return f"{platform.machine()}/{torch.backends.cpu.get_cpu_capability()}{'/amx' if amx else ''}"


def _fingerprint(vllm_config: Any) -> str:
    """Hash the model's config and, for a local checkpoint, a sample of its weights."""
    model = vllm_config.model_config
    config = model.hf_config.to_dict()
    for volatile in ("_name_or_path", "transformers_version", "architectures", "_commit_hash"):
        config.pop(volatile, None)

    lengths = _length_dependent_settings(model, config)
    digest = blake3.blake3(json.dumps([config, *lengths], sort_keys=True, default=str).encode())
    random = getattr(model, "seed", 0) if vllm_config.load_config.load_format == "dummy" else ""
    digest.update(f"{model.quantization} {random}".encode())
    overrides = [model.quantization_config, model.model_class_overrides, _media_settings(model)]
    digest.update(json.dumps(overrides, sort_keys=True, default=repr).encode())
    name = _checkpoint_name(model)
    if "://" in name:
        log.warning("weights at %s are identified by name and revision only: change the salt when they change", name)
    digest.update(checkpoint_digest(name).encode())
    return digest.hexdigest(16)


def _media_settings(model: Any) -> dict[str, Any]:
    """Return the settings that affect image, video and audio embeddings."""
    config = model.multimodal_config
    if config is None:
        return {}
    out = {
        field.name: getattr(config, field.name) for field in fields(config) if field.name not in _IGNORED_MEDIA_FIELDS
    }
    processor = out.get("mm_processor_kwargs") or {}
    return {**out, "mm_processor_kwargs": {name: processor[name] for name in processor if name != "device"}}


def _length_dependent_settings(model: Any, config: Any) -> list[Any]:
    """Return the settings that vLLM derives from the maximum prompt length.

    Also removes from config the keys that workers add while loading the model, so that they compute
    the same fingerprint as the scheduler.
    """
    longest = _initial_max_len(model)
    out = []
    for section in _nested_dicts(config):
        if section.get("rope_type") == "longrope":  # separate factors for short and long prompts
            out.append(longest > section["original_max_position_embeddings"])
        elif section.get("rope_type") == "dynamic":  # some models scale by the maximum length
            out.append(longest)
        section.pop("max_model_len", None)
        if "attn_temperature_tuning" in section:
            del section["attn_temperature_tuning"]
            generation = {**model.try_get_generation_config(), **model.override_generation_config}
            out.append(generation.get("attn_temperature_tuning", longest > _LLAMA4_TUNING_THRESHOLD))
    return sorted(out)


def _initial_max_len(model: Any) -> int:
    """Return max_model_len as of model creation. With -1 (auto), vLLM lowers it afterwards."""
    configured = getattr(model, "original_max_model_len", None)
    return int(model.get_and_verify_max_len(configured) if configured == -1 else model.max_model_len)


def _nested_dicts(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
    for inner in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from _nested_dicts(inner)
