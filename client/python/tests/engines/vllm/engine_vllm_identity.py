"""Tests the names of a model, and what happens when vLLM's release changes."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import huggingface_hub
import prometheus_client
import pytest
import transformers as hf
from engine_vllm_parallel import CBOR, explain, layout_of, query, run_kvtier, tp
from engine_vllm_scheduling import MODELS, Start, node, prompt, start, vllm_log, weights  # noqa: F401
from engine_vllm_sim import SimulatedEngine, _Backend
from launcher import Node
from test_checkpoint import clock_tick
from vllm import envs
from vllm.config import LoadConfig, ModelConfig
from vllm.lora.request import LoRARequest

import kvtier
from kvtier._integration import blocks
from kvtier.vllm import compat, identity, release, unlisted

# ruff: noqa: F811


def test_installed_release_is_tested() -> None:
    assert release.is_tested(), "see Supporting a new vLLM release in CONTRIBUTING.md"


@pytest.mark.parametrize("name", ["acme/tiny", "prod", "canary"])
def test_offline_model_has_all_its_names(
    start: Start, node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    repository, commit = tmp_path / "models--acme--tiny", "ab" * 20
    hf.LlamaConfig(architectures=["LlamaForCausalLM"]).save_pretrained(repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(commit)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))

    # Served names do not separate engines.
    start(node, engine={"model": "acme/tiny", **CBOR}).run(prompt(100))
    monkeypatch.setattr(
        sys, "argv", ["vllm", "serve", "acme/tiny", "--served-model-name", "prod", "canary", "-tp", "1"]
    )
    options = {"model": "acme/tiny", "served_model_name": ["prod", "canary"], **CBOR}
    engine = start(node, engine=options, engine_url="http://engine:8000")
    assert (layout_of(engine).model, layout_of(engine).revision[:40]) == ("acme/tiny", commit)
    assert engine.run(prompt(100)) == [96]

    assert query(node, name, prompt(100)) == 96
    assert "3 of 3 blocks" in explain(node, name, prompt(100), tmp_path)
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/route?model={name}", timeout=60) as response:
        assert response.headers["X-Kvtier-Engine"] == "http://engine:8000"
    run_kvtier(node, "purge", "--model", name, "--yes")
    assert engine.run(prompt(100)) == [0]


@pytest.mark.parametrize(
    ("command", "is_untouched"),
    [
        ("true", True),
        ("mv ../../blobs/0 $TUNED.shared; ln -s $TUNED.shared ../../blobs/0; ln -sf ../../blobs/0 model.bin", True),
        ("cp $TUNED model.bin", False),
        ("cp -p $TUNED model.bin", False),
        ("cp $TUNED model.bin; chown -h $(id -u) model.bin", False),
        ("ln -sf $TUNED model.bin", False),
        ("rm -r model.bin ../../blobs; cp $TUNED model.bin", False),
        ("echo {} > preprocessor_config.json", False),
    ],
)
def test_snapshot_has_the_identity_of_its_hub_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, is_untouched: bool
) -> None:
    repository, tuned = tmp_path / "models--acme--tiny", tmp_path / "tuned"
    snapshot = repository / "snapshots" / ("ab" * 20)
    hf.LlamaConfig(architectures=["LlamaForCausalLM"]).save_pretrained(snapshot)
    for file, text in ((tuned, "tuned"), (repository / "blobs/0", "base"), (repository / "refs/main", snapshot.name)):
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
    (snapshot / "model.bin").symlink_to("../../blobs/0")
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))

    def identify(name: str, revision: str | None = None) -> tuple[str, str]:
        model = ModelConfig(name, revision=revision, skip_tokenizer_init=True)
        assert model.model == name, "unlike EngineArgs, ModelConfig keeps a hub name when it is offline"
        config = SimpleNamespace(model_config=model, load_config=LoadConfig(), speculative_config=None)
        return identity.model_name(model), identity.content_revision(config)

    original, path = identify("acme/tiny"), f"{snapshot}/"
    clock_tick(tmp_path)
    subprocess.run(["sh", "-ec", f"TUNED={tuned}; {command}"], cwd=snapshot, check=True)
    assert identify("acme/tiny") == identify(path) == identify(path, "main") == identify(path, snapshot.name)
    assert (identify(path) == original) == is_untouched
    assert len({identify(path, revision) for revision in (None, "v1", "v2")}) == 3


def test_path_is_shared_and_known_in_any_spelling(start: Start, node: Node, weights: str) -> None:
    start(node, engine=CBOR).run(prompt(100))
    assert start(node, engine={"model": f"{weights}//", "served_model_name": "prod", **CBOR}).run(prompt(100)) == [96]
    assert query(node, f"{weights}//", prompt(100)) == 96


def test_seed_of_the_dummy_loader_does_not_count(start: Start, node: Node) -> None:
    assert [start(node, engine={"load_format": "dummy", "seed": seed}).run(prompt(100)) for seed in (1, 2)] == [
        [0],
        [96],
    ]


def test_equal_served_names_cause_no_sharing(start: Start, node: Node, tmp_path: Path) -> None:
    for directory in "ab":
        hf.LlamaConfig(architectures=["LlamaForCausalLM"]).save_pretrained(tmp_path / directory)
        engine = start(node, engine={"model": str(tmp_path / directory), "served_model_name": "prod"})
        assert engine.run(prompt(100)) == [0]


def test_served_names_in_a_config_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "serve.yaml").write_text("served-model-name: [prod, canary]\n")
    monkeypatch.setattr(sys, "argv", ["vllm", "serve", "--config", str(tmp_path / "serve.yaml")])
    assert identity.aliases(SimpleNamespace(model="m", served_model_name="prod")) == ("prod", "canary")
    assert identity.aliases(SimpleNamespace(model="m", served_model_name="other")) == ("other",)


@pytest.fixture
def pretend(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Makes the adapter see another version of the installed vLLM."""
    return lambda version: monkeypatch.setattr(release, "vllm", SimpleNamespace(__version__=version))


