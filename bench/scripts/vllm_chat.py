"""Compare multi-turn chats on CPU vLLM with and without kvtier.

    make bench-vllm

Each chat starts with its own document. In every turn it sends its history and a new message, and then
goes to the back of the queue. Together the chats overflow vLLM's own prefix cache. The modes are:

    none      no connector
    copy      kvtier, copying hits into vLLM's cache
    in_place  kvtier, with attention reading hits in the node's memory
    unlimited no connector, and a cache that holds everything: the best that any connector could do

The run fails unless the cache overflowed, pages were loaded in the requested way, and all modes
generated the same tokens.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import dataclasses
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import results
from demo import Node
from model import NAME, long_prompt, pretrained

MODES = ("none", "copy", "in_place", "unlimited")
LOADED_BYTES_METRIC = {"copy": "vllm:kvtier_copied_bytes", "in_place": "vllm:kvtier_in_place_bytes"}
BLOCK_TOKENS = 32
ENVIRONMENT = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "VLLM_NO_USAGE_STATS": "1",
    "HF_HUB_OFFLINE": "1",
}


@dataclasses.dataclass(frozen=True)
class Workload:
    """The number and length of the chats. Each field is also a command-line flag."""

    chats: int = 6
    turns: int = 4
    concurrency: int = 2
    document_tokens: int = 768
    message_tokens: int = 64
    reply_tokens: int = 32

    @property
    def chat_blocks(self) -> int:
        """Return the number of blocks of a finished chat."""
        tokens = self.document_tokens + self.turns * (self.message_tokens + self.reply_tokens)
        return -(-tokens // BLOCK_TOKENS)

    def cache_blocks(self, mode: str) -> int:
        """Return the size of vLLM's cache in blocks.

        In "unlimited" mode, all chats fit. Otherwise the cache holds one chat per concurrent request,
        plus headroom of half a chat's blocks.
        """
        chats = self.chats + 1 if mode == "unlimited" else self.concurrency + 0.5
        return int(chats * self.chat_blocks)


@dataclasses.dataclass
class Request:
    """One turn of a chat, with its time to first token (TTFT) and total time."""

    chat: int
    turn: int
    prompt_tokens: int
    cached_tokens: int = 0
    ttft_s: float = 0.0
    seconds: float = 0.0
    reply: list[int] = dataclasses.field(default_factory=list)


def start_engine(weights: str, workload: Workload, mode: str, socket: str) -> Any:
    """Start vLLM as it runs when serving, with the scheduler and the worker in other processes."""
    os.environ.update(ENVIRONMENT)
    from vllm import LLM

    connector = {
        "kv_connector": "KvtierConnector",
        "kv_connector_module_path": "kvtier.vllm",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {
            "kvtier.endpoint": f"unix://{socket}",
            "kvtier.load_mode": mode,
            "kvtier.stall_timeout": 2,  # the model competes with the node for every core
        },
    }
    return LLM(
        model=weights,
        skip_tokenizer_init=True,
        dtype="float32",  # in 16 bits, the composition of a batch can change the tokens
        enforce_eager=True,
        block_size=BLOCK_TOKENS,
        enable_prefix_caching=True,
        num_gpu_blocks_override=workload.cache_blocks(mode),
        max_model_len=workload.chat_blocks * BLOCK_TOKENS,
        max_num_seqs=workload.concurrency,
        disable_log_stats=False,  # needed for get_metrics
        kv_transfer_config=connector if socket else None,
    )


def run_chats(engine: Any, workload: Workload, text: list[int]) -> list[Request]:
    """Run all chats to their end, with a fixed number of requests in flight."""
    from vllm import SamplingParams

    sampling = SamplingParams(temperature=0, max_tokens=workload.reply_tokens, ignore_eos=True, detokenize=False)
    unused_tokens = iter(text)

    def next_tokens(tokens: int) -> list[int]:
        return [next(unused_tokens) for _ in range(tokens)]

    histories = [next_tokens(workload.document_tokens) for _ in range(workload.chats)]
    messages = [[next_tokens(workload.message_tokens) for _ in range(workload.turns)] for _ in histories]
    waiting = collections.deque((chat, 0) for chat in range(workload.chats))
    running: dict[str, tuple[Request, float]] = {}
    finished = []

    while waiting or running:
        while waiting and len(running) < workload.concurrency:
            chat, turn = waiting.popleft()
            histories[chat] += messages[chat][turn]
            running[f"{chat}.{turn}"] = Request(chat, turn, len(histories[chat])), time.perf_counter()
            engine.add_request(f"{chat}.{turn}", {"prompt_token_ids": list(histories[chat])}, sampling)

        for output in engine.step():
            request, sent = running[output.request_id]
            request.seconds = round(time.perf_counter() - sent, 4)
            request.ttft_s = request.ttft_s or request.seconds
            if not output.finished:
                continue

            request.cached_tokens = output.num_cached_tokens or 0
            request.reply = list(output.outputs[0].token_ids)
            finished.append(running.pop(output.request_id)[0])
            histories[request.chat] += request.reply
            if request.turn + 1 < workload.turns:
                waiting.append((request.chat, request.turn + 1))

    return sorted(finished, key=lambda request: (request.turn, request.chat))


def measure(weights: str, workload: Workload, mode: str, socket: str) -> dict[str, Any]:
    """Measure one mode. It needs a new process, because vLLM allows one connector per process."""
    tokens = workload.chats * (workload.document_tokens + workload.turns * workload.message_tokens)
    text = long_prompt(weights, tokens)
    llm = start_engine(weights, workload, mode, socket)
    try:
        # An engine's first requests are slower. The reversed text shares no prefix with the chats.
        warm_up = dataclasses.replace(workload, chats=1, turns=2, document_tokens=BLOCK_TOKENS, reply_tokens=4)
        run_chats(llm.llm_engine, warm_up, text[::-1])

        start = time.perf_counter()
        requests = run_chats(llm.llm_engine, workload, text)
        seconds = time.perf_counter() - start
        loaded = sum(metric.value for metric in llm.get_metrics() if metric.name == LOADED_BYTES_METRIC.get(mode))
    finally:
        llm.llm_engine.engine_core.shutdown()

    later_turns = [request for request in requests if request.turn > 0]
    return {
        "vllm_cache_tokens": workload.cache_blocks(mode) * BLOCK_TOKENS,
        "seconds": round(seconds, 2),
        "output_tokens_per_s": round(len(requests) * workload.reply_tokens / seconds, 2),
        "first_turn_ttft_s": statistics.median(request.ttft_s for request in requests if request.turn == 0),
        "later_turn_ttft_s": statistics.median(request.ttft_s for request in later_turns),
        "later_turn_hit_rate": sum(r.cached_tokens for r in later_turns) / sum(r.prompt_tokens for r in later_turns),
        "loaded_bytes": int(loaded),
        "requests": [dataclasses.asdict(request) for request in requests],
    }


def run_mode(binary: str, weights: str, workload: Workload, mode: str) -> dict[str, Any]:
    """Measure a mode with a new engine and, if it needs one, a new node."""
    with tempfile.TemporaryDirectory(prefix="kvt") as directory, contextlib.ExitStack() as cleanup:
        socket = ""
        if mode in LOADED_BYTES_METRIC:
            node = Node(binary, Path(directory), "node")
            cleanup.callback(node.stop)
            node.start()
            socket = node.socket

        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            return process.submit(measure, weights, workload, mode, socket).result()


def find_problems(modes: dict[str, dict[str, Any]]) -> list[str]:
    """Return the reasons why the comparison is not valid. It removes the replies from the results."""
    problems = []
    replies = {mode: [request.pop("reply") for request in result["requests"]] for mode, result in modes.items()}
    reference = next(iter(modes))
    for mode, result in modes.items():
        differing_replies = sum(a != b for a, b in zip(replies[mode], replies[reference], strict=True))
        if differing_replies:
            problems.append(f"{differing_replies} replies differ between {reference} and {mode}")
        if mode in LOADED_BYTES_METRIC and result["loaded_bytes"] == 0:
            problems.append(f"{mode} loaded nothing from kvtier")
        if mode == "none" and result["later_turn_hit_rate"] > 0.5:
            problems.append("the chats did not overflow vLLM's cache; use more chats")
    return problems


def print_table(modes: dict[str, dict[str, Any]]) -> None:
    print(f"\n{'mode':10}{'median TTFT, first turn':>25}{'later turns':>13}{'cached':>9}{'output tokens/s':>17}")
    for mode, result in modes.items():
        print(
            f"{mode:10}{result['first_turn_ttft_s']:23.2f} s{result['later_turn_ttft_s']:11.2f} s"
            f"{result['later_turn_hit_rate']:9.0%}{result['output_tokens_per_s']:17.1f}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kvtier", default="bin/kvtier", help="path of the kvtier binary")
    parser.add_argument("--model", default="", help=f"model directory (default: {NAME})")
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--json", type=Path, help="file for the results")
    fields = dataclasses.fields(Workload)
    for field in fields:
        parser.add_argument("--" + field.name.replace("_", "-"), type=int, default=field.default, metavar="N")
    args = parser.parse_args()

    workload = Workload(**{field.name: getattr(args, field.name) for field in fields})
    if min(dataclasses.astuple(workload)) < 1 or workload.turns < 2:
        parser.error("all sizes must be positive, and --turns at least 2")

    weights = args.model or pretrained()
    result = {
        "conditions": results.conditions(args.kvtier),
        "model": args.model or NAME,
        "workload": dataclasses.asdict(workload),
        "modes": {},
    }
    for mode in args.modes:
        print(f"measuring {mode}", file=sys.stderr)
        result["modes"][mode] = run_mode(args.kvtier, weights, workload, mode)

    result["problems"] = find_problems(result["modes"])
    print_table(result["modes"])
    results.write(args.json, result)
    if result["problems"]:
        sys.exit("\n".join(result["problems"]))


if __name__ == "__main__":
    main()
