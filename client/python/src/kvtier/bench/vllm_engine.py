"""Measures the vLLM connector's overhead on a miss, as time to first token.

There are two baselines. An engine without a connector also differs in memory and thread placement,
so both engines are restarted several times. The same engine with its connector disabled has no such
noise, but still pays for vLLM's calls into the connector.
"""

from __future__ import annotations

import itertools
import multiprocessing
import os
import random
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any

from kvtier.bench.transformers_model import small_model

_BLOCK = 32
_WARMUP_ROUNDS = 3
_ROUNDS_PER_START = 20
_PAUSE = 0.1  # lets the previous request's writes and spinning threads finish
_SETTINGS = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # keep the scheduler in process, so that it can be patched
    "HF_HUB_OFFLINE": "1",
}
_KINDS = ("none", "disabled", "with")


def measure(socket: str, tokens: int, rounds: int) -> dict[str, float]:
    """Return the median times, and the ratio to each baseline with its 95% confidence interval."""
    starts: list[dict[str, list[float]]] = []
    with tempfile.TemporaryDirectory(prefix="kvt") as directory:
        small_model().save_pretrained(directory)
        while sum(len(times["with"]) for times in starts) < rounds:
            starts.append(_measure_start(directory, tokens, socket, min(rounds, _ROUNDS_PER_START), len(starts)))

    out = {kind: statistics.median(t for times in starts for t in times[kind]) for kind in _KINDS}
    for kind in ("none", "disabled"):
        ratios = [[b / a for a, b in zip(times[kind], times["with"], strict=True)] for times in starts]
        out[f"to {kind}"] = statistics.median(itertools.chain(*ratios))
        out[f"low {kind}"], out[f"high {kind}"] = _confidence_interval(ratios)
    return out


def _measure_start(model: str, tokens: int, socket: str, rounds: int, start: int) -> dict[str, list[float]]:
    """Start both engines, in alternating order, and time each configuration."""
    orders = list(itertools.permutations(_KINDS))
    times: dict[str, list[float]] = {kind: [] for kind in _KINDS}
    sockets = ("", socket) if start % 2 else (socket, "")
    with _engine(model, tokens, sockets[0]) as first, _engine(model, tokens, sockets[1]) as second:
        engines = dict(zip(sockets, (first, second), strict=True))
        for engine in engines.values():
            engine.recv()  # wait until it is ready

        for number in range(_WARMUP_ROUNDS + rounds):
            for kind in orders[number % len(orders)]:
                time.sleep(_PAUSE)
                engine = engines["" if kind == "none" else socket]
                engine.send((start * (_WARMUP_ROUNDS + rounds) + number, kind == "disabled"))
                elapsed = engine.recv()
                if number >= _WARMUP_ROUNDS:
                    times[kind].append(elapsed)
    return times


@contextmanager
def _engine(model: str, tokens: int, socket: str) -> Iterator[Connection]:
    """Run an engine process and yield its pipe. An empty socket means no connector."""
    start = multiprocessing.get_context("spawn")
    ours, theirs = start.Pipe()
    process = start.Process(target=_serve, args=(theirs, model, tokens, socket))
    process.start()
    theirs.close()  # so that the child's exit causes EOF

    try:
        yield ours
    finally:
        ours.close()
        process.join(60)
        process.kill()
        process.join()


def _serve(pipe: Connection, model: str, tokens: int, socket: str) -> None:
    os.environ.update(_SETTINGS)
    from vllm import LLM

    transfer = {
        "kv_connector": "KvtierConnector",
        "kv_connector_module_path": "kvtier.vllm",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"kvtier.endpoint": f"unix://{socket}", "kvtier.stall_timeout": 2},
    }
    llm = LLM(
        model=model,
        skip_tokenizer_init=True,
        dtype="float32",
        enforce_eager=True,
        block_size=_BLOCK,
        max_model_len=tokens + _BLOCK,
        max_num_batched_tokens=tokens + _BLOCK,
        kv_transfer_config=transfer if socket else None,
    )
    core = llm.llm_engine.engine_core
    connector = core.engine_core.scheduler.connector
    pipe.send("ready")

    try:
        while True:
            number, disabled = pipe.recv()
            if disabled:
                connector._scheduler.match_tokens = lambda *_: 0
                connector._scheduler.build_jobs = lambda _: ([], [])
            # Each prompt is stored at most once and never requested again.
            pipe.send(_first_token(llm, random.Random(number).choices(range(512), k=tokens)))
            if disabled:
                del connector._scheduler.match_tokens, connector._scheduler.build_jobs
    except EOFError:
        core.shutdown()


def _first_token(llm: Any, ids: Sequence[int]) -> float:
    from vllm import SamplingParams

    llm.reset_prefix_cache()
    sampling = SamplingParams(temperature=0, max_tokens=1, ignore_eos=True, detokenize=False)
    start = time.perf_counter()
    (out,) = llm.generate([{"prompt_token_ids": list(ids)}], sampling, use_tqdm=False)
    elapsed = time.perf_counter() - start
    assert not out.num_cached_tokens, "expected a cache miss"
    return elapsed


def _confidence_interval(starts: Sequence[Sequence[float]]) -> tuple[float, float]:
    """Bootstrap a 95% confidence interval for the median, resampling both starts and rounds."""
    rng = random.Random(0)

    def resample() -> float:
        return statistics.median(
            itertools.chain(*(rng.choices(samples, k=len(samples)) for samples in rng.choices(starts, k=len(starts))))
        )

    medians = sorted(resample() for _ in range(1000))
    return medians[25], medians[974]
