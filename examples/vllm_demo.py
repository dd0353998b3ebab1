"""Measure time to first token with vLLM: cold, from RAM, from NVMe and from another node.

    make demo-engine

The demo starts two nodes, each with a CPU engine and a small chat model. Each result is compared
with a recompute by the same engine, and the generated tokens must be identical.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path

from demo import Node, Result, Table, new_parser, wait_until
from model import checkpoint, long_prompt

BLOCK_TOKENS = 32
NEW_TOKENS = 16
ENVIRONMENT = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "VLLM_NO_USAGE_STATS": "1",
    "HF_HUB_OFFLINE": "1",
}


class Engine:
    """A vLLM engine with the kvtier connector. The node may be started later."""

    def __init__(self, weights: str, socket: str, tokens: int) -> None:
        os.environ.update(ENVIRONMENT)
        from vllm import LLM

        self.llm = LLM(
            model=weights,
            skip_tokenizer_init=True,
            dtype="float32",
            enforce_eager=True,
            block_size=BLOCK_TOKENS,
            max_model_len=tokens + 2 * BLOCK_TOKENS,
            max_num_batched_tokens=tokens + 2 * BLOCK_TOKENS,
            disable_log_stats=False,  # needed for first_token_latency
            kv_transfer_config={
                "kv_connector": "KvtierConnector",
                "kv_connector_module_path": "kvtier.vllm",
                "kv_role": "kv_both",
                "kv_load_failure_policy": "recompute",
                "kv_connector_extra_config": {
                    "kvtier.endpoint": f"unix://{socket}",
                    "kvtier.stall_timeout": 30,
                    "kvtier.fetch_timeout": 60,
                    "kvtier.spot_check": "off",  # the first hits would be a block short
                },
            },
        )

    def generate(self, prompt: list[int], store: bool = True) -> Result:
        """Generate after clearing vLLM's own prefix cache."""
        from vllm import SamplingParams

        self.llm.reset_prefix_cache()
        sampling = SamplingParams(temperature=0, max_tokens=NEW_TOKENS, ignore_eos=True, detokenize=False)
        sampling.extra_args = {"kv_transfer_params": {"kvtier": {"store": store}}}
        (out,) = self.llm.generate([{"prompt_token_ids": prompt}], sampling, use_tqdm=False)
        hit = int(out.num_cached_tokens or 0)
        return Result(list(out.outputs[0].token_ids), hit, out.metrics.first_token_latency)

    def wait_for_hit(self, prompt: list[int]) -> None:
        """Wait until the engine is connected and the prompt is a full hit."""
        wait_until("a hit", lambda: self.generate(prompt).hit == (len(prompt) - 1) // BLOCK_TOKENS * BLOCK_TOKENS)

    def close(self) -> None:
        self.llm.llm_engine.engine_core.shutdown()


def random_prompt(tokens: int, seed: int) -> list[int]:
    return random.Random(seed).choices(range(1, 256), k=tokens)


def main() -> None:
    parser = new_parser(__doc__)
    # The script runs itself with this hidden flag to start the second node's engine.
    parser.add_argument("--second", metavar="SOCKET", help=argparse.SUPPRESS)
    args = parser.parse_args()
    weights = checkpoint(args.model)
    if args.second:
        measure_second_node(args, weights)
        return

    prompt = long_prompt(weights, args.tokens + 1)
    with tempfile.TemporaryDirectory(prefix="kvt") as directory:
        first = Node(args.kvtier, Path(directory), "first")
        nodes = [first]
        engine = Engine(weights, first.socket, args.tokens)
        try:
            table = measure_one_node(args, engine, first, prompt)
            nodes.append(Node(args.kvtier, Path(directory), "second", join=first.peer_address))
            nodes[1].start()
            runs = (args.tokens // BLOCK_TOKENS + 31) // 32  # a claim lists up to 32 blocks
            wait_until("the directory to replicate", lambda: nodes[1].claims_of(first) >= runs)
            script = [sys.executable, __file__, weights, f"--tokens={args.tokens}", f"--second={nodes[1].socket}"]
            done = subprocess.run(script, stdout=subprocess.PIPE, text=True, timeout=600, check=True)
            remote = Result(*json.loads(done.stdout.splitlines()[-1]))
            table.add("warm, from another node", [remote], args.tokens)
        finally:
            engine.close()
            for node in reversed(nodes):
                node.stop()
    table.show(f"vLLM, {args.tokens + 1} tokens")


def measure_one_node(args: argparse.Namespace, engine: Engine, node: Node, prompt: list[int]) -> Table:
    """Measure a recompute, a miss, a hit in RAM and, after a restart, a hit on NVMe."""
    # A hit on this short prompt shows that the engine has connected. The baseline runs before the
    # node starts. It stores nothing, because saves are asynchronous and a late one could reach the node.
    probe = random_prompt(BLOCK_TOKENS + 1, seed=2)
    table = Table([engine.generate(prompt, store=False) for _ in range(args.rounds)])
    node.start()
    engine.wait_for_hit(probe)
    table.add("cold: nothing stored", [engine.generate(prompt)], 0)
    engine.wait_for_hit(prompt)
    table.add("warm, from RAM", [engine.generate(prompt) for _ in range(args.rounds)], args.tokens)
    node.stop()
    node.start()
    engine.wait_for_hit(probe)
    table.add("warm, from NVMe, node restarted", [engine.generate(prompt)], args.tokens)
    return table


def measure_second_node(args: argparse.Namespace, weights: str) -> None:
    """Print the result from an engine and a node that have never seen the prompt."""
    engine = Engine(weights, args.second, args.tokens)
    engine.generate(random_prompt(args.tokens + 1, seed=3))  # an engine's first request is slower
    engine.wait_for_hit(random_prompt(BLOCK_TOKENS + 1, seed=2))
    remote = engine.generate(long_prompt(weights, args.tokens + 1))
    engine.close()
    print(json.dumps(remote))


if __name__ == "__main__":
    main()
