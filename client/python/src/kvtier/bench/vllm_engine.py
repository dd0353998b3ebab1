"""Compares vLLM with the kvtier connector (load_mode=in_place) against stock vLLM.

Both engines run as they do when serving, with the scheduler and the worker in processes of their own.
Memory and thread placement vary from one start to the next, so both are restarted several times.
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
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from kvtier.bench.transformers_model import small_model

_BLOCK_TOKENS = 32
_DECODE_TOKENS = 16
_WARMUP_ROUNDS = 2
_ROUNDS_PER_START = 20
_PAUSE_SECONDS = 0.1  # lets the previous request's writes and spinning threads finish
_ENGINE_ENV = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "VLLM_NO_USAGE_STATS": "1",
}

# The highest acceptable ratio to stock vLLM, whose hit comes from its own prefix cache.
TARGETS = {"miss TTFT": 1.02, "hit TTFT": 1.1, "decode step": 1.02}


@dataclass(frozen=True)
class Comparison:
    """Median seconds of both engines, and the median ratio with its 95% confidence interval."""

    stock: float
    connector: float
    ratio: float
    interval: tuple[float, float]


def measure(socket: str, tokens: int, rounds: int, model: str = "") -> dict[str, Comparison]:
    """Measure each of TARGETS for a prefix of the given length, by default with a small random model."""
    with tempfile.TemporaryDirectory(prefix="kvt") as directory:
        if not model:
            small_model().save_pretrained(directory)
        starts = [
            _measure_start(model or directory, tokens, socket, min(rounds, _ROUNDS_PER_START), start)
            for start in range(-(-rounds // _ROUNDS_PER_START))
        ]

    comparisons = {}
    for kind in TARGETS:
        ratios = [[connector / stock for stock, connector in pairs[kind]] for pairs in starts]
        stock, connector = (
            statistics.median(pair[side] for pairs in starts for pair in pairs[kind]) for side in (0, 1)
        )
        comparisons[kind] = Comparison(
            stock, connector, statistics.median(itertools.chain(*ratios)), _confidence_interval(ratios)
        )
    return comparisons


def _measure_start(
    model: str, tokens: int, socket: str, rounds: int, start: int
) -> dict[str, list[tuple[float, float]]]:
    """Start both engines and return (stock, connector) times for each kind of measurement.

    The order of the engines alternates between starts and between rounds.
    """
    pairs: dict[str, list[tuple[float, float]]] = {kind: [] for kind in TARGETS}
    sockets = ("", socket) if start % 2 else (socket, "")
    with _engine(model, tokens, sockets[0]) as first, _engine(model, tokens, sockets[1]) as second:
        engines = dict(zip(sockets, (first, second), strict=True))
        for engine in engines.values():
            engine.recv()  # wait until it is ready

        for round_index in range(_WARMUP_ROUNDS + rounds):
            prompt = random.choices(range(512), k=tokens + 1)
            for kind in TARGETS:
                elapsed = {}
                for engine_socket in sockets if round_index % 2 else reversed(sockets):
                    engines[engine_socket].send((kind, prompt))
                    elapsed[engine_socket] = engines[engine_socket].recv()
                if round_index >= _WARMUP_ROUNDS:
                    pairs[kind].append((elapsed[""], elapsed[socket]))
    return pairs


@contextmanager
def _engine(model: str, tokens: int, socket: str) -> Iterator[Connection]:
    """Run an engine process and yield its pipe. An empty socket means no connector."""
    context = multiprocessing.get_context("spawn")
    parent_end, child_end = context.Pipe()
    process = context.Process(target=_serve, args=(child_end, model, tokens, socket))
    process.start()
    child_end.close()  # so that the child's exit causes EOF

    try:
        yield parent_end
    finally:
        parent_end.close()
        process.join(60)
        process.kill()
        process.join()


def _serve(pipe: Connection, model: str, tokens: int, socket: str) -> None:
    """Run in an engine process: time each request that arrives on pipe, until it is closed."""
    os.environ.update(_ENGINE_ENV)
    from vllm import LLM

    transfer = {
        "kv_connector": "KvtierConnector",
        "kv_connector_module_path": "kvtier.vllm",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {
            "kvtier.endpoint": f"unix://{socket}",
            "kvtier.stall_timeout": 2,
            "kvtier.load_mode": "in_place",
            "kvtier.audit": "off",  # the first hits would be a block short
        },
    }
    llm = LLM(
        model=model,
        skip_tokenizer_init=True,
        dtype="float32",
        enforce_eager=True,
        block_size=_BLOCK_TOKENS,
        max_model_len=tokens + _BLOCK_TOKENS,
        max_num_batched_tokens=tokens + _BLOCK_TOKENS,
        kv_transfer_config=transfer if socket else None,
    )
    core = llm.llm_engine.engine_core
    pipe.send("ready")

    try:
        while True:
            kind, prompt = pipe.recv()
            if socket:  # a hit must come from kvtier, not from vLLM's own prefix cache
                llm.reset_prefix_cache()
            time.sleep(_PAUSE_SECONDS)
            pipe.send(_time_request(llm.llm_engine, kind, prompt))
    except EOFError:
        core.shutdown()


def _time_request(engine: Any, kind: str, prompt: list[int]) -> float:
    """Return the seconds to the first token, or for "decode step", the mean seconds per later token."""
    from vllm import SamplingParams

    decoded = _DECODE_TOKENS if kind == "decode step" else 0
    sampling = SamplingParams(temperature=0, max_tokens=1 + decoded, ignore_eos=True, detokenize=False)
    times = [time.perf_counter()]
    engine.add_request(kind, {"prompt_token_ids": prompt}, sampling)
    while engine.has_unfinished_requests():
        for output in engine.step():
            times.append(time.perf_counter())
            cached = output.num_cached_tokens or 0

    assert cached == (0 if kind == "miss TTFT" else (len(prompt) - 1) // _BLOCK_TOKENS * _BLOCK_TOKENS), (
        f"{kind}: {cached} cached"
    )
    time.sleep(_PAUSE_SECONDS)
    return (times[-1] - times[1]) / decoded if decoded else times[1] - times[0]


def _confidence_interval(starts: Sequence[Sequence[float]]) -> tuple[float, float]:
    """Bootstrap a 95% confidence interval for the median, resampling both starts and rounds."""
    rng = random.Random(0)

    def resample() -> float:
        return statistics.median(
            itertools.chain(*(rng.choices(samples, k=len(samples)) for samples in rng.choices(starts, k=len(starts))))
        )

    medians = sorted(resample() for _ in range(1000))
    return medians[25], medians[974]  # the 2.5th and 97.5th percentiles
