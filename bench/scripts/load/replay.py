"""One run of a case.

kvtier runs in real time, with a thread for each engine. The other systems have no threads or timeouts, so their
engines take turns in fake time.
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
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from load import clock, systems
from load.cases import BLOCK_TOKENS, MEDIUM, STAGES, Agents, Scenario
from load.engines import Engine, import_engine
from load.gpus import TOLERATED_DELAY
from load.routers import Router
from load.workload import Client, Turn

STALL_SECONDS = 900

# An engine steps at least every millisecond while its requests wait. To save CPU time, the interval doubles here.
MIN_POLL_SECONDS, MAX_POLL_SECONDS = 0.005, 0.05
_ROUNDING = 1e-6  # seconds; a sleep that ends exactly at an arrival could end just before it in floating point

# A task is a generator that yields whenever it has slept, and before it uses what other tasks share. In fake time, the
# task whose clock is furthest behind continues next, so no task sees what another will do only later.
Task = Iterator[None]


@dataclass(order=True)
class _Call:
    """A client's turn. Times are seconds since the start of the run."""

    arrival: float
    turn: Turn = field(compare=False)
    later_turns: list[Turn] = field(compare=False)
    home: int = field(compare=False)  # the client's engine under sticky routing
    has_moved: bool = field(default=False, compare=False)  # another engine has served the session's last turn
    ttft: float | None = field(default=None, compare=False)
    stages: Counter[str] = field(default_factory=Counter, compare=False)  # its seconds so far, by cases.STAGES


class _Traffic:
    """The clients and their router. Each engine calls it from its own task.

    The router has no task. Its inputs change only when an engine calls, and each call first routes the requests that
    have arrived by then. Every request therefore goes where it would have gone at the moment of its arrival.

    Attributes:
        answered: The calls that have their first token.
    """

    def __init__(self, clients: list[Client], router: Router, last_arrival: float) -> None:
        self.answered: list[_Call] = []
        self._router = router
        self._last_arrival = last_arrival
        self._start = clock.now()
        self._lock = threading.Lock()
        self._due: list[_Call] = []  # a heap of the calls that have not arrived
        self._inboxes: list[list[_Call]] = [[] for _ in router.endpoints]
        self._last_engines: dict[str, int] = {}  # by session
        self._unanswered = 0  # the calls that are due, in an inbox, or waiting for their first token
        self._continuing = 0  # the clients that have further turns after the reply that they are receiving
        for client in clients:
            self._plan_locked(client.turns, client.engine, 0)
            for _, turn in client.history:
                router.endpoints[client.engine].sent_blocks.update(turn.blocks)

    def now(self) -> float:
        return clock.now() - self._start

    def is_over(self) -> bool:
        """Return whether every call of the run has its first token."""
        with self._lock:
            may_send_more = self._continuing > 0 and self.now() < self._last_arrival
            return not self._unanswered and not may_send_more

    def wait_for_arrival(self) -> None:
        """Sleep until the next known arrival, but not for long, because another engine's reply may cause one."""
        with self._lock:
            seconds = self._due[0].arrival - self.now() if self._due else math.inf
        clock.sleep(min(max(seconds, 0) + _ROUNDING, MAX_POLL_SECONDS))

    def take(self, engine: int) -> list[_Call]:
        """Return the calls that the router has sent to an engine since the last time."""
        with self._lock:
            self._route_locked()
            calls, self._inboxes[engine] = self._inboxes[engine], []
            return calls

    def publish(self, engine: int, waiting_requests: int, kv_usage: float) -> None:
        """Show the router an engine's new metrics."""
        with self._lock:
            self._route_locked()
            self._router.endpoints[engine].waiting_requests = waiting_requests
            self._router.endpoints[engine].kv_usage = kv_usage

    def on_first_token(self, call: _Call) -> None:
        with self._lock:
            call.ttft = self.now() - call.arrival
            self.answered.append(call)
            self._unanswered -= 1
            self._continuing += bool(call.later_turns)

    def on_finished(self, engine: int, call: _Call) -> None:
        with self._lock:
            self._route_locked()
            self._router.endpoints[engine].connections -= 1
            self._continuing -= bool(call.later_turns)
            self._plan_locked(call.later_turns, call.home, self.now())

    def _plan_locked(self, turns: list[Turn], home: int, now: float) -> None:
        if turns and now + turns[0].pause < self._last_arrival:
            heapq.heappush(self._due, _Call(now + turns[0].pause, turns[0], turns[1:], home))
            self._unanswered += 1

    def _route_locked(self) -> None:
        while self._due and self._due[0].arrival <= self.now():
            call = heapq.heappop(self._due)
            engine = self._router.choose(call.home, call.turn.blocks)
            self._router.endpoints[engine].connections += 1
            self._router.endpoints[engine].sent_blocks.update(call.turn.blocks)
            self._inboxes[engine].append(call)
            if call.turn.session:
                call.has_moved = self._last_engines.get(call.turn.session, engine) != engine
                self._last_engines[call.turn.session] = engine


