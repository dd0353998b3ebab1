"""The systems and scenarios. Sizes are in blocks, each of which stands for 2,048 tokens of the trace."""

from __future__ import annotations

from dataclasses import dataclass, replace

SYSTEMS = {
    "kvtier-disk": "kvtier, with disks",
    "kvtier-ram": "kvtier, RAM only",
    "mooncake-tight": "Mooncake Store, tuned to 99.5%",
    "mooncake-tuned": "Mooncake Store, tuned to 98%",
    "mooncake": "Mooncake Store, default",
    "offloading-lru": "vLLM's offloading, LRU",
    "offloading-arc": "vLLM's offloading, ARC",
    "lmcache-tuned": "LMCache, tuned",
}

# The share of its space at which Mooncake starts to evict. The default is 0.9.
MOONCAKE_WATERMARKS = {"tuned": 0.98, "tight": 0.995}


@dataclass(frozen=True)
class Scenario:
    """The servers and their traffic. Sizes and in_flight are per server."""

    servers: int = 3
    blocks: int = 1365  # of the last tier
    ram_blocks: int = 384  # in front of a kvtier node's disk
    engine_blocks: int = 520
    page_bytes: int = 16 << 10
    copies: int = 4  # of the trace
    requests: int = 3000
    in_flight: int = 6
    sticky: bool = False  # a conversation stays on its server; otherwise the servers take turns
    event: str = ""  # halfway through: "restart" for every server in turn, or "scale-in" for the last one


THREE_SERVERS = {
    "round-robin": Scenario(),
    "sticky": Scenario(sticky=True),
    "restart": Scenario(event="restart"),
    "scale-in": Scenario(sticky=True, event="scale-in"),
    "roomy": Scenario(blocks=2730, ram_blocks=768),
}
THREE_SERVER_SYSTEMS = ("kvtier-disk", "kvtier-ram", "mooncake-tight", "mooncake-tuned", "mooncake", "offloading-lru")

# Pages are larger here, because Mooncake needs at least 16 MiB.
_ALONE = Scenario(servers=1, engine_blocks=256, page_bytes=64 << 10, copies=1, requests=1500, in_flight=4)
ONE_SERVER = {f"{n}x": replace(_ALONE, blocks=n * _ALONE.engine_blocks) for n in (1, 2, 3, 4, 8)}
ONE_SERVER_SYSTEMS = ("kvtier-ram", "mooncake-tuned", "offloading-lru", "offloading-arc", "lmcache-tuned")

# A case is named SCENARIO/SYSTEM.
CASES = {
    **{f"{name}/{system}": each for name, each in THREE_SERVERS.items() for system in THREE_SERVER_SYSTEMS},
    **{f"{name}/{system}": each for name, each in ONE_SERVER.items() for system in ONE_SERVER_SYSTEMS},
}


def default_runs(case: str) -> int:
    """Return how often to run a case. The closest comparisons take the median of three runs."""
    scenario, _, system = case.partition("/")
    return 3 if scenario in ("round-robin", "sticky") and system.startswith(("kvtier", "mooncake-tuned")) else 1
