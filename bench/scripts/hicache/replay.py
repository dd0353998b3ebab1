"""One run of a case."""

from __future__ import annotations

import sglang_engine  # isort: split

import contextlib
import random
from collections.abc import Iterator

from launcher import Node

from hicache.cases import Scenario, is_kvtier
from hicache.engine import EngineProcess
from hicache.workload import Turn

SAMPLE_INTERVAL = 50  # steps between two readings of the node's size
MAX_STEPS = 100_000  # only guards against hangs


def run(system: str, scenario: Scenario, turns: list[Turn], kvtier: str) -> dict[str, int]:
    """Replay requests, and return the counts after the warm-up.

    HiCache's runs use only the node's directory, for their checkpoint and files.
    """
    with contextlib.ExitStack() as stack:
        sizes = {"ram": f"{scenario.ram_mib}MiB", "nvme": f"{scenario.disk_mib}MiB"}
        node = stack.enter_context(sglang_engine.node(kvtier, **sizes))
        engines = [
            stack.enter_context(contextlib.closing(EngineProcess(system, scenario, kvtier, node)))
            for _ in range(scenario.engines)
        ]

        router = random.Random(1)
        for _ in _replay(turns[: scenario.warm_up], engines, scenario.clients, router):
            pass
        before = _totals(engines, node)

        ram_bytes = sum(engine.counts.host_bytes for engine in engines)
        for step in _replay(turns[scenario.warm_up :], engines, scenario.clients, router):
            if is_kvtier(system) and step % SAMPLE_INTERVAL == 0:
                ram_bytes = max(ram_bytes, _metric(node, 'kvtier_tier_bytes{state="page",tier="ram"}'))
        counts = {name: total - before[name] for name, total in _totals(engines, node).items()}

        file_bytes = sum(file.stat().st_size for file in node.directory.glob("files/*"))
        disk_bytes = file_bytes + _metric(node, 'kvtier_tier_bytes{state="page",tier="nvme"}')

    prompts = [turn.blocks for turn in turns]
    new_blocks = set().union(*prompts[scenario.warm_up :]).difference(*prompts[: scenario.warm_up])
    return counts | {
        "minimum_pages": len(new_blocks),
        "requests": len(prompts) - scenario.warm_up,
        "steps": step + 1,
        "ram_bytes": ram_bytes,
        "disk_bytes": disk_bytes,
    }


def _replay(turns: list[Turn], engines: list[EngineProcess], clients: int, router: random.Random) -> Iterator[int]:
    """Step the engines until all turns have their replies, and yield the number of each step.

    A free client sends the earliest turn whose conversation has none in flight.
    """
    unsent, busy = list(turns), set()
    for step in range(MAX_STEPS):
        arrivals: dict[EngineProcess, list[Turn]] = {engine: [] for engine in engines}
        for turn in list(unsent):
            if len(busy) < clients and turn.conversation not in busy:
                unsent.remove(turn)
                busy.add(turn.conversation)
                arrivals[router.choice(engines)].append(turn)

        for engine in engines:
            busy.difference_update(engine.step(arrivals[engine]))
        yield step
        if not unsent and not busy:
            return
    raise TimeoutError(f"{len(unsent) + len(busy)} requests are left after {MAX_STEPS} steps")


def _totals(engines: list[EngineProcess], node: Node) -> dict[str, int]:
    host_saved_bytes = sum(engine.counts.host_saved_bytes for engine in engines)
    return {
        "prefill_pages": sum(engine.counts.computed_pages for engine in engines),
        "checked_pages": sum(engine.counts.checked_pages for engine in engines),
        "saved_bytes": host_saved_bytes + _metric(node, "kvtier_cache_written_bytes_total"),
    }


def _metric(node: Node, prefix: str) -> int:
    return int(sum(sglang_engine.metrics(node, prefix).values()))