def _serve(engine: Engine, index: int, traffic: _Traffic, has_agents: bool) -> Task:
    """Run an engine until every call of the run has its first token."""
    running: dict[Any, _Call] = {}  # by the engine's request
    progress_at, poll = 0.0, MIN_POLL_SECONDS
    while not traffic.is_over():
        for call in traffic.take(index):
            call.stages["arrival"] = traffic.now() - call.arrival
            running[engine.submit(call.turn)] = call
            poll = MIN_POLL_SECONDS

        if not engine.has_requests():
            traffic.wait_for_arrival()
            progress_at = traffic.now()
        elif engine.try_step():
            progress_at, poll = traffic.now(), MIN_POLL_SECONDS
        elif traffic.now() > progress_at + STALL_SECONDS:
            raise TimeoutError(f"an engine has computed nothing for {STALL_SECONDS} s")
        else:
            clock.sleep(poll)
            poll = min(2 * poll, MAX_POLL_SECONDS)
        yield

        if has_agents:
            traffic.publish(index, *engine.load_metrics())
        for request, call in list(running.items()):
            if call.ttft is None and has_agents:
                call.stages[engine.stage_of(request)] += traffic.now() - call.arrival - call.stages.total()
            if call.ttft is None and engine.has_first_token(request):
                traffic.on_first_token(call)
            if engine.is_finished(request):
                del running[request]
                engine.forget(request)
                traffic.on_finished(index, call)

    if not running:
        engine.drain()  # so that the last saves are counted


def _warm_up(engine: Engine, index: int) -> Task:
    """Compute one prompt. An engine in service has done so, and its connector therefore knows how fast it is."""
    engine.finish(Turn([1 + index] * MEDIUM))
    yield


def _watch_machine(jobs: list[Future[Any]]) -> dict[str, float]:
    """Wait for the jobs, and measure for which share of that time the machine kept a thread from running."""
    start, cpu_start, lost = clock.now(), time.process_time(), 0.0
    while not all(job.done() for job in jobs):
        wake_at = clock.now() + TOLERATED_DELAY
        clock.sleep_until(wake_at)
        lost += max(clock.now() - wake_at - TOLERATED_DELAY, 0)
    seconds = clock.now() - start
    cores = clock.real_rate((time.process_time() - cpu_start) / seconds)
    return {"seconds": seconds, "lag": lost / seconds, "engine_cores": cores}


def _run_in_real_time(tasks: list[Task]) -> dict[str, float]:
    """Run each task on a thread, and return how well the machine has kept up."""
    has_failed = threading.Event()

    def run_task(task: Task) -> None:
        try:
            for _ in task:
                if has_failed.is_set():  # the failed engine's calls would keep this one waiting forever
                    return
        except BaseException:
            has_failed.set()
            raise

    with ThreadPoolExecutor(len(tasks)) as threads:
        jobs = [threads.submit(run_task, task) for task in tasks]
        machine = _watch_machine(jobs)
    for job in jobs:
        job.result()
    return machine


