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
        self._turns = itertools.count()
        self._homes: dict[int, int] = {}  # by conversation

    def _start_engine(self, server: int) -> Engine:
        engine = Engine(self.system.scenario, self.system.directory, self.system.connector(server))
        self.system.attach(engine)
        return engine

    def _finish_one(self) -> None:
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

    def _route(self, request: Request) -> Engine:
        server = self._homes.get(request.conversation) if self.system.scenario.sticky else None
        if server is None:
            server = self._homes[request.conversation] = next(self._turns) % len(self.engines)
        return self.engines[server]

    def serve(self, requests: list[Request]) -> None:
        """Run the workload's next requests, and return once the engines are idle."""
        max_running = self.system.scenario.in_flight * self.system.scenario.servers
        for index, request in enumerate(requests, len(self.finished_at)):
            while len(self.running) >= max_running or request.follows in self.running:
                self._finish_one()
            if request.follows is not None:
                time.sleep(max(self.finished_at[request.follows] + self.system.turn_pause - time.monotonic(), 0))
            self.running[index] = self._route(request).submit(request, index)

        while self.running:
            self._finish_one()
        for engine in self.engines:
            engine.drain()

    def totals(self) -> Counter[str]:
        """Return the counts since the start of the warm-up."""
        totals = self.system.counts.copy()
        for counts in (*map(self.system.engine_counts, self.engines), self.system.server_counts()):
            totals.update(counts)
        return totals

    def close(self) -> None:
        for engine in self.engines:
            engine.close()  # vLLM's offloading removes its file in /dev/shm


def run(name: str, scenario: Scenario, requests: list[Request], kvtier: str, directory: Path) -> dict[str, Any]:
    """Replay the requests through a system, and return its details and the counts of the window.

    Call it once per process, as it patches vLLM.

    Raises:
        TimeoutError: The machine was so slow that it may have changed the counts.
        RuntimeError: A server or a spot check failed.
    """
    warm_up, window = requests[: -scenario.requests], requests[-scenario.requests :]
    with contextlib.closing(systems.start(name, scenario, kvtier, directory)) as system:
        servers = _Servers(system)
        gc.freeze()
        servers.serve(warm_up)
        uncounted = servers.totals()
        system.details["held_bytes_after_warm_up"] = system.held_bytes()
        servers.serve(window)

        counts = servers.totals()
        system.details.update(system.gauges(), held_bytes=system.held_bytes())
        servers.close()

    if counts["timeouts"]:
        raise TimeoutError(f"{counts['timeouts']} calls timed out; repeat the run on a less busy machine")
    counts.subtract(uncounted)
    return {"minimum_tokens": sum(request.minimum_prefill for request in window), **counts, **system.details}
