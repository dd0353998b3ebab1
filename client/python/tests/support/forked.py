"""Starts real engines by forking a parent that has already imported them. As a program, it is that parent.

With a tiny model, imports take most of an engine's time, and each of its processes repeats them. Tests whose subject
is the startup itself, such as those in engines/deployments, use `subprocess` instead.
"""

from __future__ import annotations

import atexit
import functools
import gc
import importlib
import json
import multiprocessing
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

_PRELOADED = {
    "vllm": ["vllm.entrypoints.llm", "vllm.v1.engine.core", "vllm.v1.worker.cpu_worker"],
    "sglang": ["sglang_cpu", "sglang.srt.entrypoints.http_server"],
}

# The prefixes of variables that may differ between the children of one parent. An import may have read any other
# variable, so a different value needs another parent.
_SET_AFTER_FORK = ("KVTIER_", "PYTEST_", "PYTHONPATH", "HF_HUB_CACHE")


class Process:
    """A Python script in a session of its own, with the methods of `subprocess.Popen` that the tests need."""

    def __init__(self, engine: str, args: list[str], env: Mapping[str, str], stdout: Path, stderr: Path) -> None:
        shared_env = frozenset(item for item in env.items() if not item[0].startswith(_SET_AFTER_FORK))
        self._parent = _parent_for(engine, shared_env)
        self.args = args
        self.returncode: int | None = None
        for log in (stdout, stderr):
            log.write_text("")
        self.pid = self._parent.call(args=args, env=dict(env), cwd=os.getcwd(), logs=[str(stdout), str(stderr)])

    def poll(self) -> int | None:
        if self.returncode is None:
            self.returncode = self._parent.call(poll=self.pid)
        return self.returncode

    def wait(self, timeout: float) -> int:
        deadline = time.monotonic() + timeout
        while (returncode := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(self.args, timeout)
            time.sleep(0.05)
        return returncode

    def terminate(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGTERM)


def run(engine: str, args: list[str], env: Mapping[str, str], timeout: float) -> subprocess.CompletedProcess[str]:
    """Run a Python script like `subprocess.run`, and capture its output. The timeout is in seconds."""
    with tempfile.TemporaryDirectory() as directory:
        stdout, stderr = Path(directory, "stdout"), Path(directory, "stderr")
        process = Process(engine, args, env, stdout, stderr)
        try:
            returncode = process.wait(timeout)
        except BaseException:
            os.killpg(process.pid, signal.SIGKILL)
            raise
        return subprocess.CompletedProcess(args, returncode, stdout.read_text(), stderr.read_text())


class _Parent:
    """A preloaded parent, which answers each line of JSON with another, and ends when its socket closes."""

    def __init__(self, engine: str, shared_env: frozenset[tuple[str, str]]) -> None:
        env = dict(shared_env, PYTHONPATH=os.environ.get("PYTHONPATH", ""))
        ours, theirs = socket.socketpair()
        with ours, theirs:
            # In its own session it survives Ctrl-C, so that the tests can still stop its children.
            command = [sys.executable, __file__, engine]
            self._process = subprocess.Popen(command, stdin=theirs, env=env, start_new_session=True)
            ours.settimeout(900)
            self._stream = ours.makefile("rw")
        self._lock = threading.Lock()
        atexit.register(self._close)

    def call(self, **request: Any) -> Any:
        with self._lock:
            print(json.dumps(request), file=self._stream, flush=True)
            reply = self._stream.readline()
        assert reply, "the preloaded parent has ended"
        return json.loads(reply)

    def _close(self) -> None:
        self._process.kill()
        self._process.wait()  # this adds its children to the suite's CPU time


_parent_for = functools.cache(_Parent)


def _preload(engine: str) -> None:
    # The collector would find nothing, and in a child it would copy every page that it visits.
    gc.disable()
    for module in _PRELOADED[engine]:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    assert "kvtier" not in sys.modules, "engines must not inherit any state of kvtier from each other's parent"

    # The engines fork their schedulers and workers too. They start them before they open a client.
    multiprocessing.context._concrete_contexts["spawn"] = multiprocessing.get_context("fork")
    if engine == "vllm":
        # vLLM would import itself again in a subprocess to inspect each new architecture.
        sys.modules["vllm.model_executor.models.registry"]._run_in_subprocess = lambda inspect: inspect()


def _serve() -> dict[str, Any]:
    """Answer the test's requests. This returns only in a child, with the request that has started it."""
    while line := sys.stdin.readline():
        request = json.loads(line)
        if "poll" in request:
            pid, status = os.waitpid(request["poll"], os.WNOHANG)
            reply = os.waitstatus_to_exitcode(status) if pid else None
        else:
            sys.stdout.flush()
            reply = os.fork()
            if reply == 0:
                return request
        os.write(sys.stdin.fileno(), f"{json.dumps(reply)}\n".encode())
    sys.exit()


def _run_script(args: list[str], env: dict[str, str], cwd: str, logs: list[str]) -> None:
    os.setsid()
    os.chdir(cwd)
    for descriptor, path in enumerate([os.devnull, *logs]):
        with open(path, "a+b") as file:
            os.dup2(file.fileno(), descriptor)

    os.environ.update({name: value for name, value in env.items() if name.startswith(_SET_AFTER_FORK)})
    sys.path[:0] = filter(None, env.get("PYTHONPATH", "").split(os.pathsep))
    if "HF_HUB_CACHE" in env:
        sys.modules["huggingface_hub.constants"].HF_HUB_CACHE = env["HF_HUB_CACHE"]

    sys.argv = args
    runpy.run_path(args[0], run_name="__main__")


if __name__ == "__main__":
    _preload(sys.argv[1])
    _run_script(**_serve())
