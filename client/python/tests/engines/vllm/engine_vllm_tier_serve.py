"""Tests the offloading tier in `vllm serve`. bench/scripts/host_offloading.py replaces the device copy."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

import pytest
from conftest import eventually
from engine_vllm_serve import NamedServer
from launcher import ROOT, Node
from servers import CACHED_TOKENS, TIMEOUTS, AdapterChecks, new_prompt, offline_environment

TOKEN_BYTES = 4096  # of the test model's KV cache


class OffloadingServer(NamedServer):
    def forget(self) -> None:
        """Push everything out of vLLM's host buffer. A plain reset leaves it alone."""
        for _ in range(3):
            self.generate(new_prompt(), new=1)
        super().forget()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with offline_environment(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture(scope="module")
def engine(node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[OffloadingServer]:
    settings = {
        "spec_name": "HostTiering",
        "spec_module_path": "host_offloading",
        "cpu_bytes_to_use": 2 * CACHED_TOKENS * TOKEN_BYTES,
        "secondary_tiers": [{"type": "KvtierTier", "module_path": "kvtier.vllm_tier"} | TIMEOUTS],
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(ROOT / "bench/scripts"), prepend=os.pathsep)
        directory = tmp_path_factory.mktemp("engine")
        server = OffloadingServer(node, directory, "OffloadingConnector", "kvtier.vllm_tier", settings)
    with contextlib.closing(server):
        eventually("vLLM to be ready", server.ready, 900)
        yield server


class TestOffloadingServer(AdapterChecks):
    pass
