"""The systems, models and scenarios. Sizes are in vLLM's blocks, each of which holds one page of one layer."""

from __future__ import annotations

from dataclasses import dataclass, replace

SYSTEMS = {
    "kvtier-disk": "kvtier, with disks",
    "kvtier-ram": "kvtier, RAM only",
    "mooncake-tight": "Mooncake Store, tuned to 99.5%",
    "mooncake-tuned": "Mooncake Store, tuned to 98%",
    "offloading-lru": "vLLM's offloading, LRU",
    "offloading-file": "vLLM's offloading, shared files",
    "simple": "vLLM's SimpleCPU",
    "lmcache-tuned": "LMCache, tuned",
}

# The share of its space at which Mooncake starts to evict. The default is 0.9.
MOONCAKE_WATERMARKS = {"tuned": 0.98, "tight": 0.995}

# Each run of a case counts another window of the trace. This is the request at which the window begins.
WINDOWS = {1: 1500, 2: 3000, 3: 4500}

DISK_PER_RAM = 30e12 / 2**40  # the reference server has 30 TB of disks below 1 TiB of RAM
STEP_TOKENS = 16_384  # of the trace; the most that an engine computes in one step


@dataclass(frozen=True)
class Model:
    """The proportions of a model's cache. The pages of all layers have the same size."""

    layers: tuple[str, ...]  # their kinds, as in engine_vllm_sim.Layer; a window is one block long
    block_tokens: int  # the tokens of the trace that a block stands for

    @property
    def step_blocks(self) -> int:
        return STEP_TOKENS // self.block_tokens


MODELS = {
    "dense": Model(("full",), 2048),
    "windowed": Model(("full", *["window"] * 5), 1024),  # Gemma: five of six layers have a window of 1,024 tokens
    "recurrent": Model(("full", "mamba"), 2048),  # Qwen3.5: the states take about as much as 2,048 tokens of attention
}


@dataclass(frozen=True)
class Scenario:
    """The servers and their traffic. Sizes and in_flight are per server."""

    model: str = "dense"  # one of MODELS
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


DENSE = {
    "round-robin": Scenario(),
    "sticky": Scenario(sticky=True),
    "restart": Scenario(event="restart"),
    "scale-in": Scenario(sticky=True, event="scale-in"),
    "large-disks": Scenario(blocks=round(DISK_PER_RAM * Scenario.blocks), ram_blocks=Scenario.blocks),
}

# These runs are shorter, because a request has more pages. An engine's cache is 38% of the last tier, as above.
_WINDOWED = Scenario("windowed", blocks=1400, engine_blocks=533, copies=1, warm_up=600, requests=900, in_flight=2)
_RECURRENT = Scenario("recurrent", blocks=1800, engine_blocks=685, warm_up=2200, requests=2000)
HYBRID = {
    "windowed": _WINDOWED,
    "windowed-sticky": replace(_WINDOWED, sticky=True),
    "recurrent": _RECURRENT,
    "recurrent-sticky": replace(_RECURRENT, sticky=True),
}

THREE_SERVERS = DENSE | HYBRID
THREE_SERVER_SYSTEMS = {
    "round-robin": ("kvtier-disk", "kvtier-ram", "mooncake-tight", "offloading-lru"),
    "sticky": ("kvtier-ram", "mooncake-tight", "offloading-lru"),
    "restart": ("kvtier-disk", "mooncake-tight"),
    "scale-in": ("kvtier-ram", "mooncake-tight"),
    "large-disks": ("kvtier-disk", "offloading-file"),
    "windowed": ("kvtier-ram", "mooncake-tight"),
    "windowed-sticky": ("kvtier-ram", "simple"),
    "recurrent": ("kvtier-ram", "mooncake-tight"),
    "recurrent-sticky": ("kvtier-ram", "simple"),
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
