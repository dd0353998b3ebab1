"""Tests the nginx configurations in deploy with real nginx and real nodes. The engines only echo requests."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import http.server
import json
import re
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from conftest import LAYOUT, assert_pages, eventually, local_client, query_errors
from launcher import BINARY, ROOT, Node, Nodes
from test_session_tracker import Engine, migrate_session, start_mtls_nodes, start_two_nodes

import kvtier
from kvtier._integration.sessions import SessionParams

sys.path.insert(0, str(ROOT / "examples"))

from proxy import Proxy, site_config

pytestmark = pytest.mark.e2e

PATH = "/v1/completions?a=b"
VLLM_LAYOUT = dataclasses.replace(LAYOUT, hash_algorithm="vllm/sha256_cbor")
HASHES = [bytes([i]).ljust(31, b"\0") + bytes([i]) for i in range(1, 13)]  # an event hash is the last 8 bytes
BODY = b"prompt " * 300_000  # exceeds nginx's default limit and its memory buffer


class Echo(NamedTuple):
    """An engine's name, and a summary of the request that it received."""

    engine: str
    is_routed: bool  # the lookup chose the engine, and not the fallback
    path: str
    is_intact: bool
    session: str | None
    authorization: str | None
    routing_key: str | None  # SGLang's


class EchoHandler(http.server.BaseHTTPRequestHandler):
    """Responds with an Echo."""

    server: EchoEngine

    def do_POST(self) -> None:
        echo = Echo(
            engine=self.server.name,
            is_routed=self.headers["Host"] == self.server.address,
            path=self.path,
            is_intact=self.rfile.read(int(self.headers["Content-Length"])) == BODY,
            session=self.headers["X-Session-ID"],
            authorization=self.headers["Authorization"],
            routing_key=self.headers["X-SGL-Routing-Key"],
        )
        if self.headers["X-Hold"]:
            self.server.held_requests.append(echo)
            self.server.may_respond.wait(120)
        self.send_response(self.server.status)
        self.end_headers()
        self.wfile.write(json.dumps(echo).encode())

    def log_message(self, *_: Any) -> None:
        pass


class EchoEngine(http.server.ThreadingHTTPServer):
    """An HTTP server that is registered at a node and has that node's name."""

    def __init__(self, node: Node) -> None:
        super().__init__(("127.0.0.1", 0), EchoHandler)
        self.node = node
        self.name = node.flags["name"]
        self.status = 200
        self.held_requests: list[Echo] = []  # those with the header X-Hold, which wait for may_respond
        self.may_respond = threading.Event()
        self.address = f"127.0.0.1:{self.server_port}"
        instance = kvtier.EngineInstance(self.name, LAYOUT.model, f"http://{self.address}")
        self.adapter = Engine(node, VLLM_LAYOUT, instance=instance)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop_listening(self) -> None:
        self.shutdown()
        self.server_close()

    def close(self) -> None:
        self.stop_listening()
        self.adapter.close()


@pytest.fixture
def stack(nodes: Nodes) -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as exit_stack:
        yield exit_stack


def start_engines(stack: contextlib.ExitStack, *nodes: Node) -> list[EchoEngine]:
    """Start an engine on each node, and open the session "talk" on the first."""
    engines = [stack.enter_context(contextlib.closing(EchoEngine(node))) for node in nodes]
    engines[0].adapter.request(SessionParams("talk"), HASHES[:4]).end()
    for engine in engines:
        engine.adapter.wait_for_blocks("talk", 4)
    return engines


@pytest.fixture
def engines(nodes: Nodes, stack: contextlib.ExitStack) -> list[EchoEngine]:
    return start_engines(stack, *start_two_nodes(nodes, http_listen="127.0.0.1:0"))


def nginx_site_for(engines: list[EchoEngine], model: str = LAYOUT.model) -> str:
    nodes = [f"127.0.0.1:{engine.node.http_port}" for engine in engines]
    return site_config(model, nodes, [engine.address for engine in engines])


