"""Tests that traffic follows sessions under llm-d's endpoint picker, with two vLLM servers.

The picker is deploy/llmd with its configuration. The command `pick` stands in for Envoy.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from conftest import eventually
from launcher import BINARY, ROOT, Nodes
from test_session import CLUSTER

sys.path.insert(0, str(ROOT / "examples"))

from demo import wait_until
from migration_demo import Engine, complete
from model import checkpoint, long_prompt
from proxy import accepts_connections, reserve_address
from vllm_demo import BLOCK_TOKENS

PROGRAMS = ROOT / "bin" / "llmd"  # built by make
FIRST_PROMPT_TOKENS = 300
REPLY_TOKENS = 8


@pytest.fixture(scope="module")
def weights() -> str:
    return checkpoint("")


@pytest.fixture(scope="module")
def engines(weights: str) -> Iterator[list[Engine]]:
    """Two nodes with a vLLM server each."""
    with contextlib.ExitStack() as stack:
        nodes = stack.enter_context(contextlib.closing(Nodes()))
        flags = CLUSTER | {"http_listen": "127.0.0.1:0", "ram": "1GiB", "nvme": "1GiB"}
        first = nodes(name="first", bootstrap="true", **flags)
        second = nodes(name="second", join=first.peers, **flags)

        started: list[Engine] = []
        for node in (first, second):
            started.append(Engine(weights, node, node.directory / "vllm.log"))
            stack.callback(started[-1].stop)
        wait_until("vLLM", lambda: all(engine.is_ready() for engine in started), 900)
        yield started


@contextlib.contextmanager
def run_picker(directory: Path, engines: list[Engine], *, with_filter: bool) -> Iterator[str]:
    """Run the picker, and yield its address."""
    hosts_and_ports = [engine.address.split(":") for engine in engines]
    endpoints = [{"name": f"vllm-{port}", "address": host, "port": port} for host, port in hosts_and_ports]
    (directory / "endpoints.yaml").write_text(json.dumps({"endpoints": endpoints}))

    config = yaml.safe_load((ROOT / "deploy/llmd/config.yaml").read_text())
    plugins = {plugin["type"]: plugin for plugin in config["plugins"]}
    plugins["file-discovery"]["parameters"]["path"] = str(directory / "endpoints.yaml")
    plugins["kvtier-filter"]["parameters"]["nodes"] = [
        f"http://127.0.0.1:{engine.node.http_port}" for engine in engines
    ]
    if not with_filter:
        config["plugins"].remove(plugins["kvtier-filter"])
        config["schedulingProfiles"][0]["plugins"].remove({"pluginRef": "kvtier-filter"})

    addresses = {flag: reserve_address() for flag in ("grpc-port", "grpc-health-port", "metrics-port")}
    args = [
        *(f"--config-text={json.dumps(config)}", "--pool-name=test", "--secure-serving=false", "--tracing=false"),
        "--metrics-endpoint-auth=false",
        *(f"--{flag}={address.partition(':')[2]}" for flag, address in addresses.items()),
    ]
    log = directory / "picker.log"
    with log.open("w") as out, subprocess.Popen([PROGRAMS / "llmd", *args], stdout=out, stderr=out) as picker:

        def is_ready() -> bool:
            assert picker.poll() is None, log.read_text()[-4000:]
            return accepts_connections(addresses["grpc-port"])

        try:
            eventually("the picker", is_ready)
            yield addresses["grpc-port"]
        finally:
            picker.kill()


class Conversation:
    """A client whose requests go where the picker says. It names its session in the given header."""

    def __init__(self, picker: str, engines: list[Engine], weights: str, header: str, session: str) -> None:
        self._picker = picker
        self._engines = {engine.address: engine for engine in engines}
        self._weights = weights
        self._header = f"{header}={session}"
        self._salt = session  # the conversations of the tests share no blocks
        self.session = session
        self.history = long_prompt(weights, FIRST_PROMPT_TOKENS)

    def take_turn(self) -> tuple[Engine, int]:
        """Send one request. Returns its engine, and how many full blocks of the prompt missed the cache."""
        body = {"model": self._weights, "prompt": self.history, "max_tokens": REPLY_TOKENS, "cache_salt": self._salt}
        pick = [PROGRAMS / "pick", self._picker, self._header]
        headers = json.loads(subprocess.check_output(pick, input=json.dumps(body).encode(), timeout=120))
        engine = self._engines[headers["x-gateway-destination-endpoint"]]

        reply, cached = complete(f"http://{engine.address}", headers["x-session-id"], **body)
        missed = (len(self.history) - cached) // BLOCK_TOKENS
        self.history = self.history + reply
        eventually("the session to list its blocks", lambda: self._blocks(engine) == self._computed_blocks())
        return engine, missed

    def _computed_blocks(self) -> int:
        return (len(self.history) - 1) // BLOCK_TOKENS

    def _blocks(self, engine: Engine) -> int:
        shown = kvtier_command(engine, "sessions", "show", self.session, "-o", "json", check=False)
        return int(json.loads(shown)["session"]["blocks"]) if shown else 0


def kvtier_command(engine: Engine, *args: str, check: bool = True) -> bytes:
    """Run a command against an engine's node, and return its output."""
    command = [str(BINARY), *args, f"--socket={engine.node.socket}"]
    return subprocess.run(command, check=check, stdout=subprocess.PIPE, timeout=300).stdout


