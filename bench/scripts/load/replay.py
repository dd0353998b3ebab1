"""One run of a case.

kvtier runs in real time, with a thread for each engine. The other systems have no threads, timeouts or state that
engines share, so their engines run one after the other in fake time.
"""

from __future__ import annotations

import contextlib
import gc
import heapq
import logging
import math
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from load import clock, systems
from load.cases import BLOCK_TOKENS, MEDIUM, Agents, Scenario
from load.engines import Engine, import_engine
from load.gpus import TOLERATED_DELAY
from load.workload import Client, Turn

STALL_SECONDS = 900

# An engine steps at least every millisecond while its requests wait. To save CPU time, the interval doubles here.
MIN_POLL_SECONDS, MAX_POLL_SECONDS = 0.005, 0.05


@dataclass(order=True)
class _Call:
    """A client's turn. Times are seconds since the start of the run."""

    arrival: float
    turn: Turn = field(compare=False)
    later_turns: list[Turn] = field(compare=False)
    ttft: float | None = field(default=None, compare=False)


def _serve(engine: Engine, clients: list[Client], last_arrival: float) -> list[_Call]:
    """Run an engine's clients, and return their calls once each has its first token."""
    start = clock.now()
    due: list[_Call] = []
    running: dict[Any, _Call] = {}  # by the engine's request
    answered: list[_Call] = []

    def plan_next(turns: list[Turn], now: float) -> None:
        if turns and now + turns[0].pause < last_arrival:
            heapq.heappush(due, _Call(now + turns[0].pause, turns[0], turns[1:]))

    for client in clients:
        plan_next(client.turns, 0)

    now, computed_at, poll = 0.0, 0.0, MIN_POLL_SECONDS
    while due or any(call.ttft is None or now < last_arrival for call in running.values()):
        if not engine.has_requests():
            clock.sleep_until(start + due[0].arrival)
        while due and start + due[0].arrival <= clock.now():
            call = heapq.heappop(due)
            running[engine.submit(call.turn)] = call
            poll = MIN_POLL_SECONDS

        has_computed = engine.try_step()
        now = clock.now() - start
        if not has_computed:
            if now > computed_at + STALL_SECONDS:
                raise TimeoutError(f"an engine has computed nothing for {STALL_SECONDS} s")
            clock.sleep(poll)
            poll = min(2 * poll, MAX_POLL_SECONDS)
            continue

        computed_at, poll = now, MIN_POLL_SECONDS
        for request, call in list(running.items()):
            if call.ttft is None and engine.has_first_token(request):
                call.ttft = now - call.arrival
                answered.append(call)
            if engine.is_finished(request):
                del running[request]
                engine.forget(request)
                plan_next(call.later_turns, now)

    if not running:
        engine.drain()  # so that the last saves are counted
    return answered


def _watch_machine(jobs: list[Future[Any]]) -> dict[str, float]:
    """Wait for the jobs, and measure for which share of that time the machine kept a thread from running."""
    start, cpu_start, lost = clock.now(), time.process_time(), 0.0
    while not all(job.done() for job in jobs):
        wake_at = clock.now() + TOLERATED_DELAY
        clock.sleep_until(wake_at)
        lost += max(clock.now() - wake_at - TOLERATED_DELAY, 0)
    seconds = clock.now() - start
    return {"seconds": seconds, "lag": lost / seconds, "engine_cores": (time.process_time() - cpu_start) / seconds}


def _run_all(tasks: list[Callable[[], Any]], in_real_time: bool) -> tuple[list[Any], dict[str, float]]:
    """Run a task for each engine. Returns their results, and how well the machine has kept up."""
    if not in_real_time:
        return [task() for task in tasks], {"lag": 0}
    with ThreadPoolExecutor(len(tasks)) as threads:
        jobs = [threads.submit(task) for task in tasks]
        machine = _watch_machine(jobs)
    return [job.result() for job in jobs], machine


@contextlib.contextmanager
def _collect_warnings() -> Iterator[list[str]]:
    """Yield a list that receives the connector's warnings, which say why loads or saves have failed."""
    messages: list[str] = []
    log, handler = logging.getLogger("kvtier"), logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())
    log.setLevel(logging.WARNING)
    log.addHandler(handler)
    try:
        yield messages
    finally:
        log.removeHandler(handler)


def _summarize(calls: list[_Call], lead_in: float) -> dict[str, float]:
    times = sorted(call.ttft for call in calls if call.arrival >= lead_in and not call.turn.is_straggler)
    summary = {"requests": len(times), "ttft_mean": statistics.mean(times)}
    summary |= {f"ttft_p{rank}": times[math.ceil(len(times) * rank / 100) - 1] for rank in (50, 90, 99)}
    for call in calls:
        if call.turn.is_straggler:
            summary["ttft_straggler"] = call.ttft
    summary["prompt_tokens"] = sum(len(call.turn.blocks) * BLOCK_TOKENS + call.turn.tail_tokens for call in calls)
    return summary


def run(name: str, scenario: Scenario, clients: list[Client], binary: str, directory: Path) -> dict[str, Any]:
    """Run the clients against a system, and return the times in seconds and the counts, which include the lead-in.

    Call it once per process, as it patches the engine and the connector.
    """
    in_real_time = name.startswith("kvtier")
    if in_real_time:
        os.setsid()  # Linux can share the CPUs by session, and then another run's many threads delay this one less
    else:
        clock.use_fake_time()
        os.nice(19)  # it never sleeps, and must not delay the runs beside it

    has_agents = isinstance(scenario, Agents)
    lead_in, last_arrival = (scenario.lead_in, scenario.lead_in + scenario.seconds) if has_agents else (0, math.inf)
    with contextlib.closing(systems.start(name, scenario, binary, directory)) as system:
        engine_class = import_engine(scenario.engine)
        engines = [engine_class(scenario, directory, system.connector(server)) for server in scenario.engine_servers]
        for engine in engines:
            system.attach(engine)

        # An engine in service has computed something, so its connector knows how fast it is.
        _run_all([partial(engine.finish, Turn([1 + i] * MEDIUM)) for i, engine in enumerate(engines)], in_real_time)

        history = [(age, client.engine, turn) for client in clients for age, turn in client.history]
        for _, index, turn in sorted(history, key=lambda entry: -entry[0]):
            system.store(engines[index], scenario.engine_servers[index] if has_agents else 0, turn)
        system.throttle()
        uncounted = system.counts(engines)

        # Unlike real engines and ranks, these share one interpreter, so none may hold it for long.
        gc.freeze()
        gc.set_threshold(20_000)
        sys.setswitchinterval(0.002)

        tasks = []
        for index, engine in enumerate(engines):
            own_clients = [client for client in clients if client.engine == index]
            tasks.append(partial(_serve, engine, own_clients, last_arrival))
        with system.disturb(), _collect_warnings() as warnings:
            calls_by_engine, machine = _run_all(tasks, in_real_time)

        calls = [call for own_calls in calls_by_engine for call in own_calls]
        counts = system.counts(engines)
        counts.subtract(uncounted)
        for engine in engines:
            engine.close()
    figures = _summarize(calls, lead_in) | dict(counts) | machine
    return {name: round(value, 3) for name, value in figures.items()} | {"warnings": warnings}
