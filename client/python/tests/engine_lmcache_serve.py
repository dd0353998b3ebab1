"""Tests kvtier.lmcache in a real LMCache server below `vllm serve`. Nothing is replaced."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from conftest import Node, eventually
from engine_vllm_serve import NamedServer
from servers import (
    BLOCK_TOKENS,
    MODEL,
    SERVED_NAME,
    TIMEOUTS,
    AdapterChecks,
    HTTPServer,
    offline_environment,
    reserve_address,
)


class LMCache(HTTPServer):
    health_path = "/healthcheck"

    def __init__(self, directory: Path) -> None:
        self.port = int(reserve_address().rpartition(":")[2])
        settings = TIMEOUTS | {"chunk_size": BLOCK_TOKENS, "served_model_names": {MODEL: [SERVED_NAME]}}
        adapter = {"type": "plugin", "module_path": "kvtier.lmcache", "class_name": "KvtierL2"}
        command = [sys.executable, "-m", "lmcache.cli.main", "server", "--supported-transfer-mode=auto"]
        command += ["--l1-size-gb=0.125", "--eviction-policy=LRU", f"--chunk-size={BLOCK_TOKENS}"]
        command += ["--host=127.0.0.1", f"--port={self.port}"]
        command += ["--l2-adapter", json.dumps(adapter | {"adapter_params": settings})]
        super().__init__(command, os.environ, directory / "lmcache.log", flag_prefix="--http-")


class LMCacheServer(NamedServer):
    def __init__(self, node: Node, directory: Path, cache: LMCache) -> None:
        self._cache = cache
        settings = {"lmcache.mp.host": "tcp://127.0.0.1", "lmcache.mp.port": cache.port}
        module = "lmcache.integration.vllm.lmcache_mp_connector"
        super().__init__(node, directory, "LMCacheMPConnector", module, settings)

    def forget(self) -> None:
        def clear() -> bool:
            self._cache.request("/cache/clear", {})  # keeps the objects that are being stored
            return not self._cache.request("/status")["storage_manager"]["l1_manager"]["total_object_count"]

        super().forget()
        eventually("an empty LMCache", clear)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with offline_environment(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture(scope="module")
def engine(node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LMCacheServer]:
    directory = tmp_path_factory.mktemp("engine")
    with contextlib.ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("DO_NOT_TRACK", "1")
        cache = stack.enter_context(contextlib.closing(LMCache(directory)))
        server = stack.enter_context(contextlib.closing(LMCacheServer(node, directory, cache)))
        eventually("LMCache and vLLM to be ready", lambda: cache.ready() and server.ready(), 900)
        yield server


class TestLMCacheServer(AdapterChecks):
    pass
