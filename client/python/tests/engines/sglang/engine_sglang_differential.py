"""Sends the same seeded traffic through SGLang with the linker and without it, and compares the batches.

A seed chooses the scheduling policy, the model, and whether there are LoRA adapters, priorities, chunks and too little
memory for the replies. It replays alone: `make test-engine-sglang-traffic SEEDS=17`.

With nothing stored, every batch must equal that of an engine without a cache. One difference is allowed: SGLang
matches a request against its tree on arrival if it has any linker or storage backend. That match counts as a use of
the prefix, and so changes what is evicted. The reference therefore makes the same match.

With hits, the reference is HiCache with everything in its host cache. These differences are allowed:

- HiCache loads a hit during the request's first pass, and the linker before it. So a hit starts a step later, which
  takes more passes.
- A short miss may start while an earlier hit loads, if it takes nothing that the hit needs. That swaps a few pairs.
- A request whose load has ended has the next turn, even if the policy has ranked another one first meanwhile.
- Two policies magnify one such swap into another order, so only their passes and prefills are compared. `random` draws
  a new order in each step. `routing-key` goes on with the key of whichever request is running.
- `hrrn` ranks by the tokens prefilled since a request's arrival. Its first pass therefore follows the order of arrival,
  and a long prompt that waits for a load instead is ranked last from then on. The requests that either engine accepts
  in that pass are not compared. The linker may accept more of them, because a load uses none of the pass's tokens.
- LoRA magnifies the step that a load takes, because an adapter keeps its slot for as long as one of its requests runs.
  If a hit ends a step later, or a request that ranks higher claims the slot during the load, whole adapters change
  places. In that case, the requests of each adapter must still keep their order.
"""

from __future__ import annotations

import sglang_engine  # isort: split

import itertools
import random
from dataclasses import dataclass
from typing import Any

import pytest
from conftest import seeds
from launcher import BINARY, Node
from sglang.srt.managers.req import Req
from sglang.srt.managers.schedule_policies.planner import SchedulePolicy

POLICIES = sorted(policy.value for policy in SchedulePolicy)
POLICIES_WITH_PRIORITIES = ("fcfs", "lof", "lpm", "shortest-prefill-first")
UNSTABLE_POLICIES = ("random", "routing-key")
REQUESTS = 40
NOT_STORED = {"kvtier": {"store": False}}

MAX_SWAPPED_SHARE = 0.1  # of all pairs of requests
MAX_EXTRA_PASSES = 1.25


@dataclass(frozen=True)
class Scenario:
    """What a seed decides before the traffic begins."""

    seed: int
    policy: str
    model: str
    pages: int  # of the engine's cache
    has_lora: bool
    has_priorities: bool
    shared_tokens: int  # at the start of all prompts
    flags: str

    @classmethod
    def of(cls, seed: int) -> Scenario:
        rng = random.Random(seed)
        policy = POLICIES[seed % len(POLICIES)]
        has_priorities = policy in POLICIES_WITH_PRIORITIES and rng.random() < 0.6
        flags = [
            f"--schedule-policy {policy} --chunked-prefill-size {rng.choice((256, 2048))}",
            f"--max-running-requests {rng.choice((4, 16))} --schedule-conservativeness 0.05",
            "--swa-full-tokens-ratio 0.8 --max-mamba-cache-size 96",
            "--enable-priority-scheduling" if has_priorities else "",
            rng.choice(("", "", "--disable-overlap-schedule")),
        ]
        return cls(
            seed,
            policy,
            model=rng.choice(("dense", "dense", "window", "recurrent")),
            pages=rng.choice((40, 160)),
            has_lora=rng.random() < 0.4,
            has_priorities=has_priorities,
            shared_tokens=rng.choice((0, 130)),
            flags=" ".join(flags),
        )


