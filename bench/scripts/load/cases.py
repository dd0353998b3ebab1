"""The simulated hardware, the systems and the scenarios. Sizes and rates are those of a real server."""

from __future__ import annotations

from dataclasses import dataclass, replace

ENGINES = ("vllm", "sglang")
SYSTEMS = {
    "none": "No cache",
    "infinite": "An infinite, instant cache",
    "files": "vLLM's file tier",
    "files-limited": "vLLM's file tier, 6 GB/s per job",
    "kvtier-ram": "kvtier, RAM only",
    "kvtier-disk": "kvtier, with disks",
}
ROUTERS = {
    "sticky": "Sticky",
    "scoring": "Scoring, as llm-d",
    "scoring-2": "Scoring, prefix weight 2",
    "least-conn": "`least_conn`",
}

# Where a request can be until its first token.
STAGES = {
    "arrival": "Engine's current step",  # an engine takes new requests only between two steps
    "queue": "Queue",  # for KV space, or for a share of a step's tokens
    "lookup": "Cache's answer",  # vLLM's file tier also reads its disks before it answers
    "load": "Load",
    "prefill": "Prefill",
}

GB = 1e9

# A token takes 320 KiB, as with Llama-70B. Large blocks and few ranks keep the number of pages, and thus the
# benchmark's CPU time, low.
BLOCK_TOKENS = 512  # as in the trace
BLOCK_BYTES = BLOCK_TOKENS * (320 << 10)
RANKS = 2
PAGE_BYTES = BLOCK_BYTES // RANKS
SHORT, MEDIUM, LONG = 16, 64, 256  # the blocks of hits with 8k, 32k and 128k tokens

ENGINE_BLOCKS = 10 * LONG + 120  # ten long prompts, with their windows and suffixes
ENGINE_STAGING_BYTES = 32 * BLOCK_BYTES  # two steps
RAM_BYTES = 1 << 40
DISK_BYTES = 30 * 10**12

PREFILL_RATE = 13_000  # tokens per second, of an engine, at the start of a prompt

# The context at which a token's prefill costs twice as much. Llama-70B spends 140 GFLOP on its weights, and
# 2.62 MFLOP on each earlier token.
EQUAL_COST_TOKENS = 140e9 / 2.62e6

STEP_TOKENS = 8192
DECODE_RATE = 50  # tokens per second, of a request
DECODE_STRIDE = 5  # the generated tokens that one step stands for, again to save CPU time
COPY_RATE = 200 * GB  # between RAM and all GPUs of an engine, in each direction
WRITE_RATE = 12 * GB  # of a server's disks

# vLLM's file tier gives each load to one thread, which reads one file after the other. This is our guess at its rate.
FILE_JOB_RATE = 6 * GB

# The weights of llm-d's scorers. A private cache does best with a higher weight for prefixes than llm-d's default.
QUEUE_WEIGHT = KV_USAGE_WEIGHT = 2
SHARED_PREFIX_WEIGHT, PRIVATE_PREFIX_WEIGHT = 3, 4
LOW_PREFIX_WEIGHT = 2  # for "scoring-2", with which a longer queue alone outweighs a prefix


@dataclass(frozen=True)
class Scenario:
    """The servers of a run."""

    engine: str = "vllm"  # a run can have only one SGLang engine, and no agents with it
    servers: int = 1
    engine_servers: tuple[int, ...] = (0,)  # each engine's server
    router: str = "sticky"  # one of ROUTERS
    link_rate: float = 12 * GB  # at which a node sends
    is_hybrid: bool = True  # the model also has a sliding window, so that an incomplete load is useless
    read_rate: float = 25 * GB  # of a server's disks together
    writes_take_time: bool = False  # in which the disks do not read
    is_on_disk: bool = True  # the stored prompts have left RAM when the run starts
    is_full: bool = False  # the last server's RAM is full of other prompts when the run starts
    fault: str = ""  # strikes the first server during the first load: "hung-disk" or "frozen-node"
    has_rival: bool = False  # another tenant on the last server reads from the first as much as it can
    always_loads: bool = False  # kvtier takes the engine for so slow that it declines no hit


@dataclass(frozen=True)
class Burst(Scenario):
    """Simultaneous hits on prompts that the first server stores."""

    hits: int = 8
    blocks: int = LONG
    reply_tokens: int = 1
    has_straggler: bool = False  # a short hit arrives a second later, and is reported by itself


@dataclass(frozen=True)
class Stream(Scenario):
    """Hits on prompts that the first server stores. They arrive at random, whether or not earlier ones have ended."""

    engine_servers: tuple[int, ...] = (0,) * 4
    load: float = 2.0  # the bytes of the hits per second, relative to read_rate
    lengths: tuple[int, ...] = (LONG,)  # equally likely
    new_blocks: int = 2  # after each hit; they are computed and saved
    seconds: float = 180


@dataclass(frozen=True)
class AmongMisses(Scenario):
    """Long hits at regular intervals, among short new prompts that arrive at random. Computing a hit stalls those."""

    is_hybrid: bool = False
    read_rate: float = 3 * GB  # one drive, from which a hit takes 14 s
    hit_interval: int = 40
    misses_per_second: float = 1  # of 4k tokens, which take a third of the GPUs' time
    seconds: int = 170


