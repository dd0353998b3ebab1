"""Tests sessions that only a header names, with two SGLang servers on two nodes behind deploy/nginx.conf."""

from __future__ import annotations

import contextlib
import json
import random
import string
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest
from conftest import eventually, local_client
from engine_sglang_serve import SGLang, guide_flags
from launcher import ROOT, Node, Nodes
from servers import (
    BLOCK_TOKENS,
    CACHED_TOKENS,
    SERVED_NAME,
    TIMEOUTS,
    TOKENS,
    command,
    metric_total,
    offline_environment,
    router,
    token_of,
)
from test_session_tracker import CLUSTER, find_session, session_ttl

import kvtier

sys.path.insert(0, str(ROOT / "examples"))

from proxy import Proxy, reserve_address, site_config

COMPLETIONS = "/v1/completions"
MESSAGES = "/v1/messages"  # Anthropic's API


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    flags = {"insecure_listener": "peer,gossip", **CLUSTER}
    with (
        offline_environment(tmp_path_factory.mktemp("node"), name="first", bootstrap="true", **flags) as first,
        contextlib.closing(Nodes()) as nodes,
    ):
        flags |= {name: first.flags[name] for name in ("config", "http-listen", "metrics-listen")}
        yield [first, nodes(name="second", join=first.peers, **flags)]


@pytest.fixture(scope="module")
def proxy(cluster: list[Node], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Proxy]:
    addresses = [reserve_address() for _ in cluster]
    with contextlib.ExitStack() as stack:
        engines = []
        for node, address in zip(cluster, addresses, strict=True):
            settings = TIMEOUTS | {"endpoint": f"unix://{node.socket}", "engine_url": f"http://{address}"}
            flags = guide_flags("--unified-cache-external-linker-config", linker_extra_config=settings)
            engines.append(SGLang(tmp_path_factory.mktemp("engine"), [*flags, "--enable-cache-report"], address))
            stack.callback(engines[-1].close)
        eventually("SGLang to be ready", lambda: all(engine.ready() for engine in engines), 900)
        eventually("both routes", lambda: all(len(look_up(node).get("urls", ())) == 2 for node in cluster))

        site = site_config(
            SERVED_NAME, [f"127.0.0.1:{node.http_port}" for node in cluster], addresses, token_of("chat")
        )
        yield stack.enter_context(contextlib.closing(Proxy(tmp_path_factory.mktemp("proxy"), site)))


def look_up(node: Node, session: str = "") -> dict[str, Any]:
    """Return a node's route, which is empty if the lookup fails."""
    try:
        return json.loads(router(node, f"/route?model={SERVED_NAME}&session={session}"))
    except urllib.error.HTTPError as e:
        e.close()
        return {}


def new_text(tokens: int = TOKENS) -> str:
    """Return a prompt. Each letter is a token, and the chat template adds none."""
    return "".join(random.choices(string.ascii_letters, k=tokens))


def ask(proxy: Proxy, path: str, headers: dict[str, str], text: str, **fields: Any) -> int:
    """Send a prompt, and return how many of its tokens were cached."""
    prompt = {"prompt": text} if path == COMPLETIONS else {"messages": [{"role": "user", "content": text}]}
    body = json.dumps({"model": SERVED_NAME, "max_tokens": 1, **prompt, **fields}).encode()
    request = urllib.request.Request(proxy.url + path, body, headers | {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=600) as response:
        usage = json.load(response)["usage"]

    if path == MESSAGES:
        return usage.get("cache_read_input_tokens") or 0
    return (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)


def wait_for_session(node: Node, session: str, text: str) -> kvtier.SessionInfo:
    """Wait until a session has all blocks of a prompt."""
    blocks = len(text) // BLOCK_TOKENS
    with local_client(node) as client:
        eventually(f"{blocks} blocks", lambda: getattr(find_session(client, session), "blocks", 0) == blocks)
        return kvtier.session_info(client, session)


def session_names(node: Node) -> set[str]:
    listed = command(node, "sessions", "--tenant=chat", "--output=json")
    assert listed.returncode == 0, listed.stderr
    return {session["session"] for session in json.loads(listed.stdout).get("sessions", ())}


@pytest.mark.parametrize(
    ("path", "header"),
    [
        (COMPLETIONS, "X-Session-ID"),
        ("/v1/chat/completions", "x-session-affinity"),
        (MESSAGES, "x-claude-code-session-id"),
    ],
)
def test_conversation_migrates(proxy: Proxy, cluster: list[Node], path: str, header: str) -> None:
    session, text = f"talk-{header}", new_text()
    assert ask(proxy, path, {header: session}, text) == 0
    owner = wait_for_session(cluster[0], session, text).owner_name
    (target,) = (node for node in cluster if node.name != owner)

    migration = command(target, "migrate", f"chat/{session}", f"--to={target.name}")
    assert migration.returncode == 0, migration
    assert f"copying {CACHED_TOKENS // BLOCK_TOKENS} blocks" in migration.stdout + migration.stderr
    eventually("the new route", lambda: all(look_up(node, session).get("node") == target.name for node in cluster))

    # The first engine would find the first turn in its own cache, and read nothing from a node.
    before = metric_total(target, "kvtier_cache_hit_tokens_total")
    text += new_text(2 * BLOCK_TOKENS)
    assert ask(proxy, path, {header: session}, text) == CACHED_TOKENS
    assert metric_total(target, "kvtier_cache_hit_tokens_total") - before == CACHED_TOKENS
    assert wait_for_session(target, session, text).owner_name == target.name


def test_only_a_session_header_opens_a_session(proxy: Proxy, cluster: list[Node]) -> None:
    before = session_names(cluster[0])
    for headers in ({}, {"X-SGL-Routing-Key": "user-7"}, {"X-SGL-Routing-Key": "kvtier:unrouted"}):
        ask(proxy, COMPLETIONS, headers, new_text())

    # The node refuses this name, which must not fail the request.
    ask(proxy, COMPLETIONS, {"X-Session-ID": "a b/" * 100}, new_text())

    # A session opens when its request arrives, so any of those above would exist before this one is complete.
    text = new_text()
    ask(proxy, COMPLETIONS, {"X-Session-ID": "named"}, text)
    wait_for_session(cluster[0], "named", text)
    assert session_names(cluster[0]) - before == {"named"}


def test_header_gives_no_trust(proxy: Proxy, cluster: list[Node]) -> None:
    text, fields = new_text(), {"priority": 100, "ttl": 0, "mirror": True}
    ask(proxy, COMPLETIONS, {"X-Session-ID": "greedy"}, text, custom_params={"kvtier": fields})
    wait_for_session(cluster[0], "greedy", text)
    assert session_ttl(cluster[0], "greedy", "chat") == 3600


def test_session_id_overrides_the_header(proxy: Proxy, cluster: list[Node]) -> None:
    before, text = session_names(cluster[0]), new_text()
    ask(proxy, COMPLETIONS, {"X-Session-ID": "header"}, text, session_id="body")
    wait_for_session(cluster[0], "body", text)
    assert session_names(cluster[0]) - before == {"body"}
