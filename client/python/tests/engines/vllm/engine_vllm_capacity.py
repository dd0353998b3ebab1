"""Compares `kvtier trace record` and `kvtier capacity` with what vLLM's schedulers compute over three real nodes.

Each case runs round-robin at one size, which is recorded, and again at twice that size. The recording must have a line
for each request that looked something up, and must predict the prefill of both runs. Run with -s to see the figures.

No lookup names the tokens after a prompt's last whole block, so they count on neither side.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import engine_vllm_hybrid_prefill as kimi
import pytest
import transformers as hf
from engine_vllm_child import BLOCK
from launcher import BINARY, ROOT

from kvtier._integration import saver
from kvtier.vllm import windows

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "bench/scripts")
    patch.syspath_prepend(ROOT / "examples")
    from cluster import replay, systems, workload
    from cluster.cases import Scenario

MAX_DENSE_ERROR, MAX_HYBRID_ERROR = 0.15, 0.25


@contextlib.contextmanager
def three_nodes(scenario: Scenario) -> Iterator[systems.Kvtier]:
    """Start the nodes of `make bench-cluster`, and undo its changes to the connector afterwards."""
    with pytest.MonkeyPatch.context() as restore, tempfile.TemporaryDirectory(prefix="kvt") as directory:
        restore.setattr(saver, "_RESERVE_TIMEOUT", saver._RESERVE_TIMEOUT)
        for name in ("LONG_PREFILL_TOKENS", "QUESTION_TOKENS"):
            restore.setattr(windows, name, getattr(windows, name))
        with contextlib.closing(systems.Kvtier(scenario, Path(directory), str(BINARY), disks=False)) as system:
            yield system


@contextlib.contextmanager
def recording(system: systems.Kvtier, engines: list[Any], path: Path) -> Iterator[None]:
    """Record the cluster from one node, and check that the file has a line for each request that looks something up."""
    looked_up: list[set[str]] = []
    for engine in engines:
        looked_up.append(set())
        observe_lookups(engine.connector_scheduler, looked_up[-1])

    command = system.cluster.command("trace", "record", str(path), "--duration=1h")
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr.readline().startswith("recording")
            yield
            deadline = time.monotonic() + 60
            while path.read_text().count("\n") < sum(map(len, looked_up)) and time.monotonic() < deadline:
                time.sleep(0.1)
        finally:
            process.send_signal(signal.SIGINT)
        assert process.stderr.read() == f"recorded {sum(map(len, looked_up))} requests from 3 nodes\n"

    by_node = collections.Counter(json.loads(line)["node"] for line in path.read_text().splitlines())
    assert sorted(by_node.values()) == sorted(map(len, looked_up))


def observe_lookups(scheduler: Any, requests: set[str]) -> None:
    """Add the ID of each request for which the connector's scheduler side starts a match."""
    match_tokens = scheduler._match_tokens

    def observed(request: Any, computed: int) -> int | None:
        tokens = match_tokens(request, computed)
        if scheduler._requests[request.request_id].match is not None:
            requests.add(request.request_id)
        return tokens

    scheduler._match_tokens = observed


# Runs a case on the nodes, records it if there is a path, and returns the tokens that the engines have computed.
Run = Callable[[systems.Kvtier, Path | None], int]


def check_prediction(run: Run, scenario: Scenario, max_error: float, directory: Path, is_warm: bool = False) -> None:
    """Record a run, and compare the predictions from that with it and with a run at twice the size."""
    trace, computed, errors = directory / "trace.jsonl", [], []
    for factor in (1, 2):
        with three_nodes(replace(scenario, blocks=factor * scenario.blocks)) as system:
            computed.append(run(system, trace if factor == 1 else None))

        # Only the sizes are given. The model, the nodes and the routing come from the recording.
        output = subprocess.check_output([BINARY, "capacity", f"--trace={trace}", *system._sizes, "--output=json"])
        report = json.loads(output)
        predicted, new = report["points"][0]["prefill_tokens"], report["input_tokens"] * (1 - report["best_hit_rate"])
        errors.append(predicted / computed[-1] - 1)
        print(
            f"\n{directory.name} {' '.join(system._sizes)}: {report['requests']} requests computed {computed[-1]} "
            f"tokens, {computed[-1] / new:.2f} times the new ones; predicted {predicted}, {errors[-1]:+.1%}"
        )

    # A warm recording cannot show what was evicted before it began, which larger nodes would still have had.
    # The report must say so, and may then overstate their prefill.
    assert any("began before the recording" in warning for warning in report["warnings"]) == is_warm
    if is_warm:
        errors[1] = min(errors[1], 0)
    assert max(map(abs, errors)) <= max_error
    assert computed[0] > (1 + max_error) * computed[1], "the size hardly matters, so the case proves little"


