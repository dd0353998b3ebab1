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

import forked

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


def start_engine(checkpoint: str, socket: str, **overrides: Any) -> Any:
    """Start vLLM in this process with the test defaults and the given overrides."""
    os.environ.update(ENVIRONMENT)
    from vllm import LLM

    # Pipeline parallelism on a CPU needs vLLM's warm-up, which runs only with compilation and outside CI.
    if "pipeline_parallel_size" in overrides:
        os.environ["VLLM_CPU_CI_ENV"] = "0"
        overrides |= {"enforce_eager": False, "compilation_config": {"mode": "DYNAMO_TRACE_ONCE", "backend": "eager"}}
    return LLM(**{**options(checkpoint, socket), **overrides})


def options(checkpoint: str, socket: str) -> dict[str, Any]:
    """Return the engine arguments that all tests share."""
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
        "kv_transfer_config": transfer_config(socket),
    }


def transfer_config(socket: str, role: str = "kv_both", **settings: Any) -> dict[str, Any]:
    """Configure the connector with timeouts long enough for a heavily loaded machine.

    Spot checks are off, because they shorten hits whose length the tests assert.
    """
    settings = {
        "endpoint": f"unix://{socket}",
        "stall_timeout": 20,
        "fetch_timeout": 20,
        "spot_check": "off",
    } | settings
    return {
        "kv_connector": "KvtierConnector",
        "kv_connector_module_path": "kvtier.vllm",
        "kv_role": role,
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {f"kvtier.{name}": value for name, value in settings.items()},
    }


def sampling(new: int, params: Any) -> Any:
    """Return greedy sampling settings that carry the given kvtier request parameters."""
    from vllm import SamplingParams

    extra = {"kv_transfer_params": {"kvtier": params}} if params is not None else None
    return SamplingParams(temperature=0, ignore_eos=True, detokenize=False, max_tokens=new, extra_args=extra)


def generate(llm: Any, prompts: list[list[int]], new: int = 16, params: Any = None) -> list[tuple[list[int], int]]:
    """Return the generated tokens and the number of cached tokens for each prompt."""
    outputs = llm.generate([{"prompt_token_ids": p} for p in prompts], sampling(new, params), use_tqdm=False)
    return [(list(o.outputs[0].token_ids), int(o.num_cached_tokens or 0)) for o in outputs]


def run_child(weights: str, socket: str, prompts: list[list[int]], **options: Any) -> subprocess.CompletedProcess[str]:
    """Run `main` in a subprocess with the given prompts and options."""
    args = [__file__, weights, socket, json.dumps({"prompts": prompts, **options})]
    return forked.run("vllm", args, os.environ | ENVIRONMENT, timeout=900)


def parse_report(child: subprocess.CompletedProcess[str], label: str) -> Any:
    """Return the child's SCORES, RESULT, METRICS or NAN_COVERAGE."""
    lines = [line for line in child.stdout.splitlines() if line.startswith(label)]
    assert lines, f"{child.stdout[-3000:]}\n{child.stderr[-6000:]}"
    return json.loads(lines[0].removeprefix(label))


def run_child_twice(weights: str, socket: str, prompts: list[list[int]], **options: Any) -> list[list[list[Any]]]:
    """Run the prompts twice in a subprocess: first against existing pages, then against its own."""
    return parse_report(run_child(weights, socket, prompts, **options), "RESULT")


def kill_self_on_next_load() -> None:
    """Make the engine kill itself while it holds leased pages."""
    from kvtier._integration.loader import Loader

    def kill_process(self: Loader, load: Any, shard: Any, row: int, lease: Any) -> None:
        print(f"LEASE {lease.id}", flush=True)
        os.kill(os.getpid(), signal.SIGKILL)

    Loader._locate_pages = kill_process  # type: ignore[method-assign]


def compute_nan_once(model: Any) -> None:
    """Make one activation of the next forward pass NaN."""

    def spoil(module: Any, inputs: Any, output: Any) -> None:
        output[5, 0] = float("nan")
        hook.remove()

    hook = model.model.layers[1].mlp.register_forward_hook(spoil)


def nan_coverage(_: Any) -> str:
    """Return what the check for NaN covers in the calling worker."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    return str(get_kv_transfer_group().worker.nan_coverage)


def scheduler(llm: Any) -> Any:
    """Return vLLM's own scheduler."""
    return llm.llm_engine.engine_core.engine_core.scheduler


def step_until_idle(llm: Any) -> None:
    """Step the engine until it is idle, as vLLM's main loop does. All saves have then finished."""
    while scheduler(llm).has_requests():
        llm.llm_engine.step()
        time.sleep(0.001)


def main() -> None:
    """Run the prompts twice, clearing vLLM's own cache after each round, and print results and metrics."""
    checkpoint = sys.argv[1]
    socket = sys.argv[2]
    options = json.loads(sys.argv[3])
    prompts = options.pop("prompts")
    params = options.pop("params", None)
    kill_during_last_load = options.pop("kill_during_last_load", False)
    force_chunks = options.pop("force_chunks", False)
    score = options.pop("score", False)
    nan_once = options.pop("nan_once", False)
    llm = start_engine(checkpoint, socket, **options)
    if nan_once:
        llm.apply_model(compute_nan_once)
    if force_chunks:  # the CPU platform turns chunked prefill off for MLA
        scheduler(llm).scheduler_config.enable_chunked_prefill = True
        scheduler(llm).max_num_scheduled_tokens = 128

    def run_round() -> list[tuple[list[int], int]]:
        results = [generate(llm, [prompt], params=params)[0] for prompt in prompts]
        step_until_idle(llm)
        assert llm.reset_prefix_cache()
        return results

    if score:
        scoring = sampling(8, None)
        scoring.logprobs = 0
        outputs = [llm.generate({"prompt_token_ids": prompt}, scoring, use_tqdm=False)[0] for prompt in prompts]
        scores = [(o.outputs[0].token_ids, o.num_cached_tokens, o.outputs[0].cumulative_logprob) for o in outputs]
        print("SCORES", json.dumps(scores))
        step_until_idle(llm)
        assert llm.reset_prefix_cache()

    print("RESULT", json.dumps([run_round(), run_round()]))
    print("METRICS", json.dumps(scheduler(llm).connector.scheduler.metrics.values), flush=True)
    print("NAN_COVERAGE", json.dumps(llm.collective_rpc(nan_coverage)), flush=True)
    if kill_during_last_load:
        kill_self_on_next_load()
        generate(llm, prompts[:1])


if __name__ == "__main__":
    main()
