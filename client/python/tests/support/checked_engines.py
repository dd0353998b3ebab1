"""Runs `python -m kvtier.check --engine` on real servers, for the tests of both engines."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import planted_faults
import pytest
from conftest import eventually
from launcher import ROOT, Node
from servers import HTTPServer, offline_environment

RIGHT, WRONG, INCONCLUSIVE = "right", "wrong", "inconclusive"
STATUSES = {RIGHT: 0, WRONG: 1, INCONCLUSIVE: 2}
Plant = Callable[[str], object]


def check(server: HTTPServer, *flags: str, **process: Any) -> tuple[str, str]:
    """Run the command, and return its verdict and the reason. Unless it gets some input, it is told not to ask."""
    command = [sys.executable, "-m", "kvtier.check", "--engine", server.url, *flags, *([] if process else ["--yes"])]
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=1200, **process)
    print(result.stdout)
    verdict, _, reason = result.stdout.splitlines()[-1].partition(": ")
    assert result.returncode == STATUSES[verdict]
    return verdict, reason


def inconclusive(server: HTTPServer, *flags: str, **process: Any) -> str:
    """Return the reason of a check that must be inconclusive."""
    verdict, reason = check(server, *flags, **process)
    assert verdict == INCONCLUSIVE
    return reason


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    directory = tmp_path_factory.mktemp("node")
    (directory / "fault").touch()
    with offline_environment(directory, ram="1GiB") as started, pytest.MonkeyPatch.context() as patch:
        patch.setenv(planted_faults.VARIABLE, str(directory / "fault"))
        patch.setenv("TORCHDYNAMO_DISABLE", "1")  # vLLM would take minutes to compile its ranking of tokens
        patch.setenv("PYTHONPATH", str(ROOT / "bench/scripts"), prepend=os.pathsep)
        yield started


@pytest.fixture
def plant(node: Node) -> Iterator[Plant]:
    """A function that plants a fault until the end of the test."""
    file = Path(os.environ[planted_faults.VARIABLE])
    yield file.write_text
    file.write_text("")


@contextlib.contextmanager
def running(server: Any) -> Iterator[Any]:
    with contextlib.closing(server):
        eventually("the engine to be ready", server.ready, 900)
        yield server


@contextlib.contextmanager
def other_request(server: HTTPServer, path: str, body: dict[str, Any]) -> Iterator[None]:
    """Keep another client's requests running in the engine."""
    request = f"Request({server.url + path!r}, {json.dumps(body).encode()!r}, {server.headers!r})"
    script = f"from urllib.request import *\nwhile True: urlopen({request}).read()"
    with subprocess.Popen([sys.executable, "-c", script]) as client:
        try:
            yield
        finally:
            client.kill()