def wait_for_route(engines: list[Engine], weights: str, session: str, want: list[Engine]) -> None:
    """Wait until every node's replica of the directory prefers exactly the given engines."""

    def route(engine: Engine) -> Any:
        url = f"http://127.0.0.1:{engine.node.http_port}/route?model={weights}&session={session}"
        with urllib.request.urlopen(url) as response:
            return json.load(response)["urls"]

    urls = sorted(f"http://{engine.address}" for engine in want)
    eventually("the route", lambda: all(route(engine) == urls for engine in engines))


@contextlib.contextmanager
def drained(engine: Engine) -> Iterator[None]:
    kvtier_command(engine, "drain", engine.node.name)
    try:
        yield
    finally:
        kvtier_command(engine, "undrain", engine.node.name)


def test_traffic_follows_drain_and_migration(engines: list[Engine], weights: str, tmp_path: Path) -> None:
    wait_for_route(engines, weights, "", engines)
    with run_picker(tmp_path, engines, with_filter=True) as picker:
        chat = Conversation(picker, engines, weights, "x-claude-code-session-id", "followed")
        old, _ = chat.take_turn()
        (new,) = (engine for engine in engines if engine is not old)
        assert chat.take_turn() == (old, 0)

        with drained(old):
            wait_for_route(engines, weights, chat.session, [new])
            assert chat.take_turn() == (new, 0)

        # Both nodes are in service again, so only the session's owner decides.
        wait_for_route(engines, weights, "", engines)
        kvtier_command(new, "migrate", chat.session, "--to", old.node.name)
        wait_for_route(engines, weights, chat.session, [old])
        assert chat.take_turn() == (old, 0)


def test_traffic_stays_without_the_filter(engines: list[Engine], weights: str, tmp_path: Path) -> None:
    """The control: the session moves, but llm-d's prefix scorer keeps choosing the drained node."""
    wait_for_route(engines, weights, "", engines)
    with run_picker(tmp_path, engines, with_filter=False) as picker:
        chat = Conversation(picker, engines, weights, "x-session-id", "control")
        old, _ = chat.take_turn()
        assert chat.take_turn() == (old, 0)

        with drained(old):
            wait_for_route(engines, weights, chat.session, [engine for engine in engines if engine is not old])
            assert [chat.take_turn()[0] for _ in range(3)] == [old] * 3
