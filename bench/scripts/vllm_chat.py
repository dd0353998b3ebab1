"""Compare kvtier with vLLM's own offloading and with LMCache, on CPU vLLM.

    make bench-vllm

Each chat starts with its own document, and in every turn sends its history and a new message. Together
the chats overflow vLLM's own prefix cache. They pass through these scenarios in order:

    no_reuse  the first turn
    overflow  the following turns
    shared    one turn on a second engine, while the first one is still running
    restart   one turn on a new engine, after the others have stopped

The modes, which all get the same RAM, are:

    none             no connector
    offloading_cpu   vLLM's OffloadingConnector; each engine gets the full RAM
    offloading_file  the same, with a file tier that the engines share
    lmcache          an LMCache server
    copy             kvtier, copying hits into vLLM's cache, as it does on a GPU
    in_place         kvtier, with attention reading hits in the node's memory

The run fails unless the cache overflowed, every connector had hits, kvtier loaded pages in the
requested way, and all modes generated the same tokens.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import dataclasses
import multiprocessing
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import results
from demo import Node, wait_until
from model import NAME, long_prompt, pretrained

MODES = ("none", "offloading_cpu", "offloading_file", "lmcache", "copy", "in_place")
SCENARIOS = ("no_reuse", "overflow", "shared", "restart")
LOADED_BYTES_METRIC = {"copy": "vllm:kvtier_copied_bytes", "in_place": "vllm:kvtier_in_place_bytes"}
BLOCK_TOKENS = 32
ENVIRONMENT = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "VLLM_NO_USAGE_STATS": "1",
    "LMCACHE_LOG_LEVEL": "ERROR",
    "LMCACHE_DISABLE_BANNER": "1",
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "PYTHONHASHSEED": "0",  # gives all engines the same block hashes
}


@dataclasses.dataclass(frozen=True)
class Workload:
    """The number and length of the chats, and the RAM that holds them. Each field is also a command-line flag."""

    chats: int = 6
    overflow_turns: int = 2
    concurrency: int = 2
    document_tokens: int = 768
    message_tokens: int = 64
    reply_tokens: int = 16
    ram_mib: int = 512

    @property
    def turns(self) -> int:
        return self.overflow_turns + len(SCENARIOS) - 1

    @property
    def chat_blocks(self) -> int:
        """Return the number of blocks of a finished chat."""
        tokens = self.document_tokens + self.turns * (self.message_tokens + self.reply_tokens)
        return -(-tokens // BLOCK_TOKENS)

    @property
    def cache_blocks(self) -> int:
        """Return the size of vLLM's cache: one chat per concurrent request, and half a chat of headroom."""
        return int((self.concurrency + 0.5) * self.chat_blocks)


@dataclasses.dataclass
class Request:
    """One turn of a chat, with its time to first token (TTFT)."""

    prompt_tokens: int
    cached_tokens: int = 0
    ttft_s: float = 0.0
    reply: list[int] = dataclasses.field(default_factory=list)


# These functions run in an engine's own process, because vLLM allows one connector per process.

_llm: Any = None


def start_engine(weights: str, workload: Workload, connector: dict[str, Any] | None) -> None:
    """Start vLLM as it runs when serving, with the scheduler and the worker in other processes."""
    global _llm
    from vllm import LLM

    _llm = LLM(
        model=weights,
        skip_tokenizer_init=True,
        dtype="float32",  # in 16 bits, the composition of a batch can change the tokens
        enforce_eager=True,
        block_size=BLOCK_TOKENS,
        enable_prefix_caching=True,
        num_gpu_blocks_override=workload.cache_blocks,
        max_model_len=workload.chat_blocks * BLOCK_TOKENS,
        max_num_seqs=workload.concurrency,
        disable_log_stats=False,  # needed for get_metrics
        kv_transfer_config=connector,
    )
    serve(workload, [[1] * 2 * BLOCK_TOKENS])  # an engine's first request is slower


