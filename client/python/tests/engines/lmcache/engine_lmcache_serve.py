"""Tests kvtier.lmcache in a real LMCache server below `vllm serve`. Nothing is replaced."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import urllib.error
from collections.abc import Iterator, Sequence
from pathlib import Path

import huggingface_hub
import pytest
from conftest import eventually
from engine_vllm_serve import NamedServer
from engine_vllm_serve_weights import LORA_FLAGS, load_adapter, reload_weights, write_adapter, write_next_checkpoint
from launcher import Node
from servers import (
    BLOCK_TOKENS,
    CACHED_TOKENS,
    MODEL,
    SERVED_NAME,
    TIMEOUTS,
    AdapterChecks,
    HTTPServer,
    command,
    new_prompt,
    offline_environment,
    reserve_address,
    router,
    stored_blocks,
)


class LMCache(HTTPServer):
    health_path = "/healthcheck"

    def __init__(self, directory: Path) -> None:
        self.port = int(reserve_address().rpartition(":")[2])
        settings = TIMEOUTS | {"chunk_size": BLOCK_TOKENS}
        adapter = {"type": "plugin", "module_path": "kvtier.lmcache", "class_name": "KvtierL2"}
        argv = [sys.executable, "-m", "lmcache.cli.main", "server", "--supported-transfer-mode=auto"]
        argv += ["--l1-size-gb=0.125", "--eviction-policy=LRU", f"--chunk-size={BLOCK_TOKENS}"]
        argv += ["--host=127.0.0.1", f"--port={self.port}"]
        argv += ["--l2-adapter", json.dumps(adapter | {"adapter_params": settings})]
        super().__init__(argv, os.environ, directory / "lmcache.log", flag_prefix="--http-")


class LMCacheServer(NamedServer):
    # At startup, a CPU worker searches every loaded module for kernels, and fails on one that LMCache imports.
    # A forked worker would have inherited that module.
    forked_from = None

    def __init__(self, node: Node, directory: Path, cache: LMCache, flags: Sequence[str] = ()) -> None:
        self.cache = cache
        settings = {"lmcache.mp.host": "tcp://127.0.0.1", "lmcache.mp.port": cache.port}
        settings |= {"lmcache.mp.save_decode_cache": True, "kvtier.stall_timeout": 120}
        super().__init__(node, directory, "LMCacheMPConnector", "kvtier.vllm_lmcache", settings, flags)

    def forget(self) -> None:
        def clear() -> bool:
            self.cache.request("/cache/clear", {})  # keeps the objects that are being stored
            return not self.cache.request("/status")["storage_manager"]["l1_manager"]["total_object_count"]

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
    @pytest.mark.parametrize("name", [MODEL, SERVED_NAME])
    def test_token_query_fails(self, engine: LMCacheServer, node: Node, name: str) -> None:
        prompt, _ = self.store(engine, node)
        with pytest.raises(urllib.error.HTTPError) as refused:
            router(node, "/query", {"model": name, "token_ids": prompt})
        with refused.value as response:
            assert b"cannot hash tokens" in response.read()

    def test_transfer_params_that_are_no_object_are_ignored(self, engine: LMCacheServer) -> None:
        engine.request("/v1/completions", engine.body(new_prompt()[:8], 1, vllm_xargs={"kv_transfer_params": 0}))
        assert engine.ready()

    def test_request_that_began_before_a_purge_stores_nothing(self, engine: LMCacheServer, node: Node) -> None:
        """It stores generated tokens, which no lookup covers."""

        def failed_stores() -> int:
            return engine.cache.log().count("failed for keys")

        self.store(engine, node)
        with engine.open("/v1/completions", engine.body(new_prompt(), 1500, stream=True)) as stream:
            stream.readline()
            engine.request("/pause?mode=keep&clear_cache=false", {})
            purge = command(node, "purge", "--tenant=chat", "--yes")
            before = failed_stores()
            engine.request("/resume", {})
            eventually("refused stores", lambda: failed_stores() >= before + 3)
        assert purge.returncode == 0, purge.stderr
        engine.forget()
        assert stored_blocks(node) == 0
        self.store(engine, node)


def test_changed_weights_and_adapters_give_no_other_engine_a_chunk(node: Node, tmp_path: Path) -> None:
    """The engines share LMCache's own memory as well as the node."""
    with contextlib.ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("DO_NOT_TRACK", "1")
        patch.setenv("VLLM_ALLOW_RUNTIME_LORA_UPDATING", "1")
        patch.setenv("TORCHDYNAMO_DISABLE", "1")
        cache = stack.enter_context(contextlib.closing(LMCache(tmp_path)))
        first, second = (
            stack.enter_context(contextlib.closing(LMCacheServer(node, tmp_path / name, cache, LORA_FLAGS)))
            for name in "ab"
        )
        eventually("LMCache and vLLM to be ready", lambda: cache.ready() and first.ready() and second.ready(), 900)

        def shared_tokens(**fields: str) -> int:
            prompt, before = new_prompt(), stored_blocks(node)
            first.generate(prompt, new=1, **fields)
            eventually("the stores", lambda: stored_blocks(node) >= before + CACHED_TOKENS // BLOCK_TOKENS)
            return second.generate(prompt, new=1, **fields)[1]

        checkpoint = huggingface_hub.snapshot_download(
            MODEL, cache_dir=os.environ["HF_HUB_CACHE"], local_files_only=True
        )
        old, new = (write_adapter(checkpoint, tmp_path / name, seed) for seed, name in enumerate(("old", "new")))
        for server in (first, second):
            load_adapter(server, "support", old)
        assert shared_tokens() == shared_tokens(model="support") == CACHED_TOKENS

        load_adapter(first, "support", new, load_inplace=True)
        assert (shared_tokens(model="support"), shared_tokens()) == (0, CACHED_TOKENS)
        reload_weights(first, write_next_checkpoint(checkpoint, tmp_path / "next"))
        assert shared_tokens() == 0
