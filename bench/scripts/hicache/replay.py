"""One run of a case."""

from __future__ import annotations

import sglang_engine  # isort: split

import contextlib
import random

from launcher import Node

from hicache.cases import Scenario, is_kvtier
from hicache.engine import EngineProcess

SAMPLE_INTERVAL = 20  # requests between two readings of the node's size


def run(system: str, scenario: Scenario, prompts: list[list[int]], kvtier: str) -> dict[str, int]:
    """Replay prompts, and return the counts after the warm-up.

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
        for blocks in prompts[: scenario.warm_up]:
            router.choice(engines).prefill(blocks)
        before = _totals(engines, node)

        ram_bytes = sum(engine.counts.host_bytes for engine in engines)
        for number, blocks in enumerate(prompts[scenario.warm_up :]):
            router.choice(engines).prefill(blocks)
            if is_kvtier(system) and number % SAMPLE_INTERVAL == 0:
                ram_bytes = max(ram_bytes, _metric(node, 'kvtier_tier_bytes{state="page",tier="ram"}'))
        counts = {name: total - before[name] for name, total in _totals(engines, node).items()}

        file_bytes = sum(file.stat().st_size for file in node.directory.glob("files/*"))
        disk_bytes = file_bytes + _metric(node, 'kvtier_tier_bytes{state="page",tier="nvme"}')

    new_blocks = set().union(*prompts[scenario.warm_up :]).difference(*prompts[: scenario.warm_up])
    return counts | {
        "minimum_pages": len(new_blocks),
        "requests": len(prompts) - scenario.warm_up,
        "ram_bytes": ram_bytes,
        "disk_bytes": disk_bytes,
    }


def _totals(engines: list[EngineProcess], node: Node) -> dict[str, int]:
    host_saved_bytes = sum(engine.counts.host_saved_bytes for engine in engines)
    return {
        "prefill_pages": sum(engine.counts.computed_pages for engine in engines),
        "checked_pages": sum(engine.counts.checked_pages for engine in engines),
        "saved_bytes": host_saved_bytes + _metric(node, "kvtier_cache_written_bytes_total"),
    }


def _metric(node: Node, prefix: str) -> int:
    return int(sum(sglang_engine.metrics(node, prefix).values()))
