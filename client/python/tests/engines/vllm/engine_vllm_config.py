"""Tests how vLLM's configuration maps to a namespace, and which settings are rejected. No engine runs."""

from __future__ import annotations

import copy
import dataclasses
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import engine_models as models
import pytest
import torch
import transformers as hf
from engine_vllm import config_with, save_checkpoint
from engine_vllm_child import BLOCK, ENVIRONMENT, options

import kvtier
from kvtier.vllm import compat, identity
from kvtier.vllm.layout import layout_builder, stored_groups
from kvtier.vllm.salts import HashSalts
from kvtier.vllm.settings import Settings
from kvtier.vllm.shards import describe_shard


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_checkpoint(tmp_path_factory.mktemp("gqa"), models.make("gqa"))


@pytest.fixture(scope="module")
def config(weights: str) -> Any:
    os.environ.update(ENVIRONMENT)
    from vllm.engine.arg_utils import EngineArgs

    return EngineArgs(**options(weights, "/nowhere")).create_engine_config()


@pytest.fixture(scope="module")
def caches(config: Any) -> Any:
    """Build the model's KV cache config as vLLM's core does."""
    from vllm.v1.kv_cache_interface import FullAttentionSpec, KVCacheConfig, KVCacheGroupSpec

    spec = FullAttentionSpec(block_size=BLOCK, num_kv_heads=2, head_size=32, dtype=torch.float32)
    layers = [f"model.layers.{i}.self_attn.attn" for i in range(4)]
    return KVCacheConfig(40, [], [KVCacheGroupSpec(layers, spec)], kv_cache_layout="LBHNC", hash_block_size=BLOCK)


def layout(config: Any, caches: Any) -> kvtier.Layout:
    """Return the layout that the connector would build for a single rank."""
    groups = stored_groups(config, caches)
    build = layout_builder(config, caches, groups, identity.content_revision(config))
    return build([describe_shard(config, group, 0, {}) for group in groups])


def test_layouts_differ(config: Any, caches: Any) -> None:
    original = layout(config, caches)
    for changes in (
        {"model_config__dtype": torch.bfloat16},
        {"model_config__revision": "2"},
        {"model_config__quantization": "fp8"},
        {"cache_config__cache_dtype": "fp8"},
        {"cache_config__prefix_caching_hash_algo": "sha256_cbor"},
        {"parallel_config__tensor_parallel_size": 2},
    ):
        assert layout(config_with(config, **changes), caches) != original, changes


def test_image_preprocessing_changes_layout(config: Any, caches: Any) -> None:
    """vLLM hashes an image before preprocessing, so the layout must cover the preprocessing settings."""
    from vllm.config import MultiModalConfig

    def layout_with(**media: Any) -> Any:
        media_config = MultiModalConfig(**media)
        return layout(config_with(config, model_config__multimodal_config=media_config), caches)

    variants = [
        layout_with(),
        layout_with(mm_processor_kwargs={"size": {"shortest_edge": 224}}),
        layout_with(mm_processor_kwargs={"size": {"shortest_edge": 448}}),
        layout_with(media_io_kwargs={"video": {"num_frames": 8}}),
        layout_with(video_pruning_rate=0.5),
        layout_with(mm_encoder_attn_dtype="fp8"),
    ]
    assert len(set(variants)) == len(variants)

    for irrelevant in (
        {"mm_processor_kwargs": {"device": "cpu"}},
        {"mm_processor_cache_gb": 1},
        {"limit_per_prompt": {"image": 2}},
        {"skip_mm_profiling": True},
    ):
        assert layout_with(**irrelevant) == variants[0], irrelevant


def test_quantization_config_changes_layout(config: Any, caches: Any) -> None:
    from vllm.config.quantization import resolve_quantization_config

    variants: Any = []
    for settings in (None, {"ignore": ["re:.*down_proj"]}, {"linear": "int8_per_channel_static"}, None):
        resolved = resolve_quantization_config("fp8_per_tensor", settings)
        variant = config_with(
            config, model_config__quantization="fp8_per_tensor", model_config__quantization_config=resolved
        )
        variants.append(layout(variant, caches))
    assert len(set(variants)) == 3
    assert variants[0] == variants[3]


