"""A vLLM engine with the connector, for use in process or as a subprocess.

Usage: engine_vllm_child.py CHECKPOINT SOCKET JSON-OPTIONS
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from typing import Any

ENVIRONMENT = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_CPU_CI_ENV": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # keep the scheduler in process, so that tests can inspect it
    "VLLM_WORKER_MULTIPROC_METHOD": "spawn",
    "HF_HUB_OFFLINE": "1",
}

BLOCK = 32


def engine(checkpoint: str, socket: str, **overrides: Any) -> Any:
    os.environ.update(ENVIRONMENT)
    from vllm import LLM

    return LLM(**{**options(checkpoint, socket), **overrides})


def options(checkpoint: str, socket: str) -> dict[str, Any]:
    return {
        "model": checkpoint,
        "skip_tokenizer_init": True,
        "dtype": "float32",
        "enforce_eager": True,
        "max_model_len": 2048,
        "block_size": BLOCK,
        "enable_prefix_caching": True,
        "max_num_seqs": 4,
        "max_num_batched_tokens": 128,  # longer prompts are computed in chunks
        "disable_log_stats": True,
        "kv_transfer_config": {
            "kv_connector": "KvtierConnector",
            "kv_connector_module_path": "kvtier.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {
                "kvtier.endpoint": f"unix://{socket}",
                "kvtier.stall_timeout": 3,
                "kvtier.fetch_timeout": 20,
            },
        },
    }


def sampling(new: int, params: Any) -> Any:
    """Return greedy sampling settings that carry the given kvtier request parameters."""
    from vllm import SamplingParams

    extra = {"kv_transfer_params": {"kvtier": params}} if params is not None else None
    return SamplingParams(temperature=0, ignore_eos=True, detokenize=False, max_tokens=new, extra_args=extra)


def generate(llm: Any, prompts: list[list[int]], new: int = 16, params: Any = None) -> list[tuple[list[int], int]]:
    """Return the generated tokens and the number of cached tokens for each prompt."""
    done = llm.generate([{"prompt_token_ids": p} for p in prompts], sampling(new, params), use_tqdm=False)
    return [(list(o.outputs[0].token_ids), int(o.num_cached_tokens or 0)) for o in done]


def run(weights: str, socket: str, prompts: list[list[int]], **options: Any) -> subprocess.CompletedProcess[str]:
    args = [sys.executable, __file__, weights, socket, json.dumps({"prompts": prompts, **options})]
    return subprocess.run(args, capture_output=True, text=True, timeout=900)


def rounds(done: subprocess.CompletedProcess[str]) -> list[list[list[Any]]]:
    lines = [line for line in done.stdout.splitlines() if line.startswith("RESULT ")]
    assert lines, f"{done.stdout[-3000:]}\n{done.stderr[-6000:]}"
    return json.loads(lines[0].removeprefix("RESULT "))


def child(weights: str, socket: str, prompts: list[list[int]], **options: Any) -> list[list[list[Any]]]:
    """Run the prompts twice in a subprocess: first against existing pages, then against its own."""
    return rounds(run(weights, socket, prompts, **options))


def die_loading() -> None:
    """Make the engine kill itself while it copies leased pages."""
    from kvtier.vllm.worker import Worker

    def die(self: Worker, job: Any, lease: Any) -> None:
        print(f"LEASE {lease.id}", flush=True)
        os.kill(os.getpid(), signal.SIGKILL)

    Worker._copy_pages = die  # type: ignore[method-assign]


def full_hits(prompts: list[list[int]], answers: list[tuple[list[int], int]]) -> bool:
    return all(hit == (len(p) - 1) // BLOCK * BLOCK for p, (_, hit) in zip(prompts, answers, strict=True))


def main() -> None:
    checkpoint = sys.argv[1]
    socket = sys.argv[2]
    options = json.loads(sys.argv[3])
    prompts = options.pop("prompts")
    params = options.pop("params", None)
    die = options.pop("die_loading_at_last", False)
    llm = engine(checkpoint, socket, **options)

    def run_round() -> list[tuple[list[int], int]]:
        out = [generate(llm, [prompt], params=params)[0] for prompt in prompts]
        assert llm.reset_prefix_cache()
        return out

    rounds = [run_round(), run_round()]
    until = time.monotonic() + 30
    # Commits finish in the background.
    while not full_hits(prompts, rounds[1]) and time.monotonic() < until:
        rounds[1] = run_round()
    print("RESULT " + json.dumps(rounds), flush=True)
    if die:
        die_loading()
        generate(llm, prompts[:1])


if __name__ == "__main__":
    main()
