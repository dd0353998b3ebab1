"""Tests which engine configurations share a namespace under vLLM's offloading connector."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import engine_models as models
import pytest
import torch
from engine_vllm import config_with, save_checkpoint
from engine_vllm_child import BLOCK, ENVIRONMENT, options
from launcher import Node, Nodes

import kvtier

TIER_MODULE = "kvtier.vllm_tier"


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    factory = Nodes()
    yield factory(ram="64MiB")
    factory.close()


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_checkpoint(tmp_path_factory.mktemp("gqa"), models.make("gqa"))


@pytest.fixture(scope="module")
def make_config(node: Node, weights: str) -> Callable[..., Any]:
    """Build vLLM's configuration from engine flags."""
    os.environ.update(ENVIRONMENT)
    from vllm.engine.arg_utils import EngineArgs

    def make(module: str | None = TIER_MODULE, **flags: Any) -> Any:
        tier = {
            "type": "KvtierTier",
            "module_path": TIER_MODULE,
            "endpoint": f"unix://{node.socket}",
            "stall_timeout": 20,
        }
        transfer = {
            "kv_connector": "OffloadingConnector",
            "kv_connector_module_path": module,
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {
                "spec_name": "TieringOffloadingSpec",
                "cpu_bytes_to_use": 8 << 20,
                "secondary_tiers": [tier],
            },
        }
        return EngineArgs(**{**options(weights, ""), "kv_transfer_config": transfer, **flags}).create_engine_config()

    return make


def caches(**spec: Any) -> Any:
    """Build the model's KV cache config as vLLM's core does."""
    from vllm.v1.kv_cache_interface import FullAttentionSpec, KVCacheConfig, KVCacheGroupSpec

    attention = FullAttentionSpec(block_size=BLOCK, num_kv_heads=2, head_size=32, dtype=torch.float32, **spec)
    layers = [f"model.layers.{i}.self_attn.attn" for i in range(4)]
    return KVCacheConfig(40, [], [KVCacheGroupSpec(layers, attention)], kv_cache_layout="LBHNC", hash_block_size=BLOCK)


def connector(config: Any, cache_config: Any = None) -> Any:
    """Create the scheduler's connector through vLLM's factory."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole

    return KVConnectorFactory.create_connector(config, KVConnectorRole.SCHEDULER, cache_config or caches())


def namespace(config: Any, cache_config: Any = None) -> bytes:
    """Return the ID of the namespace that the tier registers under this configuration."""
    instance = connector(config, cache_config)
    try:
        (tier,) = instance.connector_scheduler.manager.secondary_tiers
        tier._client.wait_ready(5)
        return bytes(tier._namespace().id)
    finally:
        instance.shutdown()


def test_settings_that_change_kv_cache_change_namespace(make_config: Any) -> None:
    """The variants all have the same model name, layers and sizes, yet must not share pages."""
    from vllm.config import LoRAConfig

    rope = {"rope_parameters": {"rope_type": "default", "rope_theta": 5e5}}
    baseline = make_config()
    key_bytes = caches().kv_cache_groups[0].kv_cache_spec.page_size_bytes // BLOCK // 2
    namespaces = {
        "baseline": namespace(baseline),
        "--hf-overrides": namespace(make_config(hf_overrides=rope)),
        "--quantization": namespace(config_with(baseline, model_config__quantization="fp8")),
        "--attention-backend": namespace(config_with(baseline, attention_config__backend="TRITON_ATTN")),
        "separate keys and values": namespace(baseline, caches(num_head_slots=2, state_content_bytes=key_bytes)),
        "--revision": namespace(make_config(revision="2")),
    }

    for modules in (["q_proj"], ["v_proj"]):
        variant = config_with(baseline)
        object.__setattr__(variant, "lora_config", LoRAConfig(target_modules=modules))
        namespaces[f"--lora-target-modules {modules}"] = namespace(variant)
    assert len(set(namespaces.values())) == len(namespaces), namespaces
    assert namespace(make_config()) == namespaces["baseline"], "identical engines share a namespace"


def test_builtin_connector_is_rejected(make_config: Any) -> None:
    with pytest.raises(kvtier.IncompatibleError, match=r'add "kv_connector_module_path": "kvtier\.vllm_tier"'):
        connector(make_config(module=None))


def test_unhashed_media_is_rejected(make_config: Any) -> None:
    from vllm.config import MultiModalConfig

    def config(cache_gb: float, prefix_caching: bool) -> Any:
        return config_with(
            make_config(),
            model_config__multimodal_config=MultiModalConfig(mm_processor_cache_gb=cache_gb),
            cache_config__enable_prefix_caching=prefix_caching,
        )

    with pytest.raises(kvtier.IncompatibleError, match="--mm-processor-cache-gb 0 together"):
        connector(config(0, False))
    assert namespace(config(0, True)) == namespace(config(4, False))


def test_untested_release_offloads_without_the_tier(make_config: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def config(**settings: bool) -> Any:
        made = make_config()
        made.kv_transfer_config.kv_connector_extra_config["secondary_tiers"][0].update(settings)
        return made

    tested = namespace(config())
    monkeypatch.setattr("kvtier.vllm.release.vllm", SimpleNamespace(__version__="0.99.0"))
    without = connector(config())
    assert not without.connector_scheduler.manager.secondary_tiers
    without.shutdown()
    assert namespace(config(allow_untested_version=True)) != tested
    with pytest.raises(kvtier.IncompatibleError, match="untested"):
        connector(config(fail_on_untested_version=True))


def test_untested_release_is_in_the_metrics(make_config: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from prometheus_client import REGISTRY
    from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorProm
    from vllm.v1.metrics.prometheus import unregister_vllm_metrics

    config = make_config()
    monkeypatch.setattr("kvtier.vllm.release.vllm", SimpleNamespace(__version__="0.99.0"))
    try:
        KVConnectorProm(config, ["engine"], {0: ["0"]})
        assert REGISTRY.get_sample_value("vllm:kvtier_untested_version", {"engine": "0"}) == 1
    finally:
        unregister_vllm_metrics()


def test_vllm_resolves_connector_by_name(make_config: Any) -> None:
    """Lookup by name also works inside a MultiConnector, whose metrics come from another process."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
    from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector

    config = make_config()
    connector_class = KVConnectorFactory.get_connector_class(config.kv_transfer_config)
    assert connector_class.__module__ == "kvtier.vllm_tier"
    assert KVConnectorFactory.get_connector_class_by_name(connector_class.__name__) is OffloadingConnector
    assert KVConnectorFactory.supports_hma_config(config.kv_transfer_config)
    want_layout = OffloadingConnector.get_required_kvcache_layout(config)
    assert connector_class.get_required_kvcache_layout(config) == want_layout

    child = {
        name: getattr(config.kv_transfer_config, name)
        for name in ("kv_connector", "kv_connector_module_path", "kv_role", "kv_connector_extra_config")
    }
    multi_config = config_with(
        config,
        kv_transfer_config__kv_connector="MultiConnector",
        kv_transfer_config__kv_connector_module_path=None,
        kv_transfer_config__kv_connector_extra_config={"connectors": [child]},
    )
    multi: Any = KVConnectorFactory.create_connector(multi_config, KVConnectorRole.SCHEDULER, caches())

    try:
        assert [type(inner) for inner in multi.sub_connectors] == [connector_class]
        stats = MultiConnector.build_kv_connector_stats({connector_class.__name__: {}})
        assert stats is not None
        assert set(stats.data) == {"OffloadingConnector"}
    finally:
        multi.shutdown()
