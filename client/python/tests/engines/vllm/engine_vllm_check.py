"""Tests `python -m kvtier.check --engine` on real vLLM servers, with faults planted in their loads."""

from __future__ import annotations

import json
import pty
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import engine_models
import engine_vllm_serve
import pytest
import torch
import transformers as hf
from checked_engines import RIGHT, WRONG, Plant, check, inconclusive, other_request, running
from checked_engines import node as node
from checked_engines import plant as plant
from conftest import eventually
from engine_vllm import save_checkpoint
from engine_vllm_child import transfer_config
from engine_vllm_models import SIZES, alternating_window_model, mamba_hybrid
from launcher import Node
from servers import CACHED_TOKENS, TIMEOUTS, AdapterChecks, new_prompt


class VLLM(engine_vllm_serve.NamedServer):
    def __init__(self, node: Node, directory: Path, model: Any, transfer: Any, *flags: str) -> None:
        torch.manual_seed(3)
        weights = save_checkpoint(directory / "model", model())
        common = ["--enforce-eager", "--skip-tokenizer-init", "--max-model-len=600", "--block-size=32"]
        common += ["--enable-prompt-tokens-details", "--worker-extension-cls=planted_faults.Extension"]
        common += ["--kv-transfer-config", json.dumps(transfer)]
        engine_vllm_serve.Server.__init__(self, node, weights, directory, [*common, *flags])


def offloading(**settings: Any) -> dict[str, Any]:
    """Configure vLLM's own offloading, for a CPU."""
    spec = {"spec_name": "HostTiering", "spec_module_path": "host_offloading", "cpu_bytes_to_use": 64 << 20}
    transfer = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
    return transfer | {"kv_connector_extra_config": spec | settings}


class TestVLLM:
    """A dense model, with an API key and with spot checks, which shorten the first hits."""

    KEY = "--api-key=secret"

    @pytest.fixture(scope="class")
    @classmethod
    def engine(cls, node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[VLLM]:
        transfer = transfer_config(node.socket, load_mode="copy", spot_check="report")
        with running(VLLM(node, tmp_path_factory.mktemp("vllm"), engine_models.llama, transfer, cls.KEY)) as server:
            server.headers["Authorization"] = "Bearer secret"
            yield server

    def test_healthy_engine_keeps_its_pages_in_kvtier(self, engine: VLLM, node: Node) -> None:
        prompt, output = AdapterChecks().store(engine, node)
        assert check(engine, self.KEY)[0] == RIGHT
        assert engine.metrics()["kvtier_spot_checks"] > 0
        assert engine.generate(prompt) == (output, CACHED_TOKENS - 32)  # less the spot-checked block

    @pytest.mark.parametrize("fault", ["stale layer", "nan"])
    def test_faulty_load(self, engine: VLLM, plant: Plant, fault: str) -> None:
        plant(fault)
        assert check(engine, self.KEY)[0] == WRONG

    def test_unrepeatable_kernels(self, engine: VLLM, plant: Plant) -> None:
        plant("noise")
        assert "two hits in the engine's own cache differ" in inconclusive(engine, self.KEY)

    def test_missing_key(self, engine: VLLM) -> None:
        assert "--api-key" in inconclusive(engine)

    def test_cache_is_emptied_only_with_consent(self, engine: VLLM) -> None:
        def resets() -> int:
            return engine.log().count("Resetting prefix cache")

        before = resets()
        assert "--yes" in inconclusive(engine, self.KEY, stdin=subprocess.DEVNULL)
        assert "--yes" in inconclusive(engine, self.KEY, input="n\n")
        assert resets() == before

        keyboard, terminal = pty.openpty()
        with open(keyboard, "wb", buffering=0) as typed, open(terminal, "rb") as stdin:
            typed.write(b"y\n")
            assert check(engine, self.KEY, stdin=stdin)[0] == RIGHT
        assert resets() > before

    def test_other_traffic(self, engine: VLLM) -> None:
        with other_request(engine, "/v1/completions", engine.body(new_prompt(), 200)):
            eventually("the other request", lambda: engine.metrics()["num_requests_running"])
            assert "other requests" in inconclusive(engine, self.KEY)


def test_vllm_recurrent_state(node: Node, tmp_path: Path, plant: Plant) -> None:
    flags = ["--block-size=128", "--max-num-batched-tokens=128"]  # the CPU's kernel keeps no state inside a step
    flags += ["--max-num-seqs=4"]
    with running(VLLM(node, tmp_path, mamba_hybrid, transfer_config(node.socket), *flags)) as engine:
        assert check(engine)[0] == RIGHT
        plant("stale state")
        assert check(engine)[0] == WRONG


def test_vllm_windows_read_in_place(node: Node, tmp_path: Path) -> None:
    transfer = transfer_config(node.socket, spot_check="enforce")
    with running(VLLM(node, tmp_path, alternating_window_model, transfer)) as engine:
        assert check(engine)[0] == RIGHT
        assert engine.metrics()["kvtier_in_place_bytes"] > 0


def test_vllm_names_every_missing_flag(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    environment = engine_vllm_serve.environment
    monkeypatch.setattr(
        "engine_vllm_serve.environment", lambda *args: environment(*args) | {"VLLM_SERVER_DEV_MODE": "0"}
    )
    flags = ["--no-enable-prompt-tokens-details", "--disable-log-stats"]
    with running(VLLM(node, tmp_path, engine_models.llama, transfer_config(node.socket), *flags)) as engine:
        reason = inconclusive(engine)
    for flag in ("--enable-prompt-tokens-details", "--disable-log-stats", "VLLM_SERVER_DEV_MODE=1"):
        assert flag in reason


def test_vllm_hit_of_another_connector_proves_nothing(node: Node, tmp_path: Path, plant: Plant) -> None:
    connectors = {"connectors": [offloading(), transfer_config(node.socket, load_mode="copy")]}
    transfer = offloading() | {"kv_connector": "MultiConnector", "kv_connector_extra_config": connectors}
    with running(VLLM(node, tmp_path, engine_models.llama, transfer)) as engine:
        plant("stale layer")
        assert "another cache has served" in inconclusive(engine)


def test_vllm_offloading_tier(node: Node, tmp_path: Path) -> None:
    tier = {"type": "KvtierTier", "module_path": "kvtier.vllm_tier"} | TIMEOUTS
    transfer = offloading(secondary_tiers=[tier]) | {"kv_connector_module_path": "kvtier.vllm_tier"}
    with running(VLLM(node, tmp_path, engine_models.llama, transfer)) as engine:
        assert check(engine)[0] == RIGHT


def test_vllm_data_parallel_experts_still_share_afterwards(node: Node, tmp_path: Path) -> None:
    """These weights have no digest, so a reset would make the engine private."""

    def model() -> Any:
        experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
        return hf.Qwen3MoeForCausalLM(hf.Qwen3MoeConfig(**SIZES, **experts, num_hidden_layers=2))

    flags = ["--data-parallel-size=2", "--api-server-count=1", "--num-gpu-blocks-override=60"]
    flags += ["--worker-extension-cls=engine_vllm_collectives.Extension"]
    with running(VLLM(node, tmp_path, model, transfer_config(node.socket, load_mode="copy"), *flags)) as engine:
        assert check(engine)[0] == RIGHT
        assert engine.metrics()["kvtier_private"] == 0
        with engine.open("/metrics") as response:
            lines = response.read().decode().splitlines()
    hits = [float(line.split()[-1]) for line in lines if line.startswith("vllm:kvtier_hit_tokens_total")]
    assert [tokens > 0 for tokens in hits] == [True, True]
