"""One run of a case."""

from __future__ import annotations

import sglang_engine  # isort: split

import contextlib
import random
import time
from collections.abc import Iterator
from typing import Any

from launcher import Node
from mooncake_pool import TIGHT_EVICTION, Master
from proxy import reserve_address

from hicache.cases import Scenario, is_kvtier, uses_mooncake
from hicache.engine import EngineProcess, Servers
from hicache.workload import Turn

SAMPLE_INTERVAL = 50  # steps between two readings of the nodes' size
MAX_STEPS = 100_000  # only guards against hangs

# The least seconds between two turns of a conversation on a cluster. The directory takes some milliseconds to list a
# block, whereas real turns are seconds apart.
TURN_PAUSE = 0.25


def run(system: str, scenario: Scenario, turns: list[Turn], kvtier: str) -> dict[str, int]:
    """Replay requests, and return the counts after the warm-up."""
    with contextlib.ExitStack() as stack:
        nodes = _start_nodes(stack, scenario, scenario.nodes if is_kvtier(system) else 1, kvtier)
        master = stack.enter_context(contextlib.closing(Master(TIGHT_EVICTION))) if uses_mooncake(system) else None
        servers = Servers(kvtier, nodes, master)
        engines = [
            stack.enter_context(contextlib.closing(EngineProcess(system, scenario, servers, index)))
            for index in range(scenario.engines)
        ]

        router, pause = random.Random(1), TURN_PAUSE if len(nodes) > 1 else 0
        for _ in _replay(turns[: scenario.warm_up], engines, scenario.clients, router, pause):
            pass
        before = _totals(engines, nodes)

        ram_bytes = 0
        for step in _replay(turns[scenario.warm_up :], engines, scenario.clients, router, pause):
            if step % SAMPLE_INTERVAL == 0:
                ram_bytes = max(ram_bytes, _held_bytes(system, engines, servers))
        counts = {name: total - before[name] for name, total in _totals(engines, nodes).items()}

        file_bytes = sum(file.stat().st_size for file in nodes[0].directory.glob("files/*"))
        disk_bytes = file_bytes + _metric(nodes, 'kvtier_tier_bytes{state="page",tier="nvme"}')

    prompts = [turn.blocks for turn in turns]
    new_blocks = set().union(*prompts[scenario.warm_up :]).difference(*prompts[: scenario.warm_up])
    return counts | {
        "minimum_pages": len(new_blocks),
        "requests": len(prompts) - scenario.warm_up,
        "steps": step + 1,
        "ram_bytes": ram_bytes,
        "disk_bytes": disk_bytes,
    }


def _start_nodes(stack: contextlib.ExitStack, scenario: Scenario, count: int, kvtier: str) -> list[Node]:
    """Start nodes that stop with the stack. A single one runs standalone."""
    nodes: list[Node] = []
    for index in range(count):
        flags = {"ram": f"{scenario.ram_mib}MiB", "nvme": f"{scenario.disk_mib}MiB"}
        if count > 1:
            flags |= {name: reserve_address() for name in ("listen", "peer_listen", "gossip_listen")}
            flags |= {"join": nodes[0].flags["peer-listen"]} if nodes else {"bootstrap": "true"}
            flags["name"] = f"node-{index}"
        nodes.append(stack.enter_context(sglang_engine.node(kvtier, **flags)))
    if count > 1:
        nodes[0].wait_healthy()
    return nodes


def _held_bytes(system: str, engines: list[EngineProcess], servers: Servers) -> int:
    """Return the size of the pages in RAM. HiCache's host caches count in full, unless they are only staging."""
    if is_kvtier(system):
        return _metric(servers.nodes, 'kvtier_tier_bytes{state="page",tier="ram"}')
    host_bytes = 0 if system == "mooncake-buffer" else sum(engine.counts.host_bytes for engine in engines)
    pool_bytes = int(servers.master.metrics()["master_allocated_bytes"]) if servers.master else 0
    return host_bytes + pool_bytes


def _replay(
    turns: list[Turn], engines: list[EngineProcess], clients: int, router: random.Random, pause: float
) -> Iterator[int]:
    """Step the engines until all turns have their replies, and yield the number of each step.

    A free client sends the earliest turn whose conversation has none in flight.
    """
    unsent, busy = list(turns), set()
    replied_at: dict[Any, float] = {}  # by conversation
    for step in range(MAX_STEPS):
        arrivals: dict[EngineProcess, list[Turn]] = {engine: [] for engine in engines}
        for turn in list(unsent):
            if len(busy) < clients and turn.conversation not in busy:
                time.sleep(max(replied_at.get(turn.conversation, 0) + pause - time.monotonic(), 0))
                unsent.remove(turn)
                busy.add(turn.conversation)
                arrivals[router.choice(engines)].append(turn)

        for engine in engines:
            for conversation in engine.step(arrivals[engine]):
                busy.remove(conversation)
                replied_at[conversation] = time.monotonic()
        yield step
        if not unsent and not busy:
            return
    raise TimeoutError(f"{len(unsent) + len(busy)} requests are left after {MAX_STEPS} steps")


def _totals(engines: list[EngineProcess], nodes: list[Node]) -> dict[str, int]:
    host_saved_bytes = sum(engine.counts.host_saved_bytes for engine in engines)
    return {
        "prefill_pages": sum(engine.counts.computed_pages for engine in engines),
        "checked_pages": sum(engine.counts.checked_pages for engine in engines),
        "saved_bytes": host_saved_bytes + _metric(nodes, "kvtier_cache_written_bytes_total"),
    }


def _metric(nodes: list[Node], prefix: str) -> int:
    return int(sum(value for node in nodes for value in sglang_engine.metrics(node, prefix).values()))