@pytest.fixture
def proxy(engines: list[EchoEngine], stack: contextlib.ExitStack, tmp_path: Path) -> Proxy:
    return stack.enter_context(contextlib.closing(Proxy(tmp_path, nginx_site_for(engines))))


def post(proxy: Proxy, headers: dict[str, str], body: bytes = b"{}") -> Echo:
    with urllib.request.urlopen(urllib.request.Request(proxy.url + PATH, body, headers), timeout=120) as response:
        return Echo(*json.load(response))


def send(proxy: Proxy, session: str | None = "talk", header: str = "X-Session-ID") -> Echo:
    """Send a request, which must succeed and arrive unchanged."""
    headers = {"Authorization": "Bearer for-vllm", "X-Kvtier-Engine": "http://127.0.0.1:1"}
    if session is not None:
        headers[header] = session
    echo = post(proxy, headers, BODY)
    assert (echo.path, echo.is_intact, echo.session, echo.authorization) == (PATH, True, session, "Bearer for-vllm")
    return echo


def wait_for_route(
    proxy: Proxy, engine: str, sessions: tuple[str | None, ...] = ("talk",), header: str = "X-Session-ID"
) -> None:
    """Wait until the lookups of consecutive requests, which ask different nodes, all choose one engine."""

    def is_routed_there(session: str | None) -> bool:
        echo = send(proxy, session, header)
        return echo.is_routed and echo.engine == engine

    eventually(f"a route to {engine}", lambda: all(map(is_routed_there, sessions * 4)))


