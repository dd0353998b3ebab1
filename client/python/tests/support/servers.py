"""Runs engines as HTTP servers, and checks what every adapter must do in its running engine."""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import forked
import pytest
from conftest import eventually
from launcher import BINARY, ROOT, Node, Nodes

sys.path.insert(0, str(ROOT / "examples"))

from proxy import reserve_address

MODEL = "org/tiny"  # in the hub cache of `offline_environment`
SERVED_NAME = "assistant"
TOKENS = 300
BLOCK_TOKENS = 32
CACHED_TOKENS = TOKENS // BLOCK_TOKENS * BLOCK_TOKENS
ENGINE_URL = "http://engine.test:8000"
TIMEOUTS = {"stall_timeout": 120, "fetch_timeout": 120}  # for a busy machine


class HTTPServer:
    """A server process that takes a host and a port as flags. `reserved` is an address from `reserve_address`."""

    health_path = "/health"
    forked_from: str | None = None  # the engine whose preloaded parent runs the command, which is then a Python script

    def __init__(
        self, command: list[str], env: Mapping[str, str], log: Path, flag_prefix: str = "--", reserved: str = ""
    ) -> None:
        port = (reserved or reserve_address()).rpartition(":")[2]
        self.url = f"http://127.0.0.1:{port}"
        self.headers = {"Content-Type": "application/json"}
        self._log = log
        address = [f"{flag_prefix}host=127.0.0.1", f"{flag_prefix}port={port}"]
        if self.forked_from:
            self._process = forked.Process(self.forked_from, command + address, env, log, log)
            return
        with open(log, "w") as out:
            self._process = subprocess.Popen(command + address, stdout=out, stderr=out, env=env, start_new_session=True)

    def open(self, path: str, body: Any = None) -> Any:
        request = urllib.request.Request(self.url + path, json.dumps(body).encode() if body is not None else None)
        for name, value in self.headers.items():
            request.add_header(name, value)
        return urllib.request.urlopen(request, timeout=600)

    def request(self, path: str, body: Any = None) -> Any:
        with self.open(path, body) as response:
            payload = response.read()
        return json.loads(payload) if payload else None

    def ready(self) -> bool:
        assert self._process.poll() is None, self.log()[-6000:]
        try:
            self.open(self.health_path).close()
        except (urllib.error.URLError, ConnectionError):
            return False
        return True

    def log(self) -> str:
        return self._log.read_text()

    def close(self) -> None:
        """Stop the server and kill anything left in its process group."""
        self._process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(60)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait(10)


def metric_total(node: Node, metric: str) -> int:
    """Sum a node metric over all tiers."""
    address = node.metrics if node.metrics != "off" else f"127.0.0.1:{node.http_port}"
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=20) as response:
        lines = response.read().decode().splitlines()
    return sum(int(float(line.split()[-1])) for line in lines if re.match(rf"{metric}[ {{]", line))


def token_of(tenant: str) -> str:
    return tenant * 10


@contextlib.contextmanager
def offline_environment(directory: Path, **flags: str) -> Iterator[Node]:
    """Start a node with two tenants, and make new processes find MODEL offline and use the tenant "chat"."""
    from model import save_random_model

    repository = directory / "hub" / f"models--{MODEL.replace('/', '--')}"
    save_random_model(repository / "snapshots" / ("0" * 40))
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text("0" * 40)

    config = directory / "config.yaml"
    tenants = [{"name": name, "tokens": [{"secret": token_of(name)}]} for name in ("chat", "batch")]
    config.write_text(json.dumps({"tenants": tenants}))
    with contextlib.closing(Nodes()) as nodes, pytest.MonkeyPatch.context() as patch:
        node = nodes(config=str(config), http_listen="127.0.0.1:0", metrics_listen="127.0.0.1:0", **flags)
        patch.setenv("HF_HUB_CACHE", str(repository.parent))
        patch.setenv("HF_HUB_OFFLINE", "1")
        patch.setenv("KVTIER_SOCKET", node.socket)
        patch.setenv("KVTIER_ENGINE_URL", ENGINE_URL)
        patch.setenv("KVTIER_TOKEN", token_of("chat"))
        yield node


