"""Identifies the weights and settings that determine the contents of an engine's KV cache."""

from __future__ import annotations

import argparse
import contextlib
import json
import logging
import os
import platform
import sys
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

import blake3
import torch
import yaml
from vllm.platforms import current_platform

from kvtier._integration import checkpoint
from kvtier.errors import IncompatibleError
from kvtier.hashing import VLLM_DEFAULT_SEED
from kvtier.vllm.compat import cache_groups, has_non_causal_layers
from kvtier.vllm.salts import lora_settings

if TYPE_CHECKING:
    from vllm.config import ModelConfig, VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig

log = logging.getLogger("kvtier")

_LLAMA4_TUNING_THRESHOLD = 32768  # vLLM enables attention temperature tuning above this length
# Multimodal settings that do not affect the KV cache or are covered by vLLM's hashes. All other
# settings, including ones added by future releases, are part of the namespace.
_IGNORED_MEDIA_FIELDS = frozenset(
    (
        *("language_model_only", "limit_per_prompt", "enable_mm_embeds", "interleave_mm_strings", "mm_encoder_only"),
        *("mm_processor_cache_gb", "mm_processor_cache_type", "mm_shm_cache_max_object_size_mb", "mm_hasher_algorithm"),
        *("mm_encoder_tp_mode", "mm_encoder_attn_backend", "mm_tensor_ipc", "mm_ipc_gpu_memory_gb"),
        *("mm_encoder_fp8_scale_save_path", "mm_encoder_fp8_scale_save_margin"),
        *("skip_mm_profiling", "allow_missing_mm_embeddings", "mm_shm_cache_buffer_name"),
    )
)
# These loaders read the named checkpoint's usual files, and those read other files of it. Any other
# loader may get its weights from anywhere.
_DEFAULT_LOADERS = ("auto", "hf", "safetensors", "fastsafetensors", "instanttensor", "runai_streamer")
_OTHER_FILE_LOADERS = ("mistral", "pt", "sharded_state", "runai_streamer_sharded")


def check_causal(vllm_config: VllmConfig, kv_cache_config: KVCacheConfig) -> None:
    """Raise IncompatibleError if a block's contents depend on later tokens."""
    non_causal = has_non_causal_layers(vllm_config, kv_cache_config)
    if non_causal or not vllm_config.model_config.is_prefix_caching_supported:
        raise IncompatibleError(
            "this model does not support prefix caching (MEAN or CLS pooling, or non-causal "
            "attention): start it without this connector"
        )


def engine_identity(vllm_config: VllmConfig, kv_cache_config: KVCacheConfig, revision: str) -> dict[str, Any]:
    """Return what an offloading tier needs to know about the engine, but vLLM does not pass to it."""
    lora = lora_settings(vllm_config)
    # The device determines the attention backend, and therefore the format of a block.
    device = current_platform.device_name, current_platform.get_device_capability()
    specs = cache_groups(kv_cache_config)
    block_format = "\n".join(map(repr, (device, vllm_config.attention_config, lora, *specs)))
    return {
        "model": model_name(vllm_config.model_config),
        "aliases": aliases(vllm_config.model_config),
        "dp_rank": vllm_config.parallel_config.data_parallel_index,
        "revision": revision,
        "blocks": blake3.blake3(block_format.encode()).hexdigest(16),
    }


def content_revision(vllm_config: VllmConfig) -> str:
    """Combine the checkpoint's revision with a fingerprint of its contents and settings."""
    model = vllm_config.model_config
    names = [_revision(model), _fingerprint(vllm_config, model)]
    if (draft := draft_model(vllm_config)) is not None:
        speculative = vllm_config.speculative_config
        kv_dtype = getattr(speculative, "kv_cache_dtype", None)
        inputs = (
            speculative.method,
            checkpoint.canonical_name(checkpoint_name(draft)),
            _revision(draft),
            kv_dtype,
            _fingerprint(vllm_config, draft),
        )
        names.append("draft-" + blake3.blake3(repr(inputs).encode()).hexdigest(16))
    return "+".join(filter(None, names))


