"""The systems and scenarios."""

from __future__ import annotations

from dataclasses import dataclass

SYSTEMS = {
    "write_through": "HiCache, `write_through`",
    "write_back": "HiCache, `write_back`",
    "mooncake-buffer": "HiCache with Mooncake, `buffer_only`",
    "kvtier": "kvtier",
    "kvtier-exclusive": "kvtier, `exclusive`",
}

# Each run of a case replays another window of the trace. This is the request at which the window begins.
WINDOWS = {1: 1000, 2: 3000, 3: 5000}

MIB = 1 << 20

# A node keeps a table in each of its six extents, which costs it one page there.
_EXTENT_TABLE_BYTES = 6 * (32 << 10)


@dataclass(frozen=True)
class Scenario:
    """The servers and their traffic."""

    model: str = "dense"  # one of sglang_engine.MODELS
    engines: int = 1  # each request goes to a random one
    nodes: int = 1  # the engines are spread over them
    clients: int = 12  # requests in flight, each of another conversation
    engine_pages: int = 2000  # of full attention in each engine's own cache
    ram_mib: int = 96  # each node's --ram
    disk_mib: int = 0
    rows: int = 1000  # of the trace; the requests of every second conversation are replayed
    warm_up: int = 100  # replayed requests that fill the caches, and are not counted

    @property
    def host_bytes(self) -> int:
        """The bytes of pages that the nodes' RAM holds, and that an alternative gets instead."""
        return self.nodes * (self.ram_mib * MIB * 3 // 4 - _EXTENT_TABLE_BYTES)  # the other quarter is for staging


SCENARIOS = {
    "dense": Scenario(),
    "windowed": Scenario(model="window", engine_pages=1500, ram_mib=128),
    "recurrent": Scenario(model="recurrent", ram_mib=128),
    "disk": Scenario(disk_mib=288),
    "two-engines": Scenario(engines=2, engine_pages=1000),
    "three-nodes": Scenario(engines=3, nodes=3, engine_pages=680, ram_mib=64),
}

# `exclusive` is not meant for disks, or for conversations that move between engines.
_ALONE = ("write_through", "write_back", "kvtier", "kvtier-exclusive")
_POOLED = ("write_through", "write_back", "mooncake-buffer", "kvtier")
SCENARIO_SYSTEMS = {
    "dense": _ALONE,
    "windowed": _ALONE,
    "recurrent": _ALONE,
    "disk": ("write_through", "write_back", "kvtier"),
    "two-engines": _POOLED,
    "three-nodes": _POOLED,
}

CASES = {f"{name}/{system}": SCENARIOS[name] for name, systems in SCENARIO_SYSTEMS.items() for system in systems}


def is_kvtier(system: str) -> bool:
    return system.startswith("kvtier")


def uses_mooncake(system: str) -> bool:
    return system.startswith("mooncake")