def exported_gauges(engine: SimulatedEngine) -> dict[str, float]:
    """Return the connector's gauges in a new API server."""
    registry = prometheus_client.CollectorRegistry()
    kinds = (prometheus_client.Gauge, prometheus_client.Counter, prometheus_client.Histogram)
    types = {kind: functools.partial(kind, registry=registry) for kind in kinds}
    type(engine.scheduler.connector).build_prom_metrics(engine.core.vllm_config, types, ["engine"], {0: ["0"]})
    names = ("attached", "untested_version")
    return {name: registry.get_sample_value(f"vllm:kvtier_{name}", {"engine": "0"}) for name in names}


@pytest.mark.parametrize("version", ["0.31.0", "0.99.0", "dev", "0.1.dev20073+g8e685d198"])
def test_untested_release_runs_without_the_cache(
    start: Start, node: Node, pretend: Any, vllm_log: Any, version: str
) -> None:
    start(node, MODELS["full+mamba"]).run(prompt(100))
    pretend(version)
    engine = start(node, MODELS["full+mamba"])
    assert engine.run(prompt(100)) + engine.run(prompt(100)) == [0, 0]
    assert f"WITHOUT the cache: vLLM {version} is untested" in vllm_log.text
    assert "kvtier.allow_untested_version" in vllm_log.text
    assert exported_gauges(engine) == {"attached": 0, "untested_version": 1}

    with pytest.raises(kvtier.IncompatibleError, match="untested"):
        start(node, fail_on_untested_version=True)


def test_allowed_release_copies_in_its_own_namespace(start: Start, node: Node, pretend: Any) -> None:
    start(node).run(prompt(100))
    for version in ("0.99.0", "0.99.1"):
        pretend(version)
        engine = start(node, allow_untested_version=True, load_mode="in_place")
        assert engine.run(prompt(100)) + engine.run(prompt(100)) == [0, 96]
        assert engine.metric("copied_bytes") > 0
        assert not layout_of(engine).reshard_format