def draft_model(vllm_config: VllmConfig) -> ModelConfig | None:
    """Return the ModelConfig of the model that speculates, or None if no model does."""
    speculative = vllm_config.speculative_config
    if speculative is None or speculative.method in ("ngram", "ngram_gpu", "suffix"):
        return None
    return speculative.draft_model_config


def checkpoint_names(vllm_config: VllmConfig) -> list[str]:
    """Return the `checkpoint_name` of the model, and that of its draft model if it has one."""
    models = vllm_config.model_config, draft_model(vllm_config)
    return [checkpoint_name(model) for model in models if model is not None]


def loads_from_elsewhere(vllm_config: VllmConfig) -> bool:
    """Return whether a loader may read weights that neither a sample of local files nor a revision identifies."""
    for model in filter(None, (vllm_config.model_config, draft_model(vllm_config))):
        if not os.path.exists(checkpoint_name(model)) and not _revision(model):
            log.warning(
                "%s has no revision, so only a digest of the loaded weights can identify it, which depends on the "
                "parallel sizes: to share more pages, set --revision, and change it whenever the weights change",
                checkpoint_name(model),
            )
            return True
    return any(name not in _OTHER_FILE_LOADERS or "pattern" in config for name, config in _loader_settings(vllm_config))


def _loader_settings(vllm_config: VllmConfig) -> list[tuple[str, Any]]:
    """Return the format and configuration of each loader that is not a default one."""
    loaders = vllm_config.load_config, getattr(vllm_config.speculative_config, "draft_load_config", None)
    settings = [(str(loader.load_format), loader.model_loader_extra_config) for loader in loaders if loader is not None]
    return [(name, config) for name, config in settings if name not in _DEFAULT_LOADERS]


def aliases(model: ModelConfig) -> tuple[str, ...]:
    """Return the names that users know a model by, other than `model_name`."""
    # vLLM's configuration keeps only the first served name. Its processes inherit the command line.
    served = _served_names(sys.argv[1:])
    others = served[1:] if served[:1] == [model.served_model_name] else []
    return checkpoint.model_aliases(model_name(model), checkpoint_name(model), model.served_model_name, *others)


def _served_names(arguments: list[str]) -> list[str]:
    """Return the values of --served-model-name on a vLLM command line or in its --config file."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--served-model-name", "--served_model_name", nargs="+")
    parser.add_argument("--config")
    try:
        flags, _ = parser.parse_known_args(arguments)
        names = flags.served_model_name
        if names is None and flags.config:
            with open(flags.config, encoding="utf-8") as file:
                config = yaml.safe_load(file)
            names = config.get("served-model-name", config.get("served_model_name"))
    except (argparse.ArgumentError, OSError, yaml.YAMLError, AttributeError, ValueError):  # not vLLM's command line
        return []
    return [str(name) for name in names] if isinstance(names, list) else []


def checkpoint_name(model: ModelConfig) -> str:
    """Return the checkpoint's name, path or URL. For a URL, model.model is a stub directory."""
    return str(getattr(model, "model_weights", "") or model.model)


def model_name(model: ModelConfig) -> str:
    """Return the model's name in namespaces and for routers. Use `checkpoint_name` to read its files."""
    return checkpoint.model_name(checkpoint_name(model), model.served_model_name)


def _revision(model: ModelConfig) -> str | None:
    """Return the resolved hub commit if known, otherwise the revision name, such as "main"."""
    commit = getattr(model.revision, "resolved", None) or getattr(model.hf_config, "_commit_hash", None)
    revision = str(commit) if commit else model.revision
    return checkpoint.snapshot_commit(checkpoint_name(model), model.revision) or revision


def _local_path(vllm_config: VllmConfig, model: ModelConfig) -> str:
    """Return the snapshot that a hub name has loaded, or else `checkpoint_name`."""
    name = checkpoint_name(model)
    if os.path.exists(name):
        return name
    draft_loader = getattr(vllm_config.speculative_config, "draft_load_config", None)
    loader = draft_loader if draft_loader and model is not vllm_config.model_config else vllm_config.load_config
    with contextlib.suppress(ImportError, OSError, ValueError):
        from huggingface_hub import snapshot_download

        # vLLM downloads only some files, so the pattern keeps the hub from requiring any.
        options = {"revision": _revision(model), "cache_dir": getattr(loader, "download_dir", None)}
        return str(snapshot_download(name, local_files_only=True, ignore_patterns="*", **options))
    return name