@dataclass(frozen=True)
class BehindBatchJob(Scenario):
    """Simultaneous hits of 32k tokens that each add 8k, and two seconds later a hit with a higher priority."""

    is_hybrid: bool = False
    hits: int = 60


@dataclass(frozen=True)
class Agents(Scenario):
    """Agents that each send a request only after the reply to the last. Their conversations are sessions."""

    servers: int = 3
    engine_servers: tuple[int, ...] = (0, 1, 2)
    is_hybrid: bool = False
    writes_take_time: bool = True
    is_on_disk: bool = False
    agents: int = 111  # with which, in a model, the best private cache has a p90 of 5 s
    lead_in: float = 180  # seconds in which nothing is counted, and the caches learn the traffic
    seconds: float = 600


_MIXED = Stream(lengths=(SHORT, SHORT, MEDIUM, MEDIUM, LONG))
_FROM_PEER = Burst(servers=2, engine_servers=(1,))
MIXED = {f"mixed-{load:g}": replace(_MIXED, load=load) for load in (0.5, 0.9, 1.5, 2)}
HITS = {
    "burst": Burst(has_straggler=True),
    **MIXED,
    "long-1.5": Stream(load=1.5),
    "long-dense-2": Stream(is_hybrid=False),
    "long-one-engine-1.5": Stream(engine_servers=(0,), load=1.5, seconds=60),
    "slow-5": Stream(read_rate=5 * GB, seconds=300),
    "slow-5-one-engine": Stream(engine_servers=(0,), read_rate=5 * GB, seconds=100),
    "slow-1-one-engine": Stream(engine_servers=(0,), read_rate=1 * GB, seconds=400),
    "slow-1-one-hit": Burst(hits=1, read_rate=1 * GB),
    "costly-decline": AmongMisses(),
    "costly-decline-always-load": AmongMisses(always_loads=True),
    "urgent": BehindBatchJob(),
    "saves": replace(_MIXED, load=0.7, new_blocks=SHORT, writes_take_time=True),
    "peer-burst": replace(_FROM_PEER, is_on_disk=False),
    "peer-overloaded": replace(_MIXED, servers=2, engine_servers=(0, 1, 0, 1), load=1.5),
    "hostile-disk": Burst(has_rival=True),
    "hostile-link": replace(_FROM_PEER, hits=4, is_on_disk=False, has_rival=True),
    "hung-disk": Burst(fault="hung-disk"),
    "hung-peer-disk": replace(_FROM_PEER, hits=3, fault="hung-disk"),
    "frozen-peer": replace(_FROM_PEER, hits=1, is_on_disk=False, fault="frozen-node"),
}
HITS |= {
    "sglang-burst": replace(HITS["burst"], engine="sglang"),
    "sglang-burst-24": Burst(engine="sglang", hits=24),
    "sglang-slow-1": replace(HITS["slow-1-one-engine"], engine="sglang"),
    "sglang-slow-1-burst": Burst(engine="sglang", read_rate=1 * GB),
    "sglang-costly-decline": AmongMisses(engine="sglang"),
    "sglang-costly-decline-always-load": AmongMisses(engine="sglang", always_loads=True),
}

# These run without disks. The second ten hits queue for GPU memory, during which the node could prefetch them.
_QUEUE_FROM_PEER = replace(_FROM_PEER, hits=20, reply_tokens=3000, is_hybrid=False, is_on_disk=False)
DISKLESS_HITS = {"peer-queue": _QUEUE_FROM_PEER, "peer-queue-full": replace(_QUEUE_FROM_PEER, is_full=True)}

# Only kvtier uses the links, so the other systems do not run again with fast ones.
AGENTS = {f"agents-{router}": Agents(router=router) for router in ROUTERS}
AGENTS |= {f"{name}-fast-links": replace(scenario, link_rate=50 * GB) for name, scenario in AGENTS.items()}

# These only show that the benchmark runs.
TINY = {
    "tiny-agents": Agents(router="scoring", agents=24, lead_in=1, seconds=10),
    "tiny-stream": replace(HITS["peer-overloaded"], engine_servers=(0, 1), lengths=(SHORT,), seconds=1),
    "tiny-faults": replace(HITS["hostile-disk"], hits=1, blocks=MEDIUM, has_straggler=True, fault="hung-disk"),
    "tiny-sglang": replace(HITS["sglang-burst"], hits=2, blocks=MEDIUM),
}

# A case is named SCENARIO/SYSTEM.
SCENARIOS = HITS | DISKLESS_HITS | AGENTS | TINY


def _systems_of(name: str) -> tuple[str, ...]:
    if name.endswith("-fast-links"):
        return ("kvtier-disk",)
    if isinstance(SCENARIOS[name], Agents):
        return ("kvtier-disk", "files", "files-limited", "infinite")
    return ("none", "kvtier-ram" if name in DISKLESS_HITS else "kvtier-disk")


CASES = {f"{name}/{system}": scenario for name, scenario in SCENARIOS.items() for system in _systems_of(name)}

DEFAULT_CASES = ["agents-scoring-fast-links/*", "agents-scoring/*", "burst/*", "sglang-burst/*"]
