"""Seeded traffic through vLLM's real scheduler, the connector and a real node.

A seed chooses the model, the engine's options, the requests, the faults and the order of all transfers. Each seed has
its own node and engines, so it replays alone: `make test-engine-traffic SEEDS=17`. Only what a full node evicts, and
how far a prefetch from its disk has come, are beyond its control.

These must hold:

- Bytes: the model reads only what it would have computed, and no spot check disagrees.
- Progress: every request ends.
- Leaks: an idle engine holds no block, mapping, lease or place in the node's queues.
- Hits: unless a fault explains it, a conversation's next turn hits what docs/reference/models.md promises.
- Usage reports the tokens that were not computed, and sessions list their blocks.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

import pytest
from conftest import LAYOUT, eventually, lease_count, seeds
from engine_vllm_child import BLOCK
from engine_vllm_runner import STALE_NAN_WORD, STALE_WORD
from engine_vllm_sim import CHUNK
from engine_vllm_stepped import (
    MAX_TOKENS,
    MODELS,
    STATE,
    HangError,
    Rig,
    SteppedEngine,
    assert_session_is_complete,
    rig,
    start_session_node,
)
from launcher import Nodes
from vllm.v1.request import Request, RequestStatus

import kvtier
from kvtier._integration import blocks
from kvtier.vllm.stalls import STALL_STEPS

__all__ = ["rig"]

PROMPTS = 14  # per seed, before the bursts
BURSTS = 2
PROBES = 4  # conversations whose next turn is checked
NO_STORE = {"kvtier": {"store": False}}
FILLER = replace(LAYOUT, block_tokens=4096, parts=(kvtier.Part("kv", 256 << 10),))


@dataclass(frozen=True)
class Scenario:
    """What a seed decides before the traffic begins."""

    model: str
    options: dict[str, Any]  # for Rig.start
    engines: int  # that share the node
    room: float  # the size of their caches, in longest requests
    device_copies: bool  # use the copier for GPUs
    sessions: bool
    load_failures: float  # the share of fetches that fail
    losses: frozenset[str]  # faults that may cost stored blocks
    has_disk: bool  # blocks move there, and some of their hits are declined

    @classmethod
    def choose(cls, rng: random.Random) -> Scenario:
        model = rng.choice([*MODELS, "dense", "dense", "window", "qwen", "kimi"])
        in_place = model in ("dense", "window", "gemma", "only windows") and rng.random() < 0.35
        options = {
            "drafts": 0 if in_place else rng.choice([0, 1, 3]),
            "checkpoint": rng.choice([0, 4, 4]),
            "overlap": rng.random() < 0.7,
            "second_connector": model == "dense" and not in_place and rng.random() < 0.5,
            "max_num_batched_tokens": rng.choice([24, 64, 100, 512]),
            "max_num_seqs": rng.choice([3, 8, 16]),
            "scheduling_policy": rng.choice(["fcfs", "priority"]),
            "prefix_match_unit": rng.choice([4, 8, 8, None]) if model in ("qwen", "kimi") else None,
            "settings": {
                "load_mode": "in_place" if in_place else "copy",
                "max_borrowed_bytes": rng.choice([96 << 10, 1 << 30]),
                "spot_check": rng.choice(["enforce", "off"]),
                "trust_requests": True,
            },
        }
        if rng.random() < 0.15:
            options["settings"]["save_replies"] = False

        chances = {"failed saves": 0.6, "drops": 0.6, "unstored": 0.5, "nan": 0.3, "full node": 0.3, "restart": 0.15}
        has_losses = rng.random() < 0.4
        return cls(
            model,
            options,
            engines=rng.choice([1, 1, 1, 2]),
            room=rng.choice([1, 1.1, 1.3, 1.3, 1.6, 3]),
            device_copies=rng.random() < 0.15,
            sessions=rng.random() < 0.3,
            load_failures=rng.choice([0, 0.1, 0.3, 0.5]),
            losses=frozenset(loss for loss, chance in chances.items() if has_losses and rng.random() < chance),
            has_disk=rng.random() < 0.4,
        )


@dataclass(frozen=True)
class Sent:
    engine: SteppedEngine
    request: Request
    session: str


class Traffic:
    """One seed's run."""

    def __init__(self, rig: Rig, nodes: Nodes, scenario: Scenario, rng: random.Random) -> None:
        self.rig = rig
        self.scenario = scenario
        self.rng = rng
        self.sent: list[Sent] = []
        self.aborted_loads = 0  # that were waiting for the disk
        self.system_prompt = self.text(rng.randint(20, 150))
        self.fill = rng.choice([STALE_WORD, STALE_NAN_WORD])

        flags = {"ram": "32MiB" if "full node" in scenario.losses else "256MiB", "http_listen": "127.0.0.1:0"}
        if scenario.has_disk:
            flags["nvme"] = "256MiB"
            scenario.options["settings"]["prefill_rate"] = 1000
        self.node = start_session_node(nodes, **flags) if scenario.sessions else nodes(**flags)
        self.engines = [rig.start(self.node, scenario.model, **scenario.options) for _ in range(scenario.engines)]

    def text(self, tokens: int) -> list[int]:
        return self.rng.choices(range(500), k=tokens)

    # Operations and faults.

    def run(self) -> None:
        rng, losses = self.rng, self.scenario.losses
        pools = ("lookup", "prefetch", "load", "fetch", "computed", "spot-check")
        speeds = {f"kvtier-{pool}": rng.choice([0.1, 0.4, 1]) for pool in pools}
        self.rig.is_due = lambda task: rng.random() < speeds[task.pool]
        self.rig.fails_fetch = lambda _: rng.random() < self.scenario.load_failures
        self.rig.fails_save = lambda: "failed saves" in losses and rng.random() < 0.1
        self.rig.forecast = lambda: rng.choice([0, 0, 1000])
        for engine in self.engines:
            self.shrink(engine)
            if self.scenario.options["second_connector"]:
                engine.second_connector.is_due = lambda: rng.random() < 0.05

        for i in range(PROMPTS):
            self.send(rng.choice(self.engines), self.next_prompt(), samples=rng.choice([1, 1, 1, 1, 2, 4]))
            self.step(rng.choice([0, 0, 0, 1, 3, 10]))
            self.disturb()
            if i == PROMPTS // 2 and "restart" in losses:
                self.restart_node()
        self.burst()

        for engine in self.engines:
            engine.drain()
        self.rig.heal()

    def step(self, count: int) -> None:
        for engine in self.engines * count:
            engine.step()

    def shrink(self, engine: SteppedEngine) -> None:
        """Empty an engine's cache. With a room of 1, it is the smallest with which vLLM starts."""
        smallest = sum(
            group.manager_cls.max_allocated_blocks_per_request(
                group.manager_config, group.block_size, group.dcp_sharded, engine.core.vllm_config
            )
            for group in engine.scheduler.kv_cache_config.kv_cache_groups
        )
        engine.wipe(int(smallest * self.scenario.room), self.fill)
        if self.scenario.has_disk:
            engine.move_to_disk(first=self.rng.choice([0, 0, 3]), wait=False)

    def next_prompt(self) -> list[int]:
        rng = self.rng
        kind = rng.choice(["new", "system", "retry", "retry", "turn", "turn", "turn", "fork"])
        if kind == "system" or not self.sent:
            return self.system_prompt + self.text(rng.randint(1, 90))
        if kind == "new":
            return self.text(rng.randint(2, 300))

        earlier = rng.choice(self.sent).request
        if kind == "retry":
            return earlier.prompt_token_ids
        if kind == "turn":
            return [*earlier.all_token_ids, *self.text(rng.choice([0, 1, 3, 9, 30, 70]))]
        return earlier.all_token_ids[: rng.randint(1, earlier.num_tokens)] + self.text(rng.randint(0, 40))

    def send(self, engine: SteppedEngine, prompt: list[int], samples: int, longest_reply: int = 70) -> None:
        """Send one or several samples of a prompt."""
        rng = self.rng
        prompt = prompt[: MAX_TOKENS - 12]
        for sample in range(samples):
            params = rng.choice([None] * 8 + [{"do_remote_decode": True}])
            if "unstored" in self.scenario.losses and rng.random() < 0.2:  # others can hit its blocks in vLLM's cache
                params = NO_STORE
            session = ""
            if self.scenario.sessions and rng.random() < 0.3:
                session = f"chat-{len(self.sent)}"
                params = {"kvtier": {"session": session}}
            overflows = "nan" in self.scenario.losses and rng.random() < 0.15
            request = engine.send(
                prompt,
                min(rng.choice([1, 2, 5, 12, 40, 70]), longest_reply, MAX_TOKENS - 10 - len(prompt)),
                sample=sample,
                stop=self.text(4),
                nan_from=rng.randrange(len(prompt) + 9) if overflows else None,
                params=params,
                priority=rng.randrange(3),
                arrival_time=len(self.sent) + 1,
            )
            self.sent.append(Sent(engine, request, session))
            if self.scenario.options["second_connector"] and rng.random() < 0.4:
                engine.second_connector.has_prompts.add(request.request_id)

    def disturb(self) -> None:
        rng = self.rng
        victim = rng.choice(self.sent[-5:])
        link = victim.engine.connector_scheduler.link
        if rng.random() < 0.12:
            victim.engine.core.abort_requests([victim.request.request_id])
        if rng.random() < 0.1:
            self.shrink(victim.engine)
        if rng.random() < 0.2 and "drops" in self.scenario.losses and victim.request.block_hashes:
            link.client.drop(link.namespace(), [rng.choice(victim.request.block_hashes)])
        if rng.random() < 0.2 and "full node" in self.scenario.losses:
            link.client.write(link.client.register(FILLER), [rng.randbytes(32) for _ in range(60)], lambda *_: None)

    def abort_waiting_loads(self, engine: SteppedEngine) -> None:
        for name, load in list(engine.connector_scheduler._loads.items()):
            if not load.job.in_memory and self.rng.random() < 0.5:
                engine.core.abort_requests([name])
                self.aborted_loads += 1

    def restart_node(self) -> None:
        clients = [client for engine in self.engines for client in engine.clients]
        self.node.kill()
        eventually("the clients to notice", lambda: not any(client.attached for client in clients))
        self.step(5)
        self.node.start()
        eventually("the clients to reconnect", lambda: all(client.attached for client in clients))

    def burst(self) -> None:
        """Let unrelated conversations return at once to an empty engine. Most stalls begin like this."""
        rng, engine = self.rng, self.engines[0]
        prompts = [self.text(rng.choice([rng.randint(33, 130), rng.randint(33, 370)])) for _ in range(5)]
        for prompt in prompts:
            engine.send(prompt)

        is_due = self.rig.is_due
        for _ in range(BURSTS):
            self.shrink(engine)
            self.rig.hold_loads()
            max_samples = rng.choice([1, 1, 3])
            for prompt in rng.sample(prompts, 5):
                question = self.text(rng.choice([0, 0, 9, 30, 100]))
                self.send(engine, prompt + question, rng.randint(1, max_samples), longest_reply=2)
                self.step(rng.choice([0, 1, 2]))
            self.step(3)
            self.abort_waiting_loads(engine)
            self.rig.is_due = is_due

            # Stalls are rare, so also force some. An undo must be safe for every model, and with every feature.
            if rng.random() < 0.3:
                with engine.no_free_blocks():
                    engine.step(4 * STALL_STEPS)
            self.step(rng.randrange(20))
            self.disturb()

    # Checks. The workers check the bytes, and `drain` checks progress and vLLM's blocks.

    def completed(self) -> list[Sent]:
        return [sent for sent in self.sent if sent.request.status != RequestStatus.FINISHED_ABORTED]

    def check_usage(self) -> None:
        for sent in self.completed():
            assert sent.request.num_output_tokens > 0
            if sent.request.num_preemptions:  # it may have had several hits
                continue
            (hit,) = sent.engine.hits(sent.request)
            assert sent.engine.usage(sent.request) == hit
            assert sent.engine.cached_tokens[sent.request.request_id].num_cached_tokens == hit

    def probe(self, prompt: list[int]) -> int:
        """Return a prompt's hit in the node, whose bytes the worker checks. It includes a spot-checked block."""
        engine = self.engines[-1]
        engine.wipe(fill=self.fill)
        spot_checked = engine.metric("spot_check_tokens")
        request = engine.send(prompt, params=NO_STORE)
        return engine.hits(request)[0] + engine.metric("spot_check_tokens") - spot_checked

    def promised_hit(self, sent: Sent) -> int:
        request = sent.request
        side = sent.engine.connector_scheduler
        page = side._alignment * side._block_tokens
        if STATE in MODELS[self.scenario.model]:
            unit = side._block_tokens if side._matcher.has_partial_blocks else page
            return (request.num_prompt_tokens - 1) // unit * unit

        saves_reply = sent.session or self.scenario.options["settings"].get("save_replies", True)
        tokens = ((request.num_tokens if saves_reply else request.num_prompt_tokens) - 1) // page * page

        # A known loss: vLLM frees a chunk's last block before the connector has seen its hash. That happens when
        # accepted drafts cross the end of the chunk, or when the last of overlapped steps ends exactly there.
        options = self.scenario.options
        crosses_chunk = (request.num_prompt_tokens - 1) // CHUNK < tokens // CHUNK
        is_capped = request.status == RequestStatus.FINISHED_LENGTH_CAPPED
        stops_at_chunk_end = options["overlap"] and is_capped and (request.num_tokens - 1) % CHUNK == 0
        if self.scenario.model == "chunked" and crosses_chunk and (options["drafts"] or stops_at_chunk_end):
            return tokens // CHUNK * CHUNK - BLOCK
        return tokens

    def check_next_turns(self) -> None:
        for sent in self.rng.sample(self.completed(), PROBES):
            hit = self.probe([*sent.request.all_token_ids, 501, 502])
            if not self.scenario.losses:
                assert hit >= self.promised_hit(sent), f"request {sent.request.request_id} has left too little"

    def check_sessions(self) -> None:
        if self.scenario.losses & {"nan", "restart"}:
            return
        for sent in self.completed():
            if sent.session:
                assert_session_is_complete(sent.engine, sent.request, sent.session)

    def check_idle_engines(self) -> None:
        for engine in self.engines:
            assert engine.connector_scheduler._virtual_blocks.size == 0
            if "nan" not in self.scenario.losses:
                assert engine.metric("nan_blocks") == 0, "memory that nothing had written was offered for a save"
                assert engine.metric("spot_check_mismatches") == 0
        assert not self.rig.open_loads
        eventually("all leases to end", lambda: lease_count(self.node) == 0)

    def count_events(self) -> dict[str, int]:
        metrics = ("loads", "failed_loads", "shared_loads", "stalls", "spot_checks", "in_place_bytes", "nan_blocks")
        metrics += ("admitted_loads", "declined_loads")
        return {name: sum(engine.metric(name) for engine in self.engines) for name in metrics} | {
            "requests": len(self.sent),
            "aborts": len(self.sent) - len(self.completed()),
            "aborted_loads": self.aborted_loads,
            "preemptions": sum(sent.request.num_preemptions for sent in self.sent),
            "accepted_drafts": sum(engine.workers[0].accepted_drafts for engine in self.engines),
            "sessions": sum(bool(sent.session) for sent in self.sent),
        }