def test_salts_cover_media_and_lora_settings(config: Any) -> None:
    from vllm.config import LoRAConfig, MultiModalConfig

    image = SimpleNamespace(lora_request=None, mm_features=["0-image-0"])
    for cache_gb, prefix_caching, cacheable in ((0, False, False), (0, True, True), (4, False, True)):
        variant = config_with(
            config,
            model_config__multimodal_config=MultiModalConfig(mm_processor_cache_gb=cache_gb),
            cache_config__enable_prefix_caching=prefix_caching,
        )
        assert (HashSalts.from_config(variant).for_request(image, None) is not None) is cacheable

    # A text-only model stays cacheable without prefix caching.
    text_only = config_with(config, cache_config__enable_prefix_caching=False)
    assert HashSalts.from_config(text_only).for_request(image, None) is not None

    # The set of LoRA target modules matters, but not their order.
    lora_settings = []
    for modules in (None, ["q_proj", "v_proj"], ["v_proj", "q_proj"], ["q_proj"], []):
        variant = copy.copy(config)
        object.__setattr__(variant, "lora_config", LoRAConfig(target_modules=modules))
        lora_settings.append(HashSalts.from_config(variant)._lora_settings)
    assert lora_settings[1] == lora_settings[2]
    assert len(set(lora_settings)) == 4