def query(node: Node) -> dict[str, tuple[int, bool, bool]]:
    """Return each engine's matched blocks, whether it owns the session and whether it is draining."""
    event_hashes = [int.from_bytes(each[-8:], "big") for each in HASHES]
    body = json.dumps({"model": LAYOUT.model, "session": "talk", "seq_hashes": event_hashes}).encode()
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/query_by_hash", body, 120) as response:
        return {
            name: (match["longest_matched"] // LAYOUT.block_tokens, "owner" in match, "draining" in match)
            for name, match in json.load(response)["default"].items()
        }


def drain(name: str, through: Node) -> None:
    """Drain a node, as soon as another one has joined and can take its sessions."""
    command = [BINARY, "drain", name, "--socket", through.socket]
    eventually("a target", lambda: subprocess.run([*command, "--dry-run"], check=False, timeout=120).returncode == 0)
    subprocess.run(command, check=True, timeout=120)


def test_traffic_follows_migration_and_drain(engines: list[EchoEngine], proxy: Proxy) -> None:
    """Requests go to the engine on the session's owner, and none go to a draining node."""
    first, second = engines
    wait_for_route(proxy, "first")
    migrate_session(first.adapter.client, "talk", "second")
    wait_for_route(proxy, "second")

    running_request = second.adapter.request(SessionParams("talk"), HASHES[:8])
    second.adapter.wait_for_blocks("talk", 8)
    subprocess.run([BINARY, "drain", "second", "--socket", first.node.socket], check=True, timeout=120)
    wait_for_route(proxy, "first", ("talk", None, "a&model=x y/z", *"bcdefgh"))

    want = {"first": (8, True, False), "second": (0, False, True)}
    eventually("the query to show the drain", lambda: query(second.node) == want)

    # Blocks that a request saves after the drain are still copied to the new owner.
    second.adapter.save(running_request, HASHES[8:], 8)
    running_request.end()
    with local_client(first.node) as client:
        ns = client.register(VLLM_LAYOUT)
        eventually(
            "the last blocks to reach the new owner", lambda: set(client.lookup(ns, HASHES).tiers) == {kvtier.Tier.RAM}
        )
        second.node.kill()
        with client.fetch(ns, HASHES) as lease:
            assert lease.usable_blocks == 12
            assert_pages(lease, HASHES)


def test_route_lists_the_engines_in_service(engines: list[EchoEngine]) -> None:
    """The list does not depend on the owner, and the lookup's own choice does not depend on the list."""
    first, second = engines

    def wait_for(owner: EchoEngine, in_service: list[EchoEngine], *, is_pinned: bool) -> None:
        def look_up(node: Node) -> tuple[str, bool, list[str]] | None:
            url = f"http://127.0.0.1:{node.http_port}/route?model={LAYOUT.model}&session=talk"
            try:
                with urllib.request.urlopen(url, timeout=120) as response:
                    route = json.load(response)
            except urllib.error.HTTPError as e:
                with e:
                    if b"replica is behind" not in e.read():
                        raise
                return None  # the node has only just joined
            return route["url"], route["owner"]["pinned"], route["in_service_urls"]

        want = f"http://{owner.address}", is_pinned, sorted(f"http://{engine.address}" for engine in in_service)
        eventually(f"the route {want}", lambda: all(look_up(engine.node) == want for engine in engines))

    wait_for(first, engines, is_pinned=False)
    drain("first", second.node)
    wait_for(second, [second], is_pinned=True)
    subprocess.run([BINARY, "undrain", "first", "--socket", second.node.socket], check=True, timeout=120)
    wait_for(second, engines, is_pinned=True)


def test_edited_history_keeps_the_end_of_a_pin(engines: list[EchoEngine]) -> None:
    _, second = engines
    drain("first", second.node)
    drained = kvtier.session_info(second.adapter.client, "talk")
    assert drained.pinned_until is not None

    second.adapter.request(SessionParams("talk"), HASHES[6:]).end()
    second.adapter.wait_for_blocks("talk", 6)
    edited = kvtier.session_info(second.adapter.client, "talk")
    assert edited.epoch > drained.epoch
    assert (edited.pinned, edited.pinned_until) == (True, drained.pinned_until)


def test_max_conns_overflows_only_while_an_engine_is_full(engines: list[EchoEngine], tmp_path: Path) -> None:
    site = (ROOT / "deploy/nginx-max-conns.conf").read_text()
    (limit,) = {int(each) for each in re.findall(r"max_conns=(\d+)", site)}
    site = re.sub(r".*10\.0\.0\.3:8000.*", "", site)
    for number, engine in enumerate(engines, 1):
        site = site.replace(f"10.0.0.{number}:8000", engine.address)

    with ThreadPoolExecutor(2 * limit) as threads, contextlib.closing(Proxy(tmp_path, site)) as proxy:
        (home,) = {send(proxy).engine for _ in range(4)}
        (other,) = {engine.name for engine in engines} - {home}
        held = []

        def hold(requests: int) -> None:
            for _ in range(requests):
                held.append(threads.submit(post, proxy, {"X-Session-ID": "talk", "X-Hold": "yes"}))
                eventually("the request", lambda: sum(len(each.held_requests) for each in engines) == len(held))

        try:
            hold(limit)
            assert {send(proxy).engine for _ in range(4)} == {other}
            hold(limit)
            assert {send(proxy).engine for _ in range(4)} == {home}  # every engine is full
        finally:
            for engine in engines:
                engine.may_respond.set()
        assert [request.result().engine for request in held] == [home] * limit + [other] * limit
        assert {send(proxy).engine for _ in range(4)} == {home}

        # A stopped engine's conversations go to another one.
        next(engine for engine in engines if engine.name == home).stop_listening()
        assert {send(proxy).engine for _ in range(4)} == {other}


def test_max_conns_example_agrees_with_the_guide_and_the_other_configuration() -> None:
    example = (ROOT / "deploy/nginx-max-conns.conf").read_text()
    (excerpt,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/guides/session-routing.md").read_text(), re.DOTALL)
    assert excerpt in example

    session_names = example[example.index("# Agents name their session") : example.index("log_format")]
    assert session_names in (ROOT / "deploy/nginx.conf").read_text()


def test_session_headers_of_agents(engines: list[EchoEngine], proxy: Proxy) -> None:
    """Each header that llm-d reads selects the owner, and reaches the engine as X-Session-ID."""
    wait_for_route(proxy, "first")
    for header in ("x-claude-code-session-id", "x-session-affinity", "session-id"):
        wait_for_route(proxy, "first", header=header)


def test_each_agent_has_its_own_session(engines: list[EchoEngine], proxy: Proxy) -> None:
    cases = json.loads((ROOT / "deploy/llmd/testdata/sessions.json").read_text())
    assert [post(proxy, case["headers"]).session or "" for case in cases] == [case["session"] for case in cases]

    # The parent's migration takes the parent's pages, and leaves the subagent where it is.
    first, second = engines
    subagent = {"x-claude-code-session-id": "talk", "x-claude-code-agent-id": "a1"}
    session = post(proxy, subagent).session
    first.adapter.request(SessionParams(session), HASHES[8:9]).end()
    first.adapter.wait_for_blocks(session, 1)
    migrate_session(first.adapter.client, "talk", "second")
    wait_for_route(proxy, "second")
    eventually("the subagent's route", lambda: {post(proxy, subagent)[:2] for _ in range(8)} == {("first", True)})

    first.node.kill()
    with local_client(second.node) as client, client.fetch(client.register(VLLM_LAYOUT), HASHES[:4]) as lease:
        assert lease.usable_blocks == 4


def test_routing_key_names_only_the_routed_session(proxy: Proxy) -> None:
    subagent = {"x-claude-code-session-id": "talk", "x-claude-code-agent-id": "a1"}
    cases = [
        ({}, None),
        ({"X-Session-ID": "talk"}, "kvtier:talk"),
        (subagent, "kvtier:talk:a1"),
        ({"X-SGL-Routing-Key": "user-7"}, "user-7"),
        ({"X-SGL-Routing-Key": "kvtier:other"}, None),
        ({"X-SGL-Routing-Key": "kvtier:other", "X-Session-ID": "talk"}, "kvtier:talk"),
    ]
    assert [(headers, post(proxy, headers).routing_key) for headers, _ in cases] == cases


def test_hints_reach_the_owner(engines: list[EchoEngine]) -> None:
    def hint(**fields: Any) -> Any:
        body = json.dumps({"session": "talk", **fields}).encode()
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{engines[1].node.http_port}/hint", body, 120) as response:
                return json.load(response)
        except urllib.error.HTTPError as e:
            e.close()
            return e.code

    assert [hint(hint="drop"), hint(hint="returns_soon", ttl_seconds=601), hint(hint="ended", session="")] == [400] * 3
    assert hint(hint="ended", tenant_id="other") == 403
    for name in ("returns_soon", "ended"):
        assert hint(hint=name) == {"blocks": 4, "affected_blocks": 4}
    assert hint(hint="returns_soon") == 404


def test_private_hashes_fail_token_queries_while_the_engine_lives(nodes: Nodes) -> None:
    first, second = start_two_nodes(nodes, http_listen="127.0.0.1:0")
    layout = VLLM_LAYOUT
    with local_client(first) as other, local_client(second) as engine:
        other.register(layout)
        engine.register(layout)
        assert not query_errors(first, layout.model)

        engine.declare_private_hashes()
        eventually("the query to fail", lambda: "updated its weights" in query_errors(first, layout.model))
        second.stop()
        second.start()
        eventually("the restarted node to know", lambda: "updated its weights" in query_errors(second, layout.model))

        engine.close()
        eventually("the query to work", lambda: not query_errors(first, layout.model))


def test_standalone_node_refuses_hints(nodes: Nodes) -> None:
    url = f"http://127.0.0.1:{nodes(http_listen='127.0.0.1:0').http_port}/hint"
    with pytest.raises(urllib.error.HTTPError, match="501") as refusal:
        urllib.request.urlopen(url, b'{"session": "talk", "hint": "ended"}', 120)
    refusal.value.close()


def test_failed_engine_is_bypassed(engines: list[EchoEngine], proxy: Proxy) -> None:
    wait_for_route(proxy, "first")
    engines[0].status = 503
    assert {send(proxy).engine for _ in range(4)} == {"second"}
    engines[0].stop_listening()
    assert {send(proxy).engine for _ in range(4)} == {"second"}


@pytest.mark.parametrize("fault", [Node.kill, Node.freeze])
def test_failed_lookup_uses_a_healthy_engine(engines: list[EchoEngine], proxy: Proxy, fault: Any) -> None:
    engines[0].stop_listening()
    for engine in engines:
        fault(engine.node)
    assert {send(proxy).engine for _ in range(4)} == {"second"}

    for engine in engines:  # a frozen node would delay closing its client
        engine.node.kill()


@pytest.mark.parametrize("fault", ["refusal", "outage"])
def test_fallback_keeps_conversations_and_spreads_the_rest(
    engines: list[EchoEngine], tmp_path: Path, fault: str
) -> None:
    site = nginx_site_for(engines, "another-model" if fault == "refusal" else LAYOUT.model)
    if fault == "outage":
        for engine in engines:
            engine.node.kill()

    def count_engines(headers: dict[str, str], requests: int) -> dict[str, int]:
        echoes = [post(proxy, headers) for _ in range(requests)]
        assert not any(echo.is_routed for echo in echoes)
        return collections.Counter(echo.engine for echo in echoes)

    with contextlib.closing(Proxy(tmp_path, site)) as proxy:
        assert count_engines({}, 10) == {"first": 5, "second": 5}

        # The hash depends on the engines' random ports. Forty sessions all but never choose the same engine.
        for header in ("X-Session-ID", "x-claude-code-session-id"):
            conversations = [count_engines({header: f"talk-{number}"}, 3) for number in range(40)]
            assert {len(used) for used in conversations} == {1}
            assert set().union(*conversations) == {"first", "second"}


def test_engine_registers_again_after_node_restart(nodes: Nodes, stack: contextlib.ExitStack, tmp_path: Path) -> None:
    engine = stack.enter_context(contextlib.closing(EchoEngine(nodes(name="only", http_listen="127.0.0.1:0"))))
    engine.node.kill()
    engine.node.start()
    with contextlib.closing(Proxy(tmp_path, nginx_site_for([engine]))) as proxy:
        eventually("a successful lookup", lambda: send(proxy) and 'lookup="200"' in proxy.access_log.read_text())


def test_mutual_tls(nodes: Nodes, stack: contextlib.ExitStack, tmp_path: Path) -> None:
    *cluster, _ = start_mtls_nodes(nodes, tmp_path, http_listen="127.0.0.1:0", https_listen="127.0.0.1:0")
    engines = start_engines(stack, *cluster)

    # Without a certificate the lookup is refused. The log says so, and requests are still served.
    with contextlib.closing(Proxy(tmp_path, nginx_site_for(engines))) as proxy:
        eventually("a refused lookup", lambda: send(proxy) and 'lookup="403"' in proxy.access_log.read_text())

    # With a client certificate and the file's own TLS settings, lookups succeed.
    issue = ["cert", "issue", "--dir", tmp_path, "--client", "proxy", "--role", "engine", "--tenant", "default"]
    subprocess.run([BINARY, *issue], check=True, timeout=60)
    addresses = [engine.address for engine in engines]
    https_site = site_config(LAYOUT.model, [node.https for node in cluster], addresses, certs=tmp_path)
    with contextlib.closing(Proxy(tmp_path, https_site)) as proxy:
        wait_for_route(proxy, "first")
