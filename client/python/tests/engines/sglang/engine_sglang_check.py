"""Tests `python -m kvtier.check --engine` on real SGLang servers, with faults planted in their loads."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import engine_sglang_serve
import planted_faults
import pytest
from checked_engines import RIGHT, WRONG, Plant, check, inconclusive, other_request, running
from checked_engines import node as node
from checked_engines import plant as plant
from conftest import eventually
from launcher import Node
from servers import CACHED_TOKENS, TIMEOUTS, AdapterChecks, new_prompt


def sglang(directory: Path, *flags: str) -> engine_sglang_serve.SGLang:
    planted_faults.install_in_sglang(directory / "site")
    short_prompts = [*engine_sglang_serve.CPU_FLAGS, "--context-length=600"]
    with mock.patch.object(engine_sglang_serve, "CPU_FLAGS", short_prompts):
        return engine_sglang_serve.SGLang(directory, list(flags))


def linker_flags(**settings: Any) -> list[str]:
    config = {"linker_extra_config": TIMEOUTS | settings, "prefetch_policy": "wait_complete"}
    return engine_sglang_serve.guide_flags("--unified-cache-external-linker-config", **config)


ADMIN_KEY = f"--admin-api-key={engine_sglang_serve.ADMIN_KEY}"


@pytest.mark.parametrize("exclusive", [False, True], ids=["default", "exclusive"], scope="class")
class TestSGLangLinker:
    @pytest.fixture(scope="class")
    @classmethod
    def engine(cls, node: Node, exclusive: bool, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
        flags = [*linker_flags(exclusive=exclusive), "--enable-metrics"]
        with running(sglang(tmp_path_factory.mktemp("sglang"), *flags)) as server:
            yield server

    def test_healthy_engine_keeps_its_pages_in_kvtier(self, engine: Any, node: Node) -> None:
        prompt, output = AdapterChecks().store(engine, node)
        assert check(engine, ADMIN_KEY)[0] == RIGHT
        assert engine.generate(prompt) == (output, CACHED_TOKENS)

    def test_stale_layer(self, engine: Any, plant: Plant) -> None:
        plant("stale layer")
        assert check(engine, ADMIN_KEY)[0] == WRONG

    def test_missing_key(self, engine: Any) -> None:
        assert "--admin-api-key" in inconclusive(engine)

    def test_other_traffic(self, engine: Any) -> None:
        body = {"input_ids": new_prompt(), "sampling_params": {"max_new_tokens": 250, "ignore_eos": True}}
        with other_request(engine, "/generate", body):
            eventually("the other request", lambda: engine.request("/v1/loads")["loads"][0]["num_running_reqs"])
            assert "other requests" in inconclusive(engine, ADMIN_KEY)


def test_sglang_storage_backend(node: Node, tmp_path: Path) -> None:
    with running(sglang(tmp_path, *engine_sglang_serve.TestStorageServer.flags(), "--enable-metrics")) as engine:
        assert check(engine, ADMIN_KEY)[0] == RIGHT


def test_sglang_names_the_missing_flag(node: Node, tmp_path: Path) -> None:
    with running(sglang(tmp_path, *linker_flags())) as engine:
        assert "--enable-metrics" in inconclusive(engine, ADMIN_KEY)