def test_block_shape_and_release_change_layout(config: Any, caches: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some attention backends separate keys from values, which keeps the size but changes the order."""
    (group,) = caches.kv_cache_groups
    spec = group.kv_cache_spec
    key_bytes = spec.num_kv_heads * spec.head_size * spec.dtype.itemsize
    split_spec = dataclasses.replace(spec, num_head_slots=2, state_content_bytes=key_bytes)
    assert split_spec.page_size_bytes == spec.page_size_bytes

    split_caches = dataclasses.replace(caches, kv_cache_groups=[dataclasses.replace(group, kv_cache_spec=split_spec)])
    original = layout(config, caches)
    assert layout(config, split_caches) != original
    monkeypatch.setattr("vllm.__version__", "0.32.9+cpu")
    assert layout(config, caches) == original
    monkeypatch.setattr("vllm.__version__", "0.33.0")
    assert layout(config, caches) != original


@pytest.mark.parametrize(
    ("model", "lengths"), [("longrope", (512, 1024, 1025, 2048)), ("dynamic", (512, 1024)), ("llama4", (512, 40000))]
)
def test_max_model_len_changes_layout_for_scaled_rope(
    config: Any, caches: Any, model: str, lengths: tuple[int, ...]
) -> None:
    """An engine configured for longer prompts uses different RoPE factors even for short ones."""
    variants: Any = []
    longrope = {"rope_type": "longrope", "short_factor": [1.0] * 8, "long_factor": [2.0] * 8}
    common = {"hidden_size": 64, "num_attention_heads": 4, "max_position_embeddings": 4096, "pad_token_id": 0}
    hf_config: Any = {
        "longrope": lambda: hf.Phi3Config(**common, original_max_position_embeddings=1024, rope_parameters=longrope),
        "dynamic": lambda: hf.LlamaConfig(**common, rope_parameters={"rope_type": "dynamic", "factor": 2.0}),
        "llama4": lambda: hf.Llama4TextConfig(**common),
    }[model]()

    for max_model_len in lengths:
        variant = config_with(config, model_config__hf_config=hf_config, model_config__max_model_len=max_model_len)
        variants.append(layout(variant, caches))

    assert variants[0] != variants[-1]
    assert len(set(variants)) == 2
    if model == "longrope":
        assert (variants[0], variants[2]) == (variants[1], variants[3])

    hf_config.max_model_len = max_model_len
    if model == "llama4":
        hf_config.attn_temperature_tuning = not hf_config.attn_temperature_tuning
    assert layout(variant, caches) == variants[-1], "keys that workers add while loading must not change the layout"


def test_changed_weights_under_same_name_change_layout(config: Any, caches: Any, tmp_path: Path) -> None:
    variants: Any = set()
    for seed in (1, 2):
        path = save_checkpoint(tmp_path / "model", models.make("gqa", seed=seed))
        variants.add(layout(config_with(config, model_config__model=path), caches).revision)
    assert len(variants) == 2


def test_unsupported_configs_are_rejected(config: Any, caches: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from vllm.config import PoolerConfig

    for changes, message in (
        ({"parallel_config__prefill_context_parallel_size": 2}, "works with 1$"),
        ({"model_config__pooler_config": PoolerConfig(seq_pooling_type="MEAN")}, "without this connector$"),
        ({"cache_config__prefix_caching_hash_algo": "xxhash_cbor"}, "PYTHONHASHSEED"),
    ):
        with pytest.raises(kvtier.IncompatibleError, match=message):
            layout(config_with(config, **changes), caches)

    # LAST pooling, and xxhash with a fixed seed, are accepted.
    last_pooling = PoolerConfig(seq_pooling_type="LAST")
    assert layout(config_with(config, model_config__pooler_config=last_pooling), caches)
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    assert layout(config_with(config, cache_config__prefix_caching_hash_algo="xxhash_cbor"), caches)

    # Unsupported KV caches.
    unsupported_caches = copy.copy(caches)
    object.__setattr__(unsupported_caches, "kv_cache_layout", "BHLNC")
    with pytest.raises(kvtier.IncompatibleError, match="BHLNC"):
        stored_groups(config, unsupported_caches)
    with monkeypatch.context() as on_amd:
        on_amd.setattr("kvtier.vllm.layout.current_platform.is_rocm", lambda: True)
        with pytest.raises(kvtier.IncompatibleError, match="unset VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT"):
            stored_groups(config, unsupported_caches)

    (group,) = caches.kv_cache_groups
    prefix_lm = dataclasses.replace(group, kv_cache_spec=dataclasses.replace(group.kv_cache_spec, non_causal=True))
    with pytest.raises(kvtier.IncompatibleError, match=r"without this connector$"):
        stored_groups(config, dataclasses.replace(caches, kv_cache_groups=[prefix_lm]))

    # Invalid connector settings.
    for extra, message in (
        ({"kvtier.endpoint": "tcp://x:1"}, "unix://"),
        ({"kvtier.endpint": "unix:///x"}, "unknown keys"),
        ({"kvtier.max_lifetime": 300}, r"unknown keys \['kvtier.max_lifetime'\]"),
        ({"kvtier.default_lifetime": 0}, r"unknown keys \['kvtier.default_lifetime'\]"),
        ({"kvtier.load_mode": "inplace"}, "want auto or in_place or copy"),
        ({"kvtier.max_borrowed_bytes": "4GiB"}, "want a number"),
    ):
        with pytest.raises(kvtier.InvalidError, match=message):
            Settings.from_config(config_with(config, kv_transfer_config__kv_connector_extra_config=extra))


def test_failure_policy_and_interface(config: Any, caches: Any) -> None:
    from vllm.config import set_current_vllm_config
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
    from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector

    from kvtier.vllm.connector import KvtierConnector

    failing = config_with(config, kv_transfer_config__kv_load_failure_policy="fail")
    with pytest.raises(kvtier.IncompatibleError, match="recompute"):
        KvtierConnector(failing, KVConnectorRole.SCHEDULER, caches)

    enclosing = config_with(
        config,
        kv_transfer_config__kv_connector="MultiConnector",
        kv_transfer_config__kv_load_failure_policy="fail",
        kv_transfer_config__kv_connector_extra_config={
            "connectors": [
                {
                    "kv_connector": "KvtierConnector",
                    "kv_connector_module_path": "kvtier.vllm",
                    "kv_role": "kv_both",
                    "kv_load_failure_policy": "recompute",
                }
            ]
        },
    )

    with set_current_vllm_config(enclosing), pytest.raises(kvtier.IncompatibleError, match="enclosing connector"):
        MultiConnector(enclosing, KVConnectorRole.WORKER, caches)

    # The installed vLLM passes the interface check, but one with a new abstract method would not.
    compat.check_interface(KvtierConnector, compat.CONNECTOR)
    newer = type("Newer", (), {"__abstractmethods__": frozenset({"teleport_kv"})})
    with pytest.raises(kvtier.IncompatibleError, match=r"teleport_kv.*works with vLLM"):
        compat.check_interface(newer, compat.CONNECTOR)


def test_renamed_vllm_fields_are_reported_at_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    from vllm.v1.core.sched import output

    from kvtier.vllm.connector import KvtierConnector

    fields = [name for name in output.SchedulerOutput.__dataclass_fields__ if name != "kv_connector_block_state"]
    newer = dataclasses.make_dataclass("SchedulerOutput", fields)
    monkeypatch.setattr(output, "SchedulerOutput", newer)
    with pytest.raises(kvtier.IncompatibleError, match=r"no kv_connector_block_state in SchedulerOutput; .*vLLM 0\.32"):
        compat.check_interface(KvtierConnector, compat.CONNECTOR)


def test_remote_checkpoint_is_identified_by_url(config: Any, caches: Any, weights: str) -> None:
    """vLLM replaces the model path with a local copy of the config, so the layout must use the URL."""
    variants: Any = set()
    for url in ("s3://models/a", "s3://models/a", "s3://models/b"):
        variant = config_with(config, model_config__model=weights, model_config__model_weights=url)
        variants.add(layout(variant, caches))
    assert {layout.model for layout in variants} == {"s3://models/a", "s3://models/b"}
    assert len(variants) == 2


def test_hub_commit_changes_layout(config: Any, caches: Any) -> None:
    """vLLM keeps both the requested revision, such as "main", and the resolved commit."""
    variants: Any = []
    for commit in ("a" * 40, "b" * 40):
        revision_name = type("Resolved", (str,), {"resolved": commit})("main")
        variants.append(layout(config_with(config, model_config__revision=revision_name), caches).revision)
    assert [revision.partition("+")[0] for revision in variants] == ["a" * 40, "b" * 40]