def command(node: Node, *args: str) -> subprocess.CompletedProcess[str]:
    """Run the command line as the node's operator."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("KVTIER_")}
    argv = [str(BINARY), *args, f"--socket={node.socket}"]
    return subprocess.run(argv, capture_output=True, text=True, env=env, timeout=120, check=False)


def router(node: Node, path: str, body: Any = None) -> Any:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {token_of('chat')}"}
    url = f"http://127.0.0.1:{node.http_port}{path}"
    request = urllib.request.Request(url, json.dumps(body).encode() if body else None, headers)
    with urllib.request.urlopen(request, timeout=60) as response:
        return response.read().decode()


def stored_blocks(node: Node, tenant: str = "chat") -> int:
    listed = command(node, "blocks", "list", f"--tenant={tenant}", "--limit=1000", "--output=json")
    assert listed.returncode == 0, listed.stderr
    return len(json.loads(listed.stdout).get("blocks", ()))


def new_prompt() -> list[int]:
    return random.choices(range(256), k=TOKENS)


class AdapterChecks:
    """The tests that each engine's module inherits.

    The module provides the fixtures `node`, from `offline_environment`, and `engine`, which has:

    - generate(prompt), which returns greedy tokens and the number of prompt tokens not computed;
    - forget(), which waits for saves and then empties every cache above kvtier;
    - is_busy(), which returns whether the engine has a request.
    """

    def store(self, engine: Any, node: Node) -> tuple[list[int], list[int]]:
        """Compute a new prompt and leave it only in kvtier. Returns it with its output."""
        engine.forget()
        prompt, before = new_prompt(), stored_blocks(node)
        output, cached = engine.generate(prompt)
        assert cached == 0
        eventually("the pages to be stored", lambda: stored_blocks(node) >= before + CACHED_TOKENS // BLOCK_TOKENS)
        engine.forget()
        return prompt, output

    def test_hit_gives_equal_tokens(self, engine: Any, node: Node) -> None:
        prompt, output = self.store(engine, node)
        before = metric_total(node, "kvtier_cache_hit_tokens_total")
        assert engine.generate(prompt) == (output, CACHED_TOKENS)
        assert metric_total(node, "kvtier_cache_hit_tokens_total") - before == CACHED_TOKENS

    def test_pages_belong_to_the_tenant_of_the_token(self, engine: Any, node: Node) -> None:
        prompt, output = self.store(engine, node)
        for other in ("batch", "default"):
            command(node, "purge", f"--tenant={other}", f"--model={MODEL}", "--yes")
        assert stored_blocks(node, "batch") == 0
        assert engine.generate(prompt) == (output, CACHED_TOKENS)

    @pytest.mark.parametrize("name", [MODEL, SERVED_NAME])
    def test_purge_by_name(self, engine: Any, node: Node, name: str) -> None:
        prompt, output = self.store(engine, node)
        purge = command(node, "purge", "--tenant=chat", f"--model={name}", "--yes")
        assert purge.returncode == 0, purge.stderr
        assert engine.generate(prompt) == (output, 0)

    @pytest.mark.parametrize("name", [MODEL, SERVED_NAME])
    def test_route_by_name(self, engine: Any, node: Node, name: str) -> None:
        self.store(engine, node)  # the engine has attached
        assert json.loads(router(node, f"/route?model={name}"))["url"] == ENGINE_URL

    def test_request_survives_the_death_of_the_node(self, engine: Any, node: Node) -> None:
        prompt, output = self.store(engine, node)
        with ThreadPoolExecutor(1) as thread:
            node.freeze()  # keeps the request waiting for its pages
            try:
                request = thread.submit(engine.generate, prompt)
                eventually("the request to arrive", engine.is_busy)
                assert not request.done()
            finally:
                node.kill()
                node.start()
            assert request.result() == (output, 0)

        def caches_again() -> bool:
            engine.generate(new_prompt())
            return stored_blocks(node) > 0

        eventually("the engine to reconnect", caches_again)
        prompt, output = self.store(engine, node)
        assert engine.generate(prompt) == (output, CACHED_TOKENS)
