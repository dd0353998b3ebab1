"""With nothing stored, vLLM forms the same batches with and without the connector.

A seed chooses the model, the engine's options and the requests, and replays alone:
`make test-engine-traffic SEEDS=17 PYTESTFLAGS='-k differential'`. Any 16 consecutive seeds cover each combination of
scheduling policy, LoRA, asynchronous scheduling and a KV cache that is small enough for preemptions.

Every step must schedule the same tokens of the same requests. The comparison leaves out these known differences:

- With asynchronous scheduling, vLLM frees a request's blocks one step later if it has any connector that loads. The
  reference engine is made to do the same.
- If vLLM has any connector, it frees a finished request's blocks outside the window before the others, which changes
  what it evicts next. The reference engine is made to do that too.
- An idle engine takes empty steps to exchange messages with its workers. They delay no request.
- A save holds its blocks until they are copied, and a preempted request would hit what it has saved. So the requests
  save only if the KV cache has room for all of them.
- For a recurrent model, the connector ends a chunk where it wants to save a state. So those requests do not save.
- With partial blocks (`--prefix-match-unit`), each lookup asks the node, which delays a request by one step (ADR 38).
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from conftest import seeds
from engine_vllm_stepped import MODELS, STATE, Rig, SteppedEngine, rig, text
from launcher import Nodes
from vllm.lora.request import LoRARequest

__all__ = ["rig"]

REQUESTS = 40
ADAPTERS = 5

Batch = dict[str, int]  # the tokens that a step schedules, by request


@dataclass(frozen=True)
class Scenario:
    """What a seed decides before the traffic begins."""

    model: str
    options: dict[str, Any]  # for Rig.start
    is_tight: bool  # the KV cache has room for only a few requests
    saves: bool

    @classmethod
    def choose(cls, seed: int) -> Scenario:
        rng = random.Random(seed)
        has_priorities, has_lora, overlap, is_tight = (bool(seed >> bit & 1) for bit in range(4))
        model = rng.choice(["dense", "dense", "window", "qwen"])
        options = {
            "overlap": overlap,
            "scheduling_policy": "priority" if has_priorities else "fcfs",
            "max_num_batched_tokens": rng.choice([64, 512]),
            "max_num_seqs": rng.choice([4, 16]),
            "num_gpu_blocks_override": 1500,
        }
        if has_lora:
            options |= {"enable_lora": True, "max_loras": 2}
        return cls(model, options, is_tight, saves=not is_tight and STATE not in MODELS[model])


def free_blocks_as_with_a_connector(reference: Any, with_connector: Any) -> None:
    """Make a scheduler without a connector free blocks at the same times as one that has any."""
    reference.defer_block_free = with_connector.defer_block_free

    def on_finished(request: Any) -> tuple[bool, None]:
        reference.kv_cache_manager.remove_skipped_blocks(
            request_id=request.request_id,
            processed_computed_tokens=max(0, request.num_computed_tokens - request.num_in_flight_tokens),
            num_prompt_tokens=request.num_prompt_tokens,
        )
        return False, None

    reference._connector_finished = on_finished


def record_batches(engine: SteppedEngine) -> list[Batch]:
    batches, schedule = [], engine.scheduler.schedule

    def record(*args: Any, **kwargs: Any) -> Any:
        output = schedule(*args, **kwargs)
        if engine.scheduler.has_unfinished_requests():
            batches.append(dict(output.num_scheduled_tokens))
        return output

    engine.scheduler.schedule = record
    return batches


def run_traffic(engine: SteppedEngine, scenario: Scenario, adapters: list[LoRARequest], seed: int) -> list[Batch]:
    """Send a seed's requests, and return the batches of all steps."""
    rng = random.Random(f"traffic {seed}")
    for adapter in adapters:
        engine.core.add_lora(adapter)
    engine.wipe({"dense": 20, "window": 30, "qwen": 36}[scenario.model] if scenario.is_tight else None)

    batches = record_batches(engine)

    # The node would keep the window at the end of a shared prefix, which vLLM does not, and so have a hit.
    system_prompt = [] if scenario.saves and scenario.model == "window" else text(70, seed)
    while len(engine.requests) < REQUESTS:
        for _ in range(rng.choice([0, 0, 0, 1, 1, 6])):
            number = len(engine.requests)
            engine.send(
                system_prompt * rng.randrange(2) + text(rng.choice([20, 90, 230]), (seed, number)),
                rng.choice([1, 5, 20, 70]),
                params={"kvtier": {"store": scenario.saves}},
                arrival_time=number,
                priority=rng.randrange(3),  # also under fcfs, which must ignore it
                lora_request=rng.choice([*adapters, None]),
            )
        engine.step()
    engine.drain()
    return batches


@pytest.mark.parametrize("seed", seeds())
def test_differential_batches(rig: Rig, nodes: Nodes, tmp_path: Path, seed: int) -> None:
    scenario = Scenario.choose(seed)
    print(scenario)
    adapters = []
    for number in range(1, ADAPTERS + 1) if scenario.options.get("enable_lora") else ():
        path = tmp_path / f"adapter-{number}"
        path.mkdir()
        (path / "adapter_model.bin").write_text(path.name)
        adapters.append(LoRARequest(path.name, number, str(path)))

    node = nodes()
    engine = rig.start(node, scenario.model, **scenario.options)
    reference = rig.start(node, scenario.model, kv_transfer_config=None, **scenario.options)
    free_blocks_as_with_a_connector(reference.scheduler, engine.scheduler)

    want = run_traffic(reference, scenario, adapters, seed)
    got = run_traffic(engine, scenario, adapters, seed)

    preemptions = sum(request.num_preemptions for request in engine.requests.values())
    print(f"{len(want)} steps, {preemptions} preemptions")
    assert (engine.metric("saved_bytes") > 0) == scenario.saves
    assert (engine.metric("attached"), engine.metric("loads"), rig.warnings) == (1, 0, [])
    assert got == want