def hangs_without_a_connector(engine: SteppedEngine) -> bool:
    """Return whether vLLM refuses the next request although all blocks are free, even without any connector."""
    if engine.used_blocks:
        return False
    with mock.patch.object(engine.scheduler, "connector", None):
        del engine.scheduler.kv_cache_manager.allocate_slots  # the connector's wrapper
        return not engine.scheduler.schedule().total_num_scheduled_tokens


@pytest.fixture(scope="module")
def events(request: pytest.FixtureRequest) -> Iterator[Counter[str]]:
    """Sums up what the seeds have exercised. A longer run fails if it has never reached a feature."""
    counts: Counter[str] = Counter()
    yield counts
    with request.config.pluginmanager.getplugin("capturemanager").global_and_fixture_disabled():
        print(f"\n{dict(counts)}")
    assert counts["seeds"] < 30 or all(counts.values())


@pytest.mark.parametrize("seed", seeds())
def test_random_traffic(
    rig: Rig,
    nodes: Nodes,
    monkeypatch: pytest.MonkeyPatch,
    events: Counter[str],
    seed: int,
) -> None:
    rng = random.Random(seed)
    scenario = Scenario.choose(rng)
    print(f"Replay with: make test-engine-traffic SEEDS={seed} PYTESTFLAGS='-k random'\n{scenario}")
    if scenario.device_copies:
        monkeypatch.setattr(blocks, "new_copier", blocks.DeviceCopier)

    traffic = Traffic(rig, nodes, scenario, rng)
    try:
        traffic.run()
    except HangError as hang:
        if scenario.room < 1.3 and hangs_without_a_connector(hang.engine):
            pytest.xfail(f"vLLM's own hang in its smallest cache, with {scenario.model}: {hang}")
        raise
    events.update(traffic.count_events(), seeds=1, steps=rig.steps)
    traffic.check_usage()
    traffic.check_next_turns()
    traffic.check_sessions()
    traffic.check_idle_engines()