def hash_settings(algorithm: str) -> tuple[str, str]:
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


def cpu_isa() -> str:
    """Name the instruction set, which determines how the CPU backend packs a block."""
    amx = getattr(torch.cpu, "_is_amx_tile_supported", lambda: False)()
    return f"{platform.machine()}/{torch.backends.cpu.get_cpu_capability()}{'/amx' if amx else ''}"


def _fingerprint(vllm_config: VllmConfig, model: ModelConfig) -> str:
    """Hash a model's config and, for a local checkpoint, a sample of its weights."""
    config = model.hf_config.to_dict()
    for ignored_key in ("_name_or_path", "transformers_version", "architectures", "_commit_hash"):
        config.pop(ignored_key, None)
    checkpoint.canonicalize_config(config, model.model)

    length_settings = _length_dependent_settings(model, config)
    digest = blake3.blake3(json.dumps([config, *length_settings], sort_keys=True, default=str).encode())
    digest.update(f"{model.quantization} ".encode())  # the space is part of existing namespace IDs
    overrides = [model.quantization_config, model.model_class_overrides, _media_settings(model)]
    overrides += _loader_settings(vllm_config)

    # The commit identifies an untouched snapshot, whether the engine was given its path or the hub name.
    name = _local_path(vllm_config, model)
    is_local = not checkpoint.is_hub_content(name)
    if is_local and vllm_config.load_config.load_format == "auto" and any(Path(name).glob("consolidated*.safetensors")):
        overrides.append("mistral")  # the other default loaders read other files
    digest.update(json.dumps(overrides, sort_keys=True, default=repr).encode())
    if "://" in name and _revision(model):
        log.warning("weights at %s are identified by name and revision only: change --revision when they change", name)
    if is_local:
        digest.update(checkpoint.checkpoint_digest(name).encode())
    return digest.hexdigest(16)


def _media_settings(model: ModelConfig) -> dict[str, Any]:
    """Return the settings that affect image, video and audio embeddings."""
    config = model.multimodal_config
    if config is None:
        return {}
    settings = {
        field.name: getattr(config, field.name) for field in fields(config) if field.name not in _IGNORED_MEDIA_FIELDS
    }
    processor = settings.get("mm_processor_kwargs") or {}
    return {**settings, "mm_processor_kwargs": {name: processor[name] for name in processor if name != "device"}}


def _length_dependent_settings(model: ModelConfig, config: Any) -> list[Any]:
    """Return the settings that vLLM derives from the maximum prompt length.

    Also removes from config the keys that workers add while loading the model, so that they compute
    the same fingerprint as the scheduler.
    """
    max_len = _initial_max_len(model)
    settings = []
    for section in nested_dicts(config):
        if section.get("rope_type") == "longrope":  # separate factors for short and long prompts
            settings.append(max_len > section["original_max_position_embeddings"])
        elif section.get("rope_type") == "dynamic":  # some models scale by the maximum length
            settings.append(max_len)
        section.pop("max_model_len", None)
        if "attn_temperature_tuning" in section:
            del section["attn_temperature_tuning"]
            generation = {**model.try_get_generation_config(), **model.override_generation_config}
            settings.append(generation.get("attn_temperature_tuning", max_len > _LLAMA4_TUNING_THRESHOLD))
    return sorted(settings)


def _initial_max_len(model: ModelConfig) -> int:
    """Return max_model_len as of model creation. With -1 (auto), vLLM lowers it afterwards."""
    configured = getattr(model, "original_max_model_len", None)
    return int(model.get_and_verify_max_len(configured) if configured == -1 else model.max_model_len)


def nested_dicts(value: Any) -> Iterator[dict[str, Any]]:
    """Yield every dict in a JSON-like value, parents first."""
    if isinstance(value, dict):
        yield value
        for inner in value.values():
            yield from nested_dicts(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from nested_dicts(inner)