def _run_in_fake_time(tasks: list[Task]) -> dict[str, float]:
    """Run the tasks on this thread, each with a clock of its own."""
    clocks = dict.fromkeys(tasks, clock.now())
    while clocks:
        task = min(clocks, key=clocks.__getitem__)
        clock.set_fake_time(clocks[task])
        try:
            next(task)
            clocks[task] = clock.now()
        except StopIteration:
            del clocks[task]
    return {"lag": 0}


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


def _summarize(calls: list[_Call]) -> dict[str, float]:
    times = sorted(call.ttft for call in calls if not call.turn.is_straggler)
    summary = {"requests": len(times), "ttft_mean": statistics.mean(times)}
    summary |= {f"ttft_p{rank}": times[math.ceil(len(times) * rank / 100) - 1] for rank in (50, 90, 99)}
    for call in calls:
        if call.turn.is_straggler:
            summary["ttft_straggler"] = call.ttft
    summary["prompt_tokens"] = sum(len(call.turn.blocks) * BLOCK_TOKENS + call.turn.tail_tokens for call in calls)
    return summary


def _summarize_agents(calls: list[_Call], p90: float) -> dict[str, float]:
    """Count the calls that have changed engines, and average the stages of the slowest tenth."""
    slow_calls = [call for call in calls if call.ttft >= p90]
    summary = {f"slow_{stage}_seconds": statistics.mean(call.stages[stage] for call in slow_calls) for stage in STAGES}
    summary["moved_requests"] = sum(call.has_moved for call in calls)
    return summary


def run(
    name: str, scenario: Scenario, clients: list[Client], binary: str, stretch: float, directory: Path
) -> dict[str, Any]:
    """Run the clients against a system, and return the times in seconds and the counts, both without the lead-in.

    Call it once per process, as it patches the engine and the connector. With kvtier, each simulated second takes
    `stretch` real ones.
    """
    if name.startswith("kvtier"):
        run_tasks = _run_in_real_time
        clock.set_stretch(stretch)
        os.setsid()  # Linux can share the CPUs by session, and then another run's many threads delay this one less
    else:
        run_tasks = _run_in_fake_time
        clock.set_fake_time(0)
        os.nice(19)  # it never sleeps, and must not delay the runs beside it

    has_agents = isinstance(scenario, Agents)
    lead_in, last_arrival = (scenario.lead_in, scenario.lead_in + scenario.seconds) if has_agents else (0, math.inf)
    with contextlib.closing(systems.start(name, scenario, binary, directory)) as system:
        engine_class = import_engine(scenario.engine)
        engines = [engine_class(scenario, directory, system.connector(server)) for server in scenario.engine_servers]
        for engine in engines:
            system.attach(engine)
        run_tasks([_warm_up(engine, index) for index, engine in enumerate(engines)])

        history = [(age, client.engine, turn) for client in clients for age, turn in client.history]
        for _, index, turn in sorted(history, key=lambda entry: -entry[0]):
            system.store(engines[index], scenario.engine_servers[index] if has_agents else 0, turn)
        system.throttle()
        uncounted = system.counts(engines)

        # Unlike real engines and ranks, these share one interpreter, so none may hold it for long.
        gc.freeze()
        gc.set_threshold(20_000)
        sys.setswitchinterval(0.002)

        def skip_lead_in() -> Task:
            nonlocal uncounted
            clock.sleep(lead_in)
            yield
            uncounted = system.counts(engines)

        traffic = _Traffic(clients, Router(scenario.router, len(engines), system.prefix_weight), last_arrival)
        tasks = [_serve(engine, index, traffic, has_agents) for index, engine in enumerate(engines)]
        if lead_in:
            tasks.append(skip_lead_in())
        with system.disturb(), _collect_warnings() as warnings:
            machine = run_tasks(tasks)

        counts = system.counts(engines)
        counts.subtract(uncounted)
        for engine in engines:
            engine.close()

    calls = [call for call in traffic.answered if call.arrival >= lead_in]
    figures = _summarize(calls) | dict(counts) | machine
    if has_agents:
        figures |= _summarize_agents(calls, figures["ttft_p90"])
    return {name: round(value, 3) for name, value in figures.items()} | {"warnings": warnings}