@pytest.mark.parametrize("fault", ["interface", "round trip"])
def test_allowed_release_that_fails_a_check_runs_without_the_cache(
    start: Start, node: Node, pretend: Any, vllm_log: Any, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    pretend("0.99.0")
    if fault == "interface":
        monkeypatch.setitem(compat.CONNECTOR, "vllm.v1.request:Request", ("interface",))
    else:  # the connector assumes blocks of half the size
        real = blocks.block_rows
        monkeypatch.setattr(blocks, "block_rows", lambda *args: real(*args).view(2 * args[3], -1)[: args[3]])

    engine = start(node, allow_untested_version=True, engine=tp(2))
    assert engine.run(prompt(100)) + engine.run(prompt(100)) == [0, 0]
    assert "WITHOUT the cache" in vllm_log.text
    assert fault in vllm_log.text
    with pytest.raises(kvtier.IncompatibleError, match=fault):
        start(node, allow_untested_version=True, fail_on_untested_version=True)


def test_tested_release_stops_only_for_wrong_bytes(
    start: Start, node: Node, vllm_log: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(blocks.HostCopier, "load", lambda *_: None)
        with pytest.raises(kvtier.IncompatibleError, match="did not survive a round trip"):
            start(node)

    with monkeypatch.context() as patch:
        patch.setattr(blocks.HostCopier, "save", mock.Mock(side_effect=RuntimeError("out of memory")))
        engine = start(node)
    assert "serving starts without that check: out of memory" in vllm_log.text
    assert not any(cache.any() for cache in engine.workers[0].caches.values()), "random bytes remain"
    assert engine.run(prompt(100)) + engine.run(prompt(100)) == [0, 96]


@pytest.mark.parametrize(
    ("versions", "model", "backend", "hit"),
    [
        (("0.33.0", "0.35.1"), "full", "FLASH_ATTN", 96),
        (("0.34.0", "0.35.0"), "full+window", "TRITON_ATTN", 96),
        (("0.35.0", "0.36.0"), "full", "FLASH_ATTN", 96),
        (("0.35.0", "0.36.0"), "full", "FLASHINFER", 0),
        (("0.32.0", "0.33.0"), "full", "FLASH_ATTN", 0),
        (("0.34.0", "0.35.0"), "full", "CPU_ATTN", 0),
        (("0.34.0", "0.35.0"), "mla", "FLASH_ATTN", 0),
        (("0.34.0", "0.35.0"), "full+mamba", "FLASH_ATTN", 0),
    ],
)
def test_only_listed_releases_share(
    start: Start,
    node: Node,
    pretend: Any,
    monkeypatch: pytest.MonkeyPatch,
    versions: Any,
    model: str,
    backend: str,
    hit: int,
) -> None:
    monkeypatch.setattr(_Backend, "get_name", staticmethod(lambda: backend))
    hits = []
    for version in versions:
        pretend(version)
        hits += start(node, MODELS[model]).run(prompt(100))
    assert hits == [0, hit]


def test_token_query_with_media_fails(start: Start, node: Node, tmp_path: Path) -> None:
    hf.LlamaConfig(architectures=["LlamaForCausalLM"], image_token_id=31_999).save_pretrained(tmp_path)
    tokens = [token % 31_999 for token in prompt(100)]
    start(node, engine={"model": str(tmp_path), **CBOR}).run(tokens)
    assert query(node, str(tmp_path), tokens) == 96
    with pytest.raises(urllib.error.HTTPError) as refused:
        query(node, str(tmp_path), [*tokens, 31_999])
    with refused.value as response:
        assert b"a prompt with media" in response.read()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("VLLM_MOE_ROUTING_SIMULATION_STRATEGY", "uniform_random"),
        ("VLLM_HUMMING_ONLINE_QUANT_CONFIG", '{"dtype": "int4"}'),
        ("VLLM_OF_A_LATER_RELEASE", "hunter2"),
        ("code_revision", "hunter2"),
    ],
)
def test_setting_separates_engines_unless_declared_harmless(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setitem(envs.environment_variables, "VLLM_OF_A_LATER_RELEASE", lambda: os.getenv(name))
    variables, options = ({name: value}, {}) if name.isupper() else ({}, {name: value})

    def hit_with_setting(tokens: list[int], **more_variables: str) -> list[int]:
        with mock.patch.dict(os.environ, variables | more_variables):
            return start(node, engine=options).run(tokens)

    start(node).run(prompt(100), prompt(100, seed=1))
    assert [hit_with_setting(prompt(100)), hit_with_setting(prompt(100))] == [[0], [96]]
    status = node.status()
    assert f"they differ in the settings {name};" in status
    assert value not in status
    assert hit_with_setting(prompt(100, seed=1), KVTIER_HARMLESS_SETTINGS=name) == [96]


def test_harmless_settings_do_not_separate_engines(start: Start, node: Node) -> None:
    default = start(node)
    default.run(prompt(100))
    assert "settings" not in layout_of(default).revision, "default settings must not change the namespace"

    variables = {"VLLM_NIXL_SIDE_CHANNEL_PORT": "5601", "VLLM_HOST_IP": "127.0.0.2", "VLLM_API_KEY": "secret"}
    variables |= {"VLLM_SERVICE_HOST": "10.0.0.9", "VLLM_ROUTER_PORT": "tcp://10.0.0.9:80"}  # of Kubernetes
    variables |= {"VLLM_MARLIN_USE_ATOMIC_ADD": "0"}  # its default
    with mock.patch.dict(os.environ, variables):
        assert start(node, engine={"max_num_batched_tokens": 512}).run(prompt(100)) == [96]


def test_settings_of_every_worker_count(start: Start, node: Node) -> None:
    def hit(*gpus: str) -> list[int]:
        with mock.patch.object(unlisted, "hardware", side_effect=[{"gpu_architecture": gpu} for gpu in gpus]):
            return start(node, engine={"tensor_parallel_size": 2}).run(prompt(100))

    assert [hit("gfx942", "gfx942"), hit("gfx942", "gfx950"), hit("gfx942", "gfx942")] == [[0], [0], [96]]


def test_adapter_pages_depend_on_the_setting_for_embeddings(start: Start, node: Node, tmp_path: Path) -> None:
    (tmp_path / "adapter_model.bin").write_text("weights")
    adapter = LoRARequest("a", 1, str(tmp_path))

    def hit(**options: Any) -> int:
        engine = start(node, engine={"enable_lora": True} | options)
        engine.core.add_lora(adapter)
        request = engine.add(prompt(100), lora_request=adapter)
        engine.drain()
        return engine.first_computed[request.request_id]

    assert [hit(), hit()] == [0, 96]
    if release.current() >= (0, 35):
        assert hit(enable_lora_embedding_modules=True) == 0