def serve(workload: Workload, prompts: list[list[int]]) -> list[Request]:
    """Run the prompts in order, with a fixed number of requests in flight."""
    from vllm import SamplingParams

    sampling = SamplingParams(temperature=0, max_tokens=workload.reply_tokens, ignore_eos=True, detokenize=False)
    requests = [Request(len(prompt)) for prompt in prompts]
    waiting = collections.deque(zip(prompts, requests, strict=True))
    running: dict[str, tuple[Request, float]] = {}

    while waiting or running:
        while waiting and len(running) < workload.concurrency:
            prompt, request = waiting.popleft()
            name = str(next(_llm.request_counter))
            running[name] = request, time.perf_counter()
            _llm.llm_engine.add_request(name, {"prompt_token_ids": prompt}, sampling)

        for output in _llm.llm_engine.step():
            request, sent = running[output.request_id]
            request.ttft_s = request.ttft_s or time.perf_counter() - sent
            if output.finished:
                request.cached_tokens = output.num_cached_tokens or 0
                request.reply = list(output.outputs[0].token_ids)
                del running[output.request_id]
    return requests


def read_metric(name: str) -> float:
    return sum(metric.value for metric in _llm.get_metrics() if metric.name == name)


def stop_engine() -> None:
    if _llm is not None:
        _llm.llm_engine.engine_core.shutdown()