@dataclass(frozen=True)
class Outcome:
    batches: list[list[tuple[int, ...]]]  # each request's number, and in a prefill the range of its tokens
    computed: int  # tokens
    adapters: dict[int, str | None]  # by request
    first_loads: set[int]  # the requests for which the linker has begun a load in the first step

    @property
    def order(self) -> list[int]:
        """The requests, in the order of their first passes."""
        return list(dict.fromkeys(row[0] for batch in self.batches for row in batch))


class Driver:
    """An engine and its clients. The traffic depends only on the scenario."""

    def __init__(self, scenario: Scenario, node: Node, cache: str) -> None:
        # SGLang queues preempted requests in the order of a set, which would depend on their addresses.
        Req.__hash__ = lambda request: int(request.rid)

        self.scenario = scenario
        self.rng = random.Random(scenario.seed)
        self.engine = sglang_engine.start(
            BINARY, node, scenario.model, scenario.pages, cache, host_bytes=160 << 20, more=scenario.flags
        )
        if scenario.has_lora:
            self.engine.limit_adapters(2)
        if scenario.policy == "uniboost":  # it ranks by the clock, unless an engine has several ranks
            self.engine.scheduler.schedule_planner.ranker.rank_invariant = True
        if cache == "none":
            self._match_as_with_a_linker()
        if cache == "kvtier":
            self.engine.start_transfers_between_steps()

        system = self.text(scenario.shared_tokens)
        lengths = self.rng.choices((30, 120, 400, 700), k=REQUESTS)
        self.traffic = [(system + self.text(length), self.fields()) for length in lengths]
        self.engine.prefill(self.text(70), **self.fields())  # the linker attaches meanwhile

    def _match_as_with_a_linker(self) -> None:
        """Match a new request on arrival, and a retracted one at the start of the next step."""
        scheduler, tree = self.engine.scheduler, self.engine.cache
        retracted: list[Req] = []

        def match(request: Req) -> None:
            request.init_next_round_input(tree, cow_mamba=False)

        def poll() -> None:
            while retracted:
                match(retracted.pop(0))

        scheduler._prefetch_kvcache = lambda req: retracted.append(req) if req.is_retracted else match(req)
        scheduler._process_hicache_events = poll

    def text(self, tokens: int) -> list[int]:
        return self.rng.choices(range(10, 20_000), k=tokens)

    def fields(self) -> dict[str, Any]:
        return {
            "lora_id": f"adapter-{self.rng.randrange(6)}" if self.scenario.has_lora else None,
            "priority": self.rng.choice((0, 0, 50)) if self.scenario.has_priorities else None,
            "routing_key": f"user-{self.rng.randrange(4)}",
        }

    def store_half(self) -> None:
        """Leave every other prompt in the cache under test, and evict it from the device."""
        for prompt, fields in self.traffic[::2]:
            self.engine.prefill(prompt, **fields)

        for _ in range(self.scenario.pages // 16 + 2):
            self.engine.prefill(self.text(1030), **self.fields())

    def run(self, arrivals: tuple[int, ...], custom_params: Any) -> Outcome:
        """Send the traffic. Before each step, one of the numbers in arrivals says how many requests arrive."""
        engine, rng = self.engine, self.rng
        batches: list[list[tuple[int, ...]]] = []
        requests: list[Any] = []
        computed_before = engine.computed
        engine.forward = lambda batch: batches.append(rows_of(batch))
        random.seed(self.scenario.seed)  # for the policy `random`

        first_loads: set[int] = set()
        for step in range(20_000):
            for prompt, fields in self.traffic[len(requests) :][: rng.choice(arrivals)]:
                reply = rng.choice((1, 5, 20, 90))
                requests.append(engine.submit(prompt + self.text(20), custom_params, reply, **fields))
            engine.step()
            if step == 0 and engine.cache.linker is not None:
                stays = engine.cache.linker.cache_linker._admission._stays.values()
                first_loads = {int(stay.request.rid) for stay in stays if stay.loads}
            if len(requests) == REQUESTS and all(request.finished() for request in requests):
                break

        assert all(request.finished() for request in requests), "the scheduler is stuck"
        assert {request.finished_reason.to_json()["type"] for request in requests} == {"length"}
        adapters = {int(request.rid): request.lora_id for request in requests}
        return Outcome(batches, engine.computed - computed_before, adapters, first_loads)


def rows_of(batch: Any) -> list[tuple[int, ...]]:
    if batch.forward_mode.is_extend():
        return [(int(request.rid), request.prefix_len, request.extend_end) for request in batch.reqs]
    return [(int(request.rid),) for request in batch.reqs]


@pytest.mark.parametrize("seed", seeds())
def test_batches_equal_those_without_a_cache(seed: int) -> None:
    scenario = Scenario.of(seed)
    print(scenario)

    def run(node: Node, cache: str) -> Outcome:
        return Driver(scenario, node, cache).run(arrivals=(0, 0, 0, 1, 1, 6), custom_params=NOT_STORED)

    with sglang_engine.node(BINARY, ram="64MiB") as node:
        want, got = (sglang_engine.forked(run, node, cache) for cache in ("none", "kvtier"))
    for step, (wanted_batch, batch) in enumerate(itertools.zip_longest(want.batches, got.batches)):
        assert batch == wanted_batch, f"pass {step} differs"


@pytest.mark.parametrize("seed", seeds())
def test_hits_are_served_in_nearly_the_order_of_hicache(seed: int) -> None:
    scenario = Scenario.of(seed)
    print(scenario)

    # All requests arrive at once. Otherwise the step that a load takes would change which have arrived.
    def run(node: Node, cache: str) -> Outcome:
        driver = Driver(scenario, node, cache)
        driver.store_half()
        return driver.run(arrivals=(REQUESTS,), custom_params=None)

    with sglang_engine.node(BINARY, ram="384MiB") as node:
        want, got = (sglang_engine.forked(run, node, cache) for cache in ("write_through", "kvtier"))

    position = {request: index for index, request in enumerate(got.order)}

    def share_swapped(pairs: list[tuple[int, int]]) -> float:
        return sum(position[first] > position[second] for first, second in pairs) / len(pairs)

    unranked = {row[0] for row in want.batches[0]} | got.first_loads if scenario.policy == "hrrn" else set()
    pairs = list(itertools.combinations([request for request in want.order if request not in unranked], 2))
    swapped_share = share_swapped(pairs)
    if swapped_share > MAX_SWAPPED_SHARE and scenario.has_lora:
        swapped_share = share_swapped([(a, b) for a, b in pairs if want.adapters[a] == want.adapters[b]])
    passes = len(got.batches) / len(want.batches)
    print(f"swapped: {swapped_share:.0%}; passes: {passes:.2f}; prefill: {got.computed / want.computed:.2f}")

    assert swapped_share <= MAX_SWAPPED_SHARE or scenario.policy in UNSTABLE_POLICIES
    assert passes <= MAX_EXTRA_PASSES
    assert got.computed == pytest.approx(want.computed, rel=0.1)


def test_lora_traffic_takes_as_many_steps_as_without_a_cache() -> None:
    """SGLang scans its whole queue for requests of the running adapters, however far back they are."""

    def count_steps(node: Node, cache: str) -> int:
        engine = sglang_engine.start(BINARY, node, "dense", 1024, cache, more="--max-running-requests 16")
        engine.limit_adapters(4)
        rng = random.Random(1)
        requests = []
        for _ in range(160):
            prompt = rng.choices(range(10, 20_000), k=70)
            requests.append(engine.submit(prompt, reply=rng.randrange(8, 24), lora_id=f"adapter-{rng.randrange(32)}"))

        steps = 0
        while not all(request.finished() for request in requests):
            engine.step()
            steps += 1
        return steps

    with sglang_engine.node(BINARY, ram="64MiB") as node:
        assert sglang_engine.forked(count_steps, node, "kvtier") == sglang_engine.forked(count_steps, node, "none")