def agent_requests(trace: str, scenario: Scenario) -> list[workload.Request]:
    """Return requests as the benchmark scales them, but only those that add a block."""
    trace = str(Path(os.environ["KVTIER_TRACES"], "agent_trace.jsonl.gz")) if trace == "public" else "agent"

    kept: list[workload.Request] = []
    indexes: dict[int | None, int | None] = {None: None}
    for index, request in enumerate(workload.build(workload.read_trace(str(BINARY), trace), scenario, 1)):
        if request.new_blocks:
            indexes[index] = len(kept)
            kept.append(replace(request, follows=indexes[request.follows], reply_tokens=1))
    return kept


_DENSE = Scenario(blocks=512, engine_blocks=256, copies=2, warm_up=0, requests=1200, in_flight=4)
_WINDOWED = replace(_DENSE, model="windowed", blocks=700, engine_blocks=400, copies=1, requests=700, in_flight=2)
_RECURRENT = replace(_DENSE, model="recurrent", blocks=600, engine_blocks=300)


@pytest.mark.study
@pytest.mark.parametrize(
    ("trace", "scenario", "is_warm"),
    [
        pytest.param("public", _DENSE, False, id="dense-public"),
        pytest.param("public", _WINDOWED, False, id="windowed-public"),
        pytest.param("public", _RECURRENT, False, id="recurrent-public"),
        pytest.param("generated", replace(_DENSE, requests=800), True, id="dense-generated-warm"),
    ],
)
def test_agents(trace: str, scenario: Scenario, is_warm: bool, tmp_path: Path) -> None:
    """A warm recording begins after a third of the requests, when the caches have much that it never sees saved."""
    requests = agent_requests(trace, scenario)
    unrecorded = len(requests) // 3 if is_warm else 0

    def run(system: systems.Kvtier, path: Path | None) -> int:
        with contextlib.closing(replay._Servers(system)) as servers:
            servers.serve(requests[:unrecorded])
            before = servers.totals()["prefill_tokens"]
            time.sleep(0.5 if unrecorded else 0)  # for the last reports of lookups
            with recording(system, servers.engines, path) if path else contextlib.nullcontext():
                servers.serve(requests[unrecorded:])
            totals = servers.totals()
        assert not totals["timeouts"], "the machine is too busy"
        return totals["prefill_tokens"] - before - sum(request.tail_tokens for request in requests[unrecorded:])

    max_error = MAX_DENSE_ERROR if scenario.model == "dense" else MAX_HYBRID_ERROR
    check_prediction(run, scenario, max_error, tmp_path, is_warm)


Turn = tuple[int, int, int]  # the conversation, the tokens that the turn adds to its history, and those of its reply


def chats(conversations: int, turns: int, lengths: Callable[[random.Random, int], tuple[int, int]]) -> list[Turn]:
    """Interleave conversations at random. lengths returns a turn's two lengths, given its number."""
    rng, done = random.Random(1), collections.Counter[int]()
    order = list(range(conversations)) * turns
    rng.shuffle(order)
    result = []
    for conversation in order:
        result.append((conversation, *lengths(rng, done[conversation])))
        done[conversation] += 1
    return result


