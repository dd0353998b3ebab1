"""Tests that llm-d's endpoint picker balances conversations and obeys operators, with two vLLM servers.

The picker is deploy/llmd with its configuration. The command `pick` stands in for Envoy.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import subprocess
import sys
import urllib.request
import uuid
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

# One of the requests that make an engine busy fills most of its KV cache, so the others wait.
KV_CACHE_BLOCKS = 72
BUSY_REQUESTS = 32
BUSY_PROMPT_TOKENS = 800
BUSY_REPLY_TOKENS = 200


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
            small_cache = (f"--num-gpu-blocks-override={KV_CACHE_BLOCKS}",)
            started.append(Engine(weights, node, node.directory / "vllm.log", flags=small_cache))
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

    def pick(self) -> Engine:
        """Return the engine that the picker chooses for the next turn, without sending the request there."""
        return self._engines[self._ask_picker()["x-gateway-destination-endpoint"]]

    def _ask_picker(self) -> dict[str, str]:
        pick = [PROGRAMS / "pick", self._picker, self._header]
        return json.loads(subprocess.check_output(pick, input=json.dumps(self._body()).encode(), timeout=120))

    def _body(self) -> dict[str, Any]:
        return {"model": self._weights, "prompt": self.history, "max_tokens": REPLY_TOKENS, "cache_salt": self._salt}

    def take_turn(self, new_tokens: int = 0, busy_engine: Engine | None = None) -> tuple[Engine, int]:
        """Send one request. Returns its engine, and how many full blocks of earlier turns missed the cache."""
        earlier_tokens = len(self.history)
        self.history = self.history + self.history[:new_tokens]
        headers = self._ask_picker()
        engine = self._engines[headers["x-gateway-destination-endpoint"]]
        assert engine is not busy_engine, "the request would wait for minutes"

        reply, cached = complete(f"http://{engine.address}", headers["x-session-id"], **self._body())
        missed = (earlier_tokens - cached) // BLOCK_TOKENS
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


@contextlib.contextmanager
def busy(engine: Engine, weights: str) -> Iterator[None]:
    """Fill an engine's KV cache and its queue with minutes of work, which it abandons when the block ends."""
    body = {"prompt": long_prompt(weights, BUSY_PROMPT_TOKENS), "max_tokens": BUSY_REPLY_TOKENS, "ignore_eos": True}
    with contextlib.ExitStack() as stack:
        for _ in range(BUSY_REQUESTS):
            connection = stack.enter_context(contextlib.closing(http.client.HTTPConnection(engine.address)))
            unshared = json.dumps(body | {"cache_salt": uuid.uuid4().hex, "stream": True})
            connection.request("POST", "/v1/completions", unshared, {"Content-Type": "application/json"})
        yield


def test_conversation_leaves_a_busy_engine_but_obeys_operators(
    engines: list[Engine], weights: str, tmp_path: Path
) -> None:
    wait_for_route(engines, weights, "", engines)
    with run_picker(tmp_path, engines, with_filter=True) as picker:
        chat = Conversation(picker, engines, weights, "x-claude-code-session-id", "followed")
        home, _ = chat.take_turn()
        (other,) = (engine for engine in engines if engine is not home)
        assert chat.take_turn() == (home, 0)

        # The picker also expects this second conversation's prompt on that engine. The probe reveals when the
        # picker has seen the load, without adding the chat's prompt to the other engine's index.
        probe = Conversation(picker, engines, weights, "x-session-id", "probe")
        with drained(other):
            wait_for_route(engines, weights, "", [home])
            assert probe.pick() is home
        wait_for_route(engines, weights, "", engines)

        with busy(home, weights):
            eventually("the picker to see the load", lambda: probe.pick() is other)

            # The KV cache is briefly empty between two requests, but the queue alone outweighs half a prompt.
            assert chat.take_turn(new_tokens=FIRST_PROMPT_TOKENS, busy_engine=home) == (other, 0)
            wait_for_route(engines, weights, chat.session, [other])  # the session has followed its request

            # From here on, the scorers would choose the idle engine.
            with drained(other):
                wait_for_route(engines, weights, chat.session, [home])
                assert [chat.pick(), probe.pick()] == [home, home]

            # The drain has pinned only the session that it moved.
            wait_for_route(engines, weights, "", engines)
            assert [chat.pick(), probe.pick()] == [home, other]

        assert chat.take_turn() == (home, 0)
        kvtier_command(home, "migrate", chat.session, "--to", other.node.name)
        wait_for_route(engines, weights, chat.session, [other])
        with busy(other, weights):
            eventually("the picker to see the load", lambda: all(probe.pick() is home for _ in range(8)))
            assert [chat.pick() for _ in range(8)] == [other] * 8
        assert chat.take_turn() == (other, 0)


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
