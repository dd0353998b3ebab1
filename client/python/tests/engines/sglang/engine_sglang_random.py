"""Seeded traffic through SGLang's own event loops, the linker and a real node.

A seed chooses the model, the engine's options, the requests, the faults and the steps in which transfers start. Each
seed has its own node and engine, so it replays alone: `make test-engine-sglang-traffic SEEDS=17`. Only what a full
node evicts, and when the ranks notice a hung one, are beyond its control.

Every fifth seed runs a prefill engine, a draft model or DP attention. These must hold:

- Bytes: every pass reads the pages, the window and the state that it would have computed.
- Progress: every request ends, and only the driver aborts one.
- Leaks: an idle engine holds no slot, lock or lease. SGLang's own checks for leaks run too.
- Hits: once the faults are over, a burst of stored prompts hits, although it exceeds the engine's cache.
"""

from __future__ import annotations

import sglang_engine  # isort: split

import dataclasses
import os
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import sglang_variants
from conftest import eventually, lease_count, seeds
from launcher import BINARY, Node
from sglang.srt.managers import io_struct
from sglang_engine import PAGE_TOKENS, REPLY_TOKEN, in_parent, on_ranks
from sglang_stamps import WRONG, StampingModel

from kvtier.sglang import exclusive

TRAFFIC_STEPS = 300
MAX_STEPS_WITHOUT_A_PASS = 400
CONVERSATIONS = 12
NOT_STORED = {"kvtier": {"store": False}}
PRIORITIES = "--enable-priority-scheduling"
VARIANTS = ("prefill engine", "draft model", "DP attention", "prefill engine")