def converse(engines: list[Any], turns: list[Turn], hash_tokens: int) -> int:
    """Send the turns to the engines in turn, and return the computed tokens that a lookup could have found."""
    rng, computed = random.Random(2), 0
    histories, answered = collections.defaultdict[int, list[int]](list), collections.defaultdict[int, float](float)
    for engine, (conversation, added, reply) in zip(itertools.cycle(engines), turns):
        time.sleep(max(answered[conversation] + systems.Kvtier.turn_pause - time.monotonic(), 0))
        prompt = histories[conversation] + rng.choices(range(500), k=added)
        request = engine.add(prompt, reply)
        sequences = engine.workers[0].sequences
        engine.step_until(lambda: request.request_id in sequences)  # noqa: B023
        cached = sequences[request.request_id].computed
        engine.drain()

        computed += (len(prompt) - 1) // hash_tokens * hash_tokens - cached
        histories[conversation] = list(request.all_token_ids)
        answered[conversation] = time.monotonic()
    return computed


def test_dense_chats(tmp_path: Path) -> None:
    """Replies take more space than the questions, although no lookup names them before they return.

    Nodes pool their space in the background, so which conversations they evict differs between runs. There must be
    enough for that to average out, and a node's reserve of 1/16 must hold a conversation, as that of a real one does.
    """
    turns = chats(80, 7, lambda rng, turn: (rng.randint(BLOCK, (2 if turn else 8) * BLOCK), 2 * BLOCK))

    def run(system: systems.Kvtier, path: Path | None) -> int:
        with contextlib.closing(replay._Servers(system)) as servers:
            with recording(system, servers.engines, path) if path else contextlib.nullcontext():
                computed = converse(servers.engines, turns, BLOCK)
            return computed - servers.totals()["spot_check_tokens"]

    scenario = replace(_DENSE, blocks=384, page_bytes=64 << 10, engine_blocks=520)
    check_prediction(run, scenario, MAX_DENSE_ERROR, tmp_path)


_KIMI = replace(_RECURRENT, blocks=72, page_bytes=kimi.PAGE_BYTES)


def kimi_engine(directory: Path, node: Any) -> Any:
    """Return a context manager for an engine with Kimi-K3's geometry."""
    model = directory / "model"
    hf.LlamaConfig(architectures=["LlamaForCausalLM"], max_position_embeddings=kimi.MAX_TOKENS).save_pretrained(model)
    return kimi.Replay(str(model), [])._engine(str(node.socket))


def test_kimi_with_partial_blocks(tmp_path: Path) -> None:
    """Kimi-K3's geometry on two ranks, in which the states of a prompt take three times a page of attention."""
    turns = chats(24, 8, lambda rng, turn: (rng.randint(8, 80) if turn else rng.randint(400, 1500), rng.randint(2, 8)))

    def run(system: systems.Kvtier, path: Path | None) -> int:
        with contextlib.ExitStack() as stack:
            engines = [stack.enter_context(kimi_engine(tmp_path, node)) for node in system.cluster.nodes]
            for engine in engines:
                engine.wait_attached()
            if path:
                stack.enter_context(recording(system, engines, path))
            return converse(engines, turns, hash_tokens=2)

    check_prediction(run, _KIMI, MAX_HYBRID_ERROR, tmp_path)


def test_samples_that_hit_a_whole_prompt_have_a_line_each(tmp_path: Path) -> None:
    """Such a request finds its partial block with uncounted lookups, waits for another's load, and has two ranks."""
    prompt, trace = random.Random(1).choices(range(500), k=451), tmp_path / "trace.jsonl"
    with three_nodes(_KIMI) as system, kimi_engine(tmp_path, system.cluster.nodes[1]) as engine:
        engine.wait_attached()
        with recording(system, [engine], trace):
            assert engine.run(prompt) == [0]
            assert engine.run(*[prompt] * 3) == [450] * 3

    lines = [json.loads(line) for line in trace.read_text().splitlines()]
    assert [line["hash_ids"] for line in lines] == [list(range(225))] * 4
    assert [line.get("found_tokens", 0) for line in lines] == [0, 450, 450, 450]
