"""Tests how the check of an engine's hits decides, with engines that no CPU server can imitate.

engine_vllm_check.py and engine_sglang_check.py test it on real servers.
"""

from __future__ import annotations

import http.server
import itertools
import re
import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from kvtier import check
from kvtier._hitcheck.compare import Answer, Verdict, check_hits
from kvtier._hitcheck.servers import Endpoint


@dataclass
class Engine:
    """Its answer depends on the prompt and, by rounding, on the length of the hit."""

    max_tokens: int = 1 << 20
    own_page: int = 16
    kvtier_page: int = 16
    own_hit_is_loaded: bool = False
    ignores_prefix: bool = False
    stale_loads: Iterator[bool] = field(default_factory=lambda: itertools.repeat(False))
    memory: int = 1 << 20  # computed tokens after which a stale page has no effect
    _seen: set[bytes] = field(default_factory=set)

    def answer(self, prompt: list[int]) -> Answer:
        assert len(prompt) + 2 <= self.max_tokens
        cached = (len(prompt) - 1) // self.own_page * self.own_page if bytes(prompt) in self._seen else 0
        self._seen.add(bytes(prompt))
        return self._answer(prompt, cached, cached if self.own_hit_is_loaded else 0, is_stale=False)

    def load(self, prompt: list[int], tokens: int) -> Answer:
        cached = (len(prompt) - 1) // self.kvtier_page * self.kvtier_page
        return self._answer(prompt, cached, cached, next(self.stale_loads) and len(prompt) - cached < self.memory)

    def _answer(self, prompt: list[int], cached: int, loaded: int, is_stale: bool) -> Answer:
        value = 0 if self.ignores_prefix else sum(prompt) + 1e-6 * cached + 1e-3 * is_stale
        return Answer(cached, loaded, [{"token": -value}])


def stale(*loads: bool) -> Iterator[bool]:
    """Return whether each load is stale. The last value holds for all later ones."""
    return itertools.chain(loads, itertools.repeat(loads[-1]))


CASES = {
    "healthy": (lambda: [Engine()], Verdict.RIGHT, "up to 16384 tokens"),
    "short context": (lambda: [Engine(max_tokens=100)], Verdict.RIGHT, "up to 80 tokens"),
    "large pages": (lambda: [Engine(own_page=12288, kvtier_page=12288)], Verdict.RIGHT, "up to 12288 tokens"),
    "huge pages": (lambda: [Engine(own_page=30000, kvtier_page=30000)], Verdict.RIGHT, "up to 60000 tokens"),
    "longer own hits": (lambda: [Engine(own_page=128, kvtier_page=12288)], Verdict.RIGHT, "up to 12288 tokens"),
    "lengths never agree": (lambda: [Engine(own_page=1009, kvtier_page=97)], Verdict.INCONCLUSIVE, "cannot compare"),
    "no hit from kvtier": (lambda: [Engine(kvtier_page=1 << 20)], Verdict.INCONCLUSIVE, "served none"),
    "no own hit": (lambda: [Engine(own_page=1 << 20)], Verdict.INCONCLUSIVE, "prefix caching"),
    "kvtier serves the reference": (lambda: [Engine(own_hit_is_loaded=True)], Verdict.INCONCLUSIVE, "prefix caching"),
    "constant model": (lambda: [Engine(ignores_prefix=True)], Verdict.INCONCLUSIVE, "does not depend"),
    "one difference": (lambda: [Engine(stale_loads=stale(True, False))], Verdict.INCONCLUSIVE, "only once"),
    "some stale loads": (lambda: [Engine(stale_loads=stale(True, False, True, False))], Verdict.WRONG, "1024 tokens"),
    "stale long loads": (lambda: [Engine(stale_loads=stale(False, False, True))], Verdict.WRONG, "16384 tokens"),
    "stale rank": (lambda: [Engine(), Engine(stale_loads=stale(True))], Verdict.WRONG, "by up to 0.001"),
    "rank without hits": (lambda: [Engine(), Engine(kvtier_page=1 << 20)], Verdict.INCONCLUSIVE, "served none"),
    "stale state that fades": (
        lambda: [Engine(own_page=832, kvtier_page=832, stale_loads=stale(True), memory=50)],
        Verdict.WRONG,
        "832 tokens",
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_verdict(case: str) -> None:
    ranks, want, cause = CASES[case]
    verdict, reason = check_hits(ranks(), print)
    assert (verdict, cause in reason) == (want, True), reason


@pytest.mark.parametrize("url", ["http://127.0.0.1:PORT", "127.0.0.1:PORT/v1/", "http://[", "tcp://x", ""])
def test_unreachable_engine_is_inconclusive(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert check.main(["--engine", url.replace("PORT", str(closed.getsockname()[1]))]) == Verdict.INCONCLUSIVE
    assert capsys.readouterr().out.startswith("inconclusive: cannot call")


def test_rust_frontend_is_recognized(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    replies = {"/v1/models": '{"data": [{"id": "m", "owned_by": "vllm-frontend-rs"}]}'}
    monkeypatch.setattr(Endpoint, "call", lambda _, path: replies[path])
    assert check.main(["--engine", "127.0.0.1:1", "--yes"]) == Verdict.INCONCLUSIVE
    assert "VLLM_USE_RUST_FRONTEND=0" in capsys.readouterr().out


@pytest.fixture
def proxied_urls(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Set http_proxy to a proxy that refuses every request, and yield the URLs that it receives."""
    urls = []

    class Refuser(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            urls.append(self.path)
            self.send_error(403)

    with http.server.HTTPServer(("127.0.0.1", 0), Refuser) as proxy:
        monkeypatch.setenv("http_proxy", f"http://user:password@127.0.0.1:{proxy.server_port}")
        monkeypatch.setenv("no_proxy", "")
        thread = threading.Thread(target=proxy.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield urls
        proxy.shutdown()
        thread.join()


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "127.3.2.1", "127.1", "LocalHost", "0.0.0.0", "[::1]", "[::ffff:127.0.0.1]"]
)
def test_local_engine_is_called_directly(
    host: str, proxied_urls: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        check.main(["--engine", f"http://{host}:{closed.getsockname()[1]}", "--api-key", "secret"])
    assert proxied_urls == []
    assert "proxy" not in capsys.readouterr().out


def test_remote_engine_is_called_through_the_proxy(proxied_urls: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert check.main(["--engine", "http://192.0.2.1:8000"]) == Verdict.INCONCLUSIVE
    assert proxied_urls == ["http://192.0.2.1:8000/v1/models"]
    assert "through the proxy 127.0.0.1:" in capsys.readouterr().out


def test_documented_local_requests_bypass_proxies() -> None:
    root = next(parent for parent in Path(__file__).parents if (parent / "go.mod").exists())
    for page in (root / "docs").rglob("*.md"):
        for command in re.findall(r"curl .*(?:127\.0\.0\.1|localhost).*", page.read_text().replace("\\\n", "")):
            assert "--noproxy" in command, page