@contextlib.contextmanager
def engine_process(weights: str, workload: Workload, connector: dict[str, Any] | None) -> Iterator[ProcessPoolExecutor]:
    """Yield a process in which an engine is running."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        try:
            process.submit(start_engine, weights, workload, connector).result()
            yield process
        finally:
            process.submit(stop_engine).result()


def start_lmcache(ram_mib: int, cleanup: contextlib.ExitStack) -> int:
    """Start an LMCache server and return its port."""
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        port, http_port = first.getsockname()[1], second.getsockname()[1]
    command = [sys.executable, "-m", "lmcache.cli.main", "server", "--supported-transfer-mode=auto"]
    command += [f"--l1-size-gb={ram_mib / 1024}", "--eviction-policy=LRU", f"--chunk-size={BLOCK_TOKENS}"]
    command += ["--host=127.0.0.1", f"--port={port}", "--http-host=127.0.0.1", f"--http-port={http_port}"]
    server = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
    cleanup.callback(server.terminate)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", http_port)) == 0

    wait_until("the LMCache server", is_listening)
    return port


def start_cache(binary: str, mode: str, ram_mib: int, cleanup: contextlib.ExitStack) -> dict[str, Any] | None:
    """Start the mode's server, if it has one, and return vLLM's connector configuration."""
    if mode == "none":
        return None

    directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kvt"))
    settings: dict[str, Any]
    if mode.startswith("offloading"):
        name, module = "OffloadingConnector", None
        settings = {"spec_name": "HostTiering", "spec_module_path": "host_offloading"}
        settings["cpu_bytes_to_use"] = ram_mib << 20
        if mode == "offloading_file":
            settings["secondary_tiers"] = [{"type": "fs", "root_dir": directory}]
    elif mode == "lmcache":
        name, module = "LMCacheMPConnector", "lmcache.integration.vllm.lmcache_mp_connector"
        settings = {"lmcache.mp.host": "tcp://127.0.0.1", "lmcache.mp.port": start_lmcache(ram_mib, cleanup)}
    else:
        node = Node(binary, Path(directory), "node", ram=f"{ram_mib}MiB")
        cleanup.callback(node.stop)
        node.start()
        name, module = "KvtierConnector", "kvtier.vllm"
        settings = {"kvtier.endpoint": f"unix://{node.socket}", "kvtier.load_mode": mode}
        settings["kvtier.stall_timeout"] = 2  # the model competes with the node for every core

    return {
        "kv_connector": name,
        "kv_connector_module_path": module,
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": settings,
    }


class Chats:
    """The histories of the chats."""

    def __init__(self, workload: Workload, text: list[int]) -> None:
        self._workload = workload
        self._text = iter(text)
        self.histories = [self._take(workload.document_tokens) for _ in range(workload.chats)]

    def _take(self, tokens: int) -> list[int]:
        return [next(self._text) for _ in range(tokens)]

    def measure(self, engine: ProcessPoolExecutor, turns: int = 1) -> dict[str, Any]:
        """Run turns of all chats on an engine, and summarize them."""
        requests: list[Request] = []
        started = time.perf_counter()
        for _ in range(turns):
            for history in self.histories:
                history += self._take(self._workload.message_tokens)
            turn = engine.submit(serve, self._workload, self.histories).result()
            for history, request in zip(self.histories, turn, strict=True):
                history += request.reply
            requests += turn

        seconds = time.perf_counter() - started
        return {
            "prompt_tokens": sum(request.prompt_tokens for request in requests),
            "cached_tokens": sum(request.cached_tokens for request in requests),
            "median_ttft_s": round(statistics.median(request.ttft_s for request in requests), 3),
            "output_tokens_per_s": round(len(requests) * self._workload.reply_tokens / seconds, 2),
        }


def run_mode(binary: str, weights: str, workload: Workload, mode: str, chats: Chats) -> dict[str, Any]:
    """Measure all scenarios with new engines and an empty cache."""
    result = {}
    with contextlib.ExitStack() as cleanup:
        connector = start_cache(binary, mode, workload.ram_mib, cleanup)
        with engine_process(weights, workload, connector) as first:
            result["no_reuse"] = chats.measure(first)
            result["overflow"] = chats.measure(first, workload.overflow_turns)
            result["loaded_bytes"] = first.submit(read_metric, LOADED_BYTES_METRIC.get(mode, "")).result()
            with engine_process(weights, workload, connector) as second:
                result["shared"] = chats.measure(second)

        with engine_process(weights, workload, connector) as restarted:
            result["restart"] = chats.measure(restarted)
    return result


def saved_share(scenario: dict[str, Any]) -> float:
    return scenario["cached_tokens"] / scenario["prompt_tokens"]


def find_problems(modes: dict[str, dict[str, Any]], histories: dict[str, list[list[int]]]) -> list[str]:
    """Return the reasons why the comparison is not valid."""
    problems = []
    reference = next(iter(modes))
    for mode, result in modes.items():
        if histories[mode] != histories[reference]:
            problems.append(f"the replies differ between {reference} and {mode}")
        if mode in LOADED_BYTES_METRIC and result["loaded_bytes"] == 0:
            problems.append(f"{mode} loaded nothing from kvtier")
        if mode == "none" and saved_share(result["overflow"]) > 0.5:
            problems.append("the chats did not overflow vLLM's cache; use more chats")
        if mode != "none" and not result["overflow"]["cached_tokens"]:
            problems.append(f"{mode} had no hit")
    return problems


def print_table(modes: dict[str, dict[str, Any]]) -> None:
    print(f"\nprefill tokens saved, and output tokens/s\n{'':16}" + "".join(f"{name:>14}" for name in SCENARIOS))
    for mode, result in modes.items():
        cells = (f"{saved_share(result[name]):8.1%}{result[name]['output_tokens_per_s']:6.1f}" for name in SCENARIOS)
        print(f"{mode:16}" + "".join(cells))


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
    if min(dataclasses.astuple(workload)) < 1:
        parser.error("all sizes must be positive")

    weights = args.model or pretrained()
    text = long_prompt(weights, workload.chats * (workload.document_tokens + workload.turns * workload.message_tokens))
    os.environ.update(ENVIRONMENT)
    result = {
        "conditions": results.conditions(args.kvtier),
        "model": args.model or NAME,
        "workload": dataclasses.asdict(workload),
        "modes": {},
    }
    histories = {}
    for mode in args.modes:
        print(f"measuring {mode}", file=sys.stderr)
        chats = Chats(workload, text)
        result["modes"][mode] = run_mode(args.kvtier, weights, workload, mode, chats)
        histories[mode] = chats.histories

    result["problems"] = find_problems(result["modes"], histories)
    print_table(result["modes"])
    results.write(args.json, result)
    if result["problems"]:
        sys.exit("\n".join(result["problems"]))


if __name__ == "__main__":
    main()
