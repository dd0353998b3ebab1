"""The systems and scenarios."""

from __future__ import annotations

from dataclasses import dataclass

SYSTEMS = {
    "write_through": "HiCache, `write_through`",
    "write_back": "HiCache, `write_back`",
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
    """One server and its traffic."""

    model: str = "dense"  # one of sglang_engine.MODELS
    engines: int = 1  # each request goes to a random one
    clients: int = 12  # requests in flight, each of another conversation
    engine_pages: int = 2000  # of full attention in each engine's own cache
    ram_mib: int = 96  # the node's --ram
    disk_mib: int = 0
    rows: int = 1000  # of the trace; the requests of every second conversation are replayed
    warm_up: int = 100  # replayed requests that fill the caches, and are not counted

    @property
    def host_bytes(self) -> int:
        """The bytes of pages that the node's RAM holds, and that the host caches of all engines get instead."""
        return self.ram_mib * MIB * 3 // 4 - _EXTENT_TABLE_BYTES  # the other quarter is for staging


SCENARIOS = {
    "dense": Scenario(),
    "windowed": Scenario(model="window", engine_pages=1500, ram_mib=128),
    "recurrent": Scenario(model="recurrent", ram_mib=128),
    "dense-roomy": Scenario(ram_mib=512),
    "windowed-roomy": Scenario(model="window", engine_pages=1500, ram_mib=1024),
    "recurrent-roomy": Scenario(model="recurrent", ram_mib=1536),
    "disk": Scenario(disk_mib=288),
    "two-engines": Scenario(engines=2, engine_pages=1000),
    "two-engines-disk": Scenario(engines=2, engine_pages=1000, disk_mib=288),
}

CASES = {f"{name}/{system}": scenario for name, scenario in SCENARIOS.items() for system in SYSTEMS}


def is_kvtier(system: str) -> bool:
    return system.startswith("kvtier")