@dataclass(frozen=True)
class Scenario:
    """What a seed decides before the traffic begins."""

    seed: int
    model: str
    is_exclusive: bool
    ranks: int
    pages: int  # of the engine's cache
    flags: str
    clients: int
    is_node_full: bool
    policy: str | None  # SGLang's prefetch_policy
    lag: float  # the probability that a step starts no transfer
    failures: float  # the share of loads and saves that fail
    has_controls: bool  # pauses, flushes, purges and new linkers
    node_fault: str | None  # "hang" or "restart"
    variant: str | None = None  # one of VARIANTS

    @classmethod
    def of(cls, seed: int) -> Scenario:
        rng = random.Random(seed)
        model = list(sglang_engine.MODELS)[seed % 3]

        # The model cannot follow a recurrent state through a mixed batch, with or without a linker.
        policies = ["", "", "--schedule-policy lpm", PRIORITIES, PRIORITIES]
        policies += ["--enable-mixed-chunk"] if model != "recurrent" else []
        flags = [
            f"--chunked-prefill-size {rng.choice((128, 256, 1024))} --max-running-requests {rng.choice((2, 4, 8))}",
            f"--max-mamba-cache-size {rng.choice((12, 24, 40))} --mamba-track-interval {PAGE_TOKENS}",
            f"--swa-full-tokens-ratio {rng.choice((0.5, 0.8))} --schedule-conservativeness 0.1",
            rng.choice(("", "", "--disable-overlap-schedule")),
            rng.choice(policies),
        ]
        scenario = cls(
            seed,
            model,
            is_exclusive=bool(seed // 3 % 2),
            ranks=rng.choice((1, 1, 1, 2)),
            pages=rng.choice((32, 48, 96)),
            flags=" ".join(flags),
            clients=rng.choice((3, 8, 14)),
            is_node_full=rng.random() < 0.3,
            policy=rng.choice((None, None, None, "timeout", "best_effort")),
            lag=rng.choice((0, 0.5, 0.9)),
            failures=rng.choice((0, 0.2)),
            has_controls=rng.random() < 0.6,
            node_fault=rng.choice((None, None, None, None, "restart", "restart", "hang")),
        )
        return scenario.as_variant(VARIANTS[seed // 5 % len(VARIANTS)]) if seed % 5 == 4 else scenario

    def as_variant(self, variant: str) -> Scenario:
        """Return a similar scenario, without what the variant's stand-ins cannot do."""
        flags = self.flags.replace("--enable-mixed-chunk", "")
        scenario = dataclasses.replace(self, variant=variant, flags=flags, has_controls=False)
        if variant == "draft model":  # the model stamps only the target's pages
            return dataclasses.replace(scenario, model="dense")
        if variant == "DP attention":  # each rank is a group, and `in_parent` would make one wait for the other
            return dataclasses.replace(scenario, ranks=2, flags=f"{flags} --max-running-requests 8", node_fault=None)
        return scenario


class UnreliableTransfers:
    """Makes a linker's transfers start some steps late, and makes some fail. Each rank has its own luck."""

    def __init__(self, linker: Any, model: StampingModel, scenario: Scenario, rank: int) -> None:
        self.linker = linker
        self.failures = scenario.failures
        self._model = model
        self._name = f"{scenario.seed} {rank}"
        self._rng = random.Random(self._name)
        self._late: deque[tuple[Callable[..., Any], tuple[Any, ...]]] = deque()

        transfers = linker._transfers
        self._wait, transfers.wait = transfers.wait, self.finish
        transfers._starter.submit = lambda start, *args: self._late.append((start, args))
        self._report_load, transfers._loader._report = transfers._loader._report, self._on_loaded
        self._report_save, transfers._saver._report = transfers._saver._report, self._on_saved
        if linker._exclusive is not None:
            self._wait_for_saves, linker._exclusive._wait_for_saves = (
                linker._exclusive._wait_for_saves,
                self._on_evicted,
            )

    def finish(self) -> None:
        while self._late:
            start, args = self._late.popleft()
            start(*args)
        self._wait()

    def _fails(self, transfer: str) -> bool:
        return random.Random(f"{self._name} {transfer}").random() < self.failures

    def _on_loaded(self, load: Any) -> None:
        if self._fails(f"load {load.job.request}"):
            self._model.pages[0][np.array(load.job.blocks[0]) * PAGE_TOKENS] = WRONG
            for missing in load.missing.values():
                missing[-1] = 1
        self._report_load(load)

    def _on_saved(self, job: int, failed_mask: int, size: int) -> None:
        self._report_save(job, failed_mask | self._fails(f"save {job}"), size)

    def _on_evicted(self) -> None:
        """Let an eviction's saves end, or let it give up on them, so that they run after their slots are reused."""
        gives_up = self._rng.random() < self.failures
        exclusive._MAX_STEP_WAIT = 0 if gives_up else 60
        if not gives_up and self.linker._exclusive._leaving:
            self.finish()
        self._wait_for_saves()


class Driver:
    """One rank of an engine, and its clients. All ranks of a group draw the same numbers from `rng`."""

    def __init__(self, scenario: Scenario, node: Node) -> None:
        os.environ["SGLANG_ENABLE_TREE_CACHE_SANITY_CHECK"] = "1"
        settings = {"staging_bytes": 1 << 20, "exclusive": scenario.is_exclusive, "prefetch_policy": scenario.policy}
        if scenario.node_fault == "hang":
            settings |= {"stall_timeout": None, "fetch_timeout": None}
        engine_class, model_class = {
            None: (sglang_engine.Engine, StampingModel),
            "prefill engine": (sglang_variants.PrefillEngine, StampingModel),
            "draft model": (sglang_variants.DraftEngine, sglang_variants.DraftModel),
            "DP attention": (sglang_variants.AttentionGroup, StampingModel),
        }[scenario.variant]
        self.engine = sglang_engine.start(
            BINARY, node, scenario.model, scenario.pages, more=scenario.flags, extra=settings, kind=engine_class
        )
        self.scenario = scenario
        self.model = model_class(self.engine)
        self.transfers = self._unreliable_transfers()
        self.rng = random.Random(scenario.seed)
        if isinstance(self.engine, sglang_variants.AttentionGroup):
            self.rng = random.Random(f"{scenario.seed} group {self.engine.group}")
        self.live: dict[str, Any] = {}
        self._own_rng = random.Random(f"{scenario.seed} {self.engine.rank}")
        self._aborted: set[str] = set()
        self._steps_without_a_pass = 0

        system = self.text(self.rng.choice((0, 130, 320)))
        self._conversations = [
            system + self.text(self.rng.randrange(1, scenario.pages * 20)) for _ in range(CONVERSATIONS)
        ]

    def _unreliable_transfers(self) -> UnreliableTransfers:
        linker = self.engine.cache.linker.cache_linker
        return UnreliableTransfers(linker, self.model, self.scenario, self.engine.rank)

    def text(self, tokens: int) -> list[int]:
        return self.rng.choices(range(10, 20_000), k=tokens)

    def step(self, lag: float = 0) -> None:
        engine, passes = self.engine, self.engine.scheduler.forward_ct
        if self._own_rng.random() >= lag:
            self.transfers.finish()
        engine.step(settle=False)
        if engine.cache.linker.cache_linker is not self.transfers.linker:
            self.transfers = self._unreliable_transfers()

        for name, request in list(self.live.items()):
            if name in self._aborted:
                del self.live[name]
            elif request.finished():
                reason = self.live.pop(name).finished_reason.to_json()
                assert reason["type"] == "length", f"request {name} has failed: {reason}"

        has_progress = engine.scheduler.forward_ct > passes or engine.scheduler.is_fully_idle()
        self._steps_without_a_pass = 0 if has_progress else self._steps_without_a_pass + 1
        assert self._steps_without_a_pass < MAX_STEPS_WITHOUT_A_PASS, f"requests {list(self.live)} wait forever"

    def submit(self, prompt: list[int], **fields: Any) -> Any:
        request = self.engine.submit(prompt, **fields)
        self.live[request.rid] = request
        return request

    def drain(self) -> None:
        self.step()
        while not self.engine.scheduler.is_fully_idle():
            self.step()
        assert not self.live, "requests are lost"

    def run_traffic(self) -> None:
        scenario, rng = self.scenario, self.rng
        fault_step = rng.randrange(50, TRAFFIC_STEPS - 80)
        for step in range(TRAFFIC_STEPS):
            is_node_hung = scenario.node_fault == "hang" and fault_step <= step < fault_step + 30
            if scenario.node_fault and step == fault_step:
                in_parent(scenario.node_fault)
            elif scenario.node_fault == "hang" and step == fault_step + 30:
                in_parent("thaw")

            is_quiet = step % 170 >= 140  # so that the engine becomes idle now and then
            if len(self.live) < scenario.clients and rng.random() < 0.5 and not is_quiet:
                self._send_turn()
            if self.live and rng.random() < 0.04:
                name = rng.choice(sorted(self.live))
                self._aborted.add(name)
                self.engine.inputs.append(io_struct.AbortReq(rid=name))
            if scenario.has_controls and not is_node_hung and rng.random() < 0.03:
                self._send_control()
            self.step(scenario.lag)
        self.drain()

    def _send_turn(self) -> None:
        rng = self.rng
        number = rng.randrange(CONVERSATIONS)
        prompt = self._conversations[number]
        if len(prompt) > self.scenario.pages * 30 or rng.random() < 0.15:
            prompt = prompt[: rng.randrange(1, len(prompt) + 1) * 2 // 3 + 1]
        prompt = prompt + self.text(rng.choice((0, 1, 70, 200)))
        prompt += self.text((rng.choice((0, 1, 56, 60, 63)) - len(prompt)) % PAGE_TOKENS)  # replies cross a page's end

        parallel_samples = rng.choice((1, 1, 1, 3))
        for _ in range(parallel_samples):
            reply = rng.choice((1, 1, 2, 6, 12, 20, 20, 80))
            self._conversations[number] = prompt + [REPLY_TOKEN] * reply
            self.submit(
                prompt,
                reply=reply,
                custom_params=NOT_STORED if rng.random() < 0.1 else None,
                session_id=f"talk-{number}" if rng.random() < 0.1 else None,
                priority=rng.choice((0, 50)) if PRIORITIES in self.scenario.flags else None,
            )

    def _send_control(self) -> None:
        inputs = self.engine.inputs
        match self.rng.choice(("retract", "retract", "in_place", "flush", "purge", "reattach")):
            case "purge":
                in_parent("purge")
            case "flush":
                inputs.append(io_struct.FlushCacheReqInput())
            case "reattach":
                inputs += [io_struct.UpdateCacheLinkerReqInput(attach=attach) for attach in (False, True)]
            case mode:
                inputs.append(io_struct.PauseGenerationReqInput(mode=mode))
                for _ in range(3):
                    self.step(self.scenario.lag)
                    self.engine.inputs += self.rng.choice(([], [io_struct.FlushCacheReqInput()]))
                self.engine.inputs.append(io_struct.ContinueGenerationReqInput(torch_empty_cache=False))

    def check_hits(self) -> None:
        """Store twice as many prompts as the engine holds, and send them together while a request is running."""
        client = self.transfers.linker._client
        self.transfers.failures = 0
        eventually("the node", lambda: client.attached)
        client.latest_purge(timeout=60)

        pages = self.scenario.pages // 4
        prompts = [self.text(pages * PAGE_TOKENS + 2) for _ in range(8)]
        for prompt in prompts:
            self.submit(prompt)
            self.drain()

        self.submit(self.text(100), reply=40)
        requests = [self.submit(prompt + self.text(self.rng.choice((0, PAGE_TOKENS))), reply=3) for prompt in prompts]
        while self.live:
            self.step(self.scenario.lag)
        assert [request.cached_tokens // PAGE_TOKENS for request in requests] == [pages] * len(prompts)
        self.drain()

    def check_leaks(self) -> None:
        linker = self.transfers.linker
        if isinstance(self.engine, sglang_variants.AttentionGroup):
            self.engine.wait_for_other_groups(self.step)
        self.step()
        assert self.engine.cache.protected_size() == 0, "slots are locked"
        assert not linker._admission._stays
        assert not linker._admission._loads
        assert not linker._hits._hits
        assert self.engine.scheduler.flush_cache()


@pytest.mark.parametrize("seed", seeds())
def test_traffic(seed: int) -> None:
    scenario = Scenario.of(seed)
    print(scenario)

    # A policy gives up loads, and the default timeouts let a busy machine cause misses.
    must_hit = not scenario.is_node_full and scenario.policy is None and scenario.node_fault != "hang"

    def on_rank(node: Node) -> None:
        driver = Driver(scenario, node)
        driver.run_traffic()
        if must_hit:
            driver.check_hits()
        driver.check_leaks()
        in_parent("count leases")

    ram = (16 if scenario.is_node_full else 512) * scenario.ranks
    with sglang_engine.node(BINARY, ram=f"{ram}MiB") as node:

        def restart() -> None:
            node.kill()
            node.start()

        actions = {"purge": node.purge, "hang": node.freeze, "thaw": node.thaw, "restart": restart}
        actions["count leases"] = lambda: eventually("all leases to end", lambda: not lease_count(node))
        on_ranks(scenario.ranks, on_rank, node, actions=actions)
