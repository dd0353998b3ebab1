"""The systems and scenarios. Sizes are in blocks, each of which stands for 2,048 tokens of the trace."""

from __future__ import annotations

from dataclasses import dataclass, replace

SYSTEMS = {
    "kvtier-disk": "kvtier, with disks",
    "kvtier-ram": "kvtier, RAM only",
    "kvtier-undrained": "kvtier, RAM only, no drain",
    "mooncake-tight": "Mooncake Store, tuned to 99.5%",
    "mooncake-tuned": "Mooncake Store, tuned to 98%",
    "mooncake": "Mooncake Store, default",
    "offloading-lru": "vLLM's offloading, LRU",
    "offloading-file": "vLLM's offloading, shared files",
    "lmcache-tuned": "LMCache, tuned",
}

# The share of its space at which Mooncake starts to evict. The default is 0.9.
MOONCAKE_WATERMARKS = {"tuned": 0.98, "tight": 0.995}

# Each run of a case counts another window of the trace. This is the request at which the window begins.
WINDOWS = {1: 1500, 2: 3000, 3: 4500}

DISK_PER_RAM = 30e12 / 2**40  # the reference server has 30 TB of disks below 1 TiB of RAM


@dataclass(frozen=True)
class Scenario:
    """The servers and their traffic. Sizes and in_flight are per server."""

    servers: int = 3
    blocks: int = 1365  # of the last tier
    ram_blocks: int = 384  # in front of a disk or a file tier
    engine_blocks: int = 520
    page_bytes: int = 16 << 10
    copies: int = 4  # of the trace
    warm_up: int = 3000  # requests that fill the caches, and are not counted
    requests: int = 3000
    in_flight: int = 6
    sticky: bool = False  # a conversation stays on its server; otherwise the servers take turns
    event: str = ""  # halfway through the window: "restart" for every server in turn, or "scale-in" for the last one


THREE_SERVERS = {
    "round-robin": Scenario(),
    "sticky": Scenario(sticky=True),
    "restart": Scenario(event="restart"),
    "scale-in": Scenario(sticky=True, event="scale-in"),
    "roomy": Scenario(blocks=2 * Scenario.blocks),
    "large-disks": Scenario(blocks=round(DISK_PER_RAM * Scenario.blocks), ram_blocks=Scenario.blocks),
}
THREE_SERVER_SYSTEMS = {
    "round-robin": ("kvtier-disk", "kvtier-ram", "mooncake-tight", "mooncake", "offloading-lru"),
    "sticky": ("kvtier-ram", "mooncake-tight", "offloading-lru"),
    "restart": ("kvtier-disk", "kvtier-ram", "mooncake-tight"),
    "scale-in": ("kvtier-ram", "kvtier-undrained", "mooncake-tight"),
    "roomy": ("kvtier-ram", "mooncake-tight"),
    "large-disks": ("kvtier-disk", "offloading-file"),
}

# Pages are larger here, because Mooncake needs at least 16 MiB.
_ALONE = Scenario(servers=1, engine_blocks=256, page_bytes=64 << 10, copies=1, warm_up=1000, requests=1500, in_flight=4)
ONE_SERVER = {f"{n}x": replace(_ALONE, blocks=n * _ALONE.engine_blocks) for n in (2, 4, 8)}
ONE_SERVER_SYSTEMS = ("kvtier-ram", "mooncake-tuned", "offloading-lru", "lmcache-tuned")

# A case is named SCENARIO/SYSTEM.
CASES = {
    **{f"{name}/{system}": each for name, each in THREE_SERVERS.items() for system in THREE_SERVER_SYSTEMS[name]},
    **{f"{name}/{system}": each for name, each in ONE_SERVER.items() for system in ONE_SERVER_SYSTEMS},
}
