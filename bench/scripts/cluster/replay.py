"""One run of a case.

The engines take turns on one thread, and every transfer finishes within its step. The counts therefore
depend on the order of the requests, and hardly on the machine's speed.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import time
from collections import Counter
from pathlib import Path
from typing import Any

from cluster import systems
from cluster.cases import Scenario
from cluster.engine import Engine
from cluster.workload import Request

STALL_SECONDS = 300


class _Servers:
    """The engines, their cache, and the requests in flight."""

    def __init__(self, system: systems.System) -> None:
        self.system = system
        self.engines = [self._start_engine(server) for server in range(system.scenario.servers)]
        self.running: dict[int, Any] = {}  # vLLM's requests, by index in the workload
        self.finished_at: dict[int, float] = {}

    def _start_engine(self, server: int) -> Engine:
        engine = Engine(self.system.scenario, self.system.directory, self.system.connector(server))
        self.system.attach(engine)
        return engine

    def _retire(self, engine: Engine) -> None:
        engine.drain()
        self.system.counts["prefill_tokens"] += engine.prefill_tokens
        self.system.detach(engine)

    def finish_one(self) -> None:
        """Step the engines until a request has finished."""
        deadline = time.monotonic() + STALL_SECONDS
        while not (finished := [index for index, request in self.running.items() if request.is_finished()]):
            if time.monotonic() > deadline:
                raise TimeoutError(f"no request has finished for {STALL_SECONDS} s")
            for engine in self.engines:
                if engine.scheduler.has_requests():
                    engine.step()
        for index in finished:
            del self.running[index]
            self.finished_at[index] = time.monotonic()

    def finish_all(self) -> None:
        while self.running:
            self.finish_one()

    def restart(self) -> None:
        """Restart each server's engine and cache in turn."""
        for server, engine in enumerate(self.engines):
            self._retire(engine)
            engine.close()
            self.system.restart(server)
            self.engines[server] = self._start_engine(server)

    def scale_in(self) -> None:
        """Remove the last server."""
        engine = self.engines.pop()
        self._retire(engine)
        engine.close()
        self.system.drain(len(self.engines))

    def report(self) -> Counter[str]:
        for engine in self.engines:
            self._retire(engine)
        self.system.report()
        for engine in self.engines:
            engine.close()  # vLLM's offloading removes its file in /dev/shm
        return self.system.counts


def run(name: str, scenario: Scenario, requests: list[Request], kvtier: str, directory: Path) -> dict[str, int]:
    """Replay the requests through a system and return its counts. Call it once per process, as it patches vLLM."""
    with contextlib.closing(systems.start(name, scenario, kvtier, directory)) as system:
        servers = _Servers(system)
        gc.freeze()
        turns = itertools.count()
        homes: dict[int, int] = {}  # by conversation

        for index, request in enumerate(requests):
            if scenario.event and index == len(requests) // 2:
                servers.finish_all()
                {"restart": servers.restart, "scale-in": servers.scale_in}[scenario.event]()

            while len(servers.running) >= scenario.in_flight * scenario.servers or request.follows in servers.running:
                servers.finish_one()
            if request.follows is not None:
                time.sleep(max(servers.finished_at[request.follows] + system.turn_pause - time.monotonic(), 0))

            server = homes.get(request.conversation) if scenario.sticky else None
            if server is None or server >= len(servers.engines):
                server = homes[request.conversation] = next(turns) % len(servers.engines)
            servers.running[index] = servers.engines[server].submit(request, index)

        servers.finish_all()
        return {**servers.report(), "minimum_tokens": sum(request.minimum_prefill for request in requests)}
